//! Logging for the agent.

mod filter;
mod format;
mod idle_cycles;
pub(crate) mod log;
mod names;
mod record;
pub(crate) mod rolling;

pub(crate) use self::log::{Log, LogHandle, QueueState};
