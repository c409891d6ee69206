//! Connections to the other nodes.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use dcs_core::Deadline;
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::address::Address;
use super::error::TransportError;
use super::frame;
use super::log_limiter::LogLimiter;
use super::queue::{Batch, LinkReport, Queue};
use super::secure::{Reader, Security, Writer};
use super::{Task, lock, socket};
use crate::identity::{ClusterId, NodeId};
use crate::message::{Hello, PeerFrame, Welcome};

/// The timeout for establishing the TCP connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for the handshake, up to the peer's `Welcome`.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for writing one batch of frames.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// The reconnect delay after the first failure. It doubles with each further failure, up to `MAX_BACKOFF`.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// The approximate size limit of one batch of frames, in bytes.
const BATCH_BYTES: usize = 256 << 10;
/// How long the link to a node that is not in the member list is kept after the last contact.
const UNLISTED_TIMEOUT: Duration = Duration::from_secs(60);
/// Each kind of failure is logged once per link in this interval.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The node that the links belong to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalNode {
    /// The node id.
    pub id: NodeId,
    /// The node's advertised address.
    pub address: String,
    /// The id of the node's cluster.
    pub cluster: ClusterId,
}

/// The state of the connection to another node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkStatus {
    /// Whether a connection is open and the peer has accepted it.
    pub connected: bool,
    /// The time since the last contact with the peer.
    pub last_contact: Option<Duration>,
}

/// One outgoing connection to each other node, with automatic reconnection. No method blocks or is async, so a thread without a
/// runtime can call them. Dropping this value closes the connections.
#[derive(Debug)]
pub struct PeerLinks {
    local: Arc<LocalNode>,
    security: Arc<Security>,
    runtime: Handle,
    links: Mutex<HashMap<NodeId, Link>>,
}

#[derive(Debug)]
struct Link {
    /// The address that the link connects to.
    address: String,
    queue: Arc<Queue>,
    state: Arc<Mutex<State>>,
    /// The node's address in the member list, which lags behind `address` after a move. `None` if the list lacks the node.
    listed: Option<String>,
    _task: Task,
}

#[derive(Debug, Default)]
struct State {
    connected: bool,
    last_contact: Option<Instant>,
}

impl PeerLinks {
    /// Creates the links of `local`, whose tasks run on `runtime`. There are none until [`set_peers`](Self::set_peers) is called.
    pub fn new(local: LocalNode, security: Arc<Security>, runtime: Handle) -> Self {
        Self { local: Arc::new(local), security, runtime, links: Mutex::default() }
    }

    /// Sets the peers and their addresses. Unchanged links stay connected. This node may be listed, and gets no link.
    pub fn set_peers(&self, peers: &BTreeMap<NodeId, String>) {
        let mut links = lock(&self.links);
        links.retain(|node, link| peers.contains_key(node) || link.listed.is_none());
        for (&node, address) in peers.iter().filter(|(node, _)| **node != self.local.id) {
            let link = match links.remove(&node) {
                Some(link) if link.address == *address || link.listed.as_ref() == Some(address) => link,
                former => self.link(node, address.clone(), former),
            };
            links.insert(node, Link { listed: Some(address.clone()), ..link });
        }
    }

    /// Connects to a node at the address that it has reported, unless it is a peer that is connected already.
    ///
    /// The member list may be outdated: it may lack a new node, which may even be the leader, or have a node's former address. Updating
    /// the list needs a majority, and therefore these links.
    pub fn introduce(&self, node: NodeId, address: &str) {
        let mut links = lock(&self.links);
        let stays = |link: &Link| link.address == address || (link.listed.is_some() && lock(&link.state).connected);
        if node == self.local.id || links.get(&node).is_some_and(stays) {
            return;
        }
        let link = self.link(node, address.to_owned(), links.remove(&node));
        lock(&link.state).last_contact = Some(Instant::now());
        links.insert(node, link);
    }

    /// A new link, which takes over the queued frames of the `former` link to the same node.
    fn link(&self, peer: NodeId, address: String, former: Option<Link>) -> Link {
        let last_contact = former.as_ref().and_then(|link| lock(&link.state).last_contact);
        let state = Arc::new(Mutex::new(State { connected: false, last_contact }));
        let (queue, listed) = former.map(|link| (link.queue, link.listed)).unwrap_or_default();
        let run = LinkTask {
            peer,
            address: address.clone(),
            local: Arc::clone(&self.local),
            security: Arc::clone(&self.security),
            queue: Arc::clone(&queue),
            state: Arc::clone(&state),
            log_limiter: LogLimiter::new(LOG_INTERVAL),
            last_error: String::new(),
        };
        Link { address, queue, state, listed, _task: Task(self.runtime.spawn(run.forever())) }
    }

    /// Queues a frame without blocking. Delivery is best effort: a frame that cannot be sent is dropped.
    pub fn send(&self, to: NodeId, frame: PeerFrame) {
        if let Some(link) = lock(&self.links).get(&to) {
            link.queue.push(frame);
        }
    }

    /// Records that a frame arrived from `from`, which shows that the node is alive.
    pub fn heard(&self, from: NodeId) {
        if let Some(link) = lock(&self.links).get(&from) {
            lock(&link.state).last_contact = Some(Instant::now());
        }
    }

    /// Returns the state of each link.
    pub fn status(&self) -> BTreeMap<NodeId, LinkStatus> {
        let of = |link: &Link| {
            let state = lock(&link.state);
            LinkStatus { connected: state.connected, last_contact: state.last_contact.map(|last_contact| last_contact.elapsed()) }
        };
        lock(&self.links).iter().map(|(&node, link)| (node, of(link))).collect()
    }

    /// Takes the delivery reports since the last call, and drops idle links to unlisted nodes. Call it about once per heartbeat.
    pub fn take_reports(&self) -> Vec<(NodeId, LinkReport)> {
        let mut links = lock(&self.links);
        let is_recent = |link: &Link| lock(&link.state).last_contact.is_some_and(|last_contact| last_contact.elapsed() < UNLISTED_TIMEOUT);
        links.retain(|_, link| link.listed.is_some() || is_recent(link));
        links.iter().flat_map(|(&node, link)| link.queue.reports().map(move |report| (node, report))).collect()
    }
}

/// The task that maintains one link.
struct LinkTask {
    peer: NodeId,
    address: String,
    local: Arc<LocalNode>,
    security: Arc<Security>,
    queue: Arc<Queue>,
    state: Arc<Mutex<State>>,
    log_limiter: LogLimiter,
    /// The last logged error that needs an operator.
    last_error: String,
}

impl LinkTask {
    async fn forever(mut self) {
        let mut backoff = INITIAL_BACKOFF;
        loop {
            let started = Instant::now();
            let error = match self.attempt().await {
                Ok((reader, writer)) => {
                    let (peer, address) = (self.peer, &self.address);
                    self.set_connected(true);
                    tracing::info!(%peer, address, "connected to a Raft peer");
                    let error = self.send_frames(reader, writer).await;
                    self.set_connected(false);
                    tracing::info!(%peer, address, "the connection to a Raft peer closed: {}", error.chain());
                    // Reset the rate limit, so that the next failure is logged.
                    self.log_limiter = LogLimiter::new(LOG_INTERVAL);
                    // Reset the backoff only after a lasting connection, so that a peer that accepts and disconnects is not hammered.
                    if started.elapsed() > MAX_BACKOFF {
                        backoff = INITIAL_BACKOFF;
                    }
                    error
                }
                Err(error) => {
                    self.log(&error);
                    error
                }
            };
            self.queue.failed();
            if error.needs_operator() {
                backoff = MAX_BACKOFF;
            }
            tokio::time::sleep(backoff.mul_f64(0.75 + 0.25 * fastrand::f64())).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    fn set_connected(&self, connected: bool) {
        let mut state = lock(&self.state);
        state.connected = connected;
        if connected {
            state.last_contact = Some(Instant::now());
        }
    }

    fn log(&mut self, error: &TransportError) {
        let error_chain = error.chain();
        if error.needs_operator() && self.last_error != error_chain {
            // A different error bypasses the rate limit.
            (self.log_limiter, self.last_error) = (LogLimiter::new(LOG_INTERVAL), error_chain.clone());
        }
        let Some(suppressed) = self.log_limiter.admit(error.kind()) else { return };
        let (peer, address) = (self.peer, &self.address);
        if error.needs_operator() {
            tracing::warn!(%peer, address, suppressed, "cannot connect to a Raft peer: {error_chain}");
        } else {
            tracing::info!(%peer, address, suppressed, "cannot connect to a Raft peer: {error_chain}");
        }
    }

    async fn attempt(&self) -> Result<(Reader, Writer), TransportError> {
        let LocalNode { id, address, cluster } = &*self.local;
        let hello = Hello::Peer { from: *id, address: address.clone(), to: self.peer, cluster: *cluster };
        let address: Address = self.address.parse()?;
        let tcp = socket::connect(&address, Deadline::after(CONNECT_TIMEOUT)).await?;
        let deadline = Deadline::after(HANDSHAKE_TIMEOUT);
        let (mut reader, mut writer) = self.security.connect(tcp, address.host(), deadline).await?.split();
        writer.send(&hello, deadline).await?;
        await_welcome(&mut reader, deadline).await?;
        Ok((reader, writer))
    }

    /// Sends queued frames until the connection fails, and returns the error.
    async fn send_frames(&self, mut reader: Reader, mut writer: Writer) -> TransportError {
        let mut bytes = Vec::new();
        loop {
            let first = tokio::select! {
                frame = self.queue.next() => frame,
                // The peer sends nothing after its `Welcome`. Reading detects that it has closed the connection.
                received = reader.next::<Welcome>() => return match received {
                    Ok(Welcome::Refused(reason)) => TransportError::Refused(reason),
                    Ok(Welcome::Accepted) => TransportError::Foreign,
                    Err(error) => error,
                },
            };
            let mut batch = Batch::new(Arc::clone(&self.queue));
            let mut frame = Some(first);
            bytes.clear();
            while let Some(next) = frame {
                self.put(&next, &mut batch, writer.is_checksummed(), &mut bytes);
                frame = if bytes.len() < BATCH_BYTES { self.queue.take() } else { None };
            }
            if let Err(error) = writer.send_encoded(&bytes, Deadline::after(SEND_TIMEOUT)).await {
                return error;
            }
            batch.sent();
            bytes.shrink_to(BATCH_BYTES);
        }
    }

    fn put(&self, next: &PeerFrame, batch: &mut Batch, checksummed: bool, bytes: &mut Vec<u8>) {
        match frame::encode(next, checksummed, bytes) {
            Ok(()) => batch.add(next),
            Err(error) => {
                // Dropping this unsent batch reports only this frame as lost.
                let mut alone = Batch::new(Arc::clone(&self.queue));
                alone.add(next);
                if let Some(suppressed) = self.log_limiter.admit("unsent") {
                    tracing::warn!(peer = %self.peer, suppressed, "cannot send a frame to a Raft peer: {}", error.chain());
                }
            }
        }
    }
}

/// Waits for the response to a `Hello`.
pub(super) async fn await_welcome(reader: &mut Reader, deadline: Deadline) -> Result<(), TransportError> {
    match deadline.bound("wait for the peer to accept the connection", reader.next()).await?? {
        Welcome::Accepted => {
            reader.allow_large();
            Ok(())
        }
        Welcome::Refused(reason) => Err(TransportError::Refused(reason)),
    }
}
