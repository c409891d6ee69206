//! Accepts incoming connections.

pub(super) mod serve;

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::{Deadline, names};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, JoinSet};

use super::address::Address;
use super::error::TransportError;
use super::log_limiter::LogLimiter;
use super::secure::Security;
use super::{Task, lock, socket};
use crate::identity::{ClusterId, NodeId};
use crate::message::{PeerFrame, Request, Response, Welcome};

/// The identity that a connecting node presents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Introduction {
    /// The connecting node's id.
    pub from: NodeId,
    /// The connecting node's advertised address.
    pub address: String,
    /// The id of the node that the peer expects to reach.
    pub to: NodeId,
    /// The cluster that the peer expects both to belong to.
    pub cluster: ClusterId,
}

/// A node's handler for incoming connections. Every caller has already passed the configured password and certificate checks.
#[async_trait]
pub trait Accept: Send + Sync + 'static {
    /// Decides whether a peer may send frames to this node. The peer logs the reason for a refusal.
    async fn welcome(&self, introduction: &Introduction) -> Welcome;

    /// Handles a frame from an accepted peer. The listener reads no more frames from that peer until this returns.
    async fn frame(&self, from: NodeId, frame: PeerFrame);

    /// Handles a client's request. The listener sets no timeout, and drops the future when the client disconnects. Several requests
    /// are handled concurrently.
    async fn answer(&self, request: Request) -> Response;
}

/// Limits on the resources that incoming connections can use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The time within which a connection must complete the handshake and identify itself.
    pub handshake: Duration,
    /// The maximum number of unidentified connections. A further connection closes the oldest one.
    pub strangers: usize,
    /// The maximum number of connections in total.
    pub connections: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { handshake: Duration::from_secs(5), strangers: 64, connections: 1024 }
    }
}

/// Each kind of message is logged once in this interval.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// The delay after `accept` fails, for example because there are too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Accepts connections until it is stopped or dropped.
pub struct Listener {
    address: SocketAddr,
    stop: Option<oneshot::Sender<()>>,
    task: Task,
    #[cfg(test)]
    shared: Arc<Shared>,
}

impl std::fmt::Debug for Listener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Listener").field("address", &self.address).finish_non_exhaustive()
    }
}

impl Listener {
    /// Listens on `bind`: the first address of its host that belongs to this machine. Port 0 stands for any free port, and `[::]` for all
    /// addresses of both families.
    ///
    /// # Errors
    ///
    /// The host does not resolve, or the port cannot be bound.
    pub async fn start(bind: &Address, security: Arc<Security>, accept: Arc<dyn Accept>, limits: Limits) -> Result<Self, TransportError> {
        let cannot = |source| TransportError::Listen { address: bind.to_string(), source };
        names::learn(bind.host()).await;
        let found = bind.resolve(Deadline::after(limits.handshake)).await?;
        let listener = socket::listen(&found).await.map_err(cannot)?;
        let address = listener.local_addr().map_err(cannot)?;
        let shared = Arc::new(Shared { security, accept, limits, log_limiter: LogLimiter::new(LOG_INTERVAL), registry: Mutex::default() });
        let (stop, stopped) = oneshot::channel();
        tracing::info!(%address, "listening for Raft connections");
        let task = Task(tokio::spawn(accept_all(listener, Arc::clone(&shared), stopped)));
        Ok(Self {
            address,
            stop: Some(stop),
            task,
            #[cfg(test)]
            shared,
        })
    }

    /// The bound socket address.
    pub const fn local_address(&self) -> SocketAddr {
        self.address
    }

    #[cfg(test)]
    pub(super) fn peers(&self) -> usize {
        lock(&self.shared.registry).peers.len()
    }

    /// Closes all connections, and returns when the port is free.
    pub async fn stop(mut self) {
        drop(self.stop.take());
        // The task never blocks, so it exits promptly.
        let _ended = (&mut self.task.0).await;
    }
}

/// The state that all connections of a listener share.
pub(super) struct Shared {
    pub(super) security: Arc<Security>,
    pub(super) accept: Arc<dyn Accept>,
    pub(super) limits: Limits,
    log_limiter: LogLimiter,
    registry: Mutex<Registry>,
}

/// The registry of unidentified connections and peer connections.
#[derive(Default)]
struct Registry {
    next: u64,
    /// Connections that have not identified themselves yet, oldest first.
    unidentified: BTreeMap<u64, AbortHandle>,
    /// The single connection of each peer. A new connection from the same peer means that the old one is dead, although this side
    /// has not detected that yet.
    peers: HashMap<NodeId, (u64, AbortHandle)>,
}

/// One connection's entry in the registry. Dropping it removes the entry.
pub(super) struct Registration {
    number: u64,
    peer: Option<NodeId>,
    shared: Arc<Shared>,
}

impl Registration {
    /// Marks the connection as a client's.
    pub(super) fn mark_client(&self) {
        lock(&self.shared.registry).unidentified.remove(&self.number);
    }

    /// Marks the connection as coming from `node`, and closes any earlier connection from that node.
    pub(super) fn mark_peer(&mut self, node: NodeId) {
        let mut registry = lock(&self.shared.registry);
        let Some(handle) = registry.unidentified.remove(&self.number) else { return };
        self.peer = Some(node);
        let older = registry.peers.insert(node, (self.number, handle));
        drop(registry);
        if let Some((_, older)) = older {
            older.abort();
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut registry = lock(&self.shared.registry);
        registry.unidentified.remove(&self.number);
        if let Some(node) = self.peer
            && registry.peers.get(&node).is_some_and(|(number, _)| *number == self.number)
        {
            registry.peers.remove(&node);
        }
    }
}

impl Shared {
    /// Logs a connection error, rate-limited by its kind.
    pub(super) fn log_error(&self, from: SocketAddr, error: &TransportError) {
        if let Some(suppressed) = self.log_limiter.admit(error.kind()) {
            tracing::warn!(%from, suppressed, "rejected a Raft connection: {}", error.chain());
        }
    }

    /// Logs the reason for rejecting a peer, rate-limited across all peers.
    pub(super) fn log_rejection(&self, from: SocketAddr, reason: &str) {
        if let Some(suppressed) = self.log_limiter.admit("unwelcome") {
            tracing::warn!(%from, suppressed, "rejected a Raft peer: {reason}");
        }
    }

    fn spawn_connection(self: &Arc<Self>, tcp: TcpStream, from: SocketAddr, connections: &mut JoinSet<()>) {
        let Some(number) = self.reserve_slot(connections.len(), from) else { return };
        let registration = Registration { number, peer: None, shared: Arc::clone(self) };
        let shared = Arc::clone(self);
        let (go, may_go) = oneshot::channel();
        let handle = connections.spawn(async move {
            if may_go.await.is_ok() {
                serve::connection(tcp, from, registration, shared).await;
            }
        });
        lock(&self.registry).unidentified.insert(number, handle);
        // The task waits until its abort handle is registered. Sending fails only if the runtime is shutting down.
        let _gone = go.send(());
    }

    /// Numbers a new connection. At a limit, closes the oldest unidentified connection, or returns `None` if there is none.
    fn reserve_slot(&self, connections: usize, from: SocketAddr) -> Option<u64> {
        let Limits { strangers, connections: all, .. } = self.limits;
        let mut registry = lock(&self.registry);
        let number = registry.next;
        registry.next += 1;
        if registry.unidentified.len() < strangers && connections < all {
            return Some(number);
        }
        let oldest = registry.unidentified.pop_first();
        drop(registry);
        match oldest {
            Some((_, oldest)) => {
                oldest.abort();
                if let Some(suppressed) = self.log_limiter.admit("strangers") {
                    tracing::warn!(suppressed, "too many unidentified Raft connections; closed the oldest");
                }
                Some(number)
            }
            None => {
                if let Some(suppressed) = self.log_limiter.admit("full") {
                    tracing::warn!(%from, suppressed, "closed a Raft connection: too many connections");
                }
                None
            }
        }
    }
}

async fn accept_all(listener: TcpListener, shared: Arc<Shared>, mut stopped: oneshot::Receiver<()>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            _ = &mut stopped => break,
            Some(_ended) = connections.join_next() => {}
            accepted = listener.accept() => match accepted {
                Ok((tcp, from)) => shared.spawn_connection(tcp, from, &mut connections),
                Err(error) => {
                    if let Some(suppressed) = shared.log_limiter.admit("accept") {
                        tracing::warn!(suppressed, "cannot accept Raft connections: {error}");
                    }
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
        }
    }
    drop(listener);
    connections.shutdown().await;
}
