//! Lets `quoratectl raft` take a member's name in place of its Raft address.

use std::collections::BTreeMap;
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::host_port::Bracketed;
use dcs_core::model::Member;
use dcs_raft::transport::Address;
use ha_engine::settings::values;
use http::{Method, Uri};
use serde_json::Value;

use super::context::Context;
use super::raft_nodes::RaftNodes;
use super::syntax::raft::RaftArgs;
use super::syntax::usage;
use super::target::Target;
use crate::config::LocalConfig;
use crate::console::failure::Failure;

/// The timeout for a request to an agent or to the Raft nodes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A `raft` command in which at least one node is given by member name.
#[derive(Debug)]
pub(crate) struct ByName {
    command: RaftArgs,
    /// The addresses in `quorate.raft_names`. Unlike the store, it covers witnesses, new members and members whose key has expired.
    configured: BTreeMap<String, String>,
}

/// Whether an argument is a name. An address always has a port.
pub(crate) fn is_name(node: &str) -> bool {
    !node.contains(':')
}

impl ByName {
    pub(crate) fn new(command: RaftArgs) -> Self {
        Self { command, configured: BTreeMap::new() }
    }

    pub(crate) fn read_names(&mut self, config: &LocalConfig) {
        let names = config.tree().get("quorate").and_then(|section| section.get("raft_names")?.as_object());
        self.configured = names.into_iter().flatten().map(|(name, address)| (name.clone(), values::text(address))).collect();
    }

    /// Returns the command with every member name replaced by its Raft address.
    pub(crate) async fn resolve(mut self, context: &Context) -> Result<RaftArgs, Failure> {
        for node in self.command.nodes_mut().into_iter().filter(|node| is_name(node)) {
            *node = match self.configured.get(node) {
                Some(address) => address.clone(),
                None => address_in_store(context, node).await.map_err(|reason| unresolved_name_error(context, node, &reason))?,
            };
        }
        Ok(self.command)
    }
}

fn unresolved_name_error(context: &Context, name: &str, reason: &str) -> Failure {
    let problem = format!("Invalid value for 'HOST:PORT': `{name}` has no port, and {reason}. `raft status` lists the addresses.");
    usage::of_command(&context.program, "raft", problem)
}

/// Requests the Raft address from the member's agent. If the agent is down, returns the only unresponsive node on the member's host.
async fn address_in_store(context: &Context, name: &str) -> Result<String, String> {
    context.settings.scope.as_ref().ok_or("the configuration has no `scope` in which to look for that name")?;
    let unreadable = |failure: Failure| format!("the members cannot be read: {failure}");
    let view = context.open(&Target::default()).await.map_err(unreadable)?.load().await.map_err(unreadable)?;
    let member = view.member(&name.into()).ok_or("neither the store nor `quorate.raft_names` has a member of that name")?;
    match tokio::time::timeout(REQUEST_TIMEOUT, context.call(member, Method::GET, Some("raft"), None)).await {
        Ok(Ok(response)) => {
            let status = serde_json::from_str::<Value>(&response.text).unwrap_or_default();
            Ok(status["address"].as_str().ok_or("that member reports no Raft node")?.to_owned())
        }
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
