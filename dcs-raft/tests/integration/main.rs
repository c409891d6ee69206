//! The integration tests that use the standard test harness and can share a process.

mod errors;
#[path = "../local/mod.rs"]
mod local;
mod nodes;
#[cfg(feature = "simulation")]
mod simulation;
mod spellings;
mod state_store;
