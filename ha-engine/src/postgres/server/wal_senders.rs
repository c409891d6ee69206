//! Reads the backlog of the WAL senders and the archiver, and finds the senders for which a fast shutdown waits. A stopping server accepts
//! no queries, so the agent lists the senders before it signals the shutdown.

use std::time::Duration;

use dcs_core::Deadline;

use super::progress;
use crate::postgres::client::connection::Row;
use crate::postgres::datadir::control::ClusterState;
use crate::postgres::process::postmaster::{PidFile, Process};
use crate::postgres::{LocalPostgres, blocking};
use crate::types::backlog::Backlog;
use crate::types::server::{SenderProgress, WalSender};

/// How long listing the senders may delay the shutdown.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// The end of the WAL that a sender can send.
const WAL_END: &str = "CASE WHEN pg_catalog.pg_is_in_recovery() THEN pg_catalog.pg_last_wal_replay_lsn() \
    ELSE pg_catalog.pg_current_wal_flush_lsn() END";

const ARCHIVER: &str = "CASE WHEN pg_catalog.current_setting('archive_mode') \
        IN ('always', CASE WHEN NOT pg_catalog.pg_is_in_recovery() THEN 'on' END) \
    THEN (SELECT pg_catalog.count(*) FROM pg_catalog.pg_ls_dir('pg_wal/archive_status') AS file WHERE file LIKE '%.ready') ELSE 0 END, \
    last_failed_time > COALESCE(last_archived_time, '-infinity') FROM pg_catalog.pg_stat_archiver";

/// Returns the query that lists the WAL senders. Like a shutdown, it uses a receiver's write position if there is no flush position.
/// It reads `failover` through JSON, because older versions lack that column.
fn senders_sql() -> String {
    format!(
        "SELECT w.pid, a.application_name, pg_catalog.host(a.client_addr), s.slot_name, s.slot_type = 'logical', w.sent_lsn < {WAL_END}, \
         s.temporary, pg_catalog.to_json(s) ->> 'failover' = 'true', w.sent_lsn, COALESCE(w.flush_lsn, w.write_lsn, s.confirmed_flush_lsn), \
         w.reply_time, (SELECT setting FROM pg_catalog.pg_settings WHERE name = 'wal_sender_timeout') \
         FROM pg_catalog.pg_stat_get_wal_senders() AS w JOIN pg_catalog.pg_stat_get_activity(NULL) AS a ON a.pid = w.pid \
         LEFT JOIN pg_catalog.pg_replication_slots AS s ON s.active_pid = w.pid"
    )
}

impl LocalPostgres {
    /// Caches the list of WAL senders. Call it just before a shutdown signal. On failure, an earlier list for the same postmaster is kept.
    pub(crate) async fn list_wal_senders(&self, postmaster: &Process) {
        let process = postmaster.clone();
        if blocking(move || process.wal_senders()).await.is_empty() {
            return;
        }
        match self.heartbeat.query(&self.target(), &senders_sql(), Deadline::after(QUERY_TIMEOUT)).await {
            Ok((rows, _)) => self.cached().wal_senders = Some((postmaster.pid(), rows.iter().filter_map(read_sender).collect())),
            Err(error) => tracing::warn!("could not list the WAL senders, so the shutdown waits for all of them: {error}"),
        }
    }

    pub(crate) async fn read_backlog(&self, deadline: Deadline) -> Option<Backlog> {
        let sql = format!("SELECT {WAL_END}, {ARCHIVER}; {} WHERE w.state IN ('catchup', 'streaming')", senders_sql());
        let result = self.heartbeat.query(&self.target(), &sql, deadline).await;
        let (rows, _) = result.inspect_err(|error| tracing::warn!("could not read the backlog of the WAL senders: {error}")).ok()?;
        let (server, senders) = rows.split_first()?;
        Some(Backlog {
            flushed: server.value(0)?,
            unarchived: server.value(1)?,
            is_archiver_failing: server.flag(2),
            senders: senders.iter().filter_map(read_sender).collect(),
        })
    }

    /// Returns the senders that [`LocalPostgres::list_wal_senders`] cached for `postmaster`.
    pub(super) fn listed_wal_senders(&self, postmaster: &Process) -> Vec<WalSender> {
        let listed = self.cached().wal_senders.clone();
        listed.filter(|(pid, _)| *pid == postmaster.pid()).map(|(_, senders)| senders).unwrap_or_default()
    }

    pub(crate) async fn find_blocking_wal_senders(&self) -> Vec<WalSender> {
        let Some(postmaster) = self.cached().postmaster.clone() else { return Vec::new() };
        let mut senders = self.listed_wal_senders(&postmaster);
        if senders.is_empty() {
            return senders;
        }
        let data_dir = self.data_dir();
        let awaited = blocking(move || {
            let is_stopping = PidFile::read(&data_dir).is_some_and(|file| file.status.as_deref() == Some("stopping"));
            // The postmaster stops the senders only after the last session ends. A child that only rejects a connection sets no title.
            if !is_stopping || postmaster.client_backends().iter().any(|title| title.starts_with("postgres: ")) {
                return Vec::new();
            }
            let alive = postmaster.wal_senders();
            senders.retain(|sender| alive.contains(&sender.pid));
            for sender in &mut senders {
                sender.progress = progress::of_wal_sender(sender.pid, &sender.progress);
            }
            blocking_senders(senders, ClusterState::peek(&data_dir))
        });
        let awaited = awaited.await;
        for known in self.cached().wal_senders.iter_mut().flat_map(|(_, senders)| senders) {
            if let Some(sender) = awaited.iter().find(|sender| sender.pid == known.pid) {
                known.progress = sender.progress.clone();
            }
        }
        awaited
    }
}

fn read_sender(row: &Row) -> Option<WalSender> {
    Some(WalSender {
        pid: row.value(0)?,
        application_name: row.text(1)?.to_owned(),
        address: row.value(2),
        slot: row.value(3),
        is_logical: row.flag(4),
        has_backlog: row.flag(5),
        is_temporary: row.flag(6),
        is_failover: row.flag(7),
        sent: row.value(8).unwrap_or_default(),
        confirmed: row.value(9).unwrap_or_default(),
        last_reply: row.value(10),
        timeout: row.value(11).filter(|millis| *millis > 0).map(Duration::from_millis),
        progress: SenderProgress::default(),
    })
}

/// Returns the senders that the shutdown waits for in `state`. Logical senders must exit before the shutdown checkpoint, and physical
/// ones stay to send it.
fn blocking_senders(mut senders: Vec<WalSender>, state: Option<ClusterState>) -> Vec<WalSender> {
    match state {
        Some(ClusterState::ShutDown | ClusterState::ShutDownInRecovery) => {}
        Some(ClusterState::ShuttingDown) => senders.clear(),
        _ if senders.iter().any(|sender| sender.is_logical) => senders.retain(|sender| sender.is_logical),
        // A physical sender with a full socket keeps the checkpoint from beginning.
        _ => senders.retain(|sender| sender.has_backlog),
    }
    senders
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A sender that is only waiting for the shutdown checkpoint does not block the shutdown.
    #[test]
    fn blocking_senders_depend_on_shutdown_phase() {
        let healthy = WalSender { pid: 1, ..WalSender::default() };
        let stalled = WalSender { pid: 2, has_backlog: true, ..WalSender::default() };
        let logical = WalSender { pid: 3, is_logical: true, ..WalSender::default() };
        let all = [healthy, stalled, logical];
        for (senders, state, expected) in [
            (&all[..], ClusterState::InProduction, &all[2..]),
            (&all[..2], ClusterState::InProduction, &all[1..2]),
            (&all[..1], ClusterState::InProduction, &[]),
            (&all[..2], ClusterState::ShuttingDown, &[]),
            (&all[..2], ClusterState::ShutDown, &all[..2]),
        ] {
            assert_eq!(blocking_senders(senders.to_vec(), Some(state)), expected, "{state:?}");
        }
    }
}
