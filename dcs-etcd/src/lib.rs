//! Implements [`dcs_core::KeyValueStore`] for etcd, over gRPC (v3) and over the HTTP API of version 2 (module [`v2`]).
//!
//! # How the lock, the member keys and the watch map onto etcd
//!
//! With the v3 API ([`Etcd`]):
//!
//! | Concept | etcd v3 |
//! | --- | --- |
//! | Handle | One lease per client, with the configured `ttl`. The handle is the lease ID in decimal. |
//! | Member key | A key attached to the client's lease. etcd deletes it when the lease expires. |
//! | Acquire the leader lock | A transaction: put with the lease if `create_revision` is 0, and read the prefix to detect a rollback. |
//! | Renew the lock | A keepalive, then a read-only transaction on value and lease. A second one rebinds or creates the key if needed. |
//! | Release the lock | One transaction on the `mod_revision`. The lease remains, because the member key needs it. |
//! | Watch | One watch stream on the cluster's prefix, in a background task. |
//!
//! With the v2 API ([`v2::EtcdV2`]), which has no leases:
//!
//! | Concept | etcd v2 |
//! | --- | --- |
//! | Handle | None. Each key has its own ttl, which only a write of that key renews. |
//! | Member key | A PUT with `ttl`, repeated in every cycle. |
//! | Acquire the leader lock | A PUT with `ttl` and `prevExist=false`. Error 105 means that the lock is held. |
//! | Renew the lock | A PUT with `ttl` and `prevValue=<member>`. Error 101 means the lock is lost; after error 100 it is recreated. |
//! | Release the lock | A DELETE with `prevIndex`. |
//! | Watch | One long poll (`wait=true&waitIndex=...`) on the leader key only, in a background task. |
//!
#![doc = include_str!("../README.md")]
#![cfg_attr(test, allow(clippy::unwrap_used, reason = "a test that unwraps nothing fails, as it should"))]

mod client;
mod config;
mod connect;
mod dns;
mod endpoint;
mod error;
mod factory;
mod failure;
mod history;
mod http;
mod lease;
mod members;
mod mirror;
mod servers;
#[cfg(feature = "srv")]
mod srv;
mod store;
mod target;
mod tries;
pub mod v2;
mod watch;
mod watcher;
mod wire;

pub use crate::config::Config;
pub use crate::factory::{EtcdFactory, EtcdV2Factory};
pub use crate::store::Etcd;
