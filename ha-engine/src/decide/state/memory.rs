//! State kept between cycles. Only decisions and [events](crate::decide::events) change it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::{ClusterView, Lsn, Member, MemberName, Timeline};
use dcs_core::{LeaderLease, Moment};

use super::backoff::Backoff;
use super::failsafe::{EarlierPromise, FailsafeMemory, Usage};
use super::fitness::Fitness;
use super::retry::Retry;
use super::rollback::Rollback;
use super::shared_timeline::SharedTimeline;
use super::sites::SiteState;
use super::slot_inventory::SlotInventory;
use super::standing::Fork;
use super::stray::{FollowerRecord, ManualPromotion, Stray};
use super::sync::{Goal, SyncMemory};
use super::wal::{Archive, LogicalSlots, MissingWal};
use super::walsenders::{Receivers, Stalls};
use crate::types::observation::{Postmaster, TransactionId, Upstream};
use crate::types::restart::ScheduledRestart;

/// The state that the engine keeps between cycles. The driver cannot access the fields.
#[derive(Clone, Debug, Default)]
pub(crate) struct State {
    pub(in crate::decide) lock: Lock,
    pub(in crate::decide) cluster: Cluster,
    pub(in crate::decide) sites: SiteState,
    pub(in crate::decide) failsafe: FailsafeMemory,
    pub(in crate::decide) rollback: Rollback,
    pub(in crate::decide) server: Server,
    pub(in crate::decide) fitness: Fitness,
    pub(in crate::decide) timelines: Timelines,
    pub(in crate::decide) repair: Repair,
    pub(in crate::decide) replication: Replication,
    pub(in crate::decide) sync: SyncMemory,
    pub(in crate::decide) receivers: Receivers,
    pub(in crate::decide) stalls: Stalls,
    pub(in crate::decide) slots: SlotMemory,
    pub(in crate::decide) slot_inventory: SlotInventory,
    pub(in crate::decide) logical: LogicalSlots,
    pub(in crate::decide) archive: Archive,
    pub(in crate::decide) missing_wal: MissingWal,
    /// For each retained slot, the time at which its member was last seen.
    pub(in crate::decide) retain_slots_seen: BTreeMap<String, Moment>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Lock {
    /// The period in which this node may act as the leader.
    pub(crate) lease: Option<LeaderLease>,
    /// Whether this process won the lock that names this node, or has polled the members since it found that lock.
    pub(crate) is_verified: bool,
    /// The time of a renewal that succeeded although the lease had lapsed. Set until a later view has been checked.
    pub(crate) revived_at: Option<Moment>,
    /// The time since which the lock has been free. The end of maintenance mode resets it.
    pub(crate) free_since: Option<Moment>,
    /// Whether this node has taken the lock in a switchover and is not the primary yet.
    pub(crate) in_switchover: bool,
    /// The time at which a failed promotion made this node release the lock.
    pub(crate) released_at: Option<Moment>,
    /// The time at which a failed release was completed by a retry. Set until a node takes the lock.
    pub(crate) released_late_at: Option<Moment>,
}

impl Lock {
    pub(crate) fn extend(&mut self, lease: LeaderLease) {
        self.lease = Some(self.lease.map_or(lease, |known| known.latest(lease)));
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Cluster {
    /// The last view that had a leader, or the first view. Elections poll its members too, because member keys can expire or be wiped.
    pub(crate) last_locked_view: Option<Arc<ClusterView>>,
    pub(crate) last_locked_at: Option<Moment>,
    /// The API URLs of the other members. The store marker keeps them for the next agent.
    pub(crate) addresses: BTreeMap<String, String>,
    /// The API URLs of absent members whose slots are retained. Only an agent that may have missed their term as leader polls them.
    pub(crate) absent_addresses: BTreeMap<String, String>,
    /// The last member keys that this agent has seen of those absent members. Such a member may stream without access to the store.
    pub(crate) departed: Vec<Member>,
    /// The name under which `/sync` last listed this primary as the leader. The store marker keeps it too.
    pub(crate) led_as: Option<MemberName>,
    /// The time since which this agent has reached the store without an outage.
    pub(crate) store_reached_at: Option<Moment>,
    /// Whether a store outage of at least `ttl` has ended, and no primary has been seen with the lock since.
    pub(crate) has_missed_a_term: bool,
    pub(crate) was_paused: bool,
    pub(crate) failsafe_usage: Usage,
    pub(crate) earlier_promise: EarlierPromise,
    /// The members that have published a stop since this agent started. They rely on no promise of an earlier agent.
    pub(crate) stopped_members: BTreeSet<MemberName>,
    /// The time of the last failed or slow request to the store, which suggests that this node was cut off.
    pub(crate) cut_off_at: Option<Moment>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Server {
    pub(crate) last_wal_lsn: Option<Lsn>,
    /// Whether a start or restart was launched. The next idle cycle checks its result.
    pub(crate) recovering: bool,
    /// The progress of `pre_promote` or `post_bootstrap`.
    pub(crate) critical: Critical,
    pub(crate) bootstrapping: bool,
    /// The last logged explanation of why this node waits without data.
    pub(crate) logged_wait: Option<String>,
    /// The start time of single-user recovery, if one has run since the last successful start.
    pub(crate) crash_recovery_started: Option<Moment>,
    /// The timeout that overrides `primary_start_timeout` during a requested restart.
    pub(crate) start_timeout: Option<Duration>,
    /// Whether this agent has acted on the server since it started.
    pub(crate) managed: bool,
    /// Whether a cluster operation has stopped the server, and no cycle has decided about its start yet.
    pub(crate) was_held: bool,
    /// The postmaster that has accepted a promotion request and is still in recovery.
    pub(crate) promoting: Option<Postmaster>,
    pub(crate) scheduled_restart: Option<ScheduledRestart>,
    /// Whether the scheduled restart was due in the last cycle and waits for new settings.
    pub(crate) restart_deferred: bool,
    /// Whether the configured `synchronous_commit` lets commits return without waiting for a standby.
    pub(crate) commits_locally: bool,
    /// The names of the configured settings that the server runs without.
    pub(crate) withheld_settings: Vec<String>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Timelines {
    /// The timeline in the leader's member key.
    pub(crate) leader: Option<Timeline>,
    /// The last leader seen as a primary, and its timeline. A member stops publishing the timeline when its server stops.
    pub(crate) last_primary: Option<(MemberName, Timeline)>,
    /// The timeline that the cluster is on, if the store shows it.
    pub(crate) cluster: Option<Timeline>,
    /// This node's last timeline as a standby.
    pub(crate) own: Option<Timeline>,
    /// Like `own`, but not cleared by a promotion. Published when the WAL receiver reports no timeline.
    pub(crate) cached_own: Option<Timeline>,
    /// The highest timeline that any member or `/history` has shown.
    pub(crate) highest_seen: Option<Timeline>,
    /// The last node seen to hold the lock as a standby, and the timeline that its promotion would begin.
    pub(crate) pending_promotion: Option<(MemberName, Timeline)>,
    /// Whether the lock is free and a better candidate would defer to this node if it compared only LSNs.
    pub(crate) misleads_by_position: bool,
    /// Whether this server has been a standby since the node last held the lock. If it is a primary now, an operator has promoted it.
    pub(crate) is_follower: bool,
    /// The previous agent's record, as long as it is the only evidence for `is_follower`.
    pub(crate) inherited_follower: Option<FollowerRecord>,
    pub(crate) stray: Stray,
    /// The details of the manual promotion. Valid while `stray.is_manual` is set.
    pub(crate) manual: ManualPromotion,
    /// Whether the branch point of this fork is known, and no leader has published a timeline since the fork began. The node then stays
    /// eligible: `/sync` and the votes show whether a later lock holder has acknowledged commits.
    pub(crate) has_no_successor: bool,
    /// Whether a leader has published a higher timeline than this standby's, so that no node can mistake a stray one for the newest.
    pub(crate) is_superseded: bool,
    /// The point at which this standby's timeline has left the leader's history.
    pub(crate) fork: Option<Fork>,
    /// The members that were on a higher timeline than the last primary, with that timeline.
    pub(crate) forked_members: BTreeMap<MemberName, Timeline>,
    pub(crate) shared: SharedTimeline,
}

/// The progress of a divergence check and of the rewind that follows it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Repair {
    pub(crate) rewind: RewindState,
    /// Whether the server started without a divergence check and none has completed since. It may then be on an unknown timeline.
    pub(crate) uncompared: bool,
    pub(crate) refused_rewind: Option<RefusedRewind>,
    pub(crate) retry: Retry,
    /// The source of the last rewind task, if that is a member.
    pub(crate) rewind_source: Option<MemberName>,
    /// The rewind source for which the discarded WAL was already reported and, if configured, saved. Retries do not repeat that.
    pub(crate) wal_accounted_for: Option<String>,
    /// Whether this crashed standby was started to prepare its rewind, and has not accepted connections since.
    pub(crate) started_for_rewind: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Replication {
    pub(crate) upstream: Option<UpstreamSeen>,
    /// This standby's WAL position and the time of its last change, if the node has seen a leader since it became a standby.
    pub(crate) last_advance: Option<(Lsn, Moment)>,
    /// The members that wait for consistency, each with the backoff for the next WAL record written for it.
    pub(crate) helped_members: BTreeMap<MemberName, Backoff>,
    /// Whether this node's listing in `/sync` applies to its current data.
    pub(crate) sync_applies: bool,
    /// The time of the last cycle that reached the store and had synchronous mode on.
    pub(crate) last_synchronous_at: Option<Moment>,
    /// The position that re-cloned data must reach before the listing applies.
    pub(crate) copy_goal: Option<Goal>,
    /// A value of `synchronous_standby_names` that was written but not yet seen in effect. The server may still load it.
    pub(crate) pending_names: Option<String>,
    /// Whether the server may still load the `synchronous_standby_names` of a promotion that was postponed to wait for that value.
    pub(crate) may_load_names: bool,
    /// Whether this primary has replaced the `synchronous_standby_names` that it was promoted with, or does not need to.
    pub(crate) has_released_commits: bool,
    /// The former leader, if this node last took the lock in a switchover.
    pub(crate) switched_over_from: Option<MemberName>,
    /// The sum of the standbys' replay positions and the time when it last grew. Set while the checkpoint after a promotion waits for them.
    pub(crate) checkpoint_delay: Option<(u64, Moment)>,
    /// Whether this server was a standby in maintenance mode, and this agent has not written `/sync` for it since. If it is a primary
    /// now, an operator has promoted it.
    pub(crate) was_paused_standby: bool,
    pub(crate) fetch: Fetch,
    /// The last switchover candidate that this primary has made synchronous, for as long as commits wait for that candidate.
    pub(crate) extra_standby: Option<MemberName>,
    /// The replication guarantee that commits on this primary have in a synchronous mode.
    pub(crate) protection: Protection,
}

/// The [fetch of WAL](crate::decide::election::fetch) by the winner of an election. There is at most one while the lock is free.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum Fetch {
    #[default]
    NotBegun,
    Running(Fetching),
    Ended,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Fetching {
    pub(crate) source: Upstream,
    pub(crate) goal: Lsn,
    pub(crate) began_at: Moment,
    /// A counter that grows with the received and the replayed position. `advanced_at` is the time when it last grew.
    pub(crate) progress: u64,
    pub(crate) advanced_at: Moment,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Protection {
    /// The guarantee has not been observed, or synchronous replication is not required.
    #[default]
    Unknown,
    Standbys,
    /// Commits wait for no standby.
    Alone {
        is_reported: bool,
    },
}

/// A rewind that failed before it changed anything, for example for lack of a privilege on the source. It is retried.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RefusedRewind {
    /// The rewind source.
    pub source: String,
    /// The time of the next attempt.
    pub again_at: Moment,
    /// The current backoff delay.
    delay: Duration,
}

impl RefusedRewind {
    const INITIAL_DELAY: Duration = Duration::from_secs(10);
    const MAX_DELAY: Duration = Duration::from_secs(5 * 60);

    /// Returns the state after a failed attempt on `source` at `now`. `former` is the previous state.
    pub(crate) fn after(former: Option<&Self>, source: &str, now: Moment) -> Self {
        let delay = match former {
            Some(former) if former.source == source => (former.delay * 2).min(Self::MAX_DELAY),
            _ => Self::INITIAL_DELAY,
        };
        Self { source: source.to_owned(), again_at: now + delay, delay }
    }
}

/// The progress of a task's critical part (`pre_promote`, `post_bootstrap`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Critical {
    /// No critical part is pending.
    #[default]
    Idle,
    /// The critical part is running.
    Pending,
    /// The critical part has ended. `true` if it succeeded.
    Done(bool),
}

/// The state of the divergence check and of the rewind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum RewindState {
    /// No check is pending, and no result is known.
    #[default]
    Initial,
    /// The control file of this primary shows the promoted timeline, so other nodes may rewind from it.
    Checkpoint,
    /// The local history must be compared with the leader's.
    Check,
    /// The node has diverged and needs a rewind.
    Need,
    /// The node has not diverged.
    NotNeed,
    /// A rewind was executed successfully.
    Success,
    /// A rewind was executed and failed.
    Failed,
}

impl RewindState {
    /// Whether a rewind has been executed, successfully or not.
    pub(crate) const fn is_executed(self) -> bool {
        matches!(self, Self::Success | Self::Failed)
    }

    /// Whether a check or a rewind is pending.
    pub(crate) const fn is_open(self) -> bool {
        matches!(self, Self::Check | Self::Need)
    }
}

/// The last observed state of the member that a standby streams from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UpstreamSeen {
    pub(crate) name: String,
    pub(crate) running: bool,
    /// The backoff for waking the startup process. `None` while there is no reason to wake it.
    pub(crate) nudge: Option<Backoff>,
}

/// The state of this node's logical slots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotMemory {
    /// Logical slots of this standby that might not be safe to use after a promotion, each with the `catalog_xmin` that it had
    /// on the leader when the leader began to keep catalog rows for this node.
    pub unproven: BTreeMap<String, Option<TransactionId>>,
    /// The postmaster for which `unproven` was initialized.
    pub judged: Option<Postmaster>,
    /// For each copied slot, the backoff until it may be copied again.
    pub copies: BTreeMap<String, Backoff>,
    /// Whether `hot_standby_feedback` is forced on.
    pub enforces_feedback: bool,
}

impl SlotMemory {
    /// Records that the slots in `names` were copied, which required a restart.
    pub(crate) fn copied(&mut self, names: &[String], now: Moment) {
        for name in names {
            let backoff = self.copies.get(name).copied().unwrap_or(Backoff::at(now)).after_attempt(now);
            self.copies.insert(name.clone(), backoff);
        }
    }

    /// Restarts the safety check of all logical slots.
    pub(crate) fn reevaluate(&mut self) {
        self.judged = None;
    }
}
