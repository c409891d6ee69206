//! Writes a small WAL record, for standbys that are waiting for the next record.

use dcs_core::Deadline;
use dcs_core::model::Lsn;

use crate::postgres::LocalPostgres;
use crate::postgres::client::connection::SqlError;
use crate::postgres::client::session::Work;

/// Returns the statement that writes the record.
///
/// From PostgreSQL 16 on, `pg_log_standby_snapshot` writes the record that a standby needs to accept connections. Older versions use a
/// commit record instead: a transaction that has an ID and changes nothing writes one, never waits for synchronous standbys, and is
/// invisible to logical decoding consumers (unlike a logical message). The WAL writer flushes either record within `wal_writer_delay`
/// (0.2 s; 0.24 s measured on 15), and standbys receive it then. A CHECKPOINT would be as fast on an idle server, but slow on a busy one.
fn statement(major: u32) -> &'static str {
    if major >= 160_000 { "SELECT pg_catalog.pg_log_standby_snapshot()" } else { "SELECT pg_catalog.txid_current()" }
}

impl LocalPostgres {
    /// Writes the record on a separate connection, so that monitoring does not wait for it.
    pub(crate) async fn write_small_record(&self, deadline: Deadline) {
        if let Err(error) = self.try_write_record(deadline).await {
            tracing::warn!("no WAL record could be written for waiting standbys: {error}");
        }
    }

    /// Writes the record, and returns the first position after the previously flushed WAL. The WAL writer flushes the record within
    /// `wal_writer_delay`.
    pub(crate) async fn write_marker_record(&self, switch_segment: bool, deadline: Deadline) -> Option<Lsn> {
        let write = async {
            let mut connection = self.separate_session(Work::NoTimeout, deadline).await?;
            let rows = connection.query("SELECT pg_catalog.pg_current_wal_flush_lsn()", deadline).await?;
            let sql = statement(connection.server_version);
            connection.query(sql, deadline).await?;
            if switch_segment {
                connection.query("SELECT pg_catalog.pg_switch_wal()", deadline).await?;
            }
            Ok::<_, SqlError>(rows.first().and_then(|row| row.value(0)).map(|Lsn(flushed)| Lsn(flushed.saturating_add(1))))
        };
        write.await.unwrap_or_else(|error| {
            tracing::warn!("could not write a WAL record: {error}");
            None
        })
    }

    async fn try_write_record(&self, deadline: Deadline) -> Result<(), SqlError> {
        let mut connection = self.separate_session(Work::Short, deadline).await?;
        let sql = statement(connection.server_version);
        connection.query(sql, deadline).await.map(drop)
    }
}
