//! Terminates the sessions that block WAL replay, and no others.
//!
//! Lowering `max_standby_streaming_delay` would not help, because the startup process reloads nothing while it waits for a query. No view
//! shows whose snapshot or buffer pin it waits for, so the agent derives that from the WAL record that is being replayed.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::Lsn;

use crate::postgres::LocalPostgres;
use crate::postgres::client::connection::{Connection, SHORT_OPTIONS, SqlError, Target};

/// The wait after a snapshot holder is terminated. The startup process checks at least once a second whether a snapshot is gone.
const SNAPSHOT_CHECK: Duration = Duration::from_millis(1200);
/// The wait before a pin holder is terminated. Within it a short query releases its pin, and a released pin wakes the startup process.
const PIN_CHECK: Duration = Duration::from_millis(100);

const STARTUP_WAIT: &str = "SELECT a.pid, a.wait_event_type, a.wait_event, pg_catalog.pg_last_wal_replay_lsn() \
    FROM pg_catalog.pg_stat_get_activity(NULL) AS a WHERE a.backend_type = 'startup'";

/// The lowercased `pg_waldump` labels for the newest transaction whose rows a record removes. The first is used since PostgreSQL 16.
const HORIZON_LABELS: [&str; 6] =
    ["snapshotconflicthorizon", "conflict_xid", "latestremovedxid", "remxid", "cutoff xid", "newestredirectxid"];

/// The kind of recovery conflict that blocks the startup process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Conflict {
    Lock,
    Snapshot,
    Tablespace,
    BufferPin,
}

impl Conflict {
    fn of_wait(kind: &str, event: &str) -> Option<Self> {
        match (kind, event) {
            ("Lock", _) => Some(Self::Lock),
            (_, "RecoveryConflictSnapshot") => Some(Self::Snapshot),
            (_, "RecoveryConflictTablespace") => Some(Self::Tablespace),
            // PostgreSQL 19 renamed `BufferPin` to `BufferCleanup`.
            (_, "BufferPin" | "BufferCleanup") => Some(Self::BufferPin),
            _ => None,
        }
    }
}

/// The file of a relation. The database of a shared relation is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RelationFile {
    tablespace: u32,
    database: u32,
    number: u32,
}

/// The known details of the blocked WAL record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Cleanup {
    file: Option<RelationFile>,
    /// The conflict horizon. A snapshot conflicts with the record unless its `xmin` is newer.
    horizon: Option<u32>,
}

impl Cleanup {
    /// Parses the output of `pg_waldump` for one record.
    fn parse(dump: &str) -> Self {
        let description = dump.split_once("desc: ").map(|(_, text)| text.to_lowercase()).unwrap_or_default();
        let horizon = HORIZON_LABELS.iter().find_map(|label| numbers_after(&description, label, ':').last().copied());
        let file = match numbers_after(&description, "rel", '/')[..] {
            [tablespace, database, number] => Some(RelationFile { tablespace, database, number }),
            _ => None,
        };
        Self { file, horizon: horizon.filter(|horizon| *horizon != 0) }
    }

    /// Returns the SQL condition for sessions that can read the relation.
    fn in_database(self) -> String {
        match self.file {
            Some(file) if file.database != 0 => format!("a.datid = {}", file.database),
            _ => "true".to_owned(),
        }
    }
}

/// Returns the first group of numbers, joined by `separator`, that directly follows an occurrence of `label`.
fn numbers_after(text: &str, label: &str, separator: char) -> Vec<u32> {
    let read = |rest: &str| {
        let word =
            rest.trim_start_matches([':', ' ']).split(|character: char| !character.is_ascii_digit() && character != separator).next()?;
        word.split(separator).map(|number| number.parse().ok()).collect()
    };
    text.split(label).skip(1).find_map(read).unwrap_or_default()
}

impl LocalPostgres {
    /// Terminates the sessions that block WAL replay. Returns whether there were any.
    pub(crate) async fn end_conflicting_sessions(&self, deadline: Deadline) -> Result<bool, SqlError> {
        let (rows, _) = self.heartbeat.query(&self.target(), STARTUP_WAIT, deadline).await?;
        let Some(row) = rows.first() else { return Ok(false) };
        let conflict = Conflict::of_wait(row.text(1).unwrap_or_default(), row.text(2).unwrap_or_default());
        let (Some(conflict), Some(startup), Some(position)) = (conflict, row.value::<i32>(0), row.value::<Lsn>(3)) else {
            return Ok(false);
        };
        let selection = match conflict {
            // `pg_blocking_pids` does not work for the startup process.
            Conflict::Lock => format!(
                "a.pid IN (SELECT held.pid FROM pg_catalog.pg_locks AS held JOIN pg_catalog.pg_locks AS wanted USING (database, relation) \
                 WHERE held.granted AND NOT wanted.granted AND wanted.pid = {startup})"
            ),
            // PostgreSQL waits for every transaction, because any of them may have temporary files in the tablespace.
            Conflict::Tablespace => "a.pid IN (SELECT pid FROM pg_catalog.pg_locks WHERE locktype = 'virtualxid')".to_owned(),
            Conflict::Snapshot => self.snapshot_holders(position, deadline).await,
            Conflict::BufferPin => self.likely_pin_holder(position, deadline).await,
        };
        // Check the position again, because replay may have continued meanwhile.
        let sql = format!(
            "SELECT s.pid, pg_catalog.pg_terminate_backend(s.pid) FROM (SELECT a.pid FROM pg_catalog.pg_stat_get_activity(NULL) AS a \
             WHERE pg_catalog.pg_is_in_recovery() AND pg_catalog.pg_last_wal_replay_lsn() = '{position}' \
             AND a.datid IS NOT NULL AND a.pid <> pg_catalog.pg_backend_pid() AND {selection}) AS s"
        );
        let (ended, _) = self.heartbeat.query(&self.target(), &sql, deadline).await?;
        for pid in ended.iter().filter(|row| row.flag(1)).filter_map(|row| row.text(0)) {
            tracing::warn!("terminated the session with PID {pid}: it holds up the WAL replay that a promotion needs");
        }
        Ok(!ended.is_empty())
    }

    async fn snapshot_holders(&self, position: Lsn, deadline: Deadline) -> String {
        let cleanup = self.waiting_record(position, deadline).await;
        let in_database = cleanup.in_database();
        if let Some(horizon) = cleanup.horizon {
            return format!("{in_database} AND pg_catalog.age(a.backend_xmin) >= pg_catalog.age('{horizon}'::pg_catalog.xid)");
        }
        // Select the oldest snapshot, after a wait in case terminating the previous session was enough.
        tokio::time::sleep(SNAPSHOT_CHECK).await;
        format!("{in_database} AND a.backend_xmin IS NOT NULL ORDER BY pg_catalog.age(a.backend_xmin) DESC LIMIT 1")
    }

    /// Returns the SQL condition that selects one session that may hold the buffer pin. Such a session has a lock on the relation, and
    /// usually a snapshot. If there are several, they are terminated one at a time.
    async fn likely_pin_holder(&self, position: Lsn, deadline: Deadline) -> String {
        let cleanup = self.waiting_record(position, deadline).await;
        let relation = match cleanup.file {
            Some(file) => self.relation_of(file, deadline).await,
            None => None,
        };
        let lock = relation.map_or_else(|| "relation IS NOT NULL".to_owned(), |oid| format!("relation = {oid}"));
        tokio::time::sleep(PIN_CHECK).await;
        format!(
            "{} AND a.pid IN (SELECT pid FROM pg_catalog.pg_locks WHERE granted AND {lock}) \
             ORDER BY a.backend_xmin IS NULL, a.xact_start LIMIT 1",
            cleanup.in_database()
        )
    }

    /// Reads the blocked record, which follows `position`. The result is empty if `pg_waldump` fails.
    async fn waiting_record(&self, position: Lsn, deadline: Deadline) -> Cleanup {
        let deadline = deadline.at_most(deadline.remaining() / 3);
        let dump = async { self.dump_wal(self.shared_own_timeline(deadline).await?, position, 1).await };
        deadline.bound("pg_waldump", dump).await.ok().flatten().map(|(stdout, _)| Cleanup::parse(&stdout)).unwrap_or_default()
    }

    /// Returns the relation's OID, which only a session in its database can look up.
    async fn relation_of(&self, file: RelationFile, deadline: Deadline) -> Option<u32> {
        let (target, deadline) = (self.target(), deadline.at_most(deadline.remaining() / 2));
        let sql = format!("SELECT datname FROM pg_catalog.pg_database WHERE oid = {}", file.database);
        let (names, _) = self.heartbeat.query(&target, &sql, deadline).await.ok()?;
        let dbname = names.first().and_then(|row| row.text(0)).unwrap_or(&target.dbname).to_owned();
        let mut connection = Connection::open(&Target { dbname, ..target }, "Patroni", SHORT_OPTIONS, deadline).await.ok()?;
        let sql = format!("SELECT pg_catalog.pg_filenode_relation({}, {})::pg_catalog.oid", file.tablespace, file.number);
        connection.query(&sql, deadline).await.ok()?.first()?.value(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn horizon_and_relation_are_parsed_from_every_dump_format() {
        const BLOCK: &str = ", blkref #0: rel 1663/5/16384 blk 0";
        for (description, horizon) in [
            (format!("CLEAN remxid 738{BLOCK}"), Some(738)),
            (format!("PRUNE latestRemovedXid 738 nredirected 0 ndead 226{BLOCK}"), Some(738)),
            (format!("VISIBLE cutoff xid 738 flags 0x01{BLOCK}"), Some(738)),
            (format!("PRUNE_VACUUM_SCAN snapshotConflictHorizon: 738, isCatalogRel: F, nplans: 0{BLOCK}"), Some(738)),
            ("REUSE_PAGE rel 1663/5/16384; latestRemovedXid 2:738".to_owned(), Some(738)),
            ("REUSE_PAGE rel: 1663/5/16384, snapshotConflictHorizon: 0:738, isCatalogRel: F".to_owned(), Some(738)),
            (format!("PRUNE latestRemovedXid 0 nredirected 0 ndead 1{BLOCK}"), None),
            (format!("VACUUM nunused 226{BLOCK}"), None),
        ] {
            let dump = format!("rmgr: Heap2 len (rec/tot): 59/ 59, tx: 0, lsn: 0/03000028, prev 0/03000000, desc: {description}\n");
            let file = Some(RelationFile { tablespace: 1663, database: 5, number: 16384 });
            assert_eq!(Cleanup::parse(&dump), Cleanup { file, horizon }, "{description}");
        }
        assert_eq!(Cleanup::parse(""), Cleanup::default());
    }
}
