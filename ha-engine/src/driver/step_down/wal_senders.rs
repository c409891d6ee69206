//! Terminates the WAL senders of non-members that hold up a shutdown.
//!
//! PostgreSQL waits until every receiver has confirmed the end of the WAL. A consumer that confirms only the changes that it has received
//! never does. Its slot keeps the confirmed position, so it misses nothing when it reconnects.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dcs_core::keys::slot_name_from_member;
use dcs_core::model::ClusterView;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::policy::{Policy, Senders};
use super::{Executor, Request};
use crate::types::server::WalSender;

/// How long a WAL sender may hold up the shutdown.
const GRACE: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(250);

impl Executor {
    /// Runs until it is dropped.
    pub(super) async fn end_blocking_senders(self, policy: Policy, to_loop: mpsc::Sender<Request>) {
        // Leave time for the shutdown checkpoint.
        let grace = GRACE.min(policy.timeout.unwrap_or(Duration::MAX) / 2);
        let mut blocking_since = BTreeMap::new();
        let mut named = BTreeSet::new();
        loop {
            tokio::time::sleep(POLL).await;
            let blocking = self.postgres.blocking_wal_senders().await;
            blocking_since.retain(|pid, _| blocking.iter().any(|sender| sender.pid == *pid));
            let view = self.last_view.borrow().clone();
            for sender in blocking {
                let waited = blocking_since.entry(sender.pid).or_insert_with(Instant::now).elapsed();
                if waited < grace || !may_end(&sender, policy.senders, view.as_deref()) {
                    continue;
                }
                if named.insert(sender.pid) {
                    let what = format!("terminated {sender}, which held up the shutdown for {} s", waited.as_secs());
                    tracing::warn!("{what}");
                    // The step-down may have ended.
                    let _ = to_loop.send(Request::Note(what)).await;
                }
                // A sender with a full socket blocks again on its last error message, until the next signal.
                self.postgres.end_wal_sender(sender.pid).await;
            }
        }
    }
}

/// A member keeps its sender, because it may be the successor.
pub(super) fn may_end(sender: &WalSender, senders: Senders, view: Option<&ClusterView>) -> bool {
    match (senders, view) {
        (Senders::Spared, _) => false,
        _ if sender.is_logical => true,
        (Senders::Logical, _) | (_, None) => false,
        (Senders::NonMembers, Some(view)) => !serves_member(sender, view),
    }
}

fn serves_member(sender: &WalSender, view: &ClusterView) -> bool {
    if view.members.iter().any(|member| member.name.same_as_standby(&sender.application_name)) {
        return true;
    }
    // The key of a member whose agent is down has expired.
    view.status.retain_slots.contains(&slot_name_from_member(&sender.application_name))
}
