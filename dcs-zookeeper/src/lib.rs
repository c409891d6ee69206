//! Stores a cluster's state in ZooKeeper, with ephemeral nodes for the leader lock and the member keys.
//!
//! # Mapping onto ZooKeeper
//!
//! | Concept | ZooKeeper |
//! | --- | --- |
//! | handle | one session per client, with the ttl as its timeout; the handle is the session ID in decimal, as in `ephemeralOwner` |
//! | leader lock | an ephemeral node of the holder's session that contains the holder's name |
//! | acquire or renew the lock | create the ephemeral node and read it, with both requests pipelined |
//! | release the lock | delete the node, conditional on its version; the session stays open because the member key needs it |
//! | member key | an ephemeral node of the same session, which ZooKeeper deletes when the session expires |
//! | watch | one persistent recursive watch on the cluster's prefix, run by a background task |
//! | watch cursor | a local counter, because ZooKeeper before 3.9 does not report an event's zxid |
//!
#![doc = include_str!("../README.md")]
#![cfg_attr(test, allow(clippy::unwrap_used, reason = "a test that unwraps nothing fails, as it should"))]

mod client;
mod config;
mod connection;
mod diagnosis;
mod error;
mod exhibitor;
mod factory;
mod host;
mod lock;
mod rollback;
mod session;
mod store;
mod tls;
mod tree;
mod watch;

pub use crate::config::Config;
pub use crate::factory::{ExhibitorFactory, ZooKeeperFactory};
pub use crate::store::ZooKeeper;
