//! The content of a simulated repository, with the changes that pgBackRest makes to it.

use std::collections::BTreeMap;
use std::ops::Range;

use dcs_core::model::{HistoryLine, Lsn};

use super::branch::Position;
use super::{BackupSet, Catalogue, File, History, System};
use crate::postgres::datadir::wal::Segments;

/// A simulated server writes little WAL, so its segments have this size. The catalogue sees all positions scaled to real segments.
pub const SEGMENT_SIZE: u64 = 1024;

const SEGMENTS: Segments = Segments::DEFAULT;

fn scaled(position: u64) -> Lsn {
    Lsn(position * (SEGMENTS.size() / SEGMENT_SIZE))
}

/// The timeline of a simulated server.
#[derive(Clone, Debug)]
pub struct Origin {
    pub system_id: u64,
    pub timeline: u32,
    pub history: Vec<HistoryLine>,
}

impl Origin {
    fn scaled_history(&self) -> Vec<HistoryLine> {
        self.history.iter().map(|line| HistoryLine { lsn: scaled(line.lsn.0), ..line.clone() }).collect()
    }

    pub(in crate::admin) fn position(&self, archived_until: u64) -> Position {
        Position { system_id: self.system_id, timeline: self.timeline, history: self.scaled_history(), segments: SEGMENTS, archived_until }
    }
}

/// A backup whose WAL is archived.
#[derive(Clone, Debug)]
pub struct Taken {
    pub timeline: u32,
    pub wal: Range<u64>,
    /// The Unix times of its start and end.
    pub time: Range<i64>,
}

/// A stanza with at most one system.
#[derive(Clone, Debug, Default)]
pub struct Content {
    pub(in crate::admin) catalogue: Catalogue,
    backups_taken: u64,
}

impl Content {
    pub(in crate::admin) fn create_stanza(&mut self, id: u64) {
        let system = System { id, major: 15, numbers: vec![1], segments: SEGMENTS, wal: BTreeMap::new(), histories: BTreeMap::new() };
        self.catalogue.systems = vec![system];
    }

    /// Archives the segment `number` of `timeline` and the history file of `origin`. Fails without a stanza for that system.
    pub fn archive(&mut self, origin: &Origin, timeline: u32, number: u64, archived_at: i64) -> bool {
        let Some(system) = self.catalogue.systems.last_mut().filter(|system| system.id == origin.system_id) else { return false };
        if origin.timeline > 1 {
            system.histories.entry(origin.timeline).or_insert_with(|| History { archived_at, lines: origin.scaled_history() });
        }
        system.wal.entry((timeline, number)).or_insert(File { archived_at, bytes: SEGMENT_SIZE });
        true
    }

    /// Returns the highest timeline ID that has a file in the archive.
    pub fn last_used_timeline(&self) -> u32 {
        self.catalogue.systems.last().map_or(1, System::last_used_timeline)
    }

    pub fn has_segment(&self, timeline: u32, number: u64) -> bool {
        self.catalogue.systems.iter().any(|system| system.wal.contains_key(&(timeline, number)))
    }

    /// Returns the number of backups on the history of `origin` that can be restored and replayed up to the segment `until`.
    pub fn backups_that_reach(&self, origin: &Origin, until: u64) -> usize {
        let Some(own) = origin.position(until).branch(&self.catalogue) else { return 0 };
        own.backups().filter(|backup| own.gap_after(backup, Some(until)).is_none()).count()
    }

    pub fn backups(&self) -> usize {
        self.catalogue.backups.len()
    }

    pub(in crate::admin) fn add_backup(&mut self, taken: &Taken, is_full: bool, annotations: &[(&str, String)]) {
        self.backups_taken += 1;
        let number = self.backups_taken;
        let base = self.catalogue.backups.iter().rfind(|backup| backup.is_full()).filter(|_| !is_full);
        let (label, kind) = base.map_or((format!("{number:04}F"), "full"), |base| (format!("{}_{number:04}D", base.label), "diff"));
        self.catalogue.backups.push(BackupSet {
            label,
            kind: kind.to_owned(),
            system: 1,
            timeline: taken.timeline,
            start: scaled(taken.wal.start),
            stop: scaled(taken.wal.end),
            started_at: taken.time.start,
            stopped_at: taken.time.end,
            database_bytes: 1 << 20,
            repository_bytes: 1 << 20,
            has_page_errors: false,
            annotations: annotations.iter().map(|(key, value)| ((*key).to_owned(), value.clone())).collect(),
        });
    }

    pub(in crate::admin) fn annotate(&mut self, label: &str, key: &str, value: &str) {
        for backup in self.catalogue.backups.iter_mut().filter(|backup| backup.label == label) {
            backup.annotations.insert(key.to_owned(), value.to_owned());
        }
    }

    pub(in crate::admin) fn delete(&mut self, label: &str) {
        self.catalogue.backups.retain(|backup| backup.base() != label);
    }

    /// Like pgBackRest, deletes each segment whose name sorts before the first segment of the oldest backup.
    pub(in crate::admin) fn delete_old_wal(&mut self) {
        let Some(first) = self.catalogue.backups.first().map(|oldest| (oldest.timeline, SEGMENTS.number(oldest.start))) else { return };
        for system in &mut self.catalogue.systems {
            system.wal.retain(|segment, _| *segment >= first);
        }
    }
}
