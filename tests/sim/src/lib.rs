//! The whole engine in virtual time.
//!
//! ```text
//!   Host a ─ the real engine in a runtime of its own ─┐ ports: store, PostgreSQL, peers, clock
//!   Host b ─ …                                        ├──► World: network, store, servers, clients ──► Checker
//!   Host c ─ …                                        ┘        ▲
//!                                     faults of one seed ──────┘
//! ```
//!
//! Agents and world take turns of ten milliseconds; what one agent sends reaches nobody before the next turn. So the order in
//! which they run within a turn makes no difference, and one seed is one history.

#![expect(missing_docs, reason = "the fields of simulated things are named as in PostgreSQL and Patroni")]

pub mod agent;
pub mod event;
pub mod model;
pub mod run;
pub mod scenario;
pub mod shrink;
pub mod world;

pub use crate::event::Event;
pub use crate::run::{Outcome, run};
pub use crate::scenario::ambush::{Ambush, Transition};
pub use crate::scenario::changes::{Change, StoreKey};
pub use crate::scenario::faults::{Fault, Rollback, TestWrites, What, Whom};
pub use crate::scenario::profile::Profile;
pub use crate::scenario::setup::{Setup, Tag};
pub use crate::scenario::{MODES, Mode, Scenario};
pub use crate::shrink::shrink;
pub use crate::world::exemption::Exemption;

/// The name of a machine.
pub type Name = &'static str;

/// All machines there can be.
pub const NODES: [Name; 5] = ["a", "b", "c", "d", "e"];

/// The primary of another cluster, which a standby cluster follows.
pub const REMOTE: Name = "remote";

/// Where the store is.
pub const STORE: Name = "store";

/// The cluster's name.
pub(crate) const SCOPE: &str = "demo";

/// The node that is called `text`.
pub(crate) fn name_of(text: &str) -> Option<Name> {
    let name = text.strip_prefix("remote_member:").unwrap_or(text);
    NODES.into_iter().chain([REMOTE]).find(|node| *node == name)
}

/// A key of the cluster in the store.
pub(crate) fn key(name: &str) -> String {
    format!("/service/{SCOPE}/{name}")
}

/// The node in `http://NODE:8008/patroni`.
pub(crate) fn node_in(api_url: &str) -> Option<Name> {
    name_of(api_url.strip_prefix("http://")?.split(':').next()?)
}
