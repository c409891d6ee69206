//! The task that carries out this node's steps, one at a time.

use std::pin::pin;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::Result;
use dcs_core::model::{Lsn, ServerState};
use tokio::time::{Instant, sleep};

use super::next::{Attempt, Facts, Step, must_apply_cutover, next};
use crate::admin::disk::{Data, Work};
use crate::admin::{Loaded, Operator};
use crate::cancel::{Cancel, CancelSource};
use crate::decide::journal::{Record, Rule};
use crate::driver::operation::Gate;
use crate::routers::Drained;
use crate::types::credentials::without_credentials;
use crate::types::operation::{Cutover, Operation, Phase};
use crate::types::server::StopHook;

/// The poll intervals for the record: while clients wait, during the rest of an operation, and when only local work is left.
pub(in crate::admin) const URGENT_POLL: Duration = Duration::from_millis(30);
const ACTIVE_POLL: Duration = Duration::from_millis(250);
const SLOW_POLL: Duration = Duration::from_secs(2);

/// The poll interval of a standby while `pg_upgrade` runs. It is longer because the primary's host may also run the store.
const CONVERTING_POLL: Duration = Duration::from_millis(100);

/// The time without a step after which a node polls the record less often.
const BACKOFF_AFTER: Duration = Duration::from_secs(60);

/// The in-memory state of this process for one operation.
#[derive(Debug, Default)]
pub(super) struct Session {
    pub(super) id: u64,
    attempted: Vec<Attempt>,
    failure: Option<String>,
    /// The last record of the timeline that a restore abandons.
    pub(super) final_record: Option<Lsn>,
    /// The token with which this standby requests the new files.
    pub(super) token: String,
    pub(super) held_since: Option<Instant>,
    last_step: Option<Instant>,
    failing_since: Option<Instant>,
    /// The last classification of the data directory, with the ID of the cutover and the time at which it was made.
    data: Option<(Data, Option<u64>, Instant)>,
}

/// The routers' hold on the clients. Its lease is renewed while a step runs.
#[derive(Debug, Default)]
pub(in crate::admin) struct Hold(Mutex<Option<Drained>>);

impl Hold {
    pub(super) fn set(&self, drained: Option<Drained>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = drained;
    }

    fn renew(&self, lease: Duration) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).iter().for_each(|held| held.extend(lease));
    }
}

impl Operator {
    /// Takes part in operations and takes backups, until [`Operator::stop`]. Sends no requests while there is neither to do.
    pub async fn run(&self) {
        if let Some(node) = &self.node {
            self.create_from_backup(node).await;
        }
        tokio::join!(self.run_operations(), self.run_backups(&*self.backups), self.watch_repository());
    }

    async fn run_operations(&self) {
        let (mut session, mut gate, stop) = (Session::default(), self.engine.gate.subscribe(), self.stop.token());
        log_error(self.disk.end_rehearsal().await);
        let mut delay = (self.disk.ledger() != Default::default()).then_some(Duration::ZERO);
        let mut seen = Default::default();
        loop {
            let changed = async { gate.wait_for(|gate| step_inputs(gate) != seen).await.is_ok() };
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                true = changed => {}
                () = self.wake.notified() => {}
                () = sleep(delay.unwrap_or_default()), if delay.is_some() => {}
            }
            seen = step_inputs(&gate.borrow());
            delay = log_error(self.round(&mut session).await).unwrap_or(Some(SLOW_POLL));
        }
        log_error(self.shut_down(&session).await);
    }

    /// Reads the record and runs at most one step. Returns the delay until the next round, or `None` if the node is idle.
    async fn round(&self, session: &mut Session) -> Result<Option<Duration>> {
        let (stop, ledger) = (self.stop.token(), self.disk.ledger());
        let loaded = tokio::select! {
            biased;
            loaded = self.load() => loaded?,
            () = stop.cancelled() => return Ok(None),
        };
        let Loaded { view, record, .. } = &loaded;
        let (id, phase) = record.operation.as_ref().map_or((0, Phase::Done), |operation| (operation.id, operation.phase));
        if id > session.id || phase >= Phase::Committed {
            self.disk.forget_conversion().await;
        }
        if id > session.id {
            *session = Session { id, ..Session::default() };
        }
        if !(Phase::Stopping..=Phase::Finishing).contains(&phase)
            || (phase >= Phase::Committed && view.leader_name() != Some(&self.engine.me))
        {
            self.hold.set(None);
        }
        let data = if must_apply_cutover(record, &ledger) { Some(self.data(session, &loaded).await?) } else { None };
        let gate = self.engine.gate.borrow().clone();
        let step = next(&Facts {
            me: self.me(),
            view,
            record,
            ledger: &ledger,
            data,
            attempted: &session.attempted,
            failure: session.failure.as_deref(),
            has_stopped: gate.stopped.is_some(),
            is_running: self.engine.postgres.local().state == ServerState::Running,
            is_primary: self.engine.primary_lease().is_some(),
            holds_clients: session.held_since.is_some(),
            reinitialize: gate.reinitialize,
        });
        if record.suspends(ledger.applied) != gate.record.suspends(ledger.applied) {
            self.engine.wake();
        }
        if let Some(step) = step {
            let outcome = self.supervise(&step, session, &loaded).await;
            self.publish_ledger();
            session.last_step = Some(Instant::now());
            session.failing_since = outcome.is_err().then(|| session.failing_since.unwrap_or_else(Instant::now));
            log_error(self.yield_if_stuck(session).await);
            return outcome.map(|()| Some(Duration::ZERO));
        }
        let is_quiet = session.last_step.get_or_insert_with(Instant::now).elapsed() > BACKOFF_AFTER;
        let is_unreported = |operation: &Operation| operation.members().any(|member| member == (self.me(), false));
        let awaits_clone = ledger.superseded.is_some() || record.operation.as_ref().is_some_and(is_unreported);
        Ok(match phase {
            Phase::Converting if !is_quiet => Some(CONVERTING_POLL),
            _ if (Phase::Confirmed..=Phase::Starting).contains(&phase) => Some(if is_quiet { ACTIVE_POLL } else { URGENT_POLL }),
            _ if !phase.has_ended() => Some(if is_quiet { SLOW_POLL } else { ACTIVE_POLL }),
            _ if awaits_clone && !is_quiet => Some(ACTIVE_POLL),
            _ => (data.is_some() || awaits_clone).then_some(SLOW_POLL),
        })
    }

    /// Gives up the lock if this node has been unable to undo or complete its renames for one `ttl`, for example on a failed disk.
    async fn yield_if_stuck(&self, session: &Session) -> Result<()> {
        let is_stuck = self.disk.ledger().forbids_start() && session.failing_since.is_some_and(|since| since.elapsed() > self.config().ttl);
        self.update_gate(|gate| gate.is_stuck = is_stuck);
        if is_stuck {
            self.suspend(&self.stop.token()).await?;
            self.stop_postgres(StopHook::Run, &self.stop.token()).await?;
        }
        Ok(())
    }

    async fn data(&self, session: &mut Session, loaded: &Loaded) -> Result<Data> {
        let cutover = loaded.record.cutover_after(self.disk.ledger().applied);
        let id = cutover.map(|cutover| cutover.id);
        if let Some((data, ..)) = session.data.filter(|(_, cutover_id, at)| *cutover_id == id && at.elapsed() < SLOW_POLL) {
            return Ok(data);
        }
        let data = self.disk.classify(cutover, Work { settings: &self.host.settings(), cancel: &Cancel::never() }).await?;
        Ok(session.data.insert((data, id, Instant::now())).0)
    }

    /// Runs `step` to completion, and cancels it when the agent stops or the operation no longer needs it.
    async fn supervise(&self, step: &Step, session: &mut Session, loaded: &Loaded) -> Result<()> {
        let message = format!("cluster operation: {step}");
        tracing::info!("{message}");
        self.engine.note(Record::new(Rule::Effect, message).fact("code", "operation"));
        let (id, source, settings, stop) = (session.id, CancelSource::new(), self.host.settings(), self.stop.token());
        let cancel = source.token();
        let outcome = {
            let mut running = pin!(self.run_step(step, session, loaded, Work { settings: &settings, cancel: &cancel }));
            let ended = tokio::select! {
                biased;
                outcome = &mut running => Some(outcome),
                () = self.until_obsolete(step, id) => None,
                () = stop.cancelled() => None,
            };
            source.cancel();
            // Wait for a cancelled step too: its file operations must not overlap those of the next step.
            if let Some(outcome) = ended { outcome } else { running.await }
        };
        session.data = None;
        self.disk.clear_progress();
        let Step::Attempt(attempt) = step else { return outcome };
        session.attempted.push(*attempt);
        session.failure = outcome.err().map(|error| without_credentials(&format!("{error:#}")));
        Ok(())
    }

    async fn until_obsolete(&self, step: &Step, id: u64) {
        let end = match step {
            Step::Attempt(_) => Some(Phase::Committed),
            Step::CatchUp => Some(Phase::Stopping),
            Step::Analyze => Some(Phase::Done),
            _ => None,
        };
        loop {
            // The lease must outlast a read of the store.
            self.hold.renew(self.config().drain().hold_timeout + self.deadline().remaining());
            sleep(ACTIVE_POLL).await;
            if let Some(end) = end
                && let Ok(loaded) = self.load().await
                && loaded.record.operation.is_none_or(|operation| operation.id != id || operation.phase >= end)
            {
                return;
            }
        }
    }

    /// Stops all of the operation's programs. A coordinator in mid-cutover also rolls back, so that the others can fail over at once.
    async fn shut_down(&self, session: &Session) -> Result<()> {
        self.disk.end_rehearsal().await?;
        self.disk.kill_leftovers().await?;
        if session.attempted.contains(&Attempt::Begin) && self.disk.ledger().stage.is_some() {
            let reason = format!("the agent of {} was stopped", self.me());
            let loaded = self.update(session.id, &self.stop.token(), |operation| operation.roll_back(&reason)).await?;
            if loaded.record.operation.as_ref().is_some_and(|operation| operation.phase == Phase::RolledBack) {
                let work = Work { settings: &self.host.settings(), cancel: &Cancel::never() };
                self.undo_files(&loaded, work).await?;
            }
        }
        Ok(())
    }
}

/// Returns the parts of the gate whose change may give this node a new step. The backups are not among them.
fn step_inputs(gate: &Gate) -> (Option<Operation>, Option<Cutover>, bool) {
    (gate.record.operation.clone(), gate.record.cutover.clone(), gate.reinitialize)
}

fn log_error<T>(outcome: Result<T>) -> Option<T> {
    outcome.inspect_err(|error| tracing::warn!("cluster operation: {error:#}")).ok()
}
