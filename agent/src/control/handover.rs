//! Switchover and failover: the checks, the request, and the wait for the new leader.

use std::time::Duration;

use dcs_core::model::{ClusterView, FailoverRequest, Member, MemberName, Role, ScheduledTime};
use ha_engine::settings::SyncMode;
use http::Method;
use serde_json::{Value, json};

use super::error::{Error, ErrorKind};
use super::journal;
use super::preflight::printable;
use super::session::{self, Session};
use crate::format::status_json::{Status, config_of};

/// The response text of an agent that is too old for `/switchover`.
const NOT_SUPPORTED: &str = "Server does not support this operation";
/// How long after a request a read of the store may still return a view from before it.
const STALE_READ_WINDOW: Duration = Duration::from_secs(2);
/// How long liveness probes may get no response before the client writes the request to the store. This is well below the usual `ttl`, so
/// the request is stored before a frozen leader's lock expires, and the candidate wins the election.
const FALLBACK_AFTER: Duration = Duration::from_secs(5);

/// A planned change of the leader. The default lets the cluster choose the successor.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[must_use]
pub struct Switchover {
    pub(super) leader: Option<String>,
    pub(super) candidate: Option<String>,
    pub(super) site: Option<String>,
}

impl Switchover {
    /// Switches over to the member `candidate`.
    pub fn to(candidate: impl ToString) -> Self {
        Self { candidate: Some(candidate.to_string()), ..Self::default() }
    }

    /// Switches over to any member in `site`.
    pub fn to_site(site: impl ToString) -> Self {
        Self { site: Some(site.to_string()), ..Self::default() }
    }

    /// Switches over only if `leader` is still the leader.
    pub fn if_led_by(self, leader: impl ToString) -> Self {
        Self { leader: Some(leader.to_string()), ..self }
    }
}

/// A completed switchover or failover.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Handover {
    /// The leader at the time of the request.
    pub old_leader: Option<MemberName>,
    /// The new leader, whose server is running in that role. It differs from the candidate if the candidate failed in the meantime.
    pub new_leader: MemberName,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Switchover,
    Failover,
}

impl Kind {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Switchover => "switchover",
            Self::Failover => "failover",
        }
    }

    pub(crate) fn title(self) -> &'static str {
        match self {
            Self::Switchover => "Switchover",
            Self::Failover => "Failover",
        }
    }
}

/// The fallbacks that a switchover or failover may use. Each level includes the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fallback {
    /// The request is only sent to the agent.
    None,
    /// The request is written to the store if the agent is unreachable.
    Store,
    /// In addition, the candidate may lack acknowledged commits.
    DataLoss,
}

/// A switchover or failover request.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) kind: Kind,
    pub(crate) leader: Option<String>,
    pub(crate) candidate: Option<String>,
    /// The target site. Ignored if there is a candidate.
    pub(crate) site: Option<String>,
    pub(crate) at: Option<ScheduledTime>,
}

impl Request {
    fn site(&self) -> Option<&str> {
        self.site.as_deref().filter(|_| self.candidate.is_none())
    }

    fn body(&self) -> Value {
        let mut body = json!({ "candidate": self.candidate });
        let optional =
            [("leader", self.leader.clone()), ("site", self.site().map(str::to_owned)), ("scheduled_at", self.at.map(|at| at.to_string()))];
        for (key, value) in optional.into_iter().filter(|(_, value)| value.is_some()) {
            body[key] = json!(value);
        }
        body
    }
}

/// The outcome of writing a request to the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Stored {
    /// The request is in the store.
    Pending,
    /// This member has taken over in the meantime, and the request is not in the store.
    Superseded(MemberName),
}

/// Returns the lock holder, unless that is still `old`.
fn successor<'v>(view: &'v ClusterView, old: Option<&MemberName>) -> Option<&'v MemberName> {
    view.leader_name().filter(|leader| Some(*leader) != old)
}

/// Returns the member whose agent receives the request: the leader, or the candidate if there is no leader.
fn recipient(view: &ClusterView, request: &Request) -> Option<Member> {
    session::leader(view).or_else(|| view.member(&request.candidate.as_deref()?.into()).cloned())
}

/// The checks that need only the view of the store. The agent performs the other checks.
pub(crate) struct Checks<'a> {
    pub(crate) cluster: &'a str,
    pub(crate) view: &'a ClusterView,
    pub(crate) kind: Kind,
    pub(crate) site: Option<&'a str>,
}

impl<'a> Checks<'a> {
    /// Returns the current leader, which must be `expected` if that is given.
    pub(crate) fn leader(&self, expected: Option<&str>) -> Result<&'a str, Error> {
        let current = self.view.leader_name().ok_or_else(|| Error::new(ErrorKind::NoLeader, "This cluster has no leader"))?.as_str();
        match expected.filter(|expected| *expected != current) {
            Some(other) => Err(Error::new(ErrorKind::NotLeader, format!("Member {other} is not the leader of cluster {}", self.cluster))),
            None => Ok(current),
        }
    }

    fn in_site(&self) -> String {
        self.site.map(|site| format!(" in site {site}")).unwrap_or_default()
    }

    /// Returns the names of the valid candidates, sorted.
    pub(crate) fn candidates(&self) -> Result<Vec<&'a str>, Error> {
        let others = self.view.members.iter().filter(|member| Some(&member.name) != self.view.leader_name());
        let others = others.filter(|member| self.site.is_none() || member.record.site() == self.site);
        let mut names: Vec<&str> = others.filter(|member| !member.record.tags.nofailover()).map(|member| member.name.as_str()).collect();
        names.sort_unstable();
        if names.is_empty() {
            return Err(Error::new(ErrorKind::NoCandidate, format!("No candidates found to {} to{}", self.kind.as_str(), self.in_site())));
        }
        Ok(names)
    }

    pub(crate) fn candidate(&self, named: Option<&str>) -> Result<(), Error> {
        let (names, cluster) = (self.candidates()?, self.cluster);
        Err(match named {
            None if self.kind == Kind::Failover => {
                Error::new(ErrorKind::Invalid, "Failover could be performed only to a specific candidate")
            }
            Some(named) if self.leader(Some(named)).is_ok() => {
                Error::new(ErrorKind::IsLeader, format!("Member {named} is already the leader of cluster {cluster}"))
            }
            Some(named) if !names.contains(&named) => Error::new(
                if self.view.member(&named.into()).is_some() { ErrorKind::NoCandidate } else { ErrorKind::UnknownMember },
                format!("Member {named} does not exist in cluster {cluster}{} or is tagged as nofailover", self.in_site()),
            ),
            _ => return Ok(()),
        })
    }

    /// Whether this is a failover to a node that may lack acknowledged commits.
    pub(crate) fn may_lose_commits(&self, candidate: &str) -> bool {
        let (modes, sync) = (config_of(self.view), &self.view.sync);
        let synchronous = modes.synchronous_mode != SyncMode::Off && modes.standby_cluster.is_none();
        self.kind == Kind::Failover && synchronous && !sync.is_empty() && !sync.lists_or_leads(&candidate.into())
    }
}

impl Session<'_> {
    /// Sends the request to the leader, or to the candidate if there is no leader. Returns the body of the response.
    pub(crate) async fn request_handover(self, view: &ClusterView, request: &Request, fallback: Fallback) -> Result<String, Error> {
        let probe_timeout = if fallback >= Fallback::Store { FALLBACK_AFTER } else { session::PROBE_TIMEOUT };
        let member = recipient(view, request).ok_or_else(|| Error::new(ErrorKind::Unreachable, "no leader or candidate found"))?;
        let body = request.body();
        let response = match self.send_probing(&member, Method::POST, request.kind.as_str(), Some(&body), probe_timeout).await {
            Err(error) if request.kind == Kind::Switchover && error.status == Some(501) && error.message.contains(NOT_SUPPORTED) => {
                self.send_probing(&member, Method::POST, "failover", Some(&body), probe_timeout).await
            }
            response => response,
        };
        Ok(response?.text)
    }

    /// Writes the request to the store, as a fallback if the agent is unreachable. `old` was the leader when the request was made.
    ///
    /// A request that remains after another member has taken over would cause a second change of leader.
    pub(crate) async fn store_handover(self, old: Option<&MemberName>, request: &Request) -> Result<Stored, Error> {
        if let Some(new) = successor(&self.cluster.view().await?, old) {
            return Ok(Stored::Superseded(new.clone()));
        }
        let name = |name: &Option<String>| name.as_deref().filter(|name| !name.is_empty()).map(MemberName::from);
        let key = FailoverRequest { leader: name(&request.leader), candidate: name(&request.candidate), scheduled_at: request.at };
        let written = match request.site() {
            Some(site) => self.cluster.dcs.set_failover_to_site(&key, site, self.cluster.deadline()).await,
            None => self.cluster.dcs.set_failover(&key, None, self.cluster.deadline()).await,
        };
        self.cluster.wake_engine();
        written.map_err(|error| self.cluster.store_error(&error))?;
        Ok(self.withdraw_if_superseded(old, &key).await.map_or(Stored::Pending, Stored::Superseded))
    }

    /// Removes the request `key` and returns the new leader, if the lock holder changed between the caller's check and its write.
    pub(super) async fn withdraw_if_superseded(self, old: Option<&MemberName>, key: &FailoverRequest) -> Option<MemberName> {
        let view = self.cluster.view().await.ok()?;
        let new = successor(&view, old)?;
        if let Some(stored) = view.failover.as_ref().filter(|stored| stored.request == *key) {
            let empty_request = FailoverRequest::default();
            self.cluster.dcs.set_failover(&empty_request, Some(&stored.revision), self.cluster.deadline()).await.ok()?;
        }
        Some(new.clone())
    }

    /// Checks and sends the request, and waits until the new leader's server runs in that role.
    pub(super) async fn hand_over(self, mut request: Request, fallback: Fallback) -> Result<Handover, Error> {
        let view = self.cluster.existing_view().await?;
        let checks = Checks { cluster: &self.cluster.name, view: &view, kind: request.kind, site: request.site.as_deref() };
        if request.kind == Kind::Switchover {
            request.leader = Some(checks.leader(request.leader.as_deref())?.to_owned());
        }
        checks.candidate(request.candidate.as_deref())?;
        if let Some(candidate) = request.candidate.as_deref().filter(|name| fallback < Fallback::DataLoss && checks.may_lose_commits(name))
        {
            let problem = format!("{candidate} is not a synchronous standby and may lack commits; choose another, or use `force_failover`");
            return Err(Error::new(ErrorKind::MayLoseCommits, problem));
        }
        if request.kind == Kind::Failover && fallback < Fallback::DataLoss && self.needs_votes(&view).await {
            let problem = "without the leader, any quorum standby may lack commits; wait for the election, or use `force_failover`";
            return Err(Error::new(ErrorKind::MayLoseCommits, problem));
        }
        match self.request_handover(&view, &request, fallback).await {
            Err(error) if error.kind == ErrorKind::Unreachable && fallback >= Fallback::Store => {
                tracing::warn!("{error}; writing the {} request into the store", request.kind.as_str());
                self.store_handover(view.leader_name(), &request).await?;
            }
            // `Unfinished` with a status only means that the agent stopped waiting after two cycles, so the client continues to wait.
            Err(error) if error.kind != ErrorKind::Unfinished || error.status.is_none() => {
                let Some(reason) = self.explain_refusal(&view, &request, &error).await else { return Err(error) };
                return Err(Error { message: format!("{}: {reason}", error.message), ..error });
            }
            _ => {}
        }
        self.await_successor(view.leader_name()).await
    }

    /// Whether no standby is known to have every commit, and no running leader can send them.
    async fn needs_votes(self, view: &ClusterView) -> bool {
        if config_of(view).synchronous_mode == SyncMode::Off || view.sync.record.quorum == 0 {
            return false;
        }
        let Some(leader) = view.leader_member() else { return true };
        !self.status(leader).await.is_ok_and(|status| Status(&status).is_running())
    }

    /// Waits until a member other than `old` runs as the leader. If the session has no limit, the timeout restarts while `old` is
    /// preparing its stop.
    pub(crate) async fn await_successor(self, old: Option<&MemberName>) -> Result<Handover, Error> {
        let began = tokio::time::Instant::now();
        let mut wait = self.wait();
        loop {
            let reason = match self.cluster.view().await {
                Ok(view) if view.leader_name() == old && view.failover.is_none() && began.elapsed() >= STALE_READ_WINDOW => {
                    let reason = self.last_refusal(view.leader_member()).await.map(|refusal| refusal.to_string());
                    let reason = reason.unwrap_or_else(|| "the cluster dropped the request; `quoratectl why` shows the reason".to_owned());
                    return Err(Error::new(ErrorKind::Failed, reason));
                }
                Ok(view) if view.leader_name() == old && self.limit.is_none() && self.is_preparing(&view).await => {
                    wait = self.wait();
                    "the leader is preparing its stop".to_owned()
                }
                Ok(view) => match view.leader_member().filter(|leader| Some(&leader.name) != old) {
                    Some(new) if new.record.is_running() && matches!(new.record.role(), Some(Role::Primary | Role::StandbyLeader)) => {
                        return Ok(Handover { old_leader: old.cloned(), new_leader: new.name.clone() });
                    }
                    Some(new) => format!("{} is still being promoted", new.name),
                    None => "no other member has taken over".to_owned(),
                },
                Err(error) => error.message,
            };
            wait.sleep_or_fail(reason).await?;
        }
    }

    /// Returns the step that a slow planned stop of the member is waiting for.
    pub(crate) async fn preparation(self, member: &Member) -> Option<String> {
        Status(&self.status(member).await.ok()?).preparing_stop().map(printable)
    }

    async fn is_preparing(self, view: &ClusterView) -> bool {
        let Some(leader) = view.leader_member() else { return false };
        self.preparation(leader).await.is_some()
    }

    /// Returns the journal's details on the `error` with which an agent has responded to `request`.
    pub(crate) async fn explain_refusal(self, view: &ClusterView, request: &Request, error: &Error) -> Option<String> {
        if !matches!(error.status, Some(412 | 503)) {
            return None;
        }
        let refusal = self.last_refusal(recipient(view, request).as_ref()).await?;
        // The agent has refused before the request reached the store, or has responded with the journal's text.
        if refusal.message.ends_with(&error.message) {
            return Some(refusal.candidates.join("; ")).filter(|reasons| !reasons.is_empty());
        }
        let has_reached_election = error.message == format!("{} failed", request.kind.title()) || error.kind == ErrorKind::Unfinished;
        let is_about_candidate = refusal.candidate.is_none() || refusal.candidate == request.candidate;
        (has_reached_election && is_about_candidate && !refusal.is_from_rest_api).then(|| refusal.to_string())
    }

    async fn last_refusal(self, member: Option<&Member>) -> Option<journal::Refusal> {
        journal::last_refusal(&journal::read(self.agents, member?, "journal").await.ok()?)
    }
}
