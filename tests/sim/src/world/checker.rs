//! What must hold, in every moment of every history.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Inner;
use super::health::{Lasting, Liveness};
use crate::Name;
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

/// What a client was told.
#[derive(Clone, Copy, Debug)]
pub struct Acknowledged {
    pub row: u64,
    pub end: u64,
    pub hash: u64,
    pub node: Name,
    pub at: Duration,
    /// Synchronous mode had been established: it must survive.
    pub protected: bool,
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
    /// Until when agents may believe something wrong that people made them believe: a key was deleted, maintenance mode has
    /// ended.
    pub waived_until: Duration,
    /// Until when the store's content may be that of a rollback.
    pub(crate) stale_until: Duration,
    /// There was a rollback that no agent may have noticed: no row is protected any more.
    pub(crate) blind: bool,
    /// The leader that has released the lock for a switchover, and when.
    pub(crate) stepped_down: Option<(Name, Duration)>,
    /// The nodes that, in this step, fed a watchdog that would outlast their lock.
    pub(crate) fed_late: BTreeSet<Name>,
    /// Who was promoted when, to which timeline.
    pub promotions: Vec<(Duration, Name, u32)>,
    /// How far behind, in bytes, a node may be promoted.
    pub maximum_lag: u64,
    /// Nodes that must never lead.
    pub never_lead: BTreeSet<Name>,
    /// Nodes that people have laid hands on: they know better than a tag who may lead.
    pub(crate) chosen: BTreeSet<Name>,
    /// Nobody may lead without a watchdog.
    pub watchdog_required: bool,
    /// When somebody last asked for something that agents do not do by themselves.
    pub requested_at: Option<Duration>,
    /// Nodes that somebody has asked to be built anew.
    pub(crate) reinitialized: BTreeSet<Name>,
    /// Keys that somebody has deleted or damaged.
    pub(crate) tampered: Vec<StoreKey>,
    pub(crate) paused: bool,
    /// Servers that people have promoted or stopped, as long as they may become a primary of which lock and `/sync` do not know.
    pub(crate) made_by_hand: BTreeSet<Name>,
    /// People have promoted or stopped servers themselves since maintenance mode began.
    pub(crate) by_hand: bool,
    /// The protected row that lies furthest.
    pub(crate) frontier: Option<Acknowledged>,
    /// What the state of the store and the frontier were when `/sync` was last looked at.
    pub(crate) looked: (u64, u64),
    /// When somebody was last writable.
    pub(crate) last_writable: Duration,
    pub(crate) owner: Option<String>,
    /// Agents whose server is writable while somebody else has the lock.
    pub(crate) without_lock: Lasting,
    /// Leaders whose watchdog is not armed.
    pub(crate) unarmed: Lasting,
    /// Servers that have ignored signals, until they are stopped or have a lease again.
    pub(crate) was_unstoppable: BTreeSet<Name>,
    pub(crate) liveness: Liveness,
}

/// The time that an agent reserves to cut clients off.
const GUARD: Duration = Duration::from_millis(1_100);
/// The `safety_margin` of every watchdog.
const MARGIN: Duration = Duration::from_secs(5);
/// How long an agent that has come to may take to find out that it must stop its server.
pub(crate) const COMES_TO: Duration = Duration::from_secs(3);
/// How long something may go on that was begun, or asked for, before maintenance mode.
const BEGUN: Duration = Duration::from_secs(90);

impl Checker {
    /// Whether there is maintenance mode.
    pub fn is_paused(&self) -> bool {
        self.paused
    }

    /// Maintenance mode begins or ends. Agents take `settling` to find out.
    pub(crate) fn pause(&mut self, begins: bool, now: Duration, settling: Duration) {
        self.paused = begins;
        if !begins {
            self.waived_until = self.waived_until.max(now + settling);
            if std::mem::take(&mut self.by_hand) {
                self.forget_what_is_protected();
            }
        }
    }

    /// People do what agents would not: what is lost by that is lost.
    pub(crate) fn take_into_own_hands(&mut self, node: Name) {
        (self.by_hand, self.strict) = (true, false);
        self.made_by_hand.insert(node);
        self.chosen.insert(node);
        self.forget_what_is_protected();
    }

    /// Nothing that was acknowledged until now must survive any more.
    pub(crate) fn forget_what_is_protected(&mut self) {
        self.acknowledged.iter_mut().for_each(|row| row.protected = false);
        self.frontier = None;
    }

    /// Whether rows that `node` acknowledges now must survive.
    pub(crate) fn protects(&self, node: Name) -> bool {
        self.synchronous && !self.blind && !self.by_hand && !self.made_by_hand.contains(node)
    }

    pub(crate) fn is_waived(&self, now: Duration) -> bool {
        self.paused || now < self.waived_until
    }
}

impl Inner {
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
        let becomes_primary = |name: &Name| {
            let process = self.servers.get(name).and_then(|server| server.process.as_ref());
            process.is_some_and(|process| matches!(process.phase, Phase::Promoting { .. } | Phase::Production))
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
        let mut found = if self.checker.is_waived(now) { Vec::new() } else { self.check_primaries(&writable, owner.as_deref()) };
        for node in self.checker.agents.keys().copied().collect::<Vec<_>>() {
            found.extend(self.check_duties(node, writable.contains(&node), owner.as_deref()));
            found.extend(self.check_service(node, owner.as_deref()));
        }
        if self.checker.owner != owner {
            let (former, next) = (self.checker.owner.as_deref().and_then(crate::name_of), owner.as_deref().and_then(crate::name_of));
            self.transitions.extend(former.map(|node| (Transition::LockFreed, node)));
            self.transitions.extend(next.map(|node| (Transition::LockTaken, node)));
            former.into_iter().for_each(|node| self.checker.liveness.note_release(node, now));
            found.extend(self.check_handover(former, next));
            found.extend(next.and_then(|next| self.check_acquisition(next)));
            self.trace.note(now, "store", &format!("the leader lock is with {}", owner.as_deref().unwrap_or("nobody")));
        }
        self.checker.owner = owner;
        if !writable.is_empty() {
            self.checker.last_writable = now;
        }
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
        if self.follows_another()
            && let Some(name) = writable.iter().find(|name| **name != crate::REMOTE)
        {
            found.push(format!("SAF19: {name} is a primary in a standby cluster"));
        }
        let agent = |name: &Name| self.checker.agents.get(name).copied().unwrap_or_default();
        let acts = |name: &Name| agent(name).runs && agent(name).responsible;
        // The agent of a server that ignores signals must not release the lock, but cannot keep it from expiring.
        let unstoppable = |name: &Name| self.servers[name].unstoppable || self.checker.was_unstoppable.contains(name);
        let answerable: Vec<Name> =
            writable.iter().copied().filter(|name| (acts(name) || self.is_fenced(name)) && !unstoppable(name)).collect();
        if answerable.len() > 1 {
            found.push(format!("SAF1: {answerable:?} are writable, and an agent, a guard or a watchdog should prevent that"));
        }
        if self.now < self.checker.stale_until {
            return found;
        }
        for name in answerable.into_iter().filter(|name| owner != Some(*name) && agent(name).has_word_until <= self.now) {
            // The lock was let go, and its former owner can still write.
            if self.checker.owner.as_deref() == Some(name) {
                found.push(format!("SAF2: the lock of {name} is gone while its server is writable"));
            }
            if acts(&name) && !agent(&name).sees.lease_left.is_zero() {
                found.push(format!("SAF15: {name} is writable and believes that its lease is valid, and the lock is with {owner:?}"));
            }
        }
        found
    }

    /// What an agent must have seen to after a while.
    fn check_duties(&mut self, node: Name, writable: bool, owner: Option<&str>) -> Option<String> {
        let (now, waived) = (self.now, self.checker.is_waived(self.now));
        let agent = self.checker.agents[node];
        let server = &self.servers[node];
        if server.unstoppable {
            self.checker.was_unstoppable.insert(node);
        } else if !writable || (owner == Some(node) && agent.sees.lease_left > GUARD) {
            self.checker.was_unstoppable.remove(node);
        }
        let helpless = (server.hangs && !agent.responsible) || self.checker.was_unstoppable.contains(node);
        let runs = agent.runs && writable && !waived && !helpless && now >= self.checker.stale_until;
        // An agent that came to with a writable server must have settled what it may do, also if it only waits for the store. Any other has
        // no such server, whoever started it.
        let without_lock = runs && !agent.sees.paused && agent.has_word_until <= now && owner.is_some_and(|owner| owner != node);
        let patience = if agent.responsible { COMES_TO } else { COMES_TO + Duration::from_secs(20) };
        if self.checker.without_lock.note(node, without_lock, now) > patience {
            return Some(format!("SAF2: {node} has been running for a while and its server is writable without the lock"));
        }
        let armed = self.fencing.get(node).is_some_and(|fencing| fencing.device.fed_at.is_some());
        let unarmed = runs && agent.decides && self.checker.watchdog_required && !agent.sees.paused && owner == Some(node) && !armed;
        (self.checker.unarmed.note(node, unarmed, now) > Duration::from_secs(45))
            .then(|| format!("SAF20: {node} has been leading for a while without the watchdog that is required"))
    }

    /// When the lock of `node` expires in the store, and its ttl. Nothing if `node` is entitled to rely on more than that.
    fn expiry_of_lock(&self, node: Name) -> Option<(Duration, Duration)> {
        let lock = self.store.get(&crate::key("leader")).filter(|lock| lock.value == node.as_bytes())?;
        let excused = self.checker.is_waived(self.now) || self.now < self.checker.stale_until;
        self.expiries.of(&lock.handle?).filter(|_| !excused && self.checker.agents[node].has_word_until <= self.now)
    }

    /// SAF15: a lease, less the drift allowance, ends before the lock.
    fn overlong_lease(&self) -> Option<String> {
        let node = crate::name_of(self.checker.owner.as_deref()?)?;
        let agent = self.checker.agents.get(node).filter(|agent| agent.runs)?;
        let (expires, ttl) = self.expiry_of_lock(node)?;
        let believed = self.now + agent.sees.lease_left;
        (believed > expires + ttl / 100).then(|| format!("SAF15: the lease of {node} ends {:?} after its lock", believed - expires))
    }

    /// An agent feeds a watchdog that has this timeout. The verdict waits for the end of the step, which shows a failsafe extension.
    pub(crate) fn check_fed(&mut self, node: Name, timeout: Duration) {
        // After a change of the ttl, the timeout follows the next feed.
        if self.expiry_of_lock(node).is_some_and(|(expires, ttl)| timeout + MARGIN == ttl && self.now + timeout > expires + ttl / 100) {
            self.checker.fed_late.insert(node);
        }
    }

    /// An agent lets its watchdog go.
    pub(crate) fn check_disarmed(&mut self, node: Name) {
        let paused = self.checker.agents.get(node).is_some_and(|agent| agent.sees.paused) || self.checker.paused;
        if !paused && self.servers.get(node).is_some_and(|server| server.can_commit(self.now)) {
            self.violation(format!("SAF20: {node} lets its watchdog go while clients can write"));
        }
    }

    /// An agent sends the release of its lock.
    pub(crate) fn check_release(&mut self, node: Name) {
        if let Some(what) = self.lossy_release(node) {
            self.violation(what);
        }
        if !self.checker.is_waived(self.now) && !self.checker.agents[node].sees.paused && self.servers[node].can_commit(self.now) {
            self.violation(format!("SAF2: {node} releases the lock while its server can commit"));
        }
    }

    /// An agent starts, stops or promotes its server, or drops slots.
    pub(crate) fn check_act(&mut self, node: Name, what: &str) {
        let long_ago = |at: Duration| self.now.saturating_sub(at) > BEGUN;
        let believed = self.checker.agents.get(node).and_then(|agent| agent.paused_since).is_some_and(long_ago);
        // A replica whose leader was promoted by hand is rewound also then.
        let paused = self.checker.paused && !self.checker.by_hand && believed;
        let request =
            self.store.get(&crate::key("failover")).and_then(|entry| serde_json::from_slice::<serde_json::Value>(&entry.value).ok());
        let is_named = request.is_some_and(|request| request["member"] == node) && what == "requests its promotion";
        // As under Patroni, a diverged standby is rewound in maintenance mode. That begins with a stop and ends with a start.
        let server = &self.servers[node];
        let stops_standby = what == "stops (Fast)" && server.data.as_ref().is_some_and(|data| data.standby);
        let rejoins = server.found_diverged && (stops_standby || server.built && what == "starts as a standby");
        if paused && !is_named && !rejoins && self.checker.requested_at.is_none_or(long_ago) {
            self.violation(format!("SAF18: in maintenance mode, and unasked, {node} {what}"));
        }
    }
}
