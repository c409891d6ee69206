use super::*;
use crate::config::Environment;
use crate::raft::testing::Nodes;

fn environment(variables: &[(&str, &str)]) -> Environment {
    Environment::read(variables.iter().copied())
}

async fn start_error(local: LocalConfig) -> String {
    match RaftController::start(local).await {
        Ok(_) => panic!("the witness started unexpectedly"),
        Err(error) => chain(&error),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_leader_transfers_leadership_to_another_witness() {
    let mut nodes = Nodes::start(3).await;
    // The transfer has a timeout of one second, which a busy machine may exceed, so try three times.
    for _ in 0..3 {
        let leader = nodes.until_complete(3).await;
        let position = nodes.addresses.iter().position(|address| *address == leader).unwrap();
        let term = nodes.status(position).await.unwrap().term;
        nodes.stop_node(position).await;
        // Without a transfer, the other nodes would wait a second for the leader before they start a new term.
        let others = nodes.until("the other two nodes respond", |statuses| statuses.len() == 2).await;
        if others.iter().any(|status| status.term > term) {
            return;
        }
        nodes.start_node(position, 3).await;
    }
    panic!("the leader stopped without transferring leadership");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn witness_starts_from_environment_variables_alone() {
    let nodes = Nodes::prepare(1);
    let directory = nodes.data_dir(0);
    let variables = [("PATRONI_RAFT_SELF_ADDR", nodes.addresses[0].as_str()), ("PATRONI_RAFT_DATA_DIR", directory.to_str().unwrap())];
    let local = LocalConfig::load(None, environment(&variables)).unwrap();
    let mut controller = RaftController::start(local).await.unwrap();
    assert_eq!(controller.node().address().to_string(), nodes.addresses[0]);
    controller.reload().await;
    controller.stop().await;
}

#[tokio::test]
async fn witness_without_address_reports_missing_setting() {
    let without_raft = LocalConfig::load(None, environment(&[("PATRONI_LOG_LEVEL", "INFO")])).unwrap();
    let text = start_error(without_raft).await;
    assert!(text.contains("`raft`") && text.contains("PATRONI_RAFT_SELF_ADDR"), "{text}");
    let client = LocalConfig::load(None, environment(&[("PATRONI_RAFT_PARTNER_ADDRS", "a:1,b:1")])).unwrap();
    let text = start_error(client).await;
    assert!(text.contains("`raft.self_addr`") && text.contains("a witness needs an address"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reload_applies_new_password_and_ignores_invalid_file() {
    let mut nodes = Nodes::start(1).await;
    let path = nodes.file(0, 1);
    let good = std::fs::read_to_string(&path).unwrap();
    let deadline = || dcs_core::Deadline::after(std::time::Duration::from_secs(5));
    let discover = async |local: &LocalConfig| {
        let config = stores::raft_config(&local.raft().unwrap()).unwrap();
        let node = config.self_addr.clone().unwrap();
        dcs_raft::RemoteCluster::new(&config).request_of(&node, &dcs_raft::message::Request::Discover, deadline()).await
    };
    let before = nodes.config(0, 1);
    std::fs::write(&path, good.replace("password: secret", "password: another")).unwrap();
    let after = LocalConfig::load(Some(&path), Environment::empty()).unwrap();
    assert!(discover(&before).await.is_ok() && discover(&after).await.is_err());

    std::fs::write(&path, good.replace("password: secret", "password: another")).unwrap();
    nodes.running[0].as_mut().unwrap().reload().await;
    assert!(discover(&before).await.is_err() && discover(&after).await.is_ok());

    std::fs::write(&path, "raft: [").unwrap();
    nodes.running[0].as_mut().unwrap().reload().await;
    assert!(discover(&after).await.is_ok());
}
