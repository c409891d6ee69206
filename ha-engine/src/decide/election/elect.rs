//! The election rules. They check four things about a node:
//!
//! 1. Can another node still write?
//! 2. Does this node have the required history?
//! 3. Can it serve?
//! 4. Is another node preferred?
//!
//! The checks that depend on the node alone run first, because no node may defer to a node that they bar.

use dcs_core::model::MemberName;

use super::facts::{Election, Node};
use super::history::published;
use super::lineage::History;
use super::policy::Policy;
use crate::decide::peers::is_listed_as_primary;
use crate::decide::state::reason::Reason;

/// A node's decision about a free lock. If several nodes try to take it, the store decides the winner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Take,
    /// The node leaves the lock to this member, which is not barred.
    Defer(Reason, MemberName),
    /// The node waits for a delay to end, or for this member.
    Wait(Reason, Option<MemberName>),
    Barred(Reason),
}

impl Verdict {
    /// Returns the reason why the node does not take the lock, and the member involved.
    pub(crate) fn refusal(&self) -> Option<(Reason, Option<&MemberName>)> {
        match self {
            Self::Take => None,
            Self::Defer(why, to) => Some((*why, Some(to))),
            Self::Wait(why, on) => Some((*why, on.as_ref())),
            Self::Barred(why) => Some((*why, None)),
        }
    }
}

/// A rule that returns whether the second node prevents the first from taking the lock.
type Obstacle<'a> = fn(&Election<'a>, &Node, &Node) -> bool;

impl<'a> Election<'a> {
    /// Returns the verdict for `node`, given the other nodes.
    pub(crate) fn elect(&self, node: &Node) -> Verdict {
        if let Some(why) = self.bar(node) {
            return Verdict::Barred(why);
        }
        if let Some(why) = self.first_unwaived(node, &self.delays) {
            return Verdict::Wait(why, None);
        }
        if let Some((why, other)) = self.possible_writer(node) {
            return Verdict::Wait(why, Some(other.name.clone()));
        }
        if let Some((why, other)) = self.possible_holder_of_commits(node) {
            return Verdict::Wait(why, Some(other.name.clone()));
        }
        if let Some((why, other)) = self.preferred_member(node) {
            return Verdict::Defer(why, other.name.clone());
        }
        if self.fork_awaits_former_leader(node) && !self.waives(node, Reason::Forked) {
            return Verdict::Wait(Reason::Forked, None);
        }
        if let Some(why) = self.reason_to_await_recovery(node)
            && let Some(other) = self.find(node, Self::has_failed_with_more_wal)
            && !self.waives(node, why)
        {
            return Verdict::Wait(why, Some(other.name.clone()));
        }
        if !self.has_quorum(node) && !self.waives(node, Reason::NoQuorum) {
            return Verdict::Wait(Reason::NoQuorum, None);
        }
        Verdict::Take
    }

    /// Returns the reason of the first of `rules` that is not waived and that matches another member, together with that member.
    fn first_obstacle(&self, node: &Node, rules: &[(Reason, Obstacle<'a>)]) -> Option<(Reason, &Node)> {
        for &(why, rule) in rules {
            if self.waives(node, why) {
                continue;
            }
            if let Some(other) = self.find(node, rule) {
                return Some((why, other));
            }
        }
        None
    }

    fn find(&self, node: &Node, rule: Obstacle<'a>) -> Option<&Node> {
        self.nodes.iter().find(|other| other.name != node.name && rule(self, node, other))
    }

    // ---- can another node still write? -------------------------------------------------------------------------------

    fn possible_writer(&self, node: &Node) -> Option<(Reason, &Node)> {
        self.first_obstacle(node, &[(Reason::PrimaryAlive, Self::is_primary), (Reason::LeaderLease, Self::may_have_lease)])
    }

    fn is_primary(&self, _: &Node, other: &Node) -> bool {
        other.has(Reason::Primary)
    }

    /// Whether `other` is the last leader and may still hold its lease, because only its lock was deleted. A voter that misses this
    /// election could continue to acknowledge that leader's commits.
    fn may_have_lease(&self, _: &Node, other: &Node) -> bool {
        if !self.counts_votes() || !self.is_recent {
            return false;
        }
        if !self.wrote_sync(other) || !other.has(Reason::Unreachable) {
            return false;
        }
        // The member key expires with the lease.
        let Some(key) = self.view.member(&other.name) else {
            return false;
        };
        key.handle.is_some() && is_listed_as_primary(self.view, &other.name)
    }

    // ---- does this node have the required history? -------------------------------------------------------------------

    /// Returns a member that may have commits which `node` lacks, although `node` does not defer to it.
    fn possible_holder_of_commits(&self, node: &Node) -> Option<(Reason, &Node)> {
        if self.after_rollback
            && let Some((why, other)) = self.ahead_of(node)
            && !self.waives(node, why)
        {
            return Some((why, other));
        }
        // After a rollback the store's keys are unreliable, so every position must be known, including that of `node`.
        if self.policy(node) == Policy::Rollback
            && !self.waives(node, Reason::RollbackSilent)
            && let Some(silent) = self.nodes.iter().find(|other| other.position.is_zero())
        {
            return Some((Reason::RollbackSilent, silent));
        }
        self.first_obstacle(
            node,
            &[
                (Reason::UnpublishedTimeline, Self::may_have_unpublished_commits),
                (Reason::PositionPending, Self::withholds_position),
                (Reason::PositionPending, Self::has_yet_to_find_branch_point),
                (Reason::MoreWal, Self::is_ahead_of_returning_leader),
            ],
        )
    }

    /// Whether `other` may have been promoted without publishing its timeline. It could then hold commits that `node` lacks.
    fn may_have_unpublished_commits(&self, node: &Node, other: &Node) -> bool {
        if other.history != History::Unknown {
            return false;
        }
        let Some(own_timeline) = node.timeline else {
            return false;
        };
        let newest_known = own_timeline.max(published(self.view));
        other.timeline > Some(newest_known) && self.is_worth_waiting_for(other)
    }

    fn is_worth_waiting_for(&self, other: &Node) -> bool {
        let is_synchronous = self.electorate.is_some();
        let bar = self.bar(other);
        // The last leader lags while it replays its own WAL. A listed node that lags may still hold an acknowledged commit.
        if bar == Some(Reason::Lag) {
            let may_wait = self.is_recent || is_synchronous;
            return may_wait && self.competes(other);
        }
        if !is_synchronous || !self.is_recent {
            return false;
        }
        // `other` may be about to report a store rollback.
        !self.is_listed(other) || bar == Some(Reason::NoFailover)
    }

    /// The leader of a switchover may never have been promoted, and then lacks the final WAL too. It must not take the lock back ahead of
    /// a member that only waits for that WAL.
    fn is_ahead_of_returning_leader(&self, node: &Node, other: &Node) -> bool {
        if !self.steps_down(node) || self.bar(other) != Some(Reason::LacksFinalWal) {
            return false;
        }
        self.competes(other) && !other.is_forked() && other.shared_position() > node.shared_position()
    }

    fn withholds_position(&self, _: &Node, other: &Node) -> bool {
        self.awaits_positions && self.bar(other) == Some(Reason::NoPosition)
    }

    /// A fork that has just started reports its branch point only after its next cycle with the store, and may then turn out to be ahead.
    fn has_yet_to_find_branch_point(&self, node: &Node, other: &Node) -> bool {
        if self.electorate.is_some() || other.shared_position().is_some() {
            return false;
        }
        // A node on the leader's timeline waits only briefly, and only for an agent that has reported its fork itself.
        let lacks_last_timeline = node.timeline.is_some_and(|own| own < published(self.view));
        let is_manual = matches!(other.history, History::Forked(fork) if fork.is_manual);
        let waits = if lacks_last_timeline { self.awaits_catch_up || other.lacks_store } else { self.awaits_catch_up && is_manual };
        waits && node.shared_position().is_some_and(|own| own < other.position) && self.is_rival(other)
    }

    /// Returns a member that is a primary or has WAL which `node` lacks, even if that member is not eligible.
    pub(crate) fn ahead_of(&self, node: &Node) -> Option<(Reason, &Node)> {
        let other = self.find(node, Self::is_primary_or_ahead)?;
        if other.has(Reason::Primary) {
            return Some((Reason::PrimaryAlive, other));
        }
        if other.timeline > node.timeline {
            return Some((Reason::RollbackTimeline, other));
        }
        Some((Reason::RollbackBehind, other))
    }

    fn is_primary_or_ahead(&self, node: &Node, other: &Node) -> bool {
        other.has(Reason::Primary) || self.may_have_more_wal(other, node)
    }

    /// A fork waits one `ttl` for a leader that has given up the lock but is still a member, as when its agent restarts.
    fn fork_awaits_former_leader(&self, node: &Node) -> bool {
        if !node.is_forked() || !self.is_recent {
            return false;
        }
        let Some(leader) = &self.former_leader else {
            return false;
        };
        *leader != node.name && self.view.member(leader).is_some()
    }

    /// Returns the reason why `node` still waits for a failed member with more WAL to recover, if it does.
    fn reason_to_await_recovery(&self, node: &Node) -> Option<Reason> {
        // A fork would discard every commit since its branch point, so it waits one `ttl`.
        if node.is_forked() {
            return self.is_recent.then_some(Reason::Forked);
        }
        // The winner of a synchronous election fetches that WAL instead.
        let is_asynchronous = self.electorate.is_none();
        (is_asynchronous && self.is_first_round).then_some(Reason::MoreWal)
    }

    fn has_failed_with_more_wal(&self, node: &Node, other: &Node) -> bool {
        self.bar(other) == Some(Reason::ServerFailed) && self.rank(other) > self.rank(node)
    }

    // ---- is another node preferred? ----------------------------------------------------------------------------------

    /// Returns the member to which `node` defers, with the reason.
    fn preferred_member(&self, node: &Node) -> Option<(Reason, &Node)> {
        self.first_obstacle(
            node,
            &[
                (Reason::Candidate, Self::is_requested_candidate),
                (Reason::SteppedDown, Self::succeeds_in_switchover),
                (Reason::CutOffAhead, Self::is_cut_off_with_more_wal),
                (Reason::MoreWal, Self::is_rival_with_more_wal),
                (Reason::SettingsWithheld, Self::has_more_settings),
                (Reason::Site, Self::wins_tie_by_site),
                (Reason::Priority, Self::wins_tie_by_priority),
            ],
        )
    }

    fn is_requested_candidate(&self, node: &Node, other: &Node) -> bool {
        if !self.is_named(other) || !self.is_registered(other) {
            return false;
        }
        if self.bar(other).is_some() {
            return false;
        }
        self.is_appointed(other) || self.rank(other) >= self.rank(node)
    }

    /// The leader of a switchover takes the lock back only if no other member takes it.
    fn succeeds_in_switchover(&self, node: &Node, other: &Node) -> bool {
        if !self.steps_down(node) || !self.is_registered(other) {
            return false;
        }
        // In a standby cluster the successor gets its WAL from the remote cluster.
        let loses_nothing = self.rank(other) >= self.rank(node) || self.cfg.standby_cluster.is_some();
        loses_nothing && self.elect(other) == Verdict::Take
    }

    /// A member without a key has lost the store, and cannot carry out a request.
    fn is_registered(&self, node: &Node) -> bool {
        self.view.member(&node.name).is_some() && !self.is_cut_off(node)
    }

    /// Returns an eligible member that has more of the leader's WAL than `node`.
    pub(crate) fn rival_ahead_of(&self, node: &Node) -> Option<&Node> {
        self.find(node, Self::is_rival_with_more_wal)
    }

    fn is_rival_with_more_wal(&self, node: &Node, other: &Node) -> bool {
        // The leader in `/sync` has every commit, and so has each listed standby if the quorum is zero. WAL that only `other` has on their
        // common timeline was never acknowledged.
        let needs_no_vote = self.electorate.is_some() && (self.quorum() == 0 || self.wrote_sync(node));
        let has_every_commit = needs_no_vote && self.is_listed(node) && node.shares_timeline_with(other);
        if has_every_commit && self.is_cut_off(other) && !self.awaits_catch_up {
            return false;
        }
        self.is_rival(other) && self.rank(other) > self.rank(node)
    }

    fn is_cut_off_with_more_wal(&self, node: &Node, other: &Node) -> bool {
        self.is_cut_off(other) && self.is_rival_with_more_wal(node, other)
    }

    /// Whether `node` cannot reach the store, and so cannot take the lock, although the store is available.
    fn is_cut_off(&self, node: &Node) -> bool {
        node.lacks_store && !self.awaits_reconnections
    }

    fn has_more_settings(&self, node: &Node, other: &Node) -> bool {
        if other.withheld_settings >= node.withheld_settings || !self.may_be_preferred(node, other) {
            return false;
        }
        let can_catch_up = self.positions_can_change && node.shares_timeline_with(other);
        can_catch_up || self.rank(other) >= self.rank(node)
    }

    fn wins_tie_by_site(&self, node: &Node, other: &Node) -> bool {
        other.site > node.site && self.may_win_tie(node, other)
    }

    fn wins_tie_by_priority(&self, node: &Node, other: &Node) -> bool {
        let is_preferred = other.site == node.site && other.priority > node.priority;
        is_preferred && self.may_win_tie(node, other)
    }

    fn may_win_tie(&self, node: &Node, other: &Node) -> bool {
        other.withheld_settings <= node.withheld_settings && self.may_be_preferred(node, other) && self.rank(other) >= self.rank(node)
    }

    fn may_be_preferred(&self, node: &Node, other: &Node) -> bool {
        // The operator's choice overrides the configured preferences.
        if self.is_named(node) {
            return false;
        }
        // Site and priority preferences never return the lock to the member that has just released it.
        let has_led = self.former_leader.as_ref() == Some(&other.name) || self.steps_down(other);
        if has_led || other.priority <= 0 {
            return false;
        }
        self.is_rival(other) && !self.is_cut_off(other)
    }

    fn is_rival(&self, node: &Node) -> bool {
        self.competes(node) && self.bar(node).is_none()
    }

    /// Whether other nodes defer to `node` if it has more WAL.
    fn competes(&self, node: &Node) -> bool {
        // The extra WAL of the leader in `/sync` was never acknowledged.
        if !self.is_listed(node) || self.wrote_sync(node) {
            return false;
        }
        if !self.steps_down(node) {
            return true;
        }
        // The leader of a switchover has one `ttl` to take the lock back, which a Patroni agent never does. The limit does not apply while
        // that leader cannot reach the store.
        let may_have_only_copy = self.electorate.is_none() && self.cfg.standby_cluster.is_none();
        may_have_only_copy && (self.is_recent || node.lacks_store)
    }

    /// Whether a better candidate would defer to `node` if it compared only LSNs, like Patroni.
    pub(crate) fn misleads_patroni(&self, node: &Node) -> bool {
        self.find(node, Self::would_defer_wrongly).is_some()
    }

    fn would_defer_wrongly(&self, node: &Node, other: &Node) -> bool {
        if !other.objections.is_empty() || self.rank(other) <= self.rank(node) {
            return false;
        }
        if !self.is_listed(other) || self.is_outside_failsafe(other) {
            return false;
        }
        other.position < node.position
    }
}
