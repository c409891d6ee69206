//! The thread that owns a replica. Disk writes block, so they run here instead of in the async runtime. No state of it is shared.

use std::collections::{BTreeMap, HashMap};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use dcs_core::{Clock, Deadline, Moment, chain};
use tokio::sync::{oneshot, watch};

use crate::changes::ChangeLog;
use crate::command::Member;
use crate::identity::NodeId;
use crate::message::{ChangedKey, PeerFrame, Request, Response};
use crate::node::is_plain_heartbeat_response;
use crate::replica::{Outlet, Replica, ReplicaError};
use crate::storage::Storage;
use crate::transport::{LinkReport, PeerLinks};

/// Capacity of the input queue. When it is full, frames are dropped, as on any network, and requests get an unknown outcome.
const QUEUE_CAPACITY: usize = 4096;

/// Maximum number of inputs that are processed as one batch and share a disk write.
const MAX_BATCH: usize = 512;

enum Input {
    Frame(NodeId, Box<PeerFrame>),
    Request(Request, oneshot::Sender<Response>),
    Stop,
}

/// The responses to heartbeats that wait for the thread's next wake-up. They would cause most wake-ups of an idle leader.
///
/// The thread handles them before its next input or tick, so to Raft the delay is that of a slower network.
#[derive(Debug, Default)]
struct Deferred {
    /// Whether the replica is a leader whose followers have its whole log, so that a response asks for nothing.
    is_open: bool,
    frames: BTreeMap<NodeId, PeerFrame>,
}

impl Deferred {
    /// Returns `frame` if it cannot wait.
    fn offer(&mut self, from: NodeId, frame: PeerFrame) -> Option<PeerFrame> {
        if !self.is_open || !matches!(&frame, PeerFrame::Raft(message) if is_plain_heartbeat_response(message)) {
            return Some(frame);
        }
        self.frames.insert(from, frame);
        None
    }
}

fn lock(deferred: &Mutex<Deferred>) -> MutexGuard<'_, Deferred> {
    deferred.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A handle to the replica's thread. Dropping it ends the thread.
#[derive(Debug)]
pub(crate) struct Driver {
    inputs: SyncSender<Input>,
    deferred: Arc<Mutex<Deferred>>,
    thread: Mutex<Option<JoinHandle<()>>>,
    ended: watch::Receiver<Option<String>>,
    members: watch::Receiver<BTreeMap<NodeId, Member>>,
    changes: ChangeLog,
}

impl Driver {
    /// Starts the thread.
    ///
    /// # Errors
    ///
    /// The operating system cannot create another thread.
    pub(crate) fn start<S: Storage + 'static>(
        replica: Replica<S>,
        links: Arc<PeerLinks>,
        clock: Arc<dyn Clock>,
        heartbeat: Duration,
    ) -> std::io::Result<Self> {
        let (inputs, queue) = sync_channel(QUEUE_CAPACITY);
        let changes = ChangeLog::new(replica.state().applied());
        let (members_sender, members) = watch::channel(replica.state().members().clone());
        let (ended_sender, ended) = watch::channel(None);
        let mut dispatcher =
            Dispatcher { links, changes: changes.clone(), members: members_sender, pending: HashMap::new(), last_token: 0 };
        let deferred = Arc::<Mutex<Deferred>>::default();
        let waiting = Arc::clone(&deferred);
        let thread = std::thread::Builder::new().name("raft".to_owned()).spawn(move || {
            dispatcher.members(replica.state().members());
            let reason = match run(replica, &queue, &waiting, &mut dispatcher, &*clock, heartbeat) {
                Ok(()) => "it was stopped".to_owned(),
                Err(error) => {
                    let problem = chain(&error);
                    tracing::error!("the Raft node of this agent stopped: {problem}");
                    problem
                }
            };
            ended_sender.send_replace(Some(reason));
        })?;
        Ok(Self { inputs, deferred, thread: Mutex::new(Some(thread)), ended, members, changes })
    }

    /// Queues a frame from another node, or drops the frame if the queue is full.
    pub(crate) fn frame(&self, from: NodeId, frame: PeerFrame) {
        let Some(frame) = lock(&self.deferred).offer(from, frame) else { return };
        if let Err(TrySendError::Full(_)) = self.inputs.try_send(Input::Frame(from, Box::new(frame))) {
            tracing::debug!("the Raft node is overloaded; dropped a frame from node {from}");
        }
    }

    /// Submits a request to the replica and waits for the response. The outcome is unknown if the replica is overloaded or has stopped.
    pub(crate) async fn request(&self, request: Request) -> Response {
        let (sender, receiver) = oneshot::channel();
        match self.inputs.try_send(Input::Request(request, sender)) {
            Ok(()) => receiver.await.unwrap_or_else(|_| self.unknown()),
            Err(TrySendError::Full(_)) => Response::Unknown("this Raft node is overloaded".to_owned()),
            Err(TrySendError::Disconnected(_)) => self.unknown(),
        }
    }

    fn unknown(&self) -> Response {
        let reason = self.ended.borrow().clone();
        Response::Unknown(format!("the Raft node stopped: {}", reason.as_deref().unwrap_or("its thread exited")))
    }

    /// The log of recently changed keys.
    pub(crate) fn changes(&self) -> &ChangeLog {
        &self.changes
    }

    /// The members, as of the last applied entry.
    pub(crate) fn members(&self) -> BTreeMap<NodeId, Member> {
        self.members.borrow().clone()
    }

    /// Waits until the thread has exited, and returns the reason.
    pub(crate) async fn ended(&self) -> String {
        let mut ended = self.ended.clone();
        match ended.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_default(),
            Err(_) => "its thread exited".to_owned(),
        }
    }

    /// Stops the thread and waits for it to exit, at most until the deadline: a thread that is blocked on an unresponsive disk cannot
    /// be interrupted.
    pub(crate) async fn stop(&self, deadline: Deadline) {
        let inputs = self.inputs.clone();
        let thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner).take();
        let ended = tokio::task::spawn_blocking(move || {
            // Sending fails only if the thread has already exited.
            let _ = inputs.send(Input::Stop);
            thread.map(JoinHandle::join)
        });
        if deadline.bound("stop the Raft node", ended).await.is_err() {
            tracing::warn!("the Raft node did not stop in time: its disk is not responding");
        }
    }
}

fn run<S: Storage>(
    mut replica: Replica<S>,
    queue: &Receiver<Input>,
    deferred: &Mutex<Deferred>,
    dispatcher: &mut Dispatcher,
    clock: &dyn Clock,
    heartbeat: Duration,
) -> Result<(), ReplicaError> {
    let mut next_tick: Moment = clock.now() + heartbeat;
    loop {
        let first = match queue.recv_timeout(next_tick.saturating_since(clock.now())) {
            Ok(input) => Some(input),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        };
        let now = clock.now();
        let responses = std::mem::take(&mut lock(deferred).frames).into_iter().map(|(from, frame)| Input::Frame(from, Box::new(frame)));
        for input in responses.chain(first).chain(queue.try_iter().take(MAX_BATCH - 1)) {
            match input {
                Input::Frame(from, frame) => {
                    dispatcher.links.heard(from);
                    replica.frame(now, from, *frame, dispatcher);
                }
                Input::Request(request, sender) => {
                    let token = dispatcher.register(sender);
                    replica.request(now, token, request, dispatcher);
                }
                Input::Stop => return Ok(()),
            }
        }
        if now >= next_tick {
            // After a long pause, deliver one tick instead of hundreds, so that the leader's heartbeat can arrive before an election
            // starts.
            next_tick = now + heartbeat;
            replica.tick(now, dispatcher);
            for (node, report) in dispatcher.links.take_reports() {
                match report {
                    LinkReport::FramesLost => replica.lost_frames(node),
                    LinkReport::SnapshotLost => replica.lost_snapshot(node),
                    // The peer's next response shows whether the snapshot arrived.
                    LinkReport::SnapshotSent => {}
                }
            }
        }
        replica.settle(now, dispatcher)?;
        lock(deferred).is_open = replica.is_idle_leader();
    }
}

/// Delivers the replica's output to the peer links, the change log and the waiting callers.
struct Dispatcher {
    links: Arc<PeerLinks>,
    changes: ChangeLog,
    members: watch::Sender<BTreeMap<NodeId, Member>>,
    /// The response channel of each pending request, by token.
    pending: HashMap<u64, oneshot::Sender<Response>>,
    last_token: u64,
}

impl Dispatcher {
    fn register(&mut self, sender: oneshot::Sender<Response>) -> u64 {
        self.last_token += 1;
        self.pending.insert(self.last_token, sender);
        self.last_token
    }
}

impl Outlet for Dispatcher {
    fn send(&mut self, to: NodeId, frame: PeerFrame) {
        self.links.send(to, frame);
    }

    fn answer(&mut self, token: u64, mut response: Response) {
        if let Response::Status(status) = &mut response {
            let links = self.links.status();
            for peer in &mut status.peers {
                peer.connected = links.get(&peer.id).is_some_and(|link| link.connected);
            }
        }
        if let Some(sender) = self.pending.remove(&token) {
            // The caller may be gone.
            let _ = sender.send(response);
        }
    }

    fn changed(&mut self, index: u64, keys: Vec<ChangedKey>) {
        self.changes.append(index, keys);
    }

    fn replaced(&mut self, index: u64) {
        self.changes.reset(index);
    }

    fn members(&mut self, members: &BTreeMap<NodeId, Member>) {
        let reached = members.values().filter(|member| !member.absent).map(|member| (member.id, member.address.clone())).collect();
        self.links.set_peers(&reached);
        self.members.send_replace(members.clone());
    }
}

#[cfg(test)]
mod tests {
    use dcs_core::BootClock;

    use super::*;
    use crate::command::Foundation;
    use crate::identity::ClusterId;
    use crate::message::RaftMessage;
    use crate::replica::Options;
    use crate::storage::memory::MemoryDisk;
    use crate::transport::{LocalNode, Security, SecuritySettings};

    #[test]
    fn only_an_idle_leader_defers_frames_and_only_those_that_nothing_waits_for() {
        const APPEND_RESPONSE: u8 = 4;
        const HEARTBEAT: u8 = 8;
        const HEARTBEAT_RESPONSE: u8 = 9;
        let frame = |kind, context: &[u8]| PeerFrame::Raft(RaftMessage { kind, context: context.to_vec(), ..RaftMessage::default() });
        for (is_open, frame, waits) in [
            (true, frame(HEARTBEAT_RESPONSE, b""), true),
            (false, frame(HEARTBEAT_RESPONSE, b""), false),
            (true, frame(HEARTBEAT_RESPONSE, b"a read"), false),
            (true, frame(HEARTBEAT, b""), false),
            (true, frame(APPEND_RESPONSE, b""), false),
        ] {
            let mut deferred = Deferred { is_open, ..Deferred::default() };
            assert_eq!((deferred.offer(NodeId(2), frame).is_none(), deferred.frames.len()), (waits, usize::from(waits)));
        }
    }

    #[tokio::test]
    async fn requests_beyond_one_batch_all_get_responses() {
        let (id, cluster, address) = (NodeId(1), ClusterId(1), "node1:2222".to_owned());
        let disk = MemoryDisk::new(id);
        let members = vec![Member { id, address: address.clone(), absent: false }];
        disk.open().0.found(&Foundation { cluster, members }).unwrap();
        let (storage, remembered) = disk.open();
        let options = Options { address: address.clone(), election_ticks: 10, snapshot_entries: 1000, seed: 1 };
        let replica = Replica::new(remembered, storage, options, BootClock.now()).unwrap();
        let security = Arc::new(Security::new(SecuritySettings::default()).await.unwrap());
        let links = Arc::new(PeerLinks::new(LocalNode { id, address, cluster }, security, tokio::runtime::Handle::current()));
        let members = watch::Sender::new(BTreeMap::new());
        let mut dispatcher = Dispatcher { links, changes: ChangeLog::new(0), members, pending: HashMap::new(), last_token: 0 };

        let (inputs, queue) = sync_channel(QUEUE_CAPACITY);
        let submit = |_| {
            let (sender, receiver) = oneshot::channel();
            inputs.send(Input::Request(Request::Discover, sender)).unwrap();
            receiver
        };
        let receivers: Vec<_> = (0..=2 * MAX_BATCH).map(submit).collect();
        drop(inputs);
        run(replica, &queue, &Mutex::default(), &mut dispatcher, &BootClock, Duration::from_secs(1)).unwrap();
        for receiver in receivers {
            assert!(matches!(receiver.await, Ok(Response::Identity(_))));
        }
    }
}
