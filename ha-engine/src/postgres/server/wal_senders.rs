//! Finds the WAL senders for which a fast shutdown waits. A stopping server accepts no queries, so they are listed before the signal.

use std::time::Duration;

use dcs_core::Deadline;

use crate::postgres::client::connection::Row;
use crate::postgres::datadir::control::ClusterState;
use crate::postgres::process::postmaster::{PidFile, Process};
use crate::postgres::{LocalPostgres, blocking};
use crate::types::server::WalSender;

/// How long the list may delay the shutdown.
const QUERY: Duration = Duration::from_secs(3);

const SENDERS: &str = "SELECT w.pid, a.application_name, pg_catalog.host(a.client_addr), s.slot_name, s.slot_type = 'logical', \
    w.sent_lsn < CASE WHEN pg_catalog.pg_is_in_recovery() THEN pg_catalog.pg_last_wal_replay_lsn() \
    ELSE pg_catalog.pg_current_wal_flush_lsn() END \
    FROM pg_catalog.pg_stat_get_wal_senders() AS w JOIN pg_catalog.pg_stat_get_activity(NULL) AS a ON a.pid = w.pid \
    LEFT JOIN pg_catalog.pg_replication_slots AS s ON s.active_pid = w.pid";

impl LocalPostgres {
    /// Call it just before a shutdown signal. After a failure, an earlier list for the same postmaster stays.
    pub(crate) async fn list_wal_senders(&self, postmaster: &Process) {
        let process = postmaster.clone();
        if blocking(move || process.wal_senders()).await.is_empty() {
            return;
        }
        match self.heartbeat.query(&self.target(), SENDERS, Deadline::after(QUERY)).await {
            Ok((rows, _)) => self.cached().wal_senders = Some((postmaster.pid(), rows.iter().filter_map(read_sender).collect())),
            Err(error) => tracing::warn!("could not list the WAL senders, so the shutdown waits for all of them: {error}"),
        }
    }

    pub(crate) async fn find_blocking_wal_senders(&self) -> Vec<WalSender> {
        let Some((pid, mut senders)) = self.cached().wal_senders.clone() else { return Vec::new() };
        let Some(postmaster) = self.cached().postmaster.clone().filter(|postmaster| postmaster.pid() == pid) else { return Vec::new() };
        let data_dir = self.data_dir();
        blocking(move || {
            let is_stopping = PidFile::read(&data_dir).is_some_and(|file| file.status.as_deref() == Some("stopping"));
            // The senders are asked to finish only after the last session. A child that only rejects a connection sets no title.
            if !is_stopping || postmaster.client_backends().iter().any(|title| title.starts_with("postgres: ")) {
                return Vec::new();
            }
            let alive = postmaster.wal_senders();
            senders.retain(|sender| alive.contains(&sender.pid));
            awaited(senders, ClusterState::peek(&data_dir))
        })
        .await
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
    })
}

/// Logical senders must exit before the shutdown checkpoint, and physical ones stay to send it.
fn awaited(mut senders: Vec<WalSender>, state: Option<ClusterState>) -> Vec<WalSender> {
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

    #[test]
    fn a_sender_that_waits_for_the_checkpoint_blocks_nothing() {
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
            assert_eq!(awaited(senders.to_vec(), Some(state)), expected, "{state:?}");
        }
    }
}
