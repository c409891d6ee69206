//! Pending requests and the clients that wait for them.

use std::collections::BTreeMap;

use dcs_core::Moment;

use super::{FailedWrite, Outlet, Replica};
use crate::command::{Command, MembershipChange, Record, Reply, Transaction};
use crate::identity::{NodeId, ProposalId};
use crate::message::{PeerFrame, Request, Response};
use crate::node::Role;
use crate::record;
use crate::state::State;
use crate::storage::Storage;

/// The number of ticks after which an unconfirmed read is retried. The read index request or its response may have been lost.
pub(super) const READ_RETRY_TICKS: u64 = 3;

/// The origin of a request, to which the response is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Requester {
    /// A client on this node.
    Local(u64),
    /// A client on a follower.
    Node { node: NodeId, token: u64 },
}

impl Requester {
    pub(super) fn respond(self, response: Response, outlet: &mut impl Outlet) {
        match self {
            Self::Local(token) => outlet.answer(token, response),
            Self::Node { node, token } => outlet.send(node, PeerFrame::Answer { token, response }),
        }
    }
}

#[derive(Debug)]
struct Parked {
    requester: Requester,
    request: Request,
    since: u64,
}

#[derive(Debug)]
struct Read {
    requester: Requester,
    prefix: String,
    since: u64,
    /// The tick of the last read index request. `None` if no leader was known.
    requested_at: Option<u64>,
    /// The confirmed read index, which must be applied before the read is served.
    index: Option<u64>,
}

/// All requests that await a response, each with the tick at which it arrived.
#[derive(Debug, Default)]
pub(super) struct PendingRequests {
    /// Requests that wait for a leader to be known.
    parked: Vec<Parked>,
    /// Proposals that this leader has appended but not yet applied.
    proposals: BTreeMap<ProposalId, (Vec<Requester>, u64)>,
    /// Nodes that wait to be added.
    joins: BTreeMap<NodeId, (Vec<Requester>, u64)>,
    /// Operators that wait until a node is removed.
    removals: BTreeMap<NodeId, (Vec<Requester>, u64)>,
    reads: BTreeMap<u64, Read>,
    /// Requests that were forwarded to the leader, by this node's token.
    forwarded: BTreeMap<u64, (Requester, u64)>,
    last_token: u64,
}

impl PendingRequests {
    /// Creates an empty set whose tokens start after `start`.
    pub(super) fn numbered_from(start: u64) -> Self {
        Self { last_token: start, ..Self::default() }
    }

    fn token(&mut self) -> u64 {
        self.last_token = self.last_token.wrapping_add(1);
        self.last_token
    }

    /// Fails requests older than `timeout` ticks with an unknown outcome.
    pub(super) fn expire(&mut self, tick: u64, timeout: u64, outlet: &mut impl Outlet) {
        let is_expired = |since: u64| tick.saturating_sub(since) > timeout;
        let late = |text: &str| Response::Unknown(text.to_owned());
        let (expired, parked): (Vec<_>, Vec<_>) = std::mem::take(&mut self.parked).into_iter().partition(|parked| is_expired(parked.since));
        self.parked = parked;
        for parked in expired {
            parked.requester.respond(late("no leader is known"), outlet);
        }
        for (requester, _) in take_if(&mut self.forwarded, |(_, since)| is_expired(*since)) {
            requester.respond(late("the leader has not answered"), outlet);
        }
        for read in take_if(&mut self.reads, |read| is_expired(read.since)) {
            read.requester.respond(late("no majority has confirmed the leader"), outlet);
        }
        let mut uncommitted = take_if(&mut self.proposals, |(_, since)| is_expired(*since));
        uncommitted.extend(take_if(&mut self.joins, |(_, since)| is_expired(*since)));
        uncommitted.extend(take_if(&mut self.removals, |(_, since)| is_expired(*since)));
        for (requesters, _) in uncommitted {
            respond_all(requesters, &late("no majority has committed the request"), outlet);
        }
    }

    /// Fails pending proposals, joins and removals with an unknown outcome, because the next leader may or may not commit them.
    pub(super) fn fail_proposals(&mut self, reason: &str, outlet: &mut impl Outlet) {
        let response = Response::Unknown(reason.to_owned());
        for (_, (requesters, _)) in std::mem::take(&mut self.proposals) {
            respond_all(requesters, &response, outlet);
        }
        for (_, (requesters, _)) in std::mem::take(&mut self.joins).into_iter().chain(std::mem::take(&mut self.removals)) {
            respond_all(requesters, &response, outlet);
        }
    }

    pub(super) fn fail_all(&mut self, reason: &str, outlet: &mut impl Outlet) {
        self.fail_proposals(reason, outlet);
        let response = Response::Unknown(reason.to_owned());
        for parked in std::mem::take(&mut self.parked) {
            parked.requester.respond(response.clone(), outlet);
        }
        for (_, read) in std::mem::take(&mut self.reads) {
            read.requester.respond(response.clone(), outlet);
        }
        self.fail_forwarded(reason, outlet);
    }

    /// Fails forwarded requests with an unknown outcome, so that their clients retry.
    pub(super) fn fail_forwarded(&mut self, reason: &str, outlet: &mut impl Outlet) {
        for (_, (requester, _)) in std::mem::take(&mut self.forwarded) {
            requester.respond(Response::Unknown(reason.to_owned()), outlet);
        }
    }

    /// Relays the leader's response to a forwarded request.
    pub(super) fn relay_response(&mut self, token: u64, response: Response, outlet: &mut impl Outlet) {
        if let Some((requester, _)) = self.forwarded.remove(&token) {
            requester.respond(response, outlet);
        }
    }

    /// Records that a majority confirmed the leader. The read may be served once all entries up to `index` are applied.
    pub(super) fn confirmed(&mut self, context: &[u8], index: u64) {
        let read = context.last_chunk::<8>().map(|number| u64::from_be_bytes(*number));
        if let Some(read) = read.and_then(|read| self.reads.get_mut(&read)) {
            read.index.get_or_insert(index);
        }
    }

    /// Serves the reads whose read index has been applied.
    pub(super) fn read(&mut self, state: &State, outlet: &mut impl Outlet) {
        for read in take_if(&mut self.reads, |read| read.index.is_some_and(|index| index <= state.applied())) {
            let response = Response::Keys { keys: state.keys_with_prefix(&read.prefix), index: state.applied() };
            read.requester.respond(response, outlet);
        }
    }

    /// Responds to the requests that waited for this entry to be applied.
    pub(super) fn applied(&mut self, record: &Record, reply: Option<Reply>, joined: &Response, outlet: &mut impl Outlet) {
        if let (Some(reply), Some(proposal)) = (reply, record.proposal)
            && let Some((requesters, _)) = self.proposals.remove(&proposal)
        {
            respond_all(requesters, &Response::Applied(reply), outlet);
        }
        let Command::Membership(change) = &record.command else { return };
        let (waiting, response) = match change {
            MembershipChange::Add(member) => (self.joins.remove(&member.id), joined),
            MembershipChange::Remove(id) => (self.removals.remove(id), &Response::Done),
            MembershipChange::Promote { .. } | MembershipChange::Move { .. } => return,
        };
        respond_all(waiting.map(|(requesters, _)| requesters).unwrap_or_default(), response, outlet);
    }
}

/// Removes and returns the values that match the predicate.
fn take_if<K: Ord + Copy, V>(map: &mut BTreeMap<K, V>, predicate: impl Fn(&V) -> bool) -> Vec<V> {
    let keys: Vec<K> = map.iter().filter(|(_, value)| predicate(value)).map(|(key, _)| *key).collect();
    keys.iter().filter_map(|key| map.remove(key)).collect()
}

fn respond_all(requesters: Vec<Requester>, response: &Response, outlet: &mut impl Outlet) {
    for requester in requesters {
        requester.respond(response.clone(), outlet);
    }
}

impl<S: Storage> Replica<S> {
    /// Responds to a request immediately, or proposes, forwards or queues it.
    pub(super) fn serve(&mut self, now: Moment, requester: Requester, request: Request, outlet: &mut impl Outlet) {
        if let Some(response) = self.serve_locally(&request, now) {
            return requester.respond(response, outlet);
        }
        if let Some(FailedWrite { problem, .. }) = &self.failed_write {
            return requester.respond(Response::Unknown(problem.clone()), outlet);
        }
        if let Request::Read { prefix } = request {
            return self.begin_read(requester, prefix);
        }
        match (self.node.role(), self.node.leader(), requester) {
            // This node was just elected, and its log clock has not started yet.
            (Role::Leader, ..) if !self.clock.runs_in(self.node.term()) => {
                self.pending.parked.push(Parked { requester, request, since: self.ticks });
            }
            (Role::Leader, ..) => self.serve_as_leader(now, requester, request, outlet),
            // The sender wrongly took this node for the leader. A request is forwarded only once, so the client must retry.
            (_, _, Requester::Node { .. }) => requester.respond(Response::Unknown("this node is not the leader".to_owned()), outlet),
            (_, Some(leader), Requester::Local(_)) => {
                let token = self.pending.token();
                self.pending.forwarded.insert(token, (requester, self.ticks));
                outlet.send(leader, PeerFrame::Forward { token, request });
            }
            (_, None, Requester::Local(_)) => self.pending.parked.push(Parked { requester, request, since: self.ticks }),
        }
    }

    /// Serves the requests that need no leader.
    fn serve_locally(&self, request: &Request, now: Moment) -> Option<Response> {
        match request {
            Request::Discover => Some(Response::Identity(self.identity())),
            Request::Status => Some(Response::Status(Box::new(self.status(now)))),
            Request::Wait { .. } => Some(Response::Refused("wait requests are handled by the connection, not the replica".to_owned())),
            // Confirm an existing member without a leader: electing a leader may need that member's vote.
            Request::Join { id, address } if self.state.members().get(id).is_some_and(|member| member.address == *address) => {
                Some(Response::Joined(self.foundation.clone()))
            }
            Request::Propose { .. } | Request::Read { .. } | Request::Join { .. } | Request::Remove { .. } | Request::Transfer { .. } => {
                None
            }
        }
    }

    /// Retries the requests that arrived while no leader was known.
    pub(super) fn retry_parked(&mut self, now: Moment, outlet: &mut impl Outlet) {
        if self.node.leader().is_none() {
            return;
        }
        for parked in std::mem::take(&mut self.pending.parked) {
            self.serve(now, parked.requester, parked.request, outlet);
        }
    }

    /// Serves the requests that only the leader can handle.
    fn serve_as_leader(&mut self, now: Moment, requester: Requester, request: Request, outlet: &mut impl Outlet) {
        match request {
            Request::Propose { proposal, transaction } => self.handle_proposal(now, requester, proposal, transaction, outlet),
            Request::Join { id, address } => match self.handle_join(now, id, address) {
                Ok(true) => requester.respond(Response::Joined(self.foundation.clone()), outlet),
                Ok(false) => add(&mut self.pending.joins, id, requester, self.ticks),
                Err(response) => requester.respond(response, outlet),
            },
            // No response reaches a node once it is removed, so its client must use another node.
            Request::Remove { address } if self.is_at(requester, &address) => {
                requester.respond(
                    Response::Unknown("a node cannot process its own removal; send the request to another node".to_owned()),
                    outlet,
                );
            }
            Request::Remove { address } => match self.handle_removal(now, &address) {
                Ok(node) => add(&mut self.pending.removals, node, requester, self.ticks),
                Err(response) => requester.respond(response, outlet),
            },
            Request::Transfer { to } => requester.respond(self.transfer_leadership(to), outlet),
            Request::Discover | Request::Status | Request::Read { .. } | Request::Wait { .. } => {}
        }
    }

    /// Whether the request was forwarded by the member at `address`.
    fn is_at(&self, requester: Requester, address: &str) -> bool {
        match requester {
            Requester::Local(_) => false,
            Requester::Node { node, .. } => self.state.members().get(&node).is_some_and(|member| member.address == address),
        }
    }

    fn handle_proposal(&mut self, now: Moment, requester: Requester, id: ProposalId, transaction: Transaction, outlet: &mut impl Outlet) {
        // This is a retry of an applied proposal whose response was lost.
        if let Some(reply) = self.state.recall(id) {
            return requester.respond(Response::Applied(reply), outlet);
        }
        if let Some((requesters, _)) = self.pending.proposals.get_mut(&id) {
            return requesters.push(requester);
        }
        if self.propose(now, Some(id), Command::Transaction(transaction)) {
            self.pending.proposals.insert(id, (vec![requester], self.ticks));
        } else {
            requester.respond(Response::Refused("the leader has too many pending proposals".to_owned()), outlet);
        }
    }

    /// Timestamps a command and appends it to the log. Returns false if this node is not the leader or the proposal is rejected.
    pub(super) fn propose(&mut self, now: Moment, proposal: Option<ProposalId>, command: Command) -> bool {
        let Some(time_ms) = self.clock.stamp(now) else { return false };
        let record = Record { time_ms, proposal, command };
        let bytes = record::encode(&record);
        match &record.command {
            Command::Membership(change) => self.node.propose_change(change, bytes),
            Command::Tick | Command::Transaction(_) => self.node.propose(bytes),
        }
    }

    fn begin_read(&mut self, requester: Requester, prefix: String) {
        let number = self.pending.token();
        let requested_at = self.request_read_index(number);
        self.pending.reads.insert(number, Read { requester, prefix, since: self.ticks, requested_at, index: None });
    }

    fn request_read_index(&mut self, read: u64) -> Option<u64> {
        self.node.leader()?;
        let context = [self.id.0, self.ticks, read].map(u64::to_be_bytes).concat();
        self.node.read_index(context);
        Some(self.ticks)
    }

    /// Resends the read index request for reads that have been unconfirmed for `ticks`.
    pub(super) fn retry_reads(&mut self, ticks: u64) {
        let again: Vec<u64> = self
            .pending
            .reads
            .iter()
            .filter(|(_, read)| read.index.is_none() && read.requested_at.is_none_or(|requested_at| self.ticks - requested_at >= ticks))
            .map(|(number, _)| *number)
            .collect();
        for number in again {
            let requested_at = self.request_read_index(number);
            if let Some(read) = self.pending.reads.get_mut(&number) {
                read.requested_at = requested_at;
            }
        }
    }
}

fn add(waiting: &mut BTreeMap<NodeId, (Vec<Requester>, u64)>, node: NodeId, requester: Requester, tick: u64) {
    waiting.entry(node).or_insert_with(|| (Vec::new(), tick)).0.push(requester);
}
