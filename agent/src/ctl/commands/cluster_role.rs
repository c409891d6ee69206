//! `demote-cluster` and `promote-cluster`: convert a cluster to a standby cluster and back.

use dcs_core::model::{ClusterView, MemberName, MemberRecord};
use serde_json::{Map, Value};

use crate::console::failure::Failure;
use crate::control::cluster_role::RoleChange;
use crate::ctl::context::Context;
use crate::ctl::options::Target;
use crate::format::python;

#[derive(Debug, clap::Args)]
pub(crate) struct DemoteOptions {
    /// The cluster; the configured scope by default
    #[arg(value_name = "CLUSTER_NAME")]
    cluster: Option<String>,
    /// Address of the remote node
    #[arg(long, value_name = "TEXT")]
    host: Option<String>,
    /// Port of the remote node
    #[arg(long, value_name = "INTEGER")]
    port: Option<u16>,
    /// Command to restore WAL records from the remote primary
    #[arg(long, value_name = "TEXT")]
    restore_command: Option<String>,
    /// Name of the slot on the remote node to use for replication
    #[arg(long, value_name = "TEXT")]
    primary_slot_name: Option<String>,
    /// Do not ask for confirmation at any point
    #[arg(long)]
    force: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct PromoteOptions {
    /// The cluster; the configured scope by default
    #[arg(value_name = "CLUSTER_NAME")]
    cluster: Option<String>,
    /// Do not ask for confirmation at any point
    #[arg(long)]
    force: bool,
}

impl DemoteOptions {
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

pub(crate) async fn demote(context: &mut Context, options: DemoteOptions) -> Result<(), Failure> {
    let section = options.section().ok_or_else(|| Failure::error("At least --host, --port or --restore-command should be specified"))?;
    run(context, options.cluster, &RoleChange::Demote(section), options.force).await
}

pub(crate) async fn promote(context: &mut Context, options: PromoteOptions) -> Result<(), Failure> {
    run(context, options.cluster, &RoleChange::Promote, options.force).await
}

async fn run(context: &mut Context, cluster: Option<String>, change: &RoleChange, force: bool) -> Result<(), Failure> {
    let target = Target { cluster, ..Target::default() };
    let cluster = context.open_one(&target).await?;
    let leader = change.leader_in(&cluster.view().await?)?;
    context.console.line("Current cluster topology")?;
    show(context, &target).await?;
    let (name, stem) = (&cluster.name, change.stem());
    if !force && !context.console.confirm(&format!("Are you sure you want to {stem}e {name} cluster?")).await? {
        return Err(Failure::error(format!("Aborted cluster {stem}ion")));
    }
    let Context { console, time, .. } = context;
    cluster
        .change_role(change, &leader, |view| console.line(format!("{} {}", time.seconds(), progress(view, change, &leader.name))))
        .await?;
    console.line(format!("{} cluster is successfully {stem}ed", time.seconds()))?;
    show(context, &target).await
}

/// Prints the member table. With Citus, it includes all groups.
async fn show(context: &mut Context, target: &Target) -> Result<(), Failure> {
    let whole = context.open(target).await?;
    let groups = context.load_groups(&whole).await?;
    context.show_members(&whole, &groups)
}

fn record<'v>(view: &'v ClusterView, name: &MemberName) -> Option<&'v MemberRecord> {
    view.member(name).map(|member| &member.record)
}

fn progress(view: &ClusterView, change: &RoleChange, former_leader: &MemberName) -> String {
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
    if let Some(state) = state.filter(|_| moved && *change != RoleChange::Promote) {
        line.push_str(&format!(", previous leader state: {}", python::quoted(state)));
    }
    line
}
