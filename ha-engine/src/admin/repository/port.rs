//! The interfaces through which the backup tasks reach the server, the backup command and the repository.

use std::collections::BTreeSet;
use std::fmt;

use anyhow::Result;
use async_trait::async_trait;
use serde_json::{Map, Value};

use super::catalogue::Catalogue;
use super::catalogue::branch::{Branch, Position};
use super::catalogue::rivals::Ambiguous;
use crate::settings::{CommandLine, Repository};

#[async_trait]
pub(in crate::admin) trait Tool: Send + Sync + fmt::Debug {
    /// Takes a backup of the running primary. Dropping the future kills the command and its descendants.
    async fn back_up(&self, command: &CommandLine, is_first: bool) -> Result<()>;

    /// Kills any processes that remain from an earlier backup.
    async fn end_backup(&self) -> Result<()>;

    async fn is_archiving_off(&self) -> Result<bool>;

    /// Returns the number of bytes that the running backup's processes have read and written on this host.
    async fn bytes_moved_by_backup(&self) -> u64;

    fn backup_progress(&self) -> Option<String>;

    fn clear_backup_progress(&self);

    /// Writes the dynamic configuration to the WAL.
    async fn save_configuration(&self, document: &Map<String, Value>) -> Result<()>;

    /// Opens the node's `repository`, after bringing pgBackRest's configuration up to date.
    async fn stanza<'a>(&'a self, repository: &Repository) -> Result<Box<dyn Stanza + 'a>>;

    /// Returns the primary's position. Call it before reading the catalogue, so that the listing has every segment that counts as archived.
    async fn wal_position(&self) -> Result<Position>;

    /// Returns the backups that a restore has found to be damaged, and that the repository does not mark as damaged yet.
    fn damaged_backups(&self) -> BTreeSet<String>;

    /// Returns the reason why a database of this size could not be restored next to the current data, if there is one.
    async fn lack_of_space(&self, bytes: u64) -> Option<String>;
}

/// The cluster's stanza in the node's own repository.
#[async_trait]
pub(in crate::admin) trait Stanza: Send + Sync {
    fn repository(&self) -> &Repository;

    /// Formats pgBackRest's command line with these `args`, for use in a message.
    fn display_command(&self, args: &str) -> String;

    /// Returns the content, including the damage that is not recorded there yet.
    async fn catalogue(&self) -> Result<Catalogue>;

    /// Returns the timeline that a recovery of the cluster on the `own` branch would follow.
    async fn latest_timeline(&self, own: &Branch<'_>) -> Result<Result<u32, Ambiguous>>;

    async fn ensure_writable(&self) -> Result<()>;

    /// Makes the node's system the stanza's current one. `action` is `stanza-create` or `stanza-upgrade`.
    async fn register(&self, action: &str) -> Result<()>;

    /// Takes a full or a differential backup. Dropping the future kills it.
    async fn back_up(&self, is_full: bool, annotations: &[(&str, String)]) -> Result<()>;

    /// Returns the files of a backup that have damaged pages, as far as they are known.
    async fn damaged_files(&self, label: &str) -> Vec<String>;

    /// Marks the [damaged backups](Tool::damaged_backups) in the repository.
    async fn record_damage(&self) -> Result<()>;

    async fn annotate(&self, label: &str, key: &str, value: &str) -> Result<()>;

    /// Deletes a full backup, and the backups that depend on it.
    async fn delete(&self, label: &str) -> Result<()>;

    /// Deletes the WAL that precedes all backups. `full_count` is the number of full backups.
    async fn delete_old_wal(&self, full_count: usize) -> Result<()>;
}
