//! State kept between cycles. It is never changed in place: each decision returns the next value.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::{ClusterView, Lsn, MemberName, Timeline};
use dcs_core::{LeaderLease, Moment};

use super::backoff::Backoff;
use super::failsafe::FailsafeMemory;
use super::sync::{Goal, SyncMemory};
use crate::types::observation::{Postmaster, TransactionId};
use crate::types::restart::ScheduledRestart;

/// What the engine remembers.
#[derive(Clone, Debug, Default)]
pub struct Memory {
    /// The last view that had a leader, or the first view. Elections poll its members too, so that wiped or expired member keys do
    /// not let the first node win unopposed.
    pub last_locked_view: Option<Arc<ClusterView>>,
    /// The period in which this node may act as the leader.
    pub lease: Option<LeaderLease>,
    /// Whether the last cycle was paused.
    pub was_paused: bool,
    /// The timeline that the leader published.
    pub leader_timeline: Option<Timeline>,
    /// The last timeline this node saw on itself as a standby.
    pub own_last_timeline: Option<Timeline>,
    /// Like `own_last_timeline`, but not cleared by a promotion. Published when the WAL receiver reports no timeline.
    pub cached_own_timeline: Option<Timeline>,
    /// The last own position.
    pub last_wal_lsn: Option<Lsn>,
    /// A start or restart was launched; the next idle cycle judges its result.
    pub recovering: bool,
    /// The critical part of a task (`pre_promote`, `post_bootstrap`).
    pub critical: Critical,
    /// A bootstrap is in progress here.
    pub bootstrapping: bool,
    /// When single-user recovery was begun since the last good start.
    pub crash_recovery_started: Option<Moment>,
    /// Overrides `primary_start_timeout` during a requested restart.
    pub start_timeout: Option<Duration>,
    /// What is known about divergence.
    pub rewind: RewindState,
    /// The server was started without a divergence check and none has completed since, so it may be on an unknown timeline.
    pub uncompared: bool,
    /// The last attempt to rewind, if it failed before it changed anything.
    pub refused_rewind: Option<RefusedRewind>,
    /// The rewind source for which the discarded WAL was already reported and, if configured, saved. Retries do not repeat that.
    pub wal_accounted_for: Option<String>,
    /// When a failed `pre_promote` made this node release the lock.
    pub released_lock_at: Option<Moment>,
    /// While the lock is free: this node is on an old timeline, and its raw LSN would block the promotion of a node on the newer
    /// one that compares only LSNs (rule X2).
    pub misleads_by_position: bool,
    /// The scheduled restart.
    pub scheduled_restart: Option<ScheduledRestart>,
    /// Whether the agent has managed this PostgreSQL before (a slot or standby check has run since agent start).
    pub managed: bool,
    /// When each retained slot was last seen for a present member.
    pub retain_slots_seen: BTreeMap<String, Moment>,
    /// What is known about the slots of this node.
    pub slots: SlotMemory,
    /// What was seen of the member that this standby streams from.
    pub upstream: Option<UpstreamSeen>,
    /// The members that wait for consistency, and when a record is written for them again.
    pub helped_members: BTreeMap<MemberName, Backoff>,
    /// Failsafe mode.
    pub failsafe: FailsafeMemory,
    /// What this node, as the primary, knows about synchronous replication.
    pub sync: SyncMemory,
    /// Whether this node's listing in `/sync` applies to its current data (rule X27).
    pub sync_applies: bool,
    /// The position that re-cloned data must reach before the listing applies.
    pub copy_goal: Option<Goal>,
}

/// A rewind that failed before it changed anything, for example for lack of a privilege on the source. It is retried.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RefusedRewind {
    /// The rewind source.
    pub source: String,
    /// When it is tried again.
    pub again_at: Moment,
    /// The current backoff delay.
    pause: Duration,
}

impl RefusedRewind {
    const FIRST_PAUSE: Duration = Duration::from_secs(10);
    const LONGEST_PAUSE: Duration = Duration::from_secs(5 * 60);

    /// The state after a failed attempt on `source` at `now`. `former` is the previous state.
    pub fn after(former: Option<&Self>, source: &str, now: Moment) -> Self {
        let pause = match former {
            Some(former) if former.source == source => (former.pause * 2).min(Self::LONGEST_PAUSE),
            _ => Self::FIRST_PAUSE,
        };
        Self { source: source.to_owned(), again_at: now + pause, pause }
    }
}

/// The critical part of a task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Critical {
    /// No such part.
    #[default]
    Idle,
    /// It runs.
    Pending,
    /// It ended; whether it succeeded.
    Done(bool),
}

/// What is known about divergence from the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RewindState {
    /// Nothing.
    #[default]
    Initial,
    /// On a primary: the control file shows the promoted timeline; others may rewind from here.
    Checkpoint,
    /// Must compare with the leader.
    Check,
    /// Diverged.
    Need,
    /// Same history.
    NotNeed,
    /// A rewind was executed successfully.
    Success,
    /// A rewind was executed and failed.
    Failed,
}

impl RewindState {
    /// Whether a rewind has been executed, successfully or not.
    pub const fn is_executed(self) -> bool {
        matches!(self, Self::Success | Self::Failed)
    }

    /// Whether a check or a rewind is pending.
    pub const fn is_open(self) -> bool {
        matches!(self, Self::Check | Self::Need)
    }
}

/// What a standby has seen of the member that it streams from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpstreamSeen {
    pub(crate) name: String,
    pub(crate) running: bool,
    /// When the startup process is nudged next; nothing while there is no reason to.
    pub(crate) nudge: Option<Backoff>,
}

/// What is remembered about slots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotMemory {
    /// Logical slots of this standby that might not be safe to use after a promotion, each with the `catalog_xmin` that it had
    /// on the leader when the leader began to keep catalog rows for this node.
    pub unproven: BTreeMap<String, Option<TransactionId>>,
    /// The postmaster for which `unproven` was initialized.
    pub judged: Option<Postmaster>,
    /// When slots that were copied may be copied again.
    pub copies: BTreeMap<String, Backoff>,
    /// Whether `hot_standby_feedback` is forced on.
    pub enforces_feedback: bool,
}

impl SlotMemory {
    /// These slots were copied, with a restart.
    pub(crate) fn copied(&mut self, names: &[String], now: Moment) {
        for name in names {
            let rest = self.copies.get(name).copied().unwrap_or(Backoff::at(now)).done(now);
            self.copies.insert(name.clone(), rest);
        }
    }

    /// Restarts the safety check of all logical slots.
    pub(crate) fn reevaluate(&mut self) {
        self.judged = None;
    }
}
