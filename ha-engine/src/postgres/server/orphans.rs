//! Kills backends that outlive their postmaster.
//!
//! After `kill -9` of the postmaster, a busy backend finishes its statement and can still commit. It also keeps the shared
//! memory segment, so PostgreSQL refuses to start.

use std::path::Path;
use std::time::Duration;

use dcs_core::Deadline;

use crate::postgres::process::postmaster::{PidFile, Process};
use crate::postgres::process::processes::{self, Stat};
use crate::postgres::process::server_processes;
use crate::postgres::{LocalPostgres, blocking};

/// The interval between checks for processes that were killed.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl LocalPostgres {
    /// Kills the server processes of the data directory unless a postmaster owns it. Returns `true` once none is left.
    pub(crate) async fn kill_orphaned_backends(&self, deadline: Deadline) -> bool {
        let sweep = async {
            loop {
                let data_dir = self.data_dir();
                let (found, owned) = blocking(move || scan(&data_dir)).await;
                if owned || self.cached().postmaster.as_ref().is_some_and(|known| known.is_postmaster() && known.is_alive()) {
                    return false;
                }
                if found.is_empty() {
                    return true;
                }
                let pids: Vec<i32> = found.iter().map(|stat| stat.pid).collect();
                tracing::warn!("killing PostgreSQL processes that run without a postmaster: {pids:?}");
                server_processes::kill_all(&found);
                while found.iter().any(processes::is_alive) {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
        };
        deadline.bound("kill orphaned backends", sweep).await.unwrap_or_else(|timeout_error| {
            tracing::error!("{timeout_error}");
            false
        })
    }
}

/// Returns the server processes of `data_dir`, and whether a postmaster owns it. Omits a single-user server, which has no clients.
fn scan(data_dir: &Path) -> (Vec<Stat>, bool) {
    // Scan first: a server that starts meanwhile writes its pid file before it maps shared memory.
    let mut found = server_processes::of(data_dir);
    let single_user = PidFile::read(data_dir).and_then(|file| file.pid.checked_neg());
    found.retain(|stat| Some(stat.pid) != single_user);
    (found, Process::owner_of(data_dir).is_some_and(|owner| owner.is_postmaster()))
}
