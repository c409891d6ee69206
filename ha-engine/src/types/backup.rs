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
    /// The last backup that has ended, if it has failed.
    pub failure: Option<Backup>,
    /// The backup in progress, or an interrupted one that the next primary repeats.
    pub running: Option<Backup>,
    /// An operator waits for the end of a backup with at least this ID.
    pub(crate) requested: Option<u64>,
    /// A backup that stays due until one succeeds, although its cause may no longer be visible.
    pub(crate) owed: Option<Owed>,
    pub(crate) last_id: u64,
    /// The failures since the last success.
    pub(crate) failures: u32,
    /// The interruptions since the last backup that has ended.
    pub(crate) interruptions: u32,
    /// The last rehearsal of a restore that has passed or failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rehearsal: Option<Rehearsal>,
    /// The Unix time from which the next scheduled rehearsal is counted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) rehearsals_since_ms: Option<i64>,
    /// Why the last expiry has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiry_error: Option<String>,
    /// The longest retention that a member has had among its own pgBackRest options, in days, until an operator confirms a shorter one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) member_retention: Option<u32>,
}

/// The result of a rehearsal.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct Rehearsal {
    /// The Unix time of its end.
    pub ended_ms: i64,
    /// Why it failed.
    pub error: Option<String>,
}

/// What the repository shows of a finished backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Taken {
    pub(crate) label: Option<String>,
    pub(crate) damage: Option<String>,
}

impl Backups {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The backup that has ended the request `id`, if one has.
    #[doc(hidden)]
    pub fn result_of(&self, id: u64) -> Option<&Backup> {
        self.last_success.iter().chain(&self.failure).find(|backup| backup.id >= id)
    }

    /// Asks for a backup that begins after now, and returns its lowest ID.
    pub(crate) fn request(&mut self) -> u64 {
        *self.requested.insert(self.last_id.saturating_add(1))
    }

    /// Keeps a backup due until one succeeds.
    pub(crate) fn owe(&mut self, reason: BackupReason, now: Timestamp) {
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
    /// A Unix time.
    pub(crate) since_ms: i64,
}

/// One run of the backup tool.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct Backup {
    /// Higher than that of any earlier backup in the store.
    pub id: u64,
    /// The primary that ran it.
    pub member: String,
    /// Why it was taken.
    pub reason: BackupReason,
    /// The Unix time of its start.
    pub started_ms: i64,
    /// The Unix time of its end.
    pub ended_ms: Option<i64>,
    /// Why it failed.
    pub error: Option<String>,
    /// Its name in the repository of `quorate.backup`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label: Option<String>,
    /// The damaged pages that it has found in the database. Repeating it would not help, so it does not count as failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<String>,
    #[serde(default)]
    pub(crate) subject: Subject,
}

impl Backup {
    /// When it began.
    pub fn started(&self) -> Timestamp {
        Timestamp::from_millisecond(self.started_ms).unwrap_or_default()
    }

    /// When it ended.
    pub fn ended(&self) -> Option<Timestamp> {
        Timestamp::from_millisecond(self.ended_ms?).ok()
    }

    /// How long it took; zero until it has ended.
    pub fn duration(&self) -> Duration {
        let milliseconds = self.ended_ms.map_or(0, |ended| ended.saturating_sub(self.started_ms));
        Duration::from_millis(u64::try_from(milliseconds).unwrap_or_default())
    }
}

/// Why a backup is taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum BackupReason {
    /// The store records no successful backup.
    First,
    /// A time of `quorate.backup_schedule` has passed.
    Schedule,
    /// An upgrade or a restore has replaced the data, or an upgrade was rolled back after its hook may have run.
    NewData,
    /// No earlier backup can be recovered past a gap in the archive.
    ArchiveGap,
    /// The repository lacks the last backup, or has it damaged.
    Replacement = 5,
    /// An operator has asked for it. It also stands for the reasons of later versions.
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

/// The data that a backup is of.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Subject {
    pub(crate) system_id: Option<String>,
    /// The ID of the last cutover.
    pub(crate) cutover: Option<u64>,
    /// The end of the archive's gap, which only the primary knows.
    pub(crate) gap_end: Option<u64>,
}
