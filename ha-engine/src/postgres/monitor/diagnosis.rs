//! Inspects the local server and tests this node's logins to the other members.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use dcs_core::{Deadline, chain};
use futures::future::join_all;

use crate::postgres::client::connection::{Connection, Row, SqlError, from_hex, literal, text_array};
use crate::postgres::client::session::Work;
use crate::postgres::client::walsender::Walsender;
use crate::postgres::datadir::volumes;
use crate::postgres::{LocalPostgres, blocking};
use crate::types::diagnosis::{Diagnosis, PreparedTransaction, Space, TlsFiles};
use crate::types::observation::Upstream;

/// The functions that `pg_rewind` calls on its source.
const REWIND_FUNCTIONS: [&str; 4] = [
    "pg_catalog.pg_ls_dir(text, boolean, boolean)",
    "pg_catalog.pg_stat_file(text, boolean)",
    "pg_catalog.pg_read_binary_file(text)",
    "pg_catalog.pg_read_binary_file(text, bigint, bigint, boolean)",
];

/// Returns one row per fault, with its kind, its subject and a number.
const FAULTS: &str = "\
    WITH slots AS (SELECT slot_name::text, active, wal_status, pg_wal_lsn_diff(\
        CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END, restart_lsn)::bigint AS kept \
        FROM pg_replication_slots WHERE slot_name <> 'quorate_archive') \
    SELECT 'lost', slot_name, 0 FROM slots WHERE wal_status = 'lost' \
    UNION ALL SELECT 'hoarding', slot_name, kept FROM slots \
        WHERE NOT active AND wal_status <> 'lost' AND kept > pg_size_bytes(current_setting('max_wal_size')) \
    UNION ALL SELECT 'archiver', last_failed_wal, 0 FROM pg_stat_archiver \
        WHERE last_failed_time > coalesce(last_archived_time, '-infinity') \
        AND (current_setting('archive_mode') = 'always' OR current_setting('archive_mode') = 'on' AND NOT pg_is_in_recovery()) \
    UNION ALL SELECT 'commit', setting, 0 FROM pg_settings WHERE name = 'synchronous_commit' AND setting IN ('off', 'local') \
    UNION ALL SELECT 'delay', '', 0 FROM pg_stat_activity WHERE wait_event = 'RecoveryApplyDelay' \
    UNION ALL SELECT 'timezone', current_setting('log_timezone'), 0 \
    UNION ALL SELECT 'certificate', current_setting('ssl_cert_file'), 0 WHERE current_setting('ssl')::boolean";

/// The condition for a forgotten prepared transaction. A transaction manager normally resolves one within moments, and one that was
/// prepared before the server started has lost its session.
const IS_FORGOTTEN: &str = "NOT pg_is_in_recovery() AND prepared < greatest(now() - interval '1 min', pg_postmaster_start_time())";

const TLS_FILES: &str = "\
    SELECT name, current_setting(name) FROM unnest('{ssl_cert_file, ssl_key_file, ssl_ca_file, ssl_crl_file}'::text[]) name \
    WHERE current_setting('ssl')::boolean AND current_setting(name) <> ''";

impl LocalPostgres {
    pub(crate) async fn read_tls_files(&self, deadline: Deadline) -> Result<TlsFiles, SqlError> {
        let mut connection = self.separate_session(Work::Short, deadline).await?;
        let mut files = TlsFiles::default();
        for row in connection.query(TLS_FILES, deadline).await? {
            let path = self.data_dir().join(row.text(1).unwrap_or_default());
            match row.text(0) {
                Some("ssl_cert_file") => files.certificate = Some(path),
                _ => files.others.push(path),
            }
        }
        Ok(files)
    }

    pub(crate) async fn run_diagnosis(&self, others: &[Upstream], deadline: Deadline) -> Diagnosis {
        let rewinds = self.settings().postgresql.use_pg_rewind;
        let data_dir = self.data_dir();
        let (replication, rewind, volumes, faults) = tokio::join!(
            join_all(others.iter().map(|other| self.try_replication_login(other, deadline))),
            join_all(others.iter().filter(|_| rewinds).map(|other| self.try_rewind_login(other, deadline))),
            deadline.bound("the free space", blocking(move || space(&data_dir))),
            self.read_faults(deadline),
        );
        let mut found = faults.unwrap_or_else(|error| Diagnosis { query_error: Some(error.to_string()), ..Diagnosis::default() });
        found.volumes = volumes.unwrap_or_default();
        for (other, login) in others.iter().zip(replication) {
            found.replication_logins.extend(login.err().map(|error| (other.name.clone(), error)));
        }
        for (other, login) in others.iter().zip(rewind) {
            let name = other.name.clone();
            match login {
                Ok(denied) if denied.is_empty() => {}
                Ok(denied) => found.rewind_logins.push((name, format!("the rewind user may not execute {}", denied.join(", ")))),
                Err(error) if error.is_out_of_connections() => found.connection_limits.push((name, error.to_string())),
                Err(error) => found.rewind_logins.push((name, error.to_string())),
            }
        }
        found
    }

    async fn try_replication_login(&self, other: &Upstream, deadline: Deadline) -> Result<(), String> {
        let target = self.upstream_target(other, &self.settings().postgresql.authentication.replication);
        let mut walsender = Walsender::open(&target, deadline).await.map_err(|error| chain(&error))?;
        let identity = walsender.identify(deadline).await;
        walsender.close(deadline).await;
        identity.map(drop).map_err(|error| chain(&error))
    }

    /// Logs in to `other` as the rewind user, and returns the rewind functions that this user may not execute.
    async fn try_rewind_login(&self, other: &Upstream, deadline: Deadline) -> Result<Vec<String>, SqlError> {
        let sql = format!("SELECT f FROM unnest({}) f WHERE NOT has_function_privilege(f, 'EXECUTE')", text_array(REWIND_FUNCTIONS));
        let rows = self.connect_to_member(other, deadline).await?.query(&sql, deadline).await?;
        Ok(rows.iter().filter_map(|row| row.value(0)).collect())
    }

    /// Uses its own connection, so that it never delays a status request.
    async fn read_faults(&self, deadline: Deadline) -> Result<Diagnosis, SqlError> {
        let mut connection = self.separate_session(Work::Short, deadline).await?;
        let mut found = Diagnosis { query_error: connection.refusal.as_ref().map(ToString::to_string), ..Diagnosis::default() };
        for row in connection.query(FAULTS, deadline).await? {
            let subject = row.text(1).unwrap_or_default().to_owned();
            match row.text(0) {
                Some("lost") => found.lost_slots.push(subject),
                Some("hoarding") => found.hoarding_slots.push((subject, row.value(2).unwrap_or_default())),
                Some("archiver") => found.unarchived = Some(subject),
                Some("commit") => found.local_commit = Some(subject),
                Some("delay") => found.is_delaying_replay = true,
                Some("timezone") => found.log_timezone = Some(subject),
                _ => found.certificate = Some(self.data_dir().join(subject)),
            }
        }
        found.prepared_transactions = prepared_transactions(&mut connection, IS_FORGOTTEN, deadline).await?;
        Ok(found)
    }
}

/// Returns the prepared transactions that match the SQL `condition`, oldest first.
pub(crate) async fn prepared_transactions(
    connection: &mut Connection,
    condition: &str,
    deadline: Deadline,
) -> Result<Vec<PreparedTransaction>, SqlError> {
    // A transaction identifier has the encoding of its own database. Only this cast returns its bytes without validating them.
    let bytes = r"replace(gid, E'\\', E'\\\\')::bytea";
    let sql = format!(
        "SELECT encode({bytes}, 'hex'), database, floor(extract(epoch FROM prepared))::bigint FROM pg_prepared_xacts \
         WHERE {condition} ORDER BY prepared"
    );
    let of_row = |row: &Row| {
        let prepared = jiff::Timestamp::from_second(row.value(2)?).ok()?;
        Some(PreparedTransaction { literal: literal_of(&from_hex(row.text(0)?)?), database: row.text(1)?.to_owned(), prepared })
    };
    Ok(connection.query(&sql, deadline).await?.iter().filter_map(of_row).collect())
}

/// Returns an SQL literal that evaluates to `bytes` in their own database and can be printed on one line.
fn literal_of(bytes: &[u8]) -> String {
    let is_plain = |text: &&str| !text.contains(char::is_control) && !text.contains("  ");
    if let Some(text) = std::str::from_utf8(bytes).ok().filter(is_plain) {
        return literal(text).trim_start().to_owned();
    }
    let escaped = |byte: &u8| if byte.is_ascii_alphanumeric() { char::from(*byte).to_string() } else { format!("\\x{byte:02x}") };
    format!("E'{}'", String::from_iter(bytes.iter().map(escaped)))
}

/// Returns the disk space of each distinct file system that holds the data directory, the WAL or a tablespace. Blocks.
fn space(data_dir: &Path) -> Vec<Space> {
    let mut seen = std::collections::BTreeSet::new();
    let is_new = |path: &std::path::PathBuf| path.metadata().is_ok_and(|metadata| seen.insert(metadata.dev()));
    volumes::directories(data_dir).into_iter().rev().filter(is_new).filter_map(|path| volumes::space(&path)).collect()
}
