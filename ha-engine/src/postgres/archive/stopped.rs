//! Archives the WAL of a former primary whose server is stopped.

use std::path::Path;
use std::time::Duration;

use dcs_core::model::Lsn;
use dcs_core::{Deadline, chain};
use tokio::sync::MutexGuard;

use crate::cancel::Cancel;
use crate::postgres::archiver::PER_FILE_TIMEOUT;
use crate::postgres::datadir::pinned_wal;
use crate::postgres::datadir::wal::{self, Status};
use crate::postgres::process::archive_commands::{substitute, wal_command};
use crate::postgres::process::server_processes;
use crate::postgres::{LocalPostgres, PROGRAM_TIMEOUT, blocking};
use crate::types::server::OperationFailed;
use crate::types::wal::is_segment;

/// The grace period of a cancelled `archive_command`. Terminating it can leave a truncated file, but a failover may be waiting.
const CANCEL_GRACE: Duration = Duration::from_secs(3);

/// How long the agent waits for an `archive_command` that it did not start.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(10);

impl LocalPostgres {
    /// Archives the segments that are ready. A server that becomes a standby would no longer archive them, and the promoted node may have
    /// recycled its copies.
    pub(crate) async fn archive_ready_wal(&self, cancel: &Cancel) {
        let Some(command) = self.archive_command().await else { return };
        let data_dir = self.data_dir();
        let ready = blocking(move || ready_segments(&data_dir)).await;
        let ready = ready.inspect_err(|error| tracing::error!("Unable to list {error}")).unwrap_or_default();
        let _guard = self.acquire_archive_lock().await;
        if !self.wait_for_archive_commands(ready.clone(), cancel).await {
            return;
        }
        for segment in ready {
            if cancel.is_cancelled() {
                return;
            }
            if self.archive_segment(&command, &segment, cancel).await.is_err() {
                tracing::info!("Failed to archive WAL segment {segment}");
                continue;
            }
            let (data_dir, name) = (self.data_dir(), segment.clone());
            if let Err(error) =
                blocking(move || wal::mark(&data_dir, &name, Status::Done).map(|()| pinned_wal::unpin(&data_dir, &name))).await
            {
                tracing::error!("Unable to mark {segment} as archived: {error}");
            }
        }
    }

    /// Archives the WAL file in which the latest checkpoint begins.
    pub(crate) async fn archive_checkpoint(&self, cancel: &Cancel) -> Result<(), OperationFailed> {
        let failed = |reason: &str| OperationFailed(reason.to_owned());
        let command = self.archive_command().await.ok_or_else(|| failed("there is no archive_command"))?;
        let data = self.read_control_data(Deadline::after(PROGRAM_TIMEOUT)).await?;
        let file = data.lines.iter().find(|(label, _)| label == "Latest checkpoint's REDO WAL file").map(|(_, value)| value.as_str());
        let segment = file.filter(|name| is_segment(name)).ok_or_else(|| failed("pg_controldata shows no REDO WAL file"))?;
        self.archive_segment(&command, segment, cancel).await
    }

    /// See [`PostgresArchive::first_unarchived`](crate::ports::postgres::PostgresArchive::first_unarchived).
    pub(crate) async fn find_first_unarchived(&self, checkpoint: Lsn) -> Option<Lsn> {
        // The segment size is always cached on a server that archives.
        let segments = self.cached().segments?;
        let data_dir = self.data_dir();
        let ready = blocking(move || wal::ready(&data_dir)).await.ok()?;
        Some(segments.start(segments.numbers(&ready).into_iter().fold(segments.number(checkpoint), u64::min)))
    }

    /// Acquires the archive lock. An `archive_command` that the agent runs on a standby is cancelled, and gets [`CANCEL_GRACE`] to finish.
    pub(crate) async fn acquire_archive_lock(&self) -> MutexGuard<'_, ()> {
        self.cached().archive_command.cancel();
        self.archive_lock.lock().await
    }

    /// Waits for any command on one of `files` that a crashed server or agent has left running. Returns `true` once none is running.
    pub(super) async fn wait_for_archive_commands(&self, files: Vec<String>, cancel: &Cancel) -> bool {
        let deadline = Deadline::after(ORPHAN_TIMEOUT);
        while !deadline.has_passed() && !cancel.is_cancelled() {
            let (data_dir, files) = (self.data_dir(), files.clone());
            if files.is_empty() || !blocking(move || server_processes::handles_any(&data_dir, &files)).await {
                return true;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        false
    }

    pub(super) async fn archive_segment(&self, command: &str, segment: &str, cancel: &Cancel) -> Result<(), OperationFailed> {
        let path = format!("pg_wal/{segment}");
        let text = substitute(command, Path::new(&path), segment);
        tracing::info!("Trying to archive {segment}: {text}");
        match wal_command(command, &self.data_dir(), &path, segment)
            .finishing_within(CANCEL_GRACE)
            .run(cancel, Some(Deadline::after(PER_FILE_TIMEOUT)))
            .await
        {
            Ok(output) if output.success() => Ok(()),
            Ok(output) => Err(OperationFailed(format!("`{text}` exited with code={}", output.code()))),
            Err(error) => Err(OperationFailed(chain(&error))),
        }
    }
}

/// Returns the segments that are marked as ready and still exist, oldest first.
fn ready_segments(data_dir: &Path) -> std::io::Result<Vec<String>> {
    let (ready, files) = (wal::ready(data_dir)?, wal::files(data_dir)?);
    Ok(ready.intersection(&files).filter(|name| is_segment(name.strip_suffix(".partial").unwrap_or(name))).cloned().collect())
}

#[cfg(test)]
mod tests {
    use super::ready_segments;

    #[test]
    fn ready_segments_lists_only_existing_segments() {
        let dir = tempfile::tempdir().expect("a directory");
        let status = dir.path().join("pg_wal/archive_status");
        std::fs::create_dir_all(&status).expect("a directory");
        for name in ["000000010000000000000004", "000000010000000000000003.partial"] {
            std::fs::write(dir.path().join("pg_wal").join(name), "").expect("a segment");
            std::fs::write(status.join(format!("{name}.ready")), "").expect("a status file");
        }
        for name in ["000000010000000000000005.ready", "00000002.history.ready", "000000010000000000000004.done"] {
            std::fs::write(status.join(name), "").expect("a status file");
        }
        assert_eq!(
            ready_segments(dir.path()).expect("a readable pg_wal"),
            ["000000010000000000000003.partial", "000000010000000000000004"]
        );
    }
}
