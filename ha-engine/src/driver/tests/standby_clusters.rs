//! Converting a cluster to a standby cluster and back.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::{ClusterView, Role};
use serde_json::{Value, json};

use super::stops::request_switchover;
use super::{Cluster, Node};
use crate::decide::journal::Rule;

const REMOTE: &str = "remote_member:elsewhere";
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

async fn configure(node: &Node, standby_cluster: &Value) {
    let document = json!({"ttl": 30, "loop_wait": 10, "retry_timeout": 10, "standby_cluster": standby_cluster});
    let document = document.as_object().cloned().expect("an object");
    node.handle.dcs().set_config(&document, None, Deadline::after(Duration::from_secs(5))).await.expect("written");
    node.handle.wake();
}

async fn view(node: &Node) -> ClusterView {
    node.handle.dcs().load(Deadline::after(Duration::from_secs(5))).await.expect("loaded")
}

fn role(node: &Node) -> Role {
    node.handle.postgres().local().role
}

impl Cluster {
    fn follows(&self, name: &str, upstream: &str) -> bool {
        let server = self.world.server(name);
        server.running && !server.primary && server.following.as_deref() == Some(upstream)
    }
}

/// Without a WAL archive, a member that has received all WAL becomes the standby leader.
///
/// Must hold: case 91
#[tokio::test(start_paused = true)]
async fn conversion_without_archive_hands_over_to_caught_up_member() {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.three_nodes().await;
    configure(&a, &json!({"host": "elsewhere"})).await;
    let settled = || {
        let leads = [&b, &c].into_iter().filter(|node| role(node) == Role::StandbyLeader).count() == 1;
        let follows = ["b", "c"].into_iter().any(|leader| cluster.follows(leader, REMOTE) && cluster.follows("a", leader));
        leads && follows && role(&a) == Role::Replica
    };
    let took = cluster.until(WAIT_TIMEOUT, "b or c leads, and the others follow", settled).await;
    assert!(took < Duration::from_secs(30), "{took:?}");
    assert!(cluster.world.writable().is_empty());
    let view = view(&a).await;
    assert_eq!(view.status.last_lsn.0, 1000, "the published position is that of the shutdown checkpoint");
    assert_eq!(cluster.world.server("a").archived, 0);
}

/// With a WAL archive, the leader keeps the lock, and archives its shutdown checkpoint before it follows the remote cluster.
///
/// Must hold: case 91
#[tokio::test(start_paused = true)]
async fn conversion_with_archive_keeps_lock_and_archives_last_wal() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.three_nodes().await;
    cluster.world.change("a", |server| server.archives = true);
    configure(&a, &json!({"restore_command": "fetch %f %p", "host": "elsewhere"})).await;
    cluster.until(WAIT_TIMEOUT, "a is the standby leader", || role(&a) == Role::StandbyLeader && cluster.follows("a", REMOTE)).await;
    assert_eq!(cluster.world.server("a").archived, 1);
    assert_eq!(view(&b).await.leader_name().map(ToString::to_string).as_deref(), Some("a"));
    for _ in 0..60 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(role(&a) == Role::StandbyLeader && cluster.world.writable().is_empty());
        assert!(cluster.follows("b", "a"), "the members cascade from a");
    }

    configure(&a, &Value::Null).await;
    cluster.until(WAIT_TIMEOUT, "a is the primary again", || cluster.world.writable() == ["a"] && role(&a) == Role::Primary).await;
    assert_eq!(cluster.world.server("a").timeline, 2);
}

/// Must hold: SAF19
#[tokio::test(start_paused = true)]
async fn dead_standby_leader_is_replaced_without_promotion() {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.three_nodes().await;
    cluster.world.change("a", |server| server.archives = true);
    configure(&a, &json!({"host": "elsewhere"})).await;
    cluster.until(WAIT_TIMEOUT, "a is the standby leader", || role(&a) == Role::StandbyLeader).await;
    tokio::time::sleep(Duration::from_secs(11)).await;
    a.task.abort();
    cluster.world.change("a", |server| server.running = false);
    let replaced = || {
        let leaders: Vec<&str> =
            [("b", &b), ("c", &c)].into_iter().filter(|(_, node)| role(node) == Role::StandbyLeader).map(|(name, _)| name).collect();
        matches!(leaders.as_slice(), [leader] if cluster.follows(leader, REMOTE))
    };
    cluster.until(WAIT_TIMEOUT, "b or c is the standby leader", replaced).await;
    assert!(cluster.world.writable().is_empty());
}

/// The standby leader has lost its upstream, and has WAL that the candidate lacks.
///
/// Must hold: X31
#[tokio::test(start_paused = true)]
async fn standby_leader_hands_over_only_to_caught_up_candidate() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.three_nodes().await;
    cluster.world.change("a", |server| server.archives = true);
    configure(&a, &json!({"host": "elsewhere"})).await;
    cluster.until(WAIT_TIMEOUT, "a is the standby leader", || role(&a) == Role::StandbyLeader && cluster.follows("a", REMOTE)).await;
    cluster.world.change("a", |server| (server.lsn, server.disconnected) = (2000, true));
    request_switchover(&a, Some("b")).await;
    let refused = || {
        assert_eq!(role(&a), Role::StandbyLeader);
        a.handle.snapshot().journal.entries().any(|entry| entry.record.rule == Rule::RequestImpossible)
    };
    cluster.until(WAIT_TIMEOUT, "the switchover is refused", refused).await;

    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.world.change("b", |server| server.lsn = 2000);
    request_switchover(&a, Some("b")).await;
    cluster.until(WAIT_TIMEOUT, "b is the standby leader", || role(&b) == Role::StandbyLeader).await;
}
