//! Connections to PostgreSQL, for `query`.

use std::time::Duration;

use async_trait::async_trait;
use ha_engine::endpoint::ConnUrl;
use ha_engine::postgres::inquiry::{Answer, Inquiry, Login, Refusal};

use dcs_core::Deadline;

/// How long a login may take.
const CONNECT: Duration = Duration::from_secs(5);

/// A query and its connection parameters.
#[derive(Clone, Copy, Debug)]
pub struct Question<'a> {
    /// Where it listens.
    pub address: &'a ConnUrl,
    /// The credentials.
    pub login: &'a Login,
    /// The required recovery state, if any.
    pub in_recovery: Option<bool>,
    /// The SQL text.
    pub statements: &'a str,
}

/// The result of a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A result set, possibly empty.
    Rows(Answer),
    /// Success without a result set.
    Done,
    /// The server has another role, so the statements were not run.
    AnotherRole,
}

/// The servers of a cluster, as the tool reaches them.
#[async_trait]
pub trait Databases: Send + Sync {
    /// Connects and runs the query, which has no timeout.
    ///
    /// # Errors
    ///
    /// The server cannot be reached, or refuses.
    async fn ask(&self, question: Question<'_>) -> Result<Outcome, Refusal>;
}

/// Connects to real servers.
#[derive(Clone, Copy, Debug)]
pub(super) struct Servers;

#[async_trait]
impl Databases for Servers {
    async fn ask(&self, question: Question<'_>) -> Result<Outcome, Refusal> {
        let deadline = Deadline::after(CONNECT);
        let mut inquiry = Inquiry::open(question.address, question.login, deadline).await?;
        if let Some(expected) = question.in_recovery
            && inquiry.is_in_recovery(deadline).await? != expected
        {
            return Ok(Outcome::AnotherRole);
        }
        Ok(inquiry.ask(question.statements).await?.map_or(Outcome::Done, Outcome::Rows))
    }
}
