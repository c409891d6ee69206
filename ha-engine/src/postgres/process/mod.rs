//! Operating system processes: the postmaster, its children and the programs that the agent runs.

pub(super) mod archive_commands;
pub(super) mod callbacks;
pub(super) mod options;
pub(super) mod polling;
pub(super) mod postmaster;
pub(super) mod processes;
pub(super) mod runner;
pub(super) mod server_processes;
pub mod umask;
