//! Runs a user's statement with that user's privileges, and returns the rows with their column types.
//!
//! Login parameters are resolved as in libpq: explicit values, then environment variables, then the password file.

use std::collections::BTreeMap;

use dcs_core::{Deadline, chain};
use tokio_postgres::SimpleQueryMessage;
use tokio_postgres::types::Type;

use super::connection::{Connection, SqlError, Target};
use super::tls;
use crate::endpoint::ConnUrl;
use crate::settings::{Credentials, Secret};

/// The user and database. Absent values come from the environment.
#[derive(Clone, Debug, Default)]
pub struct Login {
    /// The user.
    pub user: Option<String>,
    /// The password.
    pub password: Option<Secret>,
    /// The database.
    pub dbname: Option<String>,
}

/// The result set of a statement.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Answer {
    /// The names and types of the columns.
    pub columns: Vec<(String, Kind)>,
    /// The values in text form; `None` for NULL.
    pub rows: Vec<Vec<Option<String>>>,
}

/// The type of a column, as far as it affects display.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// True or false.
    Boolean,
    /// Whole numbers.
    Integer,
    /// Floating-point numbers.
    Float,
    /// JSON.
    Json,
    /// Timestamps, with or without a time zone.
    Timestamp,
    /// Any other type.
    Text,
}

impl Kind {
    fn of(column: &Type) -> Self {
        match *column {
            Type::BOOL => Self::Boolean,
            Type::INT2 | Type::INT4 | Type::INT8 | Type::OID => Self::Integer,
            Type::FLOAT4 | Type::FLOAT8 => Self::Float,
            Type::JSON | Type::JSONB => Self::Json,
            Type::TIMESTAMP | Type::TIMESTAMPTZ => Self::Timestamp,
            _ => Self::Text,
        }
    }
}

/// The error of a failed login or statement.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    /// The SQLSTATE, if the error came from the server.
    pub code: Option<String>,
    /// The error message.
    pub message: String,
}

impl From<SqlError> for Refusal {
    fn from(error: SqlError) -> Self {
        let code = match &error {
            SqlError::Refused { code, .. } => Some(code.clone()),
            _ => None,
        };
        Self { code, message: error.to_string() }
    }
}

/// A database session that runs a user's statements.
#[derive(Debug)]
pub struct Inquiry(Connection);

impl Inquiry {
    /// Logs in at the published address of a server.
    ///
    /// # Errors
    ///
    /// The deadline passes, or the login is refused.
    pub async fn open(address: &ConnUrl, login: &Login, deadline: Deadline) -> Result<Self, Refusal> {
        Self::open_with(address, login, &BTreeMap::new(), deadline).await
    }

    /// Like [`Inquiry::open`], with `defaults` for libpq's TLS keywords. Environment variables override them.
    #[doc(hidden)]
    pub async fn open_with(
        address: &ConnUrl,
        login: &Login,
        defaults: &BTreeMap<String, String>,
        deadline: Deadline,
    ) -> Result<Self, Refusal> {
        let mut options = defaults.clone();
        options.extend(tls::with_environment(&BTreeMap::new()));
        let credentials = Credentials { username: login.user.clone(), password: login.password.clone(), options };
        let mut target = Target::new(&address.host, address.port, &credentials, "");
        let from_environment = || std::env::var("PGDATABASE").ok().filter(|name| !name.is_empty());
        target.dbname = login.dbname.clone().or_else(from_environment).unwrap_or_else(|| target.user_name());
        Ok(Self(Connection::open(&target, "Patroni ctl", "", deadline).await?))
    }

    /// Whether the server is in recovery.
    ///
    /// # Errors
    ///
    /// The server does not respond before the deadline.
    pub async fn is_in_recovery(&mut self, deadline: Deadline) -> Result<bool, Refusal> {
        let rows = self.0.query("SELECT pg_catalog.pg_is_in_recovery()", deadline).await?;
        Ok(rows.first().is_none_or(|row| row.flag(0)))
    }

    /// Runs the user's input without a time limit. Returns the first result with rows, or `None` if there is none.
    ///
    /// # Errors
    ///
    /// The server returns an error, or the connection is lost.
    ///
    /// # Cancel safety
    ///
    /// A dropped call leaves the statement running until the server notices that the session has ended.
    pub async fn ask(&mut self, statements: &str) -> Result<Option<Answer>, Refusal> {
        let refusal =
            |error: tokio_postgres::Error| Refusal { code: error.code().map(|code| code.code().to_owned()), message: chain(&error) };
        let client = self.0.client();
        // The simple protocol runs any input but reports no types. A statement that cannot be prepared gets text columns.
        let kinds: Vec<Kind> = match client.prepare(statements).await {
            Ok(prepared) => prepared.columns().iter().map(|column| Kind::of(column.type_())).collect(),
            Err(_) => Vec::new(),
        };
        let mut result: Option<Answer> = None;
        for message in client.simple_query(statements).await.map_err(refusal)? {
            match message {
                SimpleQueryMessage::RowDescription(columns) if result.is_none() => {
                    let kind = |index: usize| kinds.get(index).copied().unwrap_or(Kind::Text);
                    let columns = columns.iter().enumerate().map(|(index, column)| (column.name().to_owned(), kind(index))).collect();
                    result = Some(Answer { columns, rows: Vec::new() });
                }
                SimpleQueryMessage::Row(row) => {
                    let values = (0..row.len()).map(|column| row.try_get(column).ok().flatten().map(str::to_owned));
                    if let Some(result) = &mut result {
                        result.rows.push(values.collect());
                    }
                }
                SimpleQueryMessage::CommandComplete(_) if result.is_some() => break,
                _ => {}
            }
        }
        Ok(result)
    }
}
