//! Runs slow routine work in the background: logical slots, the archive, the search for missing WAL, and replay conflicts.
//!
//! Each kind of work has at most one task. The first cycle after a task ends receives its result and requests any remaining work.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::Role;
use futures::FutureExt as _;
use tokio::task::{JoinError, JoinHandle};

use super::Engine;
use crate::cancel::{Cancel, CancelSource};
use crate::decide::events::Event;
use crate::decide::state::action::{Chores, ReplayPriority};
use crate::ports::Postgres;
use crate::types::observation::LogicalReport;
use crate::types::server::OperationFailed;
use crate::types::slots::LogicalWork;
use crate::types::wal::{ArchiveReport, MissingSegment};

/// How long an agent that shuts down waits for a running `archive_command`.
const ARCHIVE_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// The interval between checks for replay conflicts after a conflict, since another often follows. It then doubles up to the maximum.
const MIN_CONFLICT_INTERVAL: Duration = Duration::from_millis(10);
const MAX_CONFLICT_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for resolving one replay conflict.
const CONFLICT_TIMEOUT: Duration = Duration::from_secs(6);

/// A task's result, and whether a cycle should see it immediately. `None` if the task has failed.
type WorkResult<R> = Option<(R, bool)>;

/// Runs the task for one kind of work and keeps its result.
#[derive(Debug)]
pub(super) struct Worker<R> {
    running: Option<(JoinHandle<WorkResult<R>>, CancelSource)>,
    /// Whether the result of the running task is outdated.
    is_abandoned: bool,
    result: Option<R>,
}

impl<R> Default for Worker<R> {
    fn default() -> Self {
        Self { running: None, is_abandoned: false, result: None }
    }
}

impl<R: Send + 'static> Worker<R> {
    /// Starts `work` unless a task is running.
    pub(super) fn begin<F: Future<Output = WorkResult<R>> + Send + 'static>(&mut self, work: impl FnOnce(Cancel) -> F) {
        if self.running.is_none() {
            let source = CancelSource::new();
            (self.running, self.is_abandoned) = (Some((tokio::spawn(work(source.token())), source)), false);
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        self.running.is_some()
    }

    /// Cancels the task without waiting for it.
    pub(super) fn stop(&self) {
        self.running.iter().for_each(|(_, cancel)| cancel.cancel());
    }

    /// Like [`stop`](Self::stop), and discards any result.
    pub(super) fn abandon(&mut self) {
        self.stop();
        (self.is_abandoned, self.result) = (true, None);
    }

    /// Waits for the task, and never completes if there is none. Returns whether a cycle should run now. Cancel safe.
    async fn ended(&mut self) -> bool {
        let ended = super::joined(self.running.as_mut().map(|(running, _)| running)).await;
        self.store_result(ended)
    }

    fn store_result(&mut self, ended: Result<WorkResult<R>, JoinError>) -> bool {
        self.running = None;
        let ended = ended.inspect_err(|error| tracing::error!("background work ended unexpectedly: {error}"));
        let Some((result, should_wake)) = ended.ok().flatten().filter(|_| !self.is_abandoned) else { return false };
        self.result = Some(result);
        should_wake
    }

    /// Takes the last result. Also collects a finished task, because a loop whose cycles all overrun never waits for one.
    pub(super) fn take(&mut self) -> Option<R> {
        if let Some(ended) = self.running.as_mut().and_then(|(running, _)| running.now_or_never()) {
            self.store_result(ended);
        }
        self.result.take()
    }
}

impl<R> Drop for Worker<R> {
    fn drop(&mut self) {
        self.running.iter().for_each(|(running, _)| running.abort());
    }
}

#[derive(Debug, Default)]
pub(super) struct Workers {
    pub(super) slots: Worker<LogicalReport>,
    pub(super) archive: Worker<Option<ArchiveReport>>,
    pub(super) wal_probe: Worker<Option<MissingSegment>>,
    /// Checks whether the server would accept a withheld setting by now.
    pub(super) settings_check: Worker<bool>,
    replay: Worker<()>,
}

impl Workers {
    pub(super) fn maintain_slots(&mut self, postgres: &Arc<dyn Postgres>, work: LogicalWork) {
        let postgres = Arc::clone(postgres);
        self.slots.begin(|cancel| async move {
            let report = postgres.tend_logical_slots(&work, &cancel).await;
            // Wake the loop, so that it publishes a new slot or copies a broken one.
            let should_wake = !(report.created.is_empty() && report.broken.is_empty());
            Some((report, should_wake))
        });
    }

    pub(super) fn begin(&mut self, postgres: &Arc<dyn Postgres>, chores: Chores) {
        let log = |error: &OperationFailed| tracing::info!("a check of the WAL has failed and will be repeated: {error}");
        if let Some(work) = chores.archive {
            let postgres = Arc::clone(postgres);
            self.archive.begin(|cancel| async move {
                let report = postgres.tend_archive(&work, &cancel).await.inspect_err(log).ok()?;
                // The archived position changes constantly, so a new position alone does not wake the loop.
                let should_wake = report.as_ref().and_then(|report| report.progress.as_ref()).is_some_and(|new| {
                    work.known.is_none_or(|old| (&old.gap, old.own_since, old.handed_over) != (&new.gap, new.own_since, new.handed_over))
                });
                Some((report, should_wake))
            });
        }
        if let Some((upstream, position)) = chores.wal_probe {
            let postgres = Arc::clone(postgres);
            self.wal_probe.begin(|cancel| async move {
                let segment = postgres.missing_segment(&upstream, position, &cancel).await.inspect_err(log).ok()?;
                let should_wake = segment.is_some();
                Some((segment, should_wake))
            });
        }
        self.replay.take();
        match chores.replay {
            Some(priority) => self.replay.begin(|cancel| end_replay_conflicts(Arc::clone(postgres), priority, cancel)),
            None => self.replay.stop(),
        }
    }

    pub(super) fn abandon(&mut self) {
        self.slots.abandon();
        self.archive.abandon();
        self.wal_probe.abandon();
        self.settings_check.abandon();
        self.replay.abandon();
    }

    /// Lets a running `archive_command` finish, because killing it can leave a truncated file in the archive.
    pub(super) async fn finish(&mut self) {
        self.archive.stop();
        if self.archive.is_busy() {
            let _ = tokio::time::timeout(ARCHIVE_SHUTDOWN_TIMEOUT, self.archive.ended()).await;
        }
    }

    /// Waits until a task ends. Returns whether a cycle should run now. Cancel safe.
    pub(super) async fn ended(&mut self) -> bool {
        tokio::select! {
            biased;
            should_wake = self.slots.ended() => should_wake,
            should_wake = self.archive.ended() => should_wake,
            should_wake = self.wal_probe.ended() => should_wake,
            should_wake = self.settings_check.ended() => should_wake,
        }
    }
}

async fn end_replay_conflicts(postgres: Arc<dyn Postgres>, priority: ReplayPriority, cancel: Cancel) -> WorkResult<()> {
    let mut pause = MAX_CONFLICT_INTERVAL;
    loop {
        tokio::select! {
            biased;
            () = cancel.cancelled() => return None,
            () = tokio::time::sleep(pause) => {}
        }
        let is_due = priority == ReplayPriority::Now || postgres.local().role == Role::Promoted;
        let had_conflict = is_due && postgres.end_replay_conflict(Deadline::after(CONFLICT_TIMEOUT)).await;
        pause = if had_conflict { MIN_CONFLICT_INTERVAL } else { (pause * 2).min(MAX_CONFLICT_INTERVAL) };
    }
}

impl Engine {
    /// Starts or stops forcing `hot_standby_feedback` on. The next cycle retries after a failure.
    pub(super) async fn enforce_feedback(&mut self, on: bool) {
        let deadline = self.deadline_before_renewal(self.clock.now());
        let postgres = Arc::clone(&self.postgres);
        let outcome = match self.while_renewing(deadline.bound("a new hot_standby_feedback", postgres.enforce_feedback(on))).await {
            Ok(outcome) => outcome.map_err(|error| error.to_string()),
            Err(timed_out) => Err(timed_out.to_string()),
        };
        if let Err(error) = outcome {
            tracing::warn!("hot_standby_feedback could not be changed: {error}");
            self.report(Event::FeedbackChangeFailed);
        }
    }
}
