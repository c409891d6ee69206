//! Checks whether a cluster would survive the loss of its primary. `quoratectl check` and `GET /check` share this code.
//!
//! ```text
//!   each agent:  probes ─► node ─► Diagnostics (GET /diagnostics) ─┐
//!   the caller:  the store's view, GET /patroni of each member ────┴─► survey ─► cluster ─► Report
//! ```
//!
//! `probes`, `own_file`, `volumes` and `survey` only collect data. The other modules evaluate it, in pure functions.
//!
//! The command waits up to 5 s for the store, and then up to 4 s for the members, which it polls concurrently. While it reads the store, it
//! starts the probes of the members that its own agent knows, and it uses that list if the store is down. An agent's probes take at most
//! 2.5 s, and their results are reused for a second.
//!
//! An agent whose metrics are scraped runs the check once a minute, on its own view of the store. For that check, each member runs its
//! probes at most every 30 s. It repeats the preflight and the query for the store's alarms every 10 minutes, or when its settings, state
//! or role change.

mod backups;
mod cluster;
mod finding;
mod logins;
mod node;
mod own_file;
mod preflight;
mod probes;
mod repository;
mod routers;
mod service;
mod survey;
#[cfg(test)]
mod tests;
mod text;
mod tolerance;
mod volumes;

pub(crate) use self::backups::utc;
pub(crate) use self::cluster::assess;
pub use self::cluster::{Failover, Loss, Report};
pub(crate) use self::finding::Diagnostics;
pub use self::finding::{Finding, Severity};
pub(crate) use self::node::expiry;
pub(crate) use self::preflight::{promotion_awaits_reload, rejection_text};
pub(crate) use self::probes::{Depth, LastInspection, diagnose, is_needed_for_majority, with_backups};
pub use self::routers::Route;
pub(crate) use self::routers::RouterLog;
pub(crate) use self::survey::{Reply, Responses, Survey, statuses};
pub use self::tolerance::Tolerance;
