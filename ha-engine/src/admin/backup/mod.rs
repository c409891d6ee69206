//! The task that takes the cluster's backups on the primary.
//!
//! The primary claims each backup in the operation record by compare-and-set, and records its end there. The command runs concurrently with
//! the HA loop, and is killed when this node stops being the primary. The next primary finds that the backup is still due, and repeats it.

mod command;
mod due;
mod inherited;
pub(super) mod kind;
mod readings;
mod recovery_bootstrap;
mod rehearsal_schedule;
mod upkeep;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use dcs_core::model::ClusterView;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tokio::time::sleep;

use self::due::Facts;
pub(super) use self::readings::Readings;
pub use self::recovery_bootstrap::RecoveryState;
use super::repository::catalogue::report::RepositoryReport;
use super::repository::port::Tool;
use super::{Loaded, Operator, Refusal, until_cancelled};
use crate::decide::journal;
use crate::decide::journal::Rule;
use crate::settings::value::bool_word;
use crate::settings::{BackupPolicy, Repository, SyncMode};
use crate::types::backup::{Backup, BackupReason, Backups, FinishedBackup, Subject};
use crate::types::operation::{Phase, Record};

/// The delay after an error from the store or the server.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The maximum sleep while waiting for a due time. Timers do not follow changes of the wall clock.
const MAX_WAIT: Duration = Duration::from_secs(60);

/// The minimum I/O per `PERIOD` for a backup to continue past the default timeout. A backup that only polls stays below it.
const MIN_BYTES_PER_PERIOD: u64 = 256 << 20;
const PERIOD: Duration = Duration::from_secs(60 * 60);

const NO_COMMAND: &str = "the primary's file has neither `quorate.backup` nor `quorate.backup_command`; set one on every node, or run `quorate init --backup-repo`";

/// The state of the cluster's backups, as seen by one agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
#[non_exhaustive]
#[doc(hidden)]
pub struct BackupStatus {
    #[serde(flatten)]
    pub backups: Backups,
    /// Whether this node has a repository or a backup command.
    pub has_command: bool,
    pub has_schedule: bool,
    /// Whether this node has `quorate.recovery`.
    pub has_recovery: bool,
    /// The reason for the overdue backup, and the Unix time in milliseconds at which it became due.
    pub overdue: Option<(BackupReason, i64)>,
    /// Whether this node is the primary, and has claimed the running backup.
    pub is_running_here: bool,
    /// The last line of output of the backup that runs on this node.
    pub progress: Option<String>,
    /// The report from this node's last read of its repository, or the error from that read.
    #[serde(skip)]
    pub repository: Option<Result<RepositoryReport, String>>,
    /// The retention in days from this node's own pgBackRest options, if it is longer than the cluster's.
    #[serde(skip)]
    pub longer_own_retention: Option<u32>,
}

impl BackupStatus {
    /// Whether the agents are configured to take backups.
    pub fn is_configured(&self) -> bool {
        self.has_command || self.has_schedule
    }
}

/// A backup whose command has ended.
struct EndedBackup {
    claim: Backup,
    at: Timestamp,
    outcome: Result<FinishedBackup, String>,
}

impl Operator {
    /// Returns the status of the backups, from the record as the engine last loaded it.
    #[doc(hidden)]
    pub fn backup_status(&self) -> BackupStatus {
        let record = self.engine.gate.borrow().record.clone();
        self.status_of(record, &self.engine.last_view().unwrap_or_default())
    }

    /// Returns the status of the backups, from a fresh read of the store.
    #[doc(hidden)]
    pub async fn load_backup_status(&self) -> Result<BackupStatus, Refusal> {
        let Loaded { view, record, .. } = self.load().await?;
        Ok(self.status_of(record, &view))
    }

    /// Requests a backup from the primary. Returns the ID to pass to [`Backups::result_of`].
    #[doc(hidden)]
    pub async fn request_backup(&self) -> Result<u64, Refusal> {
        if self.config().standby_cluster.is_some() {
            return Err(Refusal::Invalid("this is a standby cluster; back up its source".to_owned()));
        }
        if self.engine.primary_lease().is_some() && !self.host.settings().takes_backups() {
            return Err(Refusal::Invalid(NO_COMMAND.to_owned()));
        }
        let stop = self.stop.token();
        let request = self.write(&stop, |loaded| {
            loaded.record.backups.request();
            Ok(())
        });
        let backups = self.deadline().bound("the store", request).await.map_err(anyhow::Error::from)??.record.backups;
        let id = backups.requested.unwrap_or_default();
        self.publish_backups(backups);
        Ok(id)
    }

    fn status_of(&self, record: Record, view: &ClusterView) -> BackupStatus {
        let config = self.config();
        let policy = config.backups();
        let schedule = policy.all_schedules();
        let subject = self.subject(&record, view);
        let facts = Facts { backups: &record.backups, schedule: schedule.as_ref(), subject: &subject, now: self.engine.clock.wall() };
        let overdue = facts.overdue().filter(|_| config.standby_cluster.is_none());
        let is_own = record.backups.running.as_ref().is_some_and(|running| running.member == self.me());
        let settings = self.host.settings();
        let own_retention = settings.repository.as_ref().and_then(Repository::own_retention);
        BackupStatus {
            has_command: settings.takes_backups(),
            has_recovery: settings.recovery.is_some(),
            has_schedule: schedule.is_some(),
            overdue: overdue.map(|due| (due.reason, due.at.as_millisecond())),
            is_running_here: is_own && self.engine.primary_lease().is_some(),
            progress: self.backups.backup_progress(),
            backups: record.backups,
            repository: self.reading().map(|reading| reading.result.clone()),
            longer_own_retention: own_retention.filter(|own| policy.retention_days.is_some_and(|days| days < *own)),
        }
    }

    /// Takes backups whenever this node is the primary, until [`Operator::stop`].
    pub(super) async fn run_backups(&self, node: &dyn Tool) {
        let work = async {
            // A killed agent may have left its command running.
            if self.host.settings().takes_backups() {
                log(node.end_backup().await);
            }
            // An unrecorded result is kept across a demotion, because this node may lead again before another has repeated the backup.
            let mut unrecorded = None;
            while self.engine.until_primary().await.is_ok() {
                let as_primary = async { tokio::join!(self.follow_schedule(node, &mut unrecorded), self.save_configurations(node)) };
                let _ = self.engine.while_primary(as_primary).await;
                node.clear_backup_progress();
            }
        };
        let _ = until_cancelled(&self.stop.token(), work).await;
    }

    async fn follow_schedule(&self, node: &dyn Tool, unrecorded: &mut Option<EndedBackup>) {
        let mut cycles = self.engine.subscribe();
        let mut handled = None;
        loop {
            cycles.mark_unchanged();
            // Until its end is recorded, a finished backup would appear to be still needed.
            if unrecorded.is_none() {
                self.maintain_repository(&mut handled).await;
            }
            let Some(wait) = log(self.take_due_backup(node, unrecorded).await) else {
                sleep(RETRY_DELAY).await;
                continue;
            };
            tokio::select! {
                biased;
                Ok(()) = cycles.changed() => {}
                () = sleep(wait) => {}
            }
        }
    }

    /// Takes a backup if one is due. Returns how long the caller may sleep, unless the record changes.
    async fn take_due_backup(&self, node: &dyn Tool, unrecorded: &mut Option<EndedBackup>) -> Result<Duration> {
        self.record_end(unrecorded).await?;
        let policy = self.config().backups();
        let now = self.engine.clock.wall();
        // The engine's copy of the record saves a read of the store in each cycle.
        let known = self.engine.gate.borrow().record.clone();
        let due = self.next_backup(&known, &self.engine.last_view().unwrap_or_default(), &policy, now);
        let is_due = due.is_some_and(|due| due.at <= now);
        if !is_due && known.backups.running.is_none() {
            self.start_due_rehearsal(&policy, now).await?;
            return Ok(due.map_or(MAX_WAIT, |due| due.at.duration_since(now).unsigned_abs().min(MAX_WAIT)));
        }
        if known.backups.requested.is_none() && self.awaits_archiving(node).await? {
            return Ok(MAX_WAIT);
        }
        if known.backups.requested.is_none() && self.awaits_first_checkpoint() {
            return Ok(RETRY_DELAY);
        }
        let Some(backup) = self.claim(&policy).await? else { return Ok(MAX_WAIT) };

        self.report_backup(format!("starting {}", backup.reason), false);
        let outcome = self.run_command(node, &backup, &policy).await.map_err(|error| format!("{error:#}"));
        match &outcome {
            Ok(FinishedBackup { damage: None, .. }) => self.report_backup(format!("{} has succeeded", backup.reason), false),
            Ok(FinishedBackup { damage: Some(damage), .. }) => {
                self.report_backup(format!("{} has ended, and {damage}", backup.reason), true)
            }
            Err(error) => self.report_backup(format!("{} has failed: {error}", backup.reason), true),
        }
        *unrecorded = Some(EndedBackup { claim: backup, at: self.engine.clock.wall(), outcome });
        self.record_end(unrecorded).await?;
        Ok(Duration::ZERO)
    }

    /// Writes the result in `unrecorded` to the store, and clears it only after the write has succeeded.
    async fn record_end(&self, unrecorded: &mut Option<EndedBackup>) -> Result<()> {
        let Some(EndedBackup { claim, at, outcome }) = unrecorded.as_ref() else { return Ok(()) };
        let finish = |loaded: &mut Loaded| {
            if let Some(running) = loaded.record.backups.running.as_mut().filter(|running| *running == claim) {
                let taken = outcome.clone().unwrap_or_default();
                running.label = taken.label;
                running.damage = taken.damage;
                loaded.record.backups.finish(claim.id, *at, outcome.clone().err());
            }
            Ok(())
        };
        self.publish_backups(self.write(&self.stop.token(), finish).await?.record.backups);
        *unrecorded = None;
        Ok(())
    }

    fn next_backup(&self, record: &Record, view: &ClusterView, policy: &BackupPolicy, now: Timestamp) -> Option<due::Due> {
        let schedule = policy.all_schedules();
        let is_wanted = schedule.is_some() || record.backups.requested.is_some() || self.host.settings().takes_backups();
        // A new backup could expire the one that a restore reads, and a cutover would interrupt it. Backups take priority over rehearsals.
        let is_operation_working =
            record.active().is_some_and(|operation| operation.phase != Phase::Ready && !operation.request.is_rehearsal());
        // A new cluster writes its system identifier only after it has acquired the lock.
        if !is_wanted || is_operation_working || view.system_id().is_none() {
            return None;
        }
        let subject = self.subject(record, view);
        Facts { backups: &record.backups, schedule: schedule.as_ref(), subject: &subject, now }.next()
    }

    /// Whether a backup must wait for the checkpoint after a promotion. A backup requests an immediate checkpoint, which would keep the new
    /// primary from loading its list of synchronous standbys.
    fn awaits_first_checkpoint(&self) -> bool {
        let view = self.engine.last_view().unwrap_or_default();
        let is_pending = view.member(&self.engine.me).is_some_and(|member| member.record.checkpoint_after_promote == Some(false));
        is_pending && self.config().synchronous_mode != SyncMode::Off
    }

    /// Whether archiving is configured but needs a restart to take effect. This previews the latest settings, because after a reload the
    /// backup command becomes visible before the engine has applied the new `archive_mode`.
    async fn awaits_archiving(&self, node: &dyn Tool) -> Result<bool> {
        let applied = Arc::clone(&self.engine.snapshot().settings);
        let latest = self.host.preview(&applied.global.document).unwrap_or(applied);
        let is_configured = latest.postgresql.parameters.get("archive_mode").is_some_and(|mode| bool_word(mode) != Some(false));
        Ok(is_configured && node.is_archiving_off().await?)
    }

    /// Records the start of the backup that is due according to the store, and returns that backup.
    async fn claim(&self, policy: &BackupPolicy) -> Result<Option<Backup>> {
        let mut loaded = self.load().await?;
        if loaded.view.leader_name() != Some(&self.engine.me) {
            return Ok(None);
        }
        let now = self.engine.clock.wall();
        let before = loaded.record.backups.clone();
        due::close_interrupted(&mut loaded.record.backups, now);
        if let Some(due) = self.next_backup(&loaded.record, &loaded.view, policy, now).filter(|due| due.at <= now) {
            let subject = self.subject(&loaded.record, &loaded.view);
            due::start(&mut loaded.record.backups, self.me(), due.reason, subject, now);
        }
        if loaded.record.backups == before || !self.store(&loaded).await? {
            return Ok(None);
        }
        let claimed = loaded.record.backups.running.clone();
        self.publish_backups(loaded.record.backups);
        Ok(claimed)
    }

    async fn run_command(&self, node: &dyn Tool, claim: &Backup, policy: &BackupPolicy) -> Result<FinishedBackup> {
        let is_first = self.engine.gate.borrow().record.backups.last_success.is_none();
        let back_up = async {
            match (self.host.settings().backup_command, self.repository()) {
                (Some(command), _) => node.back_up(&command, is_first).await.map(|()| FinishedBackup::default()),
                (None, Some(repository)) => self.back_up_to(&repository, claim, policy).await,
                (None, None) => Err(anyhow!(NO_COMMAND)),
            }
        };
        let outcome = tokio::select! {
            biased;
            outcome = back_up => outcome,
            () = until_timeout(policy, || node.bytes_moved_by_backup()) => {
                Err(anyhow!("it was killed after `quorate.backup_timeout`, which is {} s", policy.timeout.as_secs()))
            }
        };
        node.clear_backup_progress();
        // The user's own command may also write to the repository, where pgBackRest expires nothing by itself.
        if outcome.is_ok() {
            self.readings.is_expiry_due.store(true, std::sync::atomic::Ordering::Relaxed);
        }
        outcome
    }

    /// Writes each new dynamic configuration to the WAL, so that a recovery also finds the changes since the last backup.
    async fn save_configurations(&self, node: &dyn Tool) {
        let mut cycles = self.engine.subscribe();
        let mut saved: Option<Map<String, Value>> = None;
        loop {
            let settings = Arc::clone(&cycles.borrow_and_update().settings);
            let document = &settings.global.document;
            if saved.as_ref() != Some(document) && self.host.settings().takes_backups() {
                if log(node.save_configuration(document).await).is_none() {
                    sleep(RETRY_DELAY).await;
                    continue;
                }
                saved = Some(document.clone());
            }
            if cycles.changed().await.is_err() {
                return;
            }
        }
    }

    fn subject(&self, record: &Record, view: &ClusterView) -> Subject {
        Subject {
            system_id: view.system_id().map(|id| id.to_string()),
            cutover: record.cutover.as_ref().map(|cutover| cutover.id),
            gap_end: self.engine.wal_status().archive_gap.as_ref().map(|gap| gap.end.0),
        }
    }

    /// Updates the engine's copy of the record, and triggers a cycle.
    fn publish_backups(&self, backups: Backups) {
        self.update_gate(|gate| gate.record.backups = backups);
    }

    fn report_backup(&self, message: String, is_failure: bool) {
        if is_failure {
            tracing::error!("{message}");
        } else {
            tracing::info!("{message}");
        }
        self.engine.note(journal::Record::new(Rule::Effect, message).fact("code", "backup"));
    }
}

/// Completes when a backup that starts at the time of the call must be killed.
async fn until_timeout<F: Future<Output = u64>>(policy: &BackupPolicy, bytes_moved: impl Fn() -> F) {
    if policy.is_timeout_set {
        return sleep(policy.timeout).await;
    }
    sleep(policy.timeout.saturating_sub(PERIOD)).await;
    loop {
        let before = bytes_moved().await;
        sleep(PERIOD).await;
        if bytes_moved().await.abs_diff(before) < MIN_BYTES_PER_PERIOD {
            return;
        }
    }
}

fn log<T>(outcome: Result<T>) -> Option<T> {
    outcome.inspect_err(|error| tracing::warn!("backup: {error:#}")).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn progress_extends_only_the_default_timeout() {
        for (timeout, working_hours, killed_after) in [(json!(null), 1, 24), (json!(null), 40, 41), (json!("24h"), 40, 24)] {
            let policy = BackupPolicy::read(json!({"quorate": {"backup_timeout": timeout}}).as_object().unwrap()).0;
            let began = Instant::now();
            let hours = || began.elapsed().as_secs() / 3600;
            until_timeout(&policy, || std::future::ready((hours().min(working_hours) << 30) + hours())).await;
            assert_eq!(hours(), killed_after, "{timeout} {working_hours}");
        }
    }
}
