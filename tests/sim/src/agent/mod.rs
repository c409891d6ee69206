//! The real engine, and the ports that connect it to the simulated world.

pub mod files;
pub mod host;
pub mod local;
mod operation;
pub mod peers;
pub mod port;
mod provision;
