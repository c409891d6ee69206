//! Caches the rendered status of this node.
//!
//! Health checks arrive many times a second. The status is rebuilt only when the engine's snapshot, the PostgreSQL state or the server's
//! report changes. A report is at most one second old, and concurrent requests share one query.

use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use bytes::Bytes;
use dcs_core::model::{ServerState, Timeline};
use dcs_core::{Deadline, Moment};
use ha_engine::decide::observation::Monitor;
use ha_engine::health::Health;
use ha_engine::ports::{LocalState, StatusReport};
use ha_engine::{EngineHandle, Snapshot};
use tokio::sync::{Mutex, watch};

pub(crate) use super::dto::Status;
use super::dto::status_body;
use super::reply::rendered;
use super::status::{Facts, may_be_asked};
use crate::format::status::{Agent, DEFERRED, REJECTED, UnappliedConfig};
use crate::telemetry::LogHandle;

/// The maximum age of a cached report.
const MAX_AGE: Duration = Duration::from_secs(1);

/// How long a health check waits for a report.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(1);

/// How long other requests wait for a report, including the retry. Peers time out after two seconds.
pub(super) const STATUS_TIMEOUT: Duration = Duration::from_millis(1800);

/// The delay before retrying a failed query.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The status includes the length of the log queue if it exceeds this value.
const LOG_QUEUE_THRESHOLD: usize = 2;

/// The required freshness of a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Report {
    /// No report is needed.
    None,
    /// At most a second old.
    Recent,
    /// Like `Recent`, but a failed query is retried once.
    Persistent,
    /// Read after the request arrived. The leader race compares WAL positions, and a stale one could elect a node that is behind.
    Fresh,
}

/// The status cache.
#[derive(Debug)]
pub(crate) struct Cache {
    handle: EngineHandle,
    local: watch::Receiver<LocalState>,
    /// The last rendered status, with the health verdict that its body shows.
    last: RwLock<Option<(Arc<Status>, Health)>>,
    /// The last fresh report. The lock is held while the next report is read.
    fresh_report: Mutex<Option<Arc<StatusReport>>>,
    /// The most recently read timeline of a standby.
    own_timeline: Mutex<Option<Timeline>>,
    log: OnceLock<LogHandle>,
    started: Option<jiff::Timestamp>,
}

impl Cache {
    /// Creates an empty cache for the node of `handle`.
    pub(crate) fn new(handle: EngineHandle) -> Self {
        let local = handle.postgres().subscribe();
        Self {
            handle,
            local,
            last: RwLock::new(None),
            fresh_report: Mutex::new(None),
            own_timeline: Mutex::new(None),
            log: OnceLock::new(),
            started: None,
        }
    }

    /// Records the current time as the agent's start time, which the status reports.
    pub(super) fn with_start_time(self) -> Self {
        Self { started: Some(self.handle.clock().wall()), ..self }
    }

    /// Adds the queue length of `log` to the status when it is high.
    pub(crate) fn show_log_queue(&self, log: LogHandle) {
        // A process has only one log, so a second call is ignored.
        let _ = self.log.set(log);
    }

    /// Returns the current status, based on a report that is as fresh as `wanted`.
    pub(crate) async fn status(&self, wanted: Report) -> Arc<Status> {
        let requested_at = self.handle.clock().now();
        let deadline = Deadline::after(if wanted == Report::Recent { HEALTH_TIMEOUT } else { STATUS_TIMEOUT });
        let last = self.last.read().unwrap_or_else(PoisonError::into_inner).clone();
        let report = if self.can_query() && wanted != Report::None {
            // A report from before a restart or a promotion would show the former role.
            let current = last.as_ref().map(|(last, _)| last).filter(|last| last.local == *self.local.borrow());
            match current.and_then(|last| last.report.as_ref()).filter(|report| is_fresh_enough(report, wanted, requested_at)) {
                Some(report) => Some(Arc::clone(report)),
                None => self.query(wanted, requested_at, deadline).await,
            }
        } else {
            None
        };
        let snapshot = self.handle.snapshot();
        let timeline = match report.as_ref().and_then(|report| report.server.as_ref()).map(|server| &server.monitor) {
            Some(Monitor::Primary(primary)) => Some(primary.timeline),
            Some(Monitor::Standby(standby)) if standby.received_timeline.is_some() => standby.received_timeline,
            Some(Monitor::Standby(_)) if wanted == Report::Fresh => self.own_timeline(&snapshot, deadline).await,
            _ => snapshot.timeline,
        };
        self.render(last, snapshot, report, timeline, wanted == Report::None)
    }

    fn can_query(&self) -> bool {
        may_be_asked(self.local.borrow().state)
    }

    async fn query(&self, wanted: Report, requested_at: Moment, deadline: Deadline) -> Option<Arc<StatusReport>> {
        let postgres = self.handle.postgres();
        let first = match wanted {
            Report::Fresh => self.query_after(requested_at, deadline).await,
            Report::Recent => return Some(postgres.report(MAX_AGE, deadline).await),
            Report::None | Report::Persistent => Some(postgres.report(MAX_AGE, deadline).await),
        };
        let running = self.local.borrow().state == ServerState::Running;
        let failed = first.as_ref().is_none_or(|report| report.server.is_none());
        if failed && running && deadline.remaining() > RETRY_DELAY {
            tokio::time::sleep(RETRY_DELAY).await;
            return self.query_after(self.handle.clock().now(), deadline).await;
        }
        first
    }

    /// Returns a report whose query started after `requested_at`. Requests that wait during a query share the next one.
    async fn query_after(&self, requested_at: Moment, deadline: Deadline) -> Option<Arc<StatusReport>> {
        let mut fresh_report = deadline.bound("a concurrent request", self.fresh_report.lock()).await.ok()?;
        if let Some(report) = fresh_report.as_ref().filter(|report| report.read_at > requested_at) {
            return Some(Arc::clone(report));
        }
        let report = self.handle.postgres().report(Duration::ZERO, deadline).await;
        *fresh_report = Some(Arc::clone(&report));
        Some(report)
    }

    /// Returns the timeline of a standby that is not streaming. The leader race uses it, so the cached value is valid only while it equals
    /// the leader's timeline.
    async fn own_timeline(&self, snapshot: &Snapshot, deadline: Deadline) -> Option<Timeline> {
        let view = snapshot.fresh_view(self.handle.clock().now());
        let leader_timeline = view.and_then(|view| view.leader_member()).and_then(|leader| leader.record.timeline);
        let mut own = deadline.bound("a concurrent request", self.own_timeline.lock()).await.ok()?;
        if own.is_none() || *own != leader_timeline {
            *own = self.handle.postgres().own_timeline(deadline).await;
        }
        *own
    }

    /// Returns the cached status if its inputs are unchanged, and otherwise renders a new one.
    fn render(
        &self,
        last: Option<(Arc<Status>, Health)>,
        snapshot: Arc<Snapshot>,
        report: Option<Arc<StatusReport>>,
        timeline: Option<Timeline>,
        any_report: bool,
    ) -> Arc<Status> {
        // Read the revision before the local state, which must include the pending restarts of this revision.
        let applied_config = self.handle.applied_config();
        let view_is_fresh = snapshot.fresh_view(self.handle.clock().now()).is_some();
        let (failsafe, health) = (self.handle.failsafe_is_active(), self.handle.health());
        let log = self.log.get().map(LogHandle::queue_state).filter(|queue| queue.waiting > LOG_QUEUE_THRESHOLD);
        let local = {
            // Hold the lock briefly: the PostgreSQL adapter writes to this channel.
            let local = self.local.borrow();
            if let Some((last, shown)) = last
                && (shown.level(), shown.evidence()) == (health.level(), health.evidence())
                && Arc::ptr_eq(&last.snapshot, &snapshot)
                && last.facts.has_view == view_is_fresh
                && last.facts.failsafe == failsafe
                && last.log == log
                && last.local == *local
                && (any_report || (last.timeline == timeline && is_same_report(last.report.as_ref(), report.as_ref())))
            {
                return last;
            }
            local.clone()
        };
        let me = &self.handle.me;
        let facts = Facts::gather(&snapshot, me, &local, report.as_deref(), view_is_fresh, failsafe);
        let mut status = Status { snapshot, local, report, timeline, facts, log, body: Bytes::new() };
        let agent = Agent {
            version: Some(env!("CARGO_PKG_VERSION").to_owned()),
            health: Some((&health).into()),
            standing: self.handle.standing().map(|standing| standing.to_json()),
            config_revision: applied_config.map(|revision| revision.as_str().to_owned()),
            unapplied_config: self.handle.unapplied_config().map(|unapplied| UnappliedConfig {
                revision: unapplied.revision.as_str().to_owned(),
                reason: if unapplied.is_rejected { REJECTED } else { DEFERRED }.to_owned(),
            }),
            preparing_stop: self.handle.stop_preparation(),
            started: self.started.map(|started| format!("{started:.3}")),
            task: self.started.map(|_| status.snapshot.task.clone()),
        };
        let mut body = status_body(&status, me, agent);
        body.site = self.handle.site().map(str::to_owned);
        status.body = rendered(&body);
        let status = Arc::new(status);
        if !any_report {
            *self.last.write().unwrap_or_else(PoisonError::into_inner) = Some((Arc::clone(&status), health));
        }
        status
    }
}

fn is_fresh_enough(report: &StatusReport, wanted: Report, now: Moment) -> bool {
    match wanted {
        Report::None => true,
        Report::Recent => now.saturating_since(report.read_at) < MAX_AGE,
        Report::Persistent => now.saturating_since(report.read_at) < MAX_AGE && report.server.is_some(),
        Report::Fresh => false,
    }
}

fn is_same_report(one: Option<&Arc<StatusReport>>, other: Option<&Arc<StatusReport>>) -> bool {
    match (one, other) {
        (Some(one), Some(other)) => Arc::ptr_eq(one, other),
        (None, None) => true,
        (Some(_), None) | (None, Some(_)) => false,
    }
}
