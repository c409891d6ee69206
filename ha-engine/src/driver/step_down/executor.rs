//! Executes the state machine's commands, and turns their results into its events.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::{Lsn, Role, ServerState};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

use super::consumers::{Consumers, Destination};
use super::machine::{self, Command, Event, StepDown};
use super::policy::{Abort, Cause, Lock, Mode, Policy, Preparation, RoleAfterStop, Senders};
use super::prepare::{Preparer, Status};
use super::stalls::{self, Findings};
use super::successor::Search;
use super::{Executor, Order, Outcome, Request};
use crate::cancel::Cancel;
use crate::decide::operator::catch_up::CatchUpPolicy;
use crate::driver::fenced::Fenced;
use crate::routers::Drained;
use crate::types::server::{StopEvent, StopOutcome, StopRequest};

/// The capacity of each queue. A step-down has only a few events.
const QUEUE_CAPACITY: usize = 8;

/// Timeout for finding the first unarchived segment after the shutdown, which is optional.
const ARCHIVE_REPORT_TIMEOUT: Duration = Duration::from_millis(1500);

/// How long the checkpoint before a stop may make no progress. The shutdown then begins anyway, and the health checks handle a hang.
const CHECKPOINT_STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// A step-down in progress. It advances while [`Running::next`] is polled, and a shutdown that has begun continues meanwhile.
pub(crate) struct Running {
    work: BoxFuture<'static, Outcome>,
    outcome: Option<Outcome>,
    requests: mpsc::Receiver<Request>,
    signals: mpsc::Sender<Event>,
    state: watch::Receiver<StepDown>,
}

pub(crate) enum Progress {
    Request(Request),
    Ended(Outcome),
}

impl Running {
    /// Returns the next request, or the outcome. Cancel safe. Must not be called again after [`Progress::Ended`].
    pub(crate) async fn next(&mut self) -> Progress {
        let outcome = match self.outcome.take() {
            Some(outcome) => outcome,
            None => tokio::select! {
                // In this order a release reaches the loop before it publishes the demotion, which takes a write to the store.
                biased;
                outcome = &mut self.work => outcome,
                Some(request) = self.requests.recv() => return Progress::Request(request),
            },
        };
        // A note may have been queued just before the end.
        let Ok(request) = self.requests.try_recv() else { return Progress::Ended(outcome) };
        self.outcome = Some(outcome);
        Progress::Request(request)
    }

    pub(crate) fn state(&self) -> StepDown {
        *self.state.borrow()
    }

    /// Reports an event that only the loop can see.
    pub(crate) async fn signal(&mut self, event: Event) {
        // The step-down may have ended.
        let _ = self.signals.send(event).await;
    }
}

impl Executor {
    pub(crate) fn begin(&self, order: Order) -> Running {
        let policy = Policy::of(order.cause, &self.settings.global);
        let (to_loop, requests) = mpsc::channel(QUEUE_CAPACITY);
        let (signals, from_loop) = mpsc::channel(QUEUE_CAPACITY);
        let (stage_sender, stages) = mpsc::channel(QUEUE_CAPACITY);
        let (published, state) = watch::channel(StepDown::Preparing);
        let run = Run {
            executor: self.clone(),
            policy: if order.holds_lock { policy } else { policy.without_lock() },
            search: Search::new(self.clone(), &order),
            order,
            outcome: Outcome { state: StepDown::Preparing, is_clean: false, is_release_pending: false, obstacle: None, held: None },
            published,
            to_loop,
            from_loop,
            stage_sender,
            stages,
            stop: JoinSet::new(),
            abort: JoinSet::new(),
            watchers: JoinSet::new(),
            signals: signals.clone(),
            findings: watch::Sender::default(),
            has_flushed: false,
            searches: FuturesUnordered::new(),
        };
        Running { work: run.complete().boxed(), outcome: None, requests, signals, state }
    }

    /// Runs a standby's restartpoint before its restart. Unlike the restart itself, that can be cancelled with the server still running.
    pub(crate) async fn flush_standby(&self, cancel: &Cancel) {
        let consumers = Consumers {
            postgres: Arc::clone(&self.postgres),
            settings: Arc::clone(&self.settings),
            view: None,
            destination: Destination::Here,
        };
        let mut preparer = Preparer::new(consumers, CatchUpPolicy { awaits_archiver: false, may_refuse: false }, CHECKPOINT_STALL_TIMEOUT);
        let mut status = Status::new(self.preparation.clone());
        tokio::select! {
            biased;
            () = cancel.cancelled() => {}
            _ = preparer.flush(&mut status) => {}
        }
    }

    /// Makes the routers hold or move this server's clients. Returns `None` if there is nothing to drain, or on cancellation.
    pub(crate) async fn drain(&self, cancel: &Cancel) -> Option<Drained> {
        let config = &self.settings.global;
        tokio::select! {
            biased;
            drained = self.routers.drain(&*self.postgres, config) => drained,
            () = cancel.cancelled() => None,
        }
    }
}

struct Run {
    executor: Executor,
    order: Order,
    policy: Policy,
    search: Search,
    outcome: Outcome,
    published: watch::Sender<StepDown>,
    to_loop: mpsc::Sender<Request>,
    /// The sender for `from_loop`, used by the loop and the watchers.
    signals: mpsc::Sender<Event>,
    from_loop: mpsc::Receiver<Event>,
    findings: watch::Sender<Findings>,
    /// Whether the preparation has run a checkpoint.
    has_flushed: bool,
    stage_sender: mpsc::Sender<StopEvent>,
    stages: mpsc::Receiver<StopEvent>,
    // Separate tasks, so that a slow store or watchdog delays no signal. They end with the step-down.
    stop: JoinSet<Event>,
    abort: JoinSet<StopOutcome>,
    watchers: JoinSet<()>,
    searches: FuturesUnordered<BoxFuture<'static, Result<(), String>>>,
}

impl Run {
    async fn complete(mut self) -> Outcome {
        let mut event = Event::Requested;
        let mut checkpoint = None;
        loop {
            if let Event::Checkpointed(_, end) | Event::Exited(_, Some(end)) = event {
                self.outcome.is_clean = true;
                checkpoint = Some(end.checkpoint);
            }
            let (state, commands) = machine::next(self.outcome.state, &self.policy, event);
            self.outcome.state = state;
            self.published.send_replace(state);
            if !matches!(state, StepDown::AwaitingSuccessor { .. }) {
                self.searches.clear();
            }
            let mut result = None;
            for command in commands {
                result = self.execute(command).await.or(result);
            }
            if state.is_settled() {
                // A stop that is still running would cancel the next start.
                while self.abort.join_next().await.is_some() {}
                if let (StepDown::Released, Some(checkpoint)) = (state, checkpoint) {
                    self.report_archive(checkpoint).await;
                }
                if matches!(state, StepDown::HoldingLock { .. } | StepDown::Restarted(_)) && self.policy.then != RoleAfterStop::Standby {
                    self.keep_slots().await;
                }
                return self.outcome;
            }
            event = match result {
                Some(event) => event,
                None => self.next_event().await,
            };
        }
    }

    /// Reports which WAL is left to archive, for the successor.
    async fn report_archive(&mut self, checkpoint: Lsn) {
        if let Ok(Some(next)) = tokio::time::timeout(ARCHIVE_REPORT_TIMEOUT, self.executor.postgres.first_unarchived(checkpoint)).await {
            // The receiver outlives this future.
            let _ = self.to_loop.send(Request::ArchiverStopped(next)).await;
        }
    }

    /// Reports the slots that were in use. The next slot inventory would otherwise drop undeclared ones before their consumers reconnect.
    async fn keep_slots(&mut self) {
        let slots = self.findings.borrow().slots_in_use.clone();
        if !slots.is_empty() {
            // The receiver outlives this future.
            let _ = self.to_loop.send(Request::KeepSlots(slots)).await;
        }
    }

    async fn next_event(&mut self) -> Event {
        tokio::select! {
            // The stages of a shutdown must be handled before its end.
            biased;
            Some(event) = self.from_loop.recv() => event,
            Some(stage) = self.stages.recv() => match stage {
                StopEvent::BackendsGone => Event::SessionsEnded(Fenced::by_event(stage)),
                StopEvent::ShutDown(end) => Event::Checkpointed(Fenced::by_event(stage), end),
            },
            Some(ended) = self.stop.join_next() => ended.unwrap_or_else(|error| {
                tracing::error!("the task that stops PostgreSQL ended unexpectedly: {error}");
                self.executor.postgres.set_state(ServerState::StopFailed);
                Event::StopFailed
            }),
            Some(found) = self.searches.next() => self.search_ended(found),
        }
    }

    /// Executes `command`. Returns its resulting event if that is known immediately, as for the commands that run before the stop.
    async fn execute(&mut self, command: Command) -> Option<Event> {
        match command {
            Command::Prepare => return Some(self.prepare().await),
            Command::Drain => return Some(self.drain().await),
            Command::Stop => self.begin_stop(),
            Command::Abort => self.begin_abort(),
            Command::FindSuccessor(end) => {
                let obstacle = self.findings.borrow().obstacle.clone();
                if let Some(obstacle) = obstacle.filter(|_| self.policy.lock == Lock::HandOver) {
                    return Some(self.search_ended(Err(obstacle)));
                }
                self.searches.push(self.search.clone().after_stop(end, self.policy.lock, self.published.subscribe()).boxed());
            }
            Command::ListStandbys(Some(end)) => self.search.clone().list_before_release(end.checkpoint_end).await,
            Command::ListStandbys(None) => self.executor.clone().list_after_earlier_stop().await,
            Command::Demote => self.executor.postgres.set_role(Role::Demoted),
            Command::DisarmWatchdog(proof) => self.executor.watchdog.disable(proof).await,
            Command::Lease(command) => {
                let (reply, done) = oneshot::channel();
                // No reply means that the loop is cancelling this task, and handles the lock itself.
                let _ = self.to_loop.send(Request::Lease(command, reply)).await;
                self.outcome.is_release_pending = done.await == Ok(false);
            }
        }
        None
    }

    fn search_ended(&mut self, found: Result<(), String>) -> Event {
        self.outcome.obstacle = found.err();
        if self.outcome.obstacle.is_none() { Event::SuccessorReady } else { Event::NoSuccessor }
    }

    fn consumers(&self) -> Consumers {
        let destination = match self.order.cause {
            Cause::Restart(_) | Cause::Stop => Destination::Here,
            Cause::Operation => Destination::Verified,
            Cause::Switchover | Cause::Failover | Cause::Shutdown => Destination::Successors(self.search.candidates()),
            _ => Destination::Unknown,
        };
        let node = &self.executor;
        Consumers {
            postgres: Arc::clone(&node.postgres),
            settings: Arc::clone(&node.settings),
            view: node.last_view.borrow().clone(),
            destination,
        }
    }

    async fn prepare(&mut self) -> Event {
        let cancel = self.order.cancel.clone();
        let search = self.search.clone();
        let is_handover = self.policy.preparation == Preparation::Handover;
        let prepared = tokio::select! {
            biased;
            () = cancel.cancelled() => return Event::Cancelled,
            prepared = self.do_slow_work() => prepared,
            reason = search.until_withdrawn(), if is_handover => Err(reason),
        };
        self.outcome.obstacle = prepared.err();
        if self.outcome.obstacle.is_none() { Event::Prepared } else { Event::NoSuccessor }
    }

    /// Does the slow part of the preparation. Returns the reason if the step-down must be refused.
    async fn do_slow_work(&mut self) -> Result<(), String> {
        let is_handover = self.policy.preparation == Preparation::Handover;
        let mut status = Status::new(self.executor.preparation.clone());
        let _extra_standby = if is_handover { self.search.before_stop(&mut status).await? } else { None };
        let began = tokio::time::Instant::now();
        if self.executor.postgres.local().state == ServerState::Running {
            self.reduce_backlog(&mut status).await?;
        }
        if is_handover && began.elapsed() >= super::prepare::SLOW_THRESHOLD {
            self.search.confirm(&mut status).await?;
        }
        Ok(())
    }

    async fn reduce_backlog(&mut self, status: &mut Status) -> Result<(), String> {
        let is_switchover = self.order.request.leader.is_some();
        // A manual failover does not wait for the archiver, so that an operator can use it when a switchover is blocked.
        let awaits_archiver = is_switchover || self.order.cause != Cause::Failover;
        let mut preparer =
            Preparer::new(self.consumers(), CatchUpPolicy { awaits_archiver, may_refuse: is_switchover }, CHECKPOINT_STALL_TIMEOUT);
        let prepared = tokio::time::timeout(self.policy.timeout.unwrap_or(Duration::MAX), preparer.run(status)).await;
        self.has_flushed = preparer.has_flushed;
        self.findings.send_modify(|findings| findings.slots_in_use = preparer.slots_in_use);
        prepared.unwrap_or(Ok(()))
    }

    async fn drain(&mut self) -> Event {
        self.outcome.held = self.executor.drain(&self.order.cancel).await;
        if let Some(drained) = &self.outcome.held {
            // The receiver outlives this future.
            let _ = self.to_loop.send(Request::Note(drained.to_string())).await;
        }
        if self.order.cancel.is_cancelled() { Event::Cancelled } else { Event::Drained }
    }

    fn begin_abort(&mut self) {
        let postgres = Arc::clone(&self.executor.postgres);
        let part_of_restart = matches!(self.order.cause, Cause::Restart(_));
        let request = StopRequest { part_of_restart, ..StopRequest::immediate(self.executor.settings.global.retry_timeout) };
        self.abort.spawn(async move { postgres.stop(request, None).await });
    }

    /// Whether the lock may go to a successor before the shutdown checkpoint is written.
    fn may_release_early(&self) -> bool {
        self.order.cause == Cause::Shutdown && self.order.holds_lock && self.executor.postgres.local().role == Role::Primary
    }

    fn begin_watching(&mut self) {
        if self.policy.senders != Senders::Spared {
            self.watchers.spawn(stalls::end_blocking_senders(self.consumers(), self.policy, self.findings.clone(), self.to_loop.clone()));
        }
        if self.policy.abort != Abort::Never {
            self.watchers.spawn(self.executor.clone().abort_when(self.policy.abort, self.published.subscribe(), self.signals.clone()));
        }
        if self.may_release_early() {
            self.watchers.spawn(self.search.clone().yield_before_checkpoint(self.published.subscribe(), self.signals.clone()));
        }
    }

    fn begin_stop(&mut self) {
        self.begin_watching();
        let postgres = Arc::clone(&self.executor.postgres);
        if let Cause::Restart(timeout) = self.order.cause {
            // The port stops and starts in one call, so that a concurrent stop cancels the start.
            let cancel = self.order.cancel.clone();
            let has_flushed = self.has_flushed;
            self.stop.spawn(async move { Event::Restarted(postgres.restart(!has_flushed, timeout, &cancel).await) });
        } else if self.policy.mode == Mode::Kill {
            let deadline = Deadline::after(self.policy.timeout.unwrap_or_default());
            self.stop.spawn(async move {
                exit_event(if postgres.fence(deadline).await { StopOutcome::Stopped(None) } else { StopOutcome::Failed })
            });
        } else {
            let request = self.stop_request();
            let stages = self.stage_sender.clone();
            let flushes = self.may_release_early();
            self.stop
                .spawn(async move { exit_event(postgres.stop(StopRequest { flush_commits: flushes, ..request }, Some(stages)).await) });
        }
    }

    fn stop_request(&self) -> StopRequest {
        if self.policy.mode == Mode::Immediate {
            let part_of_restart = self.order.cause == Cause::InterruptRestart;
            return StopRequest { part_of_restart, ..StopRequest::immediate(self.policy.timeout.unwrap_or_default()) };
        }
        let checkpoint_first = self.policy.mode == Mode::Graceful && !self.has_flushed;
        StopRequest { checkpoint_first, hook: self.order.hook, ..StopRequest::fast(self.policy.timeout) }
    }
}

fn exit_event(outcome: StopOutcome) -> Event {
    match (Fenced::by_stop(outcome), outcome) {
        (Some(proof), StopOutcome::Stopped(end)) => Event::Exited(proof, end),
        _ => Event::StopFailed,
    }
}
