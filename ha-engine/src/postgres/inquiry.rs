//! What a person asks a server: their statement with their own rights, and the answer with the types of its columns.
//!
//! Where to log in as whom is found as libpq finds it: what is given, then its environment variables, then its password file.

use dcs_core::{Deadline, chain};
use tokio_postgres::SimpleQueryMessage;
use tokio_postgres::types::Type;

use super::connection::{Connection, SqlError, Target};
use crate::endpoint::ConnUrl;
use crate::settings::{Credentials, Secret};

/// Who asks, and in which database; what is absent is found in the environment.
#[derive(Clone, Debug, Default)]
pub struct Login {
    /// The user.
    pub user: Option<String>,
    /// The password.
    pub password: Option<Secret>,
    /// The database.
    pub dbname: Option<String>,
}

/// What a statement brought.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Answer {
    /// The names of its columns, and what they hold.
    pub columns: Vec<(String, Kind)>,
    /// The values in text form; nothing for NULL.
    pub rows: Vec<Vec<Option<String>>>,
}

/// What a column holds, as far as it matters to somebody who shows it.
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
    /// Moments, with or without a zone.
    Timestamp,
    /// Anything else; its text says it all.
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

/// There is no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    /// The server's error code, if it was the server who refused.
    pub code: Option<String>,
    /// Why, in words.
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

/// A session of a person.
#[derive(Debug)]
pub struct Inquiry(Connection);

impl Inquiry {
    /// Logs in at the published address of a server.
    ///
    /// # Errors
    ///
    /// Nobody answers there before the deadline, or the login is refused.
    pub async fn open(address: &ConnUrl, login: &Login, deadline: Deadline) -> Result<Self, Refusal> {
        let credentials = Credentials { username: login.user.clone(), password: login.password.clone(), ..Credentials::default() };
        let mut target = Target::new(&address.host, address.port, &credentials, "");
        let usual = || std::env::var("PGDATABASE").ok().filter(|name| !name.is_empty());
        target.dbname = login.dbname.clone().or_else(usual).unwrap_or_else(|| target.user_name());
        Ok(Self(Connection::open(&target, "Patroni ctl", "", deadline).await?))
    }

    /// Whether the server is in recovery.
    ///
    /// # Errors
    ///
    /// It does not say so before the deadline.
    pub async fn is_in_recovery(&mut self, deadline: Deadline) -> Result<bool, Refusal> {
        let rows = self.0.query("SELECT pg_catalog.pg_is_in_recovery()", deadline).await?;
        Ok(rows.first().is_none_or(|row| row.flag(0)))
    }

    /// Runs what was typed, however long it takes; of several statements the first answer with rows counts. Nothing if there are no rows to have.
    ///
    /// # Errors
    ///
    /// The server refuses.
    ///
    /// # Cancel safety
    ///
    /// A dropped call leaves the statement running until the server notices that the session has ended.
    pub async fn ask(&mut self, statements: &str) -> Result<Option<Answer>, Refusal> {
        let refusal =
            |error: tokio_postgres::Error| Refusal { code: error.code().map(|code| code.code().to_owned()), message: chain(&error) };
        let client = self.0.client();
        // The simple protocol runs everything that can be typed, but tells no types. What cannot be prepared has text only.
        let kinds: Vec<Kind> = match client.prepare(statements).await {
            Ok(prepared) => prepared.columns().iter().map(|column| Kind::of(column.type_())).collect(),
            Err(_) => Vec::new(),
        };
        let mut answer: Option<Answer> = None;
        for message in client.simple_query(statements).await.map_err(refusal)? {
            match message {
                SimpleQueryMessage::RowDescription(columns) if answer.is_none() => {
                    let kind = |index: usize| kinds.get(index).copied().unwrap_or(Kind::Text);
                    let columns = columns.iter().enumerate().map(|(index, column)| (column.name().to_owned(), kind(index))).collect();
                    answer = Some(Answer { columns, rows: Vec::new() });
                }
                SimpleQueryMessage::Row(row) => {
                    let values = (0..row.len()).map(|column| row.try_get(column).ok().flatten().map(str::to_owned));
                    if let Some(answer) = &mut answer {
                        answer.rows.push(values.collect());
                    }
                }
                SimpleQueryMessage::CommandComplete(_) if answer.is_some() => break,
                _ => {}
            }
        }
        Ok(answer)
    }
}
