//! Operator requests: switchover, failover and restart, immediate or scheduled.

pub(crate) mod catch_up;
pub(super) mod requests;
pub mod restart;
pub(super) mod schedule;
pub(crate) mod stop;
pub(crate) mod switchover;
