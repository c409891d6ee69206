//! Validates incoming Raft messages.
//!
//! The `raft` crate trusts its peers and panics on some invalid messages, which would stop the agent. A checksum or TLS rules out
//! corruption, but without a password any host can pose as a node.

use std::collections::BTreeSet;

use raft::eraftpb::{ConfState, Message, MessageType, Snapshot};
use raft::{Raft, StateRole};

use super::log::Log;

/// An upper bound that no real index or term reaches. Arithmetic on smaller numbers cannot overflow.
const NUMBER_LIMIT: u64 = 1 << 56;

/// Whether a correct node of this cluster could have sent `message` to this node.
pub(super) fn is_plausible(message: &Message, raft: &Raft<Log>) -> bool {
    let Message { term, log_term, index, commit, commit_term, reject_hint, request_snapshot, .. } = *message;
    if [term, log_term, index, commit, commit_term, reject_hint, request_snapshot].iter().any(|number| *number >= NUMBER_LIMIT) {
        return false;
    }
    match message.msg_type {
        // Followers forward read index requests without a term.
        MessageType::MsgReadIndex => term == 0 && message.entries.len() == 1,
        _ if term == 0 => false,
        MessageType::MsgAppend => is_plausible_append(message),
        MessageType::MsgHeartbeat => term < raft.term || commit <= raft.raft_log.last_index(),
        MessageType::MsgSnapshot => is_plausible_snapshot(message.get_snapshot(), term),
        // A follower cannot acknowledge entries beyond the end of the leader's log.
        MessageType::MsgAppendResponse => raft.state != StateRole::Leader || term != raft.term || index <= raft.raft_log.last_index(),
        // Transfer requests are only sent to a leader.
        MessageType::MsgTransferLeader => raft.state == StateRole::Leader,
        // This crate never sets an election priority.
        MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => message.priority == 0,
        _ => true,
    }
}

/// Whether the entries follow the message's index without gaps and have valid terms.
fn is_plausible_append(message: &Message) -> bool {
    let follows = |(entry, index): (&raft::eraftpb::Entry, u64)| entry.index == index && (1..=message.term).contains(&entry.term);
    (message.index == 0) == (message.log_term == 0) && message.entries.iter().zip(message.index + 1..).all(follows)
}

fn is_plausible_snapshot(snapshot: &Snapshot, term: u64) -> bool {
    let metadata = snapshot.get_metadata();
    (1..NUMBER_LIMIT).contains(&metadata.index)
        && (1..=term).contains(&metadata.term)
        && is_plausible_configuration(metadata.get_conf_state())
}

/// Whether no node is listed twice and there is a voter.
fn is_plausible_configuration(state: &ConfState) -> bool {
    let distinct =
        |ids: &[u64]| Some(ids.iter().copied().collect::<BTreeSet<u64>>()).filter(|set| set.len() == ids.len() && !set.contains(&0));
    let sets = (distinct(&state.voters), distinct(&state.learners), distinct(&state.voters_outgoing), distinct(&state.learners_next));
    let (Some(voters), Some(learners), Some(outgoing), Some(next)) = sets else { return false };
    !voters.is_empty()
        && learners.is_disjoint(&voters)
        && learners.is_disjoint(&outgoing)
        && next.is_subset(&outgoing)
        && next.is_disjoint(&voters)
        && (!outgoing.is_empty() || !state.auto_leave)
}
