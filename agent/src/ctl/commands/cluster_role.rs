//! `demote-cluster` and `promote-cluster`: convert a cluster to a standby cluster and back.

use std::time::Duration;

use dcs_core::model::{ClusterView, MemberName, MemberRecord, Role};
use http::Method;
use serde_json::{Map, Value, json};
use tokio::time::sleep;

use crate::console::failure::Failure;
use crate::ctl::context::{Cluster, Context};
use crate::ctl::members;
use crate::ctl::target::Target;
use crate::format::python;

/// The interval for polling the store.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The published state of a server that accepts connections.
const RUNNING: &str = "running";

/// The options of the command.
#[derive(Clone, Debug)]
pub struct Options {
    /// The cluster.
    pub target: Target,
    /// The demotion or promotion to perform.
    pub change: Change,
    /// Skip all prompts.
    pub force: bool,
}

/// A change of the cluster's role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Become a standby cluster that follows this remote server.
    Demote(Remote),
    /// Become a standalone cluster.
    Promote,
}

/// The remote server that a standby cluster follows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Remote {
    /// The host, or a comma-separated list of hosts.
    pub host: Option<String>,
    /// The port.
    pub port: Option<u16>,
    /// The command that fetches the remote server's WAL from an archive.
    pub restore_command: Option<String>,
    /// The replication slot on the remote server.
    pub primary_slot_name: Option<String>,
}

impl Remote {
    /// Returns the `standby_cluster` section of the dynamic configuration, or `None` without a host, port or restore command.
    fn section(&self) -> Option<Value> {
        let text = |text: &Option<String>| text.clone().filter(|text| !text.is_empty()).map(Value::from);
        let given = [
            ("host", text(&self.host)),
            ("port", self.port.filter(|port| *port > 0).map(Value::from)),
            ("restore_command", text(&self.restore_command)),
            ("primary_slot_name", text(&self.primary_slot_name)),
        ];
        let section: Map<String, Value> = given.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect();
        section.keys().any(|key| key != "primary_slot_name").then_some(Value::Object(section))
    }
}

impl Change {
    /// Returns the word stem for messages: `demot` or `promot`.
    fn stem(&self) -> &'static str {
        if matches!(self, Self::Demote(_)) { "demot" } else { "promot" }
    }

    /// Returns the leader's role after the change.
    fn role(&self) -> Role {
        if matches!(self, Self::Demote(_)) { Role::StandbyLeader } else { Role::Primary }
    }
}

/// Changes the configuration through the leader, and waits without a timeout until the leader has the new role.
///
/// # Errors
///
/// No remote is given, there is no leader, the cluster already has that role, the prompt is declined, or the leader rejects the change.
pub async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    let Options { target, change, force } = options;
    let section = match &change {
        Change::Demote(remote) => {
            remote.section().ok_or_else(|| Failure::error("At least --host, --port or --restore-command should be specified"))?
        }
        Change::Promote => Value::Null,
    };
    let cluster = context.open_one(&target).await?;
    let view = cluster.load().await?;
    let stem = change.stem();
    let Some(leader) = members::leader(&view) else {
        return Err(Failure::error(format!("Cluster has no leader, {stem}ion is not possible")));
    };
    if leader.record.role.as_deref() == Some(change.role().as_str()) {
        return Err(Failure::error("Cluster is already in the required state"));
    }
    context.console.line("Current cluster topology")?;
    show(context, &target).await?;
    let name = &cluster.name;
    if !force && !context.console.confirm(&format!("Are you sure you want to {stem}e {name} cluster?")).await? {
        return Err(Failure::error(format!("Aborted cluster {stem}ion")));
    }
    let failed = |reason: String| Failure::error(format!("Failed to {stem}e {name} cluster: {reason}"));
    match context.call(&leader, Method::PATCH, Some("config"), Some(&json!({ "standby_cluster": section }))).await {
        Ok(response) if response.status == 200 => {}
        Ok(response) => return Err(failed(format!("/config PATCH status code={}, ({})", response.status, response.text))),
        Err(reason) => return Err(failed(reason.to_string())),
    }
    wait(context, &cluster, &change, &leader.name).await?;
    show(context, &target).await
}

/// Prints the member table. With Citus, it includes all groups.
async fn show(context: &mut Context, target: &Target) -> Result<(), Failure> {
    let whole = context.open(target).await?;
    let groups = context.load_groups(&whole).await?;
    context.show_members(&whole, &groups)
}

/// Prints progress until the change is complete.
async fn wait(context: &mut Context, cluster: &Cluster, change: &Change, former_leader: &MemberName) -> Result<(), Failure> {
    loop {
        let view = cluster.load().await?;
        let now = context.time.seconds();
        if is_done(&view, change, former_leader) {
            return context.console.line(format!("{now} cluster is successfully {}ed", change.stem()));
        }
        context.console.line(format!("{now} {}", progress(&view, change, former_leader)))?;
        sleep(POLL_INTERVAL).await;
    }
}

fn record<'v>(view: &'v ClusterView, name: &MemberName) -> Option<&'v MemberRecord> {
    view.member(name).map(|member| &member.record)
}

fn is_done(view: &ClusterView, change: &Change, former_leader: &MemberName) -> bool {
    let is_running = |record: Option<&MemberRecord>| record.and_then(|record| record.state.as_deref()) == Some(RUNNING);
    let leader = view.leader_name().and_then(|name| record(view, name));
    let has_new_role = leader.and_then(|leader| leader.role.as_deref()) == Some(change.role().as_str()) && is_running(leader);
    has_new_role && (*change == Change::Promote || is_running(record(view, former_leader)))
}

fn progress(view: &ClusterView, change: &Change, former_leader: &MemberName) -> String {
    let leader = view.leader_name().and_then(|name| record(view, name));
    let shown = |text: Option<&String>| text.map_or("None", String::as_str).to_owned();
    let mut line = format!(
        "cluster is unlocked: {}, leader role: {}, leader state: {}",
        if view.is_unlocked() { "True" } else { "False" },
        shown(leader.and_then(|leader| leader.role.as_ref())),
        shown(leader.and_then(|leader| leader.state.as_ref())),
    );
    let moved = view.leader_name().is_some_and(|name| name != former_leader);
    let state = record(view, former_leader).and_then(|record| record.state.as_deref()).filter(|state| !state.is_empty());
    if let Some(state) = state.filter(|_| moved && *change != Change::Promote) {
        line.push_str(&format!(", previous leader state: {}", python::quoted(state)));
    }
    line
}
