//! Checks whether a cluster would survive the loss of its primary. `quoratectl check` and `GET /check` share this code.
//!
//! ```text
//!   each agent:  probes ─► node ─► Diagnostics (GET /diagnostics) ─┐
//!   the caller:  the store's view, GET /patroni of each member ────┴─► survey ─► cluster ─► Report
//! ```
//!
//! `probes`, `own_file` and `survey` only observe. The other modules judge, in pure functions.

mod backups;
mod cluster;
mod finding;
mod logins;
mod node;
mod own_file;
mod preflight;
mod probes;
mod routers;
mod service;
mod survey;
#[cfg(test)]
mod tests;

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
