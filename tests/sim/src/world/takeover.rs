//! LIV12: a healthy, reachable node that provably has every acknowledged commit leads in time, while the failed nodes stay down.

use std::time::Duration;

use super::exemption::Exemption;
use super::{Inner, StoreMode};
use crate::model::network::{PLANES, Plane};
use crate::model::server::{Phase, Server};
use crate::{Name, REMOTE, STORE};

/// How long the lock may stay free: a `loop_wait` and a `retry_timeout` of 10 s each, and two polls.
const LIMIT: Duration = Duration::from_secs(25);

/// The longest `ttl` of any history. The limit grows by this much while a former lease or promise may still be valid.
const LONGEST_TTL: Duration = Duration::from_secs(60);

impl Inner {
    pub(crate) fn check_takeover(&mut self, node: Name, owner: Option<&str>) -> Option<String> {
        let may_lead = owner.is_none() && !self.is_standby_cluster() && self.can_serve(node) && self.has_proof(node);
        let exemption = || {
            let awaits_operator = self.checker.blind || !self.checker.chosen.is_empty() || self.checker.stale_until > Duration::ZERO;
            self.lock_waiver()
                .or(Exemption::KeyTampered.when(!self.checker.tampered.is_empty()))
                .or(Exemption::OperatorDecides.when(awaits_operator))
        };
        let exemption = if may_lead { exemption() } else { None };
        let waited = self.checker.liveness.leaderless.note(node, may_lead && self.lock_waiver().is_none(), self.now);
        if waited <= LIMIT {
            return None;
        }
        if self.json("failover").is_some_and(|it| !it["leader"].is_null()) || self.has_silent_leader_with_lease(node) {
            self.checker.liveness.leader_awaited_at = Some(self.now);
        }
        // An election follows once the candidate has withdrawn the request, or the lease has ended.
        let has_awaited_leader = self.checker.liveness.leader_awaited_at.is_some_and(|at| self.now <= at + LIMIT);
        let former_leader_may_return = self.json("failsafe").is_some() || has_awaited_leader;
        // Such a node may be about to report a store rollback.
        let timeline = |name: Name| self.wal_of(name).map(|wal| wal.timeline);
        let is_on_older_timeline = self.servers.keys().any(|other| timeline(other) > timeline(node));
        if (former_leader_may_return || is_on_older_timeline) && waited <= LIMIT + LONGEST_TTL {
            return None;
        }
        let message =
            format!("LIV12: the lock has been free for {} s, and {node} provably has every acknowledged commit", waited.as_secs());
        self.checker.used.unless(exemption).then_some(message)
    }

    /// In quorum mode, a free lock does not show that the last leader has stopped while its member key remains.
    fn has_silent_leader_with_lease(&self, node: Name) -> bool {
        let Some(leader) = self.sync_key().and_then(|sync| crate::name_of(sync["leader"].as_str()?)) else { return false };
        let responds = self.checker.agents[leader].decides && !self.servers[leader].hangs;
        let is_silent = !responds || !self.network.is_reliable(Plane::Peers, node, leader);
        self.is_quorum_mode() && is_silent && self.is_member(leader)
    }

    /// Whether the position of `voter` proves that `node` has its commits. That of a diverged voter does so only if it is on an older
    /// timeline than a published leader's.
    fn is_comparable(&self, voter: Name, node: Name) -> bool {
        let Some((theirs, own)) = self.wal_of(voter).zip(self.wal_of(node)) else { return false };
        let last_ended = self.json("history").and_then(|history| history.as_array()?.last()?[0].as_u64());
        let is_superseded = theirs.timeline < own.timeline && last_ended >= Some(theirs.timeline.into());
        theirs.agrees_with(own) || is_superseded
    }

    /// Whether `server` is a standby whose agent responds to polls with its position, and that no operator is restarting.
    fn is_healthy_standby(&self, server: &Server) -> bool {
        let agent = self.checker.agents[server.name];
        let runs = server
            .process
            .as_ref()
            .is_some_and(|it| it.accepts_queries() && !it.postmaster_hung && matches!(it.phase, Phase::Recovery { .. }));
        let has_own_data = server.data.as_ref().is_some_and(|data| !data.copied);
        let works = agent.decides && !agent.ends && !server.hangs && !server.frozen && !server.faults.overloaded;
        runs && has_own_data && works && !self.checker.maintenance.restarting.contains(server.name) && !self.is_unfit(server)
    }

    fn can_serve(&self, node: Name) -> bool {
        let has_store = self.store_mode == StoreMode::Up && self.network.is_reliable(Plane::Store, node, STORE);
        let is_allowed = !self.checker.never_lead.contains(node) && self.json("failsafe").is_none_or(|members| members.get(node).is_some());
        let may_write =
            |server: &Server| server.process.as_ref().is_some_and(|it| matches!(it.phase, Phase::Production | Phase::Promoting { .. }));
        let has_primary = self.servers.values().any(|server| may_write(server));
        has_store && is_allowed && !has_primary && self.is_healthy_standby(&self.servers[node])
    }

    /// Whether `/sync` and the votes prove that `node` has every commit. In asynchronous mode, no other node may be ahead of it.
    fn has_proof(&self, node: Name) -> bool {
        let position = |name: Name| self.wal_of(name).map(|wal| (wal.timeline, wal.end()));
        let others = || self.servers.values().filter(|other| other.name != node && other.name != REMOTE);
        let last = self.json("status").and_then(|status| status["optime"].as_u64()).unwrap_or(0);
        let lags = position(node).is_none_or(|(_, end)| last.saturating_sub(end) > self.checker.maximum_lag);
        // A node that has diverged from the last leader needs a rewind, and `/sync` proves nothing about its WAL.
        let leaders = self.checker.last_leader.and_then(|(leader, _)| self.wal_of(leader));
        if leaders.zip(self.wal_of(node)).is_some_and(|(leaders, own)| !own.agrees_with(leaders)) {
            return false;
        }
        if !self.checker.synchronous {
            return !lags && others().all(|other| position(other.name) <= position(node));
        }
        let (Some(sync), listed) = (self.sync_key(), self.synchronous_standbys()) else { return false };
        if sync["leader"] == node {
            return !lags;
        }
        if !listed.contains(&node) || (lags && self.wanted.contains_key("maximum_lag_on_failover")) {
            return false;
        }
        let votes = |other: &Server| {
            let is_reachable = PLANES.iter().all(|plane| *plane == Plane::Store || self.network.is_reliable(*plane, node, other.name));
            let is_behind = position(other.name) <= position(node) && self.is_comparable(other.name, node);
            listed.contains(&other.name) && is_reachable && self.is_healthy_standby(other) && is_behind
        };
        others().filter(|other| votes(other)).count() as u64 >= sync["quorum"].as_u64().unwrap_or(0)
    }
}
