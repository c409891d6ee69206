//! SQL in any database of the node's own server, or of a private one.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result};
use dcs_core::Deadline;

use crate::postgres::LocalPostgres;
use crate::postgres::client::connection::{Connection, PATIENT_OPTIONS, Row, Target};

/// The time limit of a query.
pub(super) const QUERY: Duration = Duration::from_secs(60);

/// A superuser's way into one server.
#[derive(Clone, Debug)]
pub(super) struct Login {
    target: Target,
    options: String,
}

impl Login {
    pub(super) fn of(postgres: &LocalPostgres) -> Self {
        Self::new(postgres.target(), "")
    }

    pub(super) fn new(target: Target, options: &str) -> Self {
        Self { target, options: format!("{PATIENT_OPTIONS} {options}") }
    }

    /// Without a `database`, it connects to the usual one.
    pub(super) async fn connect(&self, database: Option<&str>) -> Result<Connection> {
        let target = Target { dbname: database.unwrap_or(&self.target.dbname).to_owned(), ..self.target.clone() };
        Ok(Connection::open(&target, "Patroni", &self.options, Deadline::after(QUERY)).await?)
    }

    pub(super) async fn query(&self, database: Option<&str>, sql: &str) -> Result<Vec<Row>> {
        Ok(self.connect(database).await?.query(sql, Deadline::after(QUERY)).await?)
    }

    /// The first column of the result of `sql`.
    pub(super) async fn names(&self, sql: &str) -> Result<Vec<String>> {
        Ok(self.query(None, sql).await?.iter().map(|row| text(row, 0)).collect())
    }

    /// Those that accept connections, oldest first.
    pub(super) async fn databases(&self) -> Result<Vec<String>> {
        self.names("SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2 ORDER BY oid").await
    }

    /// The names that `sql` returns in any database.
    pub(super) async fn everywhere(&self, sql: &str) -> Result<Vec<String>> {
        let mut found = BTreeSet::new();
        for database in self.databases().await? {
            let rows = self.query(Some(&database), sql).await.with_context(|| format!("the superuser needs access to {database}"))?;
            found.extend(rows.iter().map(|row| text(row, 0)));
        }
        Ok(found.into_iter().collect())
    }
}

/// A null is empty.
pub(super) fn text(row: &Row, column: usize) -> String {
    row.text(column).unwrap_or_default().to_owned()
}
