//! Three replicas that tick together, on a network without delay.

use std::collections::VecDeque;

use dcs_core::Moment;
use dcs_raft::command::{Foundation, Member};
use dcs_raft::identity::{ClusterId, NodeId};
use dcs_raft::message::Response;
use dcs_raft::replica::{Options, Replica};
use dcs_raft::status::NodeRole;
use dcs_raft::storage::Storage;
use dcs_raft::storage::memory::{MemoryDisk, MemoryStorage};

use super::world::Wishes;

pub(super) type Node = (NodeId, Replica<MemoryStorage>);

/// Three nodes with the default election timeout of five ticks.
pub(super) fn found(seed: u64) -> Vec<Node> {
    let members: Vec<Member> = (1..=3).map(|id| Member { id: NodeId(id), address: format!("node{id}:2222"), absent: false }).collect();
    let start = |member: &Member| {
        let disk = MemoryDisk::new(member.id);
        disk.open().0.found(&Foundation { cluster: ClusterId(1), members: members.clone() }).expect("a foundation");
        let (storage, remembered) = disk.open();
        let options = Options { address: member.address.clone(), election_ticks: 5, snapshot_entries: 1000, seed: seed << 8 };
        (member.id, Replica::new(remembered, storage, options, Moment::ZERO).expect("a replica"))
    };
    members.iter().map(start).collect()
}

/// Ticks all nodes at once, which is the worst case for split votes, and delivers their frames. Returns the responses to clients.
pub(super) fn tick(nodes: &mut [Node]) -> Vec<(u64, Response)> {
    tick_until(nodes, |_| false)
}

/// Like [`tick`], but evaluates `stop` after each input. Once it holds, the frames in transit are lost.
pub(super) fn tick_until(nodes: &mut [Node], stop: impl Fn(&[Node]) -> bool) -> Vec<(u64, Response)> {
    let mut inputs: VecDeque<_> = nodes.iter().map(|(id, _)| (*id, None)).collect();
    let mut wishes = Wishes::default();
    while let Some((to, frame)) = inputs.pop_front() {
        let Some((_, replica)) = nodes.iter_mut().find(|(id, _)| *id == to) else { continue };
        match frame {
            Some((from, frame)) => replica.frame(Moment::ZERO, from, frame, &mut wishes),
            None => replica.tick(Moment::ZERO, &mut wishes),
        }
        replica.settle(Moment::ZERO, &mut wishes).expect("it settles");
        inputs.extend(wishes.frames.drain(..).map(|(next, frame)| (next, Some((to, frame)))));
        if stop(nodes) {
            break;
        }
    }
    wishes.answers
}

/// The position of the leader.
pub(super) fn leader(nodes: &[Node]) -> Option<usize> {
    nodes.iter().position(|(_, node)| node.status(Moment::ZERO).role == NodeRole::Leader)
}
