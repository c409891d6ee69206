#![doc = include_str!("../README.md")]

mod certificates;
pub mod cli;
mod client;
pub mod config;
mod console;
pub mod control;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod ctl;
mod format;
#[cfg(any(doc, doctest))]
pub mod guides;
mod install;
mod node;
mod process;
mod program;
#[cfg(feature = "raft")]
mod raft;
mod router;
mod telemetry;
mod volumes;

// The crates that this API mentions, so that a host needs no other dependency.
#[cfg(feature = "consul")]
pub use dcs_consul;
pub use dcs_core::registry::{Registry, Store};
pub use dcs_core::{BoxError, Dcs, Timing};
#[cfg(feature = "etcd")]
pub use dcs_etcd;
#[cfg(feature = "kubernetes-unpinned")]
pub use dcs_kubernetes;
#[cfg(feature = "raft")]
pub use dcs_raft;
#[cfg(feature = "zookeeper")]
pub use dcs_zookeeper;
pub use ha_engine::driver::Ended;
pub use ha_engine::{Command, EngineGone, EngineHandle, NotPrimary, ReloadError, RestartAnswer, RestartRequest, Snapshot, WorkError};
pub use {async_trait, dcs_core, futures, ha_engine, jiff, serde_json, tokio};

#[doc(inline)]
pub use crate::config::stores::builtin_stores;
pub use crate::config::{Environment, LocalConfig};
pub use crate::node::supervise::builder::AgentBuilder;
pub use crate::node::supervise::guard::run_lease_guard_if_requested;
pub use crate::node::supervise::{Agent, StartError};
