//! `switchover` and `failover`. Scripts rely on the order of the prompts.

use dcs_core::model::{MemberName, ScheduledTime};
use ha_engine::settings::GlobalConfig;

use crate::console::failure::Failure;
use crate::control::handover::{self, Await, Checks, Event, Fallback, Outcome, Request};
use crate::control::{Client, ErrorKind};
use crate::ctl::context::Context;
use crate::ctl::groups::Part;
use crate::ctl::most_wal::Comparison;
use crate::ctl::options::{OptionalCluster, Target};
use crate::ctl::zones;
use crate::format::python;
use crate::format::status::config_of;

/// The text in an agent's response that marks a takeover by a member other than the candidate.
const INSTEAD_OF: &str = "\" instead of \"";

#[derive(Debug, clap::Args)]
pub(crate) struct SwitchoverOptions {
    #[command(flatten)]
    cluster: OptionalCluster,
    /// The name of the current leader
    #[arg(long, visible_alias = "primary", alias = "master", value_name = "TEXT")]
    leader: Option<String>,
    /// The name of the candidate
    #[arg(long, value_name = "TEXT")]
    candidate: Option<String>,
    /// Switch over to a member of this site
    #[arg(long, value_name = "TEXT", conflicts_with = "candidate")]
    site: Option<String>,
    /// Timestamp of a scheduled switchover in unambiguous format (e.g. ISO 8601)
    #[arg(long, value_name = "TEXT")]
    scheduled: Option<String>,
    /// Do not ask for confirmation at any point
    #[arg(long)]
    force: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct FailoverOptions {
    #[command(flatten)]
    cluster: OptionalCluster,
    /// The name of the candidate
    #[arg(long, value_name = "TEXT")]
    candidate: Option<String>,
    /// Choose the candidate among the members of this site
    #[arg(long, value_name = "TEXT")]
    site: Option<String>,
    /// Do not ask for confirmation at any point
    #[arg(long)]
    force: bool,
}

pub(crate) async fn switchover(context: &mut Context, options: SwitchoverOptions) -> Result<(), Failure> {
    let SwitchoverOptions { cluster, leader, candidate, site, scheduled, force } = options;
    run(context, &cluster.target(), Kind::Switchover { leader, scheduled }, candidate, site, force).await
}

pub(crate) async fn failover(context: &mut Context, options: FailoverOptions) -> Result<(), Failure> {
    let FailoverOptions { cluster, candidate, site, force } = options;
    run(context, &cluster.target(), Kind::Failover, candidate, site, force).await
}

/// Switchover or failover.
#[derive(Clone, Debug)]
enum Kind {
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

/// Prompts for missing options, and sends the request. A rejection by the agent is printed, and is an error only in strict mode.
async fn run(
    context: &mut Context,
    target: &Target,
    kind: Kind,
    candidate: Option<String>,
    site: Option<String>,
    force: bool,
) -> Result<(), Failure> {
    let site = site.filter(|site| !site.is_empty());
    let cluster = context.open(target).await?;
    let groups = context.load_groups(&cluster).await?;
    context.console.line("Current cluster topology")?;
    context.show_members(&cluster, &groups)?;
    let (cluster, view) = match groups.part {
        Part::AllGroups => {
            let cluster = choose_group(context, &cluster, force).await?;
            let view = cluster.view().await?;
            (cluster, view)
        }
        Part::Whole | Part::Group(_) => (cluster, groups.first()),
    };

    let checks = Checks { cluster: &cluster.name, view: &view, kind: kind.control_kind(), site: site.as_deref() };
    let dialog = Dialog { checks, modes: config_of(&view), kind: &kind, force };
    let leader = dialog.leader(context).await?;
    let candidate = dialog.candidate(context, candidate).await?;
    let at = dialog.time(context).await?;
    let request = Request { kind: kind.control_kind(), leader, site: site.clone(), candidate, at };
    dialog.confirm(context, request.at).await?;

    let Context { console, time, .. } = context;
    let until = if console.is_strict() { Await::Decision } else { Await::Response };
    let mut print = |event| match event {
        Event::Preparing(preparation) => console.progress(&preparation.to_string()),
        Event::FallingBack(reason) => {
            tracing::warn!("{reason}");
            tracing::warn!("Failing over to DCS");
            // A closed output does not stop the request.
            drop(console.line(format!("{} Could not {} using Patroni api, falling back to DCS", time.event(), kind.word())));
        }
        Event::AwaitingLeader => console.progress("Waiting for the new leader"),
    };
    let title = request.kind.title();
    match cluster.hand_over(&view, &request, (Fallback::Store, until), &mut print).await? {
        Outcome::Accepted(text) => report_success(context, &cluster, &text).await,
        Outcome::Superseded(new) if request.at.is_some() => {
            context.console.refusal(format!("{title} failed, details: {new} has taken over meanwhile"))
        }
        Outcome::Superseded(new) | Outcome::Completed(new) => report_success(context, &cluster, &success_message(&request, &new)).await,
        Outcome::Stored => context.show_view(&cluster, &view),
        Outcome::Refused(error, reason) => {
            let result = if error.kind == ErrorKind::Unfinished { "result unknown" } else { "failed" };
            context.console.refusal(format!("{title} {result}, details: {}, {}", error.status.unwrap_or_default(), error.message))?;
            reason.map_or(Ok(()), |reason| context.console.line(format!("Reason: {reason}")))
        }
    }
}

async fn report_success(context: &mut Context, cluster: &Client, text: &str) -> Result<(), Failure> {
    // Report success first: later steps may fail.
    let now = context.time.event();
    context.console.line(format!("{now} {text}"))?;
    if text.contains(INSTEAD_OF) {
        context.console.note_refusal();
    }
    let view = cluster.view().await?;
    context.show_view(cluster, &view)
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
async fn choose_group(context: &mut Context, cluster: &Client, force: bool) -> Result<Client, Failure> {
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
