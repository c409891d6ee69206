//! The protocol by which the agents exchange the cluster's data, for an upgrade or a restore.
//!
//! ```text
//!   preparing ─► ready ─► confirmed ─► stopping ─► converting ─► installing ─► committed ─► starting ─► finishing ─► done
//!   └──────────────────────────────── rolled back ◄────────────────────────┘
//! ```
//!
//! Each agent reads the record, chooses its `next` step, runs that step and records the result. A client only starts, confirms and monitors
//! the operation. The HA rules are not involved: the engine is suspended from `stopping` until the node's data reflects the outcome, and
//! then starts, elects and clones as usual.

mod attempts;
mod catch_up;
mod exchange;
#[cfg(test)]
mod files_tests;
mod next;
mod plan;
mod port;
#[cfg(test)]
mod released_tests;
mod requests;
pub(super) mod runner;
mod steps;
#[cfg(test)]
mod tests;
mod transfer;
