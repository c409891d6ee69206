//! Implements [`dcs_core::KeyValueStore`] over Consul's HTTP API.
//!
//! # How the lock, the member keys and the watch map onto Consul
//!
//! | Concept | Consul |
//! | --- | --- |
//! | Handle | One session per client, with a TTL of half of `ttl`, behaviour `delete`, a lock-delay of 1 ms, and no checks by default. |
//! | Lease | Twice the session's TTL, counted from before the renewal was sent. |
//! | Member key | A key locked by the client's session. Consul deletes it when the session ends. |
//! | Acquire the leader lock | One transaction: `check-not-exists`, then `lock` with the same session. |
//! | Renew the lock | A session renewal, then one transaction that checks the index and locks the key again, which changes nothing. |
//! | Move the lock to a new session | One transaction: `check-index`, `delete`, `lock`. The lock is never free in between. |
//! | Release the lock | One transaction: `check-index`, `delete`. The session remains, because the member key needs it. |
//! | Watch | One blocking query on the cluster's prefix, in a background task. |
//!
#![doc = include_str!("../README.md")]
#![cfg_attr(test, allow(clippy::unwrap_used, reason = "a test that unwraps nothing fails, as it should"))]

mod api;
mod client;
mod config;
mod error;
mod factory;
mod freshness;
mod registered;
mod service;
mod session;
mod store;
mod views;
mod watch;
mod write_locks;

pub use crate::config::Config;
pub use crate::factory::ConsulFactory;
pub use crate::registered::open;
pub use crate::store::Consul;
