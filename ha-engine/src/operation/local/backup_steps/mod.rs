//! The local steps for backups: taking a backup, rehearsing its restore, and creating a cluster from it.

mod command;
mod lost_cluster_restore;
pub(super) mod own_repository;
mod restore_rehearsal;
mod saved_config;
pub(super) mod source;
