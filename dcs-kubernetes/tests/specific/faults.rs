//! Injects every kind of error response into every kind of request, and checks that the client draws no wrong conclusion.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::{Lsn, Status, SyncRecord};
use dcs_core::{Acquisition, BootClock, BoxError, Clock, Dcs, Deadline, ErrorKind, Fate, InitializeWrite, Renewal, Timing, Write};
use serde_json::{Map, json};
use store_servers::apiserver::ALICE;
use store_servers::{Servers, eventually};

use crate::support::fault_proxy::{Fault, FaultProxy, Request};
use crate::{ADMIN, Fixture, Member, Outcome, TIMING, WAIT_TIMEOUT};

/// Status codes from servers and proxies. None is definitive here: 404 and 409 are definitive only with a Kubernetes `reason`.
const CODES: [u16; 18] = [302, 400, 401, 403, 404, 405, 408, 409, 410, 413, 415, 422, 429, 500, 501, 502, 503, 504];

/// Returns a deadline that allows several attempts.
fn short() -> Deadline {
    Deadline::after(Duration::from_millis(700))
}

/// Returns a deadline that allows rereading the lock after a rejected renewal.
fn with_time_to_reread() -> Deadline {
    Deadline::after(Duration::from_secs(2))
}

/// Shortens the cycle so that the watch cache is never fresh. Every load then sends a request, into which a fault can be injected.
fn disable_cached_loads(member: &Member) {
    member.dcs.set_timing(Timing { loop_wait: Duration::from_millis(1), ..TIMING });
}

/// Asserts that the member's renewal succeeds and that the leader object names the member.
async fn assert_still_leads(fixture: &Fixture, a: &Member, what: &str) -> Outcome {
    a.renew().await.map_err(|error| format!("{what}: {error}"))?;
    let object = fixture.object(&fixture.leader_path()).await?;
    assert_eq!(crate::annotation(&object, "leader"), Some("a"), "{what}");
    Ok(())
}

/// Must hold: case 5, case 6
pub(super) async fn error_responses_never_count_as_lost_lock(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_endpoints(Arc::clone(&servers)).await?;
    let proxy = FaultProxy::start(&servers).await?;
    let a = fixture.member_behind("a", &proxy).await?;
    disable_cached_loads(&a);
    let everything = [
        Request::Get,
        Request::List,
        Request::Watch,
        Request::Patch,
        Request::PatchPod,
        Request::Create,
        Request::CreateService,
        Request::Delete,
    ];
    a.acquire().await?;
    a.dcs.set_config(&Map::new(), None, a.deadline()).await?;
    for code in CODES {
        for body in ["", r#"{"kind":"Status","status":"Failure","message":"injected","reason":"Injected"}"#] {
            for kind in everything {
                proxy.inject(kind, Fault::Respond(code, body), usize::MAX);
            }
            let what = format!("{code} to everything");
            assert_all_operations_fail(&a, &what).await?;
            proxy.heal();
            assert_still_leads(&fixture, &a, &what).await?;
        }
    }
    // Inject each code once into each kind of request, in the middle of a cycle that then continues.
    for code in CODES {
        for kind in everything {
            proxy.inject(kind, Fault::Respond(code, "{}"), 1);
            let what = format!("{code} once to {kind:?}");
            trigger_request(&fixture, &a, kind).await?;
            let _ = a.dcs.load(short()).await;
            match a.dcs.renew_leader(&a.seen(), with_time_to_reread()).await {
                Ok(Renewal::Lost) => return Err(format!("{what}: the lock was said to be lost").into()),
                Ok(Renewal::Renewed(_)) | Err(_) => {}
            }
            let _ = a.touch("running", &fastrand::u64(..).to_string()).await;
            eventually(&format!("{what}: it is met"), WAIT_TIMEOUT, || async {
                if proxy.pending().is_empty() { Ok(()) } else { Err("it is not asked".to_owned()) }
            })
            .await;
            proxy.heal();
            assert_still_leads(&fixture, &a, &what).await?;
        }
    }
    // A success status with an invalid body must not be reported as a lost lock either.
    for kind in [Request::Get, Request::Patch] {
        for invalid_body in ["", "<html>", "[]", "7"] {
            proxy.inject(kind, Fault::Respond(200, invalid_body), usize::MAX);
            let renewal = a.dcs.renew_leader(&a.seen(), with_time_to_reread()).await;
            assert!(!matches!(renewal, Ok(Renewal::Lost)), "{kind:?} {invalid_body:?}");
            proxy.heal();
            assert_still_leads(&fixture, &a, "nonsense").await?;
        }
    }
    Ok(())
}

/// Triggers a request of this kind, if an idle cycle does not send one.
async fn trigger_request(fixture: &Fixture, a: &Member, kind: Request) -> Outcome {
    match kind {
        Request::Get | Request::Patch | Request::PatchPod => {}
        // A refused conditional write makes the client discard its watches and list again.
        Request::List | Request::Watch => {
            let _ = a.dcs.set_config(&Map::new(), Some(&1_u64.into()), a.deadline()).await;
        }
        // Recreating the config object also recreates the Service that protects it.
        Request::Create | Request::CreateService => {
            fixture.api.delete(&fixture.object_path("demo-config")).await?;
            let _ = a.dcs.set_config(&Map::new(), None, a.deadline()).await;
        }
        Request::Delete => {
            let _ = a.dcs.delete_cluster(a.deadline()).await;
            a.dcs.set_config(&Map::new(), None, a.deadline()).await?;
        }
    }
    Ok(())
}

/// Asserts that no write of the member succeeds, and that the lock is never reported as lost.
async fn assert_all_operations_fail(a: &Member, what: &str) -> Outcome {
    let must_fail = |outcome: Result<(), dcs_core::Error>, operation: &str| -> Outcome {
        outcome.err().map(drop).ok_or_else(|| format!("{what}: {operation} succeeded").into())
    };
    let seen = a.seen();
    let (renewal, view) = tokio::join!(a.dcs.renew_leader(&seen, with_time_to_reread()), a.dcs.load(with_time_to_reread()));
    must_fail(renewal.map(drop), "the renewal")?;
    // A client that is forbidden to read the lock falls back to the watch cache. The view must still show the leader.
    if let Ok(view) = view {
        assert_eq!(view.leader.map(|leader| leader.name.to_string()).as_deref(), Some("a"), "{what}");
    }
    must_fail(a.dcs.release_leader(Some(Lsn(1)), short()).await.map(drop), "releasing")?;
    let acquired = a.dcs.attempt_to_acquire_leader(short()).await;
    assert!(!matches!(acquired, Ok(Acquisition::Won(_))), "{what}: {acquired:?}");
    let status = Status { last_lsn: Lsn(fastrand::u64(..)), ..Status::default() };
    must_fail(a.dcs.write_status(&status, false, short()).await.map(drop), "status")?;
    let record = a.record("running", &fastrand::u64(..).to_string());
    must_fail(a.dcs.touch_member(&record, short()).await.map(drop), "touching")?;
    let sync = SyncRecord { leader: Some("a".into()), ..SyncRecord::default() };
    let outcome = a.dcs.set_sync(&sync, Some(&1_u64.into()), short()).await;
    assert!(!matches!(outcome, Ok(Write::Applied(_))), "{what}: {outcome:?}");
    must_fail(a.dcs.set_config(&Map::new(), None, short()).await.map(drop), "configuration")?;
    let outcome = a.dcs.initialize(InitializeWrite::CreateOnly, "7123456789012345678", short()).await;
    assert!(!matches!(outcome, Ok(Write::Applied(_))), "{what}: {outcome:?}");
    must_fail(a.dcs.delete_cluster(short()).await, "deleting")
}

/// An ingress without a matching route returns such errors, and so does an API server that has not registered its paths yet.
pub(super) async fn proxy_404_and_409_do_not_lose_the_lock(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_endpoints(Arc::clone(&servers)).await?;
    let proxy = FaultProxy::start(&servers).await?;
    let a = fixture.member_behind("a", &proxy).await?;
    disable_cached_loads(&a);
    a.acquire().await?;
    for (code, body) in [(404, "404 page not found"), (404, "default backend - 404"), (409, ""), (409, r#"{"reason":"Conflict"}"#)] {
        let what = format!("{code} {body}");
        // Writes fail, but the lock can be read and is unchanged.
        proxy.inject(Request::Patch, Fault::Respond(code, body), usize::MAX);
        let error = a.dcs.renew_leader(&a.seen(), with_time_to_reread()).await.err().ok_or_else(|| format!("{what}: a renewal"))?;
        assert_eq!(error.kind, ErrorKind::Unavailable, "{what}");
        proxy.heal();
        assert_still_leads(&fixture, &a, &what).await?;
        // Reads of the lock fail.
        proxy.inject(Request::Get, Fault::Respond(code, body), usize::MAX);
        assert!(a.dcs.load(short()).await.is_err(), "{what}");
        assert!(a.dcs.release_leader(None, short()).await.is_err(), "{what}");
        proxy.heal();
        assert_still_leads(&fixture, &a, &what).await?;
        // One write fails, and the retry reaches the server.
        proxy.inject(Request::Patch, Fault::Respond(code, body), 1);
        a.renew().await.map_err(|error| format!("{what}: {error}"))?;
    }
    // A well-formed but false `NotFound`: a read shows that the lock is unchanged.
    let absent = r#"{"kind":"Status","status":"Failure","reason":"NotFound","message":"endpoints \"demo\" not found","code":404}"#;
    proxy.inject(Request::Patch, Fault::Respond(404, absent), 1);
    a.renew().await?;
    proxy.inject(Request::Patch, Fault::Respond(404, absent), usize::MAX);
    assert!(a.dcs.renew_leader(&a.seen(), with_time_to_reread()).await.is_err());
    proxy.heal();
    assert_still_leads(&fixture, &a, "said to be absent").await
}

pub(super) async fn client_honors_retry_after_header(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_config_maps(Arc::clone(&servers)).await?;
    let proxy = FaultProxy::start(&servers).await?;
    let a = fixture.member_behind("a", &proxy).await?;
    a.acquire().await?;
    let clock = BootClock;
    // `Retry-After` is honored with any status code.
    for code in [429, 503, 403] {
        proxy.inject(Request::Patch, Fault::Headers(code, &[("retry-after", "1")]), 1);
        let before = clock.now();
        a.renew().await?;
        let took = clock.now() - before;
        assert!(took >= Duration::from_secs(1), "{code}: {took:?}");
    }
    // The requested delay exceeds the deadline, so the call fails without a retry.
    proxy.inject(Request::Patch, Fault::Headers(503, &[("retry-after", "60")]), 1);
    let (sent, before) = (proxy.count(Request::Patch), clock.now());
    let error = a.try_renew().await.err().ok_or("there is no time for that")?;
    assert!(clock.now() - before < TIMING.retry_timeout, "nobody waits for the end of a time that does not suffice");
    assert_eq!(proxy.count(Request::Patch), sent + 1);
    assert_eq!(error.fate, Fate::Unknown);
    Ok(())
}

pub(super) async fn configured_status_codes_are_retried(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_config_maps(Arc::clone(&servers)).await?;
    let proxy = FaultProxy::start(&servers).await?;
    let tries = async |codes: serde_json::Value| -> Result<bool, BoxError> {
        let mut section = fixture.section();
        section.insert("retriable_http_codes".to_owned(), codes);
        let config = fixture.config_through(&proxy, &json!({"token": ADMIN}), &section)?;
        let a = fixture.member_with("a", "10.0.0.1", config).await?;
        proxy.inject(Request::PatchPod, Fault::Respond(403, "{}"), 1);
        let touched = a.touch("running", &fastrand::u64(..).to_string()).await;
        proxy.heal();
        Ok(touched.is_ok())
    };
    assert!(!tries(json!([])).await?);
    assert!(tries(json!([403])).await?);
    assert!(tries(json!("502, 403")).await?);
    Ok(())
}

/// Checks the reasons that the error table relies on against a real server. 429 and 5xx cannot be provoked.
pub(super) async fn real_server_reasons_match_the_error_table(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_config_maps(servers).await?;
    let api = &fixture.api;
    let maps = format!("/api/v1/namespaces/{}/configmaps", fixture.namespace);
    let object = |name: &str, annotation: &str| json!({"metadata": {"name": name, "annotations": {"x": annotation}}});
    api.create(&maps, &object("x", "")).await?;
    let one = format!("{maps}/x");
    let stale = json!({"metadata": {"resourceVersion": "1", "annotations": {"x": "y"}}});
    let (merge, json_type) = ("application/strategic-merge-patch+json", "application/json");
    let bodies = [object("x", "y"), json!([1]), object("y", &"y".repeat(300 << 10)), object("z", &"z".repeat(4 << 20))];
    let [again, invalid_body, long, huge] = &bodies;
    let cases = [
        (400, "BadRequest", api.ask("PATCH", &one, merge, Some(invalid_body)).await?),
        (401, "Unauthorized", api.as_user("nobody").ask("GET", &maps, "", None).await?),
        (403, "Forbidden", api.as_user(ALICE).ask("GET", &maps, "", None).await?),
        (404, "NotFound", api.ask("GET", &format!("{maps}/nothing"), "", None).await?),
        (405, "MethodNotAllowed", api.ask("POST", &one, json_type, Some(again)).await?),
        (409, "Conflict", api.ask("PATCH", &one, merge, Some(&stale)).await?),
        (409, "AlreadyExists", api.ask("POST", &maps, json_type, Some(again)).await?),
        (413, "RequestEntityTooLarge", api.ask("POST", &maps, json_type, Some(huge)).await?),
        (415, "UnsupportedMediaType", api.ask("PATCH", &one, "text/plain", Some(again)).await?),
        (422, "Invalid", api.ask("POST", &maps, json_type, Some(long)).await?),
    ];
    for (code, reason, (status, body)) in cases {
        assert_eq!((status, body["reason"].as_str()), (code, Some(reason)), "{body}");
        assert_eq!(body["code"], code, "{body}");
    }
    // An expired version is reported as an event in the stream, after a 200 response. For resources in the server's watch cache, expiry
    // takes a long time. Events are served directly from etcd, so a compaction expires their versions.
    let now = fixture.object(&maps).await?["metadata"]["resourceVersion"].as_str().unwrap_or_default().to_owned();
    let compaction_url = format!("http://{}/v3/kv/compaction", fixture.servers.addresses()[1]);
    let compacted = reqwest::Client::new().post(compaction_url).body(json!({"revision": now}).to_string()).send().await?;
    assert!(compacted.status().is_success(), "{}", compacted.text().await?);
    let events = format!("/api/v1/namespaces/{}/events?watch=true&resourceVersion=1&timeoutSeconds=1", fixture.namespace);
    let (code, body) = api.ask("GET", &events, "", None).await?;
    assert_eq!((code, &body["type"]), (200, &json!("ERROR")), "{body}");
    assert_eq!((&body["object"]["code"], &body["object"]["reason"]), (&json!(410), &json!("Expired")), "{body}");
    Ok(())
}
