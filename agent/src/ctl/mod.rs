//! `quoratectl`: inspects and manages clusters.
//!
//! ```text
//!   arguments ──► commands/* ──► control ──► Dcs (the store)      no lease, no watch, no key of its own
//!                     │             └──────► agents (REST)
//!                     └── console, render (tables, JSON, YAML)
//! ```
//!
//! The command line is parsed once into [`arguments::Invocation`]. A command gets all its dependencies from a [`context::Context`]. Output,
//! prompts and exit statuses match `patronictl`, because scripts read them.

pub mod agents;
pub mod arguments;
pub mod commands;
pub mod context;
pub mod databases;
pub mod editor;
pub mod groups;
mod log;
pub mod members;
mod most_wal;
#[cfg(test)]
#[path = "../../tests/unit/ctl_parity.rs"]
mod parity;
mod preparation;
#[cfg(feature = "raft")]
mod raft_names;
#[cfg(feature = "raft")]
pub mod raft_nodes;
mod render;
pub mod settings;
mod stores;
mod syntax;
mod target;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
pub mod time;
mod tool;
mod zones;

pub use self::render::{diff, member_table, output, summary, table, topology};
pub use self::tool::{execute, main};
pub(crate) use self::tool::{main_with, run_line};
pub use crate::console::{failure, prompt};
