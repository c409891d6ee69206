//! The backups that the agent has chosen for a recovery, and the catalogue's information about their WAL.

use std::sync::Mutex;

use anyhow::{Result, bail};
use dcs_core::model::Lsn;

use crate::admin::repository::PgBackRest;
use crate::admin::repository::catalogue::branch::Branch;
use crate::admin::repository::catalogue::utc;
use crate::postgres::locked;
use crate::settings::CommandLine;
use crate::types::operation::request::RecoveryTarget;

/// The number of segments at the end of the archive that are searched for a record with a timestamp.
const LAST_SEGMENTS: usize = 16;

/// The source of a recovery's backup.
#[derive(Debug)]
pub(in crate::admin) enum Source<'a> {
    /// A user-defined command chooses and restores the backup.
    Method(&'a CommandLine),
    Catalogue(Box<Choice>),
}

/// The error for a target that the repository does not reach. A retry can succeed only after the repository has changed.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub(in crate::admin) struct Unreachable(pub(in crate::admin) String);

#[derive(Debug)]
pub(in crate::admin) struct Choice {
    pub(in crate::admin) tool: PgBackRest,
    /// The backups whose replay reaches equally far, best first.
    pub(super) candidates: Vec<Candidate>,
    /// The newest of the candidates.
    newest: Candidate,
    /// The last segments that the candidates reach, newest first.
    pub(super) last_segments: Vec<String>,
    /// The first missing segment and the next archived one, if there is such a gap.
    pub(super) gap: Option<(String, String)>,
    /// The switch point at which the replay must stop, because only an abandoned timeline continues from there.
    pub(super) switch_point: Option<Lsn>,
    /// The Unix time of the major upgrade that ended this archive.
    pub(super) upgraded_at: Option<i64>,
    /// Whether the timeline needs a history file that the archive lacks. Archiving may have begun on that timeline.
    pub(super) lacks_history: bool,
    /// The highest timeline ID in use. The new timeline needs a higher ID.
    pub(in crate::admin) last_used_timeline: u32,
    pub(super) outcome: Mutex<Outcome>,
}

#[derive(Clone, Debug)]
pub(super) struct Candidate {
    pub(super) label: String,
    pub(super) timeline: u32,
    has_page_errors: bool,
    is_damaged: bool,
}

/// The results of the attempts to restore the candidates.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    pub(super) restored: Option<Candidate>,
    /// The labels of the damaged backups, with pgBackRest's errors.
    pub(super) damaged: Vec<(String, String)>,
}

impl Choice {
    /// Chooses the backups for `target` along `branch`. Every restore, rehearsal and recovery uses this.
    pub(in crate::admin) fn of(tool: &PgBackRest, branch: &Branch<'_>, target: Option<&RecoveryTarget>) -> Result<Self> {
        let sets = branch.candidates(target);
        let Some(newest) = sets.iter().max_by_key(|backup| backup.stopped_at) else {
            let timeline = branch.timeline;
            bail!(Unreachable(match branch.backups().next() {
                Some(oldest) =>
                    format!("the target was not reached: the oldest backup for timeline {timeline} ended at {}", utc(oldest.stopped_at)),
                None => format!("{} has no backup from which timeline {timeline} can be reached", tool.repository),
            }));
        };
        let candidate = |backup: &crate::admin::repository::catalogue::BackupSet| Candidate {
            label: backup.label.clone(),
            timeline: backup.timeline,
            has_page_errors: backup.has_page_errors,
            is_damaged: backup.is_damaged(),
        };
        let reached = branch.system.segments.number(newest.start)..branch.reach(newest);
        Ok(Self {
            tool: tool.clone(),
            candidates: sets.iter().map(|backup| candidate(backup)).collect(),
            newest: candidate(newest),
            last_segments: reached.rev().take(LAST_SEGMENTS).map(|number| branch.name_of(number)).collect(),
            gap: branch.gap_after(newest, None).map(|gap| (branch.name_of(gap.start), branch.name_of(gap.end))),
            switch_point: branch.switch_point_after(newest),
            upgraded_at: branch.catalogue.upgrade_of(branch.system).map(|(_, time)| time),
            lacks_history: branch.timeline > 1 && !branch.system.histories.contains_key(&branch.timeline),
            last_used_timeline: branch.system.last_used_timeline(),
            outcome: Mutex::default(),
        })
    }

    pub(in crate::admin) fn damaged_labels(&self) -> Vec<String> {
        locked(&self.outcome).damaged.iter().map(|(label, _)| label.clone()).collect()
    }

    pub(in crate::admin) fn restored_label(&self) -> Option<String> {
        locked(&self.outcome).restored.as_ref().map(|backup| backup.label.clone())
    }

    /// Returns the damage to report to the operator: in the newest backup, in any backup that was tried, and in the restored backup.
    pub(in crate::admin) fn damage(&self) -> Vec<String> {
        let outcome = locked(&self.outcome);
        let mut found = Vec::from_iter(outcome.damaged.iter().map(|(label, error)| format!("the backup {label} is damaged ({error})")));
        let is_restored = |backup: &Candidate| outcome.restored.as_ref().is_some_and(|restored| restored.label == backup.label);
        if self.newest.is_damaged && !is_restored(&self.newest) && found.is_empty() {
            found.push(format!("the backup {} is damaged", self.newest.label));
        }
        let other = outcome.restored.iter().filter(|_| !is_restored(&self.newest));
        for backup in other.chain([&self.newest]).filter(|backup| backup.has_page_errors) {
            found.push(format!("the backup {} has damaged pages", backup.label));
        }
        found
    }
}
