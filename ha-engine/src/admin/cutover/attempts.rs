//! The steps before the commit. If the coordinator fails, the operation is rolled back. A standby that fails in a late phase is cloned.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use tokio::time::Instant;

use super::catch_up::{Limit, STANDBY_TIMEOUT};
use super::next::Attempt;
use super::runner::Session;
use super::{plan, transfer};
use crate::admin::disk::Work;
use crate::admin::{Loaded, Operator, until_cancelled};
use crate::cancel::Cancel;
use crate::types::operation::request::Request;
use crate::types::operation::{CatchUp, Operation, Phase, Progress, Restored};
use crate::types::server::StopHook;

/// The lowest expected rate, in bytes per second, at which a standby verifies and syncs the new files. It reports no progress meanwhile.
const MIN_LINK_RATE: u64 = 5 << 20;

impl Operator {
    pub(super) async fn attempt(&self, attempt: Attempt, session: &mut Session, loaded: &Loaded, work: Work<'_>) -> Result<()> {
        let operation = loaded.operation()?;
        match attempt {
            Attempt::Prepare => self.prepare(loaded, work).await,
            Attempt::Begin => self.begin(operation, work).await,
            Attempt::Drain => {
                if let Err(stalled) = self.flush_buffers(work.cancel).await? {
                    tracing::warn!("cluster operation: {stalled}");
                }
                self.suspend(work.cancel).await?;
                self.drain().await;
                self.report(operation, Progress::Drained, work).await
            }
            Attempt::StopPrimary => self.stop_primary(session, operation, work).await,
            Attempt::StopStandby => self.stop_standby(session, operation, work).await,
            Attempt::Convert => {
                self.suspend(work.cancel).await?;
                let shutdown = operation.shutdown.as_ref().context("the record has no shutdown position")?;
                let converted = self.disk.convert(shutdown, work.cancel).await?;
                let publish = |operation: &mut Operation| {
                    operation.bundle = Some(converted.bundle.clone());
                    converted.notes.iter().for_each(|note| operation.note(note));
                };
                self.advance(operation, Phase::Installing, work, publish).await
            }
            Attempt::Link => {
                let (Request::Upgrade { to, .. }, Some(shutdown), Some(bundle)) =
                    (&operation.request, &operation.shutdown, &operation.bundle)
                else {
                    bail!("the record has no files");
                };
                self.suspend(work.cancel).await?;
                self.fetch(loaded, &session.token, bundle, work.cancel).await?;
                self.disk.link(shutdown, *to, bundle.clone(), work).await?;
                self.disk.install().await?;
                self.report(operation, Progress::Linked, work).await
            }
            Attempt::Install => {
                self.suspend(work.cancel).await?;
                self.disk.install().await?;
                match (&operation.request, &operation.shutdown) {
                    (Request::Upgrade { to, .. }, Some(shutdown)) => self.disk.switch_archive(shutdown.major, *to, work).await,
                    _ => Ok(()),
                }
            }
            Attempt::Commit => self.commit(session, operation, work).await,
        }
    }

    async fn report(&self, operation: &Operation, progress: Progress, work: Work<'_>) -> Result<()> {
        let report = |operation: &mut Operation| drop(operation.members.insert(self.me().to_owned(), progress.clone()));
        self.update(operation.id, work.cancel, report).await.map(drop)
    }

    async fn prepare(&self, loaded: &Loaded, work: Work<'_>) -> Result<()> {
        let operation = loaded.operation()?;
        let mut found = self.assess_node(operation, loaded, work).await;
        if found.problems.is_empty() {
            match &operation.request {
                Request::Restore { target } if self.me() == operation.coordinator => {
                    let later = target.instant().and_then(|time| loaded.record.cutover.as_ref()?.restore_after(time.as_millisecond()));
                    found.notes.extend(self.disk.restore(operation.id, target, later, work).await?);
                }
                Request::Rehearse {} => found.notes.extend(self.disk.rehearse_restore(operation.id, work).await?),
                _ => self.disk.begin(operation.id).await?,
            }
        }
        ensure!(found.problems.is_empty(), "{}", found.problems.join("; and "));
        let keeps_former_data = match operation.request {
            Request::Restore { .. } => true,
            Request::GoBack {} => self.me() != operation.coordinator,
            Request::Upgrade { .. } | Request::Rehearse {} => false,
        };
        if keeps_former_data {
            let former = self.disk.former_data_path(operation.id).await;
            found.notes.push(format!("{} keeps its former data in {} until you remove them", self.me(), former.display()));
        }
        let report = |operation: &mut Operation| {
            operation.assessment.add(self.me(), found.clone());
            operation.members.insert(self.me().to_owned(), Progress::Prepared);
            if self.me() != operation.coordinator {
                operation.catch_up.finished.insert(self.me().to_owned(), 0);
            }
            // At this point, a problem can only come from the comparison with another member.
            if let Some(problem) = operation.assessment.problems.pop() {
                operation.roll_back(&problem);
            }
        };
        self.update(operation.id, work.cancel, report).await.map(drop)
    }

    /// Does the work that needs no outage, and repeats the checks, because the confirmation may have come long after them.
    async fn begin(&self, operation: &Operation, work: Work<'_>) -> Result<()> {
        if let Request::Upgrade { to, .. } = operation.request {
            self.disk.prepare_conversion(operation.id, to, work).await?;
        }
        // Check before the long wait as well as after it, so that a refusal comes early.
        self.check_again(operation).await?;
        self.catch_up(operation, work).await?;
        let has_unlogged_tables = until_cancelled(work.cancel, self.disk.has_unlogged_tables()).await?;
        let timeline = self.engine.postgres.control_data(self.deadline()).await?.checkpoint_timeline.filter(|_| has_unlogged_tables);
        self.check_again(operation).await?;
        let publish = |operation: &mut Operation| {
            operation.unlogged_timeline = timeline.map(|timeline| timeline.0);
            operation.catch_up = CatchUp::default();
        };
        self.advance(operation, Phase::Stopping, work, publish).await
    }

    async fn check_again(&self, operation: &Operation) -> Result<()> {
        let loaded = self.load().await?;
        let outdated = plan::outdated(operation, &self.plan(&operation.request, &loaded));
        outdated.or(self.probe_all(operation, &loaded).await.pop()).map_or(Ok(()), |reason| Err(anyhow!(reason)))
    }

    async fn stop_primary(&self, session: &mut Session, operation: &Operation, work: Work<'_>) -> Result<()> {
        self.suspend(work.cancel).await?;
        let limit = Limit::WithoutProgress(STANDBY_TIMEOUT + self.config().drain().drain_timeout);
        let has_drained = |stored: &Operation, name: &str| stored.members.get(name) != Some(&Progress::Prepared);
        if let Some(late) = self.await_standbys(limit, work, has_drained).await?.first() {
            bail!("the agent of {late} does not respond");
        }
        self.flush_buffers(work.cancel).await??;
        ensure!(self.engine.primary_lease().is_some(), "it is no longer the primary");
        self.drain().await;
        session.held_since = Some(Instant::now());
        let has_run_hook = self.disk.await_consumers(work.cancel).await?;
        // A shutdown that has begun must be completed.
        let (hook, cancel) = if has_run_hook { (StopHook::Skip, &Cancel::never()) } else { (StopHook::Run, work.cancel) };
        let notes = self.stop_postgres(hook, cancel).await?;
        let shutdown = self.disk.stopped_at(work).await?;
        if !operation.request.is_upgrade() {
            session.final_record = self.disk.final_record().await;
        }
        let next = if operation.request.is_upgrade() { Phase::Converting } else { Phase::Installing };
        let publish = |operation: &mut Operation| {
            operation.shutdown = Some(shutdown.clone());
            notes.iter().for_each(|note| operation.note(note));
        };
        self.advance(operation, next, work, publish).await
    }

    async fn stop_standby(&self, session: &mut Session, operation: &Operation, work: Work<'_>) -> Result<()> {
        self.suspend(work.cancel).await?;
        // The previous agent process may have begun to link.
        if self.disk.ledger().forbids_start() {
            self.disk.undo(None, work).await?;
        }
        self.disk.begin(operation.id).await?;
        let shutdown = operation.shutdown.as_ref().filter(|_| operation.request.is_upgrade());
        if let Some(shutdown) = shutdown {
            self.disk.await_replay(shutdown, work.cancel).await;
        }
        self.stop_postgres(StopHook::Run, work.cancel).await?;
        if let Some(shutdown) = shutdown
            && let Err(error) = self.disk.verify_stop(shutdown, work).await
        {
            return self.report(operation, Progress::Behind(format!("{error:#}")), work).await;
        }
        session.token = transfer::new_token()?;
        self.report(operation, Progress::Stopped(transfer::hash(&session.token)?), work).await
    }

    async fn commit(&self, session: &Session, operation: &Operation, work: Work<'_>) -> Result<()> {
        let data = self.disk.stopped_at(work).await?;
        if let Some(shutdown) = &operation.shutdown {
            let is_distinct = data.system_id != shutdown.system_id || data.timeline > shutdown.timeline;
            ensure!(is_distinct, "the cluster has begun timeline {} since the restore", shutdown.timeline);
            if let Some(changes) = self.disk.changed_tables().await? {
                bail!(changes);
            }
            let is_done = |stored: &Operation, name: &str| match stored.members.get(name) {
                Some(Progress::Stopped(_)) => !stored.links(name),
                Some(other) => *other == Progress::Linked || other.failure().is_some(),
                None => true,
            };
            let limit = match &operation.bundle {
                Some(bundle) => Limit::WithoutProgress(STANDBY_TIMEOUT + Duration::from_secs(bundle.bytes / MIN_LINK_RATE)),
                // After a restore every standby is cloned anyway, so waiting for its shutdown does not justify a longer outage.
                None => Limit::Total(STANDBY_TIMEOUT),
            };
            self.await_standbys(limit, work, is_done).await?;
        } else {
            self.check_again(operation).await?;
        }
        let switch = self.disk.switch_points(data.timeline).await.and_then(|mut points| points.pop());
        let commit = |Loaded { view, record, .. }: &mut Loaded| {
            let Some(stored) = record.operation.as_mut().filter(|stored| (stored.id, stored.phase) == (operation.id, operation.phase))
            else {
                return Ok(());
            };
            let leads = view.leader_name() == Some(&self.engine.me) && self.engine.snapshot().is_leader(self.engine.clock.now());
            ensure!(leads || stored.request.goes_back(), "it has lost the leader lock");
            let former =
                stored.shutdown.as_ref().or(record.cutover.as_ref().map(|last| &last.data)).context("the record has no cutover")?;
            let mut cutover = plan::cutover(stored, &self.config(), former, &data).map_err(anyhow::Error::msg)?;
            if matches!(stored.request, Request::Restore { .. }) {
                let restored = Restored {
                    at_ms: self.engine.clock.wall().as_millisecond(),
                    former_timeline: former.timeline,
                    switch_lsn: switch.context("the new timeline has no history file")?,
                    former_end_lsn: session.final_record.map(|lsn| lsn.0),
                };
                cutover.restores = plan::restores_with(restored, record.cutover.as_ref());
            }
            record.cutover = Some(cutover);
            let cloned = stored.standbys().filter(|(name, progress)| stored.links(name) && **progress != Progress::Linked);
            let notes: Vec<_> = cloned.map(|(name, progress)| format!("{name} is cloned: {}", plan::why_unfinished(progress))).collect();
            notes.iter().for_each(|note| stored.note(note));
            // A restore has already listed the unlogged tables among its losses.
            let keeps_unlogged_tables = stored.request.is_upgrade() && stored.unlogged_timeline.is_some();
            stored.unlogged_timeline = keeps_unlogged_tables.then_some(data.timeline);
            stored.phase = Phase::Committed;
            Ok(())
        };
        self.write(work.cancel, commit).await.map(drop)
    }
}
