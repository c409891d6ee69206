//! `reinit`: reinitializes replicas.

use std::time::Duration;

use dcs_core::model::Member;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::MemberFailures;
use crate::console::failure::Failure;
use crate::control::members::{NewServer, Progress};
use crate::control::session::STEP_TIMEOUT;
use crate::control::{Error, ErrorKind, Reinitialize};
use crate::ctl::context::{Cluster, Context};
use crate::ctl::members::{self, Action, Wanted};
use crate::ctl::target::{Role, Target};
use crate::format::status_json::Status;

/// The polling interval with `--wait`.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long to keep waiting for an unreachable member.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(60);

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
    /// Whether to wait until the reinitialization completes.
    pub wait: bool,
}

/// Asks each member to reinitialize, and optionally waits.
///
/// # Errors
///
/// No member matches, the prompt is declined, a member is unreachable, or with `wait` a member fails to start its new server.
/// Rejections are printed and are not errors.
pub async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    let cluster = context.open(&options.target).await?;
    let groups = context.load_groups(&cluster).await?;
    let wanted = Wanted { names: &options.members, role: Role::Replica, force: options.force, action: Action::Reinitialize };
    let chosen = members::select(context, &cluster, &groups, wanted).await?;
    members::confirm(context, &chosen, options.force, Action::Reinitialize).await?;

    let mut failures = MemberFailures::default();
    let mut started = Vec::new();
    for member in chosen {
        // Record the status first, because the old server can keep running for a while after the request.
        let before = if options.wait { context.on(&cluster).status(&member).await.unwrap_or_default() } else { Value::Null };
        if request(context, &cluster, &member, &options, &mut failures).await? {
            let now = Instant::now();
            started.push(PendingMember { member, server: NewServer::replacing(&before), responded_at: now, progressed_at: now });
        }
    }
    if options.wait {
        wait(context, &cluster, started, &mut failures).await?;
    }
    failures.outcome()
}

/// Returns whether the member has accepted the request.
async fn request(
    context: &mut Context,
    cluster: &Cluster,
    member: &Member,
    options: &Options,
    failures: &mut MemberFailures,
) -> Result<bool, Failure> {
    let name = member.name.as_str();
    let mut parameters = Reinitialize { force: options.force, from_leader: options.from_leader };
    while let Err(error) = context.on(cluster).request_reinitialize(member, parameters).await {
        if options.force || error.kind != ErrorKind::Busy {
            failures.report(context, "reinitialize", name, &error)?;
            return Ok(false);
        }
        context.console.line(super::rejection("reinitialize", name, &error))?;
        if !context.console.confirm("Do you want to cancel it and reinitialize anyway?").await? {
            context.console.note_refusal();
            return Ok(false);
        }
        parameters.force = true;
    }
    context.console.line(format!("Success: reinitialize for member {name}"))?;
    Ok(true)
}

/// A member that has accepted the request.
struct PendingMember {
    member: Member,
    server: NewServer,
    responded_at: Instant,
    /// When the member was last seen in a step that has no timeout because it depends on the data size, such as copying or WAL replay.
    progressed_at: Instant,
}

impl PendingMember {
    /// Returns whether the member's new server is running, or the reason to stop waiting for it.
    fn is_done(&mut self, status: Result<Value, Error>) -> Result<bool, String> {
        let status = match status {
            Ok(status) => status,
            // The member's agent may be restarting.
            Err(_) if self.responded_at.elapsed() < UNREACHABLE_TIMEOUT => return Ok(false),
            Err(error) => return Err(error.to_string()),
        };
        self.responded_at = Instant::now();
        match self.server.observe(&status, POLL_INTERVAL) {
            Progress::Running => return Ok(true),
            Progress::Failed(problem) => return Err(format!("it {problem}")),
            Progress::Copying | Progress::Working => self.progressed_at = Instant::now(),
            Progress::Waiting if self.progressed_at.elapsed() < STEP_TIMEOUT => {}
            Progress::Waiting => {
                return Err(format!("it has no new server, and is in the state `{}`; read its log", Status(&status).state()));
            }
        }
        Ok(false)
    }
}

async fn wait(
    context: &mut Context,
    cluster: &Cluster,
    mut busy: Vec<PendingMember>,
    failures: &mut MemberFailures,
) -> Result<(), Failure> {
    let mut announced = 0;
    while !busy.is_empty() {
        if busy.len() != announced {
            announced = busy.len();
            let names = Vec::from_iter(busy.iter().map(|pending| pending.member.name.as_str())).join(", ");
            context.console.line(format!("Waiting for reinitialize to complete on: {names}"))?;
        }
        sleep(POLL_INTERVAL).await;
        for mut pending in std::mem::take(&mut busy) {
            let status = context.on(cluster).status(&pending.member).await;
            match pending.is_done(status) {
                Ok(true) => context.console.line(format!("Reinitialize is completed on: {}", pending.member.name))?,
                Ok(false) => busy.push(pending),
                Err(reason) => failures.fail(context, "reinitialize --wait", pending.member.name.as_str(), &reason)?,
            }
        }
    }
    Ok(())
}
