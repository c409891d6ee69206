//! Runs long tasks in the background: one at a time, cancellable, reporting events to the loop.
//!
//! A task operates on PostgreSQL and contacts peers, but never writes the lock. It requests the release from the loop, so a release can
//! never race with a renewal.

mod confirm;
mod demote;
mod discarded_wal;
mod slots;
mod switchover;
mod tasks;

use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::FailoverRequest;
use dcs_core::{Clock, Dcs, LeaderLease, Moment};
use tokio::sync::{mpsc, oneshot, watch};

use super::handle::stop::{StopError, StopReply};
use super::handle::{Command, RestartAnswer};
use super::step_down::{Executor, Request};
use super::{Engine, Next, operation};
use crate::cancel::{Cancel, CancelSource};
use crate::decide::divergence::discard::removal_setting;
use crate::decide::events::Event;
use crate::decide::journal::{Record, Rule};
use crate::decide::operator::stop;
use crate::decide::state::action::Task;
use crate::decide::state::rollback::Witness;
use crate::decide::state::task_result::TaskResult;
use crate::ports::Postgres;
use crate::settings::EffectiveSettings;
use crate::types::observation::{RunningTask, TaskKind};
use crate::types::server::{RewindOutcome, StartOutcome};

/// How long an exiting agent waits for a rewind to finish.
const FINISH_REWIND_TIMEOUT: Duration = Duration::from_secs(60);

/// The task that is running.
#[derive(Debug)]
pub(super) struct RunningJob {
    number: u64,
    name: String,
    kind: TaskKind,
    replaces_data: bool,
    since: Moment,
    cancel: CancelSource,
    ended: watch::Receiver<bool>,
    /// The reply channel of a restart request.
    reply: Option<oneshot::Sender<RestartAnswer>>,
    /// The reply channels of the stop requests that wait for this task. Only [`Task::Stop`] has any.
    stop_replies: Vec<StopReply>,
    /// Why the task failed, for the journal.
    cause: Option<String>,
    /// The reply channel of [`TaskEvent::ConfirmElection`].
    confirmation: Option<oneshot::Sender<()>>,
}

impl RunningJob {
    pub(super) fn describe(&self) -> RunningTask {
        RunningTask { name: self.name.clone(), kind: self.kind, since: self.since }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }
}

/// An event that a task sends to the loop.
#[derive(Debug)]
pub(super) enum TaskEvent {
    /// `pre_promote` took so long that the election may be outdated. The loop replies after the next cycle, which may cancel the task.
    ConfirmElection(oneshot::Sender<()>),
    /// `pre_promote` has ended. Contains whether it succeeded.
    PrePromote(bool),
    StepDown(Request),
    /// A switchover is aborted for this reason. The reply is whether this node may run as the primary.
    AbortSwitchover(FailoverRequest, String, oneshot::Sender<bool>),
    /// This node is about to stop and must leave the synchronous set. The reply is whether that was published.
    LeaveSyncSet(oneshot::Sender<bool>),
    /// A journal record.
    Note(Record),
    /// The WAL that a rewind to the named node discards has been reported, and saved if configured.
    WalAccountedFor(String),
    /// The data directory is a new copy, whether or not the server will start.
    Cloned,
    /// The task is failing for this reason.
    Failing(String),
    /// The task has ended.
    Ended(TaskResult),
}

/// The resources that a task may use.
#[derive(Clone, Debug)]
pub(super) struct TaskContext {
    pub(super) me: dcs_core::model::MemberName,
    pub(super) dcs: Arc<dyn Dcs>,
    pub(super) postgres: Arc<dyn Postgres>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) settings: Arc<EffectiveSettings>,
    pub(super) lease: watch::Receiver<Option<LeaderLease>>,
    executor: Executor,
    witness: Witness,
    /// See [`State::may_trail_consumers`](crate::decide::state::memory::State::may_trail_consumers).
    may_trail_consumers: bool,
    /// The start of the last cycle before the task.
    cycle_started: Moment,
    settled: watch::Receiver<bool>,
    events: mpsc::Sender<(u64, TaskEvent)>,
    number: u64,
    pub(super) cancel: Cancel,
}

impl Engine {
    /// Starts a task. Returns `false` if another one is still running.
    pub(super) fn start_task(&mut self, task: Task, reply: Option<oneshot::Sender<RestartAnswer>>) -> bool {
        if let Some(job) = &self.tasks.job {
            tracing::info!("Failed to run {}, {} is already in progress", task.name(), job.name);
            return false;
        }
        let number = self.tasks.next_job;
        self.tasks.next_job += 1;
        self.report(Event::TaskStarted(&task));
        if matches!(task, Task::Promote { .. } | Task::CopyLogicalSlots { .. }) {
            self.tasks.workers.slots.stop();
        }
        // The task may change the server's role or its data.
        self.tasks.workers.archive.abandon();
        self.tasks.workers.wal_probe.abandon();
        let cancel = CancelSource::new();
        let (done, ended) = watch::channel(false);
        let tools = TaskContext {
            me: self.me.clone(),
            dcs: Arc::clone(&self.dcs),
            postgres: Arc::clone(&self.postgres),
            clock: Arc::clone(&self.clock),
            settings: Arc::clone(&self.settings),
            lease: self.tasks.lease.subscribe(),
            executor: self.executor(),
            witness: self.state.marker(&self.settings.api_url).witness,
            may_trail_consumers: self.state.may_trail_consumers(),
            cycle_started: self.schedule.cycle_started,
            settled: self.config.settled.subscribe(),
            events: self.tasks.sender.clone(),
            number,
            cancel: cancel.token(),
        };
        self.tasks.job = Some(RunningJob {
            number,
            name: task.name(),
            kind: kind_of(&task),
            replaces_data: matches!(task, Task::Clone { .. } | Task::Reinitialize { .. } | Task::Rewind { .. }),
            since: self.clock.now(),
            cancel,
            ended,
            reply,
            stop_replies: Vec::new(),
            cause: None,
            confirmation: None,
        });
        // The handle is dropped: the task signals its end through `done` and an event.
        drop(tokio::spawn(async move {
            let result = tools.run_to_end(task).await;
            // Queue the result before signalling the end, so that no other task starts in between.
            tools.send_event(TaskEvent::Ended(result)).await;
            done.send_replace(true);
        }));
        true
    }

    /// Begins a requested stop, or joins the one in progress.
    pub(super) fn request_stop(&mut self, reply: StopReply) -> Next {
        let task = if self.operation.suspended { Some(operation::TASK) } else { self.tasks.job.as_ref().map(RunningJob::name) };
        if let Some(reason) = stop::refusal(self.is_paused(), task) {
            // The requester may be gone.
            let _ = reply.send(Err(StopError::Refused(reason)));
            return Next::KeepSleeping;
        }
        if self.tasks.job.is_none() {
            self.start_task(Task::Stop, None);
            self.note(Record::new(Rule::Effect, "stopping PostgreSQL on request"));
        }
        if let Some(job) = &mut self.tasks.job {
            job.stop_replies.push(reply);
        }
        Next::Run
    }

    /// Cancels the running task without waiting for it. Returns whether there is one.
    pub(super) fn interrupt_task(&self) -> bool {
        self.tasks.job.as_ref().inspect(|job| job.cancel.cancel()).is_some()
    }

    /// Cancels the running task and waits for it, on a leader at most until the server must be stopped. Returns `false` on timeout. The
    /// task then still counts as running, because two tasks would corrupt the data directory.
    ///
    /// An interrupted rewind leaves unusable data. An exiting agent therefore waits up to `FINISH_REWIND_TIMEOUT`, then leaves the rewind
    /// running for the next agent.
    pub(super) async fn cancel_task(&mut self) -> bool {
        let Some(job) = &self.tasks.job else { return true };
        let number = job.number;
        let waits_for_rewind = self.shutting_down && job.kind == TaskKind::Rewind;
        if waits_for_rewind {
            tracing::info!("waiting up to {} seconds for this task to finish: {}", FINISH_REWIND_TIMEOUT.as_secs(), job.name);
            job.cancel.wind_down();
        } else {
            tracing::warn!("Cancelling long running task {}", job.name);
            job.cancel.cancel();
        }
        let limit = match self.stop_at() {
            _ if waits_for_rewind => FINISH_REWIND_TIMEOUT,
            Some(stop_at) => stop_at.saturating_since(self.clock.now()),
            None => self.settings.global.retry_timeout,
        };
        let mut ended = job.ended.clone();
        let deadline = tokio::time::Instant::now() + limit;
        let has_ended = loop {
            tokio::select! {
                biased;
                // The task may be blocked on sending events. Drain them without granting its requests.
                Some((job_number, event)) = self.tasks.events.recv() => {
                    if job_number == number && matches!(event, TaskEvent::Ended(_)) {
                        break true;
                    }
                }
                // A closed channel means that the runtime has dropped the task.
                _ = ended.wait_for(|ended| *ended) => break true,
                // A second shutdown request ends the wait.
                Some(command) = self.mailbox.recv(), if waits_for_rewind => {
                    if matches!(command, Command::Shutdown) {
                        break false;
                    }
                }
                () = tokio::time::sleep_until(deadline) => break false,
            }
        };
        if has_ended {
            self.finish_job(RestartAnswer::Failed);
        } else if let Some(job) = &self.tasks.job {
            let status = if waits_for_rewind {
                "continues without this agent; the next agent waits for it to finish"
            } else {
                "was cancelled and has not stopped yet"
            };
            tracing::warn!("{} {status}", job.name);
        }
        has_ended
    }

    fn finish_job(&mut self, response: RestartAnswer) {
        self.is_leaving_sync_set = false;
        if let Some(reply) = self.tasks.job.take().and_then(|job| job.reply) {
            // The requester may be gone.
            let _ = reply.send(response);
        }
    }

    /// Resumes a promotion that waits for a cycle to confirm the election. Called after each cycle.
    pub(super) fn confirm_election(&mut self) {
        // Without the store or the server's position, the cycle has not compared this node with the others.
        let has_compared = self.store.view.is_some() && self.prober.health().stuck.is_zero();
        // Once the lease has expired, the task is resumed anyway and ends without a promotion.
        if !has_compared && self.state.leads(self.clock.now()) {
            return;
        }
        if let Some(reply) = self.tasks.job.as_mut().and_then(|job| job.confirmation.take()) {
            // The task may have been cancelled meanwhile.
            let _ = reply.send(());
        }
    }

    pub(super) fn awaits_confirmation(&self) -> bool {
        self.tasks.job.as_ref().is_some_and(|job| job.confirmation.is_some())
    }

    pub(super) fn is_replacing_data(&self) -> bool {
        self.tasks.job.as_ref().is_some_and(|job| job.replaces_data)
    }

    pub(super) fn is_promoting(&self) -> bool {
        self.tasks.job.as_ref().is_some_and(|job| matches!(job.kind, TaskKind::Promote { .. }))
    }

    /// Handles an event from a task. Sending a reply fails only if the task has been cancelled meanwhile.
    pub(super) async fn on_task_event(&mut self, job_number: u64, event: TaskEvent) -> Next {
        let Some(job) = self.tasks.job.as_mut().filter(|job| job.number == job_number) else {
            tracing::debug!(?event, "ignoring an event from a finished task");
            return Next::KeepSleeping;
        };
        match event {
            TaskEvent::ConfirmElection(reply) => {
                job.confirmation = Some(reply);
                return Next::Run;
            }
            TaskEvent::PrePromote(ok) => {
                job.kind = TaskKind::Promote { pre_promote_pending: false };
                self.report(Event::PrePromoteEnded(ok));
            }
            TaskEvent::Note(record) => self.note(record),
            TaskEvent::Cloned => self.report(Event::DataReplaced),
            TaskEvent::Failing(cause) => job.cause = Some(cause),
            TaskEvent::WalAccountedFor(source) => self.report(Event::WalAccountedFor(source)),
            TaskEvent::AbortSwitchover(request, reason, reply) => _ = reply.send(self.abort_switchover(&request, &reason).await),
            TaskEvent::StepDown(request) => {
                let changes_member_key = matches!(request, Request::Lease(..) | Request::ArchiverStopped(_));
                self.serve_step_down(request).await;
                if changes_member_key {
                    self.touch_member().await;
                }
            }
            TaskEvent::LeaveSyncSet(reply) => {
                self.is_leaving_sync_set = true;
                let published = self.touch_member().await;
                self.publish();
                let _ = reply.send(published);
            }
            TaskEvent::Ended(result) => {
                let stop_replies = std::mem::take(&mut job.stop_replies);
                let stopped = match result {
                    TaskResult::Stop(true) => Ok(()),
                    _ => Err(StopError::Failed(job.cause.clone().unwrap_or_default())),
                };
                let cause = job.cause.take().map(|cause| format!(": {cause}")).unwrap_or_default();
                let record = Record::new(Rule::TaskEnded, format!("{}: {}{cause}", job.name, result.journal_text()));
                self.finish_job(match &result {
                    TaskResult::Start(StartOutcome::Running) => RestartAnswer::Restarted,
                    TaskResult::Start(StartOutcome::StillStarting) => RestartAnswer::StillStarting,
                    _ => RestartAnswer::Failed,
                });
                self.report(Event::TaskEnded(&result));
                self.note(record.fact_if("code", result.code()));
                self.store.saved_marker.take_if(|_| result.has_replaced_data());
                self.handle_rewind_failure(&result).await;
                self.publish();
                for reply in stop_replies {
                    let _ = reply.send(stopped.clone());
                }
                return if result.is_urgent(self.lock_is_mine()) { Next::Run } else { Next::KeepSleeping };
            }
        }
        Next::KeepSleeping
    }

    /// Removes the data directory after a failed rewind, if a setting requires that. The node is then reinitialized.
    async fn handle_rewind_failure(&mut self, result: &TaskResult) {
        let (TaskResult::Rewind(RewindOutcome::Failed), Some(key)) = (result, removal_setting(&self.settings.postgresql)) else {
            return;
        };
        tracing::warn!("{key} is set. removing...");
        self.note(Record::new(Rule::RewindRemoved, format!("the rewind failed and {key} is set: the data directory is removed")));
        match self.postgres.remove_data_directory().await {
            Ok(()) => self.report(Event::DataRemoved),
            Err(error) => tracing::error!("could not remove the data directory: {error}"),
        }
    }
}

const fn kind_of(task: &Task) -> TaskKind {
    match task {
        Task::Promote { .. } => TaskKind::Promote { pre_promote_pending: true },
        Task::CrashRecovery => TaskKind::CrashRecovery,
        Task::Restart { .. } => TaskKind::Restart,
        Task::StartPrimaryAfterFailure { .. } | Task::ResumePrimary => TaskKind::StartAfterFailure,
        Task::Rewind { .. } => TaskKind::Rewind,
        Task::Demote { .. } | Task::DemoteCluster { .. } => TaskKind::Demote,
        _ => TaskKind::Other,
    }
}
