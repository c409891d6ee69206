#![doc = include_str!("../README.md")]

mod certificates;
mod check;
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
mod process;
mod program;
#[cfg(feature = "raft")]
mod raft;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod rest;
mod router;
pub mod supervise;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod telemetry;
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

#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use crate::client::http as http_client;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use crate::client::peers;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use crate::config::stores;
#[doc(inline)]
pub use crate::config::stores::builtin_stores;
pub use crate::config::{Environment, LocalConfig};
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use crate::console::completions as for_the_shell;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use crate::format::cluster_json;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use crate::format::python;
#[cfg(feature = "raft")]
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use crate::format::raft_json;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use crate::process::pid1 as first_process;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use crate::process::systemd as service_manager;
#[cfg(feature = "raft")]
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use crate::raft::controller as raft_controller;
#[cfg(feature = "raft")]
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use crate::raft::recover as raft_recover;
pub use crate::supervise::builder::AgentBuilder;
pub use crate::supervise::guard::run_lease_guard_if_requested;
pub use crate::supervise::{Agent, StartError};
