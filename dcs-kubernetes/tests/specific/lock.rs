//! The leader lock: conflicts, lost responses, subsets and transitions.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::conformance::proxy::Proxy;
use dcs_core::election::Election;
use dcs_core::model::{Lsn, Status};
use dcs_core::{Acquisition, BootClock, BoxError, Clock, Dcs, Deadline, Renewal};
use serde_json::{Value, json};
use store_servers::apiserver::ADMIN;
use store_servers::{Servers, eventually};

use crate::support::fault_proxy::{Fault, FaultProxy, Request};
use crate::support::{TIMING, as_admin, with_kubeconfig};
use crate::{Fixture, Outcome, WAIT_TIMEOUT, annotation};

pub(super) async fn leader_and_address_change_in_one_request(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_endpoints(servers).await?;
    let (a, b) = (fixture.member("a", "10.0.0.1").await?, fixture.member("b", "10.0.0.2").await?);
    let version = {
        a.acquire().await?;
        let object = fixture.object(&fixture.leader_path()).await?;
        let subset = &object["subsets"][0];
        assert_eq!(subset["addresses"][0]["ip"], "10.0.0.1");
        let target = &subset["addresses"][0]["targetRef"];
        assert_eq!((&target["kind"], &target["name"], &target["namespace"]), (&json!("Pod"), &json!("a"), &json!(fixture.namespace)));
        assert_eq!(subset["ports"], json!([{"port": 5432, "protocol": "TCP"}]));
        object["metadata"]["resourceVersion"].as_str().unwrap_or_default().to_owned()
    };
    for _ in 0..5 {
        a.renew().await?;
        assert!(a.dcs.release_leader(Some(Lsn(42)), a.deadline()).await?);
        b.acquire().await?;
        assert!(b.dcs.release_leader(None, b.deadline()).await?);
        a.acquire().await?;
    }
    // Replay every state that a client could have observed. A busy server may need more than the one-second watch, so retry.
    let path = format!("/api/v1/namespaces/{}/endpoints?watch=true&timeoutSeconds=1&resourceVersion={version}", fixture.namespace);
    let states = eventually("every state is told", WAIT_TIMEOUT, || async {
        let (_, events) = fixture.api.ask("GET", &path, "", None).await.map_err(|error| error.to_string())?;
        let mut states = Vec::new();
        for line in events.as_str().unwrap_or_default().lines() {
            let mut event: Value = serde_json::from_str(line).map_err(|error| error.to_string())?;
            if event["object"]["metadata"]["name"] == crate::SCOPE {
                states.push(event["object"].take());
            }
        }
        if states.len() >= 20 { Ok(states) } else { Err(format!("{} states", states.len())) }
    })
    .await;
    for object in &states {
        let address = object["subsets"][0]["addresses"][0]["ip"].as_str();
        let expected = annotation(object, "leader").map(|leader| if leader == "a" { "10.0.0.1" } else { "10.0.0.2" });
        assert_eq!(address, expected, "{object}");
    }
    Ok(())
}

pub(super) async fn transitions_and_acquire_time_change_only_with_leader(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_config_maps(servers).await?;
    let (a, b) = (fixture.member("a", "10.0.0.1").await?, fixture.member("b", "10.0.0.2").await?);
    let shown = async || -> Result<[String; 3], BoxError> {
        let object = fixture.object(&fixture.leader_path()).await?;
        Ok(["transitions", "acquireTime", "renewTime"].map(|name| annotation(&object, name).unwrap_or_default().to_owned()))
    };
    a.acquire().await?;
    let [transitions, acquired, renewed] = shown().await?;
    assert_eq!(transitions, "0");
    assert!(renewed.ends_with("+00:00") && renewed.len() == "2026-01-01T00:00:00.000000+00:00".len(), "{renewed}");
    for _ in 0..3 {
        a.renew().await?;
    }
    let [transitions, still, later] = shown().await?;
    assert_eq!((transitions.as_str(), &still), ("0", &acquired));
    assert!(later > renewed);

    assert!(a.dcs.release_leader(None, a.deadline()).await?);
    b.acquire().await?;
    let [transitions, of_b, _] = shown().await?;
    assert_eq!(transitions, "1");
    assert!(of_b > acquired);
    // A member that reacquires its own expired lock keeps `transitions` and `acquireTime`.
    tokio::time::sleep(TIMING.ttl + Duration::from_millis(500)).await;
    b.acquire().await?;
    let [transitions, again, _] = shown().await?;
    assert_eq!((transitions.as_str(), again), ("1", of_b));
    tokio::time::sleep(TIMING.ttl).await;
    a.eventually_acquire().await;
    assert_eq!(shown().await?[0], "2");
    assert_eq!(b.try_renew().await?, Renewal::Lost);
    Ok(())
}

pub(super) async fn new_member_waits_full_ttl_for_unrenewed_lock(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_config_maps(servers).await?;
    fixture.member("a", "10.0.0.1").await?.acquire().await?;
    // The holder's clock may be far off in either direction. Other members never compare `renewTime` with their own clocks.
    let times = json!({"metadata": {"annotations": {"renewTime": "1999-01-01T00:00:00.000000+00:00"}}});
    fixture.api.patch(&fixture.leader_path(), &times).await?;
    tokio::time::sleep(TIMING.ttl).await;
    let clock = BootClock;
    let before = clock.now();
    let b = fixture.member("b", "10.0.0.2").await?;
    while b.dcs.attempt_to_acquire_leader(b.deadline()).await? == Acquisition::Lost(Some("a".into())) {
        // The lock may expire between the acquisition attempt and this load.
        let leader = b.leader().await?;
        assert!(leader.as_deref() == Some("a") || clock.now() - before >= TIMING.ttl, "{leader:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert!(clock.now() - before < TIMING.ttl * 2);
    }
    assert!(clock.now() - before >= TIMING.ttl);
    Ok(())
}

/// Must hold: case 7
pub(super) async fn renewal_succeeds_despite_lost_response(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_endpoints(Arc::clone(&servers)).await?;
    let proxy = FaultProxy::start(&servers).await?;
    let a = fixture.member_behind("a", &proxy).await?;
    a.acquire().await?;
    let clock = BootClock;
    for code in [500, 502, 503, 504] {
        // The server applies the write but the client receives an error, so the retry conflicts with the first attempt.
        proxy.inject(Request::Patch, Fault::ApplyThenFail(code), 1);
        let before = clock.now();
        match a.try_renew().await? {
            Renewal::Renewed(lease) => {
                let first = proxy.last_injected_at(Request::Patch).ok_or("the first attempt met with it")?;
                let sent = lease.sent_at();
                assert!(before <= sent && sent <= first, "{code}: sent at {sent:?}, and the first attempt came at {first:?}");
            }
            Renewal::Lost => return Err(format!("{code}: it was renewed").into()),
        }
    }
    // The same holds when the connection drops the response and the outcome is unknown.
    let link = Proxy::start(servers.addresses()[0]).await?;
    let config = with_kubeconfig(&servers, &fixture.section(), link.address(), &json!({"token": ADMIN}))?;
    let a = fixture.member_with("a", "10.0.0.1", config).await?;
    link.lose_answers(true);
    let heal = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        link.lose_answers(false);
    };
    let (renewal, ()) = tokio::join!(a.try_renew(), heal);
    assert!(matches!(renewal?, Renewal::Renewed(_)));
    let object = fixture.object(&fixture.leader_path()).await?;
    assert_eq!(annotation(&object, "transitions"), Some("0"));
    Ok(())
}

/// Must hold: case 8
pub(super) async fn acquisition_succeeds_despite_lost_response(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_config_maps(Arc::clone(&servers)).await?;
    let proxy = FaultProxy::start(&servers).await?;
    let (a, b) = (fixture.member_behind("a", &proxy).await?, fixture.member("b", "10.0.0.2").await?);
    // The object does not exist yet. The first attempt creates it, and the retry fails with `AlreadyExists`.
    proxy.inject(Request::Create, Fault::ApplyThenFail(503), 1);
    a.acquire().await?;
    a.renew().await?;
    assert!(a.dcs.release_leader(None, a.deadline()).await?);
    proxy.inject(Request::Patch, Fault::ApplyThenFail(500), 1);
    a.acquire().await?;
    assert_eq!(b.leader().await?.as_deref(), Some("a"));
    // A later call also recognizes the write of a call that failed. The lease starts at the time of the original write.
    assert!(a.dcs.release_leader(None, a.deadline()).await?);
    proxy.inject(Request::Patch, Fault::ApplyThenFail(500), 1);
    proxy.inject(Request::Patch, Fault::Respond(500, "{}"), usize::MAX);
    let clock = BootClock;
    let before = clock.now();
    // Long enough for the first attempt to be applied, and short enough that its lease is still valid for the next call.
    let short = Deadline::after(TIMING.retry_timeout / 2);
    assert!(a.dcs.attempt_to_acquire_leader(short).await.is_err_and(|error| error.fate == dcs_core::Fate::Unknown));
    let gave_up = clock.now();
    proxy.heal();
    let lease = a.acquire().await?;
    assert!(lease.sent_at() >= before && lease.sent_at() < gave_up);
    a.renew().await?;
    // Another process with the same name did not send that write, so it must wait.
    let other = fixture.member("a", "10.0.0.1").await?;
    assert_eq!(other.dcs.attempt_to_acquire_leader(other.deadline()).await?, Acquisition::Lost(Some("a".into())));
    // Another member's lock is never mistaken for our own.
    assert!(a.dcs.release_leader(None, a.deadline()).await?);
    a.dcs.load(a.deadline()).await?;
    b.acquire().await?;
    proxy.inject(Request::Patch, Fault::Respond(500, "{}"), 1);
    assert!(matches!(a.dcs.attempt_to_acquire_leader(a.deadline()).await?, Acquisition::Lost(_)));
    Ok(())
}

pub(super) async fn renewal_rereads_and_retries_after_concurrent_write(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_endpoints(Arc::clone(&servers)).await?;
    let proxy = FaultProxy::start(&servers).await?;
    let a = fixture.member_behind("a", &proxy).await?;
    a.acquire().await?;
    let status = Status { last_lsn: Lsn(7), ..Status::default() };
    for round in 0..10 {
        // Another client modifies an unrelated annotation, faster than the watch can report it.
        let path = fixture.leader_path();
        let note = json!({"metadata": {"annotations": {"somebody": round.to_string()}}});
        let (written, kept) = tokio::join!(fixture.api.patch(&path, &note), a.renew());
        written?;
        kept?;
        a.dcs.write_status(&status, false, a.deadline()).await?;
    }
    // The watch misses the change, so the cached version is stale. A reread shows that the lock is still ours.
    proxy.inject(Request::Watch, Fault::Respond(500, "{}"), usize::MAX);
    fixture.api.patch(&fixture.leader_path(), &json!({"metadata": {"annotations": {"somebody": "else"}}})).await?;
    a.renew().await?;
    // A lock that names another member is lost.
    fixture.api.patch(&fixture.leader_path(), &json!({"metadata": {"annotations": {"leader": "b"}}})).await?;
    assert_eq!(a.try_renew().await?, Renewal::Lost);
    let object = fixture.object(&fixture.leader_path()).await?;
    assert_eq!(annotation(&object, "leader"), Some("b"));
    Ok(())
}

pub(super) async fn holder_recreates_deleted_leader_object(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_config_maps(servers).await?;
    let a = fixture.member("a", "10.0.0.1").await?;
    a.acquire().await?;
    fixture.api.delete(&fixture.leader_path()).await?;
    a.renew().await?;
    assert_eq!(a.leader().await?.as_deref(), Some("a"));
    // Without the `leader` annotation, the lock is free.
    fixture.api.patch(&fixture.leader_path(), &json!({"metadata": {"annotations": {"leader": null}}})).await?;
    assert_eq!(a.try_renew().await?, Renewal::Lost);
    assert_eq!(a.leader().await?, None);
    Ok(())
}

pub(super) async fn leader_cycle_sends_at_most_three_requests(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_endpoints(Arc::clone(&servers)).await?;
    let proxy = FaultProxy::start(&servers).await?;
    let a = fixture.member_behind("a", &proxy).await?;
    a.dcs.set_timing(crate::support::LONG_CYCLE);
    a.acquire().await?;
    a.touch("running", "primary").await?;
    let count = || [Request::Get, Request::List, Request::Patch, Request::PatchPod, Request::Create].map(|kind| proxy.count(kind));
    for lsn in 1..=5 {
        let before = count();
        a.dcs.load(a.deadline()).await?;
        a.renew().await?;
        a.touch("running", "primary").await?;
        a.dcs.write_status(&Status { last_lsn: Lsn(lsn), ..Status::default() }, false, a.deadline()).await?;
        let after = count();
        let sent: Vec<_> = after.iter().zip(before).map(|(after, before)| after - before).collect();
        // If the watch reports the renewal before the next load, that load sends no request.
        assert!(sent[0] <= 1, "one look at most: {sent:?}");
        assert_eq!(sent[1..], [0, 2, 0, 0], "the renewal, and the status");
    }
    let before = count();
    let _ = a.dcs.wait(dcs_core::Interest::LEADER, Duration::from_millis(300)).await;
    assert_eq!(count(), before, "waiting sends nothing");
    Ok(())
}

pub(super) async fn election_transfers_the_lock_without_pods(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_config_maps(Arc::clone(&servers)).await?;
    let candidate = |name: &str| -> Result<Election, BoxError> {
        let member = fixture.without_pod(name, as_admin(&servers, &fixture.section())?);
        Ok(Election::start(member.dcs, name.into(), Arc::new(BootClock), TIMING))
    };
    let (a, b) = (candidate("a")?, candidate("b")?);
    let leadership = a.campaign().await?;
    let work = tokio::time::timeout(TIMING.ttl, leadership.hold(std::future::pending::<()>())).await;
    assert!(work.is_err(), "it was renewed as long as it was worked");
    let (resigned, next) = tokio::join!(leadership.resign(), b.campaign());
    resigned?;
    let object = fixture.object(&fixture.leader_path()).await?;
    assert_eq!((annotation(&object, "leader"), annotation(&object, "transitions")), (Some("b"), Some("1")));
    next?.resign().await?;
    a.leave().await;
    b.leave().await;
    Ok(())
}
