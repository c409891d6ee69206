//! What must hold, in every moment of every history.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use ha_engine::operation::Operation;

use super::Inner;
use super::exemption::{Exemption, Used};
use super::health::{Lasting, Liveness};
use super::rows::Acknowledged;
use super::switchover::Handover;
use crate::Name;
use crate::model::network::Plane;
use crate::model::server::Phase;
use crate::scenario::ambush::Transition;
use crate::scenario::changes::StoreKey;

/// What the simulation sees of an agent's beliefs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Glimpse {
    /// How long it still believes to hold the lock, by its own clock.
    pub lease_left: Duration,
    /// It leads without the store, by the word of all others.
    pub by_word: bool,
    /// It believes in maintenance mode.
    pub paused: bool,
    /// It tells the other members that it takes no part in elections.
    pub withdrawn: bool,
    /// It reports that its required watchdog is unusable.
    pub watchdog_failed: bool,
}

/// What the simulation knows of one agent: what it may be held responsible for.
#[derive(Clone, Copy, Debug, Default)]
pub struct AgentState {
    /// Its process exists and is not stopped.
    pub runs: bool,
    /// It has held a lease, or its server was not writable, since it last came to (again), or since maintenance mode.
    pub responsible: bool,
    /// Since when it runs without an interruption.
    pub since: Duration,
    /// Its engine decides: it is past its start-up, which waits for the store.
    pub decides: bool,
    /// It was told to shut down.
    pub ends: bool,
    pub sees: Glimpse,
    /// Since when it believes in maintenance mode.
    pub paused_since: Option<Duration>,
    /// Until when all others have given their word that they do not ask for the lock.
    pub has_word_until: Duration,
}

impl AgentState {
    pub(crate) fn see(&mut self, glimpse: Glimpse, now: Duration) {
        self.sees = glimpse;
        if glimpse.by_word {
            self.has_word_until = now + glimpse.lease_left;
        }
        self.responsible &= !glimpse.paused;
        self.paused_since = if glimpse.paused { self.paused_since.or(Some(now)) } else { None };
    }
}

/// What is remembered, and what was found.
#[derive(Debug, Default)]
pub struct Checker {
    /// Whether commits are synchronous.
    pub synchronous: bool,
    /// Strict mode has been configured all the time, and every primary was made by an agent.
    pub strict: bool,
    /// The nodes of each site, if commits must reach a second one.
    pub(crate) sites: &'static [&'static [Name]],
    pub agents: BTreeMap<Name, AgentState>,
    pub acknowledged: Vec<Acknowledged>,
    pub violations: Vec<String>,
    pub(crate) used: Used,
    /// The last node that held the lock and accepted writes, with its timeline.
    pub(crate) last_leader: Option<(Name, u32)>,
    /// The acknowledged rows in that node's history, oldest first.
    pub(crate) leaders_rows: Vec<Acknowledged>,
    /// The flushed positions of the fit nodes in the last few seconds.
    pub(crate) positions: VecDeque<BTreeMap<Name, u64>>,
    /// The node that took the lock last, if the stored request named it.
    pub(crate) named: Option<Name>,
    /// The shortest `ttl` that has been configured.
    pub(crate) shortest_ttl: Duration,
    /// Set if the settings turn divergence checks off.
    pub(crate) unchecked_divergence: Option<Exemption>,
    /// Until when at most an operator may have misled agents about the lock, and how.
    pub(crate) waived: Option<(Duration, Exemption)>,
    /// When an operator last interfered, or the cluster was last out of order.
    pub(crate) disturbed_at: Duration,
    /// Until when the store's content may be that of a rollback.
    pub(crate) stale_until: Duration,
    /// There was a rollback that no agent may have noticed: no row is protected any more.
    pub(crate) blind: bool,
    pub(crate) handover: Option<Handover>,
    /// The nodes that, in this step, fed a watchdog that would outlast their lock.
    pub(crate) fed_late: BTreeSet<Name>,
    /// Who was promoted when, to which timeline.
    pub promotions: Vec<(Duration, Name, u32)>,
    /// How far behind, in bytes, a node may be promoted.
    pub maximum_lag: u64,
    /// Nodes that must never lead.
    pub never_lead: BTreeSet<Name>,
    /// Nodes that people have promoted or failed over to: they know better than a tag who may lead.
    pub(crate) chosen: BTreeSet<Name>,
    /// Nobody may lead without a watchdog.
    pub watchdog_required: bool,
    /// When somebody last asked for something that agents do not do by themselves.
    pub requested_at: Option<Duration>,
    /// Nodes that somebody has asked to be built anew.
    pub(crate) reinitialized: BTreeSet<Name>,
    /// Keys that somebody has deleted or damaged at any time.
    pub(crate) ever_tampered: Vec<StoreKey>,
    /// How many faults are tampering with keys now.
    pub(crate) tampering: u32,
    /// The keys whose loss may still mislead agents.
    pub(crate) tampered: Vec<StoreKey>,
    pub(crate) paused: bool,
    /// Servers that people have promoted, as long as they may become a primary of which lock and `/sync` do not know.
    pub(crate) made_by_hand: BTreeSet<Name>,
    /// The protected row that lies furthest.
    pub(crate) frontier: Option<Acknowledged>,
    /// What the state of the store and the frontier were when `/sync` was last looked at.
    pub(crate) looked: (u64, u64),
    pub(crate) owner: Option<String>,
    /// Agents whose server is writable while somebody else has the lock.
    pub(crate) without_lock: Lasting,
    /// Leaders whose watchdog is not armed.
    pub(crate) unarmed: Lasting,
    /// Servers that have ignored signals, until they are stopped or have a lease again.
    pub(crate) was_unstoppable: BTreeSet<Name>,
    pub(crate) liveness: Liveness,
    /// The stored operation, and the revision of the store at which it was read.
    pub(crate) operation: Option<Operation>,
    pub(crate) operation_read_at: u64,
    /// The nodes that a committed operation has left with former data, until they run again. They need no slot.
    pub(crate) parked: BTreeSet<Name>,
    /// The last row that the old version acknowledged before a committed upgrade.
    pub(crate) upgraded_row: Option<Acknowledged>,
    /// The lock holder, from a planned stop of its primary until it starts, recovers from a crash or gives up the lock.
    pub(crate) stopped_leader: Option<Name>,
}

/// The time that an agent reserves to cut clients off.
const GUARD: Duration = Duration::from_millis(1_100);
/// The `safety_margin` of every watchdog.
const MARGIN: Duration = Duration::from_secs(5);
/// How long an agent that has come to may take to find out that it must stop its server.
pub(crate) const COMES_TO: Duration = Duration::from_secs(3);
/// How long something may go on that was begun, or asked for, before maintenance mode.
const BEGUN: Duration = Duration::from_secs(90);
/// After the cluster has been in order for this long, every agent has rewritten its keys and read the others'.
const RECOVERED: Duration = Duration::from_secs(30);

impl Checker {
    /// Whether there is maintenance mode.
    pub fn is_paused(&self) -> bool {
        self.paused
    }

    /// Maintenance mode begins or ends. Agents take `settling` to find out.
    pub(crate) fn pause(&mut self, begins: bool, now: Duration, settling: Duration) {
        self.paused = begins;
        if !begins {
            self.waive(Exemption::Maintenance, now, settling);
        }
    }

    /// Suspends the invariants about the lock until the cluster is in order again, for `limit` at most.
    pub(crate) fn waive(&mut self, exemption: Exemption, now: Duration, limit: Duration) {
        self.waived = self.waived.max(Some((now + limit, exemption)));
        self.disturbed_at = now;
    }

    pub(crate) fn tamper_with(&mut self, key: StoreKey, now: Duration) {
        self.tampered.push(key);
        self.ever_tampered.push(key);
        self.disturbed_at = now;
    }

    /// The rows that were acknowledged until now and that `matches` selects may be lost.
    pub(crate) fn give_up_rows(&mut self, exemption: Exemption, matches: impl Fn(&Acknowledged) -> bool) {
        for row in self.acknowledged.iter_mut().filter(|row| row.is_protected() && matches(row)) {
            row.exemption = Some(exemption);
        }
        self.frontier = self.acknowledged.iter().copied().filter(Acknowledged::is_protected).max_by_key(|row| row.end);
    }
}

impl Inner {
    /// Why the invariants about the lock are suspended.
    pub(crate) fn lock_waiver(&self) -> Option<Exemption> {
        let waived = self.checker.waived.filter(|(until, _)| self.now < *until);
        Exemption::Maintenance.when(self.checker.paused).or(waived.map(|(_, exemption)| exemption))
    }

    pub(crate) fn stale_store(&self) -> Option<Exemption> {
        Exemption::StaleStore.when(self.now < self.checker.stale_until)
    }

    /// Why nothing can be expected to stop the server of `node` before the lock expires.
    pub(crate) fn beyond_control(&self, node: Name) -> Option<Exemption> {
        let agent = self.checker.agents.get(node).copied().unwrap_or_default();
        let is_covered = (agent.runs && agent.responsible) || self.is_fenced(node);
        Exemption::ManualPromotion
            .when(self.checker.made_by_hand.contains(node))
            .or(Exemption::Maintenance.when(!is_covered && agent.sees.paused))
            .or(Exemption::Unfenced.when(!is_covered))
            .or(self.unstoppable(node))
    }

    /// The agent of a server that ignores signals must not release the lock, but only a watchdog can act before it expires.
    fn unstoppable(&self, node: Name) -> Option<Exemption> {
        let has_watchdog = self.fencing.get(node).is_some_and(|fencing| fencing.device.fed_at.is_some() && !fencing.slept);
        Exemption::Unstoppable.when((self.servers[node].unstoppable || self.checker.was_unstoppable.contains(node)) && !has_watchdog)
    }

    /// Ends the exemptions that an operator has caused, once only the lock holder is a primary and every agent is at work.
    fn end_exemptions(&mut self, writable: &[Name], owner: Option<Name>) {
        if self.checker.waived.is_none() && self.checker.tampered.is_empty() && !self.checker.blind {
            return;
        }
        let works = |(name, agent): (&Name, &AgentState)| {
            let has_store = self.store_mode == super::StoreMode::Up && self.network.is_reliable(Plane::Store, name, crate::STORE);
            agent.decides && !agent.sees.paused && has_store && !self.servers[name].hangs && self.is_member(name)
        };
        let is_led = owner.is_some_and(|owner| writable == [if self.follows_another() { crate::REMOTE } else { owner }]);
        if !is_led || self.checker.tampering > 0 || !self.checker.agents.iter().all(works) {
            self.checker.disturbed_at = self.now;
        } else if self.now >= self.checker.disturbed_at + RECOVERED {
            (self.checker.waived, self.checker.blind) = (None, false);
            self.checker.tampered.clear();
        }
    }

    /// The lock has gone from `former` to `next`.
    fn lock_changed(&mut self, former: Option<Name>, next: Option<Name>) -> Option<String> {
        self.checker.stopped_leader = None;
        if let Some(former) = former {
            self.transition(Transition::LockFreed, former);
            self.checker.liveness.note_release(former, self.now);
            self.begin_handover(former);
        }
        let next = next?;
        self.transition(Transition::LockTaken, next);
        self.checker.named = self.json("failover").filter(|request| request["member"] == next).map(|_| next);
        if self.is_failover_candidate(next) {
            self.checker.chosen.insert(next);
            self.give_up_rows_missing_on(next, Exemption::NamedCandidate);
        }
        self.check_acquisition(next)
    }

    /// The invariants of every moment.
    pub fn check(&mut self) {
        let now = self.now;
        let writable: Vec<Name> = self.servers.values().filter(|server| server.can_commit(now)).map(|server| server.name).collect();
        // A machine that was suspended during a promotion can complete it before its agent runs again.
        let resumes_promotion = |name: &Name| {
            let process = self.servers.get(name).and_then(|server| server.process.as_ref());
            self.fencing.get(name).is_some_and(|fencing| fencing.slept)
                && process.is_some_and(|process| matches!(process.phase, Phase::Promoting { .. }))
        };
        for (name, agent) in &mut self.checker.agents {
            // With less left, whoever came to only now cannot stop its server in time.
            let may_write = writable.contains(name) || resumes_promotion(name);
            if agent.runs && !agent.sees.paused && (agent.sees.lease_left > GUARD || !may_write) {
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
            self.give_up_rows_missing_on(chosen, Exemption::ManualPromotion);
        }
        if let Some(leader) = leader {
            self.note_leader(leader);
        }
        if now.subsec_nanos() == 0 {
            self.sample_positions();
            self.end_exemptions(&writable, holder);
        }
        let becomes_primary = |name: &Name| {
            let process = self.servers.get(name).and_then(|server| server.process.as_ref());
            self.servers[name].orphan.is_some()
                || process.is_some_and(|process| matches!(process.phase, Phase::Promoting { .. } | Phase::Production))
        };
        let is_in_sync_key = |name: Name| !self.checker.synchronous || self.sync_key().is_some_and(|sync| sync["leader"] == name);
        // A promotion by hand does not wait until the agent has said whom commits wait for.
        let lists_nobody = || self.synchronous_standbys().is_empty();
        let has_its_names = |name: Name| {
            self.servers[name].process.as_ref().is_some_and(|process| process.new_names.is_none() && (process.waits || lists_nobody()))
        };
        let is_adopted =
            |name: Name| writable.contains(&name) && has_its_names(name) && owner.as_deref() == Some(name) && is_in_sync_key(name);
        self.checker.made_by_hand =
            self.checker.made_by_hand.iter().copied().filter(|name| becomes_primary(name) && !is_adopted(name)).collect();
        for node in self.checker.agents.keys().copied().collect::<Vec<_>>() {
            found.extend(self.check_duties(node, writable.contains(&node), owner.as_deref()));
            found.extend(self.check_service(node, owner.as_deref()));
            found.extend(self.check_takeover(node, owner.as_deref()));
        }
        self.checker.owner = owner;
        found.extend(self.overlong_lease());
        let fed_late =
            std::mem::take(&mut self.checker.fed_late).into_iter().filter(|node| self.checker.agents[node].has_word_until <= now);
        found
            .extend(fed_late.map(|node| format!("SAF20: {node} feeds its watchdog so late that it would fire after the lock has expired")));
        found.extend(self.unsafe_sync_key());
        let torn = self.servers.values().filter(|server| server.process.is_some() && server.data.as_ref().is_some_and(|data| data.torn));
        found.extend(torn.map(|server| format!("SAF12: {} runs on what a rewind has left that was broken off", server.name)));
        found.extend(self.trace.lock().take_bug().map(|line| format!("LIV10: {line}")));
        for what in found {
            self.violation(what);
        }
    }

    /// Who can write, and who may.
    fn check_primaries(&self, writable: &[Name], owner: Option<&str>) -> Vec<String> {
        let mut found = Vec::new();
        let stands = |exemption: Option<Exemption>| self.checker.used.unless(self.lock_waiver().or(exemption));
        let writable = || writable.iter().copied().filter(|name| *name != crate::REMOTE);
        if writable().count() > 1 {
            let answerable: Vec<Name> = writable().filter(|name| stands(self.beyond_control(name))).collect();
            if answerable.len() > 1 {
                found.push(format!("SAF1: {answerable:?} are writable, and an agent, a guard or a watchdog should prevent that"));
            }
        }
        for name in writable() {
            let agent = self.checker.agents[name];
            if self.follows_another() && stands(Exemption::ManualPromotion.when(self.checker.made_by_hand.contains(name))) {
                found.push(format!("SAF19: {name} is a primary in a standby cluster"));
            }
            if owner == Some(name) || self.now < agent.has_word_until {
                continue;
            }
            let exemption = self.beyond_control(name).or(self.stale_store());
            if self.checker.owner.as_deref() == Some(name) && stands(exemption) {
                found.push(format!("SAF2: the lock of {name} is gone while its server is writable"));
            }
            if !agent.sees.lease_left.is_zero() && stands(exemption.or(Exemption::Unfenced.when(!agent.responsible))) {
                found.push(format!("SAF15: {name} is writable and believes that its lease is valid, and the lock is with {owner:?}"));
            }
        }
        found
    }

    /// What an agent must have seen to after a while.
    fn check_duties(&mut self, node: Name, writable: bool, owner: Option<&str>) -> Option<String> {
        let now = self.now;
        let agent = self.checker.agents[node];
        let server = &self.servers[node];
        if server.unstoppable {
            self.checker.was_unstoppable.insert(node);
        } else if !writable || (owner == Some(node) && agent.sees.lease_left > GUARD) {
            self.checker.was_unstoppable.remove(node);
        }
        let is_surprised = !agent.responsible || self.checker.made_by_hand.contains(node);
        let exemption = || {
            self.lock_waiver()
                .or(Exemption::Maintenance.when(agent.sees.paused))
                .or(Exemption::Unfenced.when(!agent.runs || (server.hangs && is_surprised)))
                .or(self.unstoppable(node))
                .or(self.stale_store())
        };
        // An agent that came to with a writable server must have settled what it may do, also if it only waits for the store. Any other has
        // no such server, whoever started it.
        let without_lock = writable && agent.has_word_until <= now && owner.is_some_and(|owner| owner != node);
        let without_lock = without_lock && self.checker.used.unless(exemption());
        let patience = if is_surprised { COMES_TO + Duration::from_secs(20) } else { COMES_TO };
        let armed = self.fencing.get(node).is_some_and(|fencing| fencing.device.fed_at.is_some());
        let unarmed = writable && agent.decides && self.checker.watchdog_required && owner == Some(node) && !armed;
        let unarmed = unarmed && self.checker.used.unless(exemption());
        if self.checker.without_lock.note(node, without_lock, now) > patience {
            return Some(format!("SAF2: {node} has been running for a while and its server is writable without the lock"));
        }
        (self.checker.unarmed.note(node, unarmed, now) > Duration::from_secs(45))
            .then(|| format!("SAF20: {node} has been leading for a while without the watchdog that is required"))
    }

    /// When the lock of `node` expires in the store, and its ttl. Nothing if `node` is entitled to rely on more than that.
    fn expiry_of_lock(&self, node: Name) -> Option<(Duration, Duration)> {
        let lock = self.store.get(&crate::key("leader")).filter(|lock| lock.value == node.as_bytes())?;
        self.expiries.of(&lock.handle?).filter(|_| self.checker.agents[node].has_word_until <= self.now)
    }

    /// SAF15: a lease, less the drift allowance, ends before the lock.
    fn overlong_lease(&self) -> Option<String> {
        let node = crate::name_of(self.checker.owner.as_deref()?)?;
        let agent = self.checker.agents.get(node).filter(|agent| agent.runs)?;
        let (expires, ttl) = self.expiry_of_lock(node)?;
        let believed = self.now + agent.sees.lease_left;
        (believed > expires + ttl / 100 && self.checker.used.unless(self.lock_waiver().or(self.stale_store())))
            .then(|| format!("SAF15: the lease of {node} ends {:?} after its lock", believed - expires))
    }

    /// An agent feeds a watchdog that has this timeout. The verdict waits for the end of the step, which shows a failsafe extension.
    pub(crate) fn check_fed(&mut self, node: Name, timeout: Duration) {
        // After a change of the ttl, the timeout follows the next feed.
        if self.expiry_of_lock(node).is_some_and(|(expires, ttl)| timeout + MARGIN == ttl && self.now + timeout > expires + ttl / 100)
            && self.checker.used.unless(self.lock_waiver().or(self.stale_store()))
        {
            self.checker.fed_late.insert(node);
        }
    }

    /// An agent lets its watchdog go.
    pub(crate) fn check_disarmed(&mut self, node: Name) {
        let paused = self.checker.agents.get(node).is_some_and(|agent| agent.sees.paused) || self.checker.paused;
        if self.servers.get(node).is_some_and(|server| server.can_commit(self.now)) {
            self.report(Exemption::Maintenance.when(paused), format!("SAF20: {node} lets its watchdog go while clients can write"));
        }
    }

    /// An agent sends the release of its lock.
    pub(crate) fn check_release(&mut self, node: Name) {
        self.checker.stopped_leader.take_if(|leader| *leader == node);
        if let Some(what) = self.lossy_release(node) {
            self.violation(what);
        }
        if self.servers[node].can_commit(self.now) {
            let exemption = self.lock_waiver().or(Exemption::Maintenance.when(self.checker.agents[node].sees.paused));
            self.report(exemption, format!("SAF2: {node} releases the lock while its server can commit"));
        }
    }

    /// An agent starts, stops or promotes its server, or drops slots.
    pub(crate) fn check_act(&mut self, node: Name, what: &str) {
        let long_ago = |at: Duration| self.now.saturating_sub(at) > BEGUN;
        let Some(since) = self.checker.agents.get(node).and_then(|agent| agent.paused_since).filter(|_| self.checker.paused) else {
            return;
        };
        let is_named = self.json("failover").is_some_and(|request| request["member"] == node) && what == "requests its promotion";
        // As under Patroni, a diverged standby is rewound in maintenance mode. That begins with a stop and ends with a start.
        let server = &self.servers[node];
        let stops_standby = what == "stops (Fast)" && server.data.as_ref().is_some_and(|data| data.standby);
        let rejoins = server.found_diverged && (stops_standby || server.built && what == "starts as a standby");
        if !is_named {
            let is_under_way = !long_ago(since) || !self.checker.requested_at.is_none_or(long_ago);
            let exemption = Exemption::RepairInMaintenance.when(rejoins).or(Exemption::ActionUnderWay.when(is_under_way));
            self.report(exemption, format!("SAF18: in maintenance mode, and unasked, {node} {what}"));
        }
    }
}
