//! The leader's tasks: expiring leases, promoting learners and changing the membership.
//!
//! A member counts as down after one election timeout without a response. Until a new leader knows whether a member is up, a replacement,
//! removal or transfer that depends on that member returns `Response::Unknown`, and the client retries.

use std::cmp::Reverse;

use dcs_core::Moment;

use super::Replica;
use crate::command::{Command, Member, MembershipChange};
use crate::identity::NodeId;
use crate::message::Response;
use crate::node::{Liveness, Role};
use crate::storage::Storage;

/// A learner is promoted once it lags the leader by fewer entries than this.
const MAX_PROMOTION_LAG: u64 = 64;

impl<S: Storage> Replica<S> {
    pub(super) fn run_leader_tasks(&mut self, now: Moment) {
        if self.node.role() != Role::Leader || !self.node.has_committed_in_its_term() {
            return;
        }
        self.expire_handles(now);
        self.promote_learner(now);
    }

    /// Proposes a tick when a handle is due. Expiry goes through the log so that all nodes order it identically with other entries.
    fn expire_handles(&mut self, now: Moment) {
        let everything_applied = self.state.applied() == self.node.last_index();
        let Some(due_ms) = self.state.due_ms() else { return };
        // Entries in flight also advance the log clock, and may make the tick unnecessary.
        if everything_applied && self.clock.stamp(now).is_some_and(|now_ms| now_ms >= due_ms) {
            self.propose(now, None, Command::Tick);
        }
    }

    /// Promotes a learner that has caught up. It replaces the member that previously had its address.
    fn promote_learner(&mut self, now: Moment) {
        if self.node.is_changing() {
            return;
        }
        let last = self.node.last_index();
        let ready = self.node.configuration().learners.into_iter().map(NodeId).find(|id| {
            self.is_active(*id)
                && self.node.progress(*id).is_some_and(|progress| progress.matched + MAX_PROMOTION_LAG > last && progress.matched > 0)
        });
        let Some(member) = ready.and_then(|id| self.state.members().get(&id)) else { return };
        let instead_of = self.others_at(member).next();
        let change = MembershipChange::Promote { id: member.id, instead_of };
        tracing::info!("{} has caught up and is now a voter", member.address);
        self.propose(now, None, Command::Membership(change));
    }

    fn others_at<'a>(&'a self, member: &'a Member) -> impl Iterator<Item = NodeId> + 'a {
        self.state.members().values().filter(|other| other.address == member.address && other.id != member.id).map(|other| other.id)
    }

    /// Handles a join request. Returns whether the node is already a member.
    pub(super) fn handle_join(&mut self, now: Moment, id: NodeId, address: String) -> Result<bool, Response> {
        if self.state.members().contains_key(&id) {
            // The member's address has changed.
            self.change_members(now, MembershipChange::Move { id, address })?;
            return Ok(true);
        }
        if self.state.was_removed(id) {
            let text = format!("{address} was removed from the cluster; to rejoin, stop it and move its data directory away");
            return Err(Response::Refused(text));
        }
        let holders = || self.state.members().values().filter(|member| member.address == address && !member.absent).map(|member| member.id);
        if holders().any(|id| self.is_active(id)) {
            return Err(Response::Refused(format!("{address} is the address of an active member")));
        }
        if let Some(retry) = self.defer_for(holders()) {
            return Err(retry);
        }
        self.change_members(now, MembershipChange::Add(Member { id, address: address.clone(), absent: false }))?;
        tracing::info!("{address} joins the Raft cluster");
        Ok(false)
    }

    /// Handles a removal request. Returns the id of the member whose removal was proposed.
    pub(super) fn handle_removal(&mut self, now: Moment, address: &str) -> Result<NodeId, Response> {
        let configuration = self.node.configuration();
        let Some(member) = self.state.members().values().find(|member| member.address == address).cloned() else {
            let known: Vec<&str> = self.state.members().values().map(|member| member.address.as_str()).collect();
            return Err(Response::Refused(format!("{address} is not a member; members are {}", known.join(", "))));
        };
        let left: Vec<NodeId> = configuration.voters.iter().copied().map(NodeId).filter(|id| *id != member.id).collect();
        let active = left.iter().filter(|id| self.is_active(**id)).count();
        if active <= left.len() / 2 {
            let text = format!("without {address} only {active} of {} voters would be active, which is not a majority", left.len());
            return Err(self.defer_for(left).unwrap_or(Response::Refused(text)));
        }
        if member.id == self.id {
            self.transfer_leadership(None);
            return Err(Response::Unknown("the leader is transferring leadership before its removal".to_owned()));
        }
        self.change_members(now, MembershipChange::Remove(member.id))?;
        Ok(member.id)
    }

    fn change_members(&mut self, now: Moment, change: MembershipChange) -> Result<(), Response> {
        if self.node.is_changing() {
            return Err(Response::Unknown("another membership change is in progress".to_owned()));
        }
        if self.propose(now, None, Command::Membership(change)) {
            Ok(())
        } else {
            Err(Response::Unknown("the leader rejected the membership change".to_owned()))
        }
    }

    /// Transfers leadership to `to`, or to the voter with the longest log. The latest response breaks a tie.
    pub(super) fn transfer_leadership(&mut self, to: Option<NodeId>) -> Response {
        let voters = self.node.configuration().voters;
        let candidates = || voters.iter().copied().map(NodeId).filter(|id| *id != self.id && to.is_none_or(|to| to == *id));
        let rank = |id: &NodeId| self.node.progress(*id).map(|progress| (progress.matched, Reverse(progress.silent_ticks)));
        let Some(best) = candidates().filter(|id| self.is_active(*id)).max_by_key(rank) else {
            let refusal = || Response::Refused("there is no other voter to transfer leadership to".to_owned());
            return self.defer_for(candidates()).unwrap_or_else(refusal);
        };
        self.node.transfer_to(best);
        Response::Done
    }

    /// A response that makes the client retry, if one of `nodes` has not had time to respond.
    fn defer_for(&self, nodes: impl IntoIterator<Item = NodeId>) -> Option<Response> {
        let unknown = nodes.into_iter().any(|id| self.liveness(id) == Liveness::Unknown);
        unknown.then(|| Response::Unknown("the leader is waiting for a member's first response".to_owned()))
    }

    pub(super) fn is_active(&self, node: NodeId) -> bool {
        self.liveness(node) == Liveness::Active
    }

    fn liveness(&self, node: NodeId) -> Liveness {
        if node == self.id { Liveness::Active } else { self.node.progress(node).map_or(Liveness::Down, |progress| progress.liveness) }
    }
}
