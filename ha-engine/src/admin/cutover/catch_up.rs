//! Does the work that grows with the data size before the outage, while the primary serves clients and the cluster can still fail over.
//!
//! ```text
//!   archiver, logical consumers ─► checkpoint on the primary ─► each standby replays it, and runs a restartpoint ─► the hold
//!                                  └───────────── repeated while the rounds get shorter ───────────────────────┘
//! ```
//!
//! Clients keep dirtying buffers in the meantime, so each round flushes the writes from the previous one.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, bail};
use dcs_core::Deadline;
use dcs_core::model::Lsn;
use futures::future::join_all;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::runner::URGENT_POLL;
use crate::admin::disk::Work;
use crate::admin::local::checkpoint;
use crate::admin::{Loaded, Operator, until_cancelled};
use crate::cancel::Cancel;
use crate::stall::Stall;
use crate::types::operation::Operation;

/// How long the coordinator waits for standbys whose agents respond but report no progress.
pub(super) const STANDBY_TIMEOUT: Duration = Duration::from_secs(60);

/// The interval between two probes of a late standby's agent. After two failures the coordinator stops waiting.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// A round that takes at most this long leaves too few dirty buffers to justify another round.
const SHORT_ROUND: Duration = Duration::from_secs(2);

const MAX_ROUNDS: usize = 4;

/// The timeout for the coordinator's wait for standbys: since their last progress, or in total.
#[derive(Clone, Copy, Debug)]
pub(super) enum Limit {
    WithoutProgress(Duration),
    Total(Duration),
}

impl Operator {
    /// Runs the rounds on the coordinator. A stalled standby or WAL consumer fails only an upgrade, because a restore replaces their data.
    pub(super) async fn catch_up(&self, operation: &Operation, work: Work<'_>) -> Result<()> {
        until_cancelled(work.cancel, self.disk.await_wal_readers(work.cancel)).await??;
        let mut previous = None;
        for _ in 0..MAX_ROUNDS {
            let began = Instant::now();
            self.flush_cluster(operation, work).await?;
            let took = began.elapsed();
            if !is_worth_another_round(took, previous) {
                break;
            }
            previous = Some(took);
        }
        if previous.is_some() {
            until_cancelled(work.cancel, self.disk.await_wal_readers(work.cancel)).await??;
        }
        Ok(())
    }

    async fn flush_cluster(&self, operation: &Operation, work: Work<'_>) -> Result<()> {
        self.flush_buffers(work.cancel).await??;
        let checkpoint = self.engine.postgres.control_data(self.deadline()).await?.checkpoint;
        let round = self.load().await?.operation()?.catch_up.round.saturating_add(1);
        let begin = |stored: &mut Operation| {
            stored.catch_up.round = round;
            stored.catch_up.checkpoint = checkpoint.0;
        };
        self.update(operation.id, work.cancel, begin).await?;
        let is_done = |stored: &Operation, name: &str| !stored.catch_up.awaits(name);
        match self.await_standbys(Limit::WithoutProgress(STANDBY_TIMEOUT), work, is_done).await?.first() {
            Some(late) if operation.request.is_upgrade() => bail!("the agent of {late} does not respond, or makes no progress"),
            _ => Ok(()),
        }
    }

    /// Runs a standby's share of a round. A restartpoint writes nothing until the standby has replayed a new checkpoint.
    pub(super) async fn follow_checkpoint(&self, operation: &Operation, work: Work<'_>) -> Result<()> {
        if operation.request.is_upgrade() {
            until_cancelled(work.cancel, self.disk.await_checkpoint_record(Lsn(operation.catch_up.checkpoint))).await?;
        }
        let flushed = self.flush_buffers(work.cancel).await?;
        let report = |stored: &mut Operation| match &flushed {
            Err(error) if stored.request.is_upgrade() => stored.roll_back(&format!("{}: {error}", self.me())),
            _ => drop(stored.catch_up.finished.insert(self.me().to_owned(), operation.catch_up.round)),
        };
        self.update(operation.id, work.cancel, report).await.map(drop)
    }

    /// Runs a checkpoint or a restartpoint. The outer error reports a cancellation, and the inner error a stall.
    pub(super) async fn flush_buffers(&self, cancel: &Cancel) -> Result<Result<()>> {
        let postgres = &*self.engine.postgres;
        let flush = checkpoint::while_progressing(postgres, |text| self.disk.set_progress(text), postgres.flush_buffers(None));
        Ok(until_cancelled(cancel, flush).await?.map(drop))
    }

    /// Waits until each standby is done or its agent is unreachable, or until `limit` expires. Returns the standbys that are not done.
    pub(super) async fn await_standbys(
        &self,
        limit: Limit,
        work: Work<'_>,
        is_done: impl Fn(&Operation, &str) -> bool + Sync,
    ) -> Result<Vec<String>> {
        let (Limit::WithoutProgress(timeout) | Limit::Total(timeout)) = limit;
        let mut stall = Stall::default();
        let mut next_probe = Deadline::after(PROBE_INTERVAL);
        let mut failures = 0;
        let mut activities = BTreeMap::new();
        loop {
            let loaded = self.load().await?;
            let operation = loaded.operation()?;
            let late: Vec<String> =
                operation.standbys().map(|(name, _)| name.to_owned()).filter(|name| !is_done(operation, name)).collect();
            if late.is_empty() {
                return Ok(late);
            }
            if next_probe.has_passed() {
                let probes = join_all(late.iter().map(|name| self.probe(name, &loaded)));
                let (probes, ()) = tokio::join!(probes, self.read_activities(&late, &loaded, &mut activities));
                failures = if probes.iter().all(Result::is_err) { failures + 1 } else { 0 };
                next_probe = Deadline::after(PROBE_INTERVAL);
            }
            let progress = matches!(limit, Limit::WithoutProgress(_)).then(|| activities.clone());
            if failures >= 2 || stall.unchanged_for(progress) >= timeout {
                return Ok(late);
            }
            until_cancelled(work.cancel, sleep(URGENT_POLL)).await?;
        }
    }

    /// Fetches the progress texts of the `late` standbys, and reports them. An agent changes its text only when it makes progress.
    async fn read_activities(&self, late: &[String], loaded: &Loaded, activities: &mut BTreeMap<String, String>) {
        let responses = join_all(late.iter().map(|name| self.call(name, loaded, "progress", json!({}), PROBE_INTERVAL))).await;
        for (name, response) in late.iter().zip(responses) {
            if let Some(text) = response.ok().and_then(|body| serde_json::from_slice(&body).ok()) {
                activities.insert(name.clone(), text);
            }
        }
        let described = |name: &String| activities.get(name).map_or_else(|| name.clone(), |text| format!("{name} ({text})"));
        self.disk.set_progress(format!("waiting for {}", Vec::from_iter(late.iter().map(described)).join(", ")));
    }
}

/// Whether another round would shorten the outage. A round that is barely shorter than the `previous` one shows that the clients dirty
/// buffers as fast as the servers write them.
fn is_worth_another_round(took: Duration, previous: Option<Duration>) -> bool {
    took > SHORT_ROUND && previous.is_none_or(|previous| took < previous * 3 / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_repeat_only_while_long_and_shrinking() {
        for (took, previous, expected) in [(1, None, false), (120, None, true), (30, Some(120), true), (110, Some(120), false)] {
            assert_eq!(is_worth_another_round(Duration::from_secs(took), previous.map(Duration::from_secs)), expected, "{took}");
        }
    }
}
