//! Clients that write continuously and record the results.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use dcs_core::{BootClock, Consistency, Deadline, Error, Expect, Fate, KeyValueStore, Timing, Write};
use dcs_raft::RaftStore;
use tokio::task::JoinSet;

use super::nodes::{Nodes, soon};

const TIMING: Timing = Timing { ttl: Duration::from_secs(30), loop_wait: Duration::from_secs(5), retry_timeout: Duration::from_secs(10) };

/// The timeout of one operation. It is long enough for an election, so that most operations succeed, and short enough that some
/// time out.
const OPERATION_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The key of the shared counter.
const COUNTER: &str = "/counter";

/// The combined results of all clients.
#[derive(Debug, Default)]
pub struct Results {
    /// The numbered keys whose writes were acknowledged.
    written: Mutex<Vec<String>>,
    acknowledged: AtomicU64,
    increments: AtomicU64,
    /// The number of increments with an unknown outcome.
    unknown: AtomicU64,
    stop: AtomicBool,
}

/// The running clients. Dropping this value aborts them.
#[derive(Debug)]
pub struct Load {
    results: Arc<Results>,
    clients: JoinSet<()>,
}

impl Load {
    /// Starts `writers` clients that write numbered keys, and `counters` clients that increment a shared counter.
    pub fn start(nodes: &Nodes, writers: usize, counters: usize) -> Self {
        let results = Arc::<Results>::default();
        let mut clients = JoinSet::new();
        for writer in 0..writers {
            clients.spawn(write(store(nodes), writer, Arc::clone(&results)));
        }
        for _ in 0..counters {
            clients.spawn(count(store(nodes), Arc::clone(&results)));
        }
        Self { results, clients }
    }

    /// How many writes were acknowledged so far.
    pub fn acknowledged(&self) -> u64 {
        self.results.acknowledged.load(Ordering::SeqCst)
    }

    /// Stops the clients after their current operations, and returns their results.
    pub async fn end(mut self) -> Arc<Results> {
        self.results.stop.store(true, Ordering::SeqCst);
        while let Some(ended) = self.clients.join_next().await {
            ended.expect("a client that found nothing wrong");
        }
        Arc::clone(&self.results)
    }

    /// Panics if a client has failed an assertion.
    pub fn check(&mut self) {
        while let Some(ended) = self.clients.try_join_next() {
            ended.expect("a client that found nothing wrong");
        }
    }
}

impl Results {
    /// Asserts that every node has every acknowledged write, and that no increment was applied twice.
    pub async fn assert_durable(&self, nodes: &Nodes) {
        let everywhere = nodes.read_from_all().await;
        let of_first: Vec<_> = everywhere[0].keys.iter().map(|key| (&key.key, &key.value, key.revision, key.handle)).collect();
        for (node, keys) in everywhere.iter().enumerate() {
            let of_node: Vec<_> = keys.keys.iter().map(|key| (&key.key, &key.value, key.revision, key.handle)).collect();
            assert_eq!(of_node, of_first, "node {node} has something else than node 0");
        }
        let written = self.written.lock().unwrap_or_else(PoisonError::into_inner);
        let there: std::collections::BTreeSet<&str> = everywhere[0].keys.iter().map(|key| key.key.as_str()).collect();
        let lost: Vec<&String> = written.iter().filter(|key| !there.contains(key.as_str())).collect();
        assert!(lost.is_empty(), "{} of {} acknowledged writes are lost: {lost:?}", lost.len(), written.len());
        let counter = everywhere[0].keys.iter().find(|key| key.key == COUNTER).map_or(0, |key| number(&key.value));
        let (sure, unknown) = (self.increments.load(Ordering::SeqCst), self.unknown.load(Ordering::SeqCst));
        assert!((sure..=sure + unknown).contains(&counter), "the counter is {counter}, after {sure} increments and perhaps {unknown} more");
        println!("{} numbered keys, counter {counter} after {sure} increments and {unknown} unknown ones", written.len());
    }
}

fn store(nodes: &Nodes) -> RaftStore {
    RaftStore::new(nodes.client().cluster(), TIMING, Arc::new(BootClock))
}

/// Writes numbered keys in sequence, retrying each until it is acknowledged.
async fn write(store: RaftStore, writer: usize, results: Arc<Results>) {
    for number in 0_u64.. {
        let key = format!("/numbered/{writer}/{number}");
        loop {
            if results.stop.load(Ordering::SeqCst) {
                return;
            }
            match store.put(&key, number.to_string().as_bytes(), Expect::Any, Deadline::after(OPERATION_TIMEOUT)).await {
                Ok(Write::Applied(_)) => break,
                Ok(Write::Refused) => panic!("{key} was refused, and nothing was expected of it"),
                Err(error) => pause_after(&error).await,
            }
        }
        results.written.lock().unwrap_or_else(PoisonError::into_inner).push(key);
        results.acknowledged.fetch_add(1, Ordering::SeqCst);
    }
}

/// Increments the counter in a loop, with compare-and-set.
async fn count(store: RaftStore, results: Arc<Results>) {
    while !results.stop.load(Ordering::SeqCst) {
        let at_least = results.increments.load(Ordering::SeqCst);
        let seen = match store.read(COUNTER, Consistency::Linearizable, Deadline::after(OPERATION_TIMEOUT)).await {
            Ok(snapshot) => snapshot.entries.into_iter().next(),
            Err(error) => {
                pause_after(&error).await;
                continue;
            }
        };
        let value = seen.as_ref().map_or(0, |entry| number(&entry.value));
        assert!(value >= at_least, "the counter was read as {value} after {at_least} increments were acknowledged");
        let expected = seen.as_ref().map_or(Expect::Absent, |entry| Expect::Revision(&entry.revision));
        match store.put(COUNTER, (value + 1).to_string().as_bytes(), expected, Deadline::after(OPERATION_TIMEOUT)).await {
            Ok(Write::Applied(_)) => {
                results.increments.fetch_add(1, Ordering::SeqCst);
                results.acknowledged.fetch_add(1, Ordering::SeqCst);
            }
            Ok(Write::Refused) => {}
            Err(error) => {
                if error.fate == Fate::Unknown {
                    results.unknown.fetch_add(1, Ordering::SeqCst);
                }
                pause_after(&error).await;
            }
        }
    }
}

/// Backs off after an error, so that clients do not spin while the cluster is unavailable.
async fn pause_after(error: &Error) {
    assert!(!matches!(error.kind, dcs_core::ErrorKind::Malformed | dcs_core::ErrorKind::Denied), "{}", error.chain());
    tokio::time::sleep(Duration::from_millis(20)).await;
}

fn number(value: &[u8]) -> u64 {
    std::str::from_utf8(value).ok().and_then(|text| text.parse().ok()).expect("a number")
}

/// Writes a key, and panics unless the write is applied before the test's timeout.
pub async fn put(nodes: &Nodes, key: &str, value: &[u8]) {
    let written = store(nodes).put(key, value, Expect::Any, soon()).await.unwrap_or_else(|error| panic!("{}", error.chain()));
    assert!(written.is_applied());
}

/// Reads a key through one specific node.
pub async fn read_from(nodes: &Nodes, node: usize, key: &str) -> Option<Vec<u8>> {
    let store = RaftStore::new(nodes.client_of(node).cluster(), TIMING, Arc::new(BootClock));
    store.get(key, soon()).await.unwrap_or_else(|error| panic!("{}", error.chain())).map(|entry| entry.value)
}
