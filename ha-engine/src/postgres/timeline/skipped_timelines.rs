//! Skips timeline IDs that other nodes have used and this node never received (hardening rule X28).
//!
//! A promotion takes the first ID without a history file, so each used ID gets a placeholder: a history file without a parent, which no
//! standby switches to. Placeholders stay, because standbys request every file up to their primary's. A placeholder must never be the
//! newest file when the server starts: PostgreSQL would take it as the recovery target timeline.
//!
//! A restore looks for history files in ascending order and stops at the first that is missing, so the archive needs the placeholders too.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fs, io};

use dcs_core::Deadline;
use dcs_core::model::Timeline;

use crate::cancel::Cancel;
use crate::ports::postgres::PostgresStatus as _;
use crate::postgres::archiver::Archiver;
use crate::postgres::client::connection::Target;
use crate::postgres::client::session::Session;
use crate::postgres::config::files;
use crate::postgres::{LocalPostgres, PROGRAM_TIMEOUT, blocking};

/// The content of a placeholder.
const PLACEHOLDER: &str = "# Another node has used this number for a timeline that was abandoned.\n";

/// The maximum number of IDs to skip. An ID further ahead does not belong to this cluster's history.
const MAX_SKIPPED: u32 = 16;

/// The initial interval between two checks of the archiver. It doubles after each failure to archive a placeholder.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum number of attempts to archive the placeholders. They span about four and a half hours.
const MAX_ATTEMPTS: u32 = 16;
/// Reads `archive_command`. Returns no row on a standby, or if archiving is off.
const ARCHIVE_COMMAND: &str = "SELECT pg_catalog.current_setting('archive_command') \
    WHERE pg_catalog.current_setting('archive_mode') <> 'off' AND NOT pg_catalog.pg_is_in_recovery()";

fn file_name(timeline: u32) -> String {
    format!("{timeline:08X}.history")
}

fn history_file(wal: &Path, timeline: u32) -> PathBuf {
    wal.join(file_name(timeline))
}

fn status_file(wal: &Path, timeline: u32, status: &str) -> PathBuf {
    wal.join(format!("archive_status/{}.{status}", file_name(timeline)))
}

/// Returns the timelines that have a history file, newest first.
fn timelines(wal: &Path) -> io::Result<Vec<u32>> {
    let number = |entry: fs::DirEntry| u32::from_str_radix(entry.file_name().to_str()?.strip_suffix(".history")?, 16).ok();
    let mut timelines: Vec<u32> = fs::read_dir(wal)?.flatten().filter_map(number).collect();
    timelines.sort_unstable_by_key(|timeline| std::cmp::Reverse(*timeline));
    Ok(timelines)
}

fn is_placeholder(wal: &Path, timeline: u32) -> bool {
    fs::read(history_file(wal, timeline)).is_ok_and(|content| content == PLACEHOLDER.as_bytes())
}

/// Removes the placeholders that are newer than every real timeline.
fn remove_unused(wal: &Path) -> io::Result<()> {
    timelines(wal)?.into_iter().take_while(|id| is_placeholder(wal, *id)).try_for_each(|id| fs::remove_file(history_file(wal, id)))
}

/// Returns the unarchived placeholders below the newest real timeline, and whether that timeline's history file has been archived.
/// Returns `None` if there are no such placeholders.
fn unarchived(wal: &Path) -> Option<(Vec<u32>, bool)> {
    let mut used = timelines(wal).ok()?.into_iter().skip_while(|id| is_placeholder(wal, *id));
    let newest = used.next()?;
    let pending: Vec<u32> = used.filter(|id| is_placeholder(wal, *id) && !status_file(wal, *id, "done").exists()).collect();
    (!pending.is_empty()).then(|| (pending, !status_file(wal, newest, "ready").exists()))
}

/// Waits for PostgreSQL to archive its own history file, also across restarts, and then archives the placeholders.
async fn archive_when_due(data_dir: PathBuf, session: Weak<Session>, target: Target) {
    let mut attempts = 0;
    while let Some(session) = session.upgrade().filter(|_| attempts < MAX_ATTEMPTS) {
        let wal = data_dir.join("pg_wal");
        let Some((pending, is_due)) = blocking(move || unarchived(&wal)).await else { return };
        let delay = POLL_INTERVAL * (1 << attempts);
        if is_due && let Ok((rows, _)) = session.query(&target, ARCHIVE_COMMAND, Deadline::after(PROGRAM_TIMEOUT)).await {
            if rows.first().and_then(|row| row.text(0)).is_none_or(str::is_empty) {
                return;
            }
            let archiver =
                Archiver { data_dir: data_dir.clone(), session: Arc::clone(&session), target: target.clone(), cancel: Cancel::never() };
            for timeline in pending {
                if !archive(&archiver, timeline).await && attempts == 0 {
                    tracing::warn!(
                        "archive_command rejected pg_wal/{}, the history file of a skipped timeline ID; retrying. That is expected if the \
                         archive has a file of this name. While it has none, a restore of an older backup stops before this timeline",
                        file_name(timeline)
                    );
                }
            }
            attempts += 1;
        }
        drop(session);
        tokio::time::sleep(delay).await;
    }
}

/// Submits a placeholder to PostgreSQL's archiver. Returns whether it was archived.
async fn archive(archiver: &Archiver, timeline: u32) -> bool {
    let name = file_name(timeline);
    if archiver.submit(&name).await == Some(true) {
        tracing::info!("archived {name}, the history file of a skipped timeline ID");
        return true;
    }
    // Remove the placeholder from the archiver's queue. If the removal fails, a later attempt repeats it.
    let _ = tokio::fs::remove_file(status_file(&archiver.data_dir.join("pg_wal"), timeline, "ready")).await;
    archiver.wake().await;
    false
}

impl LocalPostgres {
    pub(crate) async fn write_history_placeholders(&self, taken: Timeline, deadline: Deadline) {
        let (wal, paths, modes) = (self.data_dir().join("pg_wal"), self.paths(), self.modes);
        let file = history_file(&wal, taken.0);
        if taken.0 == 1 || blocking(move || file.exists()).await {
            return;
        }
        // With `restore_command`, PostgreSQL finds history files in the archive. Placeholders are not used with `archive_library`.
        let settings = self.setting_rows(&["restore_command", "archive_library"].map(str::to_owned), deadline).await;
        if !settings.is_ok_and(|rows| rows.iter().all(|row| row.setting.is_empty())) {
            return;
        }
        let Some(own) = self.own_timeline(deadline).await.filter(|own| *own < taken && taken.0 - own.0 <= MAX_SKIPPED) else { return };
        tracing::info!("this node is on timeline {own}, and another node has used timeline {taken}: the new timeline gets a higher number");
        let written = blocking(move || {
            let mut missing = (own.0 + 1..=taken.0).map(|timeline| history_file(&wal, timeline)).filter(|path| !path.exists());
            missing.try_for_each(|path| files::write(&paths, modes, &path, PLACEHOLDER.as_bytes()))
        });
        if let Err(error) = written.await {
            tracing::warn!("a history file could not be written into pg_wal: {error}");
        }
    }

    /// Archives this primary's placeholders in the background, after its own history file, so that none is ever the newest in the archive.
    ///
    /// Placeholders must not stay in the archiver's queue. The archive may hold the other node's file of the same name and reject the
    /// placeholder. The archiver would then retry forever instead of archiving WAL.
    pub(crate) fn archive_placeholders(&self) {
        let work = archive_when_due(self.data_dir(), Arc::downgrade(&self.heartbeat), self.target());
        self.cached().archiving.replace(tokio::spawn(work).abort_handle()).inspect(tokio::task::AbortHandle::abort);
    }

    /// Removes the placeholders of a promotion that did not happen.
    pub(crate) async fn remove_unused_history_files(&self) {
        let wal = self.data_dir().join("pg_wal");
        if let Err(error) = blocking(move || remove_unused(&wal)).await {
            tracing::warn!("pg_wal could not be cleared of unused history files: {error}");
        }
    }
}
