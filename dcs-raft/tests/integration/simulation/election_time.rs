//! Tests how soon the other nodes respond again after their leader freezes.

use dcs_core::Moment;
use dcs_raft::command::Transaction;
use dcs_raft::identity::ProposalId;
use dcs_raft::message::{Request, Response};

use super::lockstep::{found, leader, run};
use super::world::Output;

/// Eight ticks are 1.6 s, and the fast profile allows the store 1.8 s.
#[test]
fn requests_to_a_frozen_leader_end_within_eight_ticks() {
    for seed in 0..20 {
        let mut nodes = found(seed);
        run(&mut nodes, 100);
        for _ in 0..5 {
            let frozen = nodes.remove(leader(&nodes).expect("a leader"));
            let write = Request::Propose { proposal: ProposalId { client: 1, number: 1 }, transaction: Transaction::default() };
            for (token, request) in [(1, Request::Read { prefix: String::new() }), (2, write)] {
                nodes[0].1.request(Moment::ZERO, token, request, &mut Output::default());
            }
            let mut responses = run(&mut nodes, 8);
            responses.sort_by_key(|(token, _)| *token);
            assert!(matches!(responses[..], [(1, Response::Keys { .. }), (2, Response::Unknown(_))]), "seed {seed}: {responses:?}");
            nodes.push(frozen);
            run(&mut nodes, 20);
        }
    }
}
