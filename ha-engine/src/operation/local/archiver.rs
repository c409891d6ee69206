//! Waits for the primary's archiver.

use std::time::Duration;

use anyhow::Result;
use tokio::time::sleep;

use super::Node;
use crate::operation::backup_tool::Tool as _;
use crate::postgres::blocking;
use crate::postgres::datadir::wal::{self, Status};
use crate::stall::Stall;

/// How long the archiver may finish no file, if the operation needs it. After a failure, PostgreSQL pauses for a minute.
pub(super) const NEEDED: Duration = Duration::from_secs(90);

/// The same if the wait only shortens a shutdown.
pub(super) const OPTIONAL: Duration = Duration::from_secs(10);

const POLL: Duration = Duration::from_millis(50);

impl Node {
    /// Waits for the files that are ready now, until the archiver has finished none for `limit`. Returns the first that is left.
    pub(super) async fn await_archiver(&self, limit: Duration) -> Result<Option<String>> {
        let data_dir = self.postgres.data_dir();
        let mut waiting = blocking(move || wal::with_status(&data_dir, &[Status::Ready])).await?;
        if waiting.is_empty() || self.is_archiving_off().await? {
            return Ok(None);
        }
        let mut stall = Stall::new(limit);
        while let Some(first) = waiting.first() {
            if !tokio::fs::try_exists(wal::status_file(&self.postgres.data_dir(), first, Status::Ready)).await? {
                waiting.pop_first();
                continue;
            }
            if stall.has_stalled(waiting.len()) {
                break;
            }
            self.progress.say(format!("waiting for the archiver; files left: {}", waiting.len()));
            sleep(POLL).await;
        }
        Ok(waiting.pop_first())
    }
}
