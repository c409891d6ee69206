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

use crate::client::{Ask, AskError, Client};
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

/// The longest that a client is let wait in one request.
const LONGEST_WAIT: Duration = Duration::from_secs(120);

/// How long a leader that stops may take to hand over.
const HAND_OVER: Duration = Duration::from_secs(1);

/// How long its thread may take to end.
const STOP: Duration = Duration::from_secs(5);

/// A node cannot be started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A node needs `self_addr`.
    #[error("`raft.self_addr` is missing; set it to the address at which the other nodes reach this one")]
    NoAddress,
    /// Its storage cannot be opened.
    #[error(transparent)]
    Storage(#[from] OpenError),
    /// Passwords or certificates cannot be used.
    #[error(transparent)]
    Security(#[from] SecurityError),
    /// It cannot listen.
    #[error(transparent)]
    Listen(#[from] TransportError),
}

/// The node in this process. It works as long as this lives.
#[derive(Debug)]
pub struct Node {
    shared: Arc<Shared>,
    listener: Listener,
    assembling: Background,
    announcing: Option<Background>,
}

/// What connections, clients and the assembling task have in common.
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
    /// Why it has none yet.
    waiting_for: watch::Sender<String>,
    /// Why it takes part no more, if so.
    ended: watch::Sender<Option<String>>,
}

#[derive(Debug)]
struct Membership {
    foundation: Foundation,
    driver: Driver,
    links: Arc<PeerLinks>,
    /// The nodes that connected as members of this cluster. A connection may date from a foundation that this node has
    /// discarded, and its frames must not reach the replica.
    welcomed: RwLock<BTreeSet<NodeId>>,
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
        let door = Arc::new(Door(Arc::clone(&shared)));
        let listener = Listener::start(&bind, security, door, Limits::default()).await?;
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

    /// Where the others reach it.
    pub fn address(&self) -> &Address {
        &self.shared.address
    }

    /// Asks the node. Without a cluster most requests are answered that nothing is known.
    pub async fn request(&self, request: Request) -> Response {
        self.shared.answer(request).await
    }

    /// A handle for asking how the node is.
    pub fn handle(&self) -> NodeHandle {
        NodeHandle(Arc::clone(&self.shared))
    }

    /// Waits until the node can take part no more (its storage is damaged, say), and says why. It is not restarted by itself.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn ended(&self) -> String {
        let mut ended = self.shared.ended.subscribe();
        // The sender lives as long as this node.
        let why = ended.wait_for(Option::is_some).await.ok().and_then(|why| why.clone());
        why.unwrap_or_default()
    }

    /// Reads certificates and password again, for connections that are made from now on.
    ///
    /// # Errors
    ///
    /// They cannot be used; what there was stays in force.
    pub async fn reload(&self, config: &Config) -> Result<(), SecurityError> {
        self.shared.security.reload(config.security.clone()).await?;
        warn_if_exposed(self.listener.local_address(), &config.security);
        Ok(())
    }

    /// The cluster as this node sees it, for a [`RaftStore`](crate::store::RaftStore). May outlive the node: then nothing is
    /// answered any more.
    pub fn cluster(&self) -> Arc<dyn Cluster> {
        Arc::new(Client::new(Local(Arc::clone(&self.shared))))
    }

    /// Hands over if it leads, and ends. Its files are closed when this returns.
    pub async fn stop(mut self) {
        drop(self.announcing.take());
        self.hand_over().await;
        self.assembling.0.abort();
        // This task owns the files until there is a cluster. It was aborted, so its result is irrelevant.
        let _ended = (&mut self.assembling.0).await;
        self.listener.stop().await;
        // Handles have no driver of their own: later requests fail because the node has stopped.
        if let Some(member) = self.shared.member() {
            member.driver.stop(Deadline::after(STOP)).await;
        }
    }

    async fn hand_over(&self) {
        let deadline = Deadline::after(HAND_OVER);
        let leads = async || match self.request(Request::Status).await {
            Response::Status(status) => status.role == NodeRole::Leader && status.peers.iter().any(|peer| peer.voter),
            _ => false,
        };
        let handed_over = async {
            if !leads().await || !matches!(self.request(Request::Transfer { to: None }).await, Response::Done) {
                return;
            }
            while leads().await {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        if deadline.bound("hand over", handed_over).await.is_err() {
            tracing::info!("the Raft leadership transfer timed out; the remaining nodes will elect a leader");
        }
    }
}

/// Asks a node in this process how it is. May outlive the node.
#[derive(Clone, Debug)]
pub struct NodeHandle(Arc<Shared>);

impl NodeHandle {
    /// Why partners refuse this node, if the remaining ones cannot form a majority with it.
    pub(crate) async fn refusals(&self) -> Option<String> {
        let survey = self.0.survey().await;
        (survey.refusals.len() * 2 >= survey.roster.size()).then(|| survey.refusals.join("; "))
    }

    /// How the node is.
    ///
    /// # Errors
    ///
    /// The node has no cluster yet, has stopped, or timed out.
    pub async fn status(&self, deadline: Deadline) -> Result<Status, String> {
        match deadline.bound("ask the Raft node", self.0.answer(Request::Status)).await {
            Ok(Response::Status(status)) => Ok(*status),
            Ok(Response::Unknown(problem) | Response::Refused(problem)) => Err(problem),
            Ok(_) => Err("unexpected response type".to_owned()),
            Err(expired) => Err(expired.to_string()),
        }
    }
}

/// A task that ends with the node.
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

    async fn answer(&self, request: Request) -> Response {
        match (request, self.member()) {
            (Request::Discover, _) => Response::Identity(self.identity()),
            (Request::Wait { prefix, after, milliseconds }, Some(member)) => {
                let deadline = Deadline::after(Duration::from_millis(milliseconds).min(LONGEST_WAIT));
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

/// Warns if other machines can reach a listener that authenticates no one.
fn warn_if_exposed(listener: SocketAddr, security: &SecuritySettings) {
    if security.password.is_none() && security.tls.is_none() && !listener.ip().to_canonical().is_loopback() {
        tracing::warn!(
            "the Raft store listens on {listener} WITHOUT AUTHENTICATION: anyone who can reach this port can take the leader lock \
             and change the cluster's configuration; set `raft.password` or `raft.tls` on all nodes"
        );
    }
}

/// Does something that blocks, beside the runtime.
async fn blocking<T: Send + 'static>(action: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(action).await {
        Ok(value) => value,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down, and this task with it.
        Err(_) => std::future::pending().await,
    }
}

/// Who connects to this node.
struct Door(Arc<Shared>);

#[async_trait]
impl Accept for Door {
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
        member.welcomed.write().unwrap_or_else(PoisonError::into_inner).insert(introduction.from);
        member.links.introduce(introduction.from, &introduction.address);
        Welcome::Accepted
    }

    async fn frame(&self, from: NodeId, frame: PeerFrame) {
        if let Some(member) = self.0.member()
            && member.welcomed.read().unwrap_or_else(PoisonError::into_inner).contains(&from)
        {
            member.driver.frame(from, frame);
        }
    }

    async fn answer(&self, request: Request) -> Response {
        self.0.answer(request).await
    }
}

/// The node in this process, as its own agent asks it.
#[derive(Debug)]
struct Local(Arc<Shared>);

#[async_trait]
impl Ask for Local {
    async fn ask(&self, request: &Request, deadline: Deadline) -> Result<Response, AskError> {
        let answered = deadline.bound("ask the Raft node", self.0.answer(request.clone())).await;
        answered.map_err(|expired| AskError::Unanswered(expired.into()))
    }
}
