//! Tests of failed and cancelled starts.

use dcs_core::Timing;
use dcs_core::registry::Participant;

use super::*;
use crate::config::Environment;
use crate::config::typed::Raft;
use crate::raft::testing::Nodes;

/// A Raft node that kept running would hold the files and the port that the next agent needs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_start_closes_store_and_stopped_start_returns_none() {
    let nodes = Nodes::prepare(2);
    let path = nodes.file(0, 2);
    let more = format!(
        "scope: demo
name: a
restapi: {{listen: '127.0.0.1:8008'}}
ctl: {{certfile: /nonexistent/client.pem}}
postgresql:
  listen: 127.0.0.1:5432
  data_dir: {}
  authentication:
    superuser: {{username: postgres, password: x}}
    replication: {{username: replicator, password: x}}
",
        nodes.data_dir(1).display()
    );
    let text = std::fs::read_to_string(&path).unwrap();
    std::fs::write(&path, text + &more).unwrap();
    let local = || LocalConfig::load(Some(&path), Environment::empty()).unwrap();
    for _ in 0..3 {
        let refused = Agent::builder(local()).start(std::future::pending()).await;
        assert!(matches!(refused, Err(StartError::Client(_))), "{refused:?}");
    }
    let stopped = Agent::builder(local()).start(std::future::ready(())).await;
    assert!(matches!(stopped, Ok(None)), "{stopped:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn host_store_must_match_node_and_outlives_agent() {
    let directory = tempfile::tempdir().unwrap();
    let free_address = || std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let (raft, rest) = (free_address(), free_address());
    let store = crate::builtin_stores().open(Raft::new([raft]).node(raft, directory.path().join("raft")).into()).await.unwrap();
    let node =
        LocalConfig::builder("demo", "a").postgres(free_address(), directory.path().join("data")).rest_api(rest).bin_dir("/nonexistent");
    let node = node.superuser("postgres", "x").replication_user("replicator", "x").pgpass(directory.path().join("pgpass"));
    // Without this section the node waits for a leader.
    let local = node.build().unwrap().changed(|tree| drop(tree.remove("bootstrap")));
    let (builder, dcs) =
        (|| Agent::builder(local.clone()).keep_umask(), |scope, name| store.dcs(&Participant::new(scope, name, Timing::default())));
    for (builder, expected) in [
        (builder().dcs(dcs("demo", "b")), "created for the member `b`"),
        (builder().dcs(dcs("other", "a")), "not created for the cluster `demo`"),
        (Agent::builder(local.clone().with_setting(&["namespace"], "/prod")).store(store.clone()), "namespace"),
    ] {
        let refusal = builder.start(std::future::pending()).await.unwrap_err().to_string();
        assert!(refusal.contains(expected), "{refusal}");
    }
    // Each start needs the port of the agent that was dropped before it.
    for builder in [builder().dcs(dcs("demo", "a")), builder().store(store.clone()), builder().store(store.clone())] {
        let agent = builder.start(std::future::pending()).await.unwrap().unwrap();
        agent.handle().try_reload().await.unwrap();
        assert_eq!(agent.client().topology().await.unwrap().members.iter().map(|member| member.name.as_str()).collect::<Vec<_>>(), ["a"]);
    }
    store.election("reports", "a").start().unwrap().campaign().await.unwrap().resign().await.unwrap();
}
