//! The inputs and results of decisions, and the state that the engine keeps between cycles.

pub(crate) mod action;
pub(super) mod backoff;
pub(crate) mod failsafe;
pub(crate) mod fitness;
pub(crate) mod history_line;
pub(crate) mod member_key;
pub(crate) mod memory;
pub(crate) mod reason;
pub(crate) mod retry;
pub(crate) mod rollback;
pub(crate) mod shared_timeline;
pub(crate) mod sites;
pub(crate) mod slot_inventory;
pub(crate) mod standing;
pub(crate) mod stray;
pub(crate) mod sync;
pub(crate) mod sync_proof;
pub(crate) mod sync_watch;
pub(crate) mod task_result;
pub(crate) mod wal;
pub(crate) mod walsenders;
