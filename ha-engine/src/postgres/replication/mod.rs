//! Following, promotion, synchronous replication and replication slots.

mod conflicts;
pub(super) mod follow;
pub(super) mod logical_slots;
mod missing_wal;
pub(super) mod promote;
mod remote_hosts;
mod slot_wal;
pub(super) mod slots;
pub(super) mod synchronous;
pub(super) mod wal_record;
