//! Prompts and output shared by `switchover` and `failover`. Scripts rely on the order of the prompts.

use std::time::Duration;

use dcs_core::model::{ClusterView, MemberName, ScheduledTime};
use ha_engine::settings::GlobalConfig;
use http::StatusCode;

use crate::console::failure::Failure;
use crate::control::handover::{self, Checks, Fallback, Request, Stored};
use crate::control::session::Session;
use crate::control::{Error, ErrorKind};
use crate::ctl::context::{Cluster, Context};
use crate::ctl::groups::Part;
use crate::ctl::most_wal::Comparison;
use crate::ctl::preparation;
use crate::ctl::render::summary;
use crate::ctl::target::Target;
use crate::ctl::zones;
use crate::format::python;

/// How long strict mode waits, in addition to `ttl`, for the result of a request that was written to the store.
const PROMOTION_ALLOWANCE: Duration = Duration::from_secs(60);
/// The text in an agent's response that marks a takeover by a member other than the candidate.
const INSTEAD_OF: &str = "\" instead of \"";

/// Switchover or failover.
#[derive(Clone, Debug)]
pub(super) enum Kind {
    /// The leader steps down.
    Switchover {
        /// The leader that the user named.
        leader: Option<String>,
        /// The scheduled time.
        scheduled: Option<String>,
    },
    /// A candidate takes over.
    Failover,
}

impl Kind {
    fn control_kind(&self) -> handover::Kind {
        match self {
            Self::Switchover { .. } => handover::Kind::Switchover,
            Self::Failover => handover::Kind::Failover,
        }
    }

    fn word(&self) -> &'static str {
        self.control_kind().as_str()
    }
}

/// Runs the switchover or failover.
pub(super) async fn run(
    context: &mut Context,
    target: &Target,
    kind: Kind,
    candidate: Option<String>,
    site: Option<String>,
    force: bool,
) -> Result<(), Failure> {
    let cluster = context.open(target).await?;
    let groups = context.load_groups(&cluster).await?;
    context.console.line("Current cluster topology")?;
    context.show_members(&cluster, &groups)?;
    let (cluster, view) = match groups.part {
        Part::AllGroups => {
            let cluster = choose_group(context, &cluster, force).await?;
            let view = cluster.load().await?;
            (cluster, view)
        }
        Part::Whole | Part::Group(_) => (cluster, groups.first()),
    };

    let checks = Checks { cluster: &cluster.name, view: &view, kind: kind.control_kind(), site: site.as_deref() };
    let dialog = Dialog { checks, modes: summary::modes(&view), kind: &kind, force };
    let leader = dialog.leader(context).await?;
    let candidate = dialog.candidate(context, candidate).await?;
    let at = dialog.time(context).await?;
    let request = Request { kind: kind.control_kind(), leader, site: site.clone(), candidate, at };
    dialog.confirm(context, request.at).await?;

    match send(context, &cluster, &view, &request).await {
        Ok(text) => report_success(context, &cluster, &text).await,
        Err(error) if error.status.is_some() => report_failure(context, &cluster, &view, &request, &error).await,
        Err(reason) => {
            tracing::warn!("{reason}");
            tracing::warn!("Failing over to DCS");
            let now = context.time.event();
            context.console.line(format!("{now} Could not {} using Patroni api, falling back to DCS", kind.word()))?;
            send_through_store(context, &cluster, &view, &request).await
        }
    }
}

async fn report_success(context: &mut Context, cluster: &Cluster, text: &str) -> Result<(), Failure> {
    // Report success first: later steps may fail.
    let now = context.time.event();
    context.console.line(format!("{now} {text}"))?;
    if text.contains(INSTEAD_OF) {
        context.console.note_refusal();
    }
    let view = cluster.load().await?;
    context.show_members(cluster, &cluster.seen(&view))
}

/// Prints the agent's error response, and the reason from its journal if there is one.
async fn report_failure(
    context: &mut Context,
    cluster: &Cluster,
    view: &ClusterView,
    request: &Request,
    error: &Error,
) -> Result<(), Failure> {
    let result = if error.kind == ErrorKind::Unfinished { "result unknown" } else { "failed" };
    let status = error.status.unwrap_or_default();
    context.console.refusal(format!("{} {result}, details: {status}, {}", request.kind.title(), error.message))?;
    match context.on(cluster).explain_refusal(view, request, error).await {
        Some(reason) => context.console.line(format!("Reason: {reason}")),
        None => Ok(()),
    }
}

/// Writes the request to the store. Like `patronictl`, it does not wait for the result, unless strict mode must report it.
async fn send_through_store(context: &mut Context, cluster: &Cluster, view: &ClusterView, request: &Request) -> Result<(), Failure> {
    let old = view.leader_name();
    let title = request.kind.title();
    match context.on(cluster).store_handover(old, request).await? {
        Stored::Superseded(new) if request.at.is_some() => {
            context.console.refusal(format!("{title} failed, details: {new} has taken over meanwhile"))
        }
        Stored::Superseded(new) => report_success(context, cluster, &success_message(request, &new)).await,
        Stored::Pending if context.console.is_strict() && request.at.is_none() => {
            context.console.progress("Waiting for the new leader");
            let session = Session { limit: Some(summary::modes(view).ttl + PROMOTION_ALLOWANCE), ..context.on(cluster) };
            let handover = session.await_successor(old).await;
            let handover = handover.map_err(|error| Failure::error(format!("{title} was not completed: {error}")))?;
            report_success(context, cluster, &success_message(request, &handover.new_leader)).await
        }
        Stored::Pending => context.show_members(cluster, &cluster.seen(view)),
    }
}

/// Sends the request to an agent and returns the response text. The agent stops waiting after two cycles, so if the leader is slow to
/// prepare its stop, this function continues to wait for the new leader.
async fn send(context: &mut Context, cluster: &Cluster, view: &ClusterView, request: &Request) -> Result<String, Error> {
    let session = Session { cluster, agents: &*context.agents, limit: None };
    let leader = view.leader_member();
    let response = session.request_handover(view, request, Fallback::Store);
    let (response, is_slow) = preparation::with_progress(&mut context.console, session, leader, response).await;
    if !is_slow || !response.as_ref().is_err_and(|error| error.kind == ErrorKind::Unfinished && error.status.is_some()) {
        return response;
    }
    let (handover, _) =
        preparation::with_progress(&mut context.console, session, leader, session.await_successor(view.leader_name())).await;
    // An error with an HTTP status keeps the caller from writing the request to the store again.
    let new = handover.map_err(|error| Error { status: Some(StatusCode::SERVICE_UNAVAILABLE.as_u16()), ..error })?.new_leader;
    Ok(success_message(request, &new))
}

/// Builds the text that an agent would return when `new` has become the leader.
fn success_message(request: &Request, new: &MemberName) -> String {
    let (done, title) = match request.kind {
        handover::Kind::Switchover => ("switched over", "Switched over"),
        handover::Kind::Failover => ("failed over", "Failed over"),
    };
    match request.candidate.as_deref().filter(|name| !name.is_empty() && *name != new.as_str()) {
        Some(candidate) => format!("{title} to \"{new}{INSTEAD_OF}{candidate}\""),
        None => format!("Successfully {done} to \"{new}\""),
    }
}

/// Prompts for a Citus group and opens it, because each group has its own leader.
async fn choose_group(context: &mut Context, cluster: &Cluster, force: bool) -> Result<Cluster, Failure> {
    if force {
        return Err(Failure::error("For Citus clusters the --group must me specified"));
    }
    let group = context.console.ask_number("Citus group").await?;
    context.open_group(&cluster.name, Some(group)).await
}

/// The prompts for missing options and for confirmation.
struct Dialog<'a> {
    checks: Checks<'a>,
    modes: GlobalConfig,
    kind: &'a Kind,
    force: bool,
}

impl Dialog<'_> {
    /// Returns the leader that steps down, prompting if needed. `None` for a failover.
    async fn leader(&self, context: &mut Context) -> Result<Option<String>, Failure> {
        let Kind::Switchover { leader, .. } = self.kind else { return Ok(None) };
        let current = self.checks.leader(None)?;
        let named = match leader {
            None if !self.force => {
                let question = if self.modes.standby_cluster.is_some() { "Standby Leader" } else { "Primary" };
                Some(context.console.ask(question, Some(current)).await?)
            }
            leader => leader.clone(),
        };
        Ok(Some(self.checks.leader(named.as_deref())?.to_owned()))
    }

    async fn candidate(&self, context: &mut Context, given: Option<String>) -> Result<Option<String>, Failure> {
        let names = self.checks.candidates()?;
        let comparison = match self.kind {
            Kind::Failover => Some(Comparison::of(&*context.agents, self.checks.cluster, self.checks.view).await),
            Kind::Switchover { .. } => None,
        };
        // The advice goes to standard error, because scripts expect the standard output to match that of `patronictl`.
        if let Some(advice) = comparison.as_ref().and_then(Comparison::advice) {
            context.console.progress(&advice);
        }
        let candidate = match given {
            None if self.checks.site.is_some() && matches!(self.kind, Kind::Switchover { .. }) => None,
            None if !self.force => Some(context.console.ask(&format!("Candidate {}", python::name_list(names)), Some("")).await?),
            given => given,
        };
        let named = candidate.as_deref().filter(|name| !name.is_empty());
        self.checks.candidate(named)?;
        if let Some(loss) = comparison.zip(named).and_then(|(comparison, named)| comparison.loss(named)) {
            context.console.progress(&loss);
        }
        if let Some(named) = named.filter(|named| !self.force && self.checks.may_lose_commits(named))
            && !context.console.confirm(&format!("Are you sure you want to failover to the asynchronous node {named}?")).await?
        {
            return Err(Failure::error("Aborting failover"));
        }
        Ok(candidate)
    }

    async fn time(&self, context: &mut Context) -> Result<Option<ScheduledTime>, Failure> {
        let Kind::Switchover { scheduled, .. } = self.kind else { return Ok(None) };
        let answer = match scheduled {
            Some(scheduled) => scheduled.clone(),
            None if self.force => return Ok(None),
            None => {
                let example = context.time.next_hour();
                let question = format!("When should the switchover take place (e.g. {example} ) ");
                context.console.ask(&question, Some("now")).await?
            }
        };
        let at = zones::scheduled(context, self.checks.view, "switchover", &answer).await?;
        if at.is_some() && self.modes.pause {
            return Err(Failure::error("Can't schedule switchover in the paused state"));
        }
        Ok(at)
    }

    async fn confirm(&self, context: &mut Context, at: Option<ScheduledTime>) -> Result<(), Failure> {
        if self.force {
            return Ok(());
        }
        let demoting = self.checks.view.leader_name().map(|leader| format!(", demoting current leader {leader}")).unwrap_or_default();
        let (question, abort_message) = match at {
            Some(at) => (
                format!("Are you sure you want to schedule switchover of cluster {} at {at}{demoting}?", self.checks.cluster),
                "Aborting scheduled switchover".to_owned(),
            ),
            None => (
                format!("Are you sure you want to {} cluster {}{demoting}?", self.kind.word(), self.checks.cluster),
                format!("Aborting {}", self.kind.word()),
            ),
        };
        if context.console.confirm(&question).await? { Ok(()) } else { Err(Failure::error(abort_message)) }
    }
}
