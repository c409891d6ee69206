//! The consistency mode of reads, and the detection of stale responses.

use dcs_consul::Consul;
use dcs_core::{Consistency, Expect, KeyValueStore, LockRenewal};
use serde_json::{Value, json};
use store_servers::consul::Options;
use store_servers::eventually;

use crate::support::can_run;
use crate::support::fault_proxy::FaultProxy;
use crate::{LEADER, MEMBER, PREFIX, TIMING, WAIT_TIMEOUT, assert_acquires, existing, soon, store, store_with};

fn proxied(proxy: &FaultProxy, mut options: Value) -> Consul {
    options["host"] = proxy.address().to_string().into();
    store_with(options.as_object().expect("it is one"), TIMING)
}

async fn read_count(store: &Consul, consistency: Consistency) -> usize {
    store.read(PREFIX, consistency, soon()).await.unwrap_or_else(|error| panic!("{}", error.chain())).entries.len()
}

#[tokio::test]
async fn only_relaxed_reads_use_the_configured_consistency() {
    if !can_run("only_relaxed_reads_use_the_configured_consistency") {
        return;
    }
    let servers = Options::default().start().await.expect("Consul starts");
    store(&servers).put("/service/demo/config", b"{}", Expect::Any, soon()).await.expect("Consul answers");
    let proxy = FaultProxy::before(servers.plan(0).address).await;
    for (mode, query) in [("default", "?recurse"), ("consistent", "?recurse&consistent"), ("stale", "?recurse&stale")] {
        let a = proxied(&proxy, json!({"consistency": mode}));
        // The first read is always consistent, because the client's earlier writes are unknown.
        proxy.plan(None);
        assert_eq!(read_count(&a, Consistency::Relaxed).await, 1);
        assert_eq!(proxy.seen(), ["GET /v1/kv/service/demo/?recurse&consistent"]);
        proxy.plan(None);
        assert_eq!(read_count(&a, Consistency::Relaxed).await, 1);
        assert_eq!(proxy.seen(), [format!("GET /v1/kv/service/demo/{query}")]);
        proxy.plan(None);
        assert_eq!(read_count(&a, Consistency::Linearizable).await, 1);
        assert_eq!(existing(&a, "/service/demo/config").await.value, b"{}");
        assert_eq!(proxy.seen(), ["GET /v1/kv/service/demo/?recurse&consistent", "GET /v1/kv/service/demo/config?consistent"]);
    }
    let a = proxied(&proxy, json!({"dc": "dc1"}));
    proxy.plan(None);
    read_count(&a, Consistency::Relaxed).await;
    assert_acquires(&a, "a").await;
    assert_eq!(proxy.seen(), ["GET /v1/kv/service/demo/?recurse&consistent&dc=dc1", "PUT /v1/session/create?dc=dc1", "PUT /v1/txn?dc=dc1"]);
    let elsewhere = proxied(&proxy, json!({"dc": "mars"}));
    let error = elsewhere.read(PREFIX, Consistency::Relaxed, soon()).await.expect_err("there is none");
    assert_eq!(error.kind, dcs_core::ErrorKind::Misconfigured);
    assert!(error.chain().contains("No path to datacenter"), "{}", error.chain());
}

#[tokio::test]
async fn stale_reads_always_include_own_writes() {
    if !can_run("stale_reads_always_include_own_writes") {
        return;
    }
    let servers = Options::three().start().await.expect("Consul starts");
    // Two of the three servers are followers, whichever one is the leader.
    for index in 0..3 {
        let address = servers.plan(index).address.to_string();
        let a = store_with(json!({"host": address, "consistency": "stale"}).as_object().expect("it is one"), TIMING);
        read_count(&a, Consistency::Relaxed).await;
        for number in 0..100_u64 {
            let text = number.to_string();
            // Retry each request, because a busy machine can trigger a new Raft election.
            eventually("it is written", WAIT_TIMEOUT, || async {
                let write = a.put("/service/demo/status", text.as_bytes(), Expect::Any, soon()).await;
                write.map_err(|error| error.chain())
            })
            .await;
            let snapshot = eventually("it is read", WAIT_TIMEOUT, || async {
                a.read(PREFIX, Consistency::Relaxed, soon()).await.map_err(|error| error.chain())
            });
            let entries = snapshot.await.entries;
            assert_eq!(entries.iter().map(|entry| entry.value.as_slice()).collect::<Vec<_>>(), [text.as_bytes()]);
            eventually("it is deleted", WAIT_TIMEOUT, || async {
                a.delete("/service/demo/status", Expect::Any, soon()).await.map_err(|error| error.chain())
            })
            .await;
            let snapshot = eventually("it is read", WAIT_TIMEOUT, || async {
                a.read(PREFIX, Consistency::Relaxed, soon()).await.map_err(|error| error.chain())
            });
            assert_eq!(snapshot.await.entries, [], "a deletion is a write, too");
        }
    }
}

/// Counts the requests of an idle member. Patroni sends one more blocking query as a follower, and does not confirm the
/// key as a leader.
#[tokio::test]
async fn idle_leader_sends_three_requests_and_follower_two() {
    if !can_run("idle_leader_sends_three_requests_and_follower_two") {
        return;
    }
    let servers = Options::default().start().await.expect("Consul starts");
    let proxy = FaultProxy::before(servers.plan(0).address).await;
    let a = proxied(&proxy, json!({}));
    assert_acquires(&a, "a").await;
    a.put_bound(MEMBER, b"{}", soon()).await.expect("it can be written");
    let mut seen = existing(&a, LEADER).await;
    for cycle in 0..4 {
        proxy.plan(None);
        let snapshot = a.read(PREFIX, Consistency::Relaxed, soon()).await.expect("Consul answers");
        seen = snapshot.entries.into_iter().find(|entry| entry.key == LEADER).unwrap_or(seen);
        let renewal = a.renew_lock(LEADER, "a", &seen, soon()).await.unwrap_or_else(|error| panic!("{}", error.chain()));
        assert!(matches!(renewal, LockRenewal::Kept(_)), "{renewal:?}");
        a.ensure_handle(soon()).await.expect("it was refreshed just now");
        a.wait_for_changes(PREFIX, snapshot.cursor, dcs_core::Deadline::after(TIMING.loop_wait)).await.expect("nothing is broken");
        let requests: Vec<_> = proxy.seen().iter().map(|line| line.split(['?']).next().unwrap_or_default().to_owned()).collect();
        let renew = format!("PUT /v1/session/renew/{}", seen.handle.as_ref().expect("it is bound").as_str());
        assert_eq!(requests, ["GET /v1/kv/service/demo/", renew.as_str(), "PUT /v1/txn"]);
        assert_eq!(proxy.polls().len(), usize::from(cycle == 0), "one long poll serves all cycles");
    }

    // A follower skips the transaction that confirms the lock.
    for _ in 0..2 {
        proxy.plan(None);
        let cursor = a.read(PREFIX, Consistency::Relaxed, soon()).await.expect("Consul answers").cursor;
        a.ensure_handle(soon()).await.expect("Consul answers");
        a.wait_for_changes(PREFIX, cursor, dcs_core::Deadline::after(TIMING.loop_wait)).await.expect("nothing is broken");
        assert_eq!((proxy.seen().len(), proxy.polls().len()), (2, 0), "{:?}", proxy.seen());
    }
}
