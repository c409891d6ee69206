//! Tests of complete commands on an in-memory store.

mod cluster_actions;
mod cluster_role;
mod edit_config;
mod members;
mod most_wal;
mod query;
#[cfg(feature = "raft")]
mod raft;
mod read_only;
mod refusals;
mod stop_start;
mod why;
