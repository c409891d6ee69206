//! Executes the machine's commands, and turns their results into its events.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::{Lsn, Role, ServerState};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

use super::machine::{self, Command, Event, StepDown};
use super::policy::{Cause, Mode, Policy, Senders};
use super::successor::Search;
use super::{Executor, Order, Outcome, Request};
use crate::cancel::Cancel;
use crate::driver::fenced::Fenced;
use crate::routers::Drained;
use crate::types::server::{StopEvent, StopOutcome, StopRequest};

/// The capacity of each queue. A step-down has only a few events.
const QUEUE: usize = 8;

/// The time limit of optional work after the shutdown.
const BRIEFLY: Duration = Duration::from_millis(1500);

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
    /// Safe to cancel. It must not be called again after [`Progress::Ended`].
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
        let (to_loop, requests) = mpsc::channel(QUEUE);
        let (signals, from_loop) = mpsc::channel(QUEUE);
        let (stage_sender, stages) = mpsc::channel(QUEUE);
        let (published, state) = watch::channel(StepDown::Preparing);
        let run = Run {
            executor: self.clone(),
            policy: if order.holds_lock { policy } else { policy.without_lock() },
            search: Search::new(self.clone(), &order),
            order,
            outcome: Outcome { state: StepDown::Preparing, is_clean: false, obstacle: None, held: None },
            published,
            to_loop,
            from_loop,
            stage_sender,
            stages,
            stop: JoinSet::new(),
            abort: JoinSet::new(),
            sender_watch: JoinSet::new(),
            searches: FuturesUnordered::new(),
        };
        Running { work: run.complete().boxed(), outcome: None, requests, signals, state }
    }

    /// Has the routers hold or move this server's clients. Returns `None` if there is nothing to drain, or on cancellation.
    pub(crate) async fn drain(&self, cancel: &Cancel) -> Option<Drained> {
        let config = &self.settings.global;
        tokio::select! {
            biased;
            drained = self.routers.drain(&*self.postgres, config, config.stop_timeout()) => drained,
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
    from_loop: mpsc::Receiver<Event>,
    stage_sender: mpsc::Sender<StopEvent>,
    stages: mpsc::Receiver<StopEvent>,
    // Separate tasks, so that a slow store or watchdog delays no signal. They end with the step-down.
    stop: JoinSet<Event>,
    abort: JoinSet<StopOutcome>,
    sender_watch: JoinSet<()>,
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
                self.abort.join_next().await;
                if let (StepDown::Released, Some(checkpoint)) = (state, checkpoint) {
                    self.report_archive(checkpoint).await;
                }
                return self.outcome;
            }
            event = match result {
                Some(event) => event,
                None => self.next_event().await,
            };
        }
    }

    /// Tells the successor which WAL is left to archive.
    async fn report_archive(&mut self, checkpoint: Lsn) {
        if let Ok(Some(next)) = tokio::time::timeout(BRIEFLY, self.executor.postgres.first_unarchived(checkpoint)).await {
            // The receiver outlives this future.
            let _ = self.to_loop.send(Request::ArchiverStopped(next)).await;
        }
    }

    async fn next_event(&mut self) -> Event {
        tokio::select! {
            // The stages of a shutdown come before its end.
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

    /// Returns the resulting event of a command that runs before the stop.
    async fn execute(&mut self, command: Command) -> Option<Event> {
        match command {
            Command::CheckSuccessor => {
                let found = self.search.before_stop().await;
                return Some(self.search_ended(found));
            }
            Command::Drain => return Some(self.drain().await),
            Command::Stop => self.begin_stop(),
            Command::Abort => {
                let postgres = Arc::clone(&self.executor.postgres);
                let request = StopRequest::immediate(self.executor.settings.global.retry_timeout);
                self.abort.spawn(async move { postgres.stop(request, None).await });
            }
            Command::FindSuccessor(end) => {
                self.searches.push(self.search.clone().after_stop(end, self.policy.lock, self.published.subscribe()).boxed());
            }
            Command::Certify(end) => {
                let _ = tokio::time::timeout(BRIEFLY, self.search.clone().certify(end)).await;
            }
            Command::Demote => self.executor.postgres.set_role(Role::Demoted),
            Command::DisarmWatchdog(proof) => self.executor.watchdog.disable(proof).await,
            Command::Lease(command) => {
                let (reply, done) = oneshot::channel();
                // No reply means that the loop is cancelling this task, and handles the lock itself.
                let _ = self.to_loop.send(Request::Lease(command, reply)).await;
                let _ = done.await;
            }
        }
        None
    }

    fn search_ended(&mut self, found: Result<(), String>) -> Event {
        self.outcome.obstacle = found.err();
        if self.outcome.obstacle.is_none() { Event::SuccessorReady } else { Event::NoSuccessor }
    }

    async fn drain(&mut self) -> Event {
        self.outcome.held = self.executor.drain(&self.order.cancel).await;
        if let Some(drained) = &self.outcome.held {
            // The receiver outlives this future.
            let _ = self.to_loop.send(Request::Note(drained.to_string())).await;
        }
        if self.order.cancel.is_cancelled() { Event::Cancelled } else { Event::Drained }
    }

    fn begin_stop(&mut self) {
        if self.policy.senders != Senders::Spared {
            self.sender_watch.spawn(self.executor.clone().end_blocking_senders(self.policy, self.to_loop.clone()));
        }
        let postgres = Arc::clone(&self.executor.postgres);
        if let Cause::Restart(timeout) = self.order.cause {
            // The port stops and starts in one call, so that a concurrent stop cancels the start.
            let cancel = self.order.cancel.clone();
            self.stop.spawn(async move { Event::Restarted(postgres.restart(timeout, &cancel).await) });
        } else if self.policy.mode == Mode::Kill {
            let deadline = Deadline::after(self.policy.timeout.unwrap_or_default());
            self.stop.spawn(async move {
                exit_event(if postgres.fence(deadline).await { StopOutcome::Stopped(None) } else { StopOutcome::Failed })
            });
        } else {
            let request = self.stop_request();
            let stages = self.stage_sender.clone();
            self.stop.spawn(async move { exit_event(postgres.stop(request, Some(stages)).await) });
        }
    }

    fn stop_request(&self) -> StopRequest {
        if self.policy.mode == Mode::Immediate {
            let part_of_restart = self.order.cause == Cause::InterruptRestart;
            return StopRequest { part_of_restart, ..StopRequest::immediate(self.policy.timeout.unwrap_or_default()) };
        }
        let is_checkpointed = self.outcome.held.as_ref().is_some_and(|drained| drained.checkpointed);
        let checkpoint_first = self.policy.mode == Mode::Graceful && !is_checkpointed;
        StopRequest { checkpoint_first, hook: self.order.hook, ..StopRequest::fast(self.policy.timeout) }
    }
}

fn exit_event(outcome: StopOutcome) -> Event {
    match (Fenced::by_stop(outcome), outcome) {
        (Some(proof), StopOutcome::Stopped(end)) => Event::Exited(proof, end),
        _ => Event::StopFailed,
    }
}
