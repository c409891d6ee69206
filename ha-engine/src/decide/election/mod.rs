//! Leader election: who may take the lock, and which timeline the winner starts.

pub(super) mod backoff;
pub(super) mod ballot;
pub(super) mod candidates;
pub(super) mod eligibility;
pub(super) mod history;
pub(super) mod position;
pub(super) mod race;
pub(crate) mod rollback;
pub(super) mod stray;
