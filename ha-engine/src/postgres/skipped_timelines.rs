//! Numbers of timelines that other nodes have used, and that this one has never received (hardening rule X28).
//!
//! A promotion takes the first number for which PostgreSQL finds no history file. So a placeholder is put there for each number that is taken: a
//! history file without any parent, which no standby goes over to. It stays, because standbys ask for every file up to that of their primary.
//! But it must never be the last one when the server starts: PostgreSQL would take it for the timeline to recover to.

use std::path::{Path, PathBuf};
use std::{fs, io};

use dcs_core::Deadline;
use dcs_core::model::Timeline;

use super::{LocalPostgres, blocking, files};
use crate::ports::Postgres;

/// All that a placeholder says.
const PLACEHOLDER: &str = "# Another node has used this number for a timeline that was abandoned.\n";

/// A number that is further ahead is not of this cluster's history.
const MOST: u32 = 16;

fn history_file(wal: &Path, timeline: u32) -> PathBuf {
    wal.join(format!("{timeline:08X}.history"))
}

/// Removes the placeholders that no timeline has come after.
fn remove_unused(wal: &Path) -> io::Result<()> {
    let number = |entry: fs::DirEntry| u32::from_str_radix(entry.file_name().to_str()?.strip_suffix(".history")?, 16).ok();
    let mut timelines: Vec<u32> = fs::read_dir(wal)?.flatten().filter_map(number).collect();
    timelines.sort_unstable();
    let is_placeholder = |path: &PathBuf| fs::read(path).is_ok_and(|content| content == PLACEHOLDER.as_bytes());
    timelines.into_iter().rev().map(|timeline| history_file(wal, timeline)).take_while(is_placeholder).try_for_each(fs::remove_file)
}

impl LocalPostgres {
    pub(super) async fn place_history_files(&self, taken: Timeline, deadline: Deadline) {
        let (wal, paths, modes) = (self.data_dir().join("pg_wal"), self.paths(), self.modes);
        let file = history_file(&wal, taken.0);
        if taken.0 == 1 || blocking(move || file.exists()).await {
            return;
        }
        // With an archive PostgreSQL looks there; and whoever restores from it would not find its way over a number that the archive lacks.
        let restore_command = self.setting_rows(&["restore_command".to_owned()], deadline).await;
        if !restore_command.is_ok_and(|rows| rows.iter().all(|row| row.setting.is_empty())) {
            return;
        }
        let Some(own) = self.own_timeline(deadline).await.filter(|own| *own < taken && taken.0 - own.0 <= MOST) else { return };
        tracing::info!("this node is on timeline {own}, and another one has been on {taken}: the new timeline gets a number after that");
        let written = blocking(move || {
            let mut missing = (own.0 + 1..=taken.0).map(|timeline| history_file(&wal, timeline)).filter(|path| !path.exists());
            missing.try_for_each(|path| files::write(&paths, modes, &path, PLACEHOLDER.as_bytes()))
        });
        if let Err(error) = written.await {
            tracing::warn!("a history file could not be written into pg_wal: {error}");
        }
    }

    /// Undoes what was prepared for a promotion that has not come.
    pub(super) async fn remove_unused_history_files(&self) {
        let wal = self.data_dir().join("pg_wal");
        if let Err(error) = blocking(move || remove_unused(&wal)).await {
            tracing::warn!("pg_wal could not be cleared of unused history files: {error}");
        }
    }
}
