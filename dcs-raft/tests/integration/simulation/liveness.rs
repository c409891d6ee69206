//! A node distinguishes a peer that is down from one whose response is in transit.

use dcs_core::Moment;
use dcs_raft::identity::NodeId;
use dcs_raft::message::{Request, Response};
use dcs_raft::status::NodeRole;

use super::lockstep::{Node, address, disk, found, leader, run, start, tick_until};
use super::world::Wishes;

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
fn ask(nodes: &mut [Node], request: impl Fn(&[Node]) -> Request) -> Option<Response> {
    let (request, mut wishes) = (request(nodes), Wishes::default());
    nodes[0].1.request(Moment::ZERO, 1, request, &mut wishes);
    wishes.answers.pop().map(|(_, response)| response)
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
fn a_healthy_leader_always_reports_a_quorum() {
    assert!(awaiting_responses().all(|nodes| has_quorum(&nodes)));
    assert!(has_quorum(&just_elected()));
}

#[test]
fn a_healthy_cluster_always_accepts_a_transfer() {
    for mut nodes in awaiting_responses() {
        assert_eq!(ask(&mut nodes, transfer_to_third), Some(Response::Done));
    }
    for mut nodes in awaiting_responses().chain([just_elected()]) {
        assert_eq!(ask(&mut nodes, |_| Request::Transfer { to: None }), Some(Response::Done));
    }
}

#[test]
fn a_healthy_cluster_always_accepts_a_removal() {
    for mut nodes in awaiting_responses() {
        assert_eq!(ask(&mut nodes, remove_second), None);
    }
}

#[test]
fn a_new_node_never_takes_the_address_of_a_healthy_member() {
    for mut nodes in awaiting_responses() {
        assert!(matches!(ask(&mut nodes, replace_third), Some(Response::Refused(_))));
    }
}

#[test]
fn a_new_leader_defers_requests_that_depend_on_a_peer_that_has_not_responded() {
    for request in [transfer_to_third, remove_second, replace_third] {
        let mut nodes = just_elected();
        run(&mut nodes[..2], 1);
        let response = ask(&mut nodes, request);
        assert!(matches!(response, Some(Response::Unknown(_))), "{:?}: {response:?}", request(&nodes));
    }
}

#[test]
fn a_peer_is_down_after_an_election_timeout_without_a_response() {
    for mut nodes in awaiting_responses().chain([just_elected()]) {
        run(&mut nodes[..2], 5);
        assert!(has_quorum(&nodes));
        assert!(matches!(ask(&mut nodes, transfer_to_third), Some(Response::Refused(_))));
        assert!(matches!(ask(&mut nodes, remove_second), Some(Response::Refused(_))));
        assert_eq!(ask(&mut nodes, replace_third), None);
        run(&mut nodes[..1], 5);
        assert!(!has_quorum(&nodes));
    }
}

#[test]
fn a_transfer_avoids_a_peer_that_has_just_stopped() {
    for stopped in [1, 2] {
        for mut nodes in awaiting_responses() {
            nodes.remove(stopped);
            run(&mut nodes, 1);
            assert_eq!(ask(&mut nodes, |_| Request::Transfer { to: None }), Some(Response::Done));
            run(&mut nodes, 1);
            assert_eq!(leader(&nodes), Some(1));
        }
    }
}

#[test]
fn a_node_without_a_vote_stops_reporting_a_leader_that_is_gone() {
    let mut nodes = just_elected();
    run(&mut nodes, 10);
    assert_eq!(ask(&mut nodes, remove_second), None);
    run(&mut nodes, 10);
    assert_eq!(ask(&mut nodes, |_| Request::Join { id: NodeId(4), address: address(4) }), None);
    run(&mut nodes, 1);
    nodes.insert(1, start(&disk(4, 3), 0));
    // The new node stays a learner, because the other voter is not there to commit its promotion.
    run(&mut nodes[..2], 2);
    assert!(has_quorum(&nodes[1..]));

    run(&mut nodes[1..], 10);
    for ((_, node), role) in nodes[1..].iter().zip([NodeRole::Learner, NodeRole::Removed]) {
        let status = node.status(Moment::ZERO);
        assert_eq!((status.role, status.leader, status.has_quorum), (role, None, false));
    }
}
