//! Creates logical slots, advances them on a standby and copies them from the leader.
//!
//! Each slot belongs to one database and needs a connection to that database.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::Path;
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::Lsn;

use super::slot_wal::Incomplete;
use crate::cancel::Cancel;
use crate::postgres::client::connection::{CONNECT_TIMEOUT, Connection, NO_TIMEOUT_OPTIONS, SqlError, from_hex, literal, text_array};
use crate::postgres::datadir::data_dir;
use crate::postgres::process::umask;
use crate::postgres::{LocalPostgres, blocking};
use crate::types::observation::{LeaderSlots, LogicalReport, Upstream};
use crate::types::server::{OperationFailed, SlotState};
use crate::types::slots::{LeaderLook, LogicalSlot, LogicalWork};

/// Timeout for creating a slot, which waits for every running transaction.
const CREATE_TIMEOUT: Duration = Duration::from_secs(60);

/// Session options for creating slots. The server's timeout expires a little before the agent's.
const CREATE_OPTIONS: &str = "-c statement_timeout=55000 -c search_path=pg_catalog";

/// Timeout for advancing one slot, which decodes all the WAL that it skips.
const ADVANCE_TIMEOUT: Duration = Duration::from_secs(3600);

/// The `application_name` of these connections.
const APPLICATION: &str = "Patroni heartbeat";

/// The name of the temporary slot that tests a new definition.
const TRIAL: &str = "quorate_trial";

/// The SQLSTATE for a slot whose WAL has been removed.
const UNDEFINED_FILE: &str = "58P01";

/// The SQLSTATE for a slot that was invalidated, or never reserved WAL.
const NOT_IN_PREREQUISITE_STATE: &str = "55000";

/// Whether this error means that the slot can never advance again.
fn is_broken(error: &SqlError) -> bool {
    matches!(error, SqlError::Refused { code, .. } if code == UNDEFINED_FILE || code == NOT_IN_PREREQUISITE_STATE)
}

impl LocalPostgres {
    pub(crate) async fn work_on_logical_slots(&self, work: &LogicalWork, cancel: &Cancel) -> LogicalReport {
        let mut report = LogicalReport::default();
        let mut incomplete = Incomplete::default();
        if let Some(check) = &work.look {
            // Fetch the files first, because a slot must not be verified against the leader before it has them.
            match self.fetch_slot_files(&check.leader, cancel).await {
                Ok(left) => (incomplete, report.leader) = (left, self.check_leader_slots(check).await),
                Err(error) => tracing::error!("Failed to fetch the files of logical slots from {}: {error}", check.leader.name),
            }
            report.broken.clone_from(&incomplete.outdated);
        }
        let has_wal = |name: &String| !incomplete.unfinished.contains(name) && !incomplete.outdated.contains(name);
        let mut creations: BTreeMap<&str, Vec<&LogicalSlot>> = BTreeMap::new();
        for slot in &work.create {
            creations.entry(&slot.database).or_default().push(slot);
        }
        for (database, slots) in creations {
            if !cancel.is_cancelled() {
                self.create_in(database, &slots, &mut report).await;
            }
        }
        let mut advances: BTreeMap<&str, Vec<(&LogicalSlot, Lsn)>> = BTreeMap::new();
        for (slot, target) in work.advance.iter().filter(|(slot, _)| has_wal(&slot.name)) {
            advances.entry(&slot.database).or_default().push((slot, *target));
        }
        for (database, slots) in advances {
            self.advance_in(database, &slots, cancel, &mut report).await;
        }
        report
    }

    async fn open_database(&self, database: &str, options: &str) -> Result<Connection, SqlError> {
        let mut target = self.target();
        database.clone_into(&mut target.dbname);
        Connection::open(&target, APPLICATION, options, Deadline::after(CONNECT_TIMEOUT)).await
    }

    async fn create_in(&self, database: &str, slots: &[&LogicalSlot], report: &mut LogicalReport) {
        let mut connection = match self.open_database(database, CREATE_OPTIONS).await {
            Ok(connection) => connection,
            Err(error) => return tracing::error!("Failed to create logical replication slots in database {database}: {error}"),
        };
        for slot in slots {
            let (name, plugin) = (&slot.name, &slot.plugin);
            match create_slot(&mut connection, slot).await {
                Ok(false) => {}
                Ok(true) => {
                    tracing::info!("Created logical replication slot '{name}' plugin='{plugin}'");
                    report.created.push(name.clone());
                }
                Err(error) => {
                    tracing::error!("Failed to create logical replication slot '{name}' plugin='{plugin}': {error}");
                    if error.is_connection_problem() {
                        return;
                    }
                }
            }
        }
    }

    async fn advance_in(&self, database: &str, slots: &[(&LogicalSlot, Lsn)], cancel: &Cancel, report: &mut LogicalReport) {
        if cancel.is_cancelled() {
            return;
        }
        let mut connection = match self.open_database(database, NO_TIMEOUT_OPTIONS).await {
            Ok(connection) => connection,
            Err(error) => return tracing::error!("Failed to advance replication slots in database {database}: {error}"),
        };
        for (slot, target) in slots {
            if cancel.is_cancelled() {
                return;
            }
            let sql = format!("SELECT pg_catalog.pg_replication_slot_advance({}, '{target}')", literal(&slot.name));
            match connection.query(&sql, Deadline::after(ADVANCE_TIMEOUT)).await {
                Ok(_) => report.advanced.push(slot.name.clone()),
                Err(error) => {
                    tracing::error!("Failed to advance logical replication slot '{}': {error}", slot.name);
                    if is_broken(&error) {
                        report.broken.push(slot.name.clone());
                    }
                    if error.is_connection_problem() {
                        return;
                    }
                }
            }
        }
    }

    async fn check_leader_slots(&self, check: &LeaderLook) -> Option<LeaderSlots> {
        let names = check.logical.iter().chain([&check.physical]);
        let sql = format!(
            "SELECT slot_name, catalog_xmin FROM pg_catalog.pg_get_replication_slots() \
             WHERE NOT pg_catalog.pg_is_in_recovery() AND slot_name = ANY({})",
            text_array(names)
        );
        let rows = match self.query_leader_slots(&check.leader, &sql, Deadline::after(CONNECT_TIMEOUT * 2)).await {
            Ok(rows) => rows,
            Err(error) => {
                tracing::error!("Failed to check {} physical slot on the primary: {error}", check.physical);
                return None;
            }
        };
        let catalog_xmins = rows.iter().filter_map(|row| Some((row.text(0)?.to_owned(), row.value(1)))).collect();
        let sql = "SELECT pg_catalog.current_setting('hot_standby_feedback')::pg_catalog.bool";
        let sends_feedback = match self.heartbeat.query(&self.target(), sql, Deadline::after(CONNECT_TIMEOUT)).await {
            Ok((rows, _)) => rows.first().is_some_and(|row| row.flag(0)),
            Err(error) => {
                tracing::error!("Failed to check the hot_standby_feedback setting: {error}");
                return None;
            }
        };
        Some(LeaderSlots { physical: check.physical.clone(), catalog_xmins, sends_feedback })
    }

    /// Connects as the rewind user, who may read the leader's files.
    async fn query_leader_slots(
        &self,
        leader: &Upstream,
        sql: &str,
        deadline: Deadline,
    ) -> Result<Vec<crate::postgres::client::connection::Row>, SqlError> {
        self.connect_to_member(leader, deadline).await?.query(sql, deadline).await
    }

    pub(crate) async fn read_slots_of(
        &self,
        leader: &Upstream,
        slots: &[LogicalSlot],
        deadline: Deadline,
    ) -> Result<Vec<SlotState>, OperationFailed> {
        let failover = if self.major().await.is_some_and(|major| major >= 170_000) { " AND NOT s.failover" } else { "" };
        // A slot without `restart_lsn` has lost its WAL, so a copy of it would be useless.
        let sql = format!(
            "SELECT s.slot_name, d.datname, s.plugin, pg_catalog.encode(\
             pg_catalog.pg_read_binary_file('pg_replslot/' || s.slot_name || '/state'), 'hex') \
             FROM pg_catalog.pg_get_replication_slots() AS s JOIN pg_catalog.pg_database AS d ON d.oid = s.datoid \
             WHERE NOT pg_catalog.pg_is_in_recovery() AND s.restart_lsn IS NOT NULL{failover} AND s.slot_name = ANY({})",
            text_array(slots.iter().map(|slot| &slot.name))
        );
        let rows = self.query_leader_slots(leader, &sql, deadline).await.map_err(|error| OperationFailed(error.to_string()))?;
        let mut states = Vec::new();
        for row in &rows {
            let text = |column| row.text(column).unwrap_or_default();
            let Some(slot) = slots.iter().find(|slot| slot.name == text(0)) else { continue };
            if (slot.database.as_str(), slot.plugin.as_str()) != (text(1), text(2)) {
                tracing::warn!(
                    "Will not copy the logical slot \"{}\" due to the configuration mismatch: configuration=database {}, plugin {}; slot \
                     on the primary=database {}, plugin {}",
                    slot.name,
                    slot.database,
                    slot.plugin,
                    text(1),
                    text(2)
                );
                continue;
            }
            match from_hex(text(3)) {
                Some(content) if !content.is_empty() => states.push(SlotState { name: slot.name.clone(), content }),
                _ => tracing::error!("the state of logical slot {} on {} cannot be read", slot.name, leader.name),
            }
        }
        Ok(states)
    }

    pub(crate) async fn write_slot_states(&self, slots: Vec<SlotState>) -> Result<(), OperationFailed> {
        let data_dir = self.data_dir();
        let written = blocking(move || {
            let directory = data_dir.join("pg_replslot");
            for slot in &slots {
                write_slot(&data_dir, &directory, slot)?;
            }
            File::open(&directory)?.sync_all()
        });
        written.await.map_err(|error| OperationFailed(error.to_string()))
    }

    pub(crate) async fn force_feedback(&self, on: bool) -> Result<(), OperationFailed> {
        self.cached().feedback_enforced = on;
        if self.postmaster().await.is_none() {
            // The next start writes the setting.
            return Ok(());
        }
        if self.has_unread_parameters().await {
            return Err(OperationFailed("the parameters of the already running server have not been read yet".to_owned()));
        }
        let written = self.write_postgresql_conf(None).await;
        written.map_err(|error| OperationFailed(format!("postgresql.conf could not be written: {error}")))?;
        if !self.reload_server(true).await {
            return Err(OperationFailed("could not signal PostgreSQL to reload its configuration".to_owned()));
        }
        Ok(())
    }
}

/// Creates `slot` unless it exists. A slot with the same name but another database or plugin is dropped only after a temporary slot has
/// shown that the new definition works. Returns whether the slot is new.
async fn create_slot(connection: &mut Connection, slot: &LogicalSlot) -> Result<bool, SqlError> {
    let (name, plugin, deadline) = (literal(&slot.name), literal(&slot.plugin), Deadline::after(CREATE_TIMEOUT));
    let sql = format!("SELECT plugin = {plugin} AND database = current_database() FROM pg_replication_slots WHERE slot_name = {name}");
    let sql = match connection.query(&sql, deadline).await?.first().map(|row| row.flag(0)) {
        Some(true) => return Ok(false),
        None => format!("SELECT pg_create_logical_replication_slot({name}, {plugin})"),
        Some(false) => format!(
            "SELECT pg_create_logical_replication_slot('{TRIAL}', {plugin}, true); SELECT pg_drop_replication_slot({name}); \
             SELECT pg_copy_logical_replication_slot('{TRIAL}', {name}, false); SELECT pg_drop_replication_slot('{TRIAL}')"
        ),
    };
    connection.query(&sql, deadline).await.map(|_| true)
}

/// Installs the state file of one slot. At startup the server removes the leftovers of an interrupted attempt.
fn write_slot(data_dir: &Path, directory: &Path, slot: &SlotState) -> io::Result<()> {
    let (destination, temporary) = (directory.join(&slot.name), directory.join(format!("{}.tmp", slot.name)));
    remove_if_exists(&temporary)?;
    let mode = if umask::is_group_readable(data_dir) { 0o750 } else { 0o700 };
    DirBuilder::new().mode(mode).create(&temporary)?;
    let mut file = OpenOptions::new().write(true).create_new(true).open(temporary.join("state"))?;
    file.set_permissions(fs::Permissions::from_mode(data_dir::file_mode(data_dir).mode()))?;
    file.write_all(&slot.content)?;
    file.sync_all()?;
    File::open(&temporary)?.sync_all()?;
    remove_if_exists(&destination)?;
    fs::rename(&temporary, &destination)?;
    File::open(&destination)?.sync_all()
}

fn remove_if_exists(directory: &Path) -> io::Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn from_hex_decodes_valid_and_rejects_invalid_input() {
        assert_eq!(from_hex("00ffA1"), Some(vec![0, 255, 0xa1]));
        assert_eq!(from_hex(""), Some(Vec::new()));
        assert_eq!(from_hex("0"), None);
        assert_eq!(from_hex("zz"), None);
    }

    #[test]
    fn written_slot_replaces_old_slot_and_interrupted_copy() {
        let data = tempfile::tempdir().expect("a directory");
        let directory = data.path().join("pg_replslot");
        for left in ["ls", "ls.tmp"] {
            fs::create_dir_all(directory.join(left)).expect("a directory");
            fs::write(directory.join(left).join("state"), "old").expect("a file");
            fs::write(directory.join(left).join("xid-1.snap"), "old").expect("a file");
        }
        let slot = SlotState { name: "ls".to_owned(), content: vec![1, 2, 3] };
        write_slot(data.path(), &directory, &slot).expect("written");
        let found: Vec<_> = fs::read_dir(&directory).expect("readable").map(|entry| entry.expect("an entry").file_name()).collect();
        assert_eq!(found, ["ls"]);
        let state = directory.join("ls").join("state");
        assert_eq!(fs::read(&state).expect("readable"), [1, 2, 3]);
        assert_eq!(fs::read_dir(directory.join("ls")).expect("readable").count(), 1, "no file of the old slot may remain");
        let mode = |path: &Path| fs::metadata(path).expect("the path exists").permissions().mode() & 0o777;
        assert_eq!((mode(&directory.join("ls")) & 0o007, mode(&state) & 0o007), (0, 0), "other users must have no access");
    }
}
