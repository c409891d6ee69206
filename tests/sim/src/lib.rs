//! Deterministic simulation of the whole engine in virtual time.
//!
//! ```text
//!   Host a ─ the real engine in a runtime of its own ─┐ ports: store, PostgreSQL, peers, clock
//!   Host b ─ …                                        ├──► World: network, store, servers, clients ──► Checker
//!   Host c ─ …                                        ┘        ▲
//!                                     faults of one seed ──────┘
//! ```
//!
//! The agents and the world advance in steps of ten milliseconds, and no message is delivered before the next step. The order in which
//! they run within a step therefore does not matter, and a seed determines its history.

#![expect(missing_docs, reason = "the fields of simulated things are named as in PostgreSQL and Patroni")]

pub mod agent;
pub mod event;
pub mod model;
pub mod run;
pub mod scenario;
pub mod shrink;
pub mod world;

pub use crate::event::Event;
pub use crate::model::checkpointer::Load;
pub use crate::model::consumer::ConsumerKind;
pub use crate::run::{Outcome, run, run_until};
pub use crate::scenario::changes::{Change, StoreKey};
pub use crate::scenario::faults::{Fault, FaultKind, Rollback, Target, TestWrites};
pub use crate::scenario::profile::Profile;
pub use crate::scenario::setup::{Setup, Tag};
pub use crate::scenario::trigger::{Transition, Trigger};
pub use crate::scenario::{MODES, Mode, Scenario};
pub use crate::shrink::shrink;
pub use crate::world::exemption::Exemption;

/// The name of a machine.
pub type Name = &'static str;

/// The names of all possible machines.
pub const NODES: [Name; 5] = ["a", "b", "c", "d", "e"];

/// The primary of another cluster, which a standby cluster follows.
pub const REMOTE: Name = "remote";

/// The network name of the store.
pub const STORE: Name = "store";

/// The initial value of the wall clocks, in seconds since the epoch.
pub(crate) const WALL_EPOCH: i64 = 1_800_000_000;

/// The cluster's name.
pub(crate) const SCOPE: &str = "demo";

/// Returns the node named `text`.
pub(crate) fn name_of(text: &str) -> Option<Name> {
    let name = text.strip_prefix("remote_member:").unwrap_or(text);
    NODES.into_iter().chain([REMOTE]).find(|node| *node == name)
}

/// Returns the full path of the cluster's key `name` in the store.
pub(crate) fn key(name: &str) -> String {
    format!("/service/{SCOPE}/{name}")
}

/// Extracts the node from `http://NODE:8008/patroni`.
pub(crate) fn node_in(api_url: &str) -> Option<Name> {
    name_of(api_url.strip_prefix("http://")?.split(':').next()?)
}
