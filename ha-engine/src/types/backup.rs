//! The cluster's backups, as the store's `operation` key records them.

use std::fmt;
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// The state of a cluster's backups. It is in the store, so it survives a change of leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Backups {
    /// The last successful backup.
    pub last_success: Option<Backup>,
    /// The last completed backup, if it failed.
    pub failure: Option<Backup>,
    /// The backup in progress, or an interrupted one that the next primary repeats.
    pub running: Option<Backup>,
    /// The lowest ID of a backup that satisfies an operator's pending request.
    pub(crate) requested: Option<u64>,
    /// A backup that stays due until one succeeds, although its cause may no longer be visible.
    pub(crate) owed: Option<Owed>,
    pub(crate) last_id: u64,
    /// The number of failures since the last success.
    pub(crate) failures: u32,
    /// The number of interruptions since the last completed backup.
    pub(crate) interruptions: u32,
    /// The last restore rehearsal that passed or failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rehearsal: Option<Rehearsal>,
    /// The Unix time from which the next scheduled rehearsal is counted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) rehearsals_since_ms: Option<i64>,
    /// The error of the last expiry run, if it failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiry_error: Option<String>,
    /// The longest retention, in days, that any member has had in its own pgBackRest options, until an operator confirms a shorter one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) member_retention: Option<u32>,
}

/// The result of a rehearsal.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct Rehearsal {
    /// The Unix time at which the rehearsal ended.
    pub ended_ms: i64,
    /// The error, if the rehearsal failed.
    pub error: Option<String>,
}

/// The repository's information about a finished backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FinishedBackup {
    pub(crate) label: Option<String>,
    pub(crate) damage: Option<String>,
}

impl Backups {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the completed backup that satisfies the request `id`, if there is one.
    #[doc(hidden)]
    pub fn result_of(&self, id: u64) -> Option<&Backup> {
        self.last_success.iter().chain(&self.failure).find(|backup| backup.id >= id)
    }

    /// Requests a new backup, and returns the lowest ID that satisfies the request.
    pub(crate) fn request(&mut self) -> u64 {
        *self.requested.insert(self.last_id.saturating_add(1))
    }

    /// Keeps a backup due until one succeeds.
    pub(crate) fn mark_due(&mut self, reason: BackupReason, now: Timestamp) {
        self.owed.get_or_insert(Owed { reason, since_ms: now.as_millisecond() });
    }

    /// Records the end of the running backup, unless another one has replaced it.
    pub(crate) fn finish(&mut self, id: u64, now: Timestamp, error: Option<String>) {
        let Some(running) = self.running.take_if(|running| running.id == id) else { return };
        let ended = Backup { ended_ms: Some(now.as_millisecond()), error, ..running };
        self.requested.take_if(|requested| *requested <= id);
        self.interruptions = 0;
        if ended.error.is_some() {
            self.failures = self.failures.saturating_add(1);
            self.failure = Some(ended);
        } else {
            self.failures = 0;
            self.failure = None;
            self.owed = None;
            self.last_success = Some(ended);
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Owed {
    pub(crate) reason: BackupReason,
    /// The Unix time since which the backup is due.
    pub(crate) since_ms: i64,
}

/// One run of the backup tool.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct Backup {
    /// The ID, which is higher than that of any earlier backup in the store.
    pub id: u64,
    /// The primary that ran the backup.
    pub member: String,
    /// The reason for the backup.
    pub reason: BackupReason,
    /// The Unix time at which the backup started.
    pub started_ms: i64,
    /// The Unix time at which the backup ended.
    pub ended_ms: Option<i64>,
    /// The error, if the backup failed.
    pub error: Option<String>,
    /// The backup's label in the repository of `quorate.backup`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label: Option<String>,
    /// The damaged pages that the backup found in the database. Repeating the backup would not help, so it does not count as failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<String>,
    #[serde(default)]
    pub(crate) subject: Subject,
}

impl Backup {
    /// Returns the start time.
    pub fn started(&self) -> Timestamp {
        Timestamp::from_millisecond(self.started_ms).unwrap_or_default()
    }

    /// Returns the end time, if the backup has ended.
    pub fn ended(&self) -> Option<Timestamp> {
        Timestamp::from_millisecond(self.ended_ms?).ok()
    }

    /// Returns the duration, or zero if the backup has not ended.
    pub fn duration(&self) -> Duration {
        let milliseconds = self.ended_ms.map_or(0, |ended| ended.saturating_sub(self.started_ms));
        Duration::from_millis(u64::try_from(milliseconds).unwrap_or_default())
    }
}

/// The reason for a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum BackupReason {
    /// The store records no successful backup.
    First,
    /// A time in `quorate.backup_schedule` has passed.
    Schedule,
    /// An upgrade or a restore has replaced the data, or an upgrade was rolled back after its hook may have run.
    NewData,
    /// No earlier backup can be recovered past a gap in the archive.
    ArchiveGap,
    /// The last backup is missing from the repository, or is damaged.
    Replacement = 5,
    /// An operator has requested the backup. Reasons that only later versions know also deserialize to this.
    #[serde(other)]
    Request = 4,
}

impl fmt::Display for BackupReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::First => "the first backup",
            Self::Schedule => "the scheduled backup",
            Self::NewData => "the backup after the upgrade or restore",
            Self::ArchiveGap => "the backup after the gap in the archive",
            Self::Replacement => "the backup that replaces a missing or damaged one",
            Self::Request => "the requested backup",
        })
    }
}

/// Identifies the data that a backup contains.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Subject {
    pub(crate) system_id: Option<String>,
    /// The ID of the last cutover.
    pub(crate) cutover: Option<u64>,
    /// The end of the archive's gap, which only the primary knows.
    pub(crate) gap_end: Option<u64>,
}
