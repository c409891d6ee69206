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
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1_200);

/// The delay before a retry.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Maximum proposals in flight. It is half the nodes' deduplication window, so a slow proposal rarely blocks later ones.
const MAX_IN_FLIGHT: usize = ProposalId::WINDOW / 2;

/// A request target: the embedded node or a remote one.
#[async_trait]
pub(crate) trait RequestTarget: Send + Sync + fmt::Debug {
    /// Sends the request once, without retrying.
    async fn send_once(&self, request: &Request, deadline: Deadline) -> Result<Response, AttemptError>;
}

/// The reason why an attempt got no response.
#[derive(Debug)]
pub(crate) enum AttemptError {
    /// The request was not sent.
    NotSent(BoxError),
    /// Authentication failed: the password or certificates do not match.
    Denied(BoxError),
    /// The request may have been sent.
    Unanswered(BoxError),
}

/// The retry and proposal numbering logic that embedded and remote clients share.
#[derive(Debug)]
pub(crate) struct Client<A> {
    target: A,
    id: u64,
    numbers: Numbers,
    permits: Semaphore,
}

impl<A: RequestTarget> Client<A> {
    pub(crate) fn new(target: A) -> Self {
        Self { target, id: fastrand::u64(1..), numbers: Numbers::default(), permits: Semaphore::new(MAX_IN_FLIGHT) }
    }

    /// The node, or set of nodes, that receives the requests.
    pub(crate) fn target(&self) -> &A {
        &self.target
    }

    /// Retries until a node responds or the deadline passes. The error variant shows whether any attempt may have been accepted.
    pub(crate) async fn request_with_retry(&self, request: &Request, deadline: Deadline) -> Result<Response, ClusterError> {
        let mut may_be_accepted = false;
        loop {
            let attempt = if is_safe_to_retry(request) { deadline.at_most(ATTEMPT_TIMEOUT) } else { deadline };
            let problem = match self.target.send_once(request, attempt).await {
                Ok(Response::Unknown(problem)) => {
                    may_be_accepted = true;
                    tracing::debug!("the outcome of a Raft request is unknown; retrying: {problem}");
                    problem.into()
                }
                Ok(Response::Refused(problem)) => {
                    let problem = problem.into();
                    return Err(if may_be_accepted { ClusterError::NoAnswer(problem) } else { ClusterError::NotTaken(problem) });
                }
                Ok(response) => return Ok(response),
                Err(AttemptError::NotSent(problem)) => problem,
                Err(AttemptError::Denied(problem)) if !may_be_accepted => return Err(ClusterError::Denied(problem)),
                Err(AttemptError::Denied(problem) | AttemptError::Unanswered(problem)) => {
                    may_be_accepted = true;
                    problem
                }
            };
            if deadline.remaining() <= RETRY_DELAY {
                return Err(if may_be_accepted { ClusterError::NoAnswer(problem) } else { ClusterError::NotTaken(problem) });
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Whether the request is safe to retry while the first attempt may still run. A membership change that was applied is rejected on retry.
fn is_safe_to_retry(request: &Request) -> bool {
    match request {
        Request::Propose { .. } | Request::Read { .. } | Request::Discover | Request::Status | Request::Wait { .. } => true,
        Request::Join { .. } | Request::Remove { .. } | Request::Transfer { .. } => false,
    }
}

#[async_trait]
impl<A: RequestTarget> Cluster for Client<A> {
    async fn propose(&self, transaction: Transaction, deadline: Deadline) -> Result<Reply, ClusterError> {
        let late = |expired: dcs_core::DeadlineExpired| ClusterError::NotTaken(expired.into());
        let waited = deadline.bound("wait for earlier proposals", self.permits.acquire()).await.map_err(late)?;
        let _permit = waited.map_err(|closed| ClusterError::NotTaken(closed.into()))?;
        // The number stays reserved until the proposal gets a response or is abandoned.
        let number = deadline.bound("wait for earlier proposals", self.numbers.take()).await.map_err(late)?;
        let proposal = ProposalId { client: self.id, number: number.value };
        match self.request_with_retry(&Request::Propose { proposal, transaction }, deadline).await? {
            Response::Applied(reply) => Ok(reply),
            _ => Err(ClusterError::Nonsense),
        }
    }

    async fn read(&self, prefix: &str, deadline: Deadline) -> Result<Keys, ClusterError> {
        match self.request_with_retry(&Request::Read { prefix: prefix.to_owned() }, deadline).await? {
            Response::Keys { keys, index } => Ok(Keys { keys, index }),
            _ => Err(ClusterError::Nonsense),
        }
    }

    async fn node_status(&self, deadline: Deadline) -> Result<Option<Status>, ClusterError> {
        match self.request_with_retry(&Request::Status, deadline).await? {
            Response::Status(status) => Ok(Some(*status)),
            _ => Err(ClusterError::Nonsense),
        }
    }

    async fn lost_majority(&self, deadline: Deadline) -> Option<String> {
        match self.target.send_once(&Request::Status, deadline).await {
            Ok(Response::Status(status)) => status.lost_majority(),
            _ => None,
        }
    }

    async fn wait(&self, prefix: &str, after: u64, deadline: Deadline) -> Result<ChangedKeys, ClusterError> {
        let milliseconds = u64::try_from(deadline.remaining().as_millis()).unwrap_or(u64::MAX);
        let request = Request::Wait { prefix: prefix.to_owned(), after, milliseconds };
        // Allow for the wait itself plus one round trip.
        let result = self.target.send_once(&request, Deadline::after(deadline.remaining() + ATTEMPT_TIMEOUT)).await;
        match result {
            Ok(Response::Changes(changes)) => Ok(changes),
            Ok(Response::Unknown(problem) | Response::Refused(problem)) => Err(ClusterError::NoAnswer(problem.into())),
            Ok(_) => Err(ClusterError::Nonsense),
            Err(AttemptError::Denied(problem)) => Err(ClusterError::Denied(problem)),
            Err(AttemptError::NotSent(problem) | AttemptError::Unanswered(problem)) => Err(ClusterError::NoAnswer(problem)),
        }
    }
}
