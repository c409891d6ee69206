//! Reads the configuration of an unmanaged server, to generate an agent configuration for it.

use std::collections::BTreeMap;

use dcs_core::Deadline;

use crate::postgres::client::connection::{Connection, SqlError, Target, text_array};
use crate::postgres::client::conninfo::ConnInfo;
use crate::settings::Secret;
use crate::settings::cluster_wide::CLUSTER_WIDE;
use crate::settings::value::bool_word;

/// Parameters that are read even at their defaults: file locations, and those that must match on all nodes.
const ALWAYS_READ: [&str; 5] = ["config_file", "data_directory", "hba_file", "hosts_file", "ident_file"];

/// Parameters that are never read: a standby's upstream does not belong in the configuration, and may contain a password.
const NEVER_READ: [&str; 2] = ["primary_conninfo", "primary_slot_name"];

/// The configuration of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Survey {
    /// The server version number, such as 150013.
    pub version: u32,
    /// The parameters that are set in a file, on the command line or in the environment, plus the most important others, by name.
    pub parameters: BTreeMap<String, String>,
}

/// A server could not be inspected.
#[derive(Debug, thiserror::Error)]
pub enum SurveyError {
    /// The connection failed.
    #[error("Failed to establish PostgreSQL connection: {0}")]
    Connection(String),
    /// The user is not a superuser, and so cannot read every parameter.
    #[error("The provided user does not have superuser privilege")]
    NotSuperuser,
}

/// Parses a connection string or URL. Returns `None` if it is invalid.
pub fn connection_keywords(text: &str) -> Option<BTreeMap<String, String>> {
    let conninfo = ConnInfo::parse(text).filter(|conninfo| !conninfo.is_empty())?;
    Some(conninfo.iter().map(|(keyword, value)| (keyword.to_owned(), value.to_owned())).collect())
}

/// Whether libpq of the given `version` supports `keyword`.
pub fn is_known_to(keyword: &str, version: u32) -> bool {
    crate::postgres::client::conninfo::first_version_with(keyword) <= version
}

/// Connects with libpq's `keywords` and reads the server's configuration.
///
/// # Errors
///
/// Returns a [`SurveyError`] if the connection or a query fails, or if the user is not a superuser.
pub async fn survey(keywords: &BTreeMap<String, String>, deadline: Deadline) -> Result<Survey, SurveyError> {
    let get = |keyword: &str| keywords.get(keyword).filter(|value| !value.is_empty());
    let mut target = Target {
        hosts: get("host").map(|hosts| hosts.split(',').map(str::to_owned).collect()).unwrap_or_default(),
        port: get("port").and_then(|port| port.parse().ok()).unwrap_or(5432),
        user: get("user").cloned(),
        password: get("password").map(Secret::new),
        dbname: String::new(),
        tls: keywords.clone(),
        writable: false,
    };
    target.dbname = get("dbname").cloned().unwrap_or_else(|| target.user_name());
    let failed = |error: SqlError| SurveyError::Connection(error.to_string());
    // Send no session options, because they would hide the server's own values.
    let mut connection = Connection::open(&target, "Patroni", "", deadline).await.map_err(failed)?;
    let rows = connection.query("SELECT pg_catalog.current_setting('is_superuser')", deadline).await.map_err(failed)?;
    if rows.first().and_then(|row| row.text(0)).and_then(bool_word) != Some(true) {
        return Err(SurveyError::NotSuperuser);
    }
    let sql = format!(
        "SELECT name, pg_catalog.current_setting(name) FROM pg_catalog.pg_settings \
         WHERE (context <> 'internal' AND source IN ('configuration file', 'command line', 'environment variable') \
         AND category <> 'Write-Ahead Log / Recovery Target' AND setting <> '(disabled)' AND name <> ALL({})) OR name = ANY({})",
        text_array(NEVER_READ),
        text_array(ALWAYS_READ.into_iter().chain(CLUSTER_WIDE.iter().map(|parameter| parameter.name))),
    );
    let rows = connection.query(&sql, deadline).await.map_err(failed)?;
    let pair = |row: &crate::postgres::client::connection::Row| Some((row.text(0)?.to_owned(), row.text(1).unwrap_or_default().to_owned()));
    Ok(Survey { version: connection.server_version, parameters: rows.iter().filter_map(pair).collect() })
}
