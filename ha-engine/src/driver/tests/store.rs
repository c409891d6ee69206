//! Keys that vanish or are edited manually, and a store that fails at the worst moment.

use std::time::Duration;

use dcs_core::fault::Connection;
use dcs_core::model::{HistoryLine, Lsn, Timeline};
use dcs_core::{Deadline, Expect, KeyValueStore};
use serde_json::json;

use super::{Cluster, is_leader, settings};
use crate::types::server::DivergenceFacts;

const SECOND: Duration = Duration::from_secs(1);

fn soon() -> Deadline {
    Deadline::after(SECOND * 5)
}

impl Cluster {
    /// Writes or deletes a key of the cluster directly, as an operator would.
    pub(super) async fn store_key(&self, name: &str, value: Option<&[u8]>) {
        let (client, key) = (self.store.client(settings("hand").settings().global.timing()), format!("/service/demo/{name}"));
        match value {
            Some(value) => drop(client.put(&key, value, Expect::Any, soon()).await.expect("written")),
            None => drop(client.delete(&key, Expect::Any, soon()).await.expect("deleted")),
        }
    }
}

/// An operator reassigns the lock, and the store becomes unreachable while the server stops.
///
/// Must hold: case 4
#[tokio::test(start_paused = true)]
async fn demoted_primary_without_store_starts_without_upstream() {
    for may_be_rewound in [false, true] {
        let cluster = Cluster::new();
        let [a, _b, _c] = cluster.three_nodes().await;
        let line = HistoryLine { timeline: 1, lsn: Lsn(900), reason: String::new(), timestamp: None, new_leader: None };
        let facts = DivergenceFacts {
            local_timeline: Timeline(1),
            local_lsn: Lsn(1000),
            local_in_recovery: false,
            checkpoint_end: None,
            leader_timeline: Timeline(2),
            leader_history: Some(vec![line]),
            namesake: None,
        };
        cluster.world.change("a", |server| server.divergence = may_be_rewound.then_some(facts));
        cluster.store_key("leader", Some(b"somebody")).await;
        a.handle.wake();
        cluster.until(SECOND * 11, "a is being stopped", || cluster.world.server("a").stopping).await;
        a.plan.set_connection(Connection::Silent);
        let started = || {
            let server = cluster.world.server("a");
            server.running && !server.stopping && !server.primary && server.following.is_none()
        };
        cluster.until(SECOND * 30, "a runs as a standby without an upstream", started).await;
    }
}

/// Must hold: case 11
#[tokio::test(start_paused = true)]
async fn leader_recreates_deleted_keys_and_stays_primary() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.three_nodes().await;
    let view = async || b.handle.dcs().load(soon()).await.expect("loaded");
    let before = view().await;
    a.handle.dcs().delete_cluster(soon()).await.expect("deleted");
    for _ in 0..60 {
        tokio::time::sleep(SECOND).await;
        assert_eq!(cluster.world.writable(), ["a"]);
    }
    let after = view().await;
    assert!(is_leader(&a) && after.leader_name() == before.leader_name());
    assert_eq!((after.initialize, after.members.len()), (before.initialize, 3));
    assert_eq!(after.config.and_then(|config| config.data), before.config.and_then(|config| config.data));
    assert_eq!(cluster.world.server("a").timeline, 1);
}

/// The settings stay in force in the meantime.
///
/// Must hold: case 12
#[tokio::test(start_paused = true)]
async fn deleted_or_damaged_config_key_is_restored() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.three_nodes().await;
    let document = json!({"ttl": 40, "loop_wait": 10, "retry_timeout": 10, "maximum_lag_on_failover": 77});
    let document = document.as_object().cloned().expect("an object");
    a.handle.dcs().set_config(&document, None, soon()).await.expect("written");
    let applied = |name: &str| cluster.world.server(name).applied.last().copied();
    cluster.until(SECOND * 30, "the settings are applied", || ["a", "b", "c"].iter().all(|name| applied(name) == Some(77))).await;
    for damage in [None, Some(&b"{\"ttl\": 20"[..]), Some(b"[]")] {
        cluster.store_key("config", damage).await;
        tokio::time::sleep(SECOND * 25).await;
        let config = a.handle.dcs().load(soon()).await.expect("loaded").config.and_then(|config| config.data);
        assert_eq!(config.as_ref(), Some(&document), "after {damage:?}");
        assert!(is_leader(&a) && ["a", "b", "c"].iter().all(|name| applied(name) == Some(77)), "after {damage:?}");
    }
}
