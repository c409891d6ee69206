//! Waits for the primary's archiver, and classifies its backlog.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, bail};
use tokio::time::{Instant, sleep};

use crate::admin::Node;
use crate::admin::repository::port::Tool as _;
use crate::postgres::blocking;
use crate::postgres::datadir::wal;
use crate::postgres::datadir::wal::Status;
use crate::stall::Stall;

/// The archiver's stall timeout if the operation depends on the archiver. After a failure, PostgreSQL pauses for a minute.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(90);

/// The archiver's stall timeout if the wait only serves to shorten a shutdown.
pub(super) const OPTIONAL_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long the agent observes a backlog before it evaluates the trend.
const TREND_WINDOW: Duration = Duration::from_secs(15);

/// A backlog that clears within this time is harmless. The time matters because a shutdown waits for the archiver while clients are held.
const SHORT_WAIT: Duration = Duration::from_secs(5);

/// The number of files that an archiver may have queued even though it keeps up, however long one file takes.
const IN_FLIGHT: usize = 2;

/// The state of the archiver's queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Backlog {
    Short,
    Shrinking(usize),
    /// Files arrive at least as fast as they are archived.
    Growing(usize),
    /// The archiver is stuck on this file.
    Stalled(String),
}

impl Backlog {
    /// Returns the number of queued files if waiting would shorten the outage. Fails if the backlog would never clear.
    pub(super) fn into_result(self) -> Result<Option<usize>> {
        match self {
            Self::Short => Ok(None),
            Self::Shrinking(files) => Ok(Some(files)),
            Self::Growing(files) => bail!(
                "the archiver has a backlog of {files} WAL files that does not shrink, and clients would wait for it; \
                 reduce the writes, or speed up `archive_command`"
            ),
            Self::Stalled(file) => bail!("the archiver makes no progress with {file}; repair `archive_command`"),
        }
    }

    /// Classifies a queue that started with `first` files and has `left` files, after the archiver has finished `archived` files in the
    /// time `elapsed`. Returns `None` if it is too early to classify.
    fn classify(first: usize, left: usize, archived: usize, elapsed: Duration) -> Option<Self> {
        if left == 0 {
            return Some(Self::Short);
        }
        // An asynchronous archiver finishes its files in bursts, so measuring its rate takes time.
        if archived == 0 || elapsed < TREND_WINDOW {
            return None;
        }
        let is_quick = elapsed.as_millis() * left as u128 <= SHORT_WAIT.as_millis() * archived as u128;
        if left <= IN_FLIGHT || is_quick {
            return Some(Self::Short);
        }
        Some(if left < first { Self::Shrinking(left) } else { Self::Growing(left) })
    }
}

impl Node {
    /// Observes the archiver until its queue is empty or shows a trend.
    pub(super) async fn watch_archiver(&self) -> Result<Backlog> {
        let mut waiting = self.ready_files().await?;
        if waiting.is_empty() || self.is_archiving_off().await? {
            return Ok(Backlog::Short);
        }
        let (first, began) = (waiting.len(), Instant::now());
        let mut archived = 0;
        loop {
            if let Some(backlog) = Backlog::classify(first, waiting.len(), archived, began.elapsed()) {
                return Ok(backlog);
            }
            if archived == 0 && began.elapsed() >= STALL_TIMEOUT {
                return Ok(Backlog::Stalled(waiting.pop_first().unwrap_or_default()));
            }
            self.progress.set_text(format!("waiting for the archiver; files left: {}", waiting.len()));
            sleep(4 * POLL_INTERVAL).await;
            let now = self.ready_files().await?;
            archived += waiting.difference(&now).count();
            waiting = now;
        }
    }

    async fn ready_files(&self) -> Result<BTreeSet<String>> {
        let data_dir = self.postgres.data_dir();
        Ok(blocking(move || wal::with_status(&data_dir, &[Status::Ready])).await?)
    }

    /// Waits until the files that are ready now are archived, or until none has been for `limit`. Returns the first file that remains.
    pub(super) async fn await_archiver(&self, limit: Duration) -> Result<Option<String>> {
        let mut waiting = self.ready_files().await?;
        if waiting.is_empty() || self.is_archiving_off().await? {
            return Ok(None);
        }
        let mut stall = Stall::default();
        while let Some(first) = waiting.first() {
            if !tokio::fs::try_exists(wal::status_file(&self.postgres.data_dir(), first, Status::Ready)).await? {
                waiting.pop_first();
                continue;
            }
            if stall.unchanged_for(waiting.len()) >= limit {
                break;
            }
            self.progress.set_text(format!("waiting for the archiver; files left: {}", waiting.len()));
            sleep(POLL_INTERVAL).await;
        }
        Ok(waiting.pop_first())
    }
}

#[cfg(test)]
mod tests {
    use super::Backlog::{Growing, Short, Shrinking};
    use super::*;

    #[test]
    fn backlog_is_classified_by_length_and_trend() {
        for (first, left, archived, seconds, expected) in [
            (3, 0, 3, 1, Some(Short)),
            (500, 490, 10, 2, None),
            (500, 500, 0, 60, None),
            (1, 2, 1, 40, Some(Short)),
            (5, 20, 300, 15, Some(Short)),
            (500, 470, 45, 15, Some(Shrinking(470))),
            (30, 30, 15, 15, Some(Growing(30))),
            (1, 40, 15, 15, Some(Growing(40))),
        ] {
            assert_eq!(Backlog::classify(first, left, archived, Duration::from_secs(seconds)), expected, "{first} to {left}");
        }
    }
}
