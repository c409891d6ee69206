//! Relaxed reads that the mirror serves without a request to etcd.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::adapter::KeyValueDcs;
use dcs_core::conformance::proxy::Proxy;
use dcs_core::keys::ClusterPath;
use dcs_core::model::{Lsn, MemberRecord, Revision};
use dcs_core::{BootClock, Clock, Consistency, Cursor, Dcs, Deadline, Entry, Expect, Interest, KeyValueStore, Timing, Wake, Write};
use dcs_etcd::Etcd;
use serde_json::json;

use crate::support::{Cluster, can_run};
use crate::{LEADER, MEMBER, PREFIX, WAIT_TIMEOUT, assert_acquires, existing, load, soon, store, store_with};
use store_servers::conformance::TIMING;
use store_servers::etcd::Options;
use store_servers::eventually;

/// Production timings, under which no lease refresh or mirror verification falls due during a test.
fn production_timing() -> Timing {
    Timing { ttl: Duration::from_secs(30), loop_wait: Duration::from_secs(10), ..TIMING }
}

/// Runs one agent cycle without the leader lock: read, refresh the lease, and wait.
async fn cycle(store: &Etcd) -> Vec<Entry> {
    let view = read(store).await;
    store.ensure_handle(soon()).await.expect("the lease lives");
    let deadline = Deadline::after(Duration::from_millis(100));
    store.wait_for_changes(PREFIX, view.1, deadline).await.expect("it never fails");
    view.0
}

async fn read(store: &Etcd) -> (Vec<Entry>, Cursor) {
    let snapshot = store.read(PREFIX, Consistency::Relaxed, soon()).await;
    let snapshot = snapshot.unwrap_or_else(|error| panic!("{}", error.chain()));
    (snapshot.entries, snapshot.cursor)
}

async fn write(store: &Etcd, key: &str, value: &str) -> Revision {
    match store.put(key, value.as_bytes(), Expect::Any, soon()).await {
        Ok(Write::Applied(revision)) => revision,
        other => panic!("{other:?}"),
    }
}

fn value(entries: &[Entry], key: &str) -> Option<String> {
    let entry = entries.iter().find(|entry| entry.key == key)?;
    Some(String::from_utf8_lossy(&entry.value).into_owned())
}

/// Runs cycles until the mirror serves reads.
async fn warm(store: &Etcd, cluster: &Cluster) {
    eventually("a view that costs nothing", WAIT_TIMEOUT, || async {
        cycle(store).await;
        let before = cluster.requests();
        read(store).await;
        if cluster.requests() == before { Ok(()) } else { Err("it was asked for".to_owned()) }
    })
    .await;
}

#[tokio::test]
async fn idle_member_reads_from_the_mirror() {
    if !can_run("idle_member_reads_from_the_mirror") {
        return;
    }
    let cluster = Cluster::start(&Options::default()).await;
    let (a, b) = (store_with(&cluster.section(json!({})), production_timing()), store(&cluster));
    assert_acquires(&b, "b").await;
    warm(&a, &cluster).await;
    let before = cluster.requests().expect("etcd counts them");
    for _ in 0..10 {
        assert_eq!(value(&cycle(&a).await, LEADER).as_deref(), Some("b"));
    }
    // The lease was just refreshed, so not even a keepalive is sent.
    assert_eq!(cluster.requests(), Some(before));
    // Another client's writes also become visible without a request.
    write(&b, MEMBER, "{}").await;
    eventually("the member", WAIT_TIMEOUT, || async { value(&read(&a).await.0, MEMBER).ok_or_else(|| "not there".to_owned()) }).await;
    b.delete(LEADER, Expect::Any, soon()).await.expect("it can be deleted");
    eventually("no leader", WAIT_TIMEOUT, || async {
        match value(&read(&a).await.0, LEADER) {
            None => Ok(()),
            Some(leader) => Err(leader),
        }
    })
    .await;
    assert_eq!(cluster.requests(), Some(before + 2), "the two writes of the other");
}

#[tokio::test]
async fn client_without_watch_or_lease_reads_from_etcd() {
    if !can_run("client_without_watch_or_lease_reads_from_etcd") {
        return;
    }
    let cluster = Cluster::start(&Options::default()).await;
    let (tool, observer) = (store(&cluster), store(&cluster));
    for reader in [&tool, &observer] {
        for _ in 0..3 {
            let before = cluster.requests().expect("etcd counts them");
            let (_, cursor) = read(reader).await;
            assert_eq!(cluster.requests(), Some(before + 1));
            if std::ptr::eq(reader, &raw const observer) {
                let deadline = Deadline::after(Duration::from_millis(100));
                observer.wait_for_changes(PREFIX, cursor, deadline).await.expect("it never fails");
            }
        }
    }
}

#[tokio::test]
async fn aged_mirror_is_verified_by_a_direct_read() {
    if !can_run("aged_mirror_is_verified_by_a_direct_read") {
        return;
    }
    let cluster = Cluster::start(&Options::default()).await;
    let a = store(&cluster);
    warm(&a, &cluster).await;
    let before = cluster.requests().expect("etcd counts them");
    let warmed = BootClock.now();
    eventually("a read", WAIT_TIMEOUT, || async {
        let age = BootClock.now().saturating_since(warmed);
        read(&a).await;
        match cluster.requests().expect("etcd counts them") - before {
            0 if age <= TIMING.loop_wait * 3 / 2 => Err("it was served from the mirror".to_owned()),
            1 => Ok(()),
            requests => panic!("{requests} requests after {age:?}"),
        }
    })
    .await;
}

#[tokio::test]
async fn failed_conditional_write_invalidates_the_mirror() {
    if !can_run("failed_conditional_write_invalidates_the_mirror") {
        return;
    }
    let cluster = Cluster::start(&Options::default()).await;
    let a = store_with(&cluster.section(json!({})), production_timing());
    let old = write(&a, LEADER, "a").await;
    write(&a, LEADER, "b").await;
    warm(&a, &cluster).await;
    let refused = a.put(LEADER, b"c", Expect::Revision(&old), soon()).await.expect("an answer");
    assert_eq!(refused, Write::Refused);
    let before = cluster.requests().expect("etcd counts them");
    assert_eq!(value(&read(&a).await.0, LEADER).as_deref(), Some("b"));
    assert_eq!(cluster.requests(), Some(before + 1));
    read(&a).await;
    assert_eq!(cluster.requests(), Some(before + 1), "and the one after that is served by the watch again");
}

#[tokio::test]
async fn reads_are_current_after_a_watch_gap() {
    if !can_run("reads_are_current_after_a_watch_gap") {
        return;
    }
    let cluster = Cluster::start(&Options::default()).await;
    let proxy = Proxy::start(cluster.addresses()[0]).await.expect("a port");
    let section = json!({"host": proxy.address().to_string(), "use_proxies": true});
    let a = store_with(section.as_object().expect("it is one"), TIMING);
    let b = store(&cluster);
    write(&b, LEADER, "0").await;
    warm(&a, &cluster).await;
    for round in 1..=3 {
        proxy.cut();
        proxy.break_connections();
        for number in 0..5 {
            write(&b, LEADER, &format!("{round}.{number}")).await;
        }
        let newest = existing(&b, LEADER).await;
        if round > 1 {
            // In later rounds, the missed events are compacted.
            let mut direct = cluster.direct().await;
            let revision = newest.revision.as_str().parse().expect("a number");
            direct.compact(revision, None).await.expect("it can be compacted");
        }
        proxy.heal();
        eventually("a view", WAIT_TIMEOUT, || async { load(&a).await.map(drop).map_err(|error| error.chain()) }).await;
        assert_eq!(value(&read(&a).await.0, LEADER), Some(format!("{round}.4")));
        warm(&a, &cluster).await;
        assert_eq!(value(&read(&a).await.0, LEADER), Some(format!("{round}.4")));
    }
}

#[tokio::test]
async fn mirror_of_a_frozen_server_is_abandoned() {
    if !can_run("mirror_of_a_frozen_server_is_abandoned") {
        return;
    }
    let cluster = Cluster::start(&Options { servers: 3, ..Options::default() }).await;
    let (a, b) = (store(&cluster), store(&cluster));
    write(&b, LEADER, "0").await;
    warm(&a, &cluster).await;
    for round in 1..=3 {
        let in_use = a.server().and_then(|server| cluster.hosts().iter().position(|host| *host == server)).expect("it is known");
        cluster.freeze(in_use).await;
        // A client connected to another server writes the key.
        let others: Vec<_> = cluster.hosts().into_iter().enumerate().filter(|(index, _)| *index != in_use).map(|(_, host)| host).collect();
        let other = store_with(json!({"hosts": others, "use_proxies": true}).as_object().expect("it is one"), TIMING);
        let text = round.to_string();
        // The remaining servers may have to elect a leader first.
        eventually("a write", WAIT_TIMEOUT, || async {
            other.put(LEADER, text.as_bytes(), Expect::Any, soon()).await.map(drop).map_err(|error| error.chain())
        })
        .await;
        eventually("the new value", WAIT_TIMEOUT, || async {
            let shown = value(&cycle(&a).await, LEADER);
            if shown == Some(round.to_string()) { Ok(()) } else { Err(format!("{shown:?}")) }
        })
        .await;
        cluster.thaw(in_use);
        cluster.serves(in_use).await;
        assert_eq!(value(&read(&a).await.0, LEADER), Some(round.to_string()), "it does not go back");
    }
}

#[tokio::test]
async fn member_state_wakes_watchers_but_lsn_does_not() {
    if !can_run("member_state_wakes_watchers_but_lsn_does_not") {
        return;
    }
    let cluster = Cluster::start(&Options::default()).await;
    let agent = |name: &str| {
        let store = Arc::new(store_with(&cluster.section(json!({})), production_timing()));
        KeyValueDcs::new(store, Arc::new(BootClock), ClusterPath::new(None, "demo"), name.into(), production_timing())
    };
    let (a, b) = (agent("a"), agent("b"));
    let publish = async |state: &str, lsn: u64| {
        let record = MemberRecord { state: Some(state.to_owned()), xlog_location: Some(Lsn(lsn)), ..MemberRecord::default() };
        a.touch_member(&record, soon()).await.unwrap_or_else(|error| panic!("{}", error.chain()));
    };
    publish("running", 1).await;
    let own = MemberRecord { state: Some("running".to_owned()), ..MemberRecord::default() };
    b.touch_member(&own, soon()).await.expect("it is written");
    let waits = async |timeout: Duration| b.wait(Interest::LEADER, timeout).await;
    eventually("a view that costs nothing", WAIT_TIMEOUT, || async {
        b.load(soon()).await.map_err(|error| error.chain())?;
        waits(Duration::from_millis(100)).await;
        let before = cluster.requests();
        b.load(soon()).await.map_err(|error| error.chain())?;
        if cluster.requests() == before { Ok(()) } else { Err("it was asked for".to_owned()) }
    })
    .await;

    let before = cluster.requests().expect("etcd counts them");
    for lsn in 2..=4 {
        let (wake, ()) = tokio::join!(waits(Duration::from_millis(300)), publish("running", lsn));
        assert_eq!(wake, Wake::TimedOut, "a position is no news");
    }
    assert_eq!(cluster.requests(), Some(before + 3), "the three that were written");
    let (wake, ()) = tokio::join!(waits(WAIT_TIMEOUT), publish("stopping", 4));
    assert_eq!(wake, Wake::Changed);
    assert_eq!(cluster.requests(), Some(before + 4));
}
