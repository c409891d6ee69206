//! Leader election: which node may take the lock, and which timeline the winner starts.
//!
//! `elect` computes the verdict for a node from its `eligibility`, `rank` and `votes`. `race` collects the inputs when the lock is free,
//! `successors` collects them for a handover, and [`forecast`](super::forecast) for `quoratectl check`.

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
