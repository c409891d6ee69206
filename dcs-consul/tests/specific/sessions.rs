//! Session lifetime and invalidation, and their effect on bound keys.

use std::time::Duration;

use dcs_core::{Expect, KeyValueStore, LockAttempt, LockRenewal, Timing};
use serde_json::{Value, json};
use store_servers::consul::Options;
use store_servers::eventually;

use crate::support::fault_proxy::{Fault, FaultProxy};
use crate::support::{AdminClient, can_run};
use crate::{LEADER, MEMBER, TIMING, WAIT_TIMEOUT, assert_acquires, assert_renews, existing, renew, section, soon, store, store_with};

fn with_ttl(seconds: u64) -> Timing {
    Timing { ttl: Duration::from_secs(seconds), ..TIMING }
}

/// Fetches Consul's description of the session that holds `key`.
async fn session_of(admin: &AdminClient, store: &dcs_consul::Consul, key: &str) -> Value {
    let id = existing(store, key).await.handle.expect("it is bound to a session");
    admin.get(&format!("session/info/{}", id.as_str())).await[0].clone()
}

#[tokio::test]
async fn session_has_half_ttl_no_checks_and_minimal_delay() {
    if !can_run("session_has_half_ttl_no_checks_and_minimal_delay") {
        return;
    }
    let servers = Options { session_ttl_min: "10s", ..Options::default() }.start().await.expect("Consul starts");
    let (a, admin) = (store_with(&section(&servers, 0, json!({})), with_ttl(21)), AdminClient::at(&servers, 0));
    let LockAttempt::Won(held) = a.acquire_lock(LEADER, "a", soon()).await.expect("Consul answers") else { panic!("it is free") };
    assert_eq!(held.lease.valid_until() - held.lease.sent_at(), Duration::from_secs(21));
    let session = session_of(&admin, &a, LEADER).await;
    assert_eq!((&session["TTL"], &session["Behavior"]), (&json!("10.5s"), &json!("delete")));
    assert_eq!((&session["LockDelay"], &session["NodeChecks"]), (&json!(1_000_000), &json!([])));
}

#[tokio::test]
async fn server_minimum_ttl_extends_session_and_lease() {
    if !can_run("server_minimum_ttl_extends_session_and_lease") {
        return;
    }
    let servers = Options { session_ttl_min: "30s", ..Options::default() }.start().await.expect("Consul starts");
    let (a, admin) = (store_with(&section(&servers, 0, json!({})), with_ttl(20)), AdminClient::at(&servers, 0));
    for _ in 0..2 {
        let handle = a.ensure_handle(soon()).await.unwrap_or_else(|error| panic!("{}", error.chain()));
        assert_eq!(handle.lease.valid_until() - handle.lease.sent_at(), Duration::from_secs(60));
    }
    assert_acquires(&a, "a").await;
    assert_eq!(session_of(&admin, &a, LEADER).await["TTL"], "30s");
    // The next session is requested with the known minimum on the first attempt.
    a.set_timing(with_ttl(24));
    assert_renews(&a, "a").await;
    assert_eq!(session_of(&admin, &a, LEADER).await["TTL"], "30s");
    a.set_timing(with_ttl(80));
    assert_renews(&a, "a").await;
    assert_eq!(session_of(&admin, &a, LEADER).await["TTL"], "40s");
}

#[tokio::test]
async fn minimum_ttl_is_queried_if_rejection_omits_it() {
    if !can_run("minimum_ttl_is_queried_if_rejection_omits_it") {
        return;
    }
    let servers = Options { session_ttl_min: "30s", ..Options::default() }.start().await.expect("Consul starts");
    let proxy = FaultProxy::before(servers.plan(0).address).await;
    proxy.plan(Some((0, Fault::Respond(400, "Invalid Session TTL '10s', it is too short"))));
    let options = json!({"host": proxy.address().to_string()});
    let a = store_with(options.as_object().expect("it is one"), with_ttl(20));
    let handle = a.ensure_handle(soon()).await.unwrap_or_else(|error| panic!("{}", error.chain()));
    assert_eq!(handle.lease.valid_until() - handle.lease.sent_at(), Duration::from_secs(60));
    assert_eq!(proxy.seen(), ["PUT /v1/session/create", "GET /v1/agent/self", "PUT /v1/session/create"]);

    // A TTL above Consul's maximum cannot be fixed by applying the minimum.
    let days = store_with(&section(&servers, 0, json!({})), with_ttl(3 * 86_400));
    let error = days.ensure_handle(soon()).await.expect_err("a day is the limit");
    assert_eq!(error.kind, dcs_core::ErrorKind::Misconfigured);
    assert!(error.chain().contains("must be between [30s=24h0m0s]"), "{}", error.chain());
}

/// A huge minimum TTL in the rejection must not cause an overflow panic.
#[tokio::test]
async fn huge_minimum_ttl_is_capped_at_consul_maximum() {
    if !can_run("huge_minimum_ttl_is_capped_at_consul_maximum") {
        return;
    }
    let servers = Options::default().start().await.expect("Consul starts");
    let proxy = FaultProxy::before(servers.plan(0).address).await;
    proxy.plan(Some((0, Fault::Respond(500, "Invalid Session TTL '10s', must be between [10000000000000000000s=24h0m0s]"))));
    let options = json!({"host": proxy.address().to_string()});
    let a = store_with(options.as_object().expect("it is one"), with_ttl(20));
    let handle = a.ensure_handle(soon()).await.unwrap_or_else(|error| panic!("{}", error.chain()));
    assert_eq!(handle.lease.valid_until() - handle.lease.sent_at(), Duration::from_secs(2 * 86_400));
    assert_eq!(proxy.seen(), ["PUT /v1/session/create", "PUT /v1/session/create"]);
}

/// Must hold: case 9
#[tokio::test]
async fn renewal_recreates_lock_after_session_is_destroyed() {
    if !can_run("renewal_recreates_lock_after_session_is_destroyed") {
        return;
    }
    let servers = Options::default().start().await.expect("Consul starts");
    let (a, admin) = (store(&servers), AdminClient::at(&servers, 0));
    assert_acquires(&a, "a").await;
    a.put_bound(MEMBER, b"{}", soon()).await.expect("it can be written");
    let old = existing(&a, LEADER).await;
    let id = old.handle.clone().expect("it is bound");
    admin.put(&format!("session/destroy/{}", id.as_str()), "").await;
    assert_eq!(admin.get("kv/service/demo/?recurse").await, Value::Null, "the keys are gone at once");

    let renewal = a.renew_lock(LEADER, "a", &old, soon()).await.unwrap_or_else(|error| panic!("{}", error.chain()));
    let LockRenewal::Kept(held) = renewal else { panic!("{renewal:?}") };
    let new = existing(&a, LEADER).await;
    assert_ne!(new.handle, old.handle);
    assert_eq!(held.written, Some(new.revision));
    let handle = a.ensure_handle(soon()).await.expect("a session");
    a.put_bound(MEMBER, b"{}", soon()).await.expect("it can be written");
    assert_eq!(existing(&a, MEMBER).await.handle, Some(handle.id));
}

#[tokio::test]
async fn session_destroyed_before_a_write_is_recreated() {
    if !can_run("session_destroyed_before_a_write_is_recreated") {
        return;
    }
    let servers = Options::default().start().await.expect("Consul starts");
    let (a, admin) = (store(&servers), AdminClient::at(&servers, 0));
    let handle = a.ensure_handle(soon()).await.expect("a session");
    let destroy = format!("session/destroy/{}", handle.id.as_str());
    admin.put(&destroy, "").await;
    // The session was just created, so the client does not renew it before the write.
    let error = a.put_bound(MEMBER, b"{}", soon()).await.expect_err("its session is gone");
    assert_eq!((error.kind, error.fate), (dcs_core::ErrorKind::HandleGone, dcs_core::Fate::NotApplied), "{}", error.chain());
    assert_eq!(a.handle(), None);

    let handle = a.ensure_handle(soon()).await.expect("a session");
    admin.put(&format!("session/destroy/{}", handle.id.as_str()), "").await;
    assert_acquires(&a, "a").await;
}

#[tokio::test]
async fn destroyed_session_frees_lock_without_default_delay() {
    if !can_run("destroyed_session_frees_lock_without_default_delay") {
        return;
    }
    let servers = Options::default().start().await.expect("Consul starts");
    let (a, b, admin) = (store(&servers), store(&servers), AdminClient::at(&servers, 0));
    assert_acquires(&a, "a").await;
    b.ensure_handle(soon()).await.expect("a session");
    let id = existing(&a, LEADER).await.handle.expect("it is bound");
    admin.put(&format!("session/destroy/{}", id.as_str()), "").await;
    // Consul's default lock delay of 15 seconds would exceed this timeout.
    eventually("b wins", Duration::from_secs(10), || async {
        match b.acquire_lock(LEADER, "b", soon()).await {
            Ok(LockAttempt::Won(_)) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;

    // Another client's session has the default lock delay. The rejection means neither that our session expired nor that the lock is held.
    let other = admin.put("session/create", r#"{"TTL":"60s","Behavior":"delete","NodeChecks":[]}"#).await;
    let other = other["ID"].as_str().expect("an id").to_owned();
    admin.delete("kv/service/demo/leader").await;
    admin.put(&format!("kv/service/demo/leader?acquire={other}"), "x").await;
    admin.put(&format!("session/destroy/{other}"), "").await;
    let before = b.handle();
    let error = b.acquire_lock(LEADER, "b", soon()).await.expect_err("the lock is delayed");
    assert_eq!((error.kind, error.fate), (dcs_core::ErrorKind::Unavailable, dcs_core::Fate::NotApplied), "{}", error.chain());
    assert!(error.chain().contains("lock delay"), "{}", error.chain());
    assert_eq!(b.handle(), before);
}

#[tokio::test]
async fn session_outlives_its_agent_only_without_checks() {
    if !can_run("session_outlives_its_agent_only_without_checks") {
        return;
    }
    let servers = Options { servers: 1, agent: true, ..Options::default() }.start().await.expect("Consul starts");
    let agent = servers.len() - 1;
    let a = store_with(&section(&servers, agent, json!({"checks": []})), with_ttl(60));
    let b = store_with(&section(&servers, agent, json!({"checks": ["serfHealth"]})), with_ttl(60));
    assert_acquires(&a, "a").await;
    b.ensure_handle(soon()).await.expect("a session");
    b.put_bound("/service/demo/members/b", b"{}", soon()).await.expect("it can be written");

    servers.kill(agent);
    let admin = AdminClient::at(&servers, 0);
    eventually("the agent is known to be dead", WAIT_TIMEOUT, || async {
        let checks = admin.get("health/node/consul-agent").await;
        if checks[0]["Status"] == "critical" { Ok(()) } else { Err(checks.to_string()) }
    })
    .await;
    eventually("b's session ends", WAIT_TIMEOUT, || async {
        match admin.get("kv/service/demo/members/b").await {
            Value::Null => Ok(()),
            entry => Err(entry.to_string()),
        }
    })
    .await;
    let lock = admin.get("kv/service/demo/leader").await;
    assert!(lock[0]["Session"].is_string(), "{lock}");
}

#[tokio::test]
async fn ttl_change_atomically_moves_lock_to_new_session() {
    if !can_run("ttl_change_atomically_moves_lock_to_new_session") {
        return;
    }
    let servers = Options::default().start().await.expect("Consul starts");
    let (a, b, admin) = (store(&servers), store(&servers), AdminClient::at(&servers, 0));
    assert_acquires(&a, "a").await;
    let mut old = existing(&a, LEADER).await;
    b.ensure_handle(soon()).await.expect("a session");
    // `b` tries to acquire the lock continuously and must never find it free.
    let tries = async {
        loop {
            let attempt = b.acquire_lock(LEADER, "b", soon()).await.expect("Consul answers");
            assert!(matches!(attempt, LockAttempt::Held(_)), "{attempt:?}");
        }
    };
    let moves = async {
        for ttl in 21..41 {
            a.set_timing(with_ttl(ttl));
            let renewal = a.renew_lock(LEADER, "a", &old, soon()).await.unwrap_or_else(|error| panic!("{}", error.chain()));
            let LockRenewal::Kept(held) = renewal else { panic!("{renewal:?}") };
            assert_eq!(held.lease.valid_until() - held.lease.sent_at(), Duration::from_secs(ttl));
            let new = existing(&a, LEADER).await;
            assert_ne!(new.handle, old.handle);
            assert_eq!(held.written.as_ref(), Some(&new.revision));
            // The old session is left to expire. Destroying it while the key was bound to it would have deleted the key.
            let id = old.handle.expect("it was bound");
            assert!(admin.get(&format!("session/info/{}", id.as_str())).await[0].is_object());
            old = new;
        }
    };
    tokio::select! {
        () = tries => {}
        () = moves => {}
    }
}

/// Checks each row of the table in the documentation of `KeyValueStore::renew_lock`.
#[tokio::test]
async fn renewal_never_modifies_another_members_lock() {
    if !can_run("renewal_never_modifies_another_members_lock") {
        return;
    }
    let servers = Options::default().start().await.expect("Consul starts");
    let (a, admin) = (store(&servers), AdminClient::at(&servers, 0));

    // The key has our name and our session: it is not modified.
    assert_acquires(&a, "a").await;
    let ours = existing(&a, LEADER).await;
    let LockRenewal::Kept(held) = a.renew_lock(LEADER, "a", &ours, soon()).await.expect("Consul answers") else { panic!("it is ours") };
    assert_eq!((held.written, existing(&a, LEADER).await), (None, ours.clone()));
    // The result is the same if the caller saw an older revision.
    let older = dcs_core::Entry { revision: 3_u64.into(), ..ours.clone() };
    let LockRenewal::Kept(held) = a.renew_lock(LEADER, "a", &older, soon()).await.expect("Consul answers") else { panic!("it is ours") };
    assert_eq!((held.written, existing(&a, LEADER).await), (None, ours.clone()));

    // The key has our name but another session: it is rebound only if its revision is the one that the caller saw.
    let second = store(&servers);
    let moved = second.renew_lock(LEADER, "a", &older, soon()).await.expect("Consul answers");
    assert_eq!(moved, LockRenewal::Moved(ours.clone()));
    assert_eq!(existing(&a, LEADER).await, ours);
    let LockRenewal::Kept(held) = second.renew_lock(LEADER, "a", &ours, soon()).await.expect("Consul answers") else { panic!("as seen") };
    let theirs = existing(&a, LEADER).await;
    assert_eq!((held.written.as_ref(), theirs.handle.as_ref()), (Some(&theirs.revision), second.handle().map(|handle| handle.id).as_ref()));

    // The key names another member, with or without a session: the lock is lost.
    let b = store(&servers);
    assert_eq!(b.renew_lock(LEADER, "b", &theirs, soon()).await.expect("Consul answers"), LockRenewal::Lost);
    assert_eq!(existing(&a, LEADER).await, theirs);
    admin.delete("kv/service/demo/leader").await;
    admin.put("kv/service/demo/leader", "x").await;
    let unbound = existing(&a, LEADER).await;
    assert_eq!(renew(&a, "a").await.expect("Consul answers"), LockRenewal::Lost);
    assert_eq!(a.renew_lock(LEADER, "a", &ours, soon()).await.expect("Consul answers"), LockRenewal::Lost);
    assert!(matches!(a.acquire_lock(LEADER, "a", soon()).await, Ok(LockAttempt::Held(_))), "a key that hangs on nothing is held, too");
    assert_eq!(existing(&a, LEADER).await, unbound);

    // The key has our session but another name, which only an external write can cause: the lock is lost.
    admin.delete("kv/service/demo/leader").await;
    let session = a.handle().expect("a session").id;
    admin.put(&format!("kv/service/demo/leader?acquire={}", session.as_str()), "x").await;
    let odd = existing(&a, LEADER).await;
    assert_eq!(a.renew_lock(LEADER, "a", &ours, soon()).await.expect("Consul answers"), LockRenewal::Lost);
    assert_eq!(existing(&a, LEADER).await, odd);

    // The key is absent: it is created.
    admin.delete("kv/service/demo/leader").await;
    let LockRenewal::Kept(held) = a.renew_lock(LEADER, "a", &ours, soon()).await.expect("Consul answers") else { panic!("it was free") };
    assert_eq!(held.written, Some(existing(&a, LEADER).await.revision));
}

#[tokio::test]
async fn large_values_keep_conditional_write_semantics() {
    if !can_run("large_values_keep_conditional_write_semantics") {
        return;
    }
    let servers = Options::default().start().await.expect("Consul starts");
    let a = store(&servers);
    let key = "/service/demo/config";
    // Sizes: near the transaction limit, above that limit, and Consul's maximum value size.
    for length in [390_000, 400_000, 512 << 10] {
        let (first, second) = (vec![b'x'; length], vec![b'y'; length]);
        let revision = match a.put(key, &first, Expect::Absent, soon()).await.unwrap_or_else(|error| panic!("{}", error.chain())) {
            dcs_core::Write::Applied(revision) => revision,
            dcs_core::Write::Refused => panic!("it is not there"),
        };
        assert_eq!(existing(&a, key).await.revision, revision);
        assert!(!a.put(key, &second, Expect::Absent, soon()).await.expect("Consul answers").is_applied());
        assert!(!a.put(key, &second, Expect::Revision(&1_u64.into()), soon()).await.expect("Consul answers").is_applied());
        assert_eq!(existing(&a, key).await.value, first);
        assert!(a.put(key, &second, Expect::Revision(&revision), soon()).await.expect("Consul answers").is_applied());
        assert!(a.put(key, &first, Expect::Any, soon()).await.expect("Consul answers").is_applied());
        let now = existing(&a, key).await;
        assert_eq!(now.value, first);
        a.delete(key, Expect::Revision(&now.revision), soon()).await.expect("Consul answers");
        assert!(!a.put(key, &first, Expect::Revision(&now.revision), soon()).await.expect("Consul answers").is_applied());
    }
    let error = a.put(key, &vec![b'x'; (512 << 10) + 1], Expect::Any, soon()).await.expect_err("Consul does not take it");
    assert_eq!((error.kind, error.fate), (dcs_core::ErrorKind::Misconfigured, dcs_core::Fate::NotApplied));
    assert!(error.chain().contains("the value has 524289 bytes; Consul's limit is 524288"), "{}", error.chain());
}
