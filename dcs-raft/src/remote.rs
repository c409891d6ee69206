//! A client of remote nodes: one connection at a time, with failover to the next node.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::{Deadline, names};
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::OnceCell;

use crate::client::{AttemptError, Client, RequestTarget};
use crate::cluster::{Cluster, ClusterError};
use crate::config::Config;
use crate::message::{Request, Response};
use crate::transport::{Address, ClientConnection, RequestError, Security, SecurityError, SecuritySettings, TransportError};

/// The timeout for connecting to one node before the client tries the next.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// A client of nodes in other processes, for a control tool or an agent without its own node.
#[derive(Clone, Debug)]
pub struct RemoteCluster(Arc<Client<Remote>>);

impl RemoteCluster {
    /// Creates a client of all nodes in `config`, including `self_addr`. It connects at the first request.
    pub fn new(config: &Config) -> Self {
        let nodes = config.self_addr.iter().chain(&config.partners).cloned().collect();
        Self(Arc::new(Client::new(Remote::new(nodes, config.security.clone()))))
    }

    /// Returns this client as a [`Cluster`], for a [`RaftStore`](crate::store::RaftStore).
    pub fn cluster(&self) -> Arc<dyn Cluster> {
        Arc::clone(&self.0) as _
    }

    /// Reloads the certificates and the password. Only new connections use them.
    ///
    /// # Errors
    ///
    /// The new settings are invalid. The previous settings stay in effect.
    pub async fn reload(&self, config: &Config) -> Result<(), SecurityError> {
        self.0.target().reload(config.security.clone()).await
    }

    /// Loads the certificates, derives the password key and resolves the names of the nodes, all of which can be slow. Otherwise the
    /// first request does so, within its deadline.
    ///
    /// # Errors
    ///
    /// The certificates or the password are invalid.
    pub async fn prepare(&self) -> Result<(), ClusterError> {
        let remote = self.0.target();
        // The lookups run together, and one node suffices.
        let mut lookups: FuturesUnordered<_> = remote.nodes.iter().map(|node| names::learn(node.host())).collect();
        let (security, _) = tokio::join!(remote.security(), lookups.next());
        security.map(drop).map_err(cluster_error)
    }

    /// The address of the connected node, which receives the next request.
    pub fn node_in_use(&self) -> Option<Address> {
        let remote = self.0.target();
        let current = remote.current();
        current.connection.as_ref().filter(|connection| !connection.is_closed())?;
        remote.nodes.get(current.node).cloned()
    }

    /// Sends a request, failing over from node to node until one responds.
    ///
    /// # Errors
    ///
    /// No node responded before the deadline, or the request was refused.
    pub async fn request(&self, request: &Request, deadline: Deadline) -> Result<Response, ClusterError> {
        self.0.request_with_retry(request, deadline).await
    }

    /// Sends a request once, directly to the node at `address`.
    ///
    /// # Errors
    ///
    /// The node is unreachable, rejects this client, or does not respond.
    pub async fn request_of(&self, address: &Address, request: &Request, deadline: Deadline) -> Result<Response, ClusterError> {
        self.0.target().request_node(address, request, deadline).await.map_err(cluster_error)
    }
}

/// The configured nodes and the connection to the current one.
#[derive(Debug)]
struct Remote {
    nodes: Vec<Address>,
    settings: SecuritySettings,
    /// Built from `settings` on first use, because deriving the password key is slow.
    security: OnceCell<Security>,
    current: std::sync::Mutex<Current>,
    connecting: tokio::sync::Mutex<()>,
}

/// A TLS error with the node whose certificate this client rejected, or that rejected this client's.
#[derive(Debug, thiserror::Error)]
#[error("TLS failed with the node at {node}")]
struct TlsFailure {
    node: Address,
    source: std::io::Error,
}

#[derive(Debug, Default)]
struct Current {
    /// The index of the node that is in use, or will be tried next.
    node: usize,
    connection: Option<Arc<ClientConnection>>,
}

impl Remote {
    /// Creates a client that starts with a random one of `nodes`. It does not connect yet.
    fn new(nodes: Vec<Address>, settings: SecuritySettings) -> Self {
        let first = if nodes.is_empty() { 0 } else { fastrand::usize(..nodes.len()) };
        let current = Current { node: first, connection: None };
        Self {
            nodes,
            settings,
            security: OnceCell::new(),
            current: std::sync::Mutex::new(current),
            connecting: tokio::sync::Mutex::default(),
        }
    }

    async fn security(&self) -> Result<&Security, AttemptError> {
        let made = self.security.get_or_try_init(|| Security::new(self.settings.clone())).await;
        made.map_err(|error| AttemptError::Denied(error.into()))
    }

    async fn reload(&self, settings: SecuritySettings) -> Result<(), SecurityError> {
        let security = self.security.get_or_try_init(|| Security::new(settings.clone())).await?;
        security.reload(settings).await
    }

    async fn request_node(&self, node: &Address, request: &Request, deadline: Deadline) -> Result<Response, AttemptError> {
        let connection = ClientConnection::open(node, self.security().await?, deadline).await.map_err(|error| {
            if error.needs_operator() { AttemptError::Denied(error.into()) } else { AttemptError::NotSent(error.into()) }
        })?;
        connection.request(request, deadline).await.map_err(attempt_error)
    }

    fn current(&self) -> std::sync::MutexGuard<'_, Current> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn open_connection(&self) -> Option<Arc<ClientConnection>> {
        self.current().connection.clone().filter(|connection| !connection.is_closed())
    }

    /// The connection in use, or a new one to the first node that can be reached.
    async fn connection(&self, deadline: Deadline) -> Result<Arc<ClientConnection>, AttemptError> {
        if let Some(connection) = self.open_connection() {
            return Ok(connection);
        }
        let late = |expired: dcs_core::DeadlineExpired| AttemptError::NotSent(expired.into());
        let _only_one_connects = deadline.bound("wait for a connection", self.connecting.lock()).await.map_err(late)?;
        if let Some(connection) = self.open_connection() {
            return Ok(connection);
        }
        let security = self.security().await?;
        let first = self.current().node;
        let mut last_problem: Option<TransportError> = None;
        let mut tls_failure = None;
        let mut refusals = 0;
        for offset in 0..self.nodes.len() {
            let node = (first + offset) % self.nodes.len();
            // The deadline can end this attempt at any node, so the next attempt continues from there. It skips the first node, which has
            // had the most time.
            self.current().node = (first + offset.max(1)) % self.nodes.len();
            match ClientConnection::open(&self.nodes[node], security, deadline.at_most(CONNECT_TIMEOUT)).await {
                Ok(connection) => {
                    let connection = Arc::new(connection);
                    *self.current() = Current { node, connection: Some(Arc::clone(&connection)) };
                    return Ok(connection);
                }
                Err(error) => {
                    tracing::debug!("cannot use the node at {}: {}", self.nodes[node], error.chain());
                    refusals += usize::from(error.needs_operator());
                    match error {
                        TransportError::Tls(source) => tls_failure = Some(TlsFailure { node: self.nodes[node].clone(), source }),
                        other => last_problem = Some(other),
                    }
                }
            }
            if deadline.has_passed() {
                break;
            }
        }
        // A node that is down must not hide that the others have expired certificates.
        Err(match tls_failure.map(Into::into).or(last_problem.map(Into::into)) {
            Some(error) if refusals == self.nodes.len() => AttemptError::Denied(error),
            Some(error) => AttemptError::NotSent(error),
            None => AttemptError::NotSent("no node is known".into()),
        })
    }

    /// Drops `connection` if it is still current, so that the next request goes to the next node.
    fn fail_over(&self, connection: &Arc<ClientConnection>) {
        let mut current = self.current();
        if current.connection.as_ref().is_some_and(|used| Arc::ptr_eq(used, connection)) {
            *current = Current { node: (current.node + 1) % self.nodes.len().max(1), connection: None };
        }
    }
}

#[async_trait]
impl RequestTarget for Remote {
    async fn send_once(&self, request: &Request, deadline: Deadline) -> Result<Response, AttemptError> {
        let connection = self.connection(deadline).await?;
        match connection.request(request, deadline).await {
            Ok(response) => {
                if matches!(response, Response::Unknown(_)) {
                    // A partitioned node keeps responding this way.
                    self.fail_over(&connection);
                }
                Ok(response)
            }
            Err(error) => {
                self.fail_over(&connection);
                Err(attempt_error(error))
            }
        }
    }
}

fn cluster_error(error: AttemptError) -> ClusterError {
    match error {
        AttemptError::NotSent(problem) => ClusterError::NotTaken(problem),
        AttemptError::Denied(problem) => ClusterError::Denied(problem),
        AttemptError::Unanswered(problem) => ClusterError::NoAnswer(problem),
    }
}

fn attempt_error(error: RequestError) -> AttemptError {
    match error {
        RequestError::NotSent(error) => AttemptError::NotSent(error.into()),
        RequestError::Unanswered(error) => AttemptError::Unanswered(error.into()),
    }
}
