//! The simulated PostgreSQL, network and trace. These modules do not depend on the agents.

pub mod archiver;
pub mod checkpointer;
pub mod consumer;
pub mod data;
pub mod network;
pub mod server;
pub mod status;
pub mod trace;
pub mod wal;
pub mod watch;
