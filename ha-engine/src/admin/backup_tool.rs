//! The interface through which the backup task accesses the server and runs the backup command.

use std::fmt;

use anyhow::Result;
use async_trait::async_trait;
use serde_json::{Map, Value};

use crate::settings::CommandLine;

#[async_trait]
pub(super) trait Tool: Send + Sync + fmt::Debug {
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
}
