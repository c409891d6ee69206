//! PostgreSQL's configuration: parameters, recovery settings and the files that hold them.

pub mod catalog;
pub(super) mod commit_waiting;
pub(crate) mod files;
pub(super) mod gucs;
pub(super) mod hba;
pub(super) mod local_address;
pub(crate) mod parameters;
pub(super) mod recovery;
pub(super) mod reload;
pub(crate) mod render;
pub(super) mod report;
