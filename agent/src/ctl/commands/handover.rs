//! Prompts and requests shared by `switchover` and `failover`. Scripts rely on the order of the prompts.

use dcs_core::model::{ClusterView, FailoverRequest, Member, MemberName, ScheduledTime};
use ha_engine::settings::{GlobalConfig, SyncMode};
use http::Method;
use serde_json::{Value, json};

use crate::console::failure::Failure;
use crate::ctl::agents::{Answer, Unreachable};
use crate::ctl::context::{Cluster, Context};
use crate::ctl::groups::Part;
use crate::ctl::members;
use crate::ctl::render::summary;
use crate::ctl::target::Target;
use crate::format::python;

/// What an agent that is too old for `/switchover` answers.
const NOT_SUPPORTED: &str = "Server does not support this operation";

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
    fn word(&self) -> &'static str {
        match self {
            Self::Switchover { .. } => "switchover",
            Self::Failover => "failover",
        }
    }

    fn title(&self) -> &'static str {
        match self {
            Self::Switchover { .. } => "Switchover",
            Self::Failover => "Failover",
        }
    }
}

/// The request to send.
struct Request {
    leader: Option<String>,
    candidate: Option<String>,
    /// The site of a switchover without a candidate.
    site: Option<String>,
    at: Option<ScheduledTime>,
}

impl Request {
    fn body(&self) -> Value {
        let mut body = json!({ "candidate": self.candidate });
        if let Some(leader) = &self.leader {
            body["leader"] = json!(leader);
        }
        if let Some(site) = &self.site {
            body["site"] = json!(site);
        }
        if let Some(at) = self.at {
            body["scheduled_at"] = json!(at.to_string());
        }
        body
    }

    fn key(&self) -> FailoverRequest {
        let name = |name: &Option<String>| name.as_deref().filter(|name| !name.is_empty()).map(MemberName::from);
        FailoverRequest { leader: name(&self.leader), candidate: name(&self.candidate), scheduled_at: self.at }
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

    let dialog = Dialog { name: &cluster.name, view: &view, modes: summary::modes(&view), kind: &kind, site: site.as_deref(), force };
    let leader = dialog.leader(context).await?;
    let candidate = dialog.candidate(context, candidate).await?;
    let at = dialog.time(context).await?;
    let request = Request { leader, site: site.clone().filter(|_| candidate.is_none()), candidate, at };
    dialog.confirm(context, request.at).await?;

    match ask_agent(context, &view, &kind, &request).await {
        Ok(answer) if matches!(answer.status, 200 | 202) => {
            // Report success first: later steps may fail.
            let now = context.time.event();
            context.console.line(format!("{now} {}", answer.text))?;
            let view = cluster.load().await?;
            context.show_members(&cluster, &cluster.seen(&view))
        }
        Ok(answer) => {
            let result = if answer.text.contains("status unknown") { "result unknown" } else { "failed" };
            context.console.line(format!("{} {result}, details: {}, {}", kind.title(), answer.status, answer.text))
        }
        Err(reason) => {
            tracing::warn!("{reason}");
            tracing::warn!("Failing over to DCS");
            let now = context.time.event();
            context.console.line(format!("{now} Could not {} using Patroni api, falling back to DCS", kind.word()))?;
            ask_store(&cluster, &request).await?;
            context.show_members(&cluster, &cluster.seen(&view))
        }
    }
}

/// Each group of a Citus cluster has a leader of its own.
async fn choose_group(context: &mut Context, cluster: &Cluster, force: bool) -> Result<Cluster, Failure> {
    if force {
        return Err(Failure::error("For Citus clusters the --group must me specified"));
    }
    let group = context.console.ask_number("Citus group").await?;
    context.open_group(&cluster.name, Some(group)).await
}

async fn ask_agent(context: &Context, view: &ClusterView, kind: &Kind, request: &Request) -> Result<Answer, Unreachable> {
    let candidate = || {
        let name = request.candidate.as_deref()?;
        view.members.iter().find(|member| member.name == name).cloned()
    };
    let member: Member = members::leader(view).or_else(candidate).ok_or_else(|| Unreachable("no leader or candidate found".to_owned()))?;
    let body = request.body();
    let answer = context.call(&member, Method::POST, Some(kind.word()), Some(&body)).await?;
    let too_old = matches!(kind, Kind::Switchover { .. }) && answer.status == 501 && answer.text.contains(NOT_SUPPORTED);
    if too_old { context.call(&member, Method::POST, Some("failover"), Some(&body)).await } else { Ok(answer) }
}

async fn ask_store(cluster: &Cluster, request: &Request) -> Result<(), Failure> {
    let written = match &request.site {
        Some(site) => cluster.dcs.set_failover_to_site(&request.key(), site, cluster.deadline()).await,
        None => cluster.dcs.set_failover(&request.key(), None, cluster.deadline()).await,
    };
    written.map(|_| ()).map_err(|error| cluster.unusable(&error))
}

/// The prompts and their validation.
struct Dialog<'a> {
    name: &'a str,
    view: &'a ClusterView,
    modes: GlobalConfig,
    kind: &'a Kind,
    site: Option<&'a str>,
    force: bool,
}

impl Dialog<'_> {
    fn current_leader(&self) -> Option<&str> {
        self.view.leader_name().map(MemberName::as_str)
    }

    /// The leader that steps down; only for a switchover.
    async fn leader(&self, context: &mut Context) -> Result<Option<String>, Failure> {
        let Kind::Switchover { leader, .. } = self.kind else { return Ok(None) };
        let current = self.current_leader().ok_or_else(|| Failure::error("This cluster has no leader"))?;
        let leader = match leader {
            Some(leader) => leader.clone(),
            None if self.force => current.to_owned(),
            None => {
                let question = if self.modes.standby_cluster.is_some() { "Standby Leader" } else { "Primary" };
                context.console.ask(question, Some(current)).await?
            }
        };
        if leader != current {
            return Err(Failure::error(format!("Member {leader} is not the leader of cluster {}", self.name)));
        }
        Ok(Some(leader))
    }

    async fn candidate(&self, context: &mut Context, given: Option<String>) -> Result<Option<String>, Failure> {
        let current = self.current_leader();
        let others = self.view.members.iter().filter(|member| Some(member.name.as_str()) != current);
        let others = others.filter(|member| self.site.is_none() || member.record.site() == self.site);
        let in_site = self.site.map(|site| format!(" in site {site}")).unwrap_or_default();
        let mut names: Vec<&str> = others.filter(|member| !member.record.tags.nofailover()).map(|member| member.name.as_str()).collect();
        names.sort_unstable();
        if names.is_empty() {
            return Err(Failure::error(format!("No candidates found to {} to{in_site}", self.kind.word())));
        }
        let candidate = match given {
            None if self.site.is_some() && matches!(self.kind, Kind::Switchover { .. }) => None,
            None if !self.force => {
                let question = format!("Candidate {}", python::name_list(names.iter().copied()));
                Some(context.console.ask(&question, Some("")).await?)
            }
            given => given,
        };
        let named = candidate.as_deref().filter(|name| !name.is_empty());
        if matches!(self.kind, Kind::Failover) && named.is_none() {
            return Err(Failure::error("Failover could be performed only to a specific candidate"));
        }
        if let Some(named) = named.filter(|named| !names.contains(named)) {
            return Err(Failure::error(if Some(named) == current {
                format!("Member {named} is already the leader of cluster {}", self.name)
            } else {
                format!("Member {named} does not exist in cluster {}{in_site} or is tagged as nofailover", self.name)
            }));
        }
        if let Some(named) = named {
            self.confirm_asynchronous(context, named).await?;
        }
        Ok(candidate)
    }

    /// Asks for confirmation before a failover to a node that may lack acknowledged commits.
    async fn confirm_asynchronous(&self, context: &mut Context, candidate: &str) -> Result<(), Failure> {
        let synchronous = self.modes.synchronous_mode != SyncMode::Off && self.modes.standby_cluster.is_none();
        let listed = self.view.sync.is_empty() || self.view.sync.lists_or_leads(&MemberName::from(candidate));
        if self.force || matches!(self.kind, Kind::Switchover { .. }) || !synchronous || listed {
            return Ok(());
        }
        let question = format!("Are you sure you want to failover to the asynchronous node {candidate}?");
        if context.console.confirm(&question).await? { Ok(()) } else { Err(Failure::error("Aborting failover")) }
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
        let at = context.time.scheduled(&answer)?;
        if at.is_some() && self.modes.pause {
            return Err(Failure::error("Can't schedule switchover in the paused state"));
        }
        Ok(at)
    }

    async fn confirm(&self, context: &mut Context, at: Option<ScheduledTime>) -> Result<(), Failure> {
        if self.force {
            return Ok(());
        }
        let demoting = self.current_leader().map(|leader| format!(", demoting current leader {leader}")).unwrap_or_default();
        let (question, refusal) = match at {
            Some(at) => (
                format!("Are you sure you want to schedule switchover of cluster {} at {at}{demoting}?", self.name),
                "Aborting scheduled switchover".to_owned(),
            ),
            None => (
                format!("Are you sure you want to {} cluster {}{demoting}?", self.kind.word(), self.name),
                format!("Aborting {}", self.kind.word()),
            ),
        };
        if context.console.confirm(&question).await? { Ok(()) } else { Err(Failure::error(refusal)) }
    }
}
