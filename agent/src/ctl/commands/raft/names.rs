//! Lets `quoratectl raft` take a member's name in place of its Raft address.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::host_port::Bracketed;
use dcs_core::model::Member;
use dcs_raft::transport::Address;
use http::Uri;

use crate::console::failure::Failure;
use crate::control::raft::RaftNodes;
use crate::ctl::context::Context;
use crate::ctl::options::Target;

/// The timeout for a request to an agent or to the Raft nodes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the address of a node that the user has given by address or by member name. An address always has a port.
pub(super) async fn address_of(context: &Context, node: &str) -> Result<Address, Failure> {
    let invalid = |problem: String| Failure::Misuse(format!("Invalid value for 'HOST:PORT': {problem}."));
    let address = match context.settings.raft_names.get(node) {
        _ if node.contains(':') => node.to_owned(),
        Some(address) => address.clone(),
        None => {
            let unknown = |reason| invalid(format!("`{node}` has no port, and {reason}. `raft status` lists the addresses"));
            address_in_store(context, node).await.map_err(unknown)?
        }
    };
    address.parse::<Address>().map_err(|error| invalid(error.to_string()))
}

/// Requests the Raft address from the member's agent. If the agent is down, returns the only unresponsive node on the member's host.
async fn address_in_store(context: &Context, name: &str) -> Result<String, String> {
    context.settings.scope.as_ref().ok_or("the configuration has no `scope` in which to look for that name")?;
    let unreadable = |failure: Failure| format!("the members cannot be read: {failure}");
    let cluster = context.open(&Target::default()).await.map_err(unreadable)?;
    let view = cluster.view().await.map_err(|error| unreadable(error.into()))?;
    let member = view.member(&name.into()).ok_or("neither the store nor `quorate.raft_names` has a member of that name")?;
    match tokio::time::timeout(REQUEST_TIMEOUT, cluster.raft_address(member)).await {
        Ok(Ok(address)) => address.ok_or_else(|| "that member reports no Raft node".to_owned()),
        Ok(Err(_)) | Err(_) => unresponsive_node_of(context, member).await.ok_or_else(|| "that member's agent does not respond".to_owned()),
    }
}

async fn unresponsive_node_of(context: &Context, member: &Member) -> Option<String> {
    let url: Uri = member.record.api_url.as_deref()?.parse().ok()?;
    let host = Bracketed(url.host()?.trim_matches(['[', ']']));
    let view = RaftNodes::new(context.raft.as_ref().ok()?).look(Deadline::after(REQUEST_TIMEOUT)).await;
    let mut found = Vec::new();
    for node in view.nodes.iter().filter(|node| node.status.is_err()) {
        let (_, port) = node.address.rsplit_once(':')?;
        let on_its_host: Address = format!("{host}:{port}").parse().ok()?;
        found.extend(on_its_host.aliases_among(&[&node.address], Deadline::after(REQUEST_TIMEOUT)).await);
    }
    let [only] = found[..] else { return None };
    Some(only.to_owned())
}
