//! The data directory of a server.

use std::collections::BTreeMap;
use std::time::Duration;

use super::wal::{Kind, Record, Wal};
use crate::Name;

/// The version that every cluster begins with.
pub const OLD_MAJOR: u32 = 15;

/// The length of a shutdown checkpoint record.
pub const CHECKPOINT_LENGTH: u64 = 120;

/// `Database cluster state`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ControlState {
    InProduction,
    InCrashRecovery,
    InArchiveRecovery,
    ShutDown,
    ShutDownInRecovery,
}

impl ControlState {
    /// In the words of `pg_controldata`.
    pub const fn words(self) -> &'static str {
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
    /// Where the last checkpoint record begins, and where it ends.
    pub checkpoint: u64,
    pub checkpoint_end: u64,
    pub checkpoint_timeline: u32,
    /// Minimum recovery end.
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
    /// `standby.signal`
    pub standby: bool,
    /// `backup_label`: a copy that was never started.
    pub label: bool,
    /// A rewind was broken off: the files are of two histories.
    pub torn: bool,
    pub upstream: Option<Name>,
    pub slot: Option<String>,
    /// `synchronous_standby_names`, as configured.
    pub names: String,
    /// They were copied here, and nobody has claimed them yet.
    pub copied: bool,
    /// `quorate.store`
    pub store_marker: Option<String>,
    /// The newest timeline whose history file is here.
    pub known_timeline: u32,
    /// Physical slots, and where each consumer is.
    pub slots: BTreeMap<String, u64>,
}

impl Data {
    /// What `initdb` makes.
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
            torn: false,
            upstream: None,
            slot: None,
            names: String::new(),
            copied: false,
            store_marker: None,
            known_timeline: 1,
            slots: BTreeMap::new(),
        }
    }

    /// What `initdb` has made for somebody else.
    pub fn of_another_cluster() -> Self {
        Self::new(7_100_000_000_000_000_000)
    }

    /// What a base backup of `source` is. Its control file is that of the source, and nothing says yet that it is a standby.
    pub fn copy_of(source: &Self) -> Self {
        let mut copy =
            Self { standby: false, label: true, copied: true, upstream: None, slot: None, slots: BTreeMap::new(), ..source.clone() };
        copy.wal.truncate(source.wal.flushed);
        copy.control.minimum = copy.wal.end();
        copy.control.minimum_timeline = copy.wal.timeline;
        copy
    }

    /// What `pg_upgrade` makes of these data. The records keep their hashes, which identify the rows.
    pub fn upgraded(&self) -> Self {
        let mut new = Self { major: self.major + 1, standby: self.standby, ..Self::new(self.system_id + 1) };
        new.wal.records = self.wal.records.iter().map(|record| Record { timeline: 1, ..*record }).collect();
        new.shutdown_checkpoint();
        new
    }

    /// A restore to the present position.
    pub fn restored(&self, now: Duration) -> Self {
        let mut new = Self { major: self.major, wal: self.wal.clone(), ..Self::new(self.system_id) };
        new.known_timeline = self.known_timeline.max(self.wal.timeline) + 1;
        new.wal.switch_to(new.known_timeline, now);
        new.shutdown_checkpoint();
        new
    }

    /// Writes a checkpoint record of a server that shuts down.
    pub fn shutdown_checkpoint(&mut self) {
        self.control.checkpoint = self.wal.end();
        self.control.checkpoint_end = self.wal.append(Kind::ShutdownCheckpoint, CHECKPOINT_LENGTH);
        self.wal.flush();
        self.control.checkpoint_timeline = self.wal.timeline;
        self.control.state = ControlState::ShutDown;
        (self.control.minimum, self.control.minimum_timeline) = (0, 0);
    }
}

/// What a cluster operation keeps beside the data directory.
#[derive(Debug, Default)]
pub struct OperationFiles {
    pub marker: Option<String>,
    pub staged: Option<Data>,
    /// The data that the staged ones have replaced.
    pub replaced: Option<Data>,
}
