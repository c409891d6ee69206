//! Waits until the members have applied and published a change, so that the next call sees its effect.
//!
//! The client does not wait for a member whose agent does not respond. That agent applies the stored configuration when it starts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dcs_core::model::{ClusterView, Member, MemberName};
use futures::future::join_all;
use ha_engine::decide::observation::STREAMING;
use tokio::time::Instant;

use super::client::Client;
use super::error::{Error, ErrorKind};
use super::requests::loop_wait;
use crate::format::status::{REJECTED, Status};

/// The time that a member may take in addition to two HA cycles.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

/// How long the client keeps polling a member whose status requests fail.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// How to treat Patroni's agents, which do not report which configuration they have applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OtherAgents {
    /// Wait for a full cycle of each, which takes up to twice `loop_wait`.
    Await,
    Ignore,
}

impl OtherAgents {
    /// Returns the policy before a restart with `if_pending`. Only a member without a pending restart could be skipped wrongly.
    pub(super) fn before_pending_restart(members: &[Member]) -> Self {
        if members.iter().all(|member| member.record.pending_restart.is_some()) { Self::Ignore } else { Self::Await }
    }
}

/// The state of a wait for the members to apply the stored configuration.
struct ConfigWait {
    others: OtherAgents,
    /// The times at which each agent that reports no revision has read the store.
    store_reads: BTreeMap<MemberName, BTreeSet<i64>>,
    /// A message for each member that has rejected or deferred the configuration.
    unapplied: Vec<String>,
}

impl ConfigWait {
    /// Whether `member` has applied the configuration and published its effect, or has reported that it will not.
    fn is_settled(&mut self, view: &ClusterView, member: &Member, status: &Status) -> bool {
        // Agents ignore an empty or damaged configuration.
        let Some(config) = view.config.as_ref().filter(|config| config.data.as_ref().is_some_and(|data| !data.is_empty())) else {
            return true;
        };
        if let Some(unapplied) = status.unapplied_config() {
            if unapplied.revision != config.revision.as_str() {
                return false;
            }
            let why = if unapplied.reason == REJECTED {
                "has rejected the configuration; read its log"
            } else {
                "defers the configuration until an upgrade or restore has ended"
            };
            self.unapplied.push(format!("{} {why}", member.name));
            return true;
        }
        if let Some(applied) = status.config_revision() {
            return applied == config.revision.as_str() && publishes_pending_restart(member, status);
        }
        let Some(last_read) = status.dcs_last_seen.filter(|_| self.others == OtherAgents::Await) else {
            return true;
        };
        // The first read may predate the write. The second read sees the configuration, and the third shows that this cycle has ended.
        let reads = self.store_reads.entry(member.name.clone()).or_default();
        reads.insert(last_read);
        reads.len() >= 3 && publishes_pending_restart(member, status)
    }
}

impl Client {
    /// Waits until the members in `names`, or all if it is empty, have applied the stored configuration and published its effect. Fails
    /// if one has rejected or deferred it.
    pub(crate) async fn await_config(&self, names: &[String], others: OtherAgents) -> Result<(), Error> {
        let unapplied = self.settle_config(names, others).await?;
        if unapplied.is_empty() { Ok(()) } else { Err(Error::new(ErrorKind::Unfinished, unapplied.join("; "))) }
    }

    /// Like [`Client::await_config`], but returns a message for each member that has rejected or deferred the configuration.
    pub(super) async fn settle_config(&self, names: &[String], others: OtherAgents) -> Result<Vec<String>, Error> {
        let mut wait = ConfigWait { others, store_reads: BTreeMap::new(), unapplied: Vec::new() };
        let problem = "has not applied the configuration; read its log";
        self.await_each(names, problem, |view, member, status| wait.is_settled(view, member, status)).await?;
        Ok(wait.unapplied)
    }

    /// Waits until the member keys in `names`, or all if it is empty, show the result of a restart. The restart has succeeded even if a
    /// key is late, so that is only logged.
    pub(super) async fn await_member_keys(&self, names: &[String]) {
        let is_done = |_: &ClusterView, member: &Member, status: &Status| {
            let is_streaming_unpublished = status.is_streaming() && member.record.replication_state.as_deref() != Some(STREAMING);
            member.record.is_running() == status.is_running() && !is_streaming_unpublished && publishes_pending_restart(member, status)
        };
        if let Err(error) = self.await_each(names, "has not updated its member key", is_done).await {
            tracing::warn!("{error}");
        }
    }

    /// Polls each member until `is_done` has returned true for it once, or it has not responded for [`UNRESPONSIVE_TIMEOUT`].
    async fn await_each(
        &self,
        names: &[String],
        problem: &str,
        mut is_done: impl FnMut(&ClusterView, &Member, &Status) -> bool + Send,
    ) -> Result<(), Error> {
        let mut view = self.view().await?;
        let wait = self.wait_at_most(GRACE_PERIOD + 2 * Duration::from_secs(loop_wait(&view).into()));
        let mut awaited: Vec<MemberName> = view.members.iter().map(|member| member.name.clone()).collect();
        awaited.retain(|member| names.is_empty() || names.iter().any(|name| member == name.as_str()));
        let mut unresponsive_since = BTreeMap::<MemberName, Instant>::new();
        loop {
            let members: Vec<&Member> = awaited.iter().filter_map(|name| view.member(name)).collect();
            let statuses = join_all(members.iter().map(|member| self.status(member))).await;
            awaited.clear();
            for (member, status) in members.into_iter().zip(statuses) {
                let is_awaited = match status {
                    Ok(status) => {
                        unresponsive_since.remove(&member.name);
                        !is_done(&view, member, &status)
                    }
                    Err(_) => unresponsive_since.entry(member.name.clone()).or_insert_with(Instant::now).elapsed() < UNRESPONSIVE_TIMEOUT,
                };
                if is_awaited {
                    awaited.push(member.name.clone());
                }
            }
            if awaited.is_empty() {
                return Ok(());
            }
            match awaited.iter().find(|name| !unresponsive_since.contains_key(*name)) {
                Some(late) => wait.sleep_or_fail(format!("{late} {problem}")).await?,
                // A member that is down is not an error, even if the wait times out before `UNRESPONSIVE_TIMEOUT` has passed.
                None if wait.sleep_or_fail("").await.is_err() => return Ok(()),
                None => {}
            }
            // After a failed read, the next round uses the previous view.
            view = self.view().await.unwrap_or(view);
        }
    }
}

fn publishes_pending_restart(member: &Member, status: &Status) -> bool {
    member.record.pending_restart.is_some() == status.pending_restart
}
