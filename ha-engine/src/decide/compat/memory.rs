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

/// The state that the engine keeps between cycles.
#[derive(Clone, Debug, Default)]
pub struct Memory {
    /// The last view that had a leader, or the first view. Elections poll its members too, so that wiped or expired member keys do
    /// not let the first node win unopposed.
    pub last_locked_view: Option<Arc<ClusterView>>,
    /// The period in which this node may act as the leader.
    pub lease: Option<LeaderLease>,
    /// Whether the last cycle ran in maintenance mode.
    pub was_paused: bool,
    /// The timeline that the leader published.
    pub leader_timeline: Option<Timeline>,
    /// This node's last timeline as a standby.
    pub own_last_timeline: Option<Timeline>,
    /// Like `own_last_timeline`, but not cleared by a promotion. Published when the WAL receiver reports no timeline.
    pub cached_own_timeline: Option<Timeline>,
    /// The last known WAL position of this node.
    pub last_wal_lsn: Option<Lsn>,
    /// Whether a start or restart was launched. The next idle cycle checks its result.
    pub recovering: bool,
    /// The progress of a task's critical part (`pre_promote`, `post_bootstrap`).
    pub critical: Critical,
    /// Whether a bootstrap is in progress on this node.
    pub bootstrapping: bool,
    /// The start time of single-user recovery, if one has run since the last successful start.
    pub crash_recovery_started: Option<Moment>,
    /// The timeout that overrides `primary_start_timeout` during a requested restart.
    pub start_timeout: Option<Duration>,
    /// The state of the divergence check and of the rewind.
    pub rewind: RewindState,
    /// Whether the server started without a divergence check and none has completed since. It may then be on an unknown timeline.
    pub uncompared: bool,
    /// The last rewind attempt, if it failed before it changed anything.
    pub refused_rewind: Option<RefusedRewind>,
    /// The rewind source for which the discarded WAL was already reported and, if configured, saved. Retries do not repeat that.
    pub wal_accounted_for: Option<String>,
    /// The time at which a failed `pre_promote` made this node release the lock.
    pub released_lock_at: Option<Moment>,
    /// Whether the lock is free and this node is on an old timeline, where its raw LSN would block the promotion of a node on the newer
    /// timeline that compares only LSNs.
    pub misleads_by_position: bool,
    /// The scheduled restart.
    pub scheduled_restart: Option<ScheduledRestart>,
    /// Whether the agent has managed this PostgreSQL before (a slot or standby check has run since agent start).
    pub managed: bool,
    /// For each retained slot, the time at which its member was last seen.
    pub retain_slots_seen: BTreeMap<String, Moment>,
    /// The state of this node's logical slots.
    pub slots: SlotMemory,
    /// The last observed state of the member that this standby streams from.
    pub upstream: Option<UpstreamSeen>,
    /// The members that wait for consistency, each with the backoff for the next WAL record written for it.
    pub helped_members: BTreeMap<MemberName, Backoff>,
    /// The state of failsafe mode.
    pub failsafe: FailsafeMemory,
    /// The synchronous replication state of this node as the primary.
    pub sync: SyncMemory,
    /// Whether this node's listing in `/sync` applies to its current data.
    pub sync_applies: bool,
    /// The position that re-cloned data must reach before the listing applies.
    pub copy_goal: Option<Goal>,
}

/// Implements the conversions in both directions, given the path of each field in `State`.
macro_rules! fields {
    ($($field:ident: $($place:ident).+,)*) => {
        impl From<Memory> for State {
            fn from(memory: Memory) -> Self {
                let mut state = assumed_state();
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

/// Returns the state that [`Memory`] cannot carry, with the values that [`decide`](super::decide) documents.
fn assumed_state() -> State {
    let mut state = State::default();
    (state.lock.is_verified, state.timelines.shared.assumed, state.repair.started_for_rewind) = (true, true, true);
    state
}
