//! etcd-specific tests: leases, transactions, server rotation, compaction, authentication and TLS.

#[path = "specific/access.rs"]
mod access;
#[path = "specific/fault_proxy.rs"]
mod fault_proxy;
#[path = "specific/injection.rs"]
mod injection;
#[path = "specific/leases.rs"]
mod leases;
#[path = "specific/mirror.rs"]
mod mirror;
#[path = "specific/responses.rs"]
mod responses;
#[path = "specific/servers.rs"]
mod servers;
#[path = "specific/support.rs"]
mod support;
#[path = "specific/v2.rs"]
mod v2;
#[path = "specific/watching.rs"]
mod watching;

use std::sync::Arc;
use std::time::Duration;

use dcs_core::{BootClock, Consistency, Deadline, Entry, Error, KeyValueStore, LockAttempt, LockRenewal, Timing};
use dcs_etcd::{Config, Etcd};
use serde_json::{Map, Value};
use store_servers::conformance::TIMING;
use support::Cluster;

const PREFIX: &str = "/service/demo/";
const LEADER: &str = "/service/demo/leader";
const MEMBER: &str = "/service/demo/members/a";

/// A timeout that any healthy operation meets, even on a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

fn soon() -> Deadline {
    Deadline::after(WAIT_TIMEOUT)
}

/// A deadline for a call that retries until it expires. On a busy machine, the first attempt needs more than a second to fail.
fn briefly() -> Deadline {
    Deadline::after(Duration::from_secs(4))
}

fn store_with(section: &Map<String, Value>, timing: Timing) -> Etcd {
    let config = Config::from_section(section).expect("a good section");
    Etcd::new(config, timing, Arc::new(BootClock))
}

fn store(cluster: &Cluster) -> Etcd {
    Etcd::new(cluster.config(), TIMING, Arc::new(BootClock))
}

async fn assert_acquires(store: &Etcd, owner: &str) {
    match store.acquire_lock(LEADER, owner, soon()).await {
        Ok(LockAttempt::Won(_)) => {}
        other => panic!("{owner} did not win: {other:?}"),
    }
}

async fn entry(store: &Etcd, key: &str) -> Option<Entry> {
    store.get(key, soon()).await.unwrap_or_else(|error| panic!("{}", error.chain()))
}

async fn existing(store: &Etcd, key: &str) -> Entry {
    entry(store, key).await.unwrap_or_else(|| panic!("{key} does not exist"))
}

/// Reads the leader key and renews it, like one cycle of the agent.
async fn renew(store: &Etcd, owner: &str) -> Result<LockRenewal, Error> {
    let seen = match entry(store, LEADER).await {
        Some(seen) => seen,
        None => Entry { key: LEADER.to_owned(), value: owner.into(), revision: 1_u64.into(), handle: None },
    };
    store.renew_lock(LEADER, owner, &seen, soon()).await
}

async fn load(store: &Etcd) -> Result<usize, Error> {
    load_by(store, soon()).await
}

async fn load_by(store: &Etcd, deadline: Deadline) -> Result<usize, Error> {
    store.read(PREFIX, Consistency::Relaxed, deadline).await.map(|snapshot| snapshot.entries.len())
}

/// The default timings with a `loop_wait` short enough to run ten cycles.
fn quick() -> Timing {
    Timing { loop_wait: Duration::from_millis(200), ..TIMING }
}
