//! A node distinguishes a peer that is down from one whose response is in transit.

use dcs_core::Moment;
use dcs_raft::identity::NodeId;
use dcs_raft::message::{Request, Response};
use dcs_raft::status::NodeRole;

use super::lockstep::{Node, address, disk, found, leader, run, start, tick_until};
use super::world::Output;

/// A cluster at the moment of its election: the leader, the node whose vote it has, and a node that has not responded yet.
fn just_elected() -> Vec<Node> {
    let mut nodes = found(0);
    let elected = (0..100).find_map(|_| {
        tick_until(&mut nodes, |nodes| leader(nodes).is_some());
        leader(&nodes)
    });
    nodes[..=elected.expect("a leader")].rotate_right(1);
    nodes
}

/// Healthy clusters, leader first, with a heartbeat in transit. They cover every phase of the leader's quorum check.
fn awaiting_responses() -> impl Iterator<Item = Vec<Node>> {
    (10..20).map(|ticks| {
        let mut nodes = just_elected();
        run(&mut nodes, ticks);
        run(&mut nodes[..1], 1);
        nodes
    })
}

/// The leader's immediate response. An accepted membership change has none until it commits.
fn submit(nodes: &mut [Node], request: impl Fn(&[Node]) -> Request) -> Option<Response> {
    let (request, mut output) = (request(nodes), Output::default());
    nodes[0].1.request(Moment::ZERO, 1, request, &mut output);
    output.responses.pop().map(|(_, response)| response)
}

fn transfer_to_third(nodes: &[Node]) -> Request {
    Request::Transfer { to: Some(nodes[2].0) }
}

/// The remaining majority needs the third node.
fn remove_second(nodes: &[Node]) -> Request {
    Request::Remove { address: nodes[1].1.identity().address }
}

fn replace_third(nodes: &[Node]) -> Request {
    Request::Join { id: NodeId(9), address: nodes[2].1.identity().address }
}

fn has_quorum(nodes: &[Node]) -> bool {
    nodes[0].1.status(Moment::ZERO).has_quorum
}

#[test]
fn healthy_leader_always_reports_quorum() {
    assert!(awaiting_responses().all(|nodes| has_quorum(&nodes)));
    assert!(has_quorum(&just_elected()));
}

#[test]
fn healthy_cluster_always_accepts_leadership_transfer() {
    for mut nodes in awaiting_responses() {
        assert_eq!(submit(&mut nodes, transfer_to_third), Some(Response::Done));
    }
    for mut nodes in awaiting_responses().chain([just_elected()]) {
        assert_eq!(submit(&mut nodes, |_| Request::Transfer { to: None }), Some(Response::Done));
    }
}

#[test]
fn healthy_cluster_always_accepts_member_removal() {
    for mut nodes in awaiting_responses() {
        assert_eq!(submit(&mut nodes, remove_second), None);
    }
}

#[test]
fn join_with_healthy_members_address_is_refused() {
    for mut nodes in awaiting_responses() {
        assert!(matches!(submit(&mut nodes, replace_third), Some(Response::Refused(_))));
    }
}

#[test]
fn new_leader_defers_requests_until_peer_responds() {
    for request in [transfer_to_third, remove_second, replace_third] {
        let mut nodes = just_elected();
        run(&mut nodes[..2], 1);
        let response = submit(&mut nodes, request);
        assert!(matches!(response, Some(Response::Unknown(_))), "{:?}: {response:?}", request(&nodes));
    }
}

#[test]
fn unresponsive_peer_is_down_after_election_timeout() {
    for mut nodes in awaiting_responses().chain([just_elected()]) {
        run(&mut nodes[..2], 5);
        assert!(has_quorum(&nodes));
        assert!(matches!(submit(&mut nodes, transfer_to_third), Some(Response::Refused(_))));
        assert!(matches!(submit(&mut nodes, remove_second), Some(Response::Refused(_))));
        assert_eq!(submit(&mut nodes, replace_third), None);
        run(&mut nodes[..1], 5);
        assert!(!has_quorum(&nodes));
    }
}

#[test]
fn leadership_transfer_avoids_recently_stopped_peer() {
    for stopped in [1, 2] {
        for mut nodes in awaiting_responses() {
            nodes.remove(stopped);
            run(&mut nodes, 1);
            assert_eq!(submit(&mut nodes, |_| Request::Transfer { to: None }), Some(Response::Done));
            run(&mut nodes, 1);
            assert_eq!(leader(&nodes), Some(1));
        }
    }
}

#[test]
fn non_voter_stops_reporting_a_lost_leader() {
    let mut nodes = just_elected();
    run(&mut nodes, 10);
    assert_eq!(submit(&mut nodes, remove_second), None);
    run(&mut nodes, 10);
    assert_eq!(submit(&mut nodes, |_| Request::Join { id: NodeId(4), address: address(4) }), None);
    run(&mut nodes, 1);
    nodes.insert(1, start(&disk(4, 3), 0));
    // The new node stays a learner, because the other voter is not running and cannot commit the promotion.
    run(&mut nodes[..2], 2);
    assert!(has_quorum(&nodes[1..]));

    run(&mut nodes[1..], 10);
    for ((_, node), role) in nodes[1..].iter().zip([NodeRole::Learner, NodeRole::Removed]) {
        let status = node.status(Moment::ZERO);
        assert_eq!((status.role, status.leader, status.has_quorum), (role, None, false));
    }
}
