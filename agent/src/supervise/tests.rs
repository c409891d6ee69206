//! Tests of failed and cancelled starts.

use super::*;
use crate::config::Environment;
use crate::raft::testing::Nodes;

/// A Raft node that kept running would hold the files and the port that the next agent needs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_that_cannot_start_leaves_its_store_and_one_that_is_stopped_meanwhile_does_not_go_on() {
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
        let refused = Agent::start(local(), std::future::pending()).await;
        assert!(matches!(refused, Err(StartError::Client(_))), "{refused:?}");
    }
    let stopped = Agent::start(local(), std::future::ready(())).await;
    assert!(matches!(stopped, Ok(None)), "{stopped:?}");
}
