//! One node of the replicated store, without threads, sockets or clocks. It takes events as input, emits output through an [`Outlet`], and
//! persists to a [`Storage`].
//!
//! ```text
//!   tick, frame, request ──► Node (Raft) ──► settle: write ──► apply ──► responses, frames, changed keys
//! ```
//!
//! Inputs are only queued. [`Replica::settle`] processes them, so that many inputs share one write. The simulation drives it exactly as
//! [`driver`](crate::driver) does.

mod apply;
mod leader;
mod log_clock;
mod pending;
mod status;

use std::collections::BTreeMap;

use dcs_core::Moment;

use self::log_clock::LogClock;
use self::pending::PendingRequests;
use crate::command::{Foundation, Member};
use crate::identity::NodeId;
use crate::message::{ChangedKey, Configuration, PeerFrame, Request, Response, SnapshotData};
use crate::node::{ElectionTiming, Node, NodeError, Role, Work};
use crate::state::{DecodeError, State};
use crate::storage::{Batch, Remembered, Storage};

/// The settings of a replica.
#[derive(Clone, Debug)]
pub struct Options {
    /// This node's advertised address, as `host:port`.
    pub address: String,
    /// The minimum number of ticks without a message from the leader before an election. The maximum is twice as many.
    pub election_ticks: u32,
    /// The number of log entries after which the log is compacted into a snapshot.
    pub snapshot_entries: u64,
    /// A random seed, different for each node and each start. It varies the election timeouts, and keeps request ids distinct from those
    /// before a restart, whose responses may still arrive.
    pub seed: u64,
}

/// A fatal error of the node.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    /// The node has no cluster yet.
    #[error("the node does not belong to a cluster yet")]
    NotFounded,
    /// The Raft library rejected the log.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// The snapshot cannot be read.
    #[error("the snapshot at entry {index} cannot be read")]
    Snapshot {
        /// The index of the last entry that the snapshot includes.
        index: u64,
        /// The decoding error.
        #[source]
        source: DecodeError,
    },
    /// An entry of the log cannot be read: it was written by a newer version.
    #[error("entry {index} of the log cannot be read: {problem}\n\nhint: upgrade this node to the version that the other nodes run")]
    Record {
        /// The index of the entry.
        index: u64,
        /// The decoding error.
        problem: String,
    },
}

/// Receives a replica's output: frames, responses and change notifications.
pub trait Outlet {
    /// Sends a frame to another node. The frame may be lost.
    fn send(&mut self, to: NodeId, frame: PeerFrame);
    /// Delivers the response to the request with this token. Each request gets one response.
    fn answer(&mut self, token: u64, response: Response);
    /// Reports that the entry at `index` was applied and changed `keys`, in this order.
    fn changed(&mut self, index: u64, keys: Vec<ChangedKey>);
    /// Reports that a snapshot up to `index` replaced the state. Any key may have changed.
    fn replaced(&mut self, index: u64);
    /// Reports the new member list.
    fn members(&mut self, members: &BTreeMap<NodeId, Member>);
}

/// Data that must be persisted before the replica continues.
#[derive(Debug)]
enum Unwritten {
    Work(Box<Work>),
    Compaction(SnapshotData),
}

/// A failed write that awaits its retry.
#[derive(Debug)]
struct FailedWrite {
    unwritten: Unwritten,
    problem: String,
    /// The tick of the last attempt.
    tick: u64,
}

/// One node's Raft state, replicated state and pending requests.
#[derive(Debug)]
pub struct Replica<S> {
    id: NodeId,
    options: Options,
    foundation: Foundation,
    node: Node,
    storage: S,
    state: State,
    clock: LogClock,
    pending: PendingRequests,
    /// The failed write, if there is one. The replica is suspended until the retry succeeds.
    failed_write: Option<FailedWrite>,
    /// The arrival time of the last frame from each peer.
    last_contact: BTreeMap<NodeId, Moment>,
    /// The term and leader that were last logged.
    announced: Option<(u64, Option<NodeId>)>,
    /// The last term whose leader was seen to commit an entry.
    serving_term: u64,
    started: Moment,
    ticks: u64,
}

impl<S: Storage> Replica<S> {
    /// Restores a replica from its persistent state.
    ///
    /// # Errors
    ///
    /// The node belongs to no cluster, or its persistent state is invalid.
    pub fn new(remembered: Remembered, storage: S, options: Options, now: Moment) -> Result<Self, ReplicaError> {
        let foundation = remembered.foundation.clone().ok_or(ReplicaError::NotFounded)?;
        let (state, configuration) = match &remembered.snapshot {
            Some(snapshot) => {
                let state = State::decode(&snapshot.state).map_err(|source| ReplicaError::Snapshot { index: snapshot.index, source })?;
                (state, snapshot.configuration.clone())
            }
            None => (State::founded(&foundation), founding_configuration(&foundation)),
        };
        let timing = ElectionTiming { election_ticks: options.election_ticks.max(2) as usize, seed: options.seed ^ remembered.id.0 };
        let mut node = Node::new(&remembered, &configuration, timing)?;
        // No other vote is needed, so the election can start now. The `raft` crate refuses if a committed change of voters awaits replay.
        if configuration.voters == [remembered.id.0] && configuration.voters_outgoing.is_empty() {
            node.campaign();
        }
        Ok(Self {
            id: remembered.id,
            pending: PendingRequests::numbered_from(options.seed),
            options,
            foundation,
            node,
            storage,
            state,
            clock: LogClock::default(),
            failed_write: None,
            last_contact: BTreeMap::new(),
            announced: None,
            serving_term: 0,
            started: now,
            ticks: 0,
        })
    }

    /// This node's id.
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// The id and the initial members of this node's cluster.
    pub fn foundation(&self) -> &Foundation {
        &self.foundation
    }

    /// The replicated state as of the last applied entry.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Consumes the replica and returns its storage.
    pub fn into_storage(self) -> S {
        self.storage
    }

    /// Advances the replica by one heartbeat interval.
    pub fn tick(&mut self, now: Moment, outlet: &mut impl Outlet) {
        self.ticks += 1;
        self.clock.record_applied(self.state.applied(), now);
        if self.failed_write.is_some() {
            // A node that cannot write sends no heartbeats or votes, so that another node can take over.
            self.pending.expire(self.ticks, self.request_timeout(), outlet);
            return;
        }
        self.node.tick();
        self.pending.expire(self.ticks, self.request_timeout(), outlet);
        self.retry_reads(pending::READ_RETRY_TICKS);
        self.run_leader_tasks(now);
    }

    /// Processes a frame from another node.
    pub fn frame(&mut self, now: Moment, from: NodeId, frame: PeerFrame, outlet: &mut impl Outlet) {
        self.last_contact.insert(from, now);
        if self.failed_write.is_some() {
            return;
        }
        match frame {
            PeerFrame::Raft(message) => {
                if message.from == from.0 && message.to == self.id.0 {
                    self.node.step(message);
                }
            }
            PeerFrame::Forward { token, request } => self.serve(now, pending::Requester::Node { node: from, token }, request, outlet),
            PeerFrame::Answer { token, response } => self.pending.relay_response(token, response, outlet),
        }
    }

    /// Submits a local request. The response comes through the outlet, with the same token.
    pub fn request(&mut self, now: Moment, token: u64, request: Request, outlet: &mut impl Outlet) {
        self.serve(now, pending::Requester::Local(token), request, outlet);
    }

    /// Whether this is the leader, and no follower needs an entry from it.
    pub(crate) fn is_idle_leader(&self) -> bool {
        self.node.is_idle_leader()
    }

    /// Reports that frames to `node` were lost, or may have been.
    pub fn lost_frames(&mut self, node: NodeId) {
        if self.failed_write.is_none() {
            self.node.report_unreachable(node);
        }
    }

    /// Reports that a snapshot to `node` was lost, or may have been.
    pub fn lost_snapshot(&mut self, node: NodeId) {
        if self.failed_write.is_none() {
            self.node.lost_snapshot(node);
        }
    }

    /// Processes the effects of all inputs since the last call: persists, sends frames, applies entries and responds.
    ///
    /// # Errors
    ///
    /// A fatal error. A failed write is not fatal: it is retried after the next tick.
    pub fn settle(&mut self, now: Moment, outlet: &mut impl Outlet) -> Result<(), ReplicaError> {
        let ticks = self.ticks;
        if let Some(failed_write) = self.failed_write.take_if(|failed_write| failed_write.tick != ticks) {
            self.write(failed_write.unwritten, Some(failed_write.problem), outlet)?;
        }
        while self.failed_write.is_none() {
            self.track_leader(now, outlet);
            let Some(mut work) = self.node.work() else {
                match self.due_snapshot() {
                    Some(snapshot) => self.write(Unwritten::Compaction(snapshot), None, outlet)?,
                    None => break,
                }
                continue;
            };
            for message in std::mem::take(&mut work.send_first) {
                outlet.send(NodeId(message.to), PeerFrame::Raft(message));
            }
            self.write(Unwritten::Work(Box::new(work)), None, outlet)?;
        }
        Ok(())
    }

    /// Persists the work and continues with what depends on it. Unwritten work is kept; `before` is the previous failure.
    fn write(&mut self, unwritten: Unwritten, before: Option<String>, outlet: &mut impl Outlet) -> Result<(), ReplicaError> {
        let written = match &unwritten {
            Unwritten::Work(work) => work.batch.as_ref().map_or(Ok(()), |batch| self.storage.write(batch)),
            Unwritten::Compaction(snapshot) => self.storage.write(&Batch {
                snapshot: Some(snapshot.clone()),
                forget_through: Some(snapshot.index),
                hard_state: Some(self.node.hard_state()),
                entries: Vec::new(),
            }),
        };
        if let Err(error) = written {
            let problem = dcs_core::Error::new(crate::STORE, "write", dcs_core::ErrorKind::Unavailable, dcs_core::Fate::Unknown)
                .because(error)
                .chain();
            if before.as_ref() != Some(&problem) {
                tracing::error!("{problem}; this node is suspended until it can write again");
            }
            self.pending.fail_all("the Raft storage of this node cannot be written to", outlet);
            self.failed_write = Some(FailedWrite { unwritten, problem, tick: self.ticks });
            return Ok(());
        }
        if before.is_some() {
            tracing::info!("the Raft storage is writable again; this node has resumed");
        }
        match unwritten {
            Unwritten::Work(work) => self.after_write(*work, outlet),
            Unwritten::Compaction(snapshot) => {
                tracing::debug!("compacted the Raft log up to entry {} into a snapshot", snapshot.index);
                self.node.compacted(&snapshot);
                Ok(())
            }
        }
    }

    /// Sends the messages, applies the entries and serves the reads that waited for `work` to be persisted.
    fn after_write(&mut self, mut work: Work, outlet: &mut impl Outlet) -> Result<(), ReplicaError> {
        let (snapshot, reads) = (work.snapshot.take(), std::mem::take(&mut work.reads));
        let written = self.node.written(work);
        for message in written.messages {
            outlet.send(NodeId(message.to), PeerFrame::Raft(message));
        }
        if let Some(snapshot) = snapshot {
            self.install(&snapshot, outlet)?;
        }
        for (context, index) in reads {
            self.pending.confirmed(&context, index);
        }
        for entry in written.committed {
            self.apply(entry, outlet)?;
        }
        self.pending.read(&self.state, outlet);
        Ok(())
    }

    /// Handles a leader change: starts or stops the log clock, logs the new leader once, and fails requests that can get no response.
    fn track_leader(&mut self, now: Moment, outlet: &mut impl Outlet) {
        let leads = self.node.role() == Role::Leader;
        if !leads {
            self.clock.stop();
            self.pending.fail_proposals("the node that accepted the proposal is no longer the leader", outlet);
        } else if !self.clock.runs_in(self.node.term()) {
            let last = self.node.records_after(self.state.applied()).iter().filter_map(|bytes| crate::record::time_of(bytes)).max();
            let newest = last.is_none().then(|| self.state.applied());
            self.clock.start(self.node.term(), last.unwrap_or_default().max(self.state.clock_ms()), newest, now);
        }
        let now_known = (self.node.term(), self.node.leader());
        if self.announced != Some(now_known) && now_known.1.is_some() {
            self.announced = Some(now_known);
            self.pending.fail_forwarded("the leader has changed", outlet);
            if leads {
                tracing::info!("this node leads the Raft cluster, term {}", now_known.0);
            } else {
                let leader = now_known.1.and_then(|leader| self.state.members().get(&leader));
                tracing::info!(
                    "the Raft cluster is led by {}, term {}",
                    leader.map_or("an unknown node", |member| &member.address),
                    now_known.0
                );
            }
        }
        // A leader drops reads until it has committed an entry.
        if self.serving_term != now_known.0 && self.node.has_committed_in_its_term() {
            self.serving_term = now_known.0;
            self.retry_reads(0);
        }
        self.retry_parked(now, outlet);
    }

    /// A snapshot, if the log has grown long or a member was added since the last one: a node rejects a snapshot that does not list it.
    fn due_snapshot(&self) -> Option<SnapshotData> {
        let applied = self.state.applied();
        let since = applied.saturating_sub(self.node.snapshot_index());
        if since < self.options.snapshot_entries && !(since > 0 && self.node.snapshot_lacks_a_node()) {
            return None;
        }
        let term = self.node.term_of(applied)?;
        Some(SnapshotData { index: applied, term, configuration: self.node.configuration(), state: self.state.encode() })
    }

    /// The number of ticks after which a pending request gets an unknown outcome: twice the longest election timeout.
    fn request_timeout(&self) -> u64 {
        u64::from(self.options.election_ticks) * 4
    }
}

fn founding_configuration(foundation: &Foundation) -> Configuration {
    Configuration { voters: foundation.members.iter().map(|member| member.id.0).collect(), ..Configuration::default() }
}
