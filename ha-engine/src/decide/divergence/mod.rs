//! Rules for a standby whose WAL may differ from the leader's.

pub(crate) mod discard;
pub(super) mod rewind;
pub(crate) mod shared_timeline;
