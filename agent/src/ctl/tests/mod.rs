//! Tests of complete commands on an in-memory store.

mod changing;
mod cluster_role;
mod configuring;
mod looking;
mod members;
mod most_wal;
mod query;
#[cfg(feature = "raft")]
mod raft;
mod refusals;
mod stop_start;
mod why;
