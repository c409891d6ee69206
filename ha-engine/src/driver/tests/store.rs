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
    /// Writes a key of the cluster by hand, or deletes it.
    pub(super) async fn store_key(&self, name: &str, value: Option<&[u8]>) {
        let (hand, key) = (self.store.client(settings("hand").settings().global.timing()), format!("/service/demo/{name}"));
        match value {
            Some(value) => drop(hand.put(&key, value, Expect::Any, soon()).await.expect("written")),
            None => drop(hand.delete(&key, Expect::Any, soon()).await.expect("deleted")),
        }
    }
}

/// The lock was taken away by hand, and the store goes away while the server stops.
#[tokio::test(start_paused = true)]
async fn hard_case_4_a_demoted_primary_that_loses_the_store_starts_as_a_standby_of_nobody() {
    for may_be_rewound in [false, true] {
        let cluster = Cluster::new();
        let [a, _b, _c] = cluster.of_three().await;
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
        cluster.until(SECOND * 30, "a runs as a standby of nobody", started).await;
    }
}

#[tokio::test(start_paused = true)]
async fn hard_case_11_when_all_keys_vanish_the_leader_writes_them_again_and_stays() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.of_three().await;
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

#[tokio::test(start_paused = true)]
async fn hard_case_12_settings_stay_in_force_when_their_key_vanishes_or_is_damaged_and_come_back() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.of_three().await;
    let document = json!({"ttl": 40, "loop_wait": 10, "retry_timeout": 10, "maximum_lag_on_failover": 77});
    let document = document.as_object().cloned().expect("an object");
    a.handle.dcs().set_config(&document, None, soon()).await.expect("written");
    let applied = |name: &str| cluster.world.server(name).applied.last().copied();
    cluster.until(SECOND * 30, "settings in use", || ["a", "b", "c"].iter().all(|name| applied(name) == Some(77))).await;
    for damage in [None, Some(&b"{\"ttl\": 20"[..]), Some(b"[]")] {
        cluster.store_key("config", damage).await;
        tokio::time::sleep(SECOND * 25).await;
        let config = a.handle.dcs().load(soon()).await.expect("loaded").config.and_then(|config| config.data);
        assert_eq!(config.as_ref(), Some(&document), "after {damage:?}");
        assert!(is_leader(&a) && ["a", "b", "c"].iter().all(|name| applied(name) == Some(77)), "after {damage:?}");
    }
}
