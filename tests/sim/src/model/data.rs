//! The data directory of a server.

use std::collections::BTreeMap;
use std::time::Duration;

use super::archiver::ArchiveStatus;
use super::consumer::ConsumerSlot;
use super::wal::{FIRST_POSITION, Kind, Record, Wal};
use crate::Name;

/// The major version that every cluster starts with.
pub const OLD_MAJOR: u32 = 15;

/// The length of a shutdown checkpoint record.
pub const CHECKPOINT_LENGTH: u64 = 120;

/// The `Database cluster state` field of the control file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ControlState {
    InProduction,
    InCrashRecovery,
    InArchiveRecovery,
    ShutDown,
    ShutDownInRecovery,
}

impl ControlState {
    /// Returns the state as `pg_controldata` prints it.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::InProduction => "in production",
            Self::InCrashRecovery => "in crash recovery",
            Self::InArchiveRecovery => "in archive recovery",
            Self::ShutDown => "shut down",
            Self::ShutDownInRecovery => "shut down in recovery",
        }
    }
}

/// The control file.
#[derive(Clone, Debug)]
pub struct Control {
    pub state: ControlState,
    /// The start of the last checkpoint record. `checkpoint_end` is its end.
    pub checkpoint: u64,
    pub checkpoint_end: u64,
    pub checkpoint_timeline: u32,
    /// The minimum recovery point.
    pub minimum: u64,
    pub minimum_timeline: u32,
}

/// A data directory.
#[derive(Clone, Debug)]
pub struct Data {
    pub system_id: u64,
    pub major: u32,
    pub wal: Wal,
    pub control: Control,
    /// Whether `standby.signal` exists.
    pub standby: bool,
    /// Whether `backup_label` exists, which marks a base backup that was never started.
    pub label: bool,
    /// A rewind was interrupted, so the files belong to two different histories.
    pub half_rewound: bool,
    pub upstream: Option<Name>,
    pub slot: Option<String>,
    /// `synchronous_standby_names`, as configured.
    pub names: String,
    /// The data is a fresh clone that the agent has not claimed yet.
    pub copied: bool,
    /// The content of the file `quorate.store`.
    pub store_marker: Option<String>,
    /// The newest timeline whose history file is in this directory.
    pub known_timeline: u32,
    /// The physical slots, each with its consumer's position.
    pub slots: BTreeMap<String, u64>,
    pub consumer_slot: Option<ConsumerSlot>,
    pub archive_status: ArchiveStatus,
    /// The start of the WAL that the server can still send.
    pub oldest_wal: u64,
    /// `recovery_target_timeline`, unless that is `latest`.
    pub pinned_timeline: Option<u32>,
}

impl Data {
    /// Creates a data directory as `initdb` does.
    pub fn new(system_id: u64) -> Self {
        let wal = Wal::new();
        let control = Control {
            state: ControlState::ShutDown,
            checkpoint: wal.end() - 100,
            checkpoint_end: wal.end(),
            checkpoint_timeline: 1,
            minimum: 0,
            minimum_timeline: 0,
        };
        Self {
            system_id,
            major: OLD_MAJOR,
            wal,
            control,
            standby: false,
            label: false,
            half_rewound: false,
            upstream: None,
            slot: None,
            names: String::new(),
            copied: false,
            store_marker: None,
            known_timeline: 1,
            slots: BTreeMap::new(),
            consumer_slot: None,
            archive_status: ArchiveStatus::default(),
            oldest_wal: FIRST_POSITION,
            pinned_timeline: None,
        }
    }

    /// Creates a data directory with another cluster's system identifier.
    pub fn of_another_cluster() -> Self {
        Self::new(7_100_000_000_000_000_000)
    }

    /// Creates a base backup of `source`. It has the source's control file and is not yet configured as a standby.
    pub fn copy_of(source: &Self) -> Self {
        let mut copy =
            Self { standby: false, label: true, copied: true, upstream: None, slot: None, slots: BTreeMap::new(), ..source.clone() };
        copy.drop_local_state();
        copy.wal.truncate(source.wal.flushed);
        copy.control.minimum = copy.wal.end();
        copy.control.minimum_timeline = copy.wal.timeline;
        copy
    }

    /// Removes what neither `pg_basebackup` nor `pg_rewind` keeps.
    pub fn drop_local_state(&mut self) {
        self.consumer_slot = None;
        self.archive_status = ArchiveStatus::default();
        self.pinned_timeline = None;
    }

    /// Whether a standby with the data `own` needs WAL that this server has removed.
    pub fn has_removed_wal_for(&self, own: &Self) -> bool {
        own.wal.end() < self.oldest_wal
    }

    /// Returns the result of `pg_upgrade` on this data. The records keep their hashes, which identify the rows.
    pub fn upgraded(&self) -> Self {
        let mut new = Self { major: self.major + 1, standby: self.standby, ..Self::new(self.system_id + 1) };
        new.wal.records = self.wal.records.iter().map(|record| Record { timeline: 1, ..*record }).collect();
        new.shutdown_checkpoint();
        new
    }

    /// Returns the result of a restore to the current position.
    pub fn restored(&self, now: Duration) -> Self {
        let mut new = Self { major: self.major, wal: self.wal.clone(), ..Self::new(self.system_id) };
        new.known_timeline = self.known_timeline.max(self.wal.timeline) + 1;
        new.wal.switch_to(new.known_timeline, now);
        new.shutdown_checkpoint();
        new
    }

    /// Writes a shutdown checkpoint record and updates the control file.
    pub fn shutdown_checkpoint(&mut self) {
        self.control.checkpoint = self.wal.end();
        self.control.checkpoint_end = self.wal.append(Kind::ShutdownCheckpoint, CHECKPOINT_LENGTH);
        self.wal.flush();
        self.control.checkpoint_timeline = self.wal.timeline;
        self.control.state = ControlState::ShutDown;
        (self.control.minimum, self.control.minimum_timeline) = (0, 0);
    }
}

/// The files that a cluster operation keeps next to the data directory.
#[derive(Debug, Default)]
pub struct OperationFiles {
    pub marker: Option<String>,
    pub staged: Option<Data>,
    /// The previous data directory, after the staged one has replaced it.
    pub replaced: Option<Data>,
}
