//! The background worker of pgBackRest's asynchronous `archive-push`.
//!
//! The worker detaches from the server and keeps reading `pg_wal` after a shutdown. It could then archive a segment that a rewind is
//! overwriting, or acknowledge a file name that new data reuses.

use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dcs_core::Deadline;

use super::processes;
use crate::postgres::{LocalPostgres, PROGRAM_TIMEOUT, blocking};

/// The file with the archiver's last error, relative to the data directory. Backups, clones and rewinds omit `pg_stat_tmp`.
pub(crate) const ARCHIVER_ERROR: &str = "pg_stat_tmp/archiver-error";

/// The file that records the time of the archiver's last timeout. The archiver skips the repository for a while after that.
pub(crate) const PUSH_TIMED_OUT: &str = "pg_stat_tmp/archive-push-timeout";

const ROLE: &[u8] = b"archive-push:async";
const POLL: Duration = Duration::from_millis(10);

/// Returns the pids of the workers that archive the WAL of `data_dir`. Blocks.
pub(crate) fn find(data_dir: &Path) -> Vec<i32> {
    let spellings = [fs::canonicalize(data_dir), std::path::absolute(data_dir.components().collect::<PathBuf>())];
    let directories = Vec::from_iter(spellings.into_iter().flatten().map(|path| path.join("pg_wal")));
    processes::pids().filter(|pid| directories.iter().any(|wal| is_worker_for(*pid, wal))).collect()
}

fn is_worker_for(pid: i32, wal: &Path) -> bool {
    let Ok(line) = fs::read(format!("/proc/{pid}/cmdline")) else { return false };
    let has_argument = |wanted: &[u8]| line.split(|byte| *byte == 0).any(|word| word == wanted);
    if !has_argument(ROLE) || !has_argument(wal.as_os_str().as_bytes()) {
        return false;
    }
    // The same path can name another directory in a container.
    let identity = |path: &Path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    identity(Path::new(&format!("/proc/{pid}/root{}", wal.display()))) == identity(wal)
}

/// Kills the workers if the archiver has recorded an error, and returns whether there were any. A slow worker keeps running. Blocks.
fn kill_if_failing(data_dir: &Path) -> bool {
    if !data_dir.join(ARCHIVER_ERROR).exists() {
        return false;
    }
    let workers = find(data_dir);
    for pid in &workers {
        processes::kill_tree(*pid);
    }
    !workers.is_empty()
}

impl LocalPostgres {
    /// Sets the directory in which the worker acknowledges files.
    pub(crate) fn set_archive_spool(&self, directory: PathBuf) {
        self.cached().archive_spool = Some(directory);
    }

    /// Kills the worker if archiving fails. The worker may hang on a previous repository, and its lock prevents a new one from starting.
    pub(crate) async fn replace_failing_archive_worker(&self) {
        let data_dir = self.data_dir();
        if blocking(move || kill_if_failing(&data_dir)).await {
            tracing::info!("stopped pgBackRest's archive worker, so that a new one reads the configuration");
        }
    }

    /// Kills the worker, and removes its acknowledgements. The server must be stopped.
    pub(crate) async fn stop_archive_worker(&self) {
        let data_dir = self.data_dir();
        let killed = blocking(move || Vec::from_iter(find(&data_dir).into_iter().flat_map(processes::kill_tree))).await;
        if !killed.is_empty() {
            tracing::info!("stopped pgBackRest's archive worker");
        }
        // The wait may time out: a killed worker that hangs in the kernel dies before it runs any more of its own code.
        let deadline = Deadline::after(PROGRAM_TIMEOUT);
        while killed.iter().any(processes::is_alive) && !deadline.has_passed() {
            tokio::time::sleep(POLL).await;
        }
        let Some(spool) = self.cached().archive_spool.clone() else { return };
        if let Err(error) = tokio::fs::remove_dir_all(spool).await
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!("cannot clear pgBackRest's spool: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_failing_worker_of_this_directory_is_killed() {
        let root = tempfile::tempdir().unwrap();
        let start = |role: &str, name: &str| {
            let wal = root.path().join(name).join("pg_wal");
            fs::create_dir_all(&wal).unwrap();
            let mut command = tokio::process::Command::new("sh");
            command.args(["-c", "read line", role]).arg(wal).stdin(std::process::Stdio::piped()).kill_on_drop(true).spawn().unwrap()
        };
        let mut processes = [start("archive-push:async", "data"), start("archive-push:async", "data2"), start("archive-push", "data")];
        let expected = [i32::try_from(processes[0].id().unwrap()).unwrap()];
        store_servers::eventually("the worker is found", Duration::from_secs(60), || async {
            let found = find(&root.path().join("data/"));
            if found == expected { Ok(()) } else { Err(format!("{found:?}")) }
        })
        .await;

        let data = root.path().join("data");
        assert!(!kill_if_failing(&data));
        assert_eq!(find(&data), expected);
        fs::create_dir(data.join("pg_stat_tmp")).unwrap();
        fs::write(data.join(ARCHIVER_ERROR), "").unwrap();
        assert!(kill_if_failing(&data));
        assert_eq!(processes[0].wait().await.unwrap().code(), None, "the worker must be killed by a signal");
        assert!(processes[1..].iter_mut().all(|other| other.try_wait().unwrap().is_none()));
    }
}
