//! Logging for the agent.

mod filter;
mod format;
mod idle_cycles;
pub mod log;
mod names;
mod record;
pub mod rolling;

pub use self::log::{Log, LogHandle, LogLayer, LogStuck, LogUnavailable, QueueState};
