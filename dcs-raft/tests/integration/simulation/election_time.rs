//! How soon the other nodes answer again after their leader freezes.

use std::collections::VecDeque;

use dcs_core::Moment;
use dcs_raft::command::{Foundation, Member, Transaction};
use dcs_raft::identity::{ClusterId, NodeId, ProposalId};
use dcs_raft::message::{Request, Response};
use dcs_raft::replica::{Options, Replica};
use dcs_raft::status::NodeRole;
use dcs_raft::storage::Storage;
use dcs_raft::storage::memory::{MemoryDisk, MemoryStorage};

use super::world::Wishes;

type Node = (NodeId, Replica<MemoryStorage>);

/// Three nodes with the default election timeout of five ticks.
fn found(seed: u64) -> Vec<Node> {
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
fn tick(nodes: &mut [Node]) -> Vec<(u64, Response)> {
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
    }
    wishes.answers
}

/// Eight ticks are 1.6 s, and the fast profile allows the store 1.8 s.
#[test]
fn requests_to_a_frozen_leader_end_within_eight_ticks() {
    for seed in 0..20 {
        let mut nodes = found(seed);
        (0..100).for_each(|_| drop(tick(&mut nodes)));
        for _ in 0..5 {
            let leader = nodes.iter().position(|(_, node)| node.status(Moment::ZERO).role == NodeRole::Leader).expect("a leader");
            let frozen = nodes.remove(leader);
            let write = Request::Propose { proposal: ProposalId { client: 1, number: 1 }, transaction: Transaction::default() };
            for (token, request) in [(1, Request::Read { prefix: String::new() }), (2, write)] {
                nodes[0].1.request(Moment::ZERO, token, request, &mut Wishes::default());
            }
            let mut answers: Vec<_> = (0..8).flat_map(|_| tick(&mut nodes)).collect();
            answers.sort_by_key(|(token, _)| *token);
            assert!(matches!(answers[..], [(1, Response::Keys { .. }), (2, Response::Unknown(_))]), "seed {seed}: {answers:?}");
            nodes.push(frozen);
            (0..20).for_each(|_| drop(tick(&mut nodes)));
        }
    }
}
