//! Replicas that tick together, on a network without delay.

use std::collections::VecDeque;

use dcs_core::Moment;
use dcs_raft::command::{Foundation, Member};
use dcs_raft::identity::{ClusterId, NodeId};
use dcs_raft::message::Response;
use dcs_raft::replica::{Options, Replica};
use dcs_raft::status::NodeRole;
use dcs_raft::storage::Storage;
use dcs_raft::storage::memory::{MemoryDisk, MemoryStorage};

use super::world::Output;

pub(super) type Node = (NodeId, Replica<MemoryStorage>);

/// Starts a new cluster of three nodes.
pub(super) fn found(seed: u64) -> Vec<Node> {
    (1..=3).map(|id| start(&disk(id, 3), seed)).collect()
}

pub(super) fn address(id: u64) -> String {
    format!("node{id}:2222")
}

/// The storage of a new node, in a cluster that the nodes 1 to `founders` founded.
pub(super) fn disk(id: u64, founders: u64) -> MemoryDisk {
    let members = (1..=founders).map(|id| Member { id: NodeId(id), address: address(id), absent: false }).collect();
    let disk = MemoryDisk::new(NodeId(id));
    disk.open().0.found(&Foundation { cluster: ClusterId(1), members }).expect("a foundation");
    disk
}

/// Starts a node with the default election timeout of five ticks.
pub(super) fn start(disk: &MemoryDisk, seed: u64) -> Node {
    let (storage, remembered) = disk.open();
    let options = Options { address: address(remembered.id.0), election_ticks: 5, snapshot_entries: 1000, seed: seed << 8 };
    (remembered.id, Replica::new(remembered, storage, options, Moment::ZERO).expect("a replica"))
}

/// Runs for some ticks. Returns the responses to clients.
pub(super) fn run(nodes: &mut [Node], ticks: usize) -> Vec<(u64, Response)> {
    (0..ticks).flat_map(|_| tick_until(nodes, |_| false)).collect()
}

/// Ticks all nodes at once, which is the worst case for split votes, and delivers their frames. If `stop` holds after an input, the frames
/// in transit are lost.
pub(super) fn tick_until(nodes: &mut [Node], stop: impl Fn(&[Node]) -> bool) -> Vec<(u64, Response)> {
    let mut inputs: VecDeque<_> = nodes.iter().map(|(id, _)| (*id, None)).collect();
    let mut output = Output::default();
    while let Some((to, frame)) = inputs.pop_front() {
        let Some((_, replica)) = nodes.iter_mut().find(|(id, _)| *id == to) else { continue };
        match frame {
            Some((from, frame)) => replica.frame(Moment::ZERO, from, frame, &mut output),
            None => replica.tick(Moment::ZERO, &mut output),
        }
        replica.settle(Moment::ZERO, &mut output).expect("it settles");
        inputs.extend(output.frames.drain(..).map(|(next, frame)| (next, Some((to, frame)))));
        if stop(nodes) {
            break;
        }
    }
    output.responses
}

/// The position of the leader.
pub(super) fn leader(nodes: &[Node]) -> Option<usize> {
    nodes.iter().position(|(_, node)| node.status(Moment::ZERO).role == NodeRole::Leader)
}
