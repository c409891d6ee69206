//! The steps that follow a commit or a rollback. Each step is retried until it succeeds.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use dcs_core::model::{Lsn, ServerState, Status, Timeline};
use dcs_core::{Deadline, InitializeWrite};
use serde_json::json;
use tokio::time::sleep;

use super::next::Step;
use super::plan;
use super::runner::Session;
use crate::admin::disk::Work;
use crate::admin::local::checkpoint;
use crate::admin::{Loaded, Operator, until_cancelled};
use crate::cancel::Cancel;
use crate::decide::election::history;
use crate::decide::journal::{Record, Rule};
use crate::decide::slots::published_logical_slots;
use crate::driver::handle::Snapshot;
use crate::driver::step_down;
use crate::driver::step_down::{Cause, Order};
use crate::settings::SyncMode;
use crate::types::observation::Monitor;
use crate::types::operation::{Fate, Operation, Phase, Progress};
use crate::types::server::StopHook;
use crate::types::sync_sample::SyncWord;

/// How long a step waits for the standbys to stream again, or for the engine to complete a start.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(15);

/// The interval at which a waiting step triggers HA cycles.
const CYCLE_INTERVAL: Duration = Duration::from_millis(100);

impl Operator {
    pub(super) async fn run_step(&self, step: &Step, session: &mut Session, loaded: &Loaded, work: Work<'_>) -> Result<()> {
        let change =
            async |change: &(dyn Fn(&mut Operation) + Sync)| self.update(loaded.operation()?.id, work.cancel, change).await.map(drop);
        let report = |operation: &mut Operation, progress| drop(operation.members.insert(self.me().to_owned(), progress));
        match step {
            Step::Attempt(attempt) => self.attempt(*attempt, session, loaded, work).await,
            Step::Fail(reason) => {
                let id = loaded.operation()?.id;
                let fail = |Loaded { record, .. }: &mut Loaded| {
                    let now = self.engine.clock.wall();
                    record.note_failed_rehearsal(id, now, reason);
                    record.change_operation(id, now, |operation| {
                        match operation.phase <= Phase::Stopping || operation.coordinator == self.me() {
                            true => operation.roll_back(&format!("{}: {reason}", self.me())),
                            false => report(operation, Progress::Failed(reason.clone())),
                        }
                    });
                    Ok(())
                };
                self.write(work.cancel, fail).await.map(drop)
            }
            Step::RollBack(reason) => change(&|operation| operation.roll_back(reason)).await,
            Step::Advance(phase) => {
                self.advance(loaded.operation()?, *phase, work, |operation| operation.assessment.page_format = None).await
            }
            Step::CatchUp => self.follow_checkpoint(loaded.operation()?, work).await,
            Step::Undo => self.undo(loaded, work).await,
            Step::ResetStore => self.reset_store(loaded, work).await,
            Step::Adopt => self.adopt(loaded, work).await,
            Step::Park => {
                self.suspend(work.cancel).await?;
                self.drain().await;
                self.stop_postgres(StopHook::Run, work.cancel).await?;
                self.disk.park().await
            }
            Step::Discard => Ok(self.engine.postgres.remove_data_directory().await?),
            Step::Supersede => self.disk.supersede(loaded.cutover()?.id).await,
            Step::RemoveSuperseded => self.disk.remove_superseded().await,
            Step::SetAside => self.disk.set_aside(loaded.cutover()?.id).await,
            Step::AdmitStandbys => {
                // A completed cycle has created the members' slots.
                let has_cycled = |snapshot: &Snapshot| snapshot.task.is_none() && snapshot.last_wal_lsn.is_some();
                self.run_cycles_until(work.cancel, has_cycled).await?;
                let note = if loaded.operation()?.request.goes_back() { self.disk.disable_subscriptions().await } else { None };
                self.advance(loaded.operation()?, Phase::Finishing, work, |operation| note.iter().for_each(|note| operation.note(note)))
                    .await
            }
            Step::Release => {
                self.await_synchronous_standby(loaded, work.cancel).await?;
                self.hold.set(None);
                let held_ms = session.held_since.take().and_then(|since| u64::try_from(since.elapsed().as_millis()).ok());
                change(&|operation| operation.held_ms = held_ms).await
            }
            Step::Analyze => {
                let major = loaded.record.cutover.as_ref().map_or(0, |cutover| cutover.data.major);
                let note = until_cancelled(work.cancel, self.disk.analyze(major)).await?;
                self.advance(loaded.operation()?, Phase::Done, work, |operation| note.iter().for_each(|note| operation.note(note))).await
            }
            Step::CleanUp => self.disk.clean_up().await,
            Step::Finish => change(&|operation| report(operation, Progress::Finished)).await,
        }
    }

    /// Makes the routers hold or redirect this server's clients.
    pub(super) async fn drain(&self) {
        self.hold.set(self.engine.routers.drain(&*self.engine.postgres, &self.config()).await);
    }

    /// Stops PostgreSQL, and returns notes for the operator. The engine must be [suspended](Self::suspend).
    pub(super) async fn stop_postgres(&self, hook: StopHook, cancel: &Cancel) -> Result<Vec<String>> {
        ensure!(!cancel.is_cancelled(), "cancelled");
        let executor = self.engine.executor.borrow().clone().context("the HA loop is not suspended")?;
        let mut running = executor.begin(Order { hook, ..Cause::Operation.into() });
        let mut notes = Vec::new();
        let stop = async {
            loop {
                match running.next().await {
                    step_down::Progress::Request(step_down::Request::Note(note)) => {
                        self.engine.note(Record::new(Rule::Effect, note.clone()));
                        notes.push(note);
                    }
                    // The HA loop decides what happens to the lease, based on the state in the gate.
                    step_down::Progress::Request(_) => {}
                    step_down::Progress::Ended(outcome) => break outcome.state,
                }
            }
        };
        let state = checkpoint::reporting(&*self.engine.postgres, |text| self.disk.set_progress(format!("stopping: {text}")), stop).await;
        ensure!(state.has_stopped(), "PostgreSQL could not be stopped");
        self.update_gate(|gate| gate.stopped = Some(state));
        Ok(notes)
    }

    async fn undo(&self, loaded: &Loaded, work: Work<'_>) -> Result<()> {
        let stage = self.disk.ledger().stage.unwrap_or_default();
        if !stage.moves.is_empty() {
            // A stale read must not undo what has been committed. Only a write proves that the store has lost the operation.
            if loaded.record.operation.as_ref().is_none_or(|operation| operation.id < stage.id) {
                ensure!(self.store(loaded).await?, "the record has changed");
            }
            self.suspend(work.cancel).await?;
        }
        self.undo_files(loaded, work).await
    }

    /// Restores the old data. If another program has written to it, this node stays stopped, and a standby takes over with its own copy.
    pub(super) async fn undo_files(&self, loaded: &Loaded, work: Work<'_>) -> Result<()> {
        self.disk.kill_leftovers().await?;
        if let Some(changes) = self.disk.changed_tables().await? {
            let me = self.me();
            let remedy = if loaded.record.operation.as_ref().is_none_or(|operation| plan::has_successor(operation, &loaded.view)) {
                self.disk.park().await?;
                format!("{me} stays stopped, and a standby takes over with its own copy; run `quoratectl reinit` for {me}")
            } else {
                "no standby can take over, so verify them with `pg_amcheck --heapallindexed`, and restore a backup if that fails".to_owned()
            };
            let problem = format!("the data of {me} may be damaged, because {changes}; {remedy}");
            tracing::error!("{problem}");
            let id = self.disk.ledger().stage.map_or(0, |stage| stage.id);
            self.update(id, work.cancel, |operation| operation.assessment.problems = vec![problem.clone()]).await?;
        }
        self.disk.undo(loaded.view.initialize.as_deref(), work).await
    }

    /// Rewrites the keys that describe the former data. The dynamic configuration is left unchanged.
    async fn reset_store(&self, loaded: &Loaded, work: Work<'_>) -> Result<()> {
        let (operation, cutover) = (loaded.operation()?, loaded.cutover()?);
        let mut note = None;
        if operation.request.goes_back() {
            self.disk.remove_slots().await?;
            let failure = self.disk.run_hook(cutover.former_major, cutover.data.major, work).await.err();
            note = failure.map(|error| format!("switch the archive back manually: {error:#}"));
        }
        let (dcs, view, timeline) = (&self.engine.dcs, &loaded.view, Timeline(cutover.data.timeline));
        let history = self.engine.postgres.history_file(timeline).await.map_or(json!([]), |(lines, written)| {
            let written = dcs_core::model::ScheduledTime::from(&written).to_string();
            history::rebuild(&lines, &written, view.history.as_ref(), timeline, &operation.coordinator, self.config().max_timelines_history)
        });
        let slots = self.logical_slots_after(loaded).await?;
        let retain_slots = plan::retained_slots(view, cutover);
        let status = Status { last_lsn: Lsn(cutover.data.checkpoint), slots, retain_slots };
        // The next writes are unconditional, so they must not follow a stale read.
        ensure!(self.store(loaded).await?, "the record has changed");
        let deadline = self.deadline();
        dcs.initialize(InitializeWrite::Overwrite, &cutover.data.system_id, deadline).await?;
        dcs.set_history(&history, deadline).await?;
        dcs.write_status(&status, false, deadline).await?;
        if !view.sync.is_empty() {
            let sync = plan::sync_after(&view.sync.record, &operation.coordinator, cutover);
            ensure!(dcs.set_sync(&sync, view.sync.revision.as_ref(), deadline).await?.is_applied(), "/sync has changed");
        }
        self.advance(operation, Phase::Starting, work, |operation| note.iter().for_each(|note| operation.note(note))).await
    }

    /// Returns the positions of the permanent logical slots in the new data. Position 0 marks a lost slot, which is not recreated.
    /// After a return to earlier data, all slots are lost, because their consumers are ahead of them.
    async fn logical_slots_after(&self, loaded: &Loaded) -> Result<Option<BTreeMap<String, Lsn>>> {
        let names: Vec<String> = published_logical_slots(&loaded.view, &self.config()).cloned().collect();
        let kept = if loaded.operation()?.request.is_upgrade() { self.disk.present_slots(names.clone()).await } else { Vec::new() };
        let start = Lsn(loaded.cutover()?.data.checkpoint);
        let position = |name: &String| (name.clone(), if kept.contains(name) { start } else { Lsn::ZERO });
        Ok((!names.is_empty()).then(|| names.iter().map(position).collect()))
    }

    async fn adopt(&self, loaded: &Loaded, work: Work<'_>) -> Result<()> {
        self.suspend(work.cancel).await?;
        let cutover = loaded.record.cutover_after(self.disk.ledger().applied);
        self.disk.adopt(cutover, work).await?;
        self.update_gate(|gate| (gate.has_new_data, gate.reinitialize) = (true, false));
        self.publish_ledger();
        if cutover.is_some_and(|cutover| cutover.fates.get(self.me()) == Some(&Fate::Installed)) {
            let has_joined = |snapshot: &Snapshot| {
                let server = snapshot.server.as_ref().filter(|server| server.state == ServerState::Running && snapshot.task.is_none());
                server.is_some_and(|server| !matches!(&server.monitor, Monitor::Standby(standby) if !standby.is_streaming()))
            };
            self.run_cycles_until(work.cancel, has_joined).await?;
        }
        Ok(())
    }

    /// Triggers HA cycles until `is_ready` accepts the engine's snapshot, for at most [`REJOIN_TIMEOUT`].
    async fn run_cycles_until(&self, cancel: &Cancel, is_ready: impl Fn(&Snapshot) -> bool + Sync) -> Result<()> {
        let (deadline, mut snapshots) = (Deadline::after(REJOIN_TIMEOUT), self.engine.subscribe());
        while !is_ready(&self.engine.snapshot()) && !deadline.has_passed() {
            let ready = async { snapshots.wait_for(|snapshot| is_ready(snapshot)).await.is_ok() };
            if until_cancelled(cancel, tokio::time::timeout(CYCLE_INTERVAL, ready)).await?.is_err() && self.engine.snapshot().task.is_none()
            {
                self.engine.wake();
            }
        }
        Ok(())
    }

    /// Waits for a synchronous standby, so that commits after the cutover are as durable as those before it.
    async fn await_synchronous_standby(&self, loaded: &Loaded, cancel: &Cancel) -> Result<()> {
        let is_linked = |name: &str| loaded.operation().is_ok_and(|operation| operation.members.get(name) == Some(&Progress::Linked));
        let is_expected = loaded.view.members.iter().any(|member| is_linked(member.name.as_str()) && !member.record.tags.nosync());
        let deadline = Deadline::after(REJOIN_TIMEOUT);
        while is_expected && self.config().synchronous_mode != SyncMode::Off && !deadline.has_passed() {
            let senders = self.engine.postgres.synchronous_replication(deadline).await.map(|sample| sample.walsenders).unwrap_or_default();
            if senders.iter().any(|sender| sender.sync >= SyncWord::Quorum) {
                break;
            }
            if !senders.is_empty() {
                self.engine.wake();
            }
            until_cancelled(cancel, sleep(CYCLE_INTERVAL / 2)).await?;
        }
        Ok(())
    }
}
