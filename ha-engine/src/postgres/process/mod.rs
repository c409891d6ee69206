//! Operating system processes: the postmaster, its children and the programs that the agent runs.

pub(crate) mod archive_commands;
pub(crate) mod archive_worker;
pub(super) mod callbacks;
pub(super) mod lock_files;
pub(super) mod options;
pub(super) mod polling;
pub(crate) mod postmaster;
pub(crate) mod processes;
pub(crate) mod recent_lines;
pub(crate) mod runner;
pub(crate) mod server_processes;
mod terminal;
pub mod umask;
