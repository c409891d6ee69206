//! Tests of the routes, through the real server.

mod config;
mod fuzz;
mod http;
mod journal;
#[cfg(feature = "raft")]
mod raft;
mod router;
mod status;
mod switchover;
mod tasks;
mod tls;
