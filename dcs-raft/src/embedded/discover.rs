//! Queries other nodes for their identity.

use std::time::Duration;

use dcs_core::{Deadline, chain};
use futures::future::join_all;

use super::Shared;
use crate::command::Foundation;
use crate::membership::{Partner, Probe, Roster};
use crate::message::{Identity, Request, Response};
use crate::transport::{Address, ClientConnection, Endpoint};

/// How long one node may take to identify itself or to add another node.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// The results of querying all partners.
#[derive(Debug)]
pub(super) struct Survey {
    pub(super) roster: Roster,
    /// Problems that last until the operator changes a setting.
    pub(super) refusals: Vec<String>,
}

/// The reason why a query to a node failed.
#[derive(Debug)]
struct QueryError {
    problem: String,
    needs_operator: bool,
}

impl Shared {
    /// Queries every entry of `partner_addrs`.
    pub(super) async fn survey(&self) -> Survey {
        let deadline = Deadline::after(QUERY_TIMEOUT);
        let probe = |address| async move { tokio::join!(Endpoint::resolve(address, deadline), self.partner_at(address, deadline)) };
        let (own, results) = tokio::join!(Endpoint::resolve(&self.address, deadline), join_all(self.config.partners.iter().map(probe)));
        let (mut probes, mut refusals) = (Vec::new(), Vec::new());
        for (endpoint, response) in results {
            match &response {
                Ok(_) => {}
                Err(QueryError { problem, needs_operator: true }) => refusals.push(format!("{endpoint}: {problem}")),
                Err(QueryError { problem, .. }) => tracing::debug!("cannot identify the Raft node at {endpoint}: {problem}"),
            }
            probes.push(Probe { endpoint, response: response.ok() });
        }
        Survey { roster: Roster::new(self.id, own, probes), refusals }
    }

    async fn partner_at(&self, address: &Address, deadline: Deadline) -> Result<Partner, QueryError> {
        let connection = self.connect(address, deadline).await?;
        let identity = identify(&connection, deadline).await?;
        let has_elected = identity.cluster.is_some()
            && matches!(connection.request(&Request::Status, deadline).await, Ok(Response::Status(status)) if status.term > 0);
        Ok(Partner { identity, has_elected })
    }

    /// The identity of the node at `address`, if one responds.
    pub(super) async fn node_at(&self, address: &Address, deadline: Deadline) -> Option<Identity> {
        identify(&self.connect(address, deadline).await.ok()?, deadline).await.ok()
    }

    /// Sends `member` a request to add this node, or to record its new address.
    pub(super) async fn join_through(&self, member: &str) -> Result<Foundation, String> {
        let deadline = Deadline::after(QUERY_TIMEOUT);
        let member = member.parse::<Address>().map_err(|error| error.chain())?;
        let connection = self.connect(&member, deadline).await.map_err(|error| error.problem)?;
        let request = Request::Join { id: self.id, address: self.address.to_string() };
        match connection.request(&request, deadline).await.map_err(|error| chain(&error))? {
            Response::Joined(foundation) => Ok(foundation),
            Response::Refused(problem) | Response::Unknown(problem) => Err(problem),
            _ => Err("unexpected response type".to_owned()),
        }
    }

    async fn connect(&self, node: &Address, deadline: Deadline) -> Result<ClientConnection, QueryError> {
        let opened = ClientConnection::open(node, &self.security, deadline).await;
        opened.map_err(|error| QueryError { problem: error.chain(), needs_operator: error.needs_operator() })
    }
}

async fn identify(connection: &ClientConnection, deadline: Deadline) -> Result<Identity, QueryError> {
    let problem = match connection.request(&Request::Discover, deadline).await {
        Ok(Response::Identity(identity)) => return Ok(identity),
        Ok(_) => "unexpected response type".to_owned(),
        Err(error) => chain(&error),
    };
    Err(QueryError { problem, needs_operator: false })
}
