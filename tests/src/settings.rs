//! Generates a node's `patroni.yml`.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::agents::Agent;
use crate::postgres::{SUPERUSER, major_in};

/// The three timing settings from which all other timeouts are derived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Times {
    /// The time to live of the leader lock.
    pub ttl: Duration,
    /// The interval of the HA loop.
    pub loop_wait: Duration,
    /// The timeout for a store operation.
    pub retry_timeout: Duration,
}

impl Times {
    /// Default timings for tests: the shortest that the agent accepts and that are reliable on a busy machine.
    ///
    /// Only Quorate accepts a ttl below 20 seconds.
    #[must_use]
    pub const fn low(agent: Agent) -> Self {
        let (ttl, retry_timeout) = match agent {
            Agent::Quorate => (8, 3),
            Agent::Patroni => (20, 3),
        };
        Self { ttl: Duration::from_secs(ttl), loop_wait: Duration::from_secs(1), retry_timeout: Duration::from_secs(retry_timeout) }
    }

    /// Timings for scenarios that must keep one lock while other components fail or hang. They are reliable on a busy machine, but short
    /// enough that waiting for the lock to outlast its TTL does not take minutes.
    #[must_use]
    pub const fn steady() -> Self {
        Self { ttl: Duration::from_secs(15), loop_wait: Duration::from_secs(1), retry_timeout: Duration::from_secs(6) }
    }

    /// Timings for scenarios in which no lock should expire. A machine that stalls for seconds causes no unintended failover.
    #[must_use]
    pub const fn long_ttl() -> Self {
        Self { loop_wait: Duration::from_secs(1), ..Self::patroni_defaults() }
    }

    /// Timings for slow mode. They tolerate a jittery store, and keep work of several `ttl` short.
    #[must_use]
    pub const fn slow_mode(agent: Agent) -> Self {
        let ttl = match agent {
            Agent::Quorate => 10,
            Agent::Patroni => 20,
        };
        Self { ttl: Duration::from_secs(ttl), loop_wait: Duration::from_secs(1), retry_timeout: Duration::from_secs(4) }
    }

    /// Patroni's default timings, which most deployments use.
    #[must_use]
    pub const fn patroni_defaults() -> Self {
        Self { ttl: Duration::from_secs(30), loop_wait: Duration::from_secs(10), retry_timeout: Duration::from_secs(10) }
    }
}

/// Returns the initial dynamic configuration of a cluster.
#[must_use]
pub fn dynamic(times: Times) -> Value {
    let mut dynamic = json!({
        "ttl": times.ttl.as_secs(),
        "loop_wait": times.loop_wait.as_secs(),
        "retry_timeout": times.retry_timeout.as_secs(),
        "maximum_lag_on_failover": 1_048_576,
        "postgresql": {
            "use_pg_rewind": true,
            "use_slots": true,
            "parameters": {
                "max_connections": 50,
                "shared_buffers": "16MB",
                "wal_keep_size": "128MB",
                "max_wal_size": "256MB",
                "log_checkpoints": "on",
                // Keeps the segments in the data directory, so that a killed server leaks nothing outside it.
                "dynamic_shared_memory_type": "mmap",
                // Killing a process does not lose data in the page cache. Only a kernel crash would, and no test causes one.
                "fsync": "off",
            },
        },
    });
    if times.ttl < Duration::from_secs(20) {
        merge(&mut dynamic, &json!({"quorate": {"low_ttl": true}}));
    }
    dynamic
}

/// Returns the dynamic settings with which dirty buffers stay dirty until a checkpoint writes them.
#[must_use]
pub fn keeping_buffers_dirty() -> Value {
    json!({"postgresql": {"parameters": {"shared_buffers": "32MB", "bgwriter_lru_maxpages": 0}}})
}

/// Returns the dynamic settings that start an archiver, which discards the WAL.
#[must_use]
pub fn discarding_archiver() -> Value {
    json!({"postgresql": {"parameters": {"archive_mode": "on", "archive_command": "true"}}})
}

/// Adapts a node's configuration file to the archiver of slow mode.
pub fn adapt_to_slow_archiver(file: &mut Value) {
    // With small segments, a small backlog has many files.
    if let Some(options) = file["bootstrap"]["initdb"].as_array_mut() {
        options.push(json!({"wal-segsize": "1"}));
    }
    // A cluster that archives cannot be upgraded without this hook.
    merge(file, &json!({"quorate": {"upgrade_hook": "true"}}));
}

/// The inputs for a node's local configuration file.
#[derive(Debug)]
pub struct Local<'a> {
    /// The cluster's name.
    pub scope: &'a str,
    /// The node's name.
    pub name: &'a str,
    /// The REST API's listen address and advertised address.
    pub rest: (SocketAddr, SocketAddr),
    /// PostgreSQL's listen address and advertised address.
    pub postgres: (SocketAddr, SocketAddr),
    /// The name and contents of the store's configuration section.
    pub store: (&'a str, &'a Value),
    /// The node's directory.
    pub directory: &'a Path,
    /// PostgreSQL's data directory.
    pub data_dir: &'a Path,
    /// The directory of the PostgreSQL binaries.
    pub bin_dir: &'a Path,
    /// The dynamic configuration to bootstrap with.
    pub dynamic: &'a Value,
}

/// Returns a node's configuration file for a typical minimal setup.
#[must_use]
pub fn local(node: &Local<'_>) -> Value {
    let mut initdb = vec![json!({"encoding": "UTF8"}), json!({"locale": "C.UTF-8"}), json!("data-checksums")];
    if major_in(node.bin_dir) == Some(13) {
        // PostgreSQL 13 stores MD5 passwords by default, which the SCRAM rules reject.
        initdb.push(json!({"auth-host": "scram-sha-256"}));
    }
    json!({
        "scope": node.scope,
        "name": node.name,
        "restapi": {
            "listen": node.rest.0.to_string(),
            "connect_address": node.rest.1.to_string(),
        },
        (node.store.0): node.store.1,
        "bootstrap": {
            "dcs": node.dynamic,
            "initdb": initdb,
        },
        "postgresql": {
            "listen": node.postgres.0.to_string(),
            "connect_address": node.postgres.1.to_string(),
            "data_dir": node.data_dir,
            "bin_dir": node.bin_dir,
            "pgpass": node.directory.join("pgpass"),
            "authentication": {
                "superuser": {"username": SUPERUSER.0, "password": SUPERUSER.1},
                "replication": {"username": "replicator", "password": "rep-secret"},
                "rewind": {"username": "rewinder", "password": "rewind-secret"},
            },
            "parameters": {
                "unix_socket_directories": node.directory,
            },
            "pg_hba": [
                "local all all trust",
                "host all all 127.0.0.0/8 scram-sha-256",
                "host replication replicator 127.0.0.0/8 scram-sha-256",
            ],
            "basebackup": [{"checkpoint": "fast"}],
        },
    })
}

/// Replaces any store section in `settings` with the given one.
pub fn replace_store_section(settings: &mut Value, section: &str, options: Value) {
    if let Value::Object(settings) = settings {
        for store in ["consul", "etcd", "etcd3", "kubernetes", "raft", "zookeeper"] {
            settings.remove(store);
        }
        settings.insert(section.to_owned(), options);
    }
}

/// Merges like `PATCH /config`: objects merge recursively, `null` removes a key, and any other value replaces the old one.
pub fn merge(into: &mut Value, patch: &Value) {
    let (Value::Object(target), Value::Object(changes)) = (&mut *into, patch) else {
        into.clone_from(patch);
        return;
    };
    for (key, change) in changes {
        if change.is_null() {
            target.remove(key);
        } else {
            merge(target.entry(key).or_insert(Value::Null), change);
        }
    }
}
