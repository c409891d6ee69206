//! Waits for the primary's archiver, and judges its backlog.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, bail};
use tokio::time::{Instant, sleep};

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

/// How long the agent watches a backlog before it judges the trend.
const TREND: Duration = Duration::from_secs(15);

/// A shutdown waits for the archiver, and holds the clients meanwhile. A backlog that takes less than this is harmless.
const SHORT_WAIT: Duration = Duration::from_secs(5);

/// An archiver that keeps up has so many files in its queue, however long it takes for one.
const IN_FLIGHT: usize = 2;

/// The files that wait for the archiver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Backlog {
    Short,
    Shrinking(usize),
    /// Its files arrive at least as fast as they are archived.
    Growing(usize),
    /// With the file at which it is stuck.
    Stalled(String),
}

impl Backlog {
    /// The number of files, if waiting shortens the outage. It is an error if no wait would.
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

    /// Judges a queue that had `first` files and has `left`, after the archiver has finished `archived` in the time `elapsed`. `None` if
    /// it is too early to tell.
    fn judge(first: usize, left: usize, archived: usize, elapsed: Duration) -> Option<Self> {
        if left == 0 {
            return Some(Self::Short);
        }
        // An asynchronous archiver finishes its files in bursts, so a rate needs time.
        if archived == 0 || elapsed < TREND {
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
    /// Watches the archiver until its queue is empty, or shows a trend.
    pub(super) async fn watch_archiver(&self) -> Result<Backlog> {
        let mut waiting = self.ready_files().await?;
        if waiting.is_empty() || self.is_archiving_off().await? {
            return Ok(Backlog::Short);
        }
        let (first, began) = (waiting.len(), Instant::now());
        let mut archived = 0;
        loop {
            if let Some(backlog) = Backlog::judge(first, waiting.len(), archived, began.elapsed()) {
                return Ok(backlog);
            }
            if archived == 0 && began.elapsed() >= NEEDED {
                return Ok(Backlog::Stalled(waiting.pop_first().unwrap_or_default()));
            }
            self.progress.say(format!("waiting for the archiver; files left: {}", waiting.len()));
            sleep(4 * POLL).await;
            let now = self.ready_files().await?;
            archived += waiting.difference(&now).count();
            waiting = now;
        }
    }

    async fn ready_files(&self) -> Result<BTreeSet<String>> {
        let data_dir = self.postgres.data_dir();
        Ok(blocking(move || wal::with_status(&data_dir, &[Status::Ready])).await?)
    }

    /// Waits for the files that are ready now, until the archiver has finished none for `limit`. Returns the first that is left.
    pub(super) async fn await_archiver(&self, limit: Duration) -> Result<Option<String>> {
        let mut waiting = self.ready_files().await?;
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

#[cfg(test)]
mod tests {
    use super::Backlog::{Growing, Short, Shrinking};
    use super::*;

    #[test]
    fn only_a_long_backlog_that_does_not_shrink_is_refused() {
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
            assert_eq!(Backlog::judge(first, left, archived, Duration::from_secs(seconds)), expected, "{first} to {left}");
        }
    }
}
