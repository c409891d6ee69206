//! Leader election: who may take the lock, and which timeline the winner starts.
//!
//! `elect` gives the verdict on a node, from its `eligibility`, `rank` and `votes`. `race` gathers the facts for a free lock,
//! `successors` those for a handover, and [`forecast`](super::forecast) those for `quoratectl check`.

pub(super) mod backoff;
mod catch_up;
pub(super) mod elect;
mod eligibility;
pub(crate) mod facts;
pub(super) mod fetch;
pub(crate) mod history;
pub(super) mod incumbent;
pub(super) mod inherited;
pub(super) mod lineage;
mod policy;
pub(super) mod race;
mod rank;
pub(super) mod report;
pub(crate) mod rollback;
pub(super) mod stray;
pub(crate) mod successors;
mod votes;
