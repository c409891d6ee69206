//! State kept between cycles. It is never changed in place: each decision returns the next value.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::{ClusterView, Lsn, MemberName, Timeline};
use dcs_core::{LeaderLease, Moment};

use crate::decide::state::backoff::Backoff;
use crate::decide::state::failsafe::FailsafeMemory;
use crate::decide::state::memory::State;
pub use crate::decide::state::memory::{Critical, RefusedRewind, RewindState, SlotMemory, UpstreamSeen};
use crate::decide::state::sync::{Goal, SyncMemory};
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
    /// one that compares only LSNs.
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
    /// Whether this node's listing in `/sync` applies to its current data.
    pub sync_applies: bool,
    /// The position that re-cloned data must reach before the listing applies.
    pub copy_goal: Option<Goal>,
}

/// Converts in both directions, given the place of each field in the state.
macro_rules! fields {
    ($($field:ident: $($place:ident).+,)*) => {
        impl From<Memory> for State {
            fn from(memory: Memory) -> Self {
                let mut state = assumed();
                $(state.$($place).+ = memory.$field;)*
                state
            }
        }

        impl From<State> for Memory {
            fn from(state: State) -> Self {
                Self { $($field: state.$($place).+,)* }
            }
        }
    };
}

fields! {
    last_locked_view: cluster.last_locked_view,
    lease: lock.lease,
    was_paused: cluster.was_paused,
    leader_timeline: timelines.leader,
    own_last_timeline: timelines.own,
    cached_own_timeline: timelines.cached_own,
    last_wal_lsn: server.last_wal_lsn,
    recovering: server.recovering,
    critical: server.critical,
    bootstrapping: server.bootstrapping,
    crash_recovery_started: server.crash_recovery_started,
    start_timeout: server.start_timeout,
    rewind: repair.rewind,
    uncompared: repair.uncompared,
    refused_rewind: repair.refused_rewind,
    wal_accounted_for: repair.wal_accounted_for,
    released_lock_at: lock.released_at,
    misleads_by_position: timelines.misleads_by_position,
    scheduled_restart: server.scheduled_restart,
    managed: server.managed,
    retain_slots_seen: retain_slots_seen,
    slots: slots,
    upstream: replication.upstream,
    helped_members: replication.helped_members,
    failsafe: failsafe,
    sync: sync,
    sync_applies: replication.sync_applies,
    copy_goal: replication.copy_goal,
}

/// The state that [`Memory`] cannot carry, as [`decide`](super::decide) documents it.
fn assumed() -> State {
    let mut state = State::default();
    (state.lock.is_verified, state.timelines.shared.assumed, state.repair.started_for_rewind) = (true, true, true);
    state
}
