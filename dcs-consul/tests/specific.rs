//! Consul-specific tests: sessions, transactions, blocking queries, ACL tokens, TLS and the service catalog.

mod support;

#[path = "specific/access.rs"]
mod access;
#[path = "specific/catalogue.rs"]
mod catalogue;
#[path = "specific/faults.rs"]
mod faults;
#[path = "specific/reading.rs"]
mod reading;
#[path = "specific/sessions.rs"]
mod sessions;
#[path = "specific/watching.rs"]
mod watching;

use std::sync::Arc;
use std::time::Duration;

use dcs_consul::{Config, Consul};
use dcs_core::{BootClock, Consistency, Deadline, Entry, Error, KeyValueStore, LockAttempt, LockRenewal, Timing};
use serde_json::{Map, Value, json};
use store_servers::Servers;

const PREFIX: &str = "/service/demo/";
const LEADER: &str = "/service/demo/leader";
const MEMBER: &str = "/service/demo/members/a";

const TIMING: Timing = Timing { ttl: Duration::from_secs(20), loop_wait: Duration::from_secs(1), retry_timeout: Duration::from_secs(5) };

/// Timeout for conditions whose latency is not under test. A passing run stays far below it.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a deadline that any healthy request meets.
fn soon() -> Deadline {
    Deadline::after(TIMING.retry_timeout)
}

/// Builds a configuration section for server `index`, with the extra options in `more`.
fn section(servers: &Servers, index: usize, more: Value) -> Map<String, Value> {
    let mut section = more.as_object().cloned().unwrap_or_default();
    section.insert("host".to_owned(), servers.plan(index).address.to_string().into());
    section
}

fn config(section: &Map<String, Value>) -> Config {
    Config::from_section(section).unwrap_or_else(|error| panic!("{error}"))
}

fn store_with(section: &Map<String, Value>, timing: Timing) -> Consul {
    Consul::new(config(section), timing, Arc::new(BootClock))
}

/// Creates a client for the first server.
fn store(servers: &Servers) -> Consul {
    store_with(&section(servers, 0, json!({})), TIMING)
}

async fn assert_acquires(store: &Consul, owner: &str) {
    match store.acquire_lock(LEADER, owner, soon()).await {
        Ok(LockAttempt::Won(_)) => {}
        Ok(other) => panic!("{owner} did not win: {other:?}"),
        Err(error) => panic!("{owner} did not win: {}", error.chain()),
    }
}

async fn entry(store: &Consul, key: &str) -> Option<Entry> {
    store.get(key, soon()).await.unwrap_or_else(|error| panic!("{}", error.chain()))
}

async fn existing(store: &Consul, key: &str) -> Entry {
    entry(store, key).await.unwrap_or_else(|| panic!("{key} does not exist"))
}

/// Reads the leader key and renews it, like one cycle of the agent.
async fn renew(store: &Consul, owner: &str) -> Result<LockRenewal, Error> {
    let seen = match entry(store, LEADER).await {
        Some(seen) => seen,
        None => Entry { key: LEADER.to_owned(), value: owner.into(), revision: 1_u64.into(), handle: None },
    };
    store.renew_lock(LEADER, owner, &seen, soon()).await
}

async fn assert_renews(store: &Consul, owner: &str) {
    match renew(store, owner).await {
        Ok(LockRenewal::Kept(_)) => {}
        Ok(other) => panic!("{other:?}"),
        Err(error) => panic!("{}", error.chain()),
    }
}

async fn load(store: &Consul) -> Result<usize, Error> {
    store.read(PREFIX, Consistency::Relaxed, soon()).await.map(|snapshot| snapshot.entries.len())
}
