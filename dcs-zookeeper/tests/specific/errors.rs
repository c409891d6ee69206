//! Injects every server error code and every kind of connection failure into every call. In all cases, a held lock is never reported as
//! lost, a live session is never treated as expired, and the next call succeeds.

use std::time::Duration;

use dcs_core::{
    Consistency, Cursor, Deadline, Deletion, Error, ErrorKind, Expect, Fate, KeyValueStore, LockAttempt, LockRenewal, Timing, Write,
};
use serde_json::json;
use store_servers::eventually;
use store_servers::zookeeper::Options;

use crate::fault_proxy::{Fault, FaultProxy, op};
use crate::{LEADER, MEMBER, PREFIX, TIMING, acquire, can_run, existing, is_kept, load, long_deadline, renew, session, store, store_with};

const CONFIG: &str = "/service/demo/config";

/// The protocol's error codes except `EXPIRED`, plus one undefined code. The authentication failure concerns the session and comes last.
const CODES: [i32; 27] = [
    -1, -2, -3, -4, -5, -6, -7, -8, -13, -14, -101, -102, -103, -108, -110, -111, -113, -114, -118, -119, -120, -122, -123, -125, -127,
    -999, -115,
];
const EXPIRED: i32 = -112;

fn faults() -> Vec<Fault> {
    let codes = CODES.into_iter().flat_map(|code| [Fault::Refuse(code), Fault::Misreport(code)]);
    codes.chain([Fault::Refuse(EXPIRED), Fault::DropResponse, Fault::Cut, Fault::CutResponse, Fault::Garble]).collect()
}

/// Returns whether the session must survive the fault. Only a server's report of expiry ends a session.
fn keeps_session(fault: &Fault) -> bool {
    !matches!(fault, Fault::Refuse(EXPIRED) | Fault::Misreport(EXPIRED))
}

/// The timing of the leader that connects through the proxy.
const LEADER_TIMING: Timing = Timing { retry_timeout: Duration::from_secs(6), ..TIMING };
const SHORT_CYCLES: Timing = Timing { loop_wait: Duration::from_millis(200), ..LEADER_TIMING };

/// Runs idle cycles that end with a session check, until the proxy has injected its pending fault.
async fn check_session_until_fault(a: &dcs_zookeeper::ZooKeeper, proxy: &FaultProxy, mut cursor: Cursor) -> Result<(), Error> {
    for _ in 0..20 {
        // A wait can end early because of a change, and the first wait on a connection sends a request to set the watch.
        cursor = a.wait_for_changes(PREFIX, cursor, Deadline::after(SHORT_CYCLES.loop_wait * 3 / 2)).await?.cursor;
        a.ensure_handle(long_deadline()).await?;
        if proxy.is_idle() {
            break;
        }
    }
    Ok(())
}

/// Creates a leader that connects through a proxy, and writes the configuration and its member key.
async fn leader(servers: &store_servers::Servers) -> (FaultProxy, dcs_zookeeper::ZooKeeper) {
    let proxy = FaultProxy::start(servers.addresses()[0]).await;
    let a = store_with(&json!({"hosts": proxy.host()}), LEADER_TIMING);
    acquire(&a, "a").await;
    a.put_bound(MEMBER, b"{}", long_deadline()).await.expect("a member key");
    a.put(CONFIG, b"{}", Expect::Any, long_deadline()).await.expect("a configuration");
    (proxy, a)
}

/// Asserts that the lock is still held after a fault, once the client has reconnected.
async fn assert_still_leads(a: &dcs_zookeeper::ZooKeeper, context: &str) {
    for _ in 0..10 {
        match renew(a, "a").await {
            Ok(LockRenewal::Kept(_)) => return,
            Ok(other) => panic!("{context}: {other:?}"),
            Err(error) => assert_eq!(error.kind, ErrorKind::Unavailable, "{context}: {}", error.chain()),
        }
    }
    panic!("{context}: it does not recover");
}

/// Must hold: case 5
#[tokio::test]
async fn held_lock_survives_any_fault_in_any_call() {
    if !can_run("held_lock_survives_any_fault_in_any_call") {
        return;
    }
    let servers = Options::default().start().await.expect("ZooKeeper starts");
    let b = store(&servers);
    let (proxy, a) = leader(&servers).await;
    let calls: [(&str, &[i32]); 8] = [
        ("renew", &[op::CREATE, op::MULTI_READ]),
        ("load", &[op::SYNC, op::MULTI_READ]),
        ("get", &[op::SYNC, op::MULTI_READ]),
        ("put", &[op::SYNC, op::MULTI_READ, op::SET]),
        ("put bound", &[op::SET]),
        ("acquire", &[op::CREATE, op::MULTI_READ]),
        ("delete", &[op::SYNC, op::MULTI_READ]),
        ("ensure", &[op::SYNC]),
    ];
    for (call, ops) in calls {
        if call == "ensure" {
            a.set_timing(SHORT_CYCLES);
        }
        for &op in ops {
            for fault in faults() {
                let context = format!("{fault:?} at request {op} of {call}");
                let before = session(&a);
                let revision = existing(&a, CONFIG).await.revision;
                let seen = existing(&a, LEADER).await;
                let cursor = a.read(PREFIX, Consistency::Relaxed, long_deadline()).await.expect("a read").cursor;
                proxy.inject(op, fault.clone());
                let error = match call {
                    "renew" => match a.renew_lock(LEADER, "a", &seen, long_deadline()).await {
                        Ok(renewal) => {
                            assert!(matches!(renewal, LockRenewal::Kept(_) | LockRenewal::Moved(_)), "{context}: {renewal:?}");
                            None
                        }
                        Err(error) => Some(error),
                    },
                    "load" => load(&a).await.err(),
                    "get" => a.get(CONFIG, long_deadline()).await.err(),
                    "put" => match a.put(CONFIG, b"{\"a\":1}", Expect::Revision(&revision), long_deadline()).await {
                        Ok(write) => {
                            // The client trusts a server's report that a precondition failed.
                            let false_precondition_error = matches!(fault, Fault::Refuse(-101 | -103) | Fault::Misreport(-101 | -103));
                            assert!(false_precondition_error || matches!(write, Write::Applied(_)), "{context}");
                            None
                        }
                        Err(error) => {
                            let applied = existing(&b, CONFIG).await.revision != revision;
                            assert!(!applied || error.fate == Fate::Unknown || matches!(fault, Fault::Misreport(_)), "{context}");
                            Some(error)
                        }
                    },
                    "put bound" => a.put_bound(MEMBER, b"{\"b\":2}", long_deadline()).await.err(),
                    "acquire" => match a.acquire_lock(LEADER, "a", long_deadline()).await {
                        Ok(LockAttempt::Held(_)) => None,
                        Ok(LockAttempt::Won(_)) => {
                            assert!(!keeps_session(&fault), "{context}: it was held");
                            None
                        }
                        Err(error) => Some(error),
                    },
                    "delete" => match a.delete(CONFIG, Expect::Absent, long_deadline()).await {
                        Ok(deletion) => {
                            assert_eq!(deletion, Deletion::Refused, "{context}");
                            None
                        }
                        Err(error) => Some(error),
                    },
                    _ => check_session_until_fault(&a, &proxy, cursor).await.err(),
                };
                assert!(!proxy.clear_pending(), "{context}: the server was not asked");
                if let Some(error) = error {
                    assert!(error.kind != ErrorKind::HandleGone || !keeps_session(&fault), "{context}: {}", error.chain());
                }
                assert_still_leads(&a, &context).await;
                // The session is kept unless the server reported it expired, in which case it is never used again.
                assert_eq!(session(&a) == before, keeps_session(&fault), "{context}");
                assert!(matches!(b.acquire_lock(LEADER, "b", long_deadline()).await, Ok(LockAttempt::Held(_))), "{context}");
            }
        }
    }
}

#[tokio::test]
async fn renewal_returns_lost_after_another_member_acquires() {
    if !can_run("renewal_returns_lost_after_another_member_acquires") {
        return;
    }
    let servers = Options::default().start().await.expect("ZooKeeper starts");
    let (a, b) = (store(&servers), store(&servers));
    acquire(&a, "a").await;
    let seen = existing(&a, LEADER).await;
    a.release_lock(LEADER, &seen, long_deadline()).await.expect("released");
    acquire(&b, "b").await;
    assert!(matches!(a.renew_lock(LEADER, "a", &seen, long_deadline()).await, Ok(LockRenewal::Lost)));
    assert_eq!(existing(&a, LEADER).await.value, b"b");
}

#[tokio::test]
async fn server_error_codes_map_to_common_error_kinds() {
    if !can_run("server_error_codes_map_to_common_error_kinds") {
        return;
    }
    use ErrorKind::{Denied, Malformed, Misconfigured, Unavailable};
    use Fate::{NotApplied, Unknown};
    let servers = Options::default().start().await.expect("ZooKeeper starts");
    let (proxy, a) = leader(&servers).await;
    let rows = [
        (-1, Unavailable, Unknown),
        (-4, Unavailable, Unknown),
        (-7, Unavailable, Unknown),
        (-5, Misconfigured, NotApplied),
        (-6, Misconfigured, NotApplied),
        (-8, Misconfigured, NotApplied),
        (-102, Denied, NotApplied),
        (-108, Misconfigured, NotApplied),
        (-110, Malformed, NotApplied),
        (-111, Misconfigured, NotApplied),
        (-114, Misconfigured, NotApplied),
        (-115, Denied, NotApplied),
        (-118, Unavailable, NotApplied),
        (-119, Unavailable, NotApplied),
        (-122, Unavailable, Unknown),
        (-125, Misconfigured, NotApplied),
        (-127, Unavailable, NotApplied),
        (-999, Unavailable, Unknown),
        (EXPIRED, ErrorKind::HandleGone, NotApplied),
    ];
    for (code, kind, fate) in rows {
        load(&a).await.expect("it recovers");
        proxy.inject(op::SET, Fault::Refuse(code));
        let error = a.put_bound(MEMBER, b"{}", long_deadline()).await.expect_err("the server refuses");
        assert_eq!((error.kind, error.fate), (kind, fate), "{code}: {}", error.chain());
        assert!(!proxy.clear_pending(), "{code}: the server was not asked");
    }
}

#[tokio::test]
async fn oversized_value_is_rejected_before_sending() {
    if !can_run("oversized_value_is_rejected_before_sending") {
        return;
    }
    let servers = Options::default().start().await.expect("ZooKeeper starts");
    let (proxy, a) = leader(&servers).await;
    let before = (session(&a), a.server());
    let large = vec![b'x'; 1 << 20];
    proxy.requests();
    for outcome in
        [a.put(CONFIG, &large, Expect::Any, long_deadline()).await.map(drop), a.put_bound(MEMBER, &large, long_deadline()).await.map(drop)]
    {
        let error = outcome.expect_err("it is too large");
        assert_eq!((error.kind, error.fate), (ErrorKind::Misconfigured, Fate::NotApplied));
        assert!(error.chain().contains("jute.maxbuffer"), "{}", error.chain());
    }
    assert_eq!(proxy.requests(), Vec::<i32>::new());
    let largest = vec![b'x'; a.capabilities().max_value.expect("a limit")];
    assert!(a.put(CONFIG, &largest, Expect::Any, long_deadline()).await.expect("it is not too large").is_applied());
    assert_eq!(existing(&a, CONFIG).await.value.len(), largest.len());
    assert_eq!((session(&a), a.server()), before);
}

#[tokio::test]
async fn steady_cycle_sends_only_load_and_renewal_requests() {
    if !can_run("steady_cycle_sends_only_load_and_renewal_requests") {
        return;
    }
    let servers = Options::default().start().await.expect("ZooKeeper starts");
    let (proxy, a) = leader(&servers).await;
    for name in 0..50 {
        a.put(&format!("{PREFIX}members/m{name}"), b"{}", Expect::Any, long_deadline()).await.expect("a member");
    }
    let mut cursor = a.read(PREFIX, Consistency::Relaxed, long_deadline()).await.expect("a read").cursor;
    // The first wait sets the watch and reports an unnamed change for events that it may have missed.
    cursor = a.wait_for_changes(PREFIX, cursor, long_deadline()).await.expect("a wait").cursor;
    proxy.requests();
    for _ in 0..3 {
        assert_eq!(load(&a).await.expect("a load"), 53);
        let seen = leader_from_load(&a).await;
        assert!(is_kept(&a.renew_lock(LEADER, "a", &seen, long_deadline()).await));
        a.ensure_handle(long_deadline()).await.expect("a handle");
        let waited = a.wait_for_changes(PREFIX, cursor, Deadline::after(TIMING.loop_wait / 4)).await.expect("a wait");
        assert!(waited.keys.is_empty() && !waited.unnamed, "{waited:?}");
    }
    assert_eq!(proxy.requests(), [op::SYNC, op::MULTI_READ, op::SYNC, op::MULTI_READ, op::CREATE, op::MULTI_READ].repeat(3));
}

/// Returns the leader key from a full load.
async fn leader_from_load(a: &dcs_zookeeper::ZooKeeper) -> dcs_core::Entry {
    let snapshot = a.read(PREFIX, Consistency::Relaxed, long_deadline()).await.expect("a read");
    snapshot.entries.into_iter().find(|entry| entry.key == LEADER).expect("a leader")
}

#[tokio::test]
async fn unsupported_request_error_names_required_zookeeper_version() {
    if !can_run("unsupported_request_error_names_required_zookeeper_version") {
        return;
    }
    let servers = Options::default().start().await.expect("ZooKeeper starts");
    let (proxy, a) = leader(&servers).await;
    proxy.inject(op::MULTI_READ, Fault::Refuse(-6));
    let error = load(&a).await.expect_err("the server does not know it");
    assert!(error.chain().contains("ZooKeeper 3.6 or newer"), "{}", error.chain());
    proxy.inject(op::ADD_WATCH, Fault::Refuse(-6));
    let cursor = a.read(PREFIX, Consistency::Relaxed, long_deadline()).await.expect("a read").cursor;
    let changes = a.wait_for_changes(PREFIX, cursor, long_deadline()).await.expect("it is set a second time");
    assert!(changes.unnamed);
    assert!(!proxy.clear_pending(), "the server was not asked");
}

#[tokio::test]
async fn releasing_survives_every_fault() {
    if !can_run("releasing_survives_every_fault") {
        return;
    }
    let servers = Options::default().start().await.expect("ZooKeeper starts");
    let b = store(&servers);
    let (proxy, a) = leader(&servers).await;
    for op in [op::SYNC, op::MULTI_READ, op::DELETE] {
        for fault in faults() {
            let context = format!("{fault:?} at request {op}");
            let held = existing(&a, LEADER).await;
            proxy.inject(op, fault.clone());
            let outcome = a.release_lock(LEADER, &held, long_deadline()).await;
            assert!(!proxy.clear_pending(), "{context}: the server was not asked");
            let gone = crate::entry(&b, LEADER).await.is_none();
            match outcome {
                Ok(Deletion::Deleted(_)) => assert!(gone, "{context}"),
                // The client trusts a server's report that a precondition failed.
                Ok(_) => assert!(matches!(fault, Fault::Refuse(-101 | -103) | Fault::Misreport(-101 | -103)), "{context}"),
                Err(error) => assert!(!gone || error.fate == Fate::Unknown || matches!(fault, Fault::Misreport(_)), "{context}"),
            }
            if !gone {
                // A second release succeeds.
                let held = existing(&a, LEADER).await;
                let again = eventually("it is released", TIMING.ttl, || async {
                    a.release_lock(LEADER, &held, long_deadline()).await.map_err(|error| error.chain())
                });
                assert!(matches!(again.await, Deletion::Deleted(_) | Deletion::Absent), "{context}");
            }
            acquire(&a, "a").await;
        }
    }
}
