//! Runs SQL in any database of the node's own server or of a private server.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result};
use dcs_core::Deadline;

use crate::postgres::LocalPostgres;
use crate::postgres::client::connection::{Connection, NO_TIMEOUT_OPTIONS, Row, Target};

/// The timeout for a query.
pub(in crate::admin) const QUERY_TIMEOUT: Duration = Duration::from_secs(60);

/// The parameters for connecting to one server as a superuser.
#[derive(Clone, Debug)]
pub(in crate::admin) struct Login {
    target: Target,
    options: String,
}

impl Login {
    pub(in crate::admin) fn of(postgres: &LocalPostgres) -> Self {
        Self::new(postgres.target(), "")
    }

    pub(in crate::admin) fn new(target: Target, options: &str) -> Self {
        Self { target, options: format!("{NO_TIMEOUT_OPTIONS} {options}") }
    }

    /// Connects to `database`, or to the target's default database for `None`.
    pub(in crate::admin) async fn connect(&self, database: Option<&str>) -> Result<Connection> {
        let target = Target { dbname: database.unwrap_or(&self.target.dbname).to_owned(), ..self.target.clone() };
        Ok(Connection::open(&target, "Patroni", &self.options, Deadline::after(QUERY_TIMEOUT)).await?)
    }

    pub(in crate::admin) async fn query(&self, database: Option<&str>, sql: &str) -> Result<Vec<Row>> {
        Ok(self.connect(database).await?.query(sql, Deadline::after(QUERY_TIMEOUT)).await?)
    }

    /// Returns the first column of the result of `sql`.
    pub(in crate::admin) async fn names(&self, sql: &str) -> Result<Vec<String>> {
        Ok(self.query(None, sql).await?.iter().map(|row| text(row, 0)).collect())
    }

    /// Returns the databases that accept connections, oldest first.
    pub(in crate::admin) async fn databases(&self) -> Result<Vec<String>> {
        self.names("SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2 ORDER BY oid").await
    }

    /// Runs `sql` in every database, and returns the distinct values of the first column.
    pub(in crate::admin) async fn names_in_all_databases(&self, sql: &str) -> Result<Vec<String>> {
        let mut found = BTreeSet::new();
        for database in self.databases().await? {
            let rows = self.query(Some(&database), sql).await.with_context(|| format!("the superuser needs access to {database}"))?;
            found.extend(rows.iter().map(|row| text(row, 0)));
        }
        Ok(found.into_iter().collect())
    }
}

/// Returns the text of `column`, or an empty string for NULL.
pub(in crate::admin) fn text(row: &Row, column: usize) -> String {
    row.text(column).unwrap_or_default().to_owned()
}
