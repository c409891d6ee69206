//! The local work for backups: taking one, rehearsing its restore, and creating a cluster from one.

mod command;
mod configuration;
mod new_cluster;
mod rehearsal;
pub(super) mod repository;
pub(super) mod source;
