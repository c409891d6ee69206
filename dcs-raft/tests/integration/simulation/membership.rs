//! A crash does not undo a membership change.

use dcs_core::Moment;
use dcs_raft::command::Transaction;
use dcs_raft::identity::{NodeId, ProposalId};
use dcs_raft::message::Request;
use dcs_raft::storage::memory::{Fault, MemoryDisk};
use dcs_raft::storage::{Batch, HardState, Storage};

use super::lockstep::{Node, address, disk, leader, run, start};
use super::world::Output;

/// Enough ticks for several elections.
const SETTLE: usize = 50;

fn start_all(disks: &[MemoryDisk]) -> Vec<Node> {
    let mut nodes: Vec<Node> = disks.iter().map(|disk| start(disk, 0)).collect();
    run(&mut nodes, SETTLE);
    nodes
}

fn submit(nodes: &mut [Node], request: Request) {
    nodes[leader(nodes).expect("a leader")].1.request(Moment::ZERO, 1, request, &mut Output::default());
    run(nodes, SETTLE);
}

fn voting_peers((_, node): &Node) -> Vec<u64> {
    node.status(Moment::ZERO).peers.iter().filter(|peer| peer.voter).map(|peer| peer.id.0).collect()
}

/// The storage of a cluster that grew from one node to `size` and then crashed.
fn grown_to(size: u64) -> Vec<MemoryDisk> {
    let disks: Vec<_> = (1..=size).map(|id| disk(id, 1)).collect();
    let mut nodes = start_all(&disks);
    for id in 2..=size {
        submit(&mut nodes, Request::Join { id: NodeId(id), address: address(id) });
    }
    assert_eq!(voting_peers(&nodes[0]), (2..=size).collect::<Vec<_>>());
    disks
}

/// Restarts the founder of a cluster of three in a partition, and then heals the partition.
fn assert_founder_needs_a_majority(disks: &[MemoryDisk]) {
    let mut nodes = vec![start(&disks[0], 0)];
    run(&mut nodes, SETTLE);
    assert_eq!(nodes[0].1.status(Moment::ZERO).term, 1, "the founder elected itself");
    nodes.extend(start_all(&disks[1..]));
    run(&mut nodes, SETTLE);
    assert!(nodes.iter().all(|node| node.1.status(Moment::ZERO).has_quorum && voting_peers(node).len() == 2));
}

#[test]
fn restarted_founder_does_not_elect_itself() {
    assert_founder_needs_a_majority(&grown_to(3));
}

/// Version 0.1.0 could leave the stored commit index behind committed membership changes.
#[test]
fn founder_with_stale_commit_index_needs_a_majority() {
    let disks = grown_to(3);
    for disk in &disks {
        let (mut storage, remembered) = disk.open();
        storage.write(&Batch { hard_state: Some(HardState { commit: 0, ..remembered.hard_state }), ..Batch::default() }).expect("a write");
    }
    assert_founder_needs_a_majority(&disks);
}

#[test]
fn restart_on_full_disk_restores_all_voters() {
    for size in 2..=5 {
        for disk in grown_to(size) {
            let mut nodes = [start(&disk, 0)];
            disk.set_fault(Some(Fault::Full));
            run(&mut nodes, SETTLE);
            assert_eq!(voting_peers(&nodes[0]).len() as u64, size - 1);
        }
    }
}

#[test]
fn replacement_counts_toward_majority_after_crash() {
    let disks = [1, 2, 4].map(|id| disk(id, 3));
    submit(&mut start_all(&disks), Request::Join { id: NodeId(4), address: address(3) });
    assert!(leader(&start_all(&disks[1..])).is_some());
}

#[test]
fn restart_does_not_apply_uncommitted_membership_change() {
    let disks = grown_to(3);
    let mut nodes = start_all(&disks);
    let position = leader(&nodes).expect("a leader");
    let peers = voting_peers(&nodes[position]);
    submit(&mut nodes[position..=position], Request::Remove { address: address(peers[0]) });
    let restarted = start_all(&disks[position..=position]);
    let status = restarted[0].1.status(Moment::ZERO);
    assert_eq!((voting_peers(&restarted[0]), status.commit + 1), (peers, status.last_index));
}

#[test]
fn ordinary_commit_needs_no_extra_disk_write() {
    let disks = grown_to(3);
    let write = Request::Propose { proposal: ProposalId { client: 1, number: 1 }, transaction: Transaction::default() };
    let mut nodes = start_all(&disks);
    submit(&mut nodes, write);
    for (disk, (_, node)) in disks.iter().zip(nodes) {
        assert_eq!(disk.open().1.hard_state.commit + 1, node.status(Moment::ZERO).commit);
    }
}
