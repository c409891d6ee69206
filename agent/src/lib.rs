#![doc = include_str!("../README.md")]

mod builder;
pub mod cli;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod cluster_json;
pub mod config;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod ctl;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod first_process;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod for_the_shell;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod http_client;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod peers;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod python;
#[cfg(feature = "raft")]
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod raft_controller;
#[cfg(feature = "raft")]
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod raft_json;
#[cfg(feature = "raft")]
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod raft_recover;
#[cfg(feature = "raft")]
#[cfg(test)]
mod raft_testing;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod rest;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod service_manager;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod stores;
pub mod supervise;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod telemetry;

pub use ha_engine::driver::Ended;
pub use ha_engine::{Command, EngineHandle, NotPrimary};

pub use crate::builder::AgentBuilder;
pub use crate::config::{Environment, LocalConfig};
#[doc(inline)]
pub use crate::stores::builtin_stores;
pub use crate::supervise::{Agent, StartError};

// What the guide says is compiled, and run where it needs no server.
#[cfg(doctest)]
#[doc = include_str!("../../docs/embedding.md")]
mod embedding_guide {}
