//! `quoratectl`: inspects and manages clusters.
//!
//! ```text
//!   arguments ──► commands/* ──► control ──► Dcs (the store)      no lease, no watch, no key of its own
//!                     │             └──────► agents (REST)
//!                     └── console, render (tables, JSON, YAML)
//! ```
//!
//! A command prompts, calls [`Client`](crate::control::Client) and prints. It gets all its dependencies from a `Context`. Output, prompts
//! and exit statuses match `patronictl`, because scripts read them.

mod arguments;
mod commands;
mod context;
mod databases;
mod editor;
mod groups;
mod log;
mod members;
mod most_wal;
mod options;
#[cfg(test)]
#[path = "../../tests/unit/ctl_parity.rs"]
mod parity;
mod render;
mod settings;
mod stores;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
mod time;
mod tool;
mod zones;

pub use self::tool::main;
