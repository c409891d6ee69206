//! Does the slow part of a planned stop while the server still serves clients.
//!
//! ```text
//!   CHECKPOINT ─► the archiver and the consumers catch up ─► repeat while that shortens the shutdown
//! ```

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use dcs_core::Deadline;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::consumers::Consumers;
use crate::decide::operator::catch_up::{CatchUp, CatchUpPolicy, Step};
use crate::stall::Stall;

/// Work that ends within this time is neither reported nor repeated.
pub(super) const SLOW_THRESHOLD: Duration = Duration::from_secs(2);
/// The maximum number of rounds. A server that dirties buffers as fast as it writes them gains nothing from more.
const MAX_ROUNDS: usize = 4;
/// The initial interval between two samples, which then doubles up to the maximum.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for one sample of the backlog.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of consecutive failed samples after which the preparation stops waiting.
const MAX_FAILURES: usize = 2;
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Publishes a description of the work that a slow preparation waits for, and clears it when dropped.
#[derive(Debug)]
pub(crate) struct Status {
    published: watch::Sender<Option<String>>,
    began: Instant,
    logged_at: Option<Instant>,
}

impl Status {
    pub(crate) fn new(published: watch::Sender<Option<String>>) -> Self {
        Self { published, began: Instant::now(), logged_at: None }
    }

    /// Whether the preparation has taken long enough for the cluster to change.
    pub(super) fn is_slow(&self) -> bool {
        self.began.elapsed() >= SLOW_THRESHOLD
    }

    pub(super) fn show(&mut self, message: String) {
        if !self.is_slow() {
            return;
        }
        if self.logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            self.logged_at = Some(Instant::now());
            tracing::info!("preparing to stop PostgreSQL: {message}");
        }
        self.published.send_replace(Some(message));
    }
}

impl Drop for Status {
    fn drop(&mut self) {
        if self.logged_at.is_some() {
            self.published.send_replace(None);
        }
    }
}

/// The state of one preparation. Its futures are cancel safe; a checkpoint then continues in the server.
#[derive(Debug)]
pub(crate) struct Preparer {
    consumers: Consumers,
    demands: CatchUpPolicy,
    /// How long the checkpointer may make no progress before the preparation continues without it.
    stall_limit: Duration,
    catch_up: CatchUp,
    began: Instant,
    /// Whether the stop needs no checkpoint of its own.
    pub(super) has_flushed: bool,
    /// The logical slots that consumers were using.
    pub(super) slots_in_use: BTreeSet<String>,
}

impl Preparer {
    pub(crate) fn new(consumers: Consumers, demands: CatchUpPolicy, stall_limit: Duration) -> Self {
        let catch_up = CatchUp::default();
        Self { consumers, demands, stall_limit, catch_up, began: Instant::now(), has_flushed: false, slots_in_use: BTreeSet::new() }
    }

    /// Runs the preparation. Returns the reason if the stop must be refused.
    pub(crate) async fn run(&mut self, status: &mut Status) -> Result<(), String> {
        let mut previous = Duration::MAX;
        for _ in 0..MAX_ROUNDS {
            let began = Instant::now();
            if !self.flush(status).await {
                return self.catch_up(status).await;
            }
            let flushed_in = began.elapsed();
            self.catch_up(status).await?;
            // Clients have dirtied buffers for as long as the round took.
            let took = began.elapsed();
            let has_waited = took >= flushed_in + SLOW_THRESHOLD;
            if !has_waited && !is_worth_repeating(took, previous) {
                break;
            }
            previous = took;
        }
        Ok(())
    }

    /// Runs a checkpoint or a restartpoint. Returns `false` if it has stalled.
    pub(crate) async fn flush(&mut self, status: &mut Status) -> bool {
        let postgres = &self.consumers.postgres;
        let mut checkpoint = pin!(postgres.flush_buffers(None));
        let mut stall = Stall::default();
        let mut first = None;
        self.has_flushed = true;
        loop {
            if timeout(MAX_POLL_INTERVAL, &mut checkpoint).await.is_ok() {
                return true;
            }
            let reading = postgres.checkpoint_progress().await;
            // If the port cannot measure progress, a stall cannot be detected.
            if reading.is_some() && stall.unchanged_for(reading) >= self.stall_limit {
                tracing::warn!("the checkpoint has made no progress for {} s: no longer waiting for it", self.stall_limit.as_secs());
                return false;
            }
            first = first.or(reading);
            let written = reading.zip(first).map_or(0, |(now, first)| now.saturating_sub(first));
            status.show(format!("the checkpoint has written {}", crate::size(written)));
        }
    }

    async fn catch_up(&mut self, status: &mut Status) -> Result<(), String> {
        self.catch_up.resume();
        let mut pause = MIN_POLL_INTERVAL;
        let mut failures = 0;
        while failures < MAX_FAILURES {
            let Some(backlog) = self.consumers.postgres.backlog(Deadline::after(SAMPLE_TIMEOUT)).await else {
                failures += 1;
                continue;
            };
            failures = 0;
            for sender in &backlog.senders {
                if !self.catch_up.contains(sender) {
                    self.catch_up.add(sender, self.consumers.exposure(sender).await);
                    self.slots_in_use.extend(sender.slot.clone().filter(|_| sender.is_logical));
                }
            }
            match self.catch_up.next(&backlog, self.demands, self.began.elapsed()) {
                Step::Proceed => return Ok(()),
                Step::Refuse(reason) => return Err(reason),
                Step::Wait(message) => status.show(message),
            }
            sleep(pause).await;
            pause = (pause * 2).min(MAX_POLL_INTERVAL);
        }
        // The shutdown itself then waits for the consumers.
        Ok(())
    }
}

/// Whether another round would clearly shorten the outage: the last round `took` a while, but much less than the `previous` one.
pub(super) fn is_worth_repeating(took: Duration, previous: Duration) -> bool {
    took >= SLOW_THRESHOLD && took < previous / 4 * 3
}
