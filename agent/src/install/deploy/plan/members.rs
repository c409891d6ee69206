//! Plans the steps with which members join and leave.

use anyhow::{Result, bail, ensure};
use ha_engine::settings::values;

use super::{Planner, Presence, number};
use crate::install::cluster::{Cluster, Kind, Member};
use crate::install::deploy::live::{Live, Purpose};
use crate::install::deploy::step::Step;

const COUNT: &str = "synchronous_node_count";

/// The values of `synchronous_node_count` during a change.
#[derive(Clone, Copy)]
struct Counts {
    present: usize,
    /// The count while both the new and the leaving members are running.
    highest: usize,
    last: usize,
}

impl Planner<'_> {
    pub(super) fn change_members(&mut self, live: &mut Live) -> Result<()> {
        let cluster = self.cluster;
        let is_expected = |member: &Member| self.pending.is_creation || self.pending.joining.contains(&member.name);
        let has_not_joined = |member: &&Member| is_expected(member) && live.reason_not_joined(cluster, member).is_some();
        let started = Vec::from_iter(self.members(|host| !host.is_new && host.is_running).filter(has_not_joined));
        let (successors, joiners): (Vec<_>, Vec<_>) = self.new_members().partition(|member| cluster.predecessor_of(member).is_some());
        let changes_voters_or_nodes = self.new_members().chain(&self.pending.leaving).any(|member| member.kind != Kind::Router);
        ensure!(
            !changes_voters_or_nodes || live.primary().is_some() || (self.pending.is_creation && live.leader.is_some()),
            "the cluster has no running primary, so its members cannot change\n\nhint: `quoratectl check` shows why"
        );

        let counts = self.synchronous_counts(live);
        // Each additional standby raises the number of responses that an election needs, so the count is raised before it joins.
        if let Some(counts) = counts.filter(|counts| !joiners.is_empty() && counts.present < counts.highest) {
            self.add(Step::Configure(COUNT.to_owned(), counts.highest.into()));
        }
        for member in started {
            self.add(Step::Await(member.clone()));
            live.assume_joined(cluster, member);
        }
        for member in &joiners {
            self.join(member, live)?;
        }
        // A member that is down leaves first, because that is always safe and may allow another member to stop.
        let mut leaving = Vec::from_iter(&self.observed.leaving);
        let precedes = |old: &Member, new: &Member| old.name == new.name || old.shares_ports_with(new);
        leaving.sort_by_key(|(old, _)| (live.responds(cluster, old), !successors.iter().any(|new| precedes(old, new))));
        for (position, (old, presence)) in leaving.iter().enumerate() {
            self.leave(old, presence, live)?;
            let is_unblocked =
                |new: &&&Member| precedes(old, new) && !leaving[position + 1..].iter().any(|(other, _)| precedes(other, new));
            for new in successors.iter().filter(is_unblocked) {
                self.join(new, live)?;
            }
        }
        if let Some(counts) = counts {
            let reached = if joiners.is_empty() { counts.present } else { counts.present.max(counts.highest) };
            self.plan.steps.extend((reached != counts.last).then(|| Step::Configure(COUNT.to_owned(), counts.last.into())));
        }
        Ok(())
    }

    fn join(&mut self, member: &Member, live: &mut Live) -> Result<()> {
        let Member { kind, name, .. } = member;
        if let Some(other) =
            live.nodes.get(name).filter(|node| *kind == Kind::Node && node.address != member.address(self.cluster.ports.rest))
        {
            bail!("a node named {name} still runs at {}\n\nhint: stop its service, and disable it", other.address);
        }
        if *kind == Kind::Node && self.pending.joining.contains(name) && self.cluster.of_kind(Kind::Router).next().is_none() {
            let address = member.address(self.cluster.ports.postgresql);
            self.plan.remarks.push(format!("{name} may become the primary: add {address} to your connection strings or load balancer."));
        }
        self.add(Step::Install(member.clone()));
        if *kind != Kind::Router {
            self.add(Step::Await(member.clone()));
        }
        live.assume_joined(self.cluster, member);
        Ok(())
    }

    fn leave(&mut self, member: &Member, presence: &Presence, live: &mut Live) -> Result<()> {
        let (cluster, Member { name, host, .. }) = (self.cluster, member);
        let has_successor_here = cluster.members.iter().any(|new| new.shares_ports_with(member));
        if *presence != Presence::Active && !has_successor_here && live.responds(cluster, member) {
            let cause = if let Presence::Unknown(reason) = presence { reason } else { "systemd does not run it" };
            bail!("{name} still runs on {host}, and cannot be stopped: {cause}\n\nhint: stop it by hand, or power that host off");
        }
        if let Presence::Unknown(_) = presence {
            self.plan
                .remarks
                .push(format!("{name} cannot be reached on {host}, and counts as gone. If its service can still start there, disable it."));
        }
        let is_active = *presence == Presence::Active;
        if is_active {
            self.release(member, Purpose::Leave, live)?;
        }
        if live.leaves_raft_first(cluster, member) {
            self.remove_voter(member, live);
        }
        if is_active {
            self.add(Step::Stop(member.clone()));
            live.assume_stopped(cluster, member);
        }
        if live.must_leave_raft(cluster, member) {
            self.remove_voter(member, live);
        }
        Ok(())
    }

    fn remove_voter(&mut self, member: &Member, live: &mut Live) {
        self.add(Step::RemoveVoter(member.clone()));
        live.peers.remove(&self.cluster.raft_address(member));
    }

    /// Returns the counts with which the data survives as many host failures as Raft does. Returns `None` if the count needs no
    /// change, or if the user has chosen a different one.
    fn synchronous_counts(&mut self, live: &Live) -> Option<Counts> {
        if !self.pending.changes_members() || values::text(&live.config["synchronous_mode"]) != "quorum" || self.cluster.store.is_some() {
            return None;
        }
        let count = |is_kept: &dyn Fn(&Member) -> bool| {
            let members = self.cluster.members.iter().filter(|member| is_kept(member)).chain(&self.pending.leaving).cloned().collect();
            Cluster { members, ..self.cluster.clone() }.synchronous_count()
        };
        let first = count(&|member| !self.pending.joining.contains(&member.name));
        let highest = first.max(count(&|member| self.cluster.predecessor_of(member).is_none()));
        let (present, last) = (number(&live.config[COUNT]).unwrap_or(1), self.cluster.synchronous_count());
        if first == highest && first == last {
            return None;
        }
        if !self.cluster.has_quorum_mode || !(first.min(last)..=highest).contains(&present) {
            self.plan
                .remarks
                .push(format!("`{COUNT}` stays at {present}. With {last}, the data survives the loss of as many hosts as Raft."));
            return None;
        }
        Some(Counts { present, highest, last })
    }
}
