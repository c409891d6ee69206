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
use super::syntax::raft::TypedRaft;
use super::syntax::usage;
use super::target::Target;
use crate::config::LocalConfig;
use crate::console::failure::Failure;

/// The timeout for asking an agent, or the Raft nodes.
const LIMIT: Duration = Duration::from_secs(5);

/// A `raft` command in which at least one node is a name.
#[derive(Debug)]
pub(crate) struct ByName {
    command: TypedRaft,
    /// `quorate.raft_names`. Unlike the store, it knows witnesses, and members that are new or long dead.
    configured: BTreeMap<String, String>,
}

/// Whether an argument is a name. An address always has a port.
pub(crate) fn is_name(node: &str) -> bool {
    !node.contains(':')
}

impl ByName {
    pub(crate) fn new(command: TypedRaft) -> Self {
        Self { command, configured: BTreeMap::new() }
    }

    pub(crate) fn read_names(&mut self, config: &LocalConfig) {
        let names = config.tree().get("quorate").and_then(|section| section.get("raft_names")?.as_object());
        self.configured = names.into_iter().flatten().map(|(name, address)| (name.clone(), values::text(address))).collect();
    }

    /// The command with addresses only.
    pub(crate) async fn resolve(mut self, context: &Context) -> Result<TypedRaft, Failure> {
        for node in self.command.nodes_mut().into_iter().filter(|node| is_name(node)) {
            *node = match self.configured.get(node) {
                Some(address) => address.clone(),
                None => address_in_store(context, node).await.map_err(|why| unknown(context, node, &why))?,
            };
        }
        Ok(self.command)
    }
}

fn unknown(context: &Context, name: &str, why: &str) -> Failure {
    let problem = format!("Invalid value for 'HOST:PORT': `{name}` has no port, and {why}. `raft status` lists the addresses.");
    usage::of_command(&context.program, "raft", problem)
}

/// Asks the member's agent for its address. If the agent is down, its node is the only silent one on its host.
async fn address_in_store(context: &Context, name: &str) -> Result<String, String> {
    context.settings.scope.as_ref().ok_or("the configuration has no `scope` in which to look for that name")?;
    let unreadable = |failure: Failure| format!("the members cannot be read: {failure}");
    let view = context.open(&Target::default()).await.map_err(unreadable)?.load().await.map_err(unreadable)?;
    let member = view.member(&name.into()).ok_or("neither the store nor `quorate.raft_names` has a member of that name")?;
    match tokio::time::timeout(LIMIT, context.call(member, Method::GET, Some("raft"), None)).await {
        Ok(Ok(answer)) => {
            let status = serde_json::from_str::<Value>(&answer.text).unwrap_or_default();
            Ok(status["address"].as_str().ok_or("that member reports no Raft node")?.to_owned())
        }
        Ok(Err(_)) | Err(_) => silent_node_of(context, member).await.ok_or_else(|| "that member's agent does not respond".to_owned()),
    }
}

async fn silent_node_of(context: &Context, member: &Member) -> Option<String> {
    let url: Uri = member.record.api_url.as_deref()?.parse().ok()?;
    let host = Bracketed(url.host()?.trim_matches(['[', ']']));
    let view = RaftNodes::new(context.raft.as_ref().ok()?).look(Deadline::after(LIMIT)).await;
    let mut found = Vec::new();
    for seen in view.nodes.iter().filter(|seen| seen.status.is_err()) {
        let (_, port) = seen.address.rsplit_once(':')?;
        let on_its_host: Address = format!("{host}:{port}").parse().ok()?;
        found.extend(on_its_host.aliases_among(&[&seen.address], Deadline::after(LIMIT)).await);
    }
    let [only] = found[..] else { return None };
    Some(only.to_owned())
}
