//! Servers that run but cannot serve: their probe results, and the limit on how long such a server may keep the lock.

use std::collections::BTreeMap;
use std::time::Duration;

use dcs_core::model::Lsn;
use ha_engine::health::{Probe, Probes, Stage};

use super::exemption::Exemption;
use super::{Inner, StoreMode};
use crate::Name;
use crate::model::network::{LinkQuality, PLANES, Plane};
use crate::model::server::{Phase, Server};

/// Added to half of `ttl`, the default `hang_timeout`: two rounds of probes, a period of the loop, and the kill.
const REACTION: Duration = Duration::from_secs(15);
/// The lower limit of the default `hang_timeout`.
const SHORTEST_HANG: Duration = Duration::from_secs(10);
/// The default `primary_start_timeout`, which bounds every state that has no shorter deadline.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// The longest `ttl` of any history. A node that could not be promoted stays out of elections for one `ttl`.
const BACKOFF: Duration = Duration::from_secs(60);
/// How long a standby may wait for the leader's consent to its reinitialization. It stays out of elections meanwhile.
const CONSENT: Duration = Duration::from_secs(30);

/// The state of the liveness checks.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    stuck: ConditionTimer,
    unserved: ConditionTimer,
    pub(super) leaderless: ConditionTimer,
    /// When a switchover request or the lease of a silent leader was last seen while the lock had been free for long.
    pub(super) leader_awaited_at: Option<Duration>,
    cutover_seen_at: Option<Duration>,
    /// The last result of [`Self::recent_ttl`], and when the lock last had that `ttl`.
    longest_ttl: (Duration, Duration),
    /// When each node last lost the lock, and how many times it has lost it.
    releases: BTreeMap<Name, (Duration, u32)>,
}

impl Liveness {
    pub(crate) fn note_release(&mut self, node: Name, now: Duration) {
        let (at, count) = self.releases.entry(node).or_default();
        (*at, *count) = (now, *count + 1);
    }

    /// A cutover suspends the elections, and rolls back when its checkpoint has stalled for this long. The handover follows.
    fn cutover_allowance(&self, now: Duration) -> Duration {
        if self.cutover_seen_at.is_some_and(|at| now <= at + REACTION) { Duration::from_secs(45) } else { Duration::ZERO }
    }

    /// The `ttl` that the holder may still go by. It needs time to react to a lower one.
    fn recent_ttl(&mut self, ttl: Duration, now: Duration) -> Duration {
        let (longest, seen_at) = self.longest_ttl;
        if ttl >= longest || now > seen_at + REACTION {
            self.longest_ttl = (ttl, now);
        }
        self.longest_ttl.0
    }

    /// Whether `node` has lost the lock so recently that it may still stay out of elections.
    pub(crate) fn has_led(&self, node: Name, now: Duration) -> bool {
        self.releases.get(node).is_some_and(|(at, _)| now < *at + BACKOFF)
    }
}

/// Returns the results of one round of health probes.
pub(crate) fn probes(server: &Server, now: Duration) -> Option<Probes> {
    let (process, data) = (server.process.as_ref()?, server.data.as_ref()?);
    let (disk_stalls, overloaded) = (now < server.disk_stalls_until, server.faults.overloaded);
    let counter = |moves: bool| if moves && !process.hung { now.as_millis().try_into().unwrap_or(0) } else { 0 };
    let silent_if = |silent: bool| if silent { Probe::Silent } else { Probe::Passed };
    let mut probes = Probes::default();
    probes.postmaster = i32::try_from(process.id).unwrap_or(i32::MAX);
    probes.stage = match process.phase {
        _ if process.stopping.is_some_and(|stop| stop.announced || !process.hung) => Stage::Stopping,
        Phase::CrashRecovery { .. } | Phase::Recovery { accepting: false, .. } => Stage::Starting,
        _ => Stage::Ready,
    };
    probes.query = silent_if(process.hung || overloaded);
    probes.connection = silent_if(process.hung || process.postmaster_hung || overloaded);
    probes.storage = silent_if(disk_stalls || overloaded);
    let position = if process.phase == Phase::Production { data.wal.flushed } else { data.wal.replayed };
    probes.position = (probes.query == Probe::Passed).then_some(Lsn(position));
    probes.children = counter(overloaded && !process.postmaster_hung);
    probes.device = counter(overloaded && !disk_stalls);
    probes.busy = overloaded && !process.hung;
    probes.work = server.checkpoint_progress(now).unwrap_or(0);
    let stalls = if probes.stage == Stage::Stopping { server.faults.shutdown_stalls } else { server.faults.promotion_stalls };
    probes.unblocked = !(stalls || process.hung || process.postmaster_hung || overloaded);
    Some(probes)
}

/// Whether the server is running but can neither serve nor make progress while its fault lasts.
fn is_stuck(server: &Server, now: Duration) -> bool {
    let Some(process) = &server.process else { return false };
    let stalls = match process.phase {
        _ if process.stopping.is_some() => server.faults.shutdown_stalls,
        Phase::CrashRecovery { .. } | Phase::Recovery { accepting: false, .. } => return false,
        Phase::Recovery { .. } => server.faults.rejects_promotion && !server.pre_promote_hangs && !process.replays_own_log,
        Phase::Promoting { .. } => server.faults.promotion_stalls,
        Phase::Production => false,
    };
    // The sessions of a primary still commit while its postmaster hangs.
    let is_unreachable = process.postmaster_hung && process.stopping.is_none() && process.phase != Phase::Production;
    stalls || process.hung || is_unreachable || now < server.disk_stalls_until
}

/// Whether the probes of a stuck server show the same progress as those of a slow one.
fn shows_progress(server: &Server, now: Duration) -> bool {
    let Some(process) = server.process.as_ref().filter(|_| now >= server.disk_stalls_until) else { return false };
    let is_promoting = matches!(process.phase, Phase::Promoting { .. }) && !process.hung;
    server.faults.overloaded || (is_promoting && process.checkpointer.is_writing(now))
}

impl Inner {
    /// LIV11: a lock holder that does not serve must make progress or release the lock in time, if another node could take over.
    pub(crate) fn check_service(&mut self, node: Name, owner: Option<&str>) -> Option<String> {
        let (now, server, agent) = (self.now, &self.servers[node], self.checker.agents[node]);
        let can_act = agent.decides && !agent.ends && !server.hangs;
        let may_hand_over = owner == Some(node) && can_act && !self.is_standby_cluster();
        let stuck = may_hand_over && is_stuck(server, now);
        let awaits_command = server.pre_promote_hangs || server.faults.slow_command;
        let unserved = may_hand_over && (stuck || !(server.is_writable(now) || awaits_command));
        let has_successor = unserved && self.has_successor(node);
        let exemption = self
            .lock_waiver()
            .or(Exemption::Maintenance.when(agent.view.paused))
            .or(Exemption::Unstoppable.when(server.unstoppable))
            .or(self.stale_store())
            .or(Exemption::KeyTampered.when(!self.checker.tampered.is_empty()));
        if stuck && has_successor {
            self.checker.used.unless(exemption);
        }
        let has_successor = has_successor && exemption.is_none();
        // The longer limit for a server that does not serve still applies.
        let stuck = stuck && has_successor && self.checker.used.unless(Exemption::Busy.when(shows_progress(server, now)));
        if self.is_cutting_over() {
            self.checker.liveness.cutover_seen_at = Some(now);
        }
        let liveness = &mut self.checker.liveness;
        let (stuck, unserved) = (liveness.stuck.note(node, stuck, now), liveness.unserved.note(node, has_successor, now));
        if !has_successor {
            return None;
        }
        // Each earlier handover by the node doubles its wait.
        let factor = 1 << liveness.releases.get(node).map_or(0, |(_, count)| (*count).min(4));
        let (_, ttl) = self.expiries.of(&self.store.get(&crate::key("leader"))?.handle?)?;
        let ttl = self.checker.liveness.recent_ttl(ttl, now);
        let limit = (ttl / 2).max(SHORTEST_HANG) * factor + REACTION + self.checker.liveness.cutover_allowance(self.now);
        (stuck > limit || unserved > START_TIMEOUT + limit).then(|| {
            format!("LIV11: {node} has held the lock for {} s without serving, and another node could take over", unserved.as_secs())
        })
    }

    /// Whether every other node is a healthy, reachable standby, and one of them is eligible.
    fn has_successor(&self, node: Name) -> bool {
        let Some(own) = self.servers[node].data.as_ref().filter(|_| self.store_mode == StoreMode::Up) else { return false };
        let has_clean_links = |name: Name| PLANES.iter().all(|plane| self.network.link_quality(*plane, name) == LinkQuality::default());
        let is_healthy = |other: &Server| {
            let runs = other.process.as_ref().is_some_and(|it| it.accepts_queries() && !it.replays_own_log && !it.postmaster_hung);
            let runs = runs && !other.faults.overloaded;
            let has_data = other.data.as_ref().is_some_and(|data| {
                let is_close = own.wal.end().saturating_sub(data.wal.end()) <= self.checker.maximum_lag;
                data.standby && !data.copied && data.wal.timeline == own.wal.timeline && data.wal.agrees_with(&own.wal) && is_close
            });
            let has_led = self.checker.liveness.has_led(other.name, self.now);
            let has_watchdog = self.fencing.get(other.name).is_none_or(|fencing| !fencing.device.broken);
            let is_known = self.store.get(&crate::key(&format!("members/{}", other.name))).is_some();
            let is_reachable = self.network.is_open_both_ways(Plane::Peers, node, other.name) && has_clean_links(other.name);
            let decides = self.checker.agents[other.name].decides && !other.hangs && self.now >= other.disk_stalls_until;
            let is_withdrawn = self.checker.reinitialized.get(other.name).is_some_and(|requested_at| self.now < *requested_at + CONSENT);
            runs && has_data && !has_led && !is_withdrawn && has_watchdog && is_known && is_reachable && decides
        };
        let others = || self.servers.values().filter(|other| other.name != node && other.name != crate::REMOTE);
        let listed = self.synchronous_standbys();
        let quorum = self.sync_key().and_then(|sync| sync["quorum"].as_u64()).unwrap_or(0);
        let may_win =
            |other: &Server| !self.checker.never_lead.contains(other.name) && (!self.checker.synchronous || listed.contains(&other.name));
        self.network.is_reliable(Plane::Store, node, crate::STORE)
            && has_clean_links(node)
            && others().all(|other| is_healthy(other))
            && others().filter(|other| may_win(other)).count() as u64 > quorum
    }
}

/// Tracks, for each node, how long a condition has held without interruption.
#[derive(Debug, Default)]
pub(crate) struct ConditionTimer(BTreeMap<Name, Duration>);

impl ConditionTimer {
    /// Records whether the condition holds for `node`, and returns how long it has held.
    pub(crate) fn note(&mut self, node: Name, holds: bool, now: Duration) -> Duration {
        if !holds {
            self.0.remove(node);
            return Duration::ZERO;
        }
        now.saturating_sub(*self.0.entry(node).or_insert(now))
    }
}
