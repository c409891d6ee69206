//! The embedded node: its storage, connections, thread, and the task that founds or joins a cluster.

mod aliases;
mod assemble;
mod discover;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::{Clock, Deadline};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::client::{AttemptError, Client, RequestTarget};
use crate::cluster::Cluster;
use crate::command::Foundation;
use crate::config::Config;
use crate::driver::Driver;
use crate::identity::{ClusterId, NodeId};
use crate::message::{Identity, PeerFrame, Request, Response, Welcome};
use crate::status::{NodeRole, Status};
use crate::storage::OpenError;
use crate::transport::{
    Accept, Address, Introduction, Limits, Listener, PeerLinks, Security, SecurityError, SecuritySettings, TransportError,
};
use crate::{membership, witness};

/// The upper limit on the duration of one `Wait` request.
const MAX_WAIT: Duration = Duration::from_secs(120);

/// The timeout for transferring leadership when the leader stops.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for stopping the replica's thread.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The node failed to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// `self_addr` is not configured.
    #[error("`raft.self_addr` is missing; set it to the address at which the other nodes reach this one")]
    NoAddress,
    /// The node's storage cannot be opened.
    #[error(transparent)]
    Storage(#[from] OpenError),
    /// The password or the certificates are invalid.
    #[error(transparent)]
    Security(#[from] SecurityError),
    /// The node cannot listen on its address.
    #[error(transparent)]
    Listen(#[from] TransportError),
}

/// The Raft node in this process. It runs until this value is stopped or dropped.
#[derive(Debug)]
pub struct Node {
    shared: Arc<Shared>,
    listener: Listener,
    assembling: Background,
    announcing: Option<Background>,
}

/// The state that the listener, the local clients and the background task share.
#[derive(Debug)]
struct Shared {
    config: Config,
    address: Address,
    id: NodeId,
    security: Arc<Security>,
    clock: Arc<dyn Clock>,
    /// The cluster that the node belongs to. It is known before the replica runs, so that the partners do not mistake a
    /// starting member for a new node.
    cluster: watch::Sender<Option<ClusterId>>,
    /// Set while the replica runs.
    member: watch::Sender<Option<Arc<Membership>>>,
    /// The reason why the replica is not running yet.
    waiting_for: watch::Sender<String>,
    /// The reason why the node stopped participating, once it has.
    ended: watch::Sender<Option<String>>,
}

#[derive(Debug)]
struct Membership {
    foundation: Foundation,
    driver: Driver,
    links: Arc<PeerLinks>,
    /// The nodes that connected as members of this cluster. A connection may date from a foundation that this node has
    /// discarded, and its frames must not reach the replica.
    accepted_peers: RwLock<BTreeSet<NodeId>>,
}

impl Membership {
    async fn status(&self) -> Option<Status> {
        match self.driver.request(Request::Status).await {
            Response::Status(status) => Some(*status),
            _ => None,
        }
    }
}

impl Node {
    /// Opens the storage and starts listening. A background task then finds the peers and founds or joins a cluster. Until then requests
    /// get an unknown outcome, and callers wait.
    ///
    /// # Errors
    ///
    /// The node cannot open its storage, use its certificates, or listen.
    pub async fn start(config: Config, clock: Arc<dyn Clock>) -> Result<Self, StartError> {
        let address = config.self_addr.clone().ok_or(StartError::NoAddress)?;
        let (configured, own) = (config.clone(), address.clone());
        let (data_dir, storage, remembered) = blocking(move || crate::home::open(&configured, &own)).await?;
        let config = Config { data_dir, ..config };
        let security = Arc::new(Security::new(config.security.clone()).await?);
        let bind = config.bind_addr.clone().unwrap_or_else(|| address.clone());
        let usable = remembered.foundation.as_ref().filter(|foundation| membership::defect(foundation).is_none());
        let shared = Arc::new(Shared {
            config,
            address,
            id: remembered.id,
            security: Arc::clone(&security),
            clock,
            cluster: watch::Sender::new(usable.map(|foundation| foundation.cluster)),
            member: watch::Sender::new(None),
            waiting_for: watch::Sender::new("peer discovery has not run yet".to_owned()),
            ended: watch::Sender::new(None),
        });
        let acceptor = Arc::new(Acceptor(Arc::clone(&shared)));
        let listener = Listener::start(&bind, security, acceptor, Limits::default()).await?;
        warn_if_exposed(listener.local_address(), &shared.config.security);
        let assembling = Background(tokio::spawn(Arc::clone(&shared).assemble(storage, remembered)));
        Ok(Self { shared, listener, assembling, announcing: None })
    }

    /// Like [`Node::start`], for a process that only votes. The bootstrap of a new cluster does not wait for it to register as a member.
    ///
    /// # Errors
    ///
    /// As for [`Node::start`].
    pub async fn start_witness(config: Config, clock: Arc<dyn Clock>) -> Result<Self, StartError> {
        let mut node = Self::start(config, clock).await?;
        node.announcing = Some(Background(tokio::spawn(witness::announce(node.cluster(), node.shared.id))));
        Ok(node)
    }

    /// The address at which the other nodes reach this one.
    pub fn address(&self) -> &Address {
        &self.shared.address
    }

    /// Sends a request to this node. Until the node belongs to a cluster, most requests return an unknown outcome.
    pub async fn request(&self, request: Request) -> Response {
        self.shared.handle_request(request).await
    }

    /// Returns a handle for querying the node's status.
    pub fn handle(&self) -> NodeHandle {
        NodeHandle(Arc::clone(&self.shared))
    }

    /// Waits until the node fails permanently, for example with damaged storage, and returns the reason. There is no automatic restart.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn ended(&self) -> String {
        let mut ended = self.shared.ended.subscribe();
        // The sender lives as long as this node.
        let reason = ended.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
        reason.unwrap_or_default()
    }

    /// Reloads the certificates and the password. Only new connections use them.
    ///
    /// # Errors
    ///
    /// The new settings are invalid. The previous settings stay in effect.
    pub async fn reload(&self, config: &Config) -> Result<(), SecurityError> {
        self.shared.security.reload(config.security.clone()).await?;
        warn_if_exposed(self.listener.local_address(), &config.security);
        Ok(())
    }

    /// Returns a client that sends its requests to this node, for a [`RaftStore`](crate::store::RaftStore). The client may outlive the
    /// node; its requests then fail.
    pub fn cluster(&self) -> Arc<dyn Cluster> {
        Arc::new(Client::new(Local(Arc::clone(&self.shared))))
    }

    /// Transfers leadership if this node is the leader, then stops the node. Its files are closed when this returns.
    pub async fn stop(mut self) {
        drop(self.announcing.take());
        self.transfer_leadership().await;
        self.assembling.0.abort();
        // This task owns the files until there is a cluster. It was aborted, so its result is irrelevant.
        let _ended = (&mut self.assembling.0).await;
        self.listener.stop().await;
        // Handles have no driver of their own: later requests fail because the node has stopped.
        if let Some(member) = self.shared.member() {
            member.driver.stop(Deadline::after(STOP_TIMEOUT)).await;
        }
    }

    async fn transfer_leadership(&self) {
        let deadline = Deadline::after(TRANSFER_TIMEOUT);
        let leads = async || match self.request(Request::Status).await {
            Response::Status(status) => status.role == NodeRole::Leader && status.peers.iter().any(|peer| peer.voter),
            _ => false,
        };
        let transferred = async {
            if !leads().await || !matches!(self.request(Request::Transfer { to: None }).await, Response::Done) {
                return;
            }
            while leads().await {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        if deadline.bound("hand over", transferred).await.is_err() {
            tracing::info!("the Raft leadership transfer timed out; the remaining nodes will elect a leader");
        }
    }
}

/// A handle for querying the status of a node in this process. It may outlive the node.
#[derive(Clone, Debug)]
pub struct NodeHandle(Arc<Shared>);

impl NodeHandle {
    /// The reasons why partners reject this node, if the remaining partners cannot form a majority with it.
    pub(crate) async fn refusals(&self) -> Option<String> {
        let survey = self.0.survey().await;
        (survey.refusals.len() * 2 >= survey.roster.size()).then(|| survey.refusals.join("; "))
    }

    /// Returns the node's status.
    ///
    /// # Errors
    ///
    /// The node has no cluster yet, has stopped, or timed out.
    pub async fn status(&self, deadline: Deadline) -> Result<Status, String> {
        match deadline.bound("ask the Raft node", self.0.handle_request(Request::Status)).await {
            Ok(Response::Status(status)) => Ok(*status),
            Ok(Response::Unknown(problem) | Response::Refused(problem)) => Err(problem),
            Ok(_) => Err("unexpected response type".to_owned()),
            Err(expired) => Err(expired.to_string()),
        }
    }
}

/// A background task that is aborted when the node is dropped.
#[derive(Debug)]
struct Background(JoinHandle<()>);

impl Drop for Background {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Shared {
    fn member(&self) -> Option<Arc<Membership>> {
        self.member.borrow().clone()
    }

    fn identity(&self) -> Identity {
        let members = self.member().map(|member| member.driver.members()).unwrap_or_default();
        Identity {
            id: self.id,
            address: self.address.to_string(),
            cluster: *self.cluster.borrow(),
            members: members.into_values().map(|member| member.address).collect(),
            partners: self.config.partners.iter().map(Address::to_string).collect(),
        }
    }

    async fn handle_request(&self, request: Request) -> Response {
        match (request, self.member()) {
            (Request::Discover, _) => Response::Identity(self.identity()),
            (Request::Wait { prefix, after, milliseconds }, Some(member)) => {
                let deadline = Deadline::after(Duration::from_millis(milliseconds).min(MAX_WAIT));
                // A long wait must not keep the links of a discarded foundation open.
                let changes = member.driver.changes().clone();
                drop(member);
                Response::Changes(changes.wait(&prefix, after, deadline).await)
            }
            (Request::Join { id, address }, Some(member)) => self.admit(&member, id, address).await,
            (Request::Remove { address }, Some(member)) => aliases::remove(&member, address).await,
            (request, Some(member)) => member.driver.request(request).await,
            (_, None) => Response::Unknown(self.waiting_for.borrow().clone()),
        }
    }
}

/// Warns if other machines can reach a listener that has no authentication.
fn warn_if_exposed(listener: SocketAddr, security: &SecuritySettings) {
    if security.password.is_none() && security.tls.is_none() && !listener.ip().to_canonical().is_loopback() {
        tracing::warn!(
            "the Raft store listens on {listener} WITHOUT AUTHENTICATION: anyone who can reach this port can take the leader lock \
             and change the cluster's configuration; set `raft.password` or `raft.tls` on all nodes"
        );
    }
}

/// Runs `action` on the blocking thread pool and propagates its panic.
async fn blocking<T: Send + 'static>(action: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(action).await {
        Ok(value) => value,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down, and this task with it.
        Err(_) => std::future::pending().await,
    }
}

/// Handles this node's incoming connections.
struct Acceptor(Arc<Shared>);

#[async_trait]
impl Accept for Acceptor {
    async fn welcome(&self, introduction: &Introduction) -> Welcome {
        let Some(member) = self.0.member() else {
            return Welcome::Refused(format!("this node is not a member of a cluster: {}", *self.0.waiting_for.borrow()));
        };
        if introduction.cluster != member.foundation.cluster {
            return Welcome::Refused(format!(
                "this node belongs to another cluster, {}; if that cluster was recovered after a quorum loss, stop the rejected \
                 agent, move its `raft.data_dir` away and start it again to rejoin",
                member.foundation.cluster
            ));
        }
        if introduction.to != self.0.id {
            return Welcome::Refused(format!(
                "this is node {}: the node previously at this address has lost its files or has moved",
                self.0.id
            ));
        }
        member.accepted_peers.write().unwrap_or_else(PoisonError::into_inner).insert(introduction.from);
        member.links.introduce(introduction.from, &introduction.address);
        Welcome::Accepted
    }

    async fn frame(&self, from: NodeId, frame: PeerFrame) {
        if let Some(member) = self.0.member()
            && member.accepted_peers.read().unwrap_or_else(PoisonError::into_inner).contains(&from)
        {
            member.driver.frame(from, frame);
        }
    }

    async fn answer(&self, request: Request) -> Response {
        self.0.handle_request(request).await
    }
}

/// The request target for clients in the same process as the node.
#[derive(Debug)]
struct Local(Arc<Shared>);

#[async_trait]
impl RequestTarget for Local {
    async fn send_once(&self, request: &Request, deadline: Deadline) -> Result<Response, AttemptError> {
        let result = deadline.bound("ask the Raft node", self.0.handle_request(request.clone())).await;
        result.map_err(|expired| AttemptError::Unanswered(expired.into()))
    }
}
