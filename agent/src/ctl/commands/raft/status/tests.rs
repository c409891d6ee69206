use dcs_raft::identity::{ClusterId, NodeId};

use super::*;

fn status(id: u64, role: NodeRole) -> Status {
    Status {
        id: NodeId(id),
        address: format!("10.0.0.{id}:2222"),
        cluster: ClusterId(0xabc),
        role,
        leader: Some("10.0.0.1:2222".to_owned()),
        term: 3,
        commit: 120,
        applied: 119 + u64::from(role == NodeRole::Leader),
        last_index: 121,
        snapshot_index: 100,
        has_quorum: true,
        changing: false,
        clock_ms: 5_000,
        peers: Vec::new(),
        uptime_ms: 61_500,
        version: "0.1.0".to_owned(),
        storage_problem: None,
    }
}

fn peer(id: u64, voter: bool, matched: Option<u64>) -> PeerStatus {
    PeerStatus {
        id: NodeId(id),
        address: format!("10.0.0.{id}:2222"),
        voter,
        absent: false,
        connected: matched.is_some(),
        match_index: matched,
        next_index: matched.map(|index| index + 1),
        last_contact_ms: matched.map(|_| 87),
    }
}

/// Returns a view with a leader, a follower, an unreachable voter, a voter that never joined, and a learner.
fn view() -> View {
    let mut leader = status(1, NodeRole::Leader);
    let absent = PeerStatus { absent: true, ..peer(4, true, None) };
    leader.peers = vec![peer(2, true, Some(121)), peer(3, true, None), absent, peer(5, false, Some(17))];
    let responding = |status: Status| Seen { address: status.address.clone(), status: Ok(status) };
    let unreachable = Seen { address: "10.0.0.3:2222".to_owned(), status: Err("connection refused".to_owned()) };
    View {
        nodes: vec![responding(status(2, NodeRole::Follower)), responding(leader), unreachable, responding(status(5, NodeRole::Learner))],
    }
}

fn text(view: &View, shown: Shown) -> String {
    render(view, view.best().unwrap(), shown)
}

#[test]
fn table_combines_leader_view_with_node_statuses() {
    insta::assert_snapshot!("raft_status", text(&view(), Shown::As(Format::Pretty)));
}

#[test]
fn syncobj_format_matches_syncobj_admin() {
    insta::assert_snapshot!("raft_status_syncobj", text(&view(), Shown::Syncobj));
}

#[test]
fn json_has_full_status_of_each_node_with_string_ids() {
    let nodes: Vec<Value> = serde_json::from_str(&text(&view(), Shown::As(Format::Json))).unwrap();
    assert_eq!(nodes.len(), 4);
    assert_eq!(nodes[1]["cluster"], json!("00000000000000000000000000000abc"));
    assert_eq!(nodes[1]["peers"][0]["id"], json!("0000000000000002"));
    assert_eq!(nodes[2], json!({"address": "10.0.0.3:2222", "problem": "connection refused"}));
    let tsv = text(&view(), Shown::As(Format::Tsv));
    assert_eq!(tsv.lines().count(), 6, "expected a header and five members: {tsv}");
}

#[test]
fn node_without_quorum_reports_missing_leader() {
    let alone =
        Status { leader: None, has_quorum: false, peers: vec![peer(1, true, None), peer(2, true, None)], ..status(3, NodeRole::Candidate) };
    let view = View {
        nodes: vec![
            Seen { address: alone.address.clone(), status: Ok(alone) },
            Seen { address: "10.0.0.1:2222".to_owned(), status: Err("timed out".to_owned()) },
        ],
    };
    let text = text(&view, Shown::As(Format::Pretty));
    assert!(text.contains("| 10.0.0.3:2222 | 0000000000000003 | candidate |"), "{text}");
    assert!(text.contains(" 10.0.0.3:2222 knows of no leader: writes are unavailable\n"), "{text}");
    assert!(text.contains(" cannot get the status of 10.0.0.1:2222: timed out\n"), "{text}");
}

#[test]
fn notes_report_foreign_node_and_full_disk() {
    let mut view = view();
    let foreign = Status { cluster: ClusterId(7), commit: 900, ..status(9, NodeRole::Follower) };
    view.nodes.push(Seen { address: foreign.address.clone(), status: Ok(foreign) });
    if let Ok(status) = &mut view.nodes[0].status {
        status.storage_problem = Some("no space left on device".to_owned());
    }
    let text = text(&view, Shown::As(Format::Pretty));
    assert!(text.contains(" 10.0.0.9:2222 belongs to another Raft cluster, 00000000000000000000000000000007\n"), "{text}");
    assert!(text.contains(" 10.0.0.2:2222 cannot write to its storage: no space left on device\n"), "{text}");
}

#[test]
fn error_lists_nodes_if_all_are_unreachable() {
    let view = View { nodes: vec![Seen { address: "a:1".to_owned(), status: Err("refused".to_owned()) }] };
    assert_eq!(view.best().unwrap_err().to_string(), "Cannot reach any node of the Raft cluster: a:1: refused");
}
