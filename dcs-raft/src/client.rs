//! Retries a request under the same proposal id until the cluster responds, so that a lost response only costs time.

mod numbers;

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::{BoxError, Deadline};
use tokio::sync::Semaphore;

use self::numbers::Numbers;
use crate::cluster::{Cluster, ClusterError, Keys};
use crate::command::{Reply, Transaction};
use crate::identity::ProposalId;
use crate::message::{ChangedKeys, Request, Response};
use crate::status::Status;

/// The timeout of one attempt. A retry at another node does not restart the work.
const ATTEMPT: Duration = Duration::from_millis(1_200);

/// The pause before asking again.
const PAUSE: Duration = Duration::from_millis(50);

/// Proposals that are under way at once. Fewer than nodes remember: so a slow one seldom holds up those that come after it.
const AT_ONCE: usize = ProposalId::WINDOW / 2;

/// A request target: the embedded node or a remote one.
#[async_trait]
pub(crate) trait Ask: Send + Sync + fmt::Debug {
    /// Asks once.
    async fn ask(&self, request: &Request, deadline: Deadline) -> Result<Response, AskError>;
}

/// There is no answer.
#[derive(Debug)]
pub(crate) enum AskError {
    /// The request was not sent.
    NotSent(BoxError),
    /// Authentication failed: the password or certificates do not match.
    Denied(BoxError),
    /// The request may have been sent.
    Unanswered(BoxError),
}

/// What a client is, whomever it asks.
#[derive(Debug)]
pub(crate) struct Client<A> {
    ask: A,
    id: u64,
    numbers: Numbers,
    places: Semaphore,
}

impl<A: Ask> Client<A> {
    pub(crate) fn new(ask: A) -> Self {
        Self { ask, id: fastrand::u64(1..), numbers: Numbers::default(), places: Semaphore::new(AT_ONCE) }
    }

    /// Who is asked.
    pub(crate) fn asked(&self) -> &A {
        &self.ask
    }

    /// Retries until a node responds. The fate says whether any attempt may have been accepted.
    pub(crate) async fn ask_until_answered(&self, request: &Request, deadline: Deadline) -> Result<Response, ClusterError> {
        let mut may_be_taken = false;
        loop {
            let attempt = if may_be_repeated(request) { deadline.at_most(ATTEMPT) } else { deadline };
            let problem = match self.ask.ask(request, attempt).await {
                Ok(Response::Unknown(problem)) => {
                    may_be_taken = true;
                    tracing::debug!("the outcome of a Raft request is unknown; retrying: {problem}");
                    problem.into()
                }
                Ok(Response::Refused(problem)) => {
                    let problem = problem.into();
                    return Err(if may_be_taken { ClusterError::NoAnswer(problem) } else { ClusterError::NotTaken(problem) });
                }
                Ok(response) => return Ok(response),
                Err(AskError::NotSent(problem)) => problem,
                Err(AskError::Denied(problem)) if !may_be_taken => return Err(ClusterError::Denied(problem)),
                Err(AskError::Denied(problem) | AskError::Unanswered(problem)) => {
                    may_be_taken = true;
                    problem
                }
            };
            if deadline.remaining() <= PAUSE {
                return Err(if may_be_taken { ClusterError::NoAnswer(problem) } else { ClusterError::NotTaken(problem) });
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Whether the request is safe to retry while the first attempt may still run. A membership change that was applied is rejected on retry.
fn may_be_repeated(request: &Request) -> bool {
    match request {
        Request::Propose { .. } | Request::Read { .. } | Request::Discover | Request::Status | Request::Wait { .. } => true,
        Request::Join { .. } | Request::Remove { .. } | Request::Transfer { .. } => false,
    }
}

#[async_trait]
impl<A: Ask> Cluster for Client<A> {
    async fn propose(&self, transaction: Transaction, deadline: Deadline) -> Result<Reply, ClusterError> {
        let late = |expired: dcs_core::DeadlineExpired| ClusterError::NotTaken(expired.into());
        let waited = deadline.bound("wait for earlier proposals", self.places.acquire()).await.map_err(late)?;
        let _place = waited.map_err(|closed| ClusterError::NotTaken(closed.into()))?;
        // Until the proposal has an answer, or is given up.
        let number = deadline.bound("wait for earlier proposals", self.numbers.take()).await.map_err(late)?;
        let proposal = ProposalId { client: self.id, number: number.value };
        match self.ask_until_answered(&Request::Propose { proposal, transaction }, deadline).await? {
            Response::Applied(reply) => Ok(reply),
            _ => Err(ClusterError::Nonsense),
        }
    }

    async fn read(&self, prefix: &str, deadline: Deadline) -> Result<Keys, ClusterError> {
        match self.ask_until_answered(&Request::Read { prefix: prefix.to_owned() }, deadline).await? {
            Response::Keys { keys, index } => Ok(Keys { keys, index }),
            _ => Err(ClusterError::Nonsense),
        }
    }

    async fn node_status(&self, deadline: Deadline) -> Result<Option<Status>, ClusterError> {
        match self.ask_until_answered(&Request::Status, deadline).await? {
            Response::Status(status) => Ok(Some(*status)),
            _ => Err(ClusterError::Nonsense),
        }
    }

    async fn lost_majority(&self, deadline: Deadline) -> Option<String> {
        match self.ask.ask(&Request::Status, deadline).await {
            Ok(Response::Status(status)) => status.lost_majority(),
            _ => None,
        }
    }

    async fn wait(&self, prefix: &str, after: u64, deadline: Deadline) -> Result<ChangedKeys, ClusterError> {
        let milliseconds = u64::try_from(deadline.remaining().as_millis()).unwrap_or(u64::MAX);
        let request = Request::Wait { prefix: prefix.to_owned(), after, milliseconds };
        // The answer takes as long as the wait, and its way.
        let answered = self.ask.ask(&request, Deadline::after(deadline.remaining() + ATTEMPT)).await;
        match answered {
            Ok(Response::Changes(changes)) => Ok(changes),
            Ok(Response::Unknown(problem) | Response::Refused(problem)) => Err(ClusterError::NoAnswer(problem.into())),
            Ok(_) => Err(ClusterError::Nonsense),
            Err(AskError::Denied(problem)) => Err(ClusterError::Denied(problem)),
            Err(AskError::NotSent(problem) | AskError::Unanswered(problem)) => Err(ClusterError::NoAnswer(problem)),
        }
    }
}
