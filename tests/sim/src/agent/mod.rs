//! The real engine, and the ports that connect it to the simulated world.

mod archive;
mod config;
pub mod files;
pub mod host;
pub mod local;
mod operation;
pub mod peers;
pub mod port;
mod provision;
mod slots;
