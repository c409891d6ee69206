//! Nodes that are deleted and recreated. The version of each new node restarts at zero.

use std::sync::Arc;

use dcs_core::{Deletion, Entry, Expect, KeyValueStore, LockAttempt, LockRenewal, Timing, Write};
use serde_json::json;
use store_servers::zookeeper::Options;

use crate::fault_proxy::{Fault, FaultProxy, Hold, op};
use crate::{LEADER, MEMBER, TIMING, acquire, can_run, direct, entry, existing, is_kept, long_deadline, renew, session, store, store_with};

const CONFIG: &str = "/service/demo/config";

#[tokio::test]
async fn only_one_concurrent_write_at_version_zero_succeeds() {
    if !can_run("only_one_concurrent_write_at_version_zero_succeeds") {
        return;
    }
    let servers = Options::default().start().await.expect("ZooKeeper starts");
    let (a, b) = (store(&servers), store(&servers));
    for round in 0..20 {
        let key = format!("{CONFIG}{round}");
        let Ok(Write::Applied(new)) = a.put(&key, b"new", Expect::Absent, long_deadline()).await else { panic!("it is new") };
        assert!(new.as_str().ends_with(".0"), "{new}");
        let (one, other) = tokio::join!(
            a.put(&key, b"a", Expect::Revision(&new), long_deadline()),
            b.put(&key, b"b", Expect::Revision(&new), long_deadline())
        );
        let won = [one, other].map(|write| write.expect("both are answered").is_applied());
        assert_eq!(won.iter().filter(|won| **won).count(), 1, "round {round}");
        assert_eq!(existing(&a, &key).await.value, if won[0] { b"a" } else { b"b" });
    }
}

#[tokio::test]
async fn old_revision_does_not_match_recreated_node() {
    if !can_run("old_revision_does_not_match_recreated_node") {
        return;
    }
    let servers = Options::default().start().await.expect("ZooKeeper starts");
    let a = store(&servers);
    let Ok(Write::Applied(old)) = a.put(CONFIG, b"old", Expect::Absent, long_deadline()).await else { panic!("it is new") };
    assert_eq!(a.delete(CONFIG, Expect::Revision(&old), long_deadline()).await.expect("deleted"), Deletion::Deleted(None));
    let Ok(Write::Applied(new)) = a.put(CONFIG, b"new", Expect::Absent, long_deadline()).await else { panic!("it is gone") };
    assert_ne!(old, new);
    assert_eq!(a.put(CONFIG, b"late", Expect::Revision(&old), long_deadline()).await.expect("answered"), Write::Refused);
    assert_eq!(a.delete(CONFIG, Expect::Revision(&old), long_deadline()).await.expect("answered"), Deletion::Refused);
    assert_eq!(existing(&a, CONFIG).await, Entry { key: CONFIG.to_owned(), value: b"new".to_vec(), revision: new, handle: None });
}

#[tokio::test]
async fn key_switches_between_ephemeral_and_persistent() {
    if !can_run("key_switches_between_ephemeral_and_persistent") {
        return;
    }
    let servers = Options::default().start().await.expect("ZooKeeper starts");
    let (a, b) = (store(&servers), store(&servers));
    let permanent = a.put(MEMBER, b"1", Expect::Any, long_deadline()).await.expect("written");
    let bound = a.put_bound(MEMBER, b"2", long_deadline()).await.expect("written");
    let stored = existing(&b, MEMBER).await;
    assert_eq!((stored.value.as_slice(), &stored.revision), (b"2".as_slice(), &bound));
    assert_eq!(stored.handle.map(|handle| handle.to_string()), Some(session(&a)));
    let taken = b.put_bound(MEMBER, b"3", long_deadline()).await.expect("written");
    assert_eq!(existing(&a, MEMBER).await.handle.map(|handle| handle.to_string()), Some(session(&b)));
    assert_ne!(bound, taken);
    assert!(b.put(MEMBER, b"4", Expect::Any, long_deadline()).await.expect("written").is_applied());
    assert_eq!(existing(&a, MEMBER).await.handle, None);
    assert_ne!(permanent, Write::Applied(existing(&a, MEMBER).await.revision));
}

#[tokio::test]
async fn restarted_process_takes_over_its_lock_atomically() {
    if !can_run("restarted_process_takes_over_its_lock_atomically") {
        return;
    }
    let servers = Options::default().start().await.expect("ZooKeeper starts");
    let (before, after) = (store(&servers), store(&servers));
    acquire(&before, "a").await;
    let seen = existing(&before, LEADER).await;
    let stale = Entry { revision: 7_u64.into(), ..seen.clone() };
    assert!(matches!(after.renew_lock(LEADER, "a", &stale, long_deadline()).await, Ok(LockRenewal::Moved(now)) if now == seen));
    let watching = direct(&servers).await;
    let (stat, watch) = watching.check_and_watch_stat(LEADER).await.expect("watched");
    assert!(stat.is_some());
    assert!(is_kept(&after.renew_lock(LEADER, "a", &seen, long_deadline()).await));
    // The node was never missing: the first watch event is the `set`, which is atomic with the delete and the create.
    assert_eq!(watch.changed().await.event_type, zookeeper_client::EventType::NodeDataChanged);
    let now = existing(&before, LEADER).await;
    assert_eq!(now.handle.map(|handle| handle.to_string()), Some(session(&after)));
    // The earlier process cannot regain the lock with its stale entry.
    assert!(matches!(before.renew_lock(LEADER, "a", &seen, long_deadline()).await, Ok(LockRenewal::Moved(_))));
}

/// Between the read and the transaction, the lock is freed and another member acquires it. Both nodes have version zero.
#[tokio::test]
async fn accidentally_replaced_lock_grants_no_lease() {
    if !can_run("accidentally_replaced_lock_grants_no_lease") {
        return;
    }
    let servers = Options::default().start().await.expect("ZooKeeper starts");
    let proxy = FaultProxy::start(servers.addresses()[0]).await;
    // Use a long timeout, because the transaction is delayed while the other clients act.
    let long_timeout = Timing { retry_timeout: TIMING.retry_timeout * 5, ..TIMING };
    let (before, after, b) = (store(&servers), store_with(&json!({"hosts": proxy.host()}), long_timeout), store(&servers));
    acquire(&before, "a").await;
    let seen = existing(&after, LEADER).await;
    let hold = Arc::new(Hold::default());
    proxy.inject(op::MULTI, Fault::Hold(Arc::clone(&hold)));
    let interfering = async {
        hold.arrived.notified().await;
        before.release_lock(LEADER, &seen, long_deadline()).await.expect("released");
        acquire(&b, "b").await;
        hold.released.notify_one();
    };
    let (renewal, ()) = tokio::join!(after.renew_lock(LEADER, "a", &seen, long_deadline()), interfering);
    let error = renewal.expect_err("it is not known to be ours");
    assert!(error.chain().contains("another member took the lock"), "{}", error.chain());
    // The other member learns that it has lost the lock. No member gets the lock while that member's lease may still be valid.
    let theirs = Entry { value: b"b".to_vec(), ..existing(&b, LEADER).await };
    assert!(matches!(b.renew_lock(LEADER, "b", &theirs, long_deadline()).await, Ok(LockRenewal::Lost)));
    let begun = tokio::time::Instant::now();
    let kept = store_servers::eventually("the lock is ours", TIMING.ttl * 4, || async {
        match renew(&after, "a").await {
            Ok(LockRenewal::Kept(_)) => Ok(begun.elapsed()),
            other => Err(format!("{other:?}")),
        }
    });
    assert!(kept.await >= TIMING.ttl / 2, "it was believed in while the other one might be");
}

#[tokio::test]
async fn restarted_process_releases_its_previous_lock() {
    if !can_run("restarted_process_releases_its_previous_lock") {
        return;
    }
    let servers = Options::default().start().await.expect("ZooKeeper starts");
    let (before, after, b) = (store(&servers), store(&servers), store(&servers));
    acquire(&before, "a").await;
    let held = existing(&after, LEADER).await;
    assert_eq!(after.release_lock(LEADER, &held, long_deadline()).await.expect("released"), Deletion::Deleted(None));
    assert_eq!(entry(&b, LEADER).await, None);
    assert_eq!(after.release_lock(LEADER, &held, long_deadline()).await.expect("answered"), Deletion::Absent);
    acquire(&b, "b").await;
    let theirs = existing(&b, LEADER).await;
    assert_eq!(after.release_lock(LEADER, &held, long_deadline()).await.expect("answered"), Deletion::Refused);
    assert_eq!(before.release_lock(LEADER, &held, long_deadline()).await.expect("answered"), Deletion::Refused);
    assert_eq!(existing(&b, LEADER).await, theirs);
}

/// The new owner's node has the same version that the release is conditional on.
#[tokio::test]
async fn racing_release_does_not_free_another_members_lock() {
    if !can_run("racing_release_does_not_free_another_members_lock") {
        return;
    }
    let servers = Options::default().start().await.expect("ZooKeeper starts");
    let proxy = FaultProxy::start(servers.addresses()[0]).await;
    // Use a long timeout, because the request is delayed while the other clients act.
    let long_timeout = Timing { retry_timeout: TIMING.retry_timeout * 5, ..TIMING };
    let (before, after) = (store(&servers), store_with(&json!({"hosts": proxy.host()}), long_timeout));
    let (b, c) = (store(&servers), store(&servers));
    acquire(&before, "a").await;
    let held = existing(&after, LEADER).await;
    let hold = Arc::new(Hold::default());
    for op in [op::MULTI, op::DELETE] {
        proxy.inject(op, Fault::Hold(Arc::clone(&hold)));
    }
    let interfering = async {
        hold.arrived.notified().await;
        before.release_lock(LEADER, &held, long_deadline()).await.expect("released");
        acquire(&b, "b").await;
        hold.released.notify_one();
    };
    let (release, ()) = tokio::join!(after.release_lock(LEADER, &held, long_deadline()), interfering);
    let error = release.expect_err("it was not ours any more");
    assert!(error.chain().contains("another member took the lock"), "{}", error.chain());
    // The lock stays unavailable until the abandoned session expires, so that no second leader overlaps with `b`.
    assert!(matches!(c.acquire_lock(LEADER, "c", long_deadline()).await, Ok(LockAttempt::Held(_))));
    let error = after.release_lock(LEADER, &existing(&c, LEADER).await, long_deadline()).await.expect_err("it is left to expire");
    assert!(error.chain().contains("expires with it"), "{}", error.chain());
    assert!(entry(&c, LEADER).await.is_some());
}

/// The delete is delivered after its session has expired and another member has created a node with the same version.
#[tokio::test]
async fn release_after_session_expiry_deletes_nothing() {
    if !can_run("release_after_session_expiry_deletes_nothing") {
        return;
    }
    let servers = Options::default().start().await.expect("ZooKeeper starts");
    let proxy = FaultProxy::start(servers.addresses()[0]).await;
    let (a, b) = (store_with(&json!({"hosts": proxy.host()}), TIMING), store(&servers));
    acquire(&a, "a").await;
    let held = existing(&a, LEADER).await;
    let hold = Arc::new(Hold::default());
    proxy.inject(op::DELETE, Fault::Hold(Arc::clone(&hold)));
    assert!(a.release_lock(LEADER, &held, long_deadline()).await.is_err());
    hold.arrived.notified().await;
    store_servers::eventually("b has the lock", TIMING.ttl * 4, || async {
        match b.acquire_lock(LEADER, "b", long_deadline()).await {
            Ok(LockAttempt::Won(_)) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    let theirs = existing(&b, LEADER).await;
    assert!(theirs.revision.as_str().ends_with(".0"), "{theirs:?}");
    hold.released.notify_one();
    let again = store_servers::eventually("it is answered", TIMING.ttl * 4, || async {
        a.release_lock(LEADER, &held, long_deadline()).await.map_err(|error| error.chain())
    });
    assert_eq!(again.await, Deletion::Refused);
    assert!(is_kept(&b.renew_lock(LEADER, "b", &theirs, long_deadline()).await));
    assert_eq!(existing(&b, LEADER).await, theirs);
}

#[tokio::test]
async fn persistent_lock_with_own_name_becomes_ephemeral() {
    if !can_run("persistent_lock_with_own_name_becomes_ephemeral") {
        return;
    }
    let servers = Options::default().start().await.expect("ZooKeeper starts");
    let (a, b) = (store(&servers), store(&servers));
    for release in [false, true] {
        b.put(LEADER, b"a", Expect::Any, long_deadline()).await.expect("written");
        let seen = existing(&a, LEADER).await;
        assert_eq!(seen.handle, None);
        if !release {
            assert!(is_kept(&a.renew_lock(LEADER, "a", &seen, long_deadline()).await));
            assert_eq!(existing(&b, LEADER).await.handle.map(|handle| handle.to_string()), Some(session(&a)));
        } else {
            assert_eq!(a.release_lock(LEADER, &seen, long_deadline()).await.expect("released"), Deletion::Deleted(None));
            assert_eq!(entry(&b, LEADER).await, None);
        }
    }
}

/// The transaction that takes over the lock from an earlier process is executed, but its response is lost.
#[tokio::test]
async fn unconfirmed_takeover_grants_no_lease_until_session_expires() {
    if !can_run("unconfirmed_takeover_grants_no_lease_until_session_expires") {
        return;
    }
    let servers = Options::default().start().await.expect("ZooKeeper starts");
    let proxy = FaultProxy::start(servers.addresses()[0]).await;
    let (before, after) = (store(&servers), store_with(&json!({"hosts": proxy.host()}), TIMING));
    acquire(&before, "a").await;
    let seen = existing(&after, LEADER).await;
    let first = session(&after);
    proxy.inject(op::MULTI, Fault::CutResponse);
    assert!(after.renew_lock(LEADER, "a", &seen, long_deadline()).await.is_err());
    assert_eq!(existing(&before, LEADER).await.handle.map(|handle| handle.to_string()), Some(first.clone()));
    assert!(renew(&after, "a").await.is_err());
    let kept =
        store_servers::eventually("the lock is ours", TIMING.ttl * 4, || async { renew(&after, "a").await.map_err(|error| error.chain()) });
    assert!(matches!(kept.await, LockRenewal::Kept(_)));
    assert_ne!(session(&after), first);
}

#[tokio::test]
async fn undelivered_takeover_is_retried() {
    if !can_run("undelivered_takeover_is_retried") {
        return;
    }
    let servers = Options::default().start().await.expect("ZooKeeper starts");
    let proxy = FaultProxy::start(servers.addresses()[0]).await;
    let (before, after) = (store(&servers), store_with(&json!({"hosts": proxy.host()}), TIMING));
    acquire(&before, "a").await;
    let seen = existing(&after, LEADER).await;
    proxy.inject(op::MULTI, Fault::Cut);
    assert!(after.renew_lock(LEADER, "a", &seen, long_deadline()).await.is_err());
    assert!(is_kept(&after.renew_lock(LEADER, "a", &seen, long_deadline()).await));
    assert_eq!(entry(&before, LEADER).await.and_then(|entry| entry.handle).map(|handle| handle.to_string()), Some(session(&after)));
}
