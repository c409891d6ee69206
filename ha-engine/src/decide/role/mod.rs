//! Rules for a running server, by its role: leader, replica or standby leader.

pub(super) mod archive;
pub(super) mod consistency;
pub(crate) mod handover;
pub(super) mod leader;
mod logins;
pub(super) mod missing_wal;
mod promotion;
pub(super) mod reconnect;
pub(super) mod replay;
pub(super) mod replica;
pub(super) mod standby;
pub(super) mod unlocked;
