//! The watch behind [`KeyValueStore::wait_for_changes`].

use std::time::Duration;

use dcs_core::conformance::proxy::Proxy;
use dcs_core::{ChangeKind, Changes, Consistency, Cursor, Deadline, Expect, KeyValueStore};
use dcs_etcd::Etcd;
use etcd_client::Client;
use serde_json::json;

use crate::support::{Cluster, can_run};
use crate::{LEADER, MEMBER, PREFIX, WAIT_TIMEOUT, assert_acquires, soon, store, store_with};
use store_servers::conformance::TIMING;
use store_servers::etcd::Options;

async fn position(store: &Etcd) -> Cursor {
    store.read(PREFIX, Consistency::Relaxed, soon()).await.unwrap_or_else(|error| panic!("{}", error.chain())).cursor
}

async fn wait(store: &Etcd, after: Cursor, timeout: Duration) -> Changes {
    store.wait_for_changes(PREFIX, after, Deadline::after(timeout)).await.expect("it never fails")
}

fn named(changes: &Changes) -> Vec<(&str, ChangeKind)> {
    changes.keys.iter().map(|change| (change.key.as_str(), change.kind)).collect()
}

async fn proxied_store(cluster: &Cluster) -> (Etcd, Proxy) {
    let proxy = Proxy::start(cluster.addresses()[0]).await.expect("a port");
    let section = json!({"host": proxy.address().to_string(), "use_proxies": true});
    (store_with(section.as_object().expect("it is one"), TIMING), proxy)
}

#[tokio::test]
async fn watch_reports_key_and_revision_of_each_write() {
    if !can_run("watch_reports_key_and_revision_of_each_write") {
        return;
    }
    let cluster = Cluster::start(&Options::default()).await;
    let (a, b) = (store(&cluster), store(&cluster));
    let after = position(&a).await;
    assert_acquires(&b, "b").await;
    let changes = wait(&a, after, WAIT_TIMEOUT).await;
    assert_eq!(named(&changes), [(LEADER, ChangeKind::Created)]);

    let written = b.put(LEADER, b"c", Expect::Any, soon()).await.expect("it can be written");
    let changes = wait(&a, changes.cursor, WAIT_TIMEOUT).await;
    assert_eq!(named(&changes), [(LEADER, ChangeKind::Changed)]);
    let dcs_core::Write::Applied(revision) = written else { panic!("{written:?}") };
    assert_eq!(changes.keys[0].revision, Some(revision));

    let deleted = b.delete(LEADER, Expect::Any, soon()).await.expect("it can be deleted");
    let changes = wait(&a, changes.cursor, WAIT_TIMEOUT).await;
    assert_eq!(named(&changes), [(LEADER, ChangeKind::Deleted)]);
    assert_eq!(deleted, dcs_core::Deletion::Deleted(changes.keys[0].revision.clone()));

    let nothing = wait(&a, changes.cursor, Duration::from_millis(300)).await;
    assert_eq!(nothing, Changes { cursor: nothing.cursor, ..Changes::default() });
}

#[tokio::test]
async fn lease_revocation_reports_every_attached_key() {
    if !can_run("lease_revocation_reports_every_attached_key") {
        return;
    }
    let cluster = Cluster::start(&Options::default()).await;
    let (a, b) = (store(&cluster), store(&cluster));
    assert_acquires(&b, "b").await;
    b.put_bound(MEMBER, b"{}", soon()).await.expect("it can be written");
    let handle = b.handle().expect("it has one");
    let after = position(&a).await;
    let id = handle.id.as_str().parse().expect("a number");
    cluster.direct().await.lease_client().revoke(id).await.expect("it can be revoked");
    // Both keys are deleted at one revision, so a waiter must see both deletions together.
    let changes = wait(&a, after, WAIT_TIMEOUT).await;
    let mut names = named(&changes);
    names.sort_unstable_by_key(|(key, _)| key.len());
    assert_eq!(names, [(LEADER, ChangeKind::Deleted), (MEMBER, ChangeKind::Deleted)]);
}

#[tokio::test]
async fn interrupted_watch_replays_missed_events() {
    if !can_run("interrupted_watch_replays_missed_events") {
        return;
    }
    let cluster = Cluster::start(&Options::default()).await;
    let (a, proxy) = proxied_store(&cluster).await;
    let b = store(&cluster);
    let after = position(&a).await;
    assert_eq!(named(&wait(&a, after, Duration::from_millis(300)).await), []);
    proxy.cut();
    assert_acquires(&b, "b").await;
    proxy.heal();
    let changes = wait(&a, after, WAIT_TIMEOUT).await;
    assert_eq!((named(&changes), changes.unnamed), (vec![(LEADER, ChangeKind::Created)], false));
}

async fn compact(direct: &mut Client, store: &Etcd) {
    for number in 0..10 {
        store.put(LEADER, format!("{number}").as_bytes(), Expect::Any, soon()).await.expect("it can be written");
    }
    let now = direct.get(LEADER, None).await.expect("etcd answers").header().expect("a header").revision();
    direct.compact(now, None).await.expect("it can be compacted");
}

#[tokio::test]
async fn compaction_during_watch_outage_still_wakes_waiters() {
    if !can_run("compaction_during_watch_outage_still_wakes_waiters") {
        return;
    }
    let cluster = Cluster::start(&Options::default()).await;
    let mut direct = cluster.direct().await;
    let b = store(&cluster);
    b.put(LEADER, b"b", Expect::Any, soon()).await.expect("it can be written");

    // Case 1: a running watch is interrupted.
    let (a, proxy) = proxied_store(&cluster).await;
    let after = position(&a).await;
    assert_eq!(named(&wait(&a, after, Duration::from_millis(300)).await), []);
    // Events that have not been delivered yet are lost with the connection.
    proxy.cut();
    proxy.break_connections();
    compact(&mut direct, &b).await;
    proxy.heal();
    let changes = wait(&a, after, WAIT_TIMEOUT).await;
    assert!(changes.unnamed, "{changes:?}");
    assert!(changes.cursor > after);
    a.read(PREFIX, Consistency::Relaxed, soon()).await.expect("it can be read");
    assert_eq!(a.rollbacks(), 0, "a compaction is no rollback");
    // The watch continues from the new cursor.
    let next = wait(&a, changes.cursor, Duration::from_millis(300)).await;
    b.put(MEMBER, b"{}", Expect::Any, soon()).await.expect("it can be written");
    let changes = wait(&a, next.cursor, WAIT_TIMEOUT).await;
    assert!(named(&changes).contains(&(MEMBER, ChangeKind::Created)), "{changes:?}");

    // Case 2: the watch starts after the compaction.
    let (late, _proxy) = proxied_store(&cluster).await;
    let changes = wait(&late, after, WAIT_TIMEOUT).await;
    assert!(changes.unnamed, "{changes:?}");
}

#[tokio::test]
async fn repeated_waits_send_no_requests() {
    if !can_run("repeated_waits_send_no_requests") {
        return;
    }
    let cluster = Cluster::start(&Options::default()).await;
    let a = store(&cluster);
    let mut after = position(&a).await;
    after = wait(&a, after, Duration::from_millis(300)).await.cursor;
    let before = cluster.requests();
    for _ in 0..20 {
        // Cancel the wait, as the agent does when another event wakes its loop.
        let cut_short = tokio::time::timeout(Duration::from_millis(5), wait(&a, after, Duration::from_secs(5))).await;
        assert!(cut_short.is_err());
        after = wait(&a, after, Duration::from_millis(5)).await.cursor;
    }
    assert_eq!(cluster.requests(), before);
    assert_eq!(cluster.watches(), Some(1));
}
