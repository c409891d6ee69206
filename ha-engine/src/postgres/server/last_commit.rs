//! Finds the end of a stopping primary's commits before its shutdown checkpoint, which can take minutes.
//!
//! A fast shutdown leaves asynchronous commits in the WAL buffers, and accepts no query that could flush them. A smart shutdown also
//! rejects new sessions, but keeps the agent's. The agent terminates the other sessions, flushes the WAL, then requests a fast shutdown.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::{Lsn, Timeline};
use nix::sys::signal::Signal;
use tokio::time::Instant;

use crate::postgres::client::connection::Row;
use crate::postgres::process::polling;
use crate::postgres::process::postmaster::{PidFile, Process};
use crate::postgres::state::LastCommit;
use crate::postgres::timeline::waldump;
use crate::postgres::{LocalPostgres, blocking};

/// How long a server that may be hung can delay its shutdown.
const FIRST_QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of the later queries, one of which waits for an fsync.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

const TIMELINE: &str = "SELECT pg_catalog.substr(pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_lsn()), 1, 8) \
    WHERE NOT pg_catalog.pg_is_in_recovery()";

/// Terminates every other process that can commit, and returns a row for each.
pub(crate) const TERMINATE_WRITERS: &str = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE pid <> pg_backend_pid() \
    AND (datid IS NOT NULL AND backend_type <> 'walsender' OR backend_type = 'logical replication launcher')";

/// Flushes the WAL with a commit. A commit flushes only if its transaction has an ID and has written a record. That record is a restore
/// point, which logical consumers do not see.
const FLUSH: &str = "BEGIN; SET LOCAL synchronous_commit = local; \
    SELECT pg_catalog.pg_create_restore_point('quorate: sessions ended'), pg_catalog.txid_current(); COMMIT";

impl LocalPostgres {
    /// Ends the sessions of a primary and flushes their commits. The caller must signal a shutdown next, also after a failure.
    pub(super) async fn flush_commits(&self, postmaster: &Process) {
        let last = self.end_sessions(postmaster).await;
        self.cached().last_commit = last;
    }

    async fn end_sessions(&self, postmaster: &Process) -> Option<LastCommit> {
        let rows = self.query_while_stopping(TIMELINE, FIRST_QUERY_TIMEOUT).await?;
        let timeline = Timeline(u32::from_str_radix(rows.first()?.text(0)?, 16).ok()?);
        postmaster.signal(Signal::SIGTERM);
        let began = Instant::now();
        loop {
            let data_dir = self.data_dir();
            let rejects_connections =
                blocking(move || PidFile::read(&data_dir).is_some_and(|file| file.status.as_deref() == Some("stopping"))).await;
            let writers = self.query_while_stopping(TERMINATE_WRITERS, QUERY_TIMEOUT).await?;
            if rejects_connections && writers.is_empty() {
                break;
            }
            tokio::time::sleep(polling::pause_after(began.elapsed())).await;
        }
        let end = self.query_while_stopping(FLUSH, QUERY_TIMEOUT).await?.first()?.value(0)?;
        Some(LastCommit { postmaster: postmaster.pid(), timeline, end })
    }

    async fn query_while_stopping(&self, sql: &str, limit: Duration) -> Option<Vec<Row>> {
        match self.heartbeat.query(&self.target(), sql, Deadline::after(limit)).await {
            Ok((rows, _)) => Some(rows),
            Err(error) => {
                tracing::warn!("could not flush the last commits, so a successor must wait for the shutdown checkpoint: {error}");
                None
            }
        }
    }

    /// See [`PostgresProcess::end_of_commits`](crate::ports::postgres::PostgresProcess::end_of_commits).
    pub(crate) async fn verified_end_of_commits(&self) -> Option<Lsn> {
        let postmaster = self.postmaster().await?;
        let last = self.cached().last_commit.filter(|last| last.postmaster == postmaster.pid())?;
        // A session that was still logging in, or a restarted background worker, may have committed just before the fast shutdown.
        let (records, _) = self.dump_wal(last.timeline, last.end, u8::MAX).await?;
        has_only_own_commit(&records).then_some(last.end)
    }
}

/// Whether `records`, which follow the restore point, are complete and contain no transaction but the one that created it.
fn has_only_own_commit(records: &str) -> bool {
    let is_truncated = records.lines().count() >= usize::from(u8::MAX);
    let transactions = records.lines().filter_map(waldump::parse_record).filter(|record| record.rmgr == "Transaction");
    !is_truncated && transactions.count() == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_commit_or_incomplete_wal_fails_verification() {
        let record = |rmgr: &str| format!("rmgr: {rmgr} len (rec/tot): 34/ 34, tx: 9, lsn: 0/030000D0, prev 0/03000060, desc: X\n");
        let own = record("Transaction");
        assert!(has_only_own_commit(&(own.clone() + &record("Standby"))));
        assert!(!has_only_own_commit(""));
        assert!(!has_only_own_commit(&own.repeat(2)));
        assert!(!has_only_own_commit(&(own + &record("Heap").repeat(254))));
    }
}
