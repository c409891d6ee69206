//! SAF29 and LIV13: one backup for each due time. The schedule has one due time a minute.

use std::collections::BTreeSet;
use std::time::Duration;

use ha_engine::admin::{BackupReason, Backups as Stored, Operation};

use super::exemption::Exemption;
use super::{GUARD, Inner, RESUME_GRACE};
use crate::event::Event;
use crate::scenario::trigger::Transition;
use crate::{Name, WALL_EPOCH};

/// How long a due backup may take in a healthy cluster: a first checkpoint, the backoff after a failure, and the command.
pub(crate) const CATCH_UP: Duration = Duration::from_secs(240);

/// A run of the backup command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Run {
    node: Name,
    /// The due time that it serves, in minutes since the epoch. It is read from the node's clock when the backup is claimed.
    minute: i64,
    /// The ID of its claim.
    id: u64,
    /// The last upgrade or restore that has ended. Each needs a backup of its own, even one that was rolled back.
    operation: Option<u64>,
    /// Whether it replaces backups that no longer reach the end of the archive.
    is_repair: bool,
}

#[derive(Debug)]
struct Success {
    run: Run,
    is_recorded: bool,
    /// Its node stopped leading before the store showed it.
    is_interrupted: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Backups {
    running: BTreeSet<Name>,
    last_success: Option<Success>,
    /// The latest due time that a successful backup has served. After a jump of a clock, that is not the last backup's.
    latest_minute: i64,
}

impl Inner {
    fn stored_backups(&self) -> Stored {
        self.json("operation").and_then(|mut record| serde_json::from_value(record["backups"].take()).ok()).unwrap_or_default()
    }

    fn leads_as_primary(&self, node: Name) -> bool {
        let agent = self.checker.agents[node];
        agent.runs && !agent.ends && agent.view.lease_left > GUARD * 2 && self.servers[node].is_writable(self.now)
    }

    /// Checks the start of a backup command. Returns `None` if the store has no claim for it.
    pub(crate) fn begin_backup(&mut self, node: Name) -> Option<Run> {
        self.trace.note(self.now, node, "a backup begins");
        self.record(Event::BackupBegun(node));
        self.checker.backups.running.insert(node);
        let agent = self.checker.agents[node];
        let has_just_resumed = Exemption::Unfenced.when(self.now.saturating_sub(agent.since) <= RESUME_GRACE);
        let exemption = self.lock_waiver().or(self.stale_store()).or(has_just_resumed);
        if self.lock_owner().as_deref() != Some(node) && agent.failsafe_until <= self.now {
            self.report(exemption, format!("SAF29: {node} begins a backup without the lock"));
        }
        for other in self.checker.backups.running.clone().into_iter().filter(|other| *other != node) {
            let is_frozen = Exemption::Unfenced.when(!self.checker.agents[other].runs);
            self.report(exemption.or(is_frozen), format!("SAF29: {node} begins a backup while {other} runs one"));
        }
        let Some(claim) = self.stored_backups().running.filter(|claim| claim.member == node) else {
            self.report(exemption, format!("SAF29: {node} begins a backup that it has not claimed"));
            return None;
        };
        let operation = self.json("operation").and_then(|record| serde_json::from_value::<Operation>(record["operation"].clone()).ok());
        let operation = operation.filter(|operation| operation.phase.has_ended()).map(|operation| operation.id);
        let is_repair = matches!(claim.reason, BackupReason::ArchiveGap | BackupReason::Replacement);
        let run = Run { node, minute: claim.started().as_second() / 60, id: claim.id, operation, is_repair };
        let repeated =
            self.checker.backups.last_success.as_ref().filter(|last| (last.run.minute, last.run.operation) == (run.minute, operation));
        // A gap in the archive needs one more.
        if let Some(last) = repeated.filter(|last| !is_repair || last.run.is_repair) {
            let exemption = self.stale_store().or(Exemption::BackupUnrecorded.when(last.is_interrupted && !last.is_recorded));
            self.report(exemption, format!("SAF29: {node} begins a second backup for one due time"));
        }
        Some(run)
    }

    /// Notes the end of a backup command. `success` is its run, unless it has failed or was killed.
    pub(crate) fn end_backup(&mut self, node: Name, success: Option<Run>) {
        self.checker.backups.running.remove(node);
        self.trace.note(self.now, node, if success.is_some() { "the backup is complete" } else { "the backup is incomplete" });
        if let Some(run) = success {
            self.transition(Transition::BackedUp, node);
            self.checker.backups.latest_minute = self.checker.backups.latest_minute.max(run.minute);
            self.checker.backups.last_success = Some(Success { run, is_recorded: false, is_interrupted: false });
        }
    }

    /// Follows the last successful backup until the store shows it.
    pub(crate) fn follow_backups(&mut self) {
        let Some(mut last) = self.checker.backups.last_success.take_if(|last| !last.is_recorded) else { return };
        last.is_recorded = self.stored_backups().last_success.is_some_and(|stored| stored.id == last.run.id);
        last.is_interrupted |= !self.leads_as_primary(last.run.node);
        self.checker.backups.last_success = Some(last);
    }

    /// Whether a backup has served the last due time before `at`. A standby cluster takes none.
    pub(crate) fn has_backup_for(&self, at: Duration) -> bool {
        // The clocks of the machines drift by less than one percent.
        let due = (WALL_EPOCH + i64::try_from(at.mul_f64(0.99).as_secs()).unwrap_or(0)) / 60;
        self.is_standby_cluster() || self.checker.backups.latest_minute >= due
    }
}
