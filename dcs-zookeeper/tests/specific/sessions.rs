//! Sessions: failover between servers, shortened timeouts, expiry and ttl changes.

use std::time::Duration;

use dcs_core::{BootClock, Clock, Deadline, Entry, ErrorKind, KeyValueStore, LeaderLease, LockRenewal, Timing};
use serde_json::json;
use store_servers::eventually;
use store_servers::zookeeper::Options;

use crate::fault_proxy::{Fault, FaultProxy, op};
use crate::{
    EXPIRY_MARGIN, LEADER, MEMBER, PREFIX, TIMING, acquire, can_run, direct, entry, existing, is_kept, load, long_deadline, renew, session,
    store, store_with,
};

#[tokio::test]
async fn creating_a_store_sends_no_request() {
    let proxy = FaultProxy::start("127.0.0.1:9".parse().expect("an address")).await;
    let store = store_with(&json!({"hosts": proxy.host()}), TIMING);
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(store.handle().is_none() && store.server().is_none());
    assert_eq!(proxy.requests(), Vec::<i32>::new());
}

#[tokio::test]
async fn session_and_lock_survive_server_failover() {
    if !can_run("session_and_lock_survive_server_failover") {
        return;
    }
    let servers = Options::three().start().await.expect("ZooKeeper starts");
    let (a, b) = (store(&servers), store(&servers));
    acquire(&a, "a").await;
    a.put_bound(MEMBER, b"{}", long_deadline()).await.expect("written");
    let (before, lock) = (session(&a), existing(&b, LEADER).await);
    let used = a.server().expect("a server is in use");
    let index = servers.hosts().iter().position(|host| *host == used).expect("it is one of them");
    servers.kill(index);
    let deadline = Deadline::after(TIMING.retry_timeout * 2);
    let renewal = eventually("the lock is renewed elsewhere", TIMING.retry_timeout * 2, || async {
        a.renew_lock(LEADER, "a", &lock, deadline).await.map_err(|error| error.chain())
    });
    assert!(matches!(renewal.await, LockRenewal::Kept(held) if held.written.is_none()));
    assert_ne!(a.server(), Some(used));
    assert_eq!((session(&a), existing(&b, LEADER).await), (before, lock));
    assert!(entry(&b, MEMBER).await.is_some());
}

#[tokio::test]
async fn client_leaves_frozen_server_within_one_call() {
    if !can_run("client_leaves_frozen_server_within_one_call") {
        return;
    }
    let servers = Options::three().start().await.expect("ZooKeeper starts");
    // Freeze a follower. Freezing ZooKeeper's leader would block all requests until a new leader is elected.
    let follower = (0..3)
        .find(|index| {
            store_servers::zookeeper::word(servers.addresses()[*index], "srvr").is_ok_and(|output| output.contains("Mode: follower"))
        })
        .expect("two of them follow");
    let hosts = servers.hosts();
    let a = store_with(&json!({"hosts": hosts[follower]}), TIMING);
    load(&a).await.expect("it serves");
    drop(a);
    let a = store(&servers);
    let mut tries = 0;
    while a.server().as_ref() != Some(&hosts[follower]) {
        // The first server is random. An idle cycle closes the connection, and the next connection goes to another server.
        tries += 1;
        assert!(tries < 30, "it never uses {}", hosts[follower]);
        tokio::time::sleep(TIMING.loop_wait * 3 / 2).await;
        load(&a).await.expect("it serves");
    }
    acquire(&a, "a").await;
    let before = session(&a);
    servers.freeze(follower).await;
    assert!(load(&a).await.is_ok(), "one call reaches the next server");
    assert!(is_kept(&renew(&a, "a").await));
    assert_eq!(session(&a), before);
    servers.thaw(follower);
}

#[tokio::test]
async fn short_granted_session_timeout_limits_the_lease() {
    if !can_run("short_granted_session_timeout_limits_the_lease") {
        return;
    }
    let granted = Duration::from_secs(5);
    let options = Options { longest_session: granted, ..Options::default() };
    let servers = options.start().await.expect("ZooKeeper starts");
    let timing = Timing { ttl: Duration::from_secs(30), loop_wait: Duration::from_secs(1), retry_timeout: Duration::from_secs(6) };
    let (a, b) = (store_with(&json!({"hosts": servers.hosts()}), timing), store(&servers));
    acquire(&a, "a").await;
    let lease = a.handle().expect("a session").lease;
    assert!(lease.valid_until() > lease.sent_at() && lease.valid_until() <= lease.sent_at() + granted, "{lease:?}");
    // The client is now idle. The lock becomes free soon after the lease ends, but not before.
    eventually("the lock is free", granted + timing.loop_wait + EXPIRY_MARGIN, || async {
        match entry(&b, LEADER).await {
            None => Ok(()),
            Some(entry) => Err(format!("{entry:?}")),
        }
    })
    .await;
    assert!(!lease.is_valid(BootClock.now()));
}

/// Each server applies its own timeout limits when it resumes a session, and the client's ping interval may have changed.
#[tokio::test]
async fn lease_follows_timeout_granted_on_latest_connection() {
    if !can_run("lease_follows_timeout_granted_on_latest_connection") {
        return;
    }
    let servers = Options::default().start().await.expect("ZooKeeper starts");
    let proxy = FaultProxy::start(servers.addresses()[0]).await;
    let timing = Timing { ttl: Duration::from_secs(20), retry_timeout: Duration::from_secs(6), ..TIMING };
    let a = store_with(&json!({"hosts": proxy.host()}), timing);
    acquire(&a, "a").await;
    let (before, first) = (session(&a), a.handle().expect("a session").lease);
    let duration = |lease: LeaderLease| lease.valid_until() - lease.sent_at();
    let renewed = async || match eventually("the lock is renewed", Duration::from_secs(30), || async {
        proxy.inject(op::CREATE, Fault::Cut);
        let _ = renew(&a, "a").await;
        proxy.clear_pending();
        renew(&a, "a").await.map_err(|error| error.chain())
    })
    .await
    {
        LockRenewal::Kept(held) => held.lease,
        other => panic!("{other:?}"),
    };
    // With unchanged limits, the lease duration is unchanged.
    assert_eq!(duration(renewed().await), duration(first));
    // The client pings less often.
    a.set_timing(Timing { retry_timeout: timing.retry_timeout * 2, ..timing });
    let lazier = renewed().await;
    assert!(duration(lazier) < duration(first), "{lazier:?}");
    let granted = Duration::from_secs(5);
    proxy.grant(granted);
    let shorter = renewed().await;
    assert!(duration(shorter) < granted, "{shorter:?}");
    assert!(shorter.valid_until() < lazier.valid_until(), "the test took too long to show anything");
    assert_eq!(a.handle().expect("a session").lease, shorter);
    assert_eq!(session(&a), before);
}

#[tokio::test]
async fn lease_ends_before_session_can_expire() {
    if !can_run("lease_ends_before_session_can_expire") {
        return;
    }
    let servers = Options::default().start().await.expect("ZooKeeper starts");
    let a = store(&servers);
    acquire(&a, "a").await;
    let granted = a.handle().expect("a session").lease;
    assert!(granted.valid_until() < granted.sent_at() + TIMING.ttl);
    // A read may be served by a partitioned server, so it does not extend the lease.
    load(&a).await.expect("a load");
    assert_eq!(a.handle().expect("a session").lease, granted);
    let Ok(LockRenewal::Kept(held)) = renew(&a, "a").await else { panic!("it is ours") };
    assert!(held.lease.sent_at() > granted.sent_at());
    assert_eq!(a.handle().expect("a session").lease, held.lease);
}

#[tokio::test]
async fn renewal_fails_on_server_without_quorum() {
    if !can_run("renewal_fails_on_server_without_quorum") {
        return;
    }
    let servers = Options::three().start().await.expect("ZooKeeper starts");
    let hosts = servers.hosts();
    let a = store_with(&json!({"hosts": hosts[0]}), TIMING);
    acquire(&a, "a").await;
    let seen = existing(&a, LEADER).await;
    servers.freeze(1).await;
    servers.freeze(2).await;
    let error = a.renew_lock(LEADER, "a", &seen, Deadline::after(TIMING.retry_timeout)).await.expect_err("there is no majority");
    assert_eq!(error.kind, ErrorKind::Unavailable, "{}", error.chain());
    servers.thaw(1);
    servers.thaw(2);
    eventually("the lock is renewed again", Duration::from_secs(30), || async {
        a.renew_lock(LEADER, "a", &seen, long_deadline()).await.map_err(|error| error.chain())
    })
    .await;
}

#[tokio::test]
async fn dead_process_keys_expire_only_after_ttl() {
    if !can_run("dead_process_keys_expire_only_after_ttl") {
        return;
    }
    let servers = Options::default().start().await.expect("ZooKeeper starts");
    let (a, b) = (store(&servers), store(&servers));
    acquire(&a, "a").await;
    a.put_bound(MEMBER, b"{}", long_deadline()).await.expect("written");
    let sent = tokio::time::Instant::now();
    assert!(is_kept(&renew(&a, "a").await));
    // A dying process closes its connection without closing the session.
    drop(a);
    eventually("both keys are gone", TIMING.ttl * 4, || async {
        match (entry(&b, LEADER).await, entry(&b, MEMBER).await) {
            (None, None) => Ok(()),
            left => Err(format!("{left:?}")),
        }
    })
    .await;
    assert!(sent.elapsed() >= TIMING.ttl - Duration::from_millis(500), "gone after {:?}", sent.elapsed());
}

#[tokio::test]
async fn expired_session_does_not_disturb_new_lock_holder() {
    if !can_run("expired_session_does_not_disturb_new_lock_holder") {
        return;
    }
    let servers = Options::default().start().await.expect("ZooKeeper starts");
    let (a, b) = (store(&servers), store(&servers));
    acquire(&a, "a").await;
    a.put_bound(MEMBER, b"{}", long_deadline()).await.expect("written");
    let (before, seen) = (session(&a), existing(&a, LEADER).await);
    // `a` stays idle for longer than the session timeout, like a suspended process.
    eventually("b has the lock", TIMING.ttl * 4, || async {
        match b.acquire_lock(LEADER, "b", long_deadline()).await {
            Ok(dcs_core::LockAttempt::Won(_)) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    let theirs = existing(&b, LEADER).await;
    assert!(matches!(a.renew_lock(LEADER, "a", &seen, long_deadline()).await, Ok(LockRenewal::Lost)));
    assert_eq!(existing(&b, LEADER).await, theirs);
    assert_ne!(session(&a), before);
    // The member key is recreated in the new session.
    assert!(entry(&b, MEMBER).await.is_none());
    a.ensure_handle(long_deadline()).await.expect("a session");
    a.put_bound(MEMBER, b"{}", long_deadline()).await.expect("written");
    assert_eq!(existing(&b, MEMBER).await.handle.map(|handle| handle.to_string()), Some(session(&a)));
}

#[tokio::test]
async fn every_operation_recovers_from_session_expiry() {
    if !can_run("every_operation_recovers_from_session_expiry") {
        return;
    }
    let servers = Options::default().start().await.expect("ZooKeeper starts");
    let proxy = FaultProxy::start(servers.addresses()[0]).await;
    let a = store_with(&json!({"hosts": proxy.host()}), TIMING);
    acquire(&a, "a").await;
    for op in [op::CREATE, op::MULTI_READ] {
        let (before, seen) = (session(&a), existing(&a, LEADER).await);
        proxy.inject(op, Fault::Refuse(-112));
        let renewal = a.renew_lock(LEADER, "a", &seen, long_deadline()).await;
        assert!(is_kept(&renewal), "{op}: {renewal:?}");
        assert_ne!(session(&a), before, "{op}");
        assert_eq!(existing(&a, LEADER).await.handle.map(|handle| handle.to_string()), Some(session(&a)), "{op}");
    }
    proxy.inject(op::SET, Fault::Refuse(-112));
    let error = a.put_bound(MEMBER, b"{}", long_deadline()).await.expect_err("the session is gone");
    assert_eq!((error.kind, error.fate), (ErrorKind::HandleGone, dcs_core::Fate::NotApplied));
    assert!(a.ensure_handle(long_deadline()).await.is_ok() && a.put_bound(MEMBER, b"{}", long_deadline()).await.is_ok());
    proxy.inject(op::MULTI_READ, Fault::Refuse(-112));
    load(&a).await.expect("a load goes on with another session");
}

#[tokio::test]
async fn ttl_change_moves_keys_to_new_session() {
    if !can_run("ttl_change_moves_keys_to_new_session") {
        return;
    }
    let servers = Options::default().start().await.expect("ZooKeeper starts");
    let (a, watching) = (store(&servers), direct(&servers).await);
    acquire(&a, "a").await;
    a.put_bound(MEMBER, b"{}", long_deadline()).await.expect("written");
    let (before, seen) = (session(&a), existing(&a, LEADER).await);
    a.set_timing(Timing { ttl: TIMING.ttl * 2, ..TIMING });
    load(&a).await.expect("reading needs no other session");
    assert_eq!(session(&a), before);
    assert!(is_kept(&a.renew_lock(LEADER, "a", &seen, long_deadline()).await));
    let now = session(&a);
    assert_ne!(now, before);
    // The member key keeps its old session until the next write. After that write, it survives the old session's expiry.
    assert_eq!(existing(&a, MEMBER).await.handle.map(|handle| handle.to_string()), Some(before));
    a.put_bound(MEMBER, b"{}", long_deadline()).await.expect("written");
    let begun = tokio::time::Instant::now();
    while begun.elapsed() < TIMING.ttl + EXPIRY_MARGIN {
        assert!(is_kept(&renew(&a, "a").await));
        assert!(watching.check_stat(MEMBER).await.expect("asked").is_some(), "it went with the old session");
        tokio::time::sleep(TIMING.loop_wait / 2).await;
    }
    assert_eq!(session(&a), now);
    let lease = a.handle().expect("a session").lease;
    assert!(lease.valid_until() - lease.sent_at() > TIMING.ttl, "{lease:?}");
}

#[tokio::test]
async fn requests_are_not_queued_during_an_outage() {
    if !can_run("requests_are_not_queued_during_an_outage") {
        return;
    }
    let servers = Options::default().start().await.expect("ZooKeeper starts");
    let (a, b) = (store(&servers), direct(&servers).await);
    let key = format!("{PREFIX}config");
    load(&a).await.expect("it serves");
    servers.freeze(0).await;
    let late = a.put(&key, b"late", dcs_core::Expect::Any, Deadline::after(Duration::from_secs(3))).await;
    assert_eq!(late.expect_err("nothing answers").kind, ErrorKind::Unavailable);
    // This write starts after the connection was closed, so it must never reach a server.
    let never = a.put(&key, b"never", dcs_core::Expect::Any, Deadline::after(Duration::from_secs(1))).await;
    let error = never.expect_err("nothing answers");
    assert_eq!(error.kind, ErrorKind::Unavailable);
    servers.thaw(0);
    eventually("it serves again", Duration::from_secs(20), || async { load(&a).await.map_err(|error| error.chain()) }).await;
    match b.get_data(&key).await {
        Ok((value, _)) => assert_ne!(value, b"never"),
        Err(error) => assert_eq!(error, zookeeper_client::Error::NoNode),
    }
}

#[tokio::test]
async fn connection_error_names_address_and_cause() {
    let store = store_with(&json!({"hosts": "127.0.0.1:1"}), TIMING);
    let error = load(&store).await.expect_err("nobody listens there");
    assert_eq!((error.kind, error.fate), (ErrorKind::Unavailable, dcs_core::Fate::NotApplied));
    assert!(error.chain().contains("127.0.0.1:1") && error.chain().contains("Connection refused"), "{}", error.chain());
    let seen = Entry { key: LEADER.into(), value: b"a".into(), revision: 1_u64.into(), handle: None };
    let error = store.renew_lock(LEADER, "a", &seen, long_deadline()).await.expect_err("nobody listens there");
    assert_eq!(error.kind, ErrorKind::Unavailable);
}
