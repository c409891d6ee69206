//! The polling loop of all steps that wait.

use std::time::Duration;

use anyhow::Result;
use ha_engine::Stall;
use tokio::time::{Instant, sleep};

use super::Executor;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often an unchanged reason for waiting is printed again.
pub(in crate::install::deploy) const REMINDER_INTERVAL: Duration = Duration::from_secs(30);

/// The result of one poll.
pub(in crate::install::deploy) enum Poll<T> {
    Done(T),
    /// The reason to wait.
    Waiting(String),
    /// Like `Waiting`, but the timeout begins again.
    Progressing(String),
}

#[derive(Debug, thiserror::Error)]
#[error("{reason} (waited {} s)", timeout.as_secs())]
pub(in crate::install::deploy) struct TimedOut {
    reason: String,
    timeout: Duration,
}

impl Executor<'_> {
    /// Calls `poll` with the time since the last progress, and prints the reason for waiting. Fails with [`TimedOut`] after `timeout`
    /// without progress, or with the error of `poll`.
    pub(in crate::install::deploy) async fn wait<T>(
        &mut self,
        timeout: Duration,
        mut poll: impl AsyncFnMut(&mut Self, Duration) -> Result<Poll<T>>,
    ) -> Result<T> {
        let (mut stall, mut advances) = (Stall::default(), 0_u64);
        let mut printed: Option<(String, Instant)> = None;
        loop {
            let reason = match poll(self, stall.unchanged_for(advances)).await? {
                Poll::Done(value) => return Ok(value),
                Poll::Waiting(reason) => reason,
                Poll::Progressing(reason) => {
                    advances += 1;
                    reason
                }
            };
            if stall.unchanged_for(advances) >= timeout {
                return Err(TimedOut { reason, timeout }.into());
            }
            if printed.as_ref().is_none_or(|(last, at)| *last != reason || at.elapsed() >= REMINDER_INTERVAL) {
                self.console.progress(&format!("      waiting: {reason}"));
                printed = Some((reason, Instant::now()));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
