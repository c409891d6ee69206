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
