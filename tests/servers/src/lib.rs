//! Runs real store servers for the tests of all crates.
//!
//! ```text
//!   etcd, consul, ...   describe how to start each server, as a list of Plans
//!        │
//!        ├──► Servers        runs the plans for the tests of a store crate
//!        │       └──► conformance   runs the conformance suite against those servers
//!        └──► the harness in `tests` runs the same plans in its sandboxes, as an unprivileged user
//! ```
//!
//! Plans do not manage processes, and runners contain no store-specific code. `scripts/install-servers` unpacks or builds the servers that
//! Debian 12 does not package into [`directory`].

pub mod apiserver;
pub mod certificates;
pub mod conformance;
pub mod consul;
pub mod etcd;
mod find;
pub mod manifest;
pub mod network;
mod plan;
mod poll;
mod servers;
pub mod silencer;
pub mod zookeeper;

pub use find::{data_directory, directory, on_the_path, program};
pub use network::Network;
pub use not_run::{REPORT, report_not_run};
pub use plan::Plan;
pub use poll::eventually;
pub use servers::Servers;
