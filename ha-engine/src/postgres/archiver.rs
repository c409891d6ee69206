//! PostgreSQL's archiver on a running primary. The agent queues files for it and watches the result, but never runs `archive_command`
//! concurrently with it, because a command may rely on running alone.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::Deadline;

use super::client::connection::Target;
use super::client::session::Session;
use super::datadir::wal::{self, Status};
use super::process::postmaster::Process;
use super::{PROGRAM_TIMEOUT, blocking};
use crate::cancel::Cancel;

/// Timeout for archiving or fetching one file.
pub(super) const PER_FILE_TIMEOUT: Duration = Duration::from_secs(600);

/// The interval at which `pg_stat_archiver` is polled while waiting for a result.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The number of attempts that the archiver makes on a file before it sleeps.
const ATTEMPTS_PER_FILE: u64 = 3;

pub(super) struct Archiver {
    pub(super) data_dir: PathBuf,
    pub(super) session: Arc<Session>,
    pub(super) target: Target,
    pub(super) cancel: Cancel,
}

/// The row of `pg_stat_archiver`.
pub(super) struct Statistics {
    archived: u64,
    failed: u64,
    last_failed: Option<String>,
}

impl Archiver {
    /// Queues the file `name` and waits. Returns whether it was archived, or `None` if there was no result. The file stays queued unless it
    /// was archived.
    pub(super) async fn submit(&self, name: &str) -> Option<bool> {
        let before = self.statistics().await?;
        if !self.mark(name, Status::Ready).await {
            return None;
        }
        let ready = wal::status_file(&self.data_dir, name, Status::Ready);
        let deadline = Deadline::after(PER_FILE_TIMEOUT);
        self.wake().await;
        loop {
            let now = self.next_statistics(deadline).await?;
            if !tokio::fs::try_exists(&ready).await.ok()? {
                return Some(true);
            }
            if now.failed > before.failed && now.last_failed.as_deref() == Some(name) {
                return Some(false);
            }
            // The archiver is stuck on an earlier file.
            if now.failed >= before.failed + ATTEMPTS_PER_FILE {
                return None;
            }
        }
    }

    /// Whether the archiver's next result since `before` is a success. Failures on `withdrawn`, which it may still retry, are ignored.
    pub(super) async fn succeeds(&self, before: &Statistics, withdrawn: &str) -> bool {
        let deadline = Deadline::after(PER_FILE_TIMEOUT);
        self.wake().await;
        while let Some(now) = self.next_statistics(deadline).await {
            if now.failed > before.failed && now.last_failed.as_deref() != Some(withdrawn) {
                return false;
            }
            if now.archived > before.archived {
                return true;
            }
        }
        false
    }

    pub(super) async fn statistics(&self) -> Option<Statistics> {
        let sql = "SELECT archived_count, failed_count, last_failed_wal FROM pg_catalog.pg_stat_archiver WHERE NOT pg_catalog.pg_is_in_recovery()";
        let (rows, _) = self.session.query(&self.target, sql, Deadline::after(PROGRAM_TIMEOUT)).await.ok()?;
        let row = rows.first()?;
        Some(Statistics { archived: row.value(0)?, failed: row.value(1)?, last_failed: row.text(2).map(str::to_owned) })
    }

    async fn next_statistics(&self, deadline: Deadline) -> Option<Statistics> {
        tokio::time::sleep(POLL_INTERVAL).await;
        if self.cancel.is_cancelled() || deadline.has_passed() {
            return None;
        }
        self.statistics().await
    }

    pub(super) async fn mark(&self, name: &str, status: Status) -> bool {
        let (data_dir, name) = (self.data_dir.clone(), name.to_owned());
        let marked = blocking(move || wal::mark(&data_dir, &name, status)).await;
        marked.inspect_err(|error| tracing::error!("cannot set an archive status: {error}")).is_ok()
    }

    /// Changes the status of those `files` that have the status `from`.
    pub(super) async fn change_statuses(&self, files: &[String], from: Status, to: Status) {
        let (data_dir, files) = (self.data_dir.clone(), files.to_vec());
        let changed = blocking(move || files.iter().try_for_each(|name| wal::change_status(&data_dir, name, from, to).map(drop))).await;
        if let Err(error) = changed {
            tracing::error!("cannot set an archive status: {error}");
        }
    }

    pub(super) async fn wake(&self) {
        let data_dir = self.data_dir.clone();
        blocking(move || Process::owner_of(&data_dir).iter().for_each(Process::wake_archiver)).await;
    }
}
