//! `reinit`: reinitializes replicas.

use std::time::Duration;

use dcs_core::model::Member;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::Unanswered;
use crate::console::failure::Failure;
use crate::control::members::{NewServer, Progress};
use crate::control::session::STEP;
use crate::control::{Error, ErrorKind, Reinitialize};
use crate::ctl::context::{Cluster, Context};
use crate::ctl::members::{self, Action, Wanted};
use crate::ctl::target::{Role, Target};
use crate::format::status_json::Status;

/// The polling interval with `--wait`.
const POLL: Duration = Duration::from_secs(2);
/// How long to keep waiting for an unreachable member.
const SILENCE_LIMIT: Duration = Duration::from_secs(60);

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
/// No member matches, the prompt is declined, a member is unreachable, or an awaited one gets no running server.
/// Rejections are printed and are not errors.
pub async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    let cluster = context.open(&options.target).await?;
    let groups = context.load_groups(&cluster).await?;
    let wanted = Wanted { names: &options.members, role: Role::Replica, force: options.force, action: Action::Reinitialize };
    let chosen = members::select(context, &cluster, &groups, wanted).await?;
    members::confirm(context, &chosen, options.force, Action::Reinitialize).await?;

    let mut unanswered = Unanswered::default();
    let mut started = Vec::new();
    for member in chosen {
        // The former server can still be running for a while after the request.
        let before = if options.wait { context.on(&cluster).status(&member).await.unwrap_or_default() } else { Value::Null };
        if request(context, &cluster, &member, &options, &mut unanswered).await? {
            let now = Instant::now();
            started.push(Awaited { member, server: NewServer::replacing(&before), responded_at: now, worked_at: now });
        }
    }
    if options.wait {
        wait(context, &cluster, started, &mut unanswered).await?;
    }
    unanswered.outcome()
}

/// Returns whether the member has accepted the request.
async fn request(
    context: &mut Context,
    cluster: &Cluster,
    member: &Member,
    options: &Options,
    unanswered: &mut Unanswered,
) -> Result<bool, Failure> {
    let name = member.name.as_str();
    let mut how = Reinitialize { force: options.force, from_leader: options.from_leader };
    while let Err(error) = context.on(cluster).request_reinitialize(member, how).await {
        if options.force || error.kind != ErrorKind::Busy {
            unanswered.report(context, "reinitialize", name, &error)?;
            return Ok(false);
        }
        context.console.line(super::rejection("reinitialize", name, &error))?;
        if !context.console.confirm("Do you want to cancel it and reinitialize anyway?").await? {
            context.console.note_refusal();
            return Ok(false);
        }
        how.force = true;
    }
    context.console.line(format!("Success: reinitialize for member {name}"))?;
    Ok(true)
}

/// A member that has accepted the request.
struct Awaited {
    member: Member,
    server: NewServer,
    responded_at: Instant,
    /// When it was last seen in a step that takes as long as the data needs.
    worked_at: Instant,
}

impl Awaited {
    /// Whether its new server runs. The error is why it will not.
    fn is_done(&mut self, status: Result<Value, Error>) -> Result<bool, String> {
        let status = match status {
            Ok(status) => status,
            // Its agent may be restarting.
            Err(_) if self.responded_at.elapsed() < SILENCE_LIMIT => return Ok(false),
            Err(error) => return Err(error.to_string()),
        };
        self.responded_at = Instant::now();
        match self.server.observe(&status, POLL) {
            Progress::Running => return Ok(true),
            Progress::Failed(problem) => return Err(format!("it {problem}")),
            Progress::Copying | Progress::Working => self.worked_at = Instant::now(),
            Progress::Waiting if self.worked_at.elapsed() < STEP => {}
            Progress::Waiting => {
                return Err(format!("it has no new server, and is in the state `{}`; read its log", Status(&status).state()));
            }
        }
        Ok(false)
    }
}

async fn wait(context: &mut Context, cluster: &Cluster, mut busy: Vec<Awaited>, unanswered: &mut Unanswered) -> Result<(), Failure> {
    let mut announced = 0;
    while !busy.is_empty() {
        if busy.len() != announced {
            announced = busy.len();
            let names = Vec::from_iter(busy.iter().map(|awaited| awaited.member.name.as_str())).join(", ");
            context.console.line(format!("Waiting for reinitialize to complete on: {names}"))?;
        }
        sleep(POLL).await;
        for mut awaited in std::mem::take(&mut busy) {
            let status = context.on(cluster).status(&awaited.member).await;
            match awaited.is_done(status) {
                Ok(true) => context.console.line(format!("Reinitialize is completed on: {}", awaited.member.name))?,
                Ok(false) => busy.push(awaited),
                Err(reason) => unanswered.tell(context, "reinitialize --wait", awaited.member.name.as_str(), &reason)?,
            }
        }
    }
    Ok(())
}
