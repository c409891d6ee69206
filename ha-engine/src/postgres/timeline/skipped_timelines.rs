//! Skips timeline IDs that other nodes have used and this node never received (hardening rule X28).
//!
//! A promotion takes the first ID without a history file, so each used ID gets a placeholder: a history file without a parent, which no
//! standby switches to. Placeholders stay, because standbys request every file up to their primary's. A placeholder must never be the
//! newest file when the server starts: PostgreSQL would take it as the recovery target timeline.

use std::path::{Path, PathBuf};
use std::{fs, io};

use dcs_core::Deadline;
use dcs_core::model::Timeline;

use crate::ports::Postgres;
use crate::postgres::config::files;
use crate::postgres::{LocalPostgres, blocking};

/// The content of a placeholder.
const PLACEHOLDER: &str = "# Another node has used this number for a timeline that was abandoned.\n";

/// An ID further ahead than this does not belong to this cluster's history.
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
    pub(crate) async fn place_history_files(&self, taken: Timeline, deadline: Deadline) {
        let (wal, paths, modes) = (self.data_dir().join("pg_wal"), self.paths(), self.modes);
        let file = history_file(&wal, taken.0);
        if taken.0 == 1 || blocking(move || file.exists()).await {
            return;
        }
        // With an archive, PostgreSQL looks for history files there, and a restore cannot cross an ID that the archive lacks.
        let restore_command = self.setting_rows(&["restore_command".to_owned()], deadline).await;
        if !restore_command.is_ok_and(|rows| rows.iter().all(|row| row.setting.is_empty())) {
            return;
        }
        let Some(own) = self.own_timeline(deadline).await.filter(|own| *own < taken && taken.0 - own.0 <= MOST) else { return };
        tracing::info!("this node is on timeline {own}, and another node has used timeline {taken}: the new timeline gets a higher number");
        let written = blocking(move || {
            let mut missing = (own.0 + 1..=taken.0).map(|timeline| history_file(&wal, timeline)).filter(|path| !path.exists());
            missing.try_for_each(|path| files::write(&paths, modes, &path, PLACEHOLDER.as_bytes()))
        });
        if let Err(error) = written.await {
            tracing::warn!("a history file could not be written into pg_wal: {error}");
        }
    }

    /// Removes the placeholders of a promotion that did not happen.
    pub(crate) async fn remove_unused_history_files(&self) {
        let wal = self.data_dir().join("pg_wal");
        if let Err(error) = blocking(move || remove_unused(&wal)).await {
            tracing::warn!("pg_wal could not be cleared of unused history files: {error}");
        }
    }
}
