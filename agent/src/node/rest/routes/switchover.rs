//! Switchover and failover requests.
//!
//! ```text
//!   body ─► check against a fresh view ─► poll candidates ─► write failover key ─► wake the loop ─► wait for a new leader
//! ```
//!
//! The checks run in a fixed order, and the first failure determines the response. The receiving node may be the one that steps down, but
//! the handler only watches the store.

mod watch;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use dcs_core::codec::{ScheduleError, parse_schedule};
use dcs_core::model::{ClusterView, FailoverRequest, Member, MemberName, ScheduledTime};
use dcs_core::{Deadline, Write};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use ha_engine::decide::journal::{Candidate, Record, Rule};
use ha_engine::decide::takeover;
use ha_engine::journal::Entry;
use ha_engine::ports::{PeerAnswer, PeerReport, PeerTarget};
use ha_engine::settings::SyncMode;
use ha_engine::settings::values::{is_set, text};
use http::{HeaderMap, StatusCode};
use serde_json::{Map, Value};

use self::watch::Outcome;
use crate::format::cluster::Modes;
use crate::format::error_kind::ErrorKind;
use crate::node::rest::app::App;
use crate::node::rest::body::Presence;
use crate::node::rest::reply::Reply;

/// Timeout for polling the candidates.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the response to a rejected request waits for its journal entry, which the client reads next.
const JOURNAL_TIMEOUT: Duration = Duration::from_millis(500);

/// The status code and text of a response, usually one that rejects the request.
type Refusal = (StatusCode, String);

/// Why a request cannot succeed now.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Obstacle {
    /// The response text, identical to Patroni's.
    problem: String,
    /// Why each candidate cannot take over, for the journal.
    candidates: Vec<Candidate>,
    kind: ErrorKind,
}

impl Obstacle {
    fn new(kind: ErrorKind, problem: impl Into<String>) -> Self {
        Self { problem: problem.into(), candidates: Vec::new(), kind }
    }

    fn no_candidate(problem: impl Into<String>) -> Self {
        Self::new(ErrorKind::NoCandidate, problem)
    }
}

/// The kind of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A healthy leader steps down.
    Switchover,
    /// A candidate takes over, with or without a current leader.
    Failover,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Self::Switchover => "switchover",
            Self::Failover => "failover",
        }
    }

    fn title(self) -> &'static str {
        match self {
            Self::Switchover => "Switchover",
            Self::Failover => "Failover",
        }
    }

    /// Returns the past tense, for messages.
    fn past_tense(self) -> &'static str {
        match self {
            Self::Switchover => "switched over",
            Self::Failover => "failed over",
        }
    }

    /// Returns the capitalized past tense, for the beginning of a sentence.
    fn past_tense_title(self) -> &'static str {
        match self {
            Self::Switchover => "Switched over",
            Self::Failover => "Failed over",
        }
    }
}

pub(super) async fn post(app: &App, headers: &HeaderMap, body: Body, kind: Kind) -> Reply {
    let believed_to_lead = app.handle.snapshot().view.as_ref().is_some_and(|view| view.leader_name() == Some(&app.handle.me));
    let body = match app.read_object(headers, body, Presence::Required).await {
        Ok(body) => body,
        Err(reply) => return reply,
    };
    let view = match app.load(app.store_deadline()).await {
        Ok(view) => view,
        Err(reply) => return reply,
    };
    let body_fields = RequestBody::read(&body);
    tracing::info!(
        "received {} request with leader={} candidate={} scheduled_at={}",
        kind.name(),
        name_or_none(body_fields.leader.as_ref()),
        name_or_none(body_fields.candidate.as_ref()),
        body_fields.scheduled_at.as_ref().map_or_else(|| "none".to_owned(), text),
    );
    let modes = app.modes(&view);
    let names = (body_fields.leader.clone(), body_fields.candidate.clone());
    let (kind, request) = match body_fields.check(kind, modes, app.handle.clock().wall()) {
        Ok(checked) => checked,
        Err((status, obstacle)) => return refuse(app, kind, &names, status, obstacle).await,
    };
    // A named candidate takes precedence over `site`.
    let site = body.get("site").filter(|site| is_set(site) && request.candidate.is_none()).map(text);
    let possible = match &site {
        Some(site) if !view.members.iter().any(|member| member.record.site() == Some(site)) => {
            Err(Obstacle::no_candidate(format!("{} is not possible: site {site} has no members", kind.name())))
        }
        // The request may have waited in the socket of a frozen leader. Executing it after the takeover would change the leader again.
        _ if kind == Kind::Failover && believed_to_lead && view.leader_name().is_some_and(|leader| *leader != app.handle.me) => {
            let problem =
                format!("failover is not possible: leader name does not match, {} has taken over", name_or_none(view.leader_name()));
            Err(Obstacle::new(ErrorKind::NotLeader, problem))
        }
        _ if request.scheduled_at.is_some() => Ok(()),
        _ => is_possible(app, &view, modes, kind, &request, site.as_deref()).await,
    };
    if let Err(obstacle) = possible {
        return refuse(app, kind, &names, StatusCode::PRECONDITION_FAILED, obstacle).await;
    }
    let refused_before = last_refusal(app);
    let written = match &site {
        Some(site) => app.handle.dcs().set_failover_to_site(&request, site, app.store_deadline()).await,
        None => app.handle.dcs().set_failover(&request, None, app.store_deadline()).await,
    };
    match written {
        Ok(Write::Applied(_)) => {}
        failed => {
            if let Err(error) = failed {
                tracing::warn!("The failover key was not written: {}", error.chain());
            }
            return Reply::text(StatusCode::SERVICE_UNAVAILABLE, "failed to write failover key into DCS");
        }
    }
    app.handle.wake();
    if request.scheduled_at.is_some() {
        return Reply::text(StatusCode::ACCEPTED, format!("{} scheduled", kind.title()));
    }
    let outcome = watch::until_done(app, view.leader_name().cloned(), request.candidate.as_ref()).await;
    if outcome == Outcome::Failed
        && let Some(refusal) = last_refusal(app).filter(|refusal| Some(refusal) != refused_before.as_ref())
    {
        return Reply::text(StatusCode::PRECONDITION_FAILED, refusal.record.what);
    }
    let (status, sentence) = outcome.to_response(kind, request.candidate.as_ref());
    let reply = Reply::text(status, sentence);
    if matches!(outcome, Outcome::Unknown(_)) { reply.with_kind(ErrorKind::Unfinished) } else { reply }
}

/// Returns the journal entry of the last switchover that this node, as the leader, cancelled to avoid losing commits.
fn last_refusal(app: &App) -> Option<Entry> {
    let has_reason = |record: &Record| record.rule == Rule::RequestImpossible && record.facts.iter().any(|fact| fact.name == "reason");
    app.handle.snapshot().journal.entries().filter(|entry| has_reason(&entry.record)).max_by_key(|entry| entry.last).cloned()
}

/// Rejects a request, and records that in this node's journal, because the leader never sees it.
async fn refuse(
    app: &App,
    kind: Kind,
    (leader, candidate): &(Option<MemberName>, Option<MemberName>),
    status: StatusCode,
    obstacle: Obstacle,
) -> Reply {
    let reply = Reply::text(status, &obstacle.problem).with_kind(obstacle.kind);
    let what = format!("rejected a {} request: {}", kind.name(), obstacle.problem);
    let record = Record::new(Rule::RequestRefused, what).fact_if("leader", leader.as_ref()).fact_if("candidate", candidate.as_ref());
    let record = record.with_candidates(obstacle.candidates);
    app.handle.note(record.clone());
    if record.candidates.is_empty() {
        return reply;
    }
    let mut snapshots = app.handle.subscribe();
    let has_record =
        |entry: &Entry| entry.record.candidates == record.candidates && entry.last >= app.handle.clock().wall() - JOURNAL_TIMEOUT;
    let _ = tokio::time::timeout(JOURNAL_TIMEOUT, snapshots.wait_for(|snapshot| snapshot.journal.entries().any(has_record))).await;
    reply
}

impl Outcome {
    fn to_response(&self, kind: Kind, candidate: Option<&MemberName>) -> Refusal {
        match (self, candidate) {
            (Self::NewLeader(by), Some(candidate)) if by != candidate => {
                (StatusCode::OK, format!("{} to \"{by}\" instead of \"{candidate}\"", kind.past_tense_title()))
            }
            (Self::NewLeader(by), _) => (StatusCode::OK, format!("Successfully {} to \"{by}\"", kind.past_tense())),
            (Self::Failed, _) => (StatusCode::SERVICE_UNAVAILABLE, format!("{} failed", kind.title())),
            (Self::Unknown(waited), _) => {
                let text =
                    format!("{} status unknown after {} seconds; operation may still be in progress", kind.title(), waited.as_secs());
                (StatusCode::SERVICE_UNAVAILABLE, text)
            }
        }
    }
}

/// Cancels a scheduled switchover.
pub(super) async fn delete(app: &App) -> Reply {
    let deadline = app.store_deadline();
    let view = match app.load(deadline).await {
        Ok(view) => view,
        Err(reply) => return reply,
    };
    let Some(key) = view.failover.as_ref().filter(|key| key.request.scheduled_at.is_some()) else {
        return Reply::text(StatusCode::NOT_FOUND, "no switchover is scheduled");
    };
    match app.handle.dcs().set_failover(&FailoverRequest::default(), Some(&key.revision), deadline).await {
        Ok(Write::Applied(_)) => {
            app.handle.wake();
            Reply::text(StatusCode::OK, "scheduled switchover deleted")
        }
        Ok(Write::Refused) => Reply::error_page(StatusCode::CONFLICT, "The scheduled switchover was changed or executed concurrently"),
        Err(error) => app.store_failed(&error),
    }
}

fn name_or_none(name: Option<&MemberName>) -> &str {
    name.map_or("none", MemberName::as_str)
}

/// The parsed request body.
#[derive(Clone, Debug, PartialEq)]
struct RequestBody {
    leader: Option<MemberName>,
    candidate: Option<MemberName>,
    scheduled_at: Option<Value>,
}

impl RequestBody {
    fn read(body: &Map<String, Value>) -> Self {
        let field = |key: &str| body.get(key).filter(|value| is_set(value));
        let name = |key: &str| field(key).map(|value| MemberName::from(text(value)));
        Self {
            leader: name("leader"),
            candidate: name("candidate").or_else(|| name("member")),
            scheduled_at: field("scheduled_at").cloned(),
        }
    }

    /// Runs the checks that need no member status. A failover that names a leader becomes a switchover.
    fn check(self, kind: Kind, modes: Modes, now: jiff::Timestamp) -> Result<(Kind, FailoverRequest), (StatusCode, Obstacle)> {
        let bad = |kind, problem: &str| Err((StatusCode::BAD_REQUEST, Obstacle::new(kind, problem)));
        match kind {
            Kind::Failover if self.candidate.is_none() => {
                return bad(ErrorKind::Invalid, "Failover could be performed only to a specific candidate");
            }
            Kind::Switchover if self.leader.is_none() => {
                return bad(ErrorKind::Invalid, "Switchover could be performed only from a specific leader");
            }
            Kind::Failover | Kind::Switchover => {}
        }
        let scheduled_at = match &self.scheduled_at {
            Some(_) if kind == Kind::Failover => return bad(ErrorKind::Invalid, "Failover can't be scheduled"),
            Some(_) if modes.pause => return bad(ErrorKind::Paused, "Can't schedule switchover in the paused state"),
            Some(time) => {
                Some(parse_time(time, kind.name(), now).map_err(|(status, problem)| (status, Obstacle::new(ErrorKind::Invalid, problem)))?)
            }
            None => None,
        };
        if modes.pause && self.candidate.is_none() {
            return bad(ErrorKind::Paused, "Switchover is possible only to a specific candidate in a paused state");
        }
        let kind = if kind == Kind::Failover && self.leader.is_some() {
            tracing::warn!("received failover request with leader specified - performing switchover instead");
            Kind::Switchover
        } else {
            kind
        };
        if self.leader == self.candidate {
            return bad(ErrorKind::IsLeader, "Switchover target and source are the same");
        }
        Ok((kind, FailoverRequest { leader: self.leader, candidate: self.candidate, scheduled_at }))
    }
}

/// Parses a time in the future.
///
/// # Errors
///
/// The response that rejects the scheduled `action`.
pub(super) fn parse_time(value: &Value, action: &str, now: jiff::Timestamp) -> Result<ScheduledTime, Refusal> {
    match parse_schedule(value.as_str().unwrap_or_default()) {
        Ok(time) if time.instant() < now => Err((StatusCode::UNPROCESSABLE_ENTITY, format!("Cannot schedule {action} in the past"))),
        Ok(time) => Ok(time),
        Err(ScheduleError::NoTimeZone(_)) => {
            Err((StatusCode::BAD_REQUEST, format!("Timezone information is mandatory for the scheduled {action}")))
        }
        Err(ScheduleError::NotParsable) => {
            let problem = "Unable to parse scheduled timestamp. It should be in an unambiguous format, e.g. ISO 8601";
            Err((StatusCode::UNPROCESSABLE_ENTITY, problem.to_owned()))
        }
    }
}

/// Checks that some member could take over now.
async fn is_possible(
    app: &App,
    view: &ClusterView,
    modes: Modes,
    kind: Kind,
    request: &FailoverRequest,
    site: Option<&str>,
) -> Result<(), Obstacle> {
    // As with a named candidate, a request for a site is not restricted to synchronous standbys.
    let modes = if site.is_some() { Modes { synchronous_mode: SyncMode::Off, ..modes } } else { modes };
    let targets = candidates(view, modes, kind, request)?
        .into_iter()
        .filter(|member| site.is_none() || member.record.site() == site)
        .filter_map(|member| Some(PeerTarget { name: member.name.clone(), api_url: member.record.api_url.clone()? }));
    let deadline = Deadline::after(POLL_TIMEOUT);
    // Stop at the first eligible member, so that a dead member does not delay the request.
    let mut polls: FuturesUnordered<_> = targets.map(|target| poll_candidate(app, view, target, deadline)).collect();
    let mut candidates = Vec::new();
    while let Some(rejected) = polls.next().await {
        let Some(candidate) = rejected else { return Ok(()) };
        candidates.push(candidate);
    }
    Err(Obstacle { candidates, ..Obstacle::no_candidate(format!("{} is not possible: no good candidates have been found", kind.name())) })
}

/// Polls `target`. Returns it with the reason why it cannot take over, or `None` if it can.
async fn poll_candidate(app: &App, view: &ClusterView, target: PeerTarget, deadline: Deadline) -> Option<Candidate> {
    let report = app.peers.reports(std::slice::from_ref(&target), deadline).await.pop();
    let report = report.unwrap_or_else(|| PeerReport::new(target.name.clone(), PeerAnswer::Unreachable, None));
    let settings = Arc::clone(&app.handle.snapshot().settings);
    let reason = takeover::objection(view, &settings.global, &settings.scope, &report)?.to_owned();
    Some(Candidate { member: target.name, reason, position: None, timeline: None })
}

/// Returns the members that `request` allows to become leader.
fn candidates<'a>(view: &'a ClusterView, modes: Modes, kind: Kind, request: &FailoverRequest) -> Result<Vec<&'a Member>, Obstacle> {
    let leader = view.leader_name();
    if request.leader.is_some() && request.leader.as_ref() != leader {
        return Err(Obstacle::new(ErrorKind::NotLeader, "leader name does not match"));
    }
    let named_standbys = modes.synchronous_mode == SyncMode::On;
    if let Some(candidate) = &request.candidate {
        // An asynchronous standby is acceptable unless it is tagged `nosync`: the leader makes it synchronous first.
        let may_be_synchronous = view.member(candidate).is_some_and(|member| !member.record.tags.nosync());
        if kind == Kind::Switchover && named_standbys && !view.sync.lists(candidate) && !may_be_synchronous {
            return Err(Obstacle::no_candidate("candidate name does not match with sync_standby"));
        }
        return view.member(candidate).map(|member| vec![member]).ok_or_else(|| Obstacle::no_candidate("candidate does not exists"));
    }
    let found: Vec<&Member> = if named_standbys {
        view.members.iter().filter(|member| view.sync.lists(&member.name)).collect()
    } else {
        let other = |member: &&Member| leader.is_none_or(|leader| member.name != *leader && member.record.api_url.is_some());
        view.members.iter().filter(other).collect()
    };
    if !found.is_empty() {
        return Ok(found);
    }
    Err(Obstacle::no_candidate(if named_standbys {
        format!("{} is not possible: can not find sync_standby", kind.name())
    } else {
        format!("{} is not possible: cluster does not have members except leader", kind.name())
    }))
}

#[cfg(test)]
mod tests;
