//! WAL receivers outside the cluster that use a member's name.

use std::time::Duration;

use dcs_core::model::Lsn;
use serde_json::json;

use super::Node;
use super::synchronous::{configure, synchronous_cluster, until_sync_key};
use crate::decide::journal::Rule;
use crate::types::server::ReplicationConnection;
use crate::types::sync_names::PLACEHOLDER;

const SECOND: Duration = Duration::from_secs(1);

fn reasons(leader: &Node) -> Vec<String> {
    let snapshot = leader.handle.snapshot();
    snapshot.journal.entries().filter(|entry| entry.record.rule == Rule::SyncRefused).map(|entry| entry.record.what.clone()).collect()
}

/// Must hold: X33
#[tokio::test(start_paused = true)]
async fn name_is_left_out_of_sync_key_while_two_connections_use_it() {
    for (mode, without, with) in [(json!(true), "a/0/c", "a/0/c"), (json!("quorum"), "a/0/c", "a/1/bc")] {
        let (cluster, [a, _b, _c]) = synchronous_cluster(mode).await;
        cluster.world.change("a", |server| server.outside_receivers.push("B".to_owned()));
        until_sync_key(&cluster, &a, SECOND * 2, without).await;
        assert_eq!(reasons(&a), ["b cannot be a synchronous standby: several replication connections use this name"]);
        cluster.world.change("a", |server| server.outside_receivers.clear());
        until_sync_key(&cluster, &a, SECOND * 12, with).await;
    }
}

/// Must hold: X33
#[tokio::test(start_paused = true)]
async fn foreign_receiver_is_detected_by_slot_or_position() {
    for (slot, reason) in [(Some("other"), "replication slot"), (None, "WAL that the member does not have"), (Some("b"), "does not have")] {
        let (cluster, [a, _b, _c]) = synchronous_cluster(json!(true)).await;
        configure(&a, json!({"synchronous_mode": true, "synchronous_mode_strict": true})).await;
        for name in ["b", "c"] {
            cluster.world.change(name, |server| server.disconnected = true);
        }
        cluster.world.change("a", |server| {
            let (application_name, slot) = ("b".to_owned(), slot.map(str::to_owned));
            server.connections = vec![ReplicationConnection { pid: 7, application_name, address: None, slot, flushed: Some(Lsn(2000)) }];
            (server.lsn, server.outside_receivers) = (2000, vec!["b".to_owned()]);
        });
        until_sync_key(&cluster, &a, SECOND * 21, "a/0/").await;
        cluster.until(SECOND, "commits wait for the placeholder", || cluster.world.server("a").synchronous_names == PLACEHOLDER).await;
        assert!(reasons(&a).iter().all(|why| why.contains(reason)) && !reasons(&a).is_empty(), "{:?}", reasons(&a));
    }
}
