//! The simulated PostgreSQL, network and trace. Nothing here knows about agents.

pub mod data;
pub mod network;
pub mod server;
pub mod status;
pub mod trace;
pub mod wal;
pub mod watch;
