//! Puts a whole cluster in slow mode, and gives it the work that then takes several `ttl`.

use anyhow::{Result, ensure};

use super::Cluster;
use crate::node::{Node, Response};
use crate::poll::{self, WAIT_TIMEOUT};
use crate::slow::Slow;

impl Cluster {
    /// Whether the cluster was built in slow mode.
    #[must_use]
    pub const fn is_in_slow_mode(&self) -> bool {
        self.slow_mode
    }

    /// Whether a switchover in slow mode has outlasted the 20 seconds for which the REST API, like Patroni's, waits for the result.
    #[must_use]
    pub fn is_still_switching(&self, response: &Response) -> bool {
        self.slow_mode && response.status == 503 && response.body.contains("status unknown")
    }

    /// In slow mode, runs everything at full speed until the next [`Cluster::add_backlog`]. This shortens the set-up of a scenario.
    ///
    /// # Errors
    ///
    /// If a switch cannot be changed.
    pub fn suspend_slow_mode(&self) -> Result<()> {
        self.switch_all(Node::full_speed)
    }

    pub(super) fn resume_slow_mode(&self) -> Result<()> {
        self.switch_all(Node::slow)
    }

    fn switch_all(&self, switch: fn(&Node, Slow) -> Result<()>) -> Result<()> {
        if !self.slow_mode {
            return Ok(());
        }
        self.nodes.iter().try_for_each(|node| Slow::ALL.into_iter().try_for_each(|kind| switch(node, kind)))
    }

    /// In slow mode, gives every node dirty buffers, the standbys WAL to replay, and the primary WAL to archive. Otherwise does nothing.
    ///
    /// `Builder::start` calls this. A scenario calls it again before a later step that should meet a backlog too.
    ///
    /// # Errors
    ///
    /// If there is no leader, or a streaming standby does not receive the WAL before the timeout.
    pub async fn add_backlog(&self) -> Result<()> {
        if !self.slow_mode {
            return Ok(());
        }
        let leader = self.leader().await?;
        leader.dirty_buffers().await?;
        eventually_standbys_reach(leader, "replay_lsn").await?;
        self.resume_slow_mode()?;
        leader.write_wal_backlog().await?;
        // Only replay lags. A standby that had not received the backlog could lose commits in asynchronous mode.
        eventually_standbys_reach(leader, "flush_lsn").await
    }
}

/// Waits until this column of `pg_stat_replication` has reached the current end of the WAL for every streaming standby.
async fn eventually_standbys_reach(leader: &Node, column: &str) -> Result<()> {
    let end = leader.ask("SELECT pg_current_wal_flush_lsn()").await?;
    let query =
        format!("SELECT string_agg(application_name, ', ') FROM pg_stat_replication WHERE state = 'streaming' AND {column} < '{end}'");
    poll::until(&format!("the standbys' {column} reaches {end}"), WAIT_TIMEOUT, async || {
        let behind = leader.ask(&query).await?;
        ensure!(behind.is_empty(), "behind: {behind}");
        Ok(())
    })
    .await
}
