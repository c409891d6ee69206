//! Implements [`dcs_core::KeyValueStore`] on a Raft cluster that is embedded in the processes that use it.
//!
//! # How the lock, the member keys and the watch map onto this store
//!
//! [`RaftStore`] provides the operations below; the adapter of `dcs-core` makes it a [`Dcs`](dcs_core::Dcs).
//!
//! | Concept | Embedded Raft |
//! | --- | --- |
//! | Revision | The index of the log entry that last wrote the key. Each write is one transaction in one entry. |
//! | Handle | One lease per client, with a time to live of `ttl`. Its keys are deleted when it expires. |
//! | Lease | Timed on a clock in the log, from when the leader received the refresh. The owner counts from before it sent the refresh. |
//! | Member key | A key bound to the client's handle. |
//! | Acquire the leader lock | One transaction: if the key is absent and the handle is alive, refresh the handle and bind the key to it. |
//! | Renew the lock | One transaction: check the key's owner and handle, and refresh the handle. The key is not rewritten. |
//! | Move the lock to a new handle | One transaction: if the key's revision is unchanged, rewrite the key with the new handle. |
//! | Release the lock | One transaction: delete the key if its revision is unchanged. The handle remains, for the member key. |
//! | Watch | A long poll for keys under the prefix that changed after a log index. Any node serves it from its latest 4096 changes. |
//!
#![doc = include_str!("../README.md")]

#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod changes;
mod client;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod cluster;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod command;
pub mod config;
mod driver;
pub mod embedded;
mod error;
mod factory;
mod home;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod identity;
mod lease;
mod membership;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod message;
mod node;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod record;
pub mod recovery;
mod remote;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod replica;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod state;
pub mod status;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod storage;
pub mod store;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod transport;
mod witness;

pub use config::Config;
pub use embedded::{Node, NodeHandle, StartError};
pub use factory::{RaftBackend, RaftFactory};
pub use home::find as node_directory;
pub use remote::RemoteCluster;
pub use store::RaftStore;

/// The name of this kind of store, as in the configuration.
const STORE: &str = "raft";
