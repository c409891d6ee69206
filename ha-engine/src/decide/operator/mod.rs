//! Operator requests: switchover, failover and restart, immediate or scheduled.

pub(super) mod requests;
pub mod restart;
pub(super) mod schedule;
pub(crate) mod switchover;
