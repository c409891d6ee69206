//! Tests the adapter's default rollback detector on a backend that has none of its own.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::adapter::KeyValueDcs;
use dcs_core::keys::ClusterPath;
use dcs_core::memory::Server;
use dcs_core::model::Revision;
use dcs_core::{
    Capabilities, Changes, Consistency, Cursor, Dcs, Deadline, Deletion, Entry, Error, Expect, Handle, Interest, KeyValueStore,
    LockAttempt, LockRenewal, Snapshot, Timing, TokioClock, Wake, Write,
};
use serde_json::Map;

const PREFIX: &str = "/service/demo/";

fn soon() -> Deadline {
    Deadline::after(Duration::from_secs(5))
}

/// A backend that implements only the required methods, on top of the in-memory store.
#[derive(Debug)]
struct Backend {
    inner: Arc<dyn KeyValueStore>,
    /// Converts the revisions that reads return.
    convert_revision: fn(&Entry) -> Revision,
    /// Forwards the count of the in-memory store, as a wrapper from before `detects_rollbacks` does.
    forwards_count: bool,
    /// The response of a lagging server to relaxed reads.
    stale: Mutex<Option<Snapshot>>,
    linearizable_reads: Mutex<usize>,
}

impl Backend {
    fn new(server: &Arc<Server>) -> Self {
        Self {
            inner: server.client(Timing::default()),
            convert_revision: |entry| entry.revision.clone(),
            forwards_count: false,
            stale: Mutex::default(),
            linearizable_reads: Mutex::default(),
        }
    }
}

#[async_trait]
impl KeyValueStore for Backend {
    fn name(&self) -> &'static str {
        "outside"
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    fn set_timing(&self, timing: Timing) {
        self.inner.set_timing(timing);
    }

    fn rollbacks(&self) -> u64 {
        if self.forwards_count { self.inner.rollbacks() } else { 0 }
    }

    async fn read(&self, prefix: &str, consistency: Consistency, deadline: Deadline) -> Result<Snapshot, Error> {
        if consistency == Consistency::Linearizable {
            *self.linearizable_reads.lock().expect("not poisoned") += 1;
        } else if let Some(stale) = self.stale.lock().expect("not poisoned").clone() {
            return Ok(stale);
        }
        let mut snapshot = self.inner.read(prefix, consistency, deadline).await?;
        for entry in &mut snapshot.entries {
            entry.revision = (self.convert_revision)(entry);
        }
        Ok(snapshot)
    }

    async fn get(&self, key: &str, deadline: Deadline) -> Result<Option<Entry>, Error> {
        self.inner.get(key, deadline).await
    }

    async fn put(&self, key: &str, value: &[u8], expect: Expect<'_>, deadline: Deadline) -> Result<Write, Error> {
        self.inner.put(key, value, expect, deadline).await
    }

    async fn delete(&self, key: &str, expect: Expect<'_>, deadline: Deadline) -> Result<Deletion, Error> {
        self.inner.delete(key, expect, deadline).await
    }

    async fn delete_prefix(&self, prefix: &str, deadline: Deadline) -> Result<(), Error> {
        self.inner.delete_prefix(prefix, deadline).await
    }

    fn handle(&self) -> Option<Handle> {
        self.inner.handle()
    }

    async fn ensure_handle(&self, deadline: Deadline) -> Result<Handle, Error> {
        self.inner.ensure_handle(deadline).await
    }

    async fn put_bound(&self, key: &str, value: &[u8], deadline: Deadline) -> Result<Revision, Error> {
        self.inner.put_bound(key, value, deadline).await
    }

    async fn acquire_lock(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Error> {
        self.inner.acquire_lock(key, owner, deadline).await
    }

    async fn take_lock(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Error> {
        self.inner.take_lock(key, owner, deadline).await
    }

    async fn renew_lock(&self, key: &str, owner: &str, seen: &Entry, deadline: Deadline) -> Result<LockRenewal, Error> {
        self.inner.renew_lock(key, owner, seen, deadline).await
    }

    async fn release_lock(&self, key: &str, held: &Entry, deadline: Deadline) -> Result<Deletion, Error> {
        self.inner.release_lock(key, held, deadline).await
    }

    async fn wait_for_changes(&self, prefix: &str, after: Cursor, deadline: Deadline) -> Result<Changes, Error> {
        self.inner.wait_for_changes(prefix, after, deadline).await
    }
}

fn server() -> Arc<Server> {
    Server::new(Arc::new(TokioClock::default()))
}

fn member(server: &Server, backend: &Arc<Backend>, scope: &str) -> KeyValueDcs {
    let store = Arc::clone(backend) as Arc<dyn KeyValueStore>;
    KeyValueDcs::new(store, Arc::clone(server.clock()), ClusterPath::new(None, scope), "a".into(), Timing::default())
}

/// Writes `key` as another client.
async fn put(server: &Arc<Server>, key: &str, value: u64) {
    let client = server.client(Timing::default());
    client.put(&format!("{PREFIX}{key}"), value.to_string().as_bytes(), Expect::Any, soon()).await.expect("the store accepts the write");
}

/// Loads the cluster, and returns the rollback count.
async fn load(dcs: &KeyValueDcs) -> u64 {
    dcs.load(soon()).await.expect("the store responds");
    dcs.rollbacks()
}

#[tokio::test(start_paused = true)]
async fn lagging_server_is_not_a_rollback() {
    let server = server();
    let backend = Arc::new(Backend::new(&server));
    let dcs = member(&server, &backend, "demo");
    put(&server, "initialize", 1).await;
    let old = backend.read(PREFIX, Consistency::Relaxed, soon()).await.unwrap();
    for value in 2..5 {
        put(&server, "initialize", value).await;
        assert_eq!(load(&dcs).await, 0);
    }
    assert_eq!(*backend.linearizable_reads.lock().unwrap(), 0, "ordinary loads stay relaxed");

    *backend.stale.lock().unwrap() = Some(old);
    assert_eq!(dcs.load(soon()).await.unwrap().initialize.as_deref(), Some("4"));
    assert_eq!((dcs.rollbacks(), *backend.linearizable_reads.lock().unwrap()), (0, 1));
}

/// The contract does not order revisions. Here they are hashes, or versions that restart when the key is created again.
#[tokio::test(start_paused = true)]
async fn unordered_revisions_are_not_a_rollback() {
    fn value_of(entry: &Entry) -> u64 {
        String::from_utf8_lossy(&entry.value).parse().expect("a number")
    }
    let hash = |entry: &Entry| Revision::from(value_of(entry).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let version = |entry: &Entry| Revision::from(value_of(entry) % 5 + 1);
    for convert_revision in [hash, version] as [fn(&Entry) -> Revision; 2] {
        let server = server();
        let dcs = member(&server, &Arc::new(Backend { convert_revision, ..Backend::new(&server) }), "demo");
        for value in 0..50 {
            put(&server, "initialize", value).await;
            put(&server, "history", value).await;
            assert_eq!(load(&dcs).await, 0, "after value {value}");
        }
    }
}

/// Transaction IDs are assigned before the commit, so a key can get a lower one than a read has already shown.
#[tokio::test(start_paused = true)]
async fn late_commit_with_lower_revision_is_not_a_rollback() {
    let server = server();
    let convert_revision = |entry: &Entry| if entry.value == b"99" { Revision::from(1000_u64) } else { entry.revision.clone() };
    let dcs = member(&server, &Arc::new(Backend { convert_revision, ..Backend::new(&server) }), "demo");
    for value in [1, 2, 99, 3] {
        put(&server, "initialize", value).await;
        assert_eq!(load(&dcs).await, 0, "after value {value}");
    }
}

#[tokio::test(start_paused = true)]
async fn decreased_cursor_is_counted_with_opaque_revisions() {
    let server = server();
    let convert_revision = |entry: &Entry| Revision::new(format!("etag-{}", entry.revision.as_str()));
    let dcs = member(&server, &Arc::new(Backend { convert_revision, ..Backend::new(&server) }), "demo");
    put(&server, "initialize", 1).await;
    let backup = server.snapshot();
    put(&server, "initialize", 2).await;
    assert_eq!(load(&dcs).await, 0);
    server.restore(&backup);
    assert_eq!([load(&dcs).await, load(&dcs).await], [1, 1]);
}

/// The restored store has the same cursor as the last load.
#[tokio::test(start_paused = true)]
async fn lost_own_write_is_counted_without_a_load_between() {
    let server = server();
    let dcs = member(&server, &Arc::new(Backend::new(&server)), "demo");
    for _ in 0..2 {
        dcs.set_config(&Map::new(), None, soon()).await.unwrap();
        assert_eq!(load(&dcs).await, 0);
    }
    let backup = server.snapshot();
    dcs.set_config(&Map::new(), None, soon()).await.unwrap();
    server.restore(&backup);
    assert_eq!(load(&dcs).await, 1);
}

#[tokio::test(start_paused = true)]
async fn undeclared_detector_counts_each_rollback_once() {
    let server = server();
    let dcs = member(&server, &Arc::new(Backend { forwards_count: true, ..Backend::new(&server) }), "demo");
    let backup = server.snapshot();
    put(&server, "initialize", 1).await;
    assert_eq!(load(&dcs).await, 0);
    server.restore(&backup);
    assert_eq!([load(&dcs).await, load(&dcs).await], [1, 1], "both detectors see this rollback");
    server.restore(&backup);
    assert_eq!([load(&dcs).await, load(&dcs).await], [2, 2], "only the backend sees this one");
}

#[tokio::test(start_paused = true)]
async fn shared_watch_wakes_again_after_a_rollback() {
    let server = server();
    let backend = Arc::new(Backend::new(&server));
    let (dcs, neighbour) = (member(&server, &backend, "demo"), member(&server, &backend, "other"));
    for value in 0..20 {
        put(&server, "initialize", value).await;
    }
    let wait = || dcs.wait(Interest::LOCK, Duration::from_secs(2));
    assert_eq!((load(&dcs).await, wait().await), (0, Wake::TimedOut));
    server.wipe();
    assert_eq!(wait().await, Wake::Changed);
    assert_eq!((load(&dcs).await, load(&neighbour).await, wait().await), (1, 1, Wake::TimedOut));
    put(&server, "config", 1).await;
    assert_eq!(wait().await, Wake::Changed);
}
