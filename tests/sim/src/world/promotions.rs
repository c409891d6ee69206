//! The invariants on which node may acquire the lock and be promoted.

use std::time::Duration;

use super::exemption::Exemption;
use super::{Inner, RESUME_GRACE};
use crate::model::network::Plane;
use crate::model::server::{Process, Server};
use crate::model::wal::Record;
use crate::scenario::changes::StoreKey;
use crate::{Name, STORE, Transition};

/// The time after a change by which every agent must have observed it.
const SETTLED: Duration = Duration::from_secs(5);
/// The time in which an agent finishes the cycle that has won the lock.
const RECORDED: Duration = Duration::from_secs(1);

impl Inner {
    fn is_recent(&self, at: Duration) -> bool {
        self.now.saturating_sub(at) <= SETTLED
    }

    /// Whether the stored request is a manual failover to `node`.
    pub(crate) fn is_failover_candidate(&self, node: Name) -> bool {
        self.json("failover").is_some_and(|request| request["member"] == node && request["leader"].is_null())
    }

    /// Whether an operator promoted `node` manually, at a time when that is a valid way to choose the leader.
    pub(crate) fn is_operators_choice(&self, node: Name) -> bool {
        self.checker.manually_promoted.contains(node) && (self.lock_waiver().is_some() || self.checker.agents[node].view.paused)
    }

    /// Records that the agent of `node` sends a request for the free lock.
    pub(crate) fn note_lock_request(&mut self, node: Name) {
        self.transition(Transition::RequestsLock, node);
        if self.is_operators_choice(node) {
            self.checker.requested_lock_as_choice.insert(node);
        } else if self.servers[node].process.is_some() {
            // A request without a server can only be the retry of an earlier one.
            self.checker.requested_lock_as_choice.remove(node);
        }
    }

    /// Notes whether the agent of a manually promoted primary survives its acquisition of the lock.
    pub(crate) fn track_manual_acquisition(&mut self) {
        let Some(acquisition) = &mut self.checker.manual_acquisition else { return };
        let agent = self.checker.agents[acquisition.node];
        if self.now <= acquisition.at + RECORDED {
            acquisition.has_crashed |= !agent.decides;
            return;
        }
        let has_lease = agent.decides && !agent.view.lease_left.is_zero();
        if !acquisition.has_crashed || has_lease {
            self.checker.manual_acquisition = None;
        }
    }

    /// Applies to the rows of a manually promoted primary whose agent crashed as it took the lock.
    fn unrecorded_acquisition(&self, writer: Name) -> Option<Exemption> {
        Exemption::ManualPromotion.when(self.checker.manual_acquisition.is_some_and(|it| it.node == writer && it.has_crashed))
    }

    /// Samples every node's position, once a second. An election must have seen at least the oldest sample.
    pub(crate) fn sample_positions(&mut self) {
        let position = |server: &Server| server.data.as_ref().filter(|_| !self.is_unfit(server)).map(|data| data.wal.flushed);
        let sample = self.servers.values().filter_map(|server| Some((server.name, position(server)?))).collect();
        self.checker.positions.push_back(sample);
        if self.checker.positions.len() as u64 > SETTLED.as_secs() {
            self.checker.positions.pop_front();
        }
    }

    /// Checks that an agent may request the promotion of its server.
    pub(crate) fn check_promotion_request(&mut self, node: Name) {
        self.check_identity(node);
        self.checker.elected = Some(node);
        let owner = self.lock_owner();
        if owner.as_deref() != Some(node) {
            // An agent that was frozen between the store's response and this request cannot know that it has lost the lock.
            let agent = self.checker.agents[node];
            let exemption = Exemption::Unfenced.when(!agent.runs || self.now.saturating_sub(agent.since) <= RESUME_GRACE);
            self.report(exemption.or(self.lock_waiver()), format!("SAF3: {node} promotes although the lock is with {owner:?}"));
        }
        let named = Exemption::NamedCandidate.when(self.checker.named == Some(node));
        if self.checker.never_lead.contains(node) {
            let exemption = named.or(Exemption::ManualPromotion.when(self.checker.chosen.contains(node)));
            self.report(exemption, format!("SAF4: {node} promotes, and must never lead"));
        }
        // The request fails if the server has crashed since the election.
        if self.servers[node].process.is_some() {
            for message in [self.excessive_lag(node), self.better_candidate(node)].into_iter().flatten() {
                self.report(named.or(self.stale_store()), message);
            }
        }
    }

    /// SAF24: `node`, which has acquired the lock, is not a primary of an abandoned timeline and could see no other primary.
    pub(crate) fn check_acquisition(&self, node: Name) -> Option<String> {
        let (message, unseen) = if self.servers[node].is_writable(self.now) {
            let abandoned = u64::from(self.wal_of(node)?.timeline) < self.published_timeline()?;
            let unseen = Exemption::ReusedTimeline.when(self.was_promoted_manually_during_election(node));
            (abandoned.then(|| format!("SAF24: {node} takes the lock as the primary of an abandoned timeline"))?, unseen)
        } else {
            let primaries = self.rivals_of(node).filter(|other| other.is_writable(self.now));
            let (unseen, primary) = primaries.map(|other| (self.hidden_from(node, other), other.name)).min()?;
            let tampered = Exemption::KeyTampered.when(self.checker.tampered.contains(&StoreKey::Members));
            let unseen = unseen.or(Exemption::Unreachable.when(!self.is_member(primary))).or(tampered);
            // The candidate of a switchover takes a free lock for the leader's release.
            let steps_down = self.json("failover").is_some_and(|request| request["leader"] == primary);
            let unseen = unseen.or(Exemption::LockTampered.when(steps_down && self.checker.tampered.contains(&StoreKey::Leader)));
            (format!("SAF24: {node} takes the lock although {primary} answers as a primary"), unseen)
        };
        // An agent that was frozen, or whose request was delayed, acts on what it saw earlier.
        let agent = self.checker.agents[node];
        let is_late = !agent.runs || self.is_recent(agent.since.max(self.network.changed_at));
        let is_fresh = self.checker.requested_at.is_some_and(|at| self.now < at + Duration::from_secs(60));
        let exemption = unseen
            .or(Exemption::Maintenance.when(agent.view.paused || self.checker.paused))
            .or(Exemption::NamedCandidate.when(self.checker.named == Some(node) && is_fresh))
            .or(Exemption::RecentChange.when(is_late || !self.network.is_reliable(Plane::Store, node, STORE)))
            .or(Exemption::BlindRollback.when(self.checker.blind));
        self.checker.used.unless(exemption).then_some(message)
    }

    /// Whether an operator has promoted `node` so recently that it may have stood in the election as a standby.
    fn was_promoted_manually_during_election(&self, node: Name) -> bool {
        let last_promotion = self.checker.promotions.iter().rfind(|(_, promoted, _)| *promoted == node);
        self.checker.manually_promoted.contains(node) && last_promotion.is_some_and(|(at, ..)| self.is_recent(*at))
    }

    /// The timeline that follows the last line of `/history`. After skipped IDs, the line states it.
    fn published_timeline(&self) -> Option<u64> {
        let history = self.json("history")?;
        let line = history.as_array()?.last()?;
        let stated = line[2].as_str().and_then(|reason| reason.rsplit_once("continues on timeline ")?.1.parse().ok());
        stated.or(line[0].as_u64()?.checked_add(1))
    }

    /// Returns the other servers of the cluster that respond to queries.
    fn rivals_of(&self, node: Name) -> impl Iterator<Item = &Server> {
        let others = self.servers.values().map(Box::as_ref).filter(move |other| other.name != node && other.name != crate::REMOTE);
        others.filter(|other| !other.frozen && other.process.as_ref().is_some_and(Process::accepts_queries))
    }

    /// Returns the reason why a poll by `node` may have missed `other`, if there is one.
    fn hidden_from(&self, node: Name, other: &Server) -> Option<Exemption> {
        let agent = self.checker.agents[other.name];
        // A hung HA loop does not renew its member key, and a node whose address was removed from the store cannot be polled.
        let is_unknown = (other.hangs || self.checker.tampered.contains(&StoreKey::Members)) && !self.is_member(other.name);
        let started = other.process.as_ref().map_or(self.now, |process| process.accepting_since);
        Exemption::Unreachable
            .when(!agent.decides || is_unknown || !self.network.is_reliable(Plane::Peers, node, other.name))
            .or(Exemption::RecentChange.when(self.is_recent(agent.decides_since.max(started).max(self.network.changed_at))))
    }

    /// SAF5: in asynchronous mode the winner is within `maximum_lag_on_failover`.
    fn excessive_lag(&self, node: Name) -> Option<String> {
        let (end, last) = (self.wal_of(node)?.end(), self.json("status")?["optime"].as_u64()?);
        let lags = !self.checker.synchronous && last.saturating_sub(end) > self.checker.maximum_lag;
        lags.then(|| format!("SAF5: {node} is promoted at {end}, and the leader was at {last}"))
    }

    /// SAF6: no reachable, eligible standby has a row of the last leader that the winner lacks, on whichever timeline either is.
    fn better_candidate(&self, node: Name) -> Option<String> {
        let row = self.first_missing_row(node)?;
        let has_row = |other: &&Server| other.data.as_ref().is_some_and(|data| data.standby && row.is_in(&data.wal));
        let better = self.rivals_of(node).filter(has_row).filter(|other| self.is_eligible(other)).find(|other| {
            let has_had_it = self.checker.positions.iter().all(|sample| sample.get(other.name).is_some_and(|end| *end >= row.end));
            let unfit = Exemption::RivalUnfit.when(self.is_unfit(other));
            let exemption =
                self.unseen_fork(node).or(self.hidden_from(node, other)).or(unfit).or(Exemption::RecentChange.when(!has_had_it));
            let exemption = exemption.or(Exemption::Unreachable.when(self.cannot_fetch_from_unregistered(node, other.name)));
            // An election need not keep a synchronous row that was acknowledged without the lock, or that an operator has given up.
            let is_forfeit = matches!(row.exemption, Some(Exemption::ManualPromotion | Exemption::Unfenced | Exemption::Unstoppable));
            let exemption = exemption.or(row.exemption.filter(|_| is_forfeit)).or(self.unrecorded_acquisition(row.node));
            let has_returned_on_newer_timeline =
                self.wal_of(node).zip(self.wal_of(other.name)).is_some_and(|(own, theirs)| own.timeline > theirs.timeline);
            let exemption = exemption.or(Exemption::BlindRollback.when(self.checker.blind && has_returned_on_newer_timeline));
            self.checker.used.unless(exemption.or(self.reused_timeline(node, other.name)).or(self.unpublished_leader(node, other.name)))
        })?;
        Some(format!("SAF6: {node} is promoted without row {} of {}, and {} is reachable and has it", row.row, row.node, better.name))
    }

    /// Whether `source` is a standby of the last leader that has no member key, and `winner` cannot stream from it.
    fn cannot_fetch_from_unregistered(&self, winner: Name, source: Name) -> bool {
        let has_led = self.checker.last_leader.is_some_and(|(leader, _)| leader == source);
        !has_led && !self.is_member(source) && !self.network.is_reliable(Plane::Postgres, winner, source)
    }

    /// Applies if only one of two nodes has a manually created timeline with a reused ID, which makes their IDs incomparable.
    pub(crate) fn reused_timeline(&self, one: Name, other: Name) -> Option<Exemption> {
        let has = |node: Name, first: &Record| self.wal_of(node).is_some_and(|wal| wal.hash_at(first.end) == Some(first.hash));
        Exemption::ReusedTimeline.when(self.checker.reused_timelines.iter().any(|first| has(one, first) != has(other, first)))
    }

    /// Records that the agent of `node` has read the store.
    pub(crate) fn note_read(&mut self, node: Name) {
        let leader = self.lock_owner().and_then(|owner| crate::name_of(&owner));
        if leader.is_some_and(|leader| self.servers[leader].is_writable(self.now))
            && let Some(timeline) = self.wal_of(node).map(|wal| wal.timeline)
        {
            self.checker.timelines_under_leader.insert(node, timeline);
        }
    }

    /// Applies if `winner` has followed another node's manual promotion, and its agent has seen no leader since.
    fn unseen_fork(&self, winner: Name) -> Option<Exemption> {
        let wal = self.wal_of(winner)?;
        let has_followed = self.checker.manual_timelines.iter().any(|((promoted, timeline), first)| {
            *promoted != winner && *timeline == wal.timeline && wal.hash_at(first.end) == Some(first.hash)
        });
        Exemption::UnseenFork.when(has_followed && self.checker.timelines_under_leader.get(winner) != Some(&wal.timeline))
    }

    /// Applies if the last leader has continued the history of `rival` instead of the winner's later one, and `/history` does not show that.
    fn unpublished_leader(&self, winner: Name, rival: Name) -> Option<Exemption> {
        let (leader, timeline) = self.checker.last_leader?;
        let (own, theirs) = (self.wal_of(winner)?, self.wal_of(rival)?);
        let names_leader = self
            .json("history")
            .is_some_and(|history| history.as_array().and_then(|lines| lines.last()).is_some_and(|line| line[4] == leader));
        // The line may be from an earlier term of the same leader.
        let is_published = names_leader && self.published_timeline() >= Some(timeline.into());
        let is_ranked_by_timeline = theirs.timeline < own.timeline.min(timeline) && !own.agrees_with(theirs);
        Exemption::UnpublishedLeader.when(!is_published && is_ranked_by_timeline)
    }

    /// Whether the tags, `/failsafe`, `/sync` and the lag limit let `server` win.
    fn is_eligible(&self, server: &Server) -> bool {
        let name = server.name;
        let is_listed = self.synchronous_standbys().contains(&name) && server.data.as_ref().is_some_and(|data| !data.copied);
        !self.checker.never_lead.contains(name)
            && self.json("failsafe").is_none_or(|members| members.get(name).is_some())
            && (is_listed || !self.checker.synchronous)
            && self.excessive_lag(name).is_none()
    }

    pub(super) fn is_unfit(&self, server: &Server) -> bool {
        let (Some(process), Some(agent)) = (&server.process, self.checker.agents.get(server.name)) else { return true };
        let withdrawn = agent.view.withdrawn && (process.postmaster_hung || self.checker.liveness.has_led(server.name, self.now));
        let lacks_watchdog = agent.view.watchdog_failed && self.fencing.get(server.name).is_some_and(|fencing| fencing.device.broken);
        withdrawn || lacks_watchdog || process.replays_own_log || process.hung || self.now < server.disk_stalls_until
    }

    /// Whether `node` is a primary, and another node was promoted after it.
    pub(crate) fn has_missed_a_failover(&self, node: Name) -> bool {
        self.servers[node].is_writable(self.now) && self.checker.promotions.last().is_some_and(|(_, promoted, _)| *promoted != node)
    }

    /// Checks that a newly promoted leader has every protected row.
    ///
    /// A promotion cannot be revoked, so it may complete after the lock has gone. What matters then is whether the server acknowledges rows.
    pub(crate) fn check_promotion(&mut self, node: Name, timeline: u32) {
        let is_manual = self.checker.manually_promoted.contains(node);
        let is_reused = self.checker.promotions.iter().any(|(.., earlier)| *earlier >= timeline);
        self.checker.promotions.push((self.now, node, timeline));
        if let Some(data) = &self.servers[node].data {
            self.checker.reused_timelines.extend(data.wal.records.last().filter(|_| is_manual && is_reused));
            // The promoted node could not see an earlier manual promotion to the same ID.
            let unseen = self.checker.manual_timelines.iter().filter(|((promoted, id), _)| *promoted != node && *id == timeline);
            self.checker.reused_timelines.extend(unseen.map(|(_, first)| *first));
            self.checker.manual_timelines.extend(data.wal.records.last().filter(|_| is_manual).map(|first| ((node, timeline), *first)));
            // The election has decided which rows survive, even if the winner stops before it accepts a write.
            if !is_manual && self.checker.elected == Some(node) {
                self.checker.leaders_rows.retain(|row| row.is_in(&data.wal));
                self.checker.is_superseded = true;
            }
        }
        if !is_manual && self.lock_owner().as_deref() != Some(node) {
            let process = self.servers[node].process.as_ref().filter(|process| process.waits || self.checker.strict);
            self.checker.promoted_late.extend(process.filter(|_| self.checker.synchronous).map(|process| (node, process.id)));
            return;
        }
        let lost = self.lost_on(node);
        let Some(first) = lost.first() else { return };
        let (count, row, by) = (lost.len(), first.row, first.node);
        let message = format!("SAF7/8: {node} was promoted without {count} synchronous rows, first row {row} by {by}");
        self.report(Exemption::ManualPromotion.when(is_manual), message);
    }
}
