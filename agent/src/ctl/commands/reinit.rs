//! `reinit`: reinitializes replicas.

use std::collections::BTreeMap;
use std::time::Duration;

use dcs_core::model::{Member, MemberName, ServerState};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::Unanswered;
use crate::console::failure::Failure;
use crate::control::members::is_cloning;
use crate::control::{ErrorKind, Reinitialize};
use crate::ctl::context::{Cluster, Context};
use crate::ctl::members::{self, Action, Wanted};
use crate::ctl::target::{Role, Target};
use crate::format::status_json::Status;

/// The polling interval with `--wait`.
const POLL: Duration = Duration::from_secs(2);
/// How long to keep waiting for an unreachable member.
const PATIENCE: Duration = Duration::from_secs(60);

/// The options of the command.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The cluster.
    pub target: Target,
    /// The members. An empty list selects none.
    pub members: Vec<String>,
    /// Skip prompts, and cancel a running action.
    pub force: bool,
    /// Take the base backup from the leader.
    pub from_leader: bool,
    /// Whether to wait until it is done.
    pub wait: bool,
}

/// Asks each member to reinitialize, and optionally waits.
///
/// # Errors
///
/// No member matches, the prompt is declined, or a member is unreachable. Rejections are printed and are not errors.
pub async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    let cluster = context.open(&options.target).await?;
    let groups = context.load_groups(&cluster).await?;
    let wanted = Wanted { names: &options.members, role: Role::Replica, force: options.force, action: Action::Reinitialize };
    let chosen = members::select(context, &cluster, &groups, wanted).await?;
    members::confirm(context, &chosen, options.force, Action::Reinitialize).await?;

    let mut unanswered = Unanswered::default();
    let mut started = Vec::new();
    for member in chosen {
        let (name, mut how) = (member.name.as_str(), Reinitialize { force: options.force, from_leader: options.from_leader });
        loop {
            let Err(error) = context.on(&cluster).request_reinitialize(&member, how).await else {
                context.console.line(format!("Success: reinitialize for member {name}"))?;
                started.push(member);
                break;
            };
            unanswered.report(context, "reinitialize", name, &error)?;
            let may_force = !options.force && error.kind == ErrorKind::Busy;
            if !may_force || !context.console.confirm("Do you want to cancel it and reinitialize anyway?").await? {
                break;
            }
            how.force = true;
        }
    }
    if options.wait {
        wait(context, &cluster, started, &mut unanswered).await?;
    }
    unanswered.outcome()
}

async fn wait(context: &mut Context, cluster: &Cluster, mut members: Vec<Member>, unanswered: &mut Unanswered) -> Result<(), Failure> {
    let mut told = 0;
    let mut silent: BTreeMap<MemberName, Instant> = BTreeMap::new();
    while !members.is_empty() {
        if members.len() != told {
            told = members.len();
            let names = members::names(&members);
            context.console.line(format!("Waiting for reinitialize to complete on: {names}"))?;
        }
        sleep(POLL).await;
        let mut still_busy = Vec::new();
        for member in members {
            match context.on(cluster).status(&member).await.map(|status| is_reinitializing(&status)) {
                Ok(true) => {
                    silent.remove(&member.name);
                    still_busy.push(member);
                }
                Ok(false) => context.console.line(format!("Reinitialize is completed on: {}", member.name))?,
                // Its agent may be restarting.
                Err(_) if silent.entry(member.name.clone()).or_insert_with(Instant::now).elapsed() < PATIENCE => still_busy.push(member),
                Err(reason) => unanswered.tell(context, "reinitialize --wait", member.name.as_str(), &reason)?,
            }
        }
        members = still_busy;
    }
    Ok(())
}

/// The shutdown before the copy can take minutes too.
fn is_reinitializing(status: &Value) -> bool {
    is_cloning(status) || Status(status).state() == ServerState::Stopping.as_str()
}
