//! The Raft protocol of one node. This is the only module that uses the `raft` crate.
//!
//! It does no I/O: writes and messages are returned as [`Work`], and [`Node::written`] reports a completed write. Version 0.7.0 of the
//! crate needs three precautions: it never forwards followers' proposals, reads are confirmed by a majority, and election timeouts are
//! derived from seed and term so that simulations are reproducible.

mod contacts;
mod convert;
mod log;
mod logger;
mod plausible;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, Entry, EntryType, MessageType};
use raft::{Config, ProgressState, RawNode, ReadOnlyOption, Ready, SnapshotStatus, StateRole};

use self::contacts::Contacts;
pub(crate) use self::contacts::Liveness;
use self::log::Log;
use crate::command::MembershipChange;
use crate::identity::NodeId;
use crate::message::{Configuration, LogEntry, RaftMessage, SnapshotData};
use crate::storage::{Batch, HardState, Remembered};

/// The approximate size limit of one append message, in bytes.
const MAX_MESSAGE_BYTES: u64 = 1 << 20;

/// The limit on uncommitted proposals in the leader's log, in bytes.
const MAX_UNCOMMITTED_BYTES: u64 = 64 << 20;

/// Maximum append messages in flight to one follower.
const MAX_IN_FLIGHT: usize = 128;

/// A tick is one heartbeat.
const HEARTBEAT_TICKS: usize = 1;

/// The messages that show that a peer receives this node's requests.
const RESPONSES: [MessageType; 3] =
    [MessageType::MsgRequestVoteResponse, MessageType::MsgAppendResponse, MessageType::MsgHeartbeatResponse];

/// Whether `message` responds to a heartbeat that confirms no read.
pub(crate) fn is_plain_heartbeat_response(message: &RaftMessage) -> bool {
    message.kind == MessageType::MsgHeartbeatResponse as u8 && message.context.is_empty()
}

/// The parameters of the election timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ElectionTiming {
    /// The minimum time without a heartbeat before a follower starts an election, in ticks.
    pub(crate) election_ticks: usize,
    /// The seed that makes the nodes' timeouts differ from each other.
    pub(crate) seed: u64,
}

/// A fatal error of the Raft protocol.
#[derive(Debug, thiserror::Error)]
#[error("the Raft log cannot be used: {0}")]
pub struct NodeError(String);

/// A node's current Raft role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Leader,
    Follower,
    Candidate,
}

/// The node's pending output. The caller sends `send_first`, persists `batch`, and then calls [`Node::written`] for the rest.
#[derive(Debug)]
pub(crate) struct Work {
    /// Messages that may be sent before the batch is persisted.
    pub(crate) send_first: Vec<RaftMessage>,
    /// The data that must be on stable storage before the node continues. `None` if no write is needed.
    pub(crate) batch: Option<Batch>,
    /// A snapshot from the leader that replaces the state.
    pub(crate) snapshot: Option<SnapshotData>,
    /// Confirmed reads, each with its context and the index that must be applied before the read is served.
    pub(crate) reads: Vec<(Vec<u8>, u64)>,
    ready: Ready,
}

/// The messages and entries that are released once the [`Work`] is persisted.
pub(crate) struct Written {
    pub(crate) messages: Vec<RaftMessage>,
    /// Entries to apply, in order.
    pub(crate) committed: Vec<Committed>,
}

/// A committed entry, which a majority has stored.
pub(crate) struct Committed {
    pub(crate) index: u64,
    /// The encoded record. `None` for the first entry of a term and for the entry that ends a joint configuration.
    pub(crate) record: Option<Vec<u8>>,
    /// The configuration change to pass to [`Node::apply_change`].
    pub(crate) change: Option<ConfChangeV2>,
}

/// The leader's view of a peer's replication progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PeerProgress {
    pub(crate) matched: u64,
    pub(crate) next: u64,
    pub(crate) liveness: Liveness,
    /// The ticks since the peer's last response.
    pub(crate) silent_ticks: usize,
}

pub(crate) struct Node {
    raw: RawNode<Log>,
    timing: ElectionTiming,
    contacts: Contacts,
    /// The commit index that a restart finds once the pending [`Work`] is written.
    durable_commit: u64,
    /// For each peer with a pending snapshot, the number of ticks that the snapshot has been pending.
    pending_snapshots: BTreeMap<u64, usize>,
    /// The number of messages that were dropped as invalid.
    invalid_messages: u64,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("id", &self.raw.raft.id).field("term", &self.raw.raft.term).finish_non_exhaustive()
    }
}

impl Node {
    /// Restores the node from its persistent state. `configuration` comes from the snapshot, or else from the foundation.
    pub(crate) fn new(remembered: &Remembered, configuration: &Configuration, timing: ElectionTiming) -> Result<Self, NodeError> {
        let log = Log::new(remembered, configuration);
        let config = Config {
            id: remembered.id.0,
            election_tick: timing.election_ticks,
            heartbeat_tick: HEARTBEAT_TICKS,
            applied: log.snapshot_index(),
            max_size_per_msg: MAX_MESSAGE_BYTES,
            max_inflight_msgs: MAX_IN_FLIGHT,
            max_uncommitted_size: MAX_UNCOMMITTED_BYTES,
            check_quorum: true,
            pre_vote: true,
            read_only_option: ReadOnlyOption::Safe,
            ..Config::default()
        };
        let raw = RawNode::new(&config, log, &logger::into_tracing()).map_err(|error| NodeError(error.to_string()))?;
        let durable_commit = raw.raft.raft_log.committed;
        let mut node =
            Self { raw, timing, contacts: Contacts::default(), durable_commit, pending_snapshots: BTreeMap::new(), invalid_messages: 0 };
        node.set_timeout();
        Ok(node)
    }

    /// Advances the node by one heartbeat interval.
    pub(crate) fn tick(&mut self) {
        self.contacts.tick(self.term(), self.raw.raft.prs().iter().map(|(id, _)| *id));
        self.raw.tick();
        self.expire_pending_snapshots();
        self.set_timeout();
    }

    /// Raft sends nothing to a node while its snapshot is pending. A snapshot not delivered within an election timeout counts as lost, and
    /// the node is probed again.
    fn expire_pending_snapshots(&mut self) {
        let leads = self.role() == Role::Leader;
        let receive = |state: ProgressState| leads && state == ProgressState::Snapshot;
        let pending_snapshots: Vec<u64> =
            self.raw.raft.prs().iter().filter(|(_, progress)| receive(progress.state)).map(|(id, _)| *id).collect();
        self.pending_snapshots.retain(|id, _| pending_snapshots.contains(id));
        for id in pending_snapshots {
            let ticks = self.pending_snapshots.entry(id).or_default();
            *ticks += 1;
            if *ticks > self.timing.election_ticks {
                self.pending_snapshots.remove(&id);
                self.raw.report_snapshot(id, SnapshotStatus::Failure);
            }
        }
    }

    /// Validates and processes a message from another node.
    pub(crate) fn step(&mut self, message: RaftMessage) {
        let Some(message) = convert::to_raft(message) else {
            tracing::debug!("dropped a Raft message of an unknown type");
            return;
        };
        // `replica` forwards proposals itself, because it tracks their outcome. The `raft` crate rejects message types that are only
        // valid locally.
        if message.msg_type == MessageType::MsgPropose {
            return;
        }
        if !plausible::is_plausible(&message, &self.raw.raft) {
            self.invalid_messages += 1;
            // Invalid messages come in bursts, so log them at exponentially growing intervals.
            if self.invalid_messages.is_power_of_two() {
                tracing::warn!(
                    "dropped an invalid Raft message; {} so far, the last claiming to be from node {}",
                    self.invalid_messages,
                    message.from
                );
            }
            return;
        }
        if RESPONSES.contains(&message.msg_type) && message.term == self.term() {
            self.contacts.record_response(message.term, message.from);
        }
        if let Err(error) = self.raw.step(message) {
            tracing::trace!("rejected a Raft message: {error}");
        }
        self.set_timeout();
    }

    /// Appends an entry to the log. Returns false if this node is not the leader or the `raft` crate drops the proposal.
    pub(crate) fn propose(&mut self, data: Vec<u8>) -> bool {
        self.role() == Role::Leader && self.raw.propose(Vec::new(), data).is_ok()
    }

    /// Appends a membership change with its record. Returns false if this node is not the leader or another change is in progress.
    pub(crate) fn propose_change(&mut self, change: &MembershipChange, data: Vec<u8>) -> bool {
        let Some(change) = configuration_change(change) else {
            return self.propose(data);
        };
        self.role() == Role::Leader && !self.is_changing() && self.raw.propose_conf_change(data, change).is_ok()
    }

    /// Whether a configuration change is in progress.
    pub(crate) fn is_changing(&self) -> bool {
        self.raw.raft.has_pending_conf() || !self.raw.raft.prs().conf().to_conf_state().voters_outgoing.is_empty()
    }

    /// Starts a read index check, in which a majority confirms the leader. The result appears in [`Work::reads`], unless it is lost.
    pub(crate) fn read_index(&mut self, context: Vec<u8>) {
        self.raw.read_index(context);
    }

    /// Starts a leadership transfer to an up-to-date `node`, if this node is the leader.
    pub(crate) fn transfer_to(&mut self, node: NodeId) {
        self.raw.transfer_leader(node.0);
    }

    /// Starts an election now, for example as the only voter.
    pub(crate) fn campaign(&mut self) {
        if let Err(error) = self.raw.campaign() {
            tracing::debug!("cannot start a Raft election: {error}");
        }
        self.set_timeout();
    }

    /// Reports that a snapshot did not reach `node`.
    pub(crate) fn lost_snapshot(&mut self, node: NodeId) {
        self.pending_snapshots.remove(&node.0);
        self.raw.report_snapshot(node.0, SnapshotStatus::Failure);
    }

    /// Reports that messages to `node` were lost.
    pub(crate) fn report_unreachable(&mut self, node: NodeId) {
        self.raw.report_unreachable(node.0);
    }

    /// Takes the node's pending output, if there is any.
    pub(crate) fn work(&mut self) -> Option<Work> {
        if !self.raw.has_ready() {
            return None;
        }
        let mut ready = self.raw.ready();
        let snapshot = (!ready.snapshot().is_empty()).then(|| convert::snapshot_from_raft(ready.snapshot()));
        // A restarted node takes its voters from the committed entries, so the commit of a change must be durable before it applies.
        let changes_voters = ready.committed_entries().iter().any(|entry| log::is_change(entry) && entry.index > self.durable_commit);
        let mut batch = None;
        if ready.must_sync() || snapshot.is_some() || changes_voters {
            self.durable_commit = self.commit();
            batch = Some(Batch {
                hard_state: Some(self.hard_state()),
                forget_through: snapshot.as_ref().map(|_| u64::MAX),
                snapshot: snapshot.clone(),
                entries: ready.entries().iter().cloned().map(convert::entry_from_raft).collect(),
            });
        }
        let reads = ready.take_read_states().into_iter().map(|state| (state.request_ctx, state.index)).collect();
        Some(Work { send_first: convert::messages(ready.take_messages()), batch, snapshot, reads, ready })
    }

    /// Continues after the work was persisted.
    pub(crate) fn written(&mut self, work: Work) -> Written {
        let mut ready = work.ready;
        self.raw.mut_store().take(&ready);
        let messages = convert::messages(ready.take_persisted_messages());
        let (committed, number) = (ready.take_committed_entries(), ready.number());
        // Unlike `advance_append`, this leaves newly committed entries to the next `work`, which persists the commit index if necessary.
        self.raw.advance_append_async(ready);
        self.raw.on_persist_ready(number);
        self.set_timeout();
        Written { messages, committed: committed.into_iter().map(read_entry).collect() }
    }

    /// Reports that all entries up to `index` are applied.
    pub(crate) fn applied(&mut self, index: u64) {
        self.raw.advance_apply_to(index);
    }

    /// Applies a committed configuration change.
    pub(crate) fn apply_change(&mut self, change: &ConfChangeV2) -> Result<(), NodeError> {
        let state = self.raw.apply_conf_change(change).map_err(|error| NodeError(error.to_string()))?;
        self.raw.mut_store().set_configuration(state);
        Ok(())
    }

    /// Drops the log up to the snapshot's index. The snapshot must already be persisted.
    pub(crate) fn compacted(&mut self, snapshot: &SnapshotData) {
        self.raw.mut_store().compact(snapshot);
    }

    /// The term of an entry that is still in the log.
    pub(crate) fn term_of(&self, index: u64) -> Option<u64> {
        self.raw.raft.raft_log.term(index).ok()
    }

    /// The encoded records of the entries after `index`. Entries without a record are skipped.
    pub(crate) fn records_after(&self, index: u64) -> Vec<Vec<u8>> {
        let log = &self.raw.raft.raft_log;
        let entries = log.slice(index + 1, log.last_index() + 1, None, raft::GetEntriesContext::empty(false)).unwrap_or_default();
        entries.into_iter().filter_map(|entry| read_entry(entry).record).collect()
    }

    pub(crate) fn role(&self) -> Role {
        match self.raw.raft.state {
            StateRole::Leader => Role::Leader,
            StateRole::Follower => Role::Follower,
            StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
        }
    }

    /// The current leader, if this node knows one.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        (self.raw.raft.leader_id != raft::INVALID_ID).then_some(NodeId(self.raw.raft.leader_id))
    }

    /// Whether the longest election timeout has passed without a message from the leader. A voter campaigns before that, but a learner or a
    /// removed node keeps its last leader indefinitely.
    pub(crate) fn is_leader_silent(&self) -> bool {
        self.raw.raft.election_elapsed >= 2 * self.timing.election_ticks
    }

    pub(crate) fn term(&self) -> u64 {
        self.raw.raft.term
    }

    pub(crate) fn commit(&self) -> u64 {
        self.raw.raft.raft_log.committed
    }

    pub(crate) fn last_index(&self) -> u64 {
        self.raw.raft.raft_log.last_index()
    }

    pub(crate) fn snapshot_index(&self) -> u64 {
        self.raw.store().snapshot_index()
    }

    /// Whether the snapshot predates the addition of a current member. Raft makes a node reject a snapshot that does not list it.
    pub(crate) fn snapshot_lacks_a_node(&self) -> bool {
        let Some(named) = self.raw.store().snapshot_configuration() else { return false };
        let Configuration { voters, learners, .. } = self.configuration();
        let names = |id: &u64| named.voters.contains(id) || named.learners.contains(id) || named.voters_outgoing.contains(id);
        !voters.iter().chain(&learners).all(names)
    }

    /// Whether an entry of the current term is committed. Until then, a new leader does not know the true commit index.
    pub(crate) fn has_committed_in_its_term(&self) -> bool {
        self.raw.raft.commit_to_current_term()
    }

    pub(crate) fn configuration(&self) -> Configuration {
        convert::configuration_from_raft(self.raw.raft.prs().conf().to_conf_state())
    }

    /// The replication progress of `node`. `None` unless this node is the leader.
    pub(crate) fn progress(&self, node: NodeId) -> Option<PeerProgress> {
        if self.role() != Role::Leader {
            return None;
        }
        let progress = self.raw.raft.prs().get(node.0)?;
        let contact = self.contacts.get(self.term(), node.0);
        let liveness = contact.liveness(self.timing.election_ticks);
        Some(PeerProgress { matched: progress.matched, next: progress.next_idx, liveness, silent_ticks: contact.silent_ticks })
    }

    /// Whether this node is the leader, and every member has its whole log.
    pub(crate) fn is_idle_leader(&self) -> bool {
        let last = self.raw.raft.raft_log.last_index();
        self.role() == Role::Leader && self.raw.raft.prs().iter().all(|(_, progress)| progress.matched == last)
    }

    pub(crate) fn hard_state(&self) -> HardState {
        convert::hard_state_from_raft(&self.raw.raft.hard_state())
    }

    /// Gives the voters different election timeouts, in an order that changes with the term. That avoids split votes and bounds an
    /// election. The shortest is one tick above the minimum, before which the other voters ignore a candidate. If there are more voters
    /// than timeouts, they are drawn from the seed.
    fn set_timeout(&mut self) {
        let raft = &mut self.raw.raft;
        let (spread, voters) = (self.timing.election_ticks as u64, raft.prs().conf().voters().ids());
        let (count, rank) = (voters.len() as u64, voters.iter().filter(|id| *id < raft.id).count() as u64);
        let drawn = if (1..=spread).contains(&count) {
            1 + (rank + mix(raft.term) % count) % count
        } else {
            mix(self.timing.seed ^ mix(raft.term))
        };
        let drawn = drawn % spread;
        raft.set_randomized_election_timeout(self.timing.election_ticks + usize::try_from(drawn).unwrap_or_default());
    }
}

/// Hashes one number with the finalizer of SplitMix64.
fn mix(value: u64) -> u64 {
    let mut value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

/// The Raft configuration change for a membership change. `None` if the voters and learners stay the same.
fn configuration_change(change: &MembershipChange) -> Option<ConfChangeV2> {
    let single =
        |kind: ConfChangeType, node: NodeId| ConfChangeSingle { change_type: kind, node_id: node.0, ..ConfChangeSingle::default() };
    let changes = match change {
        MembershipChange::Add(member) => vec![single(ConfChangeType::AddLearnerNode, member.id)],
        MembershipChange::Promote { id, instead_of } => {
            let mut changes = vec![single(ConfChangeType::AddNode, *id)];
            changes.extend(instead_of.map(|old| single(ConfChangeType::RemoveNode, old)));
            changes
        }
        MembershipChange::Remove(node) => vec![single(ConfChangeType::RemoveNode, *node)],
        MembershipChange::Move { .. } => return None,
    };
    Some(ConfChangeV2 { transition: ConfChangeTransition::Auto, changes: changes.into(), ..ConfChangeV2::default() })
}

/// Returns the encoded record of a log entry. Fails if the entry has a type that this version does not know.
pub(crate) fn record_of(entry: &LogEntry) -> Result<Option<Vec<u8>>, NodeError> {
    let unknown = || NodeError(format!("entry {} has the unknown type {}", entry.index, entry.kind));
    convert::entry_to_raft(entry.clone()).map(|entry| read_entry(entry).record).ok_or_else(unknown)
}

fn read_entry(entry: Entry) -> Committed {
    let index = entry.index;
    match entry.entry_type {
        EntryType::EntryNormal => Committed { index, record: (!entry.data.is_empty()).then(|| entry.data.to_vec()), change: None },
        EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
            let change = convert::change_from_entry(&entry);
            Committed { index, record: (!entry.context.is_empty()).then(|| entry.context.to_vec()), change }
        }
    }
}
