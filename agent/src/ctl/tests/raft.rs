//! Tests of `raft` against real nodes.

use crate::control::raft::configured;
use crate::ctl::testing::{Outcome, Tool};
use crate::raft::testing::Nodes;

async fn tool(nodes: &Nodes, position: usize, partners: usize) -> Tool {
    let mut tool = Tool::with(&[]).await;
    tool.raft = configured(&nodes.config(position, partners));
    tool
}

fn succeeded(outcome: &Outcome) -> bool {
    outcome.failure.is_none()
}

/// Must hold: `raft`
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_lists_nodes_and_transfer_moves_leadership() {
    let nodes = Nodes::start(3).await;
    let leader = nodes.until_complete(3).await;
    // With only one node configured, `quoratectl` discovers the others.
    let mut tool = tool(&nodes, 0, 0).await;
    let outcome = tool.run(&["raft", "status"]).await;
    assert!(succeeded(&outcome), "{}", outcome.transcript());
    for address in &nodes.addresses {
        assert!(outcome.printed.contains(&format!("| {address} ")), "{}", outcome.printed);
    }
    assert_eq!(
        (outcome.printed.matches("| leader ").count(), outcome.printed.matches("| follower ").count()),
        (1, 2),
        "{}",
        outcome.printed
    );

    let outcome = tool.run(&["raft", "status", "-f", "syncobj", "--node", &nodes.addresses[1]]).await;
    for line in [format!("self: {}\n", nodes.addresses[1]), format!("leader: {leader}\n"), "has_quorum: True\n".to_owned()] {
        assert!(outcome.printed.contains(&line), "{}", outcome.printed);
    }

    let other = nodes.addresses.iter().find(|address| **address != leader).unwrap();
    let outcome = tool.run(&["raft", "transfer", other]).await;
    assert_eq!(outcome.printed, format!("Success: {other} leads the Raft cluster\n"), "{}", outcome.transcript());
    let outcome = tool.run(&["raft", "transfer", other]).await;
    assert_eq!(outcome.printed, format!("{other} is already the Raft leader\n"));
    let outcome = tool.run(&["raft", "transfer"]).await;
    assert!(succeeded(&outcome) && !outcome.printed.contains(other), "{}", outcome.transcript());
    let outcome = tool.run(&["raft", "transfer", "127.0.0.1:1"]).await;
    assert!(outcome.error().starts_with("127.0.0.1:1 is not a member of the Raft cluster"), "{}", outcome.error());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_can_be_added_removed_and_replaced() {
    let mut nodes = Nodes::prepare(5);
    for position in 0..3 {
        nodes.start_node(position, 3).await;
    }
    nodes.until_complete(3).await;
    let (fourth, fifth) = (nodes.addresses[3].clone(), nodes.addresses[4].clone());
    let mut tool = tool(&nodes, 0, 3).await;

    let outcome = tool.run(&["raft", "add", &fourth]).await;
    assert!(outcome.error().starts_with(&format!("Cannot reach {fourth}: ")), "{}", outcome.error());
    assert!(outcome.error().contains("nodes join automatically"), "{}", outcome.error());

    nodes.start_node(3, 3).await;
    let outcome = tool.run(&["raft", "add", &fourth]).await;
    let already = format!("{fourth} is already a voting member of the Raft cluster\n");
    // The node joins automatically, and may be a voter before the command first polls.
    let added = outcome.printed.ends_with(&format!("Success: {fourth} votes in the Raft cluster\n")) || outcome.printed == already;
    assert!(added, "{}", outcome.transcript());
    let outcome = tool.run(&["raft", "add", &fourth]).await;
    assert_eq!(outcome.printed, already);

    let mut declined = tool.answering(&["n"]);
    let outcome = declined.run(&["raft", "remove", &fourth]).await;
    assert_eq!(outcome.error(), "Aborted remove");
    let mut tool = declined.answering(&["y"]);
    let outcome = tool.run(&["raft", "remove", &fourth]).await;
    assert!(outcome.printed.ends_with(&format!("Success: {fourth} is removed from the Raft cluster\n")), "{}", outcome.transcript());
    let outcome = tool.run(&["raft", "remove", "--force", &fourth]).await;
    assert!(outcome.error().starts_with(&format!("{fourth} is not a member of the Raft cluster")), "{}", outcome.error());
    nodes.stop_node(3).await;

    // The replaced node may be the leader, which transfers leadership before it is removed.
    let leader = nodes.until_complete(3).await;
    nodes.start_node(4, 3).await;
    let outcome = tool.run(&["raft", "replace", "--force", &leader, &fifth]).await;
    let added =
        [format!("Success: {fifth} votes in the Raft cluster\n"), format!("{fifth} is already a voting member of the Raft cluster\n")];
    assert!(added.iter().any(|line| outcome.printed.contains(line)), "{}", outcome.transcript());
    assert!(outcome.printed.ends_with(&format!("Success: {leader} is removed from the Raft cluster\n")), "{}", outcome.transcript());
    let outcome = tool.run(&["raft", "replace", "--force", &fifth, &fifth]).await;
    assert!(outcome.error().contains("with itself: start the node"), "{}", outcome.error());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_is_matched_by_any_spelling_of_its_address() {
    let mut nodes = Nodes::start(3).await;
    let third = nodes.addresses[2].clone();
    // The resolver reads `127.258` as 127.0.1.2.
    let address: std::net::SocketAddrV4 = third.parse().unwrap();
    let alias = format!("127.{}:{}", address.ip().to_bits() & 0x00ff_ffff, address.port());
    let mut tool = tool(&nodes, 0, 3).await;

    let outcome = tool.run(&["raft", "add", &alias]).await;
    assert_eq!(outcome.printed, format!("{third} is already a voting member of the Raft cluster\n"), "{}", outcome.transcript());
    let outcome = tool.run(&["raft", "transfer", &alias]).await;
    let leads = [format!("Success: {third} leads the Raft cluster\n"), format!("{third} is already the Raft leader\n")];
    assert!(leads.contains(&outcome.printed), "{}", outcome.transcript());
    let outcome = tool.run(&["raft", "replace", "--force", &third, &alias]).await;
    assert!(outcome.error().contains("with itself: start the node"), "{}", outcome.transcript());

    nodes.stop_node(2).await;
    let settled = |statuses: &[dcs_raft::status::Status]| {
        statuses.iter().all(|status| status.has_quorum && status.leader.as_ref().is_some_and(|leader| *leader != third))
    };
    nodes.until("another node leads", settled).await;
    let outcome = tool.run(&["raft", "remove", "--force", &alias]).await;
    assert_eq!(outcome.printed, format!("Success: {third} is removed from the Raft cluster\n"), "{}", outcome.transcript());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_removal_shows_leader_error() {
    let mut nodes = Nodes::start(3).await;
    let leader = nodes.until_complete(3).await;
    let followers: Vec<usize> = (0..3).filter(|position| nodes.addresses[*position] != leader).collect();
    nodes.stop_node(followers[0]).await;
    let mut tool = tool(&nodes, followers[1], 3).await;
    // Of the two nodes that would remain after the removal, only one is running.
    let is_disconnected = |statuses: &[dcs_raft::status::Status]| {
        let stopped = &nodes.addresses[followers[0]];
        let peer = statuses
            .iter()
            .filter(|status| status.address == leader)
            .flat_map(|status| &status.peers)
            .find(|peer| peer.address == *stopped);
        peer.is_some_and(|peer| !peer.connected && peer.last_contact_ms.is_some_and(|elapsed_ms| elapsed_ms > 3_000))
    };
    nodes.until("the leader detects the stopped node", is_disconnected).await;
    let outcome = tool.run(&["raft", "remove", "--force", &nodes.addresses[followers[1]]]).await;
    assert!(outcome.error().contains("which is not a majority"), "{}", outcome.transcript());

    let outcome = tool.run(&["raft", "status"]).await;
    assert!(succeeded(&outcome));
    assert!(outcome.printed.contains(&format!(" cannot get the status of {}: ", nodes.addresses[followers[0]])), "{}", outcome.printed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn add_rejects_node_of_another_cluster() {
    let mut nodes = Nodes::prepare(3);
    nodes.start_node(0, 1).await;
    nodes.until_complete(1).await;
    let foreign = nodes.addresses[1].clone();
    // The node has no partners, so it bootstraps a separate cluster.
    let path = nodes.file(1, 0);
    let local = crate::config::LocalConfig::load(Some(&path), crate::config::Environment::empty()).unwrap();
    nodes.running[1] = Some(crate::raft::controller::RaftController::start(local).await.unwrap());
    nodes.until("both lead", |statuses| statuses.len() == 2 && statuses.iter().all(|status| status.leader.is_some())).await;
    let mut tool = tool(&nodes, 0, 1).await;
    let outcome = tool.run(&["raft", "add", &foreign]).await;
    assert!(outcome.error().starts_with(&format!("{foreign} belongs to another Raft cluster, ")), "{}", outcome.error());
    assert!(outcome.error().contains("move its `raft.data_dir` away"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_or_unreachable_nodes_are_reported() {
    let mut tool = Tool::with(&[]).await;
    tool.raft = configured(&crate::config::LocalConfig::load_unchecked(None, crate::config::Environment::empty()).unwrap());
    let outcome = tool.run(&["raft", "status"]).await;
    assert!(outcome.error().contains("the `raft` section is missing"), "{}", outcome.error());
    let nodes = Nodes::prepare(1);
    tool.raft = configured(&nodes.config(0, 1));
    let outcome = tool.run(&["raft", "status"]).await;
    let unreachable = format!("Cannot reach any node of the Raft cluster: {}: ", nodes.addresses[0]);
    assert!(outcome.error().starts_with(&unreachable), "{}", outcome.error());
    let outcome = tool.run(&["raft", "add", "nonsense"]).await;
    assert!(
        outcome.transcript().contains("Invalid value for 'HOST:PORT'") && outcome.transcript().contains("exit 2"),
        "{}",
        outcome.transcript()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_names_resolve_to_raft_addresses() {
    let mut nodes = Nodes::start(3).await;
    let host = nodes.addresses[0].split(':').next().unwrap();
    let [alive, dead] = [8008, 8009].map(|port| format!(r#"{{"api_url":"http://{host}:{port}/patroni"}}"#));
    let status = format!(r#"{{"address":"{}"}}"#, nodes.addresses[1]);
    let mut tool = Tool::with(&[("members/alive", &alive), ("members/dead", &dead)]).await.agent(
        &format!("GET http://{host}:8008/raft"),
        200,
        &status,
    );
    tool.raft = configured(&nodes.config(0, 3));
    tool.settings.scope = Some("demo".to_owned());

    let outcome = tool.run(&["raft", "transfer", "alive"]).await;
    assert!(succeeded(&outcome) && outcome.printed.contains(&nodes.addresses[1]), "{}", outcome.transcript());
    // While every Raft node on the host responds, none can be matched to the unreachable agent.
    let outcome = tool.run(&["raft", "remove", "dead", "--force"]).await;
    assert!(outcome.transcript().contains("agent does not respond"), "{}", outcome.transcript());
    nodes.stop_node(2).await;
    // The stopped node may have been the leader.
    let is_running = |leader: &String| *leader != nodes.addresses[2];
    nodes
        .until("the other two have a leader", |all| all.len() == 2 && all.iter().all(|it| it.leader.as_ref().is_some_and(is_running)))
        .await;
    let outcome = tool.run(&["raft", "remove", "dead", "--force"]).await;
    assert_eq!(outcome.printed, format!("Success: {} is removed from the Raft cluster\n", nodes.addresses[2]), "{}", outcome.transcript());
}
