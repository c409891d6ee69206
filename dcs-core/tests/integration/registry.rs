//! Tests opening stores by section and URL, and elections on an open store, in virtual time.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::election::ElectionBuilder;
use dcs_core::memory::Server;
use dcs_core::options::Options;
use dcs_core::registry::{Backend, Factory, KeyValueBackend, OpenError, Registry, Store, StoreConfig, StoreUrl};
use dcs_core::{Deadline, ErrorKind, Expect, KeyValueStore, Timing, TokioClock};
use serde_json::json;
use tokio::time::sleep;

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

struct InMemory(Arc<Server>);

#[async_trait]
impl Factory for InMemory {
    fn section(&self) -> &'static str {
        "memory"
    }

    fn options(&self) -> Option<&'static [&'static str]> {
        Some(&["hosts", "size", "password"])
    }

    fn check(&self, config: &StoreConfig) -> Result<(), OpenError> {
        Options::new("memory", &config.options).number("size", 1)?;
        Ok(())
    }

    async fn open(&self, config: &StoreConfig) -> Result<Box<dyn Backend>, OpenError> {
        Ok(Box::new(KeyValueBackend::new(self.0.client(config.timing), config)))
    }

    fn read_url(&self, url: &StoreUrl) -> Result<StoreConfig, OpenError> {
        Ok(url.config([("hosts", url.addresses(7).into())]))
    }
}

fn server() -> Arc<Server> {
    Server::new(Arc::new(TokioClock::default()))
}

async fn open(server: &Arc<Server>) -> Store {
    let registry = Registry::new().with(InMemory(Arc::clone(server)));
    let mut config = registry.read_url("memory:///jobs").expect("a URL");
    config.clock = Arc::clone(server.clock());
    registry.open(config).await.expect("it opens")
}

/// Runs one leadership of a new candidate, and returns its fencing token.
async fn lead_once(store: &Store, name: &str) -> Option<u64> {
    let election = store.election("reports", name).start().expect("valid");
    let leadership = election.campaign().await.expect("the store works");
    let token = leadership.fencing_token();
    leadership.resign().await.expect("released");
    token
}

#[test]
fn url_yields_hosts_namespace_and_options() {
    let registry = Registry::new().with(InMemory(server()));
    for (url, namespace, options) in [
        ("memory://", None, json!({"hosts": ["localhost:7"]})),
        (" MEMORY://a:1,[::1]/ns/ ", Some("/ns/"), json!({"hosts": ["a:1", "[::1]:7"]})),
        ("memory://a/?password=p%26q+r=@/&", None, json!({"hosts": ["a:7"], "password": "p&q+r=@/"})),
    ] {
        let config = registry.read_url(url).expect(url);
        assert_eq!((config.namespace.as_deref(), json!(config.options)), (namespace, options), "{url}");
    }
}

#[tokio::test]
async fn open_errors_give_reason_and_hide_password() {
    let registry = Registry::new().with(InMemory(server()));
    for (url, expected) in [
        ("a:1", "needs a scheme"),
        ("redis://a", "no backend is registered for `redis`; this program has: memory"),
        ("memory://a:70000", "The port `70000`"),
        ("memory://a:x?password=secret", "is not a port"),
        ("memory://u:secret@a", "credentials as parameters"),
        ("memory://u:secret/x@a", "credentials as parameters"),
        ("memory://a&password=secret", "begin with `?`"),
        ("memory://a/ns&password=secret", "begin with `?`"),
        ("memory://a?size=https://root:secret@a", "`memory.size`"),
        ("memory://a?secret", "option=value"),
        ("memory://a?password=secret%ff", "UTF-8"),
        ("memory://a?size=0", "`memory.size`: it must be at least 1"),
    ] {
        let message = registry.open_url(url).await.expect_err(url).to_string();
        assert!(message.contains(expected) && !message.contains("secret"), "{url}: {message}");
    }
    assert!(registry.open_section("memory", json!("text")).await.is_err());
}

#[tokio::test]
async fn reload_rejects_changed_servers_or_namespace() {
    let registry = Registry::new().with(InMemory(server()));
    let store = registry.open_url("memory://a/ns").await.expect("it opens");
    for (url, expected) in
        [("memory://a/ns", None), ("memory://b/ns", Some("the servers in `memory` changed")), ("memory://a/other", Some("namespace"))]
    {
        let refusal = store.reload(registry.read_url(url).expect(url)).await.err();
        assert_eq!(
            refusal.as_ref().map(|error| expected.is_some_and(|text| error.message.contains(text))),
            expected.map(|_| true),
            "{refusal:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn builder_rejects_invalid_settings() {
    let store = open(&server()).await;
    let valid = || store.election("reports", "a");
    let timing = |ttl, loop_wait, retry| Timing { ttl: secs(ttl), loop_wait: secs(loop_wait), retry_timeout: secs(retry) };
    let cases: [(ElectionBuilder, &str); 10] = [
        (store.election("reports", " "), "candidate's name"),
        (store.election("/", "a"), "election's name"),
        (valid().value("x".repeat(16 * 1024 + 1)), "16384"),
        (valid().ttl(Duration::ZERO), "from 1 second"),
        (valid().ttl(Duration::MAX), "to 24 hours"),
        (valid().timing(timing(30, 0, 10)), "greater than zero"),
        (valid().timing(timing(30, 25, 10)), "exceeds ttl"),
        (valid().timing(timing(30, u64::MAX, u64::MAX)), "exceeds ttl"),
        (valid().margin(secs(16)), "half of ttl"),
        (valid().timing(timing(30, 28, 1)), "before its first renewal"),
    ];
    for (builder, expected) in cases {
        let message = builder.start().expect_err(expected).to_string();
        assert!(message.contains(expected), "{message}");
    }
}

/// A candidate that saw the last token continues from it. A candidate that starts after the wipe begins at 1.
#[tokio::test(start_paused = true)]
async fn token_continues_after_wipe_only_if_seen_before() {
    let server = server();
    let store = open(&server).await;
    assert_eq!((lead_once(&store, "a").await, lead_once(&store, "b").await), (Some(1), Some(2)));
    let witness = store.election("reports", "c").start().expect("valid");
    sleep(secs(1)).await;
    server.wipe();
    assert_eq!(lead_once(&open(&server).await, "d").await, Some(1));
    assert_eq!(witness.campaign().await.expect("the store works").fencing_token(), Some(3));
}

#[tokio::test(start_paused = true)]
async fn election_continues_from_token_in_the_released_format() {
    let (server, stored) = (server(), br#"{"token":41,"leader":"b","value":"b:80"}"#);
    server.client(Timing::default()).put("/jobs/reports/term", stored, Expect::Any, Deadline::after(secs(1))).await.expect("written");
    assert_eq!(lead_once(&open(&server).await, "a").await, Some(42));
}

#[tokio::test(start_paused = true)]
async fn damaged_token_ends_campaign_and_is_preserved() {
    let server = server();
    for damaged in ["", "7", r#"{"token": -1}"#, r#"{"token": 18446744073709551615, "leader": "", "value": ""}"#] {
        let outside = server.client(Timing::default());
        outside.put("/jobs/reports/term", damaged.as_bytes(), Expect::Any, Deadline::after(secs(1))).await.expect("written");
        let election = open(&server).await.election("reports", "a").start().expect("valid");
        let error = election.campaign().await.expect_err(damaged);
        assert!(error.kind == ErrorKind::Malformed && error.chain().contains("/jobs/reports/term"), "{}", error.chain());
        assert_eq!(server.entries().iter().map(|entry| entry.value.as_slice()).collect::<Vec<_>>(), [damaged.as_bytes()]);
    }
}

#[tokio::test(start_paused = true)]
async fn requests_grow_linearly_with_mixed_ttl_elections() {
    let mut per_election = Vec::new();
    for count in [10, 100] {
        let server = server();
        let store = open(&server).await;
        let mut leading = Vec::new();
        for number in 0..count {
            let election = store.election(format!("job-{number}"), "a").ttl(secs([30, 6][number % 2])).start().expect("valid");
            leading.push((election.campaign().await.expect("the store works"), election));
        }
        let before = server.requests();
        sleep(secs(60)).await;
        assert!(leading.iter().all(|(leadership, _)| leadership.lease().is_ok()));
        per_election.push((server.requests() - before) / count as u64);
    }
    // One read and one renewal for each `loop_wait`: 12 and 60 in a minute.
    assert!(per_election.iter().all(|requests| *requests <= 40), "{per_election:?}");
}

/// After the first election is dropped, its successor waits until the lock has been released.
#[tokio::test(start_paused = true)]
async fn duplicate_candidate_name_on_one_store_is_rejected() {
    let store = open(&server()).await;
    let first = store.election("reports", "a").start().expect("valid");
    let leadership = first.campaign().await.expect("the store works");
    let refusal = store.election("/reports/", "a").start().expect_err("the name is in use");
    assert!(refusal.to_string().contains("already a candidate"), "{refusal}");

    drop(first);
    let second = store.election("reports", "a").start().expect("the name is free");
    let mut campaign = std::pin::pin!(second.campaign());
    assert!(tokio::time::timeout(secs(10), &mut campaign).await.is_err(), "two leaders");
    drop(leadership);
    let successor = campaign.await.expect("the store works");
    assert_eq!(successor.fencing_token(), Some(2));
    assert!(tokio::time::timeout(secs(120), successor.lost()).await.is_err(), "the first election released the lock of the second");
}

#[test]
fn password_with_slash_is_not_parsed_as_namespace() {
    let registry = Registry::new().with(InMemory(server()));
    for url in ["memory://u:12/secret@a", "memory://u:/secret@a:1/ns", "memory://u/v:secret@a"] {
        let message = registry.read_url(url).expect_err(url).to_string();
        assert!(message.contains("credentials as parameters") && !message.contains("secret"), "{message}");
    }
    for host in ["a", "a:2379,b:2379", "10.0.0.1:12", "localhost:12", "[::1]:12"] {
        assert_eq!(registry.read_url(&format!("memory://{host}/team@prod")).expect(host).namespace.as_deref(), Some("/team@prod"));
    }
}

#[tokio::test]
async fn misspelled_option_is_rejected_with_suggestion() {
    let registry = Registry::new().with(InMemory(server()));
    for (query, expected) in [
        ("passwd=secret", "unknown option `passwd`; did you mean `password`?"),
        ("SIZE=1", "did you mean `size`?"),
        ("pass=secret", "did you mean `password`?"),
        ("colour=red", "unknown option `colour`; the options are: hosts, size, password"),
        ("password=a&secret=b", "`%26`"),
    ] {
        let message = registry.read_url(&format!("memory://a?{query}")).expect_err(query).to_string();
        assert!(message.contains(expected) && !message.contains("secret"), "{message}");
    }
    let refusal = registry.open_section("memory", json!({"passwd": "x"})).await.expect_err("a typo");
    assert!(refusal.message.contains("did you mean `password`?"), "{refusal}");
    registry.open_section("memory", json!({"colour": "red"})).await.expect("a section may hold the host's own keys");
}

#[tokio::test(start_paused = true)]
async fn closing_store_ends_only_its_elections() {
    let server = server();
    let store = open(&server).await;
    let [a, b] = ["a", "b"].map(|name| store.election("reports", name).start().expect("valid"));
    let leadership = a.campaign().await.expect("the store works");
    let (lease, mut observer) = (leadership.lease().expect("it leads"), a.observe());
    let closing = async {
        let (queued, waiting, ()) = tokio::join!(a.campaign(), b.campaign(), store.close());
        while observer.next().await.is_some() {}
        [queued, waiting, b.campaign().await]
    };
    for campaign in tokio::time::timeout(secs(1), closing).await.expect("everything ends at once") {
        assert!(campaign.is_err_and(|error| error.chain().contains("the store is closed")));
    }
    assert!(leadership.lease().is_err() && store.election("other", "a").start().is_err());
    assert_eq!(lead_once(&open(&server).await, "c").await, Some(2));
    assert!(server.clock().now() >= lease.valid_until(), "the work may run until its lease ends");
}

#[tokio::test(start_paused = true)]
async fn store_lists_only_the_clusters_of_its_namespace() {
    let server = server();
    let (store, client) = (open(&server).await, server.client(Timing::default()));
    assert!(store.clusters(Deadline::after(secs(1))).await.expect("listed").is_empty());
    lead_once(&store, "alice").await;
    let clusters = ["/jobs/a/initialize", "/jobs/a/config", "/jobs/b/config", "/jobs/citus/0/initialize", "/jobs/members/config"];
    for key in clusters.into_iter().chain(["/jobs/a/members/config", "/jobs/config", "/jobs2/c/config", "/jobs/d/status"]) {
        client.put(key, b"{}", Expect::Any, Deadline::after(secs(1))).await.expect("written");
    }
    assert_eq!(Vec::from_iter(store.clusters(Deadline::after(secs(1))).await.expect("listed")), ["a", "b", "citus/0", "members"]);
}
