//! Switchover and failover: the checks, the request, and the wait for the new leader.

mod checks;

use std::time::Duration;

use dcs_core::model::{ClusterView, FailoverKey, FailoverRequest, Member, MemberName, Role, ScheduledTime};
use ha_engine::settings::SyncMode;
use http::Method;
use serde_json::{Value, json};

pub(crate) use self::checks::Checks;
use super::client::Client;
use super::error::{Error, ErrorKind};
use super::journal;
use super::preparation::Preparation;
use super::requests::{self};
use crate::format::status::config_of;

/// The response text of a Patroni that is too old for `/switchover`.
const NOT_SUPPORTED: &str = "Server does not support this operation";
/// How long after a request a read of the store may still return a view from before it.
const STALE_READ_WINDOW: Duration = Duration::from_secs(2);
/// How long liveness probes may get no response before the client writes the request to the store. This is well below the usual `ttl`, so
/// the request is stored before a frozen leader's lock expires, and the candidate wins the election.
const FALLBACK_AFTER: Duration = Duration::from_secs(5);
/// How long [`Await::Decision`] waits, in addition to `ttl`, for the result of a request that was written to the store.
const PROMOTION_ALLOWANCE: Duration = Duration::from_secs(60);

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
    fn failover(candidate: &str) -> Self {
        Self { kind: Kind::Failover, leader: None, candidate: Some(candidate.to_owned()), site: None, at: None }
    }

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

/// How long a switchover or failover waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Await {
    /// Until the agent has responded or the request is in the store, as `patronictl` does. A leader that still prepares its stop when
    /// the agent responds is waited for.
    Response,
    /// Like `Response`, and until a request in the store has been carried out.
    Decision,
    /// Until the new leader's server runs in that role.
    Leader,
}

/// The progress of a switchover or failover.
#[derive(Debug)]
pub(crate) enum Event {
    Preparing(Preparation),
    /// The agent is unreachable for this reason, so the request goes to the store.
    FallingBack(Error),
    /// The request is in the store, and the client waits for its result.
    AwaitingLeader,
}

/// The result of a switchover or failover.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// The agent has responded with success, and this text.
    Accepted(String),
    /// The agent has responded with this error. The text is the reason in its journal.
    Refused(Error, Option<String>),
    /// The request is in the store.
    Stored,
    /// This member took over before the request reached the store.
    Superseded(MemberName),
    Completed(MemberName),
}

/// The result of discarding a scheduled switchover.
#[derive(Debug)]
pub(crate) enum Flushed {
    NothingScheduled,
    /// An agent has discarded it, and responded with this text.
    ByAgent(String),
    /// An agent has responded with this text, because it found none.
    NotFound(String),
    InStore,
}

/// Returns the lock holder, unless that is still `old`.
fn successor<'v>(view: &'v ClusterView, old: Option<&MemberName>) -> Option<&'v MemberName> {
    view.leader_name().filter(|leader| Some(*leader) != old)
}

/// Returns the member whose agent receives the request: the leader, or the candidate if there is no leader.
fn recipient(view: &ClusterView, request: &Request) -> Option<Member> {
    requests::leader(view).or_else(|| view.member(&request.candidate.as_deref()?.into()).cloned())
}

impl Client {
    /// Switches over, and waits until the new leader accepts writes. If the leader's agent is unreachable, writes the request to the store.
    pub async fn switchover(&self, switchover: Switchover) -> Result<Handover, Error> {
        let Switchover { leader, candidate, site } = switchover;
        self.change_leader(Request { kind: Kind::Switchover, leader, candidate, site, at: None }, Fallback::Store).await
    }

    /// Promotes `candidate`, with or without a current leader. In a synchronous mode it must be a synchronous standby.
    pub async fn failover(&self, candidate: &str) -> Result<Handover, Error> {
        self.change_leader(Request::failover(candidate), Fallback::Store).await
    }

    /// Like [`Client::failover`], even if that loses acknowledged commits.
    pub async fn force_failover(&self, candidate: &str) -> Result<Handover, Error> {
        self.change_leader(Request::failover(candidate), Fallback::DataLoss).await
    }

    /// Carries out a request that has passed the [`Checks`] on `view`.
    pub(crate) async fn hand_over(
        &self,
        view: &ClusterView,
        request: &Request,
        (fallback, until): (Fallback, Await),
        progress: &mut (dyn FnMut(Event) + Send),
    ) -> Result<Outcome, Error> {
        let old = view.leader_name();
        // A client that waits for the new leader in any case need not know why the old one is slow.
        let watched = view.leader_member().filter(|_| until != Await::Leader);
        let mut is_slow = false;
        let on_preparation = |preparation| {
            is_slow = true;
            progress(Event::Preparing(preparation));
        };
        let error = match self.during_stop(watched, self.send_handover(view, request, fallback), on_preparation).await {
            Ok(text) if until != Await::Leader => return Ok(Outcome::Accepted(text)),
            Ok(_) => return Ok(Outcome::Completed(self.await_successor(old).await?)),
            Err(error) => error,
        };
        if error.kind == ErrorKind::Unreachable && fallback >= Fallback::Store {
            progress(Event::FallingBack(error));
            return self.hand_over_in_store(view, request, until, progress).await;
        }
        // `Unfinished` with a status only means that the agent stopped waiting after two cycles.
        let is_in_progress = error.kind == ErrorKind::Unfinished && error.status.is_some();
        if !is_in_progress || !(is_slow || until == Await::Leader) {
            let reason = self.explain_refusal(view, request, &error).await;
            return Ok(Outcome::Refused(error, reason));
        }
        match self.during_stop(watched, self.await_successor(old), |preparation| progress(Event::Preparing(preparation))).await {
            Ok(new) => Ok(Outcome::Completed(new)),
            Err(late) if until == Await::Leader => Err(late),
            Err(late) => {
                let late = Error { status: error.status, ..late };
                let reason = self.explain_refusal(view, request, &late).await;
                Ok(Outcome::Refused(late, reason))
            }
        }
    }

    async fn hand_over_in_store(
        &self,
        view: &ClusterView,
        request: &Request,
        until: Await,
        progress: &mut (dyn FnMut(Event) + Send),
    ) -> Result<Outcome, Error> {
        let old = view.leader_name();
        match (self.store_handover(old, request).await?, until) {
            (_, Await::Leader) => Ok(Outcome::Completed(self.await_successor(old).await?)),
            (Some(new), _) => Ok(Outcome::Superseded(new)),
            (None, Await::Decision) if request.at.is_none() => {
                progress(Event::AwaitingLeader);
                let new = self.at_most(config_of(view).ttl + PROMOTION_ALLOWANCE).await_successor(old).await;
                let incomplete = |error: Error| Error::new(error.kind, format!("{} was not completed: {error}", request.kind.title()));
                Ok(Outcome::Completed(new.map_err(incomplete)?))
            }
            (None, _) => Ok(Outcome::Stored),
        }
    }

    /// Sends the request to the leader, or to the candidate if there is no leader. Returns the body of the response.
    async fn send_handover(&self, view: &ClusterView, request: &Request, fallback: Fallback) -> Result<String, Error> {
        let probe_timeout = if fallback >= Fallback::Store { FALLBACK_AFTER } else { requests::PROBE_TIMEOUT };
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
    /// If another member has taken over in the meantime, returns it and leaves no request, which would cause a second change of leader.
    async fn store_handover(&self, old: Option<&MemberName>, request: &Request) -> Result<Option<MemberName>, Error> {
        if let Some(new) = successor(&self.view().await?, old) {
            return Ok(Some(new.clone()));
        }
        let name = |name: &Option<String>| name.as_deref().filter(|name| !name.is_empty()).map(MemberName::from);
        let key = FailoverRequest { leader: name(&request.leader), candidate: name(&request.candidate), scheduled_at: request.at };
        let written = match request.site() {
            Some(site) => self.dcs.set_failover_to_site(&key, site, self.deadline()).await,
            None => self.dcs.set_failover(&key, None, self.deadline()).await,
        };
        self.wake_engine();
        written.map_err(|error| self.store_error(&error))?;
        Ok(self.withdraw_if_superseded(old, &key).await)
    }

    /// Removes the request `key` and returns the new leader, if the lock holder changed between the caller's check and its write.
    pub(super) async fn withdraw_if_superseded(&self, old: Option<&MemberName>, key: &FailoverRequest) -> Option<MemberName> {
        let view = self.view().await.ok()?;
        let new = successor(&view, old)?;
        if let Some(stored) = view.failover.as_ref().filter(|stored| stored.request == *key) {
            let empty_request = FailoverRequest::default();
            self.dcs.set_failover(&empty_request, Some(&stored.revision), self.deadline()).await.ok()?;
        }
        Some(new.clone())
    }

    /// Checks and sends the request, and waits until the new leader's server runs in that role.
    pub(super) async fn change_leader(&self, mut request: Request, fallback: Fallback) -> Result<Handover, Error> {
        let view = self.existing_view().await?;
        let checks = Checks { cluster: &self.name, view: &view, kind: request.kind, site: request.site.as_deref() };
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
        let mut warn = |event| {
            if let Event::FallingBack(error) = event {
                tracing::warn!("{error}; writing the {} request into the store", request.kind.as_str());
            }
        };
        match self.hand_over(&view, &request, (fallback, Await::Leader), &mut warn).await? {
            Outcome::Completed(new_leader) => Ok(Handover { old_leader: view.leader_name().cloned(), new_leader }),
            Outcome::Refused(error, None) => Err(error),
            Outcome::Refused(error, Some(reason)) => Err(Error { message: format!("{}: {reason}", error.message), ..error }),
            Outcome::Accepted(_) | Outcome::Stored | Outcome::Superseded(_) => unreachable!("the client has waited for the leader"),
        }
    }

    /// Discards the scheduled switchover. `on_failure` receives each member that fails, and `None` before the fallback to the store.
    pub(crate) async fn flush_switchover(&self, mut on_failure: impl FnMut(Option<(&Member, Error)>)) -> Result<Flushed, Error> {
        let view = self.view().await?;
        let scheduled = view.failover.as_ref().filter(|failover| failover.request.scheduled_at.is_some());
        let Some(FailoverKey { revision, .. }) = scheduled else { return Ok(Flushed::NothingScheduled) };
        for member in requests::leader_first(&view) {
            match self.call(&member, Method::DELETE, Some("switchover"), None).await {
                Ok(response) if response.status == 200 => return Ok(Flushed::ByAgent(response.text)),
                Ok(response) if response.status == 404 => return Ok(Flushed::NotFound(response.text)),
                Ok(response) => on_failure(Some((&member, response.into()))),
                Err(error) => on_failure(Some((&member, error))),
            }
        }
        on_failure(None);
        let written = self.dcs.set_failover(&FailoverRequest::default(), Some(revision), self.deadline()).await;
        match written.map_err(|error| self.store_error(&error))? {
            dcs_core::Write::Applied(_) => Ok(Flushed::InStore),
            dcs_core::Write::Refused => Err(Error::new(ErrorKind::Conflict, "The scheduled switchover was changed in the meantime")),
        }
    }

    /// Whether no standby is known to have every commit, and no running leader can send them.
    async fn needs_votes(&self, view: &ClusterView) -> bool {
        if config_of(view).synchronous_mode == SyncMode::Off || view.sync.record.quorum == 0 {
            return false;
        }
        let Some(leader) = view.leader_member() else { return true };
        !self.status(leader).await.is_ok_and(|status| status.is_running())
    }

    /// Waits until a member other than `old` runs as the leader. If the client has no limit, the timeout restarts while `old` is
    /// preparing its stop.
    async fn await_successor(&self, old: Option<&MemberName>) -> Result<MemberName, Error> {
        let began = tokio::time::Instant::now();
        let mut wait = self.wait();
        loop {
            let reason = match self.view().await {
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
                        return Ok(new.name.clone());
                    }
                    Some(new) => format!("{} is still being promoted", new.name),
                    None => "no other member has taken over".to_owned(),
                },
                Err(error) => error.message,
            };
            wait.sleep_or_fail(reason).await?;
        }
    }

    async fn is_preparing(&self, view: &ClusterView) -> bool {
        let Some(leader) = view.leader_member() else { return false };
        self.preparation(leader).await.is_some()
    }

    /// Returns the journal's details on the `error` with which an agent has responded to `request`.
    async fn explain_refusal(&self, view: &ClusterView, request: &Request, error: &Error) -> Option<String> {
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

    async fn last_refusal(&self, member: Option<&Member>) -> Option<journal::Refusal> {
        journal::last_refusal(&journal::read(&self.agents, member?, "journal").await.ok()?)
    }
}
