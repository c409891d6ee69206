//! Does the slow part of a planned stop while the server still serves.
//!
//! ```text
//!   CHECKPOINT ─► the archiver and the consumers catch up ─► again, while that leaves less for the shutdown
//! ```

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use dcs_core::Deadline;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::consumers::Consumers;
use crate::decide::operator::catch_up::{self, CatchUp, Demands, Step};
use crate::stall::Stall;

/// Work that ends within this time is neither shown nor repeated.
pub(super) const QUICK: Duration = Duration::from_secs(2);
/// A server that dirties buffers as fast as it writes them gains nothing from more rounds.
const MOST_ROUNDS: usize = 4;
/// The pause between two samples doubles from the first to the second.
const FIRST_POLL: Duration = Duration::from_millis(20);
const POLL: Duration = Duration::from_millis(500);
/// The limit of one sample, and how many may fail in a row.
const SAMPLE: Duration = Duration::from_secs(3);
const MOST_FAILURES: usize = 2;
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Publishes what a slow preparation waits for, until it is dropped.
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
        self.began.elapsed() >= QUICK
    }

    pub(super) fn show(&mut self, what: String) {
        if !self.is_slow() {
            return;
        }
        if self.logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            self.logged_at = Some(Instant::now());
            tracing::info!("preparing to stop PostgreSQL: {what}");
        }
        self.published.send_replace(Some(what));
    }
}

impl Drop for Status {
    fn drop(&mut self) {
        if self.logged_at.is_some() {
            self.published.send_replace(None);
        }
    }
}

/// One preparation. Its futures are safe to cancel; a checkpoint then continues in the server.
#[derive(Debug)]
pub(crate) struct Preparer {
    consumers: Consumers,
    demands: Demands,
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
    pub(crate) fn new(consumers: Consumers, demands: Demands, stall_limit: Duration) -> Self {
        let catch_up = CatchUp::default();
        Self { consumers, demands, stall_limit, catch_up, began: Instant::now(), has_flushed: false, slots_in_use: BTreeSet::new() }
    }

    /// The error is the reason why the stop must be refused.
    pub(crate) async fn run(&mut self, status: &mut Status) -> Result<(), String> {
        let mut previous = Duration::MAX;
        for _ in 0..MOST_ROUNDS {
            let began = Instant::now();
            if !self.flush(status).await {
                return self.catch_up(status).await;
            }
            let flushed_in = began.elapsed();
            self.catch_up(status).await?;
            // Clients have dirtied buffers for as long as the round took.
            let took = began.elapsed();
            let has_waited = took >= flushed_in + QUICK;
            if !has_waited && !is_worth_repeating(took, previous) {
                break;
            }
            previous = took;
        }
        Ok(())
    }

    /// Runs a checkpoint or a restartpoint. Returns `false` if it has stalled, or the port leaves it to the stop.
    pub(crate) async fn flush(&mut self, status: &mut Status) -> bool {
        let postgres = &self.consumers.postgres;
        let mut checkpoint = pin!(postgres.flush_buffers(None));
        let mut stall = Stall::new(self.stall_limit);
        let mut first = None;
        self.has_flushed = true;
        loop {
            if let Ok(has_flushed) = timeout(POLL, &mut checkpoint).await {
                self.has_flushed = has_flushed;
                return has_flushed;
            }
            let reading = postgres.checkpoint_progress().await;
            // A port that reports no progress proves no stall.
            if reading.is_some() && stall.has_stalled(reading) {
                tracing::warn!("the checkpoint has made no progress for {} s: no longer waiting for it", self.stall_limit.as_secs());
                return false;
            }
            first = first.or(reading);
            let written = reading.zip(first).map_or(0, |(now, first)| now.saturating_sub(first));
            status.show(format!("the checkpoint has written {}", catch_up::size(written)));
        }
    }

    async fn catch_up(&mut self, status: &mut Status) -> Result<(), String> {
        self.catch_up.resume();
        let mut pause = FIRST_POLL;
        let mut failures = 0;
        while failures < MOST_FAILURES {
            let Some(backlog) = self.consumers.postgres.backlog(Deadline::after(SAMPLE)).await else {
                failures += 1;
                continue;
            };
            failures = 0;
            for sender in &backlog.senders {
                if !self.catch_up.knows(sender) {
                    self.catch_up.add(sender, self.consumers.exposure(sender).await);
                    self.slots_in_use.extend(sender.slot.clone().filter(|_| sender.is_logical));
                }
            }
            match self.catch_up.next(&backlog, self.demands, self.began.elapsed()) {
                Step::Proceed => return Ok(()),
                Step::Refuse(reason) => return Err(reason),
                Step::Wait(what) => status.show(what),
            }
            sleep(pause).await;
            pause = (pause * 2).min(POLL);
        }
        // The shutdown itself then waits for the consumers.
        Ok(())
    }
}

/// Whether another round would leave clearly less work for the outage than one that `took` so long.
pub(super) fn is_worth_repeating(took: Duration, previous: Duration) -> bool {
    took >= QUICK && took < previous / 4 * 3
}
