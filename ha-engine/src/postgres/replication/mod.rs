//! Following, promotion, synchronous replication and replication slots.

pub(super) mod follow;
pub(super) mod logical_slots;
pub(super) mod promote;
pub(super) mod slots;
pub(super) mod synchronous;
pub(super) mod wal_record;
