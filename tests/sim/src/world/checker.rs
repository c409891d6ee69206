//! The invariants that are checked in every step of every history.
//!
//! Clients write to every server that accepts writes, and record each acknowledgement. This module and its siblings check:
//!
//! - SAF1: Two servers are never writable at once, provided that an agent, lease guard or watchdog covers each.
//! - SAF2: A server is not writable when its lock ends, unless all members have acknowledged a failsafe request. An agent that starts or
//!   resumes stops such a server promptly. No server accepts writes for long while another node holds the lock.
//! - SAF3: Only the lock holder promotes.
//! - SAF4: A `nofailover` node is never promoted.
//! - SAF5: In asynchronous mode, the winner lags by at most `maximum_lag_on_failover`.
//! - SAF6: The winner has every acknowledged row of the last leader's history that a reachable, eligible standby has, whatever their
//!   timelines.
//! - SAF7, SAF8: Each node that is promoted with the lock or acknowledges a synchronous row, and the final leader, has every row that was
//!   acknowledged in a synchronous mode.
//! - SAF9: Each node that `/sync` allows to win has every such row, or needs the vote of a node that does.
//! - SAF10: An agent writes `/sync` only conditionally, and only while its latest information says that it holds the lock.
//! - SAF11: In strict mode, a standby has flushed every acknowledged row.
//! - SAF12: No standby streams from a server whose WAL differs from its own, and no rewind leaves WAL that the source never had.
//! - SAF13: No node rewinds from a leader that has not reported its checkpoint after promotion.
//! - SAF14: Data is removed or rewound only on request, after a divergence, or if the end of its WAL is unknown.
//! - SAF15: While a server is writable, its agent's lease corresponds to the lock in the store and does not outlast it.
//! - SAF16: No agent starts or promotes the data of another cluster.
//! - SAF17: Only the lock holder, a primary in maintenance mode or the candidate clears a switchover request.
//! - SAF18: In maintenance mode, no agent starts, stops or promotes its server or drops a slot, except on request. It does rewind a
//!   diverged standby, and demote a primary that has taken the lock after it missed a failover.
//! - SAF19: A standby cluster has no primary.
//! - SAF20: A watchdog is not disarmed while clients can write. Where one is required, no node leads for long without it.
//! - SAF21: An eligible node drops no permanent slot and no slot of another member.
//! - SAF23: A switchover releases the lock only when another node has every row. If the former primary stays healthy, the next leader has
//!   them all, however long that takes.
//! - SAF24: No standby acquires the lock while a primary responds to it, and no primary acquires it on an abandoned timeline.
//! - SAF25: No server starts between the stop and the outcome of a cluster operation.
//! - SAF26: An upgrade loses no acknowledged row.
//! - SAF27: A primary that stopped cleanly under an unbroken lease, on the newest timeline and after publishing it, does not start in
//!   recovery, unless it lacks a required watchdog.
//! - SAF28: A server whose promotion completes without the lock acknowledges no row, unless it was meant to start without standbys.
//! - SAF29: Only the lock holder's primary runs a backup, one at a time, and no due time gets a second one after the first has succeeded.
//! - LIV5, LIV6: Within `ttl + 6 * loop_wait` plus the time of a base backup after the faults end, one primary leads, all other nodes
//!   follow with the same content, and commits succeed.
//! - LIV7: `/sync` then converges to the configured number of standbys and quorum.
//! - LIV8: No request is then left pending.
//! - LIV10: No agent reaches a state that it reports as a bug.
//! - LIV11: While all other nodes are healthy and one is eligible, a lock holder that does not serve makes progress, waits for an external
//!   command or hands over by its deadline. A cutover is rolled back first, which adds 45 s.
//! - LIV12: While no primary runs and a healthy standby that has the store and has not diverged provably has every acknowledged commit, the
//!   lock is free for at most 25 s. Failsafe mode, a switchover request, the lease of a silent quorum leader or a node on a later timeline
//!   adds 60 s.
//! - LIV13: After the faults, a backup that began at or after the last due time succeeds.
//!
//! LIV1 to LIV5 and LIV9 limit the recovery time after a single fault, and have separate histories in `tests/integration/times.rs`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use ha_engine::admin::Operation;

use super::backups::Backups;
use super::exemption::{Exemption, Used};
use super::health::{ConditionTimer, Liveness};
use super::maintenance::Maintenance;
use super::rows::Acknowledged;
use super::switchover::Handover;
use super::{GUARD, Inner, RESUME_GRACE};
use crate::Name;
use crate::model::network::Plane;
use crate::model::server::Phase;
use crate::model::wal::Record;
use crate::scenario::changes::StoreKey;
use crate::scenario::trigger::Transition;

/// An agent's own view of its state, as the simulation samples it.
#[derive(Clone, Copy, Debug, Default)]
pub struct AgentView {
    /// The remaining time of the agent's lease, by its own clock.
    pub lease_left: Duration,
    /// The agent leads without the store, because all other members have acknowledged its failsafe request.
    pub failsafe_active: bool,
    /// The agent considers maintenance mode to be on.
    pub paused: bool,
    /// The agent advertises to the other members that it does not take part in elections.
    pub withdrawn: bool,
    /// The agent reports that its required watchdog is unusable.
    pub watchdog_failed: bool,
    /// The agent announces a store rollback that is not resolved for its node.
    pub announces_rollback: bool,
}

/// A manually promoted primary has taken the lock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ManualAcquisition {
    pub(crate) node: Name,
    pub(crate) at: Duration,
    /// Whether its agent died before it could record that. The next agent takes the timeline for a fork.
    pub(crate) has_crashed: bool,
}

/// The checker's record of one agent, which determines the invariants that the agent must uphold.
#[derive(Clone, Copy, Debug, Default)]
pub struct AgentState {
    /// The agent's process exists and is not frozen.
    pub runs: bool,
    /// The agent has held a lease, or its server was not writable, since it last started, resumed or left maintenance mode.
    pub responsible: bool,
    /// The start of the agent's current uninterrupted run.
    pub since: Duration,
    /// The engine is making decisions: it has finished its startup, which waits for the store.
    pub decides: bool,
    /// Since when it has done so without interruption. It responds to no poll before.
    pub decides_since: Duration,
    /// The agent was asked to shut down.
    pub ends: bool,
    pub view: AgentView,
    /// The time since which the agent considers maintenance mode to be on.
    pub paused_since: Option<Duration>,
    /// The time until which all other members have promised not to request the lock.
    pub failsafe_until: Duration,
    /// All other members have acknowledged a failsafe request since the last view.
    pub is_acknowledged: bool,
}

impl AgentState {
    pub(crate) fn update_view(&mut self, view: AgentView, now: Duration) {
        self.view = view;
        // A decision can end failsafe mode in the step in which it has extended the lease.
        if std::mem::take(&mut self.is_acknowledged) || view.failsafe_active {
            self.failsafe_until = now + view.lease_left;
        }
        self.responsible &= !view.paused;
        self.paused_since = if view.paused { self.paused_since.or(Some(now)) } else { None };
    }
}

/// The state that the invariant checks keep, and the violations that they have found.
#[derive(Debug, Default)]
pub struct Checker {
    /// Whether commits are synchronous.
    pub synchronous: bool,
    /// Strict mode has been configured throughout, and every primary was promoted by an agent.
    pub strict: bool,
    /// The nodes of each site, if commits must reach a second one.
    pub(crate) sites: &'static [&'static [Name]],
    pub agents: BTreeMap<Name, AgentState>,
    pub acknowledged: Vec<Acknowledged>,
    pub violations: Vec<String>,
    /// The violations without their numbers.
    pub(crate) reported: BTreeSet<String>,
    pub(crate) used: Used,
    /// The last node that held the lock and accepted writes, with its timeline.
    pub(crate) last_leader: Option<(Name, u32)>,
    /// The acknowledged rows in that node's history, oldest first.
    pub(crate) leaders_rows: Vec<Acknowledged>,
    /// The flushed positions of the healthy nodes in the last few seconds.
    pub(crate) positions: VecDeque<BTreeMap<Name, u64>>,
    /// The node that took the lock last, if the stored request named it.
    pub(crate) named: Option<Name>,
    /// The shortest `ttl` that has been configured.
    pub(crate) shortest_ttl: Duration,
    /// Set if the settings turn divergence checks off.
    pub(crate) unchecked_divergence: Option<Exemption>,
    /// The latest time until which an operator's action may mislead agents about the lock, and the matching exemption.
    pub(crate) waived: Option<(Duration, Exemption)>,
    /// When an operator last interfered, or the cluster was last unhealthy.
    pub(crate) disturbed_at: Duration,
    /// The time until which the store's content may still stem from a rollback.
    pub(crate) stale_until: Duration,
    /// A rollback may have gone unnoticed by every agent, so no row is protected any more.
    pub(crate) blind: bool,
    pub(crate) handover: Option<Handover>,
    /// The nodes that, in this step, fed a watchdog that would outlast their lock.
    pub(crate) fed_late: BTreeSet<Name>,
    /// The time, node and new timeline of each promotion.
    pub promotions: Vec<(Duration, Name, u32)>,
    /// The maximum lag, in bytes, at which a node may be promoted.
    pub maximum_lag: u64,
    /// Nodes that must never lead.
    pub never_lead: BTreeSet<Name>,
    /// Nodes that an operator has promoted or failed over to. That choice overrides `nofailover`.
    pub(crate) chosen: BTreeSet<Name>,
    /// Nodes whose last lock request was that of a manually promoted primary. The server may crash before the store grants the request.
    pub(crate) requested_lock_as_choice: BTreeSet<Name>,
    /// The manually promoted primary that has last taken the lock, until its agent has had the time to record that.
    pub(crate) manual_acquisition: Option<ManualAcquisition>,
    /// No node may lead without a watchdog.
    pub watchdog_required: bool,
    /// When an operator last requested an action that agents do not take on their own.
    pub requested_at: Option<Duration>,
    /// Nodes whose reinitialization an operator has requested, and when.
    pub(crate) reinitialized: BTreeMap<Name, Duration>,
    /// Keys that an operator has deleted or damaged at any time.
    pub(crate) ever_tampered: Vec<StoreKey>,
    /// How many faults are tampering with keys now.
    pub(crate) tampering: u32,
    /// The keys whose loss may still mislead agents.
    pub(crate) tampered: Vec<StoreKey>,
    pub(crate) paused: bool,
    /// When maintenance mode last began or ended.
    pub(crate) paused_at: Duration,
    /// Manually promoted servers, for as long as they can be a primary that the lock and `/sync` do not reflect.
    pub(crate) manually_promoted: BTreeSet<Name>,
    /// The protected row with the highest WAL position.
    pub(crate) frontier: Option<Acknowledged>,
    /// The store's revision and the frontier's position at the last check of `/sync`.
    pub(crate) sync_checked_at: (u64, u64),
    pub(crate) owner: Option<String>,
    pub(crate) lock_taken_at: Duration,
    /// Agents whose server is writable while another node holds the lock.
    pub(crate) without_lock: ConditionTimer,
    /// Leaders whose watchdog is not armed.
    pub(crate) unarmed: ConditionTimer,
    /// Servers that have ignored signals, until they are stopped or have a lease again.
    pub(crate) was_unstoppable: BTreeSet<Name>,
    pub(crate) liveness: Liveness,
    /// The stored cluster operation. `operation_read_at` is the store revision at which it was read.
    pub(crate) operation: Option<Operation>,
    pub(crate) operation_read_at: u64,
    /// The nodes that a committed operation has left with outdated data, until they start again. They need no slot.
    pub(crate) parked: BTreeSet<Name>,
    /// The last row that the old version acknowledged before a committed upgrade.
    pub(crate) upgraded_row: Option<Acknowledged>,
    /// The lock holder, from a planned stop of its primary until it starts, recovers from a crash or gives up the lock.
    pub(crate) stopped_leader: Option<Name>,
    /// The server processes whose promotion has completed without the lock, and that have not held it since.
    pub(crate) promoted_late: BTreeMap<Name, u64>,
    pub(crate) maintenance: Maintenance,
    /// The first record of each timeline to which a manual promotion gave an ID that was not above all earlier ones, or was used again.
    pub(crate) reused_timelines: Vec<Record>,
    /// The first record of each manually created timeline, by the promoted node and the timeline ID.
    pub(crate) manual_timelines: BTreeMap<(Name, u32), Record>,
    /// The timeline that each node was on when its agent last read the lock of a running primary.
    pub(crate) timelines_under_leader: BTreeMap<Name, u32>,
    /// The last node whose agent requested a promotion, unless another node has led since.
    pub(crate) elected: Option<Name>,
    /// That promotion has completed, so later rows of the last leader do not count.
    pub(crate) is_superseded: bool,
    pub(crate) backups: Backups,
}

/// How often an agent's fence reads a clock that has no alarm, such as the simulated one.
const FENCE_POLL: Duration = Duration::from_millis(100);
/// The `safety_margin` of every watchdog.
const MARGIN: Duration = Duration::from_secs(5);
/// After the cluster has been healthy for this long, every agent has rewritten its keys and read those of the others.
const RECOVERY_PERIOD: Duration = Duration::from_secs(30);

impl Checker {
    /// Whether maintenance mode is on.
    pub fn is_paused(&self) -> bool {
        self.paused
    }

    /// Records the start or end of maintenance mode. Agents may take `settling` to notice its end.
    pub(crate) fn pause(&mut self, begins: bool, now: Duration, settling: Duration) {
        self.paused = begins;
        self.paused_at = now;
        if !begins {
            self.waive(Exemption::Maintenance, now, settling);
        }
    }

    /// Suspends the lock invariants until the cluster is healthy again, for at most `limit`.
    pub(crate) fn waive(&mut self, exemption: Exemption, now: Duration, limit: Duration) {
        self.waived = self.waived.max(Some((now + limit, exemption)));
        self.disturbed_at = now;
    }

    pub(crate) fn tamper_with(&mut self, key: StoreKey, now: Duration) {
        self.tampered.push(key);
        self.ever_tampered.push(key);
        self.disturbed_at = now;
    }

    /// Exempts from the durability checks the rows acknowledged so far that `matches` selects.
    pub(crate) fn exempt_rows(&mut self, exemption: Exemption, matches: impl Fn(&Acknowledged) -> bool) {
        for row in self.acknowledged.iter_mut().chain(&mut self.leaders_rows).filter(|row| row.is_protected() && matches(row)) {
            row.exemption = Some(exemption);
        }
        self.frontier = self.acknowledged.iter().copied().filter(Acknowledged::is_protected).max_by_key(|row| row.end);
    }
}

impl Inner {
    /// Returns the reason why the lock invariants are suspended, if they are.
    pub(crate) fn lock_waiver(&self) -> Option<Exemption> {
        let waived = self.checker.waived.filter(|(until, _)| self.now < *until);
        Exemption::Maintenance.when(self.checker.paused).or(waived.map(|(_, exemption)| exemption))
    }

    pub(crate) fn stale_store(&self) -> Option<Exemption> {
        Exemption::StaleStore.when(self.now < self.checker.stale_until)
    }

    /// Returns the reason why nothing can be expected to stop the server of `node` before the lock expires, if there is one.
    pub(crate) fn fencing_exemption(&self, node: Name) -> Option<Exemption> {
        let agent = self.checker.agents.get(node).copied().unwrap_or_default();
        let is_covered = (agent.runs && agent.responsible) || self.is_fenced(node);
        Exemption::ManualPromotion
            .when(self.checker.manually_promoted.contains(node))
            .or(Exemption::Maintenance.when(!is_covered && agent.view.paused))
            .or(Exemption::Unfenced.when(!is_covered))
            .or(self.unstoppable(node))
    }

    /// The agent of a server that ignores signals must not release the lock, but only a watchdog can act before it expires.
    fn unstoppable(&self, node: Name) -> Option<Exemption> {
        let has_watchdog = self.fencing.get(node).is_some_and(|fencing| fencing.device.fed_at.is_some() && !fencing.slept);
        Exemption::Unstoppable.when((self.servers[node].unstoppable || self.checker.was_unstoppable.contains(node)) && !has_watchdog)
    }

    /// Ends the exemptions that an operator has caused, once the lock holder is the only primary and every agent is working normally.
    fn end_exemptions(&mut self, writable: &[Name], owner: Option<Name>) {
        if self.checker.waived.is_none() && self.checker.tampered.is_empty() && !self.checker.blind {
            return;
        }
        let works = |(name, agent): (&Name, &AgentState)| {
            let has_store = self.store_mode == super::StoreMode::Up && self.network.is_reliable(Plane::Store, name, crate::STORE);
            agent.decides && !agent.view.paused && has_store && !self.servers[name].hangs && self.is_member(name)
        };
        let is_led = owner.is_some_and(|owner| writable == [if self.is_standby_cluster() { crate::REMOTE } else { owner }]);
        let leaders = owner.and_then(|owner| self.wal_of(owner));
        let has_diverged = |name: &Name| self.wal_of(name).zip(leaders).is_some_and(|(own, leaders)| !own.agrees_with(leaders));
        let has_two_histories = self.checker.blind && self.checker.agents.keys().any(has_diverged);
        if !is_led || has_two_histories || self.checker.tampering > 0 || !self.checker.agents.iter().all(works) {
            self.checker.disturbed_at = self.now;
        } else if self.now >= self.checker.disturbed_at + RECOVERY_PERIOD {
            (self.checker.waived, self.checker.blind) = (None, false);
            self.checker.tampered.clear();
        }
    }

    /// Handles a change of the lock holder from `former` to `next`. Returns a violation if the acquisition was illegal.
    fn lock_changed(&mut self, former: Option<Name>, next: Option<Name>) -> Option<String> {
        self.checker.stopped_leader = None;
        if let Some(former) = former {
            self.transition(Transition::LockFreed, former);
            self.checker.liveness.note_release(former, self.now);
            self.begin_handover(former);
        }
        let next = next?;
        self.transition(Transition::LockTaken, next);
        self.checker.lock_taken_at = self.now;
        self.checker.promoted_late.remove(next);
        if self.has_missed_a_failover(next) {
            self.checker.maintenance.outdated_leaders.insert(next);
        }
        self.checker.named = self.json("failover").filter(|request| request["member"] == next).map(|_| next);
        if self.is_failover_candidate(next) {
            self.checker.chosen.insert(next);
            self.exempt_rows_missing_on(next, Exemption::NamedCandidate);
        }
        if self.checker.requested_lock_as_choice.remove(next) {
            self.exempt_rows_missing_on(next, Exemption::ManualPromotion);
            self.checker.manual_acquisition = Some(ManualAcquisition { node: next, at: self.now, has_crashed: false });
        }
        self.check_acquisition(next)
    }

    /// Checks the invariants that must hold in every step.
    pub fn check(&mut self) {
        let now = self.now;
        let writable: Vec<Name> = self.servers.values().filter(|server| server.can_commit(now)).map(|server| server.name).collect();
        // A promotion from before the agent started or resumed can complete at any moment.
        let is_promoting = |name: &Name| {
            let process = self.servers.get(name).and_then(|server| server.process.as_ref());
            process.is_some_and(|process| matches!(process.phase, Phase::Promoting { .. }))
        };
        let is_starting_as_primary = |name: &Name| {
            let process = self.servers.get(name).and_then(|server| server.process.as_ref());
            process.is_some_and(|process| matches!(process.phase, Phase::CrashRecovery { .. }))
        };
        for (name, agent) in &mut self.checker.agents {
            // After a suspend, a start as a primary can complete before the fence has read its clock. A later completion is not exempt.
            let was_suspended = self.fencing.get(name).is_some_and(|fencing| fencing.slept);
            let has_just_resumed = was_suspended && now <= agent.since + FENCE_POLL;
            let may_outrun_fence = has_just_resumed && is_starting_as_primary(name);
            // With less than `GUARD` left, an agent that has only just resumed cannot stop its server in time.
            let may_write = writable.contains(name) || is_promoting(name) || may_outrun_fence;
            if agent.runs && !agent.view.paused && (agent.view.lease_left > GUARD || !may_write) {
                agent.responsible = true;
            }
        }
        let owner = self.lock_owner();
        let holder = owner.as_deref().and_then(crate::name_of);
        let leader = holder.filter(|holder| self.servers[holder].is_writable(now));
        let mut found = self.check_primaries(&writable, owner.as_deref());
        let has_changed = self.checker.owner != owner;
        if has_changed {
            self.trace.note(now, "store", &format!("the leader lock is with {}", owner.as_deref().unwrap_or("nobody")));
            found.extend(self.lock_changed(self.checker.owner.as_deref().and_then(crate::name_of), holder));
        }
        found.extend(self.check_handover(holder.filter(|_| has_changed), leader));
        if let Some(chosen) = holder.filter(|holder| self.is_operators_choice(holder)) {
            self.checker.strict = false;
            self.exempt_rows_missing_on(chosen, Exemption::ManualPromotion);
        }
        if let Some(leader) = leader {
            self.note_leader(leader);
        }
        self.track_manual_acquisition();
        if now.subsec_nanos() == 0 {
            self.sample_positions();
            self.end_exemptions(&writable, holder);
        }
        let becomes_primary = |name: &Name| {
            let process = self.servers.get(name).and_then(|server| server.process.as_ref());
            // In maintenance mode no agent demotes a stopped primary, and an operator's restart starts it as it is.
            let is_left_as_primary = self.checker.paused && self.servers[name].data.as_ref().is_some_and(|data| !data.standby);
            self.servers[name].orphan.is_some()
                || is_left_as_primary
                || self.checker.maintenance.restarting.contains(name)
                || process.is_some_and(|process| !matches!(process.phase, Phase::Recovery { .. }))
        };
        let is_in_sync_key = |name: Name| !self.checker.synchronous || self.sync_key().is_some_and(|sync| sync["leader"] == name);
        // A manual promotion does not wait for the agent to set `synchronous_standby_names`.
        let lists_no_standby = || self.synchronous_standbys().is_empty();
        let has_its_names = |name: Name| {
            self.servers[name].process.as_ref().is_some_and(|process| process.new_names.is_none() && (process.waits || lists_no_standby()))
        };
        let is_adopted =
            |name: Name| writable.contains(&name) && has_its_names(name) && owner.as_deref() == Some(name) && is_in_sync_key(name);
        self.checker.manually_promoted =
            self.checker.manually_promoted.iter().copied().filter(|name| becomes_primary(name) && !is_adopted(name)).collect();
        for node in self.checker.agents.keys().copied().collect::<Vec<_>>() {
            found.extend(self.check_fencing_deadlines(node, writable.contains(&node), owner.as_deref()));
            found.extend(self.check_service(node, owner.as_deref()));
            found.extend(self.check_takeover(node, owner.as_deref()));
        }
        self.checker.owner = owner;
        found.extend(self.overlong_lease());
        let fed_late =
            std::mem::take(&mut self.checker.fed_late).into_iter().filter(|node| self.checker.agents[node].failsafe_until <= now);
        found
            .extend(fed_late.map(|node| format!("SAF20: {node} feeds its watchdog so late that it would fire after the lock has expired")));
        found.extend(self.unsafe_sync_key());
        let half_rewound =
            self.servers.values().filter(|server| server.process.is_some() && server.data.as_ref().is_some_and(|data| data.half_rewound));
        found.extend(half_rewound.map(|server| format!("SAF12: {} runs on what a rewind has left that was broken off", server.name)));
        found.extend(self.trace.lock().take_bug().map(|line| format!("LIV10: {line}")));
        for message in found {
            self.violation(message);
        }
    }

    /// Checks that every writable server is entitled to accept writes.
    fn check_primaries(&self, writable: &[Name], owner: Option<&str>) -> Vec<String> {
        let mut found = Vec::new();
        let stands = |exemption: Option<Exemption>| self.checker.used.unless(self.lock_waiver().or(exemption));
        let writable = || writable.iter().copied().filter(|name| *name != crate::REMOTE);
        if writable().count() > 1 {
            let unexempted: Vec<Name> = writable().filter(|name| stands(self.fencing_exemption(name))).collect();
            if unexempted.len() > 1 {
                found.push(format!("SAF1: {unexempted:?} are writable, and an agent, a guard or a watchdog should prevent that"));
            }
        }
        for name in writable() {
            let agent = self.checker.agents[name];
            if self.is_standby_cluster() && stands(Exemption::ManualPromotion.when(self.checker.manually_promoted.contains(name))) {
                found.push(format!("SAF19: {name} is a primary in a standby cluster"));
            }
            if owner == Some(name) || self.now < agent.failsafe_until {
                continue;
            }
            let exemption = self.fencing_exemption(name).or(self.stale_store());
            if self.checker.owner.as_deref() == Some(name) && stands(exemption) {
                found.push(format!("SAF2: the lock of {name} is gone while its server is writable"));
            }
            if !agent.view.lease_left.is_zero() && stands(exemption.or(Exemption::Unfenced.when(!agent.responsible))) {
                found.push(format!("SAF15: {name} is writable and believes that its lease is valid, and the lock is with {owner:?}"));
            }
        }
        found
    }

    /// Checks that an agent stops a primary without the lock, and arms a required watchdog, within a time limit.
    fn check_fencing_deadlines(&mut self, node: Name, writable: bool, owner: Option<&str>) -> Option<String> {
        let now = self.now;
        let agent = self.checker.agents[node];
        let server = &self.servers[node];
        let is_promoting = server.process.as_ref().is_some_and(|process| matches!(process.phase, Phase::Promoting { .. }));
        if server.unstoppable {
            self.checker.was_unstoppable.insert(node);
        } else if !(writable || is_promoting) || (owner == Some(node) && agent.view.lease_left > GUARD) {
            self.checker.was_unstoppable.remove(node);
        }
        let is_unprepared = !agent.responsible || self.checker.manually_promoted.contains(node);
        // An agent that has not reached the store knows only the configuration that its predecessor has cached.
        let has_cached_pause = || self.dynamic_caches.get(node).is_some_and(|cached| cached.contains_key("pause"));
        let exemption = || {
            self.lock_waiver()
                .or(Exemption::Maintenance.when(agent.view.paused || (!agent.decides && has_cached_pause())))
                .or(Exemption::Unfenced.when(!agent.runs || (server.hangs && is_unprepared)))
                .or(self.unstoppable(node))
                .or(self.stale_store())
        };
        // An agent that resumes with a writable server gets time to decide on it, even if it is only waiting for the store. Any other
        // agent must not have such a server, no matter who started it.
        let without_lock = writable && agent.failsafe_until <= now && owner.is_some_and(|owner| owner != node);
        let without_lock = without_lock && self.checker.used.unless(exemption());
        let grace = if is_unprepared { RESUME_GRACE + Duration::from_secs(20) } else { RESUME_GRACE };
        let armed = self.fencing.get(node).is_some_and(|fencing| fencing.device.fed_at.is_some());
        let unarmed = writable && agent.decides && self.checker.watchdog_required && owner == Some(node) && !armed;
        let unarmed = unarmed && self.checker.used.unless(exemption());
        if self.checker.without_lock.note(node, without_lock, now) > grace {
            return Some(format!("SAF2: {node} has been running for a while and its server is writable without the lock"));
        }
        (self.checker.unarmed.note(node, unarmed, now) > Duration::from_secs(45))
            .then(|| format!("SAF20: {node} has been leading for a while without the watchdog that is required"))
    }

    /// Returns the expiry time and ttl of the lock of `node`, or `None` if `node` has no lock or failsafe promises extend its lease.
    fn expiry_of_lock(&self, node: Name) -> Option<(Duration, Duration)> {
        let lock = self.store.get(&crate::key("leader")).filter(|lock| lock.value == node.as_bytes())?;
        self.expiries.of(&lock.handle?).filter(|_| self.checker.agents[node].failsafe_until <= self.now)
    }

    /// SAF15: a lease, minus the drift allowance, ends before the lock expires.
    fn overlong_lease(&self) -> Option<String> {
        let node = crate::name_of(self.checker.owner.as_deref()?)?;
        let agent = self.checker.agents.get(node).filter(|agent| agent.runs)?;
        let (expires, ttl) = self.expiry_of_lock(node)?;
        let lease_end = self.now + agent.view.lease_left;
        (lease_end > expires + ttl / 100 && self.checker.used.unless(self.lock_waiver().or(self.stale_store())))
            .then(|| format!("SAF15: the lease of {node} ends {:?} after its lock", lease_end - expires))
    }

    /// Checks a feed of a watchdog that has `timeout`. The result is deferred to the end of the step, when a failsafe extension is visible.
    pub(crate) fn check_fed(&mut self, node: Name, timeout: Duration) {
        // After a change of the ttl, the timeout is updated only after the next feed.
        if self.expiry_of_lock(node).is_some_and(|(expires, ttl)| timeout + MARGIN == ttl && self.now + timeout > expires + ttl / 100)
            && self.checker.used.unless(self.lock_waiver().or(self.stale_store()))
        {
            self.checker.fed_late.insert(node);
        }
    }

    /// Checks that an agent disarms its watchdog only when its server cannot commit.
    pub(crate) fn check_disarmed(&mut self, node: Name) {
        let paused = self.checker.agents.get(node).is_some_and(|agent| agent.view.paused) || self.checker.paused;
        if self.servers.get(node).is_some_and(|server| server.can_commit(self.now)) {
            self.report(Exemption::Maintenance.when(paused), format!("SAF20: {node} lets its watchdog go while clients can write"));
        }
    }

    /// Checks that it is safe for an agent to release its lock.
    pub(crate) fn check_release(&mut self, node: Name) {
        self.checker.stopped_leader.take_if(|leader| *leader == node);
        if let Some(message) = self.lossy_release(node) {
            self.violation(message);
        }
        if self.servers[node].can_commit(self.now) {
            let exemption = self.lock_waiver().or(Exemption::Maintenance.when(self.checker.agents[node].view.paused));
            self.report(exemption, format!("SAF2: {node} releases the lock while its server can commit"));
        }
    }
}
