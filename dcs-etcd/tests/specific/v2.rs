//! Tests for the v2 API.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::adapter::KeyValueDcs;
use dcs_core::keys::ClusterPath;
use dcs_core::model::{Leader, Lsn, MemberRecord, Status};
use dcs_core::{
    Acquisition, BootClock, Clock, Consistency, Dcs, Deadline, Entry, Error, ErrorKind, Expect, Fate, KeyValueStore, LockAttempt,
    LockRenewal, Renewal, Timing,
};
use dcs_etcd::v2::{Config, EtcdV2};
use futures::future::join_all;
use serde_json::{Value, json};
use store_servers::certificates::CertificateDir;
use store_servers::conformance::TIMING;
use store_servers::etcd::Options;
use store_servers::eventually;

use crate::fault_proxy::{Delivery, FakeResponse, FaultProxy};
use crate::support::{Cluster, can_run};
use crate::{LEADER, MEMBER, PREFIX, WAIT_TIMEOUT, briefly, soon};

fn with_v2(options: Options) -> Options {
    Options { more: vec!["--enable-v2".to_owned()], ..options }
}

fn store_with(section: Value, timing: Timing) -> EtcdV2 {
    let config = Config::from_section(section.as_object().expect("it is one")).expect("a good section");
    EtcdV2::new(config, timing, Arc::new(BootClock))
}

fn store(cluster: &Cluster) -> EtcdV2 {
    store_with(json!({"hosts": cluster.hosts()}), TIMING)
}

fn must<T>(outcome: Result<T, Error>) -> T {
    outcome.unwrap_or_else(|error| panic!("{}", error.chain()))
}

async fn assert_acquires(store: &EtcdV2, owner: &str) {
    let outcome = must(store.acquire_lock(LEADER, owner, soon()).await);
    assert!(matches!(outcome, LockAttempt::Won(_)), "{outcome:?}");
}

async fn existing(store: &EtcdV2, key: &str) -> Entry {
    must(store.get(key, soon()).await).unwrap_or_else(|| panic!("{key} does not exist"))
}

#[tokio::test]
async fn disabled_v2_api_yields_a_configuration_hint() {
    if !can_run("disabled_v2_api_yields_a_configuration_hint") {
        return;
    }
    let cluster = Cluster::start(&Options::default()).await;
    let a = store(&cluster);
    let error = a.read(PREFIX, Consistency::Relaxed, briefly()).await.expect_err("it is off");
    let text = error.chain();
    assert_eq!(error.kind, ErrorKind::Unavailable, "{text}");
    assert!(text.contains("--enable-v2") && text.contains("`etcd3`"), "{text}");
}

#[tokio::test]
async fn retry_timeout_preserves_the_first_error() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let proxy = FaultProxy::start(silent.local_addr().expect("it is bound")).await;
    proxy.inject_next("/v2/keys", Delivery::Dropped, &FakeResponse::http(404, "404 page not found\n"));
    // With this `retry_timeout`, only the deadline ends an attempt.
    let store = store_with(json!({"host": proxy.host()}), Timing { retry_timeout: WAIT_TIMEOUT, ..TIMING });
    let text = store.read(PREFIX, Consistency::Relaxed, briefly()).await.expect_err("the API is off").chain();
    assert!(text.contains("--enable-v2"), "{text}");
}

#[tokio::test]
async fn v2_and_v3_have_separate_key_spaces() {
    if !can_run("v2_and_v3_have_separate_key_spaces") {
        return;
    }
    let cluster = Cluster::start(&with_v2(Options::default())).await;
    assert_acquires(&store(&cluster), "old").await;
    crate::assert_acquires(&crate::store(&cluster), "new").await;
    assert_eq!(existing(&store(&cluster), LEADER).await.value, b"old");
}

#[tokio::test]
async fn handle_survives_renewal_but_not_recreation() {
    if !can_run("handle_survives_renewal_but_not_recreation") {
        return;
    }
    let cluster = Cluster::start(&with_v2(Options::default())).await;
    let (a, b) = (store(&cluster), store(&cluster));
    assert_acquires(&a, "a").await;
    let first = existing(&a, LEADER).await;
    let renewal = must(a.renew_lock(LEADER, "a", &first, soon()).await);
    let LockRenewal::Kept(held) = renewal else { panic!("{renewal:?}") };
    assert!(held.lease.is_valid(BootClock.now()));
    let second = existing(&a, LEADER).await;
    assert_eq!((held.written.as_ref(), &second.handle), (Some(&second.revision), &first.handle));
    assert_ne!(second.revision, first.revision);

    assert_eq!(must(b.renew_lock(LEADER, "b", &second, soon()).await), LockRenewal::Lost);
    assert_eq!(existing(&b, LEADER).await, second, "somebody else's renewal left it alone");
    assert_eq!(must(a.release_lock(LEADER, &first, soon()).await), dcs_core::Deletion::Refused, "it was renewed since");
    must(a.delete(LEADER, Expect::Any, soon()).await);
    let renewal = must(a.renew_lock(LEADER, "a", &second, soon()).await);
    assert!(matches!(renewal, LockRenewal::Kept(_)), "{renewal:?}");
    assert_ne!(existing(&a, LEADER).await.handle, first.handle);
    // A write without a ttl makes the key permanent, so it no longer has a handle.
    must(a.put(LEADER, b"a", Expect::Any, soon()).await);
    assert_eq!(existing(&a, LEADER).await.handle, None);
}

#[tokio::test]
async fn machines_endpoint_discovers_unconfigured_servers() {
    if !can_run("machines_endpoint_discovers_unconfigured_servers") {
        return;
    }
    let cluster = Cluster::start(&with_v2(Options::three())).await;
    let a = store_with(json!({"host": cluster.hosts()[0]}), TIMING);
    must(a.read(PREFIX, Consistency::Relaxed, soon()).await);
    eventually("the members are known", WAIT_TIMEOUT, || async {
        let text = format!("{a:?}");
        let known = cluster.hosts().iter().filter(|host| text.contains(host.as_str())).count();
        if known == 3 { Ok(()) } else { Err(text) }
    })
    .await;
    cluster.kill(0);
    must(a.read(PREFIX, Consistency::Relaxed, soon()).await);
    // The remaining servers may have to elect a leader first.
    eventually("the lock is taken", WAIT_TIMEOUT, || async {
        match a.acquire_lock(LEADER, "a", soon()).await {
            Ok(_) => Ok(()),
            Err(error) => Err(error.chain()),
        }
    })
    .await;
}

/// Sends an administrative request, authenticated as root if authentication is enabled.
async fn administer(cluster: &Cluster, method: reqwest::Method, path: &str, body: Value) -> u16 {
    let url = format!("http://{}{path}", cluster.hosts()[0]);
    let request = reqwest::Client::new().request(method, url).basic_auth("root", Some("rootpw")).json(&body);
    request.send().await.expect("etcd answers").status().as_u16()
}

#[tokio::test]
async fn authentication_requires_the_correct_password() {
    if !can_run("authentication_requires_the_correct_password") {
        return;
    }
    let cluster = Cluster::start(&with_v2(Options::default())).await;
    let put = |path: &'static str, body: Value| administer(&cluster, reqwest::Method::PUT, path, body);
    let of_service = json!({"kv": {"read": ["/service/*"], "write": ["/service/*"]}});
    let steps = [
        put("/v2/auth/users/root", json!({"user": "root", "password": "rootpw"})).await,
        put("/v2/auth/roles/service", json!({"role": "service", "permissions": of_service})).await,
        put("/v2/auth/users/quorate", json!({"user": "quorate", "password": "secret", "roles": ["service"]})).await,
        put("/v2/auth/enable", json!({})).await,
        // Unauthenticated clients get the guest role, so revoke its permissions.
        put("/v2/auth/roles/guest", json!({"role": "guest", "revoke": {"kv": {"read": ["/*"], "write": ["/*"]}}})).await,
    ];
    assert!(steps.iter().all(|status| (200..300).contains(status)), "{steps:?}");

    let as_user = |password: &str| json!({"hosts": cluster.hosts(), "username": "quorate", "password": password});
    let good = store_with(as_user("secret"), TIMING);
    assert_acquires(&good, "a").await;
    for bad in [json!({"hosts": cluster.hosts()}), as_user("wrong")] {
        let error = store_with(bad, TIMING).put(MEMBER, b"{}", Expect::Any, soon()).await.expect_err("it is refused");
        assert_eq!((error.kind, error.fate), (ErrorKind::Denied, Fate::NotApplied), "{}", error.chain());
    }
    let error = good.put("/elsewhere", b"", Expect::Any, soon()).await.expect_err("it may not");
    assert_eq!(error.kind, ErrorKind::Denied, "{}", error.chain());

    // After a password change, requests are denied until the client reloads its credentials.
    let changed = put("/v2/auth/users/quorate", json!({"user": "quorate", "password": "new"})).await;
    assert_eq!(changed, 200);
    let seen = Entry { key: LEADER.to_owned(), value: b"a".to_vec(), revision: 1_u64.into(), handle: None };
    let error = good.renew_lock(LEADER, "a", &seen, soon()).await.expect_err("it is refused");
    assert_eq!(error.kind, ErrorKind::Denied, "{}", error.chain());
    let config = Config::from_section(as_user("new").as_object().expect("it is one")).expect("a good section");
    good.set_access(&config).await.expect("nothing is wrong with it");
    assert!(matches!(must(good.renew_lock(LEADER, "a", &seen, soon()).await), LockRenewal::Kept(_)));
}

#[tokio::test]
async fn tls_with_client_certificates() {
    const TEST: &str = "tls_with_client_certificates";
    if !can_run(TEST) {
        return;
    }
    let Some(workshop) = CertificateDir::open() else {
        return store_servers::report_not_run(TEST, "no `openssl` on the PATH; `apt-get install openssl` installs it");
    };
    let ca = workshop.self_signed("authority", "DNS:authority");
    let signed = |name: &str| workshop.signed_by(&ca, name, "DNS:localhost,IP:127.0.0.1", "10");
    let (server, client, next) = (signed("server"), signed("client"), signed("next"));
    let options =
        Options { client_ca: Some(ca.cert.clone()), address: Some(std::net::Ipv4Addr::LOCALHOST.into()), ..Options::with_tls(&server) };
    let cluster = Cluster::start(&with_v2(options)).await;
    let section =
        |cert: &Path, key: &Path| json!({"hosts": cluster.hosts(), "protocol": "https", "cacert": ca.cert, "cert": cert, "key": key});
    let config = |section: Value| Config::from_section(section.as_object().expect("it is one")).expect("a good section");
    let a = store_with(section(&client.cert, &client.key), TIMING);
    assert_acquires(&a, "a").await;
    let seen = existing(&a, LEADER).await;
    // Connect by host name instead of IP address. The certificate covers both.
    let port = cluster.addresses()[0].port();
    let named = json!({"host": "localhost", "port": port, "protocol": "https", "cacert": ca.cert, "cert": client.cert, "key": client.key});
    must(store_with(named, TIMING).read(PREFIX, Consistency::Relaxed, soon()).await);

    let without = store_with(json!({"hosts": cluster.hosts(), "protocol": "https", "cacert": ca.cert}), TIMING);
    let error = without.read(PREFIX, Consistency::Relaxed, briefly()).await.expect_err("a certificate is asked for");
    assert_eq!(error.kind, ErrorKind::Unavailable, "{}", error.chain());
    let other = store_with(json!({"hosts": cluster.hosts(), "protocol": "https", "cacert": client.cert}), TIMING);
    let error = other.read(PREFIX, Consistency::Relaxed, briefly()).await.expect_err("nobody vouches for the server");
    assert!(error.chain().contains("UnknownIssuer"), "{}", error.chain());

    // Reloading the certificates keeps the lock, and unusable files are rejected.
    let missing = config(section(&next.cert, &workshop.path().join("missing.key")));
    assert!(a.set_access(&missing).await.expect_err("there is no such file").to_string().contains("missing.key"));
    std::fs::remove_file(&client.cert).expect("it is there");
    a.set_access(&config(section(&next.cert, &next.key))).await.expect("nothing is wrong with them");
    assert!(matches!(must(a.renew_lock(LEADER, "a", &seen, soon()).await), LockRenewal::Kept(_)));
}

/// Overflows etcd's event history, which holds 1,000 changes.
async fn overflow_the_history(store: &EtcdV2) {
    for _ in 0..11 {
        for outcome in join_all((0..100).map(|_| store.put("/elsewhere", b"x", Expect::Any, soon()))).await {
            must(outcome);
        }
    }
}

#[tokio::test]
async fn writes_of_other_clusters_do_not_wake_a_follower() {
    if !can_run("writes_of_other_clusters_do_not_wake_a_follower") {
        return;
    }
    let cluster = Cluster::start(&with_v2(Options::default())).await;
    let (a, b) = (store(&cluster), store_with(json!({"hosts": cluster.hosts()}), SLOW_TIMING));
    assert_acquires(&b, "b").await;
    let after = must(a.read(PREFIX, Consistency::Relaxed, soon()).await).cursor;
    overflow_the_history(&b).await;
    let changes = must(a.wait_for_changes(PREFIX, after, Deadline::after(Duration::from_secs(2))).await);
    assert!(!changes.unnamed && changes.keys.is_empty(), "{changes:?}");
    must(b.delete(LEADER, Expect::Any, soon()).await);
    let changes = must(a.wait_for_changes(PREFIX, changes.cursor, soon()).await);
    assert_eq!(changes.keys.first().map(|change| change.kind), Some(dcs_core::ChangeKind::Deleted), "{changes:?}");
}

#[tokio::test]
async fn history_overflow_is_reported_as_unnamed_change() {
    if !can_run("history_overflow_is_reported_as_unnamed_change") {
        return;
    }
    let cluster = Cluster::start(&with_v2(Options::default())).await;
    let (a, b) = (store(&cluster), store_with(json!({"hosts": cluster.hosts()}), SLOW_TIMING));
    let after = must(a.read(PREFIX, Consistency::Relaxed, soon()).await).cursor;
    assert_acquires(&b, "b").await;
    overflow_the_history(&b).await;
    let changes = must(a.wait_for_changes(PREFIX, after, soon()).await);
    assert!(changes.unnamed && changes.cursor > after, "{changes:?}");
    // The watch continues from the new cursor.
    must(b.delete(LEADER, Expect::Any, soon()).await);
    let changes = must(a.wait_for_changes(PREFIX, changes.cursor, soon()).await);
    assert_eq!(changes.keys.first().map(|change| change.kind), Some(dcs_core::ChangeKind::Deleted), "{changes:?}");
}

/// A ttl long enough that no key expires during a test.
const SLOW_TIMING: Timing =
    Timing { ttl: Duration::from_secs(60), loop_wait: Duration::from_secs(1), retry_timeout: Duration::from_secs(8) };

/// Error responses in etcd's format and in others, each with whether the request may still have been applied.
fn error_responses() -> Vec<(FakeResponse, bool)> {
    let etcd_error = |status: u16, code: u32, cause: &str| {
        let body = json!({"errorCode": code, "message": "made up", "cause": cause, "index": 7});
        FakeResponse::http(status, &body.to_string())
    };
    let definite =
        [etcd_error(403, 102, ""), etcd_error(400, 104, ""), etcd_error(401, 110, "Insufficient credentials"), etcd_error(400, 203, "")];
    let ambiguous = [
        etcd_error(500, 300, "etcdserver: request timed out"),
        etcd_error(500, 300, "etcdserver: no leader"),
        etcd_error(500, 301, ""),
        etcd_error(400, 400, ""),
        etcd_error(400, 401, ""),
        etcd_error(500, 999, ""),
        FakeResponse::http(200, "<html>welcome</html>"),
        FakeResponse::http(200, ""),
        FakeResponse::http(200, "{}"),
        FakeResponse::http(200, r#"{"action":"set","node":{"key":"/x"}}"#),
    ];
    let status = |status: u16| FakeResponse::http(status, "no");
    let definite = definite.into_iter().chain([301, 400, 401, 403, 404, 405, 413, 429].map(status));
    let ambiguous = ambiguous.into_iter().chain([408, 500, 502, 503, 504].map(status));
    definite.map(|response| (response, false)).chain(ambiguous.map(|response| (response, true))).collect()
}

async fn survives(cluster: &Cluster, number: usize, response: &FakeResponse, may_be_done: bool) {
    let proxy = FaultProxy::start(cluster.addresses()[0]).await;
    let store = Arc::new(store_with(json!({"host": proxy.host(), "use_proxies": true}), SLOW_TIMING));
    let scope = format!("injection-{number}");
    let dcs = KeyValueDcs::new(store.clone(), Arc::new(BootClock), ClusterPath::new(None, &scope), "a".into(), SLOW_TIMING);
    let deadline = || Deadline::after(SLOW_TIMING.retry_timeout);
    let leader = async || -> Option<Leader> { must(dcs.load(deadline()).await).leader };

    for delivery in [Delivery::Dropped, Delivery::Done] {
        if delivery == Delivery::Done && !may_be_done {
            continue;
        }
        let what = format!("acquiring, {response:?}, the request {delivery:?}");
        proxy.inject_next("PUT", delivery, response);
        let outcome = dcs.attempt_to_acquire_leader(deadline()).await;
        proxy.stop();
        match (outcome, leader().await) {
            (Ok(Acquisition::Won(lease)), Some(_)) => assert!(lease.is_valid(BootClock.now()), "{what}"),
            (Err(_), None) => assert!(matches!(must(dcs.attempt_to_acquire_leader(deadline()).await), Acquisition::Won(_)), "{what}"),
            (Err(_), Some(_)) if delivery == Delivery::Done => {}
            (outcome, leader) => panic!("{what}: {outcome:?}, and {leader:?} leads"),
        }
        for part in ["GET /v2/keys", "PUT /v2/keys"] {
            let seen = leader().await.unwrap_or_else(|| panic!("{what}: nobody leads"));
            let what = format!("leading, {response:?} to {part}, the request {delivery:?}");
            proxy.inject_next(part, delivery, response);
            let _ = dcs.load(deadline()).await;
            match dcs.renew_leader(&seen, deadline()).await {
                Ok(Renewal::Lost) => panic!("{what}: an error was taken for a lost lock"),
                Ok(Renewal::Renewed(lease)) => assert!(lease.is_valid(BootClock.now()), "{what}"),
                Err(error) => assert_ne!(error.kind, ErrorKind::HandleGone, "{what}: {}", error.chain()),
            }
            assert!(proxy.stop(), "{what}: it was not called");
            assert!(matches!(must(dcs.renew_leader(&seen, deadline()).await), Renewal::Renewed(_)), "{what}");
            assert_eq!(leader().await.map(|leader| leader.handle), Some(seen.handle), "{what}: the lock was made anew");
        }
        let what = format!("releasing, {response:?}, the request {delivery:?}");
        proxy.inject_next("DELETE", delivery, response);
        let released = dcs.release_leader(None, deadline()).await;
        proxy.stop();
        match (released, leader().await) {
            (Ok(true), None) => {}
            (Err(_), Some(_)) => assert!(must(dcs.release_leader(None, deadline()).await), "{what}"),
            (Err(_), None) if delivery == Delivery::Done => {}
            (released, leader) => panic!("{what}: {released:?}, and {leader:?} leads"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn error_responses_are_never_reported_as_lost_lock() {
    if !can_run("error_responses_are_never_reported_as_lost_lock") {
        return;
    }
    let cluster = Cluster::start(&with_v2(Options::default())).await;
    let errors = error_responses();
    join_all(errors.iter().enumerate().map(|(number, (response, done))| survives(&cluster, number, response, *done))).await;
}

#[tokio::test]
async fn leader_cycle_sends_four_requests_and_follower_two() {
    if !can_run("leader_cycle_sends_four_requests_and_follower_two") {
        return;
    }
    let cluster = Cluster::start(&with_v2(Options::default())).await;
    let counted = || {
        let names = ["etcd_http_received_total"];
        names.iter().filter_map(|name| store_servers::etcd::metric(&cluster, name, &[""])).sum::<u64>()
    };
    let member = |name: &str| {
        let store = Arc::new(store_with(json!({"hosts": cluster.hosts(), "use_proxies": true}), TIMING));
        KeyValueDcs::new(store, Arc::new(BootClock), ClusterPath::new(None, "demo"), name.into(), TIMING)
    };
    let (a, b) = (member("a"), member("b"));
    assert!(matches!(must(a.attempt_to_acquire_leader(soon()).await), Acquisition::Won(_)));
    must(b.load(soon()).await);
    for number in 0..3 {
        let before = counted();
        let seen = must(a.load(soon()).await).leader.expect("a leads");
        assert!(matches!(must(a.renew_leader(&seen, soon()).await), Renewal::Renewed(_)));
        must(a.touch_member(&MemberRecord::default(), soon()).await);
        must(a.write_status(&Status { last_lsn: Lsn(number), ..Status::default() }, false, soon()).await);
        let of_leader = counted() - before;
        must(b.load(soon()).await);
        must(b.touch_member(&MemberRecord::default(), soon()).await);
        assert_eq!((of_leader, counted() - before - of_leader), (4, 2), "polls not counted");
    }
}
