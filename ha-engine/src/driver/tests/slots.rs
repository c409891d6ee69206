//! Permanent logical slots, from the configuration to a failover.

use std::time::Duration;

use dcs_core::Deadline;
use serde_json::json;

use super::{Cluster, Node, is_leader};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a cluster of three, and waits until the leader has created the logical slot `ls`.
async fn cluster_with_slot() -> (Cluster, [Node; 3]) {
    let cluster = Cluster::new();
    let nodes = cluster.three_nodes().await;
    let slots = json!({"ls": {"type": "logical", "database": "postgres", "plugin": "pgoutput"}});
    let document = json!({"ttl": 30, "loop_wait": 10, "retry_timeout": 10, "slots": slots});
    let document = document.as_object().cloned().expect("an object");
    nodes[0].handle.dcs().set_config(&document, None, Deadline::after(Duration::from_secs(5))).await.expect("written");
    cluster.until(WAIT_TIMEOUT, "the leader has the slot", || position(&cluster, "a").is_some()).await;
    (cluster, nodes)
}

fn position(cluster: &Cluster, name: &str) -> Option<u64> {
    cluster.world.server(name).logical_slots.get("ls").copied()
}

fn starts(cluster: &Cluster) -> [u32; 3] {
    ["a", "b", "c"].map(|name| cluster.world.server(name).starts)
}

/// Each replica needs one restart for the copy. Its slot then advances with the consumer.
///
/// Must hold: P14-6
#[tokio::test(start_paused = true)]
async fn logical_slot_is_copied_advanced_and_survives_failover() {
    let (cluster, [a, b, c]) = cluster_with_slot().await;
    let before = starts(&cluster);
    let copied = |name| cluster.world.server(name).running && position(&cluster, name).is_some();
    cluster.until(WAIT_TIMEOUT, "the replicas have the slot", || copied("b") && copied("c")).await;
    for name in ["a", "b", "c"] {
        assert!(cluster.world.server(name).forces_feedback, "{name} sends hot standby feedback");
    }
    for name in ["a", "b", "c"] {
        cluster.world.change(name, |server| server.lsn += 1000);
    }
    cluster.world.change("a", |server| server.logical_slots.insert("ls".to_owned(), server.lsn - 100));
    let consumed = position(&cluster, "a");
    cluster
        .until(WAIT_TIMEOUT, "the copies advance with the consumer", || ["b", "c"].map(|name| position(&cluster, name)) == [consumed; 2])
        .await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(starts(&cluster), [before[0], before[1] + 1, before[2] + 1]);

    a.task.abort();
    cluster.world.change("a", |server| server.running = false);
    cluster.until(WAIT_TIMEOUT, "another node leads", || is_leader(&b) || is_leader(&c)).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!(["b", "c"].map(|name| position(&cluster, name)), [consumed; 2]);
    assert_eq!(starts(&cluster)[1..], [before[1] + 1, before[2] + 1]);
}

/// An invalidated slot cannot be advanced. It is copied again immediately, and rarely after that.
///
/// Must hold: case 103
#[tokio::test(start_paused = true)]
async fn invalidated_slot_is_copied_again_with_backoff() {
    let (cluster, _nodes) = cluster_with_slot().await;
    let copied = |name| cluster.world.server(name).running && position(&cluster, name).is_some();
    cluster.until(WAIT_TIMEOUT, "the replicas have the slot", || copied("b") && copied("c")).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    let before = starts(&cluster);
    cluster.world.change("b", |server| {
        server.slots_are_broken = true;
        server.logical_slots.insert("ls".to_owned(), 1);
    });
    cluster
        .until(WAIT_TIMEOUT, "the slot is copied again", || {
            starts(&cluster)[1] > before[1] && position(&cluster, "b") == position(&cluster, "a")
        })
        .await;
    // The copy keeps falling behind the consumer, and still cannot be advanced.
    for _ in 0..360 {
        cluster.world.change("b", |server| server.logical_slots.insert("ls".to_owned(), 1));
        tokio::time::sleep(Duration::from_secs(10)).await;
    }
    let restarts = starts(&cluster)[1] - before[1];
    assert!((2..=14).contains(&restarts), "{restarts} restarts in an hour");
}

#[tokio::test(start_paused = true)]
async fn lost_slot_is_recreated_and_copied_with_one_restart() {
    let (cluster, _nodes) = cluster_with_slot().await;
    let copied = |name| cluster.world.server(name).running && position(&cluster, name).is_some();
    cluster.until(WAIT_TIMEOUT, "the replicas have the slot", || copied("b") && copied("c")).await;
    let before = starts(&cluster);
    // The store still lists the slot until the leader's next report, but there is nothing to copy yet.
    cluster.world.change("b", |server| server.logical_slots.clear());
    cluster.world.change("a", |server| server.logical_slots.clear());
    cluster.until(WAIT_TIMEOUT, "the leader has recreated the slot", || position(&cluster, "a").is_some()).await;
    cluster.until(WAIT_TIMEOUT, "b has the slot again", || copied("b")).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(starts(&cluster), [before[0], before[1] + 1, before[2]]);
}

#[tokio::test(start_paused = true)]
async fn logical_slots_advance_in_failsafe_mode_despite_late_cycles() {
    let (cluster, nodes) = cluster_with_slot().await;
    let mut document = nodes[0].handle.snapshot().settings.global.document.clone();
    document.extend([("failsafe_mode".to_owned(), json!(true)), ("loop_wait".to_owned(), json!(2))]);
    nodes[0].handle.dcs().set_config(&document, None, Deadline::after(Duration::from_secs(5))).await.expect("written");
    tokio::time::sleep(Duration::from_secs(60)).await;

    // Each request to the store now takes longer than `loop_wait`.
    nodes.iter().for_each(|node| node.plan.set_connection(dcs_core::fault::Connection::Silent));

    for _ in 0..3 {
        for name in ["a", "b", "c"] {
            cluster.world.change(name, |server| server.lsn += 1000);
        }
        cluster.world.change("a", |server| server.logical_slots.insert("ls".to_owned(), server.lsn - 100));
        cluster.until(WAIT_TIMEOUT, "the copies advance with the consumer", || position(&cluster, "b") == position(&cluster, "a")).await;
    }
}
