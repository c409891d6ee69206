//! Collects planner statistics after an upgrade.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use dcs_core::Deadline;

use crate::admin::Node;
use crate::admin::local::login::{Login, QUERY_TIMEOUT, text};
use crate::admin::local::output::{abridged, listing};
use crate::postgres::client::connection::{Connection, SqlError, literal};

/// The timeout for analyzing one table.
const TABLE_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// The SQLSTATEs for a table that has been dropped in the meantime, either alone or with its schema.
const DROPPED: [&str; 2] = ["42P01", "3F000"];

const TABLES: &str = "SELECT oid::regclass FROM pg_class WHERE relkind IN ('r', 'm', 'p') AND relpersistence <> 't'";

/// The errors, by the name of the database or table.
type Failures = BTreeMap<String, String>;

impl Node {
    pub(crate) async fn analyze(&self, major: u32) -> Option<String> {
        const REMEDY: &str = "correct that, and run `vacuumdb --all --analyze-only`";
        let login = Login::of(&self.postgres);
        let databases = match login.databases().await {
            Ok(databases) => databases,
            Err(error) => return Some(format!("ANALYZE has failed: {error:#}; {REMEDY}")),
        };
        let mut failures = Failures::new();
        for target in (major < 18).then_some("1").into_iter().chain(["DEFAULT"]) {
            for database in &databases {
                if let Err(error) = self.analyze_database(&login, database, target, &mut failures).await {
                    failures.insert(format!("the database {database}"), format!("{error:#}"));
                }
            }
        }
        let described: Vec<String> = failures.iter().map(|(name, error)| format!("{name} ({})", abridged(error))).collect();
        listing("ANALYZE has failed for", &described).map(|note| format!("{note}; {REMEDY}"))
    }

    async fn analyze_database(&self, login: &Login, database: &str, target: &str, failures: &mut Failures) -> Result<()> {
        let mut connection = open(login, database, target).await?;
        // The partitions are analyzed with their parent.
        let mut pending = tables(&mut connection, "NOT relispartition").await?;
        let total = pending.len();
        let pass = if target == "1" { "coarse statistics" } else { "statistics" };
        while let Some(table) = pending.pop() {
            self.progress
                .set_text(format!("collecting {pass} in {database}: {} of {total} tables done", total.saturating_sub(pending.len() + 1)));
            let error = match connection.query(&format!("ANALYZE {table}"), Deadline::after(TABLE_TIMEOUT)).await {
                Ok(_) => continue,
                Err(SqlError::Refused { code, .. }) if DROPPED.contains(&code.as_str()) && !exists(&mut connection, &table).await? => {
                    continue;
                }
                Err(error) => error,
            };
            failures.insert(format!("{table} in {database}"), error.to_string());
            if !connection.is_usable() {
                connection = open(login, database, target).await?;
            }
            let children = format!("SELECT inhrelid FROM pg_inherits WHERE inhparent = to_regclass({})", literal(&table));
            pending.extend(tables(&mut connection, &format!("relispartition AND oid IN ({children})")).await?);
        }
        Ok(())
    }
}

async fn open(login: &Login, database: &str, target: &str) -> Result<Connection> {
    let mut connection = login.connect(Some(database)).await?;
    connection
        .query(&format!("SET synchronous_commit = local; SET default_statistics_target = {target}"), Deadline::after(QUERY_TIMEOUT))
        .await?;
    Ok(connection)
}

/// Returns the quoted names of the tables that match `condition`, oldest first.
async fn tables(connection: &mut Connection, condition: &str) -> Result<Vec<String>> {
    let rows = connection.query(&format!("{TABLES} AND {condition} ORDER BY oid"), Deadline::after(QUERY_TIMEOUT)).await?;
    Ok(rows.iter().map(|row| text(row, 0)).collect())
}

/// Whether `table` still exists. A function in an index expression can fail with the same SQLSTATE as a dropped table.
async fn exists(connection: &mut Connection, table: &str) -> Result<bool> {
    Ok(!tables(connection, &format!("oid = to_regclass({})", literal(table))).await?.is_empty())
}
