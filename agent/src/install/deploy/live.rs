//! The observed state of the running cluster, and the rules for when a member can be stopped safely. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use ha_engine::settings::values;
use serde_json::Value;

use crate::install::cluster::{Cluster, Kind, Member};

#[derive(Clone, Debug, Default)]
pub(super) struct Live {
    /// The holder of the leader lock.
    pub(super) leader: Option<String>,
    /// The nodes whose agents respond.
    pub(super) nodes: BTreeMap<String, Node>,
    /// The Raft members, by address. Empty with an external store.
    pub(super) peers: BTreeMap<String, Peer>,
    /// The dynamic configuration.
    pub(super) config: Value,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Node {
    /// The address of the node's REST API.
    pub(super) address: String,
    pub(super) state: String,
    pub(super) is_streaming: bool,
    /// Whether a clone, a bootstrap or a start is in progress.
    pub(super) is_working: bool,
    /// The replayed WAL position.
    pub(super) position: u64,
    pub(super) is_nofailover: bool,
    pub(super) is_nostream: bool,
    /// The parameters that need a restart.
    pub(super) pending: BTreeSet<String>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Peer {
    pub(super) is_voter: bool,
    pub(super) responds: bool,
}

/// The reason for stopping a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Restart,
    Leave,
}

impl Node {
    fn is_running(&self) -> bool {
        self.state == "running"
    }
}

impl Live {
    pub(super) fn is_set(&self, switch: &str) -> bool {
        values::switch(&self.config[switch])
    }

    /// Returns the leader, if its PostgreSQL server is running.
    pub(super) fn primary(&self) -> Option<&str> {
        self.leader.as_deref().filter(|leader| self.nodes.get(*leader).is_some_and(Node::is_running))
    }

    /// Returns the observed node of `member`. A replacement has its predecessor's name, so only the address distinguishes the two.
    pub(super) fn node(&self, cluster: &Cluster, member: &Member) -> Option<&Node> {
        let node = self.nodes.get(&member.name).filter(|_| member.kind == Kind::Node)?;
        let is_at_address = |member: &Member| node.address == member.address(cluster.ports.rest);
        let mut same_name_members = cluster.members.iter().chain(&cluster.pending.leaving).filter(|other| other.name == member.name);
        // A custom setting may give the node an address that is not in the description.
        (is_at_address(member) || !same_name_members.any(is_at_address)).then_some(node)
    }

    pub(super) fn peer(&self, cluster: &Cluster, member: &Member) -> Option<Peer> {
        self.peers.get(&cluster.raft_address(member)).copied().filter(|_| cluster.is_voter(member))
    }

    pub(super) fn responds(&self, cluster: &Cluster, member: &Member) -> bool {
        self.node(cluster, member).is_some() || self.peer(cluster, member).is_some_and(|peer| peer.responds)
    }

    pub(super) fn voters(&self) -> usize {
        self.peers.values().filter(|peer| peer.is_voter).count()
    }

    /// Returns the reason why `member` has not fully joined yet, or `None` if it has.
    pub(super) fn reason_not_joined(&self, cluster: &Cluster, member: &Member) -> Option<String> {
        let name = &member.name;
        if cluster.is_voter(member) && !self.peer(cluster, member).is_some_and(|peer| peer.is_voter && peer.responds) {
            return Some(format!("{name} does not vote in Raft yet"));
        }
        if member.kind != Kind::Node {
            return None;
        }
        let Some(node) = self.node(cluster, member) else { return Some(format!("the agent of {name} does not respond")) };
        if !node.is_running() {
            return Some(format!("{name} is in the state `{}`", node.state));
        }
        // A delayed standby starts streaming only after it has replayed the WAL that it has.
        let needs_no_stream = node.is_nostream || node.is_nofailover || self.leader.as_ref() == Some(name);
        (!node.is_streaming && !needs_no_stream).then(|| format!("{name} does not stream yet"))
    }

    pub(super) fn is_led_by(&self, cluster: &Cluster, member: &Member) -> bool {
        self.primary() == Some(&member.name) && self.node(cluster, member).is_some()
    }

    /// Returns the standbys that can take over from `member`, best first. New nodes rank lower, because applications may not know them.
    pub(super) fn successors(&self, cluster: &Cluster, member: &Member) -> Vec<&str> {
        let eligible = self.nodes.iter().filter(|(name, node)| **name != member.name && node.is_streaming && !node.is_nofailover);
        let mut names = Vec::from_iter(eligible.map(|(name, _)| name.as_str()));
        let is_staying = |name: &str| cluster.member(name).is_some_and(|member| self.node(cluster, member).is_some());
        names.sort_by_key(|name| (!is_staying(name), cluster.pending.joining.contains(*name)));
        names
    }

    /// Returns the reason why stopping `member` would lose data, block writes or break Raft's majority, if any. Assumes that a primary
    /// switches over before it stops.
    pub(super) fn obstacle(&self, cluster: &Cluster, member: &Member, purpose: Purpose) -> Option<String> {
        self.obstacle_in_data(cluster, member, purpose).or_else(|| self.obstacle_in_raft(cluster, member, purpose))
    }

    fn obstacle_in_data(&self, cluster: &Cluster, member: &Member, purpose: Purpose) -> Option<String> {
        let name = &member.name;
        let is_only_node = purpose == Purpose::Restart && cluster.of_kind(Kind::Node).count() == 1;
        if member.kind != Kind::Node || is_only_node {
            return None;
        }
        let Some(primary) = self.primary() else { return Some("the cluster has no running primary".to_owned()) };
        if self.is_led_by(cluster, member) && self.successors(cluster, member).is_empty() {
            return Some(format!("{name} is the primary, and no standby can take over"));
        }
        let is_in_use = primary == name || self.nodes.get(name).is_some_and(|node| node.is_streaming);
        let copies = self.nodes.iter().filter(|(other, node)| *other != name && (*other == primary || node.is_streaming)).count();
        let stops_commits = self.is_set("synchronous_mode_strict") && is_in_use && copies < 2;
        stops_commits.then(|| format!("without {name}, commits would have no standby, and `synchronous_mode_strict` is on"))
    }

    fn obstacle_in_raft(&self, cluster: &Cluster, member: &Member, purpose: Purpose) -> Option<String> {
        if !cluster.is_voter(member) {
            return None;
        }
        let (address, described) = (cluster.raft_address(member), cluster.all_partners());
        // A member that has moved may still vote under its old address, which is no longer in the description.
        let may_be_member = |peer: &String| *peer == address || (!self.peers.contains_key(&address) && !described.contains(peer));
        let responding = Vec::from_iter(self.peers.iter().filter(|(_, peer)| peer.is_voter && peer.responds).map(|(address, _)| address));
        if !responding.iter().any(|peer| may_be_member(peer)) {
            return None;
        }
        let (voters, others) = (self.voters(), responding.len() - 1);
        let needed = match purpose {
            Purpose::Restart if voters <= 2 => voters - 1,
            Purpose::Leave if self.leaves_raft_first(cluster, member) => 1,
            _ => voters / 2 + 1,
        };
        (others < needed).then(|| format!("without {}, only {others} of Raft's {voters} voters would run", member.name))
    }

    /// Whether `member` must be removed from Raft before it stops. With two voters, the other one alone is no majority.
    pub(super) fn leaves_raft_first(&self, cluster: &Cluster, member: &Member) -> bool {
        self.voters() == 2 && self.must_leave_raft(cluster, member)
    }

    /// Whether `member` must be removed from Raft explicitly. A new voter at the same address replaces the former one automatically.
    pub(super) fn must_leave_raft(&self, cluster: &Cluster, member: &Member) -> bool {
        let address = cluster.raft_address(member);
        self.peer(cluster, member).is_some() && cluster.voters().all(|voter| cluster.raft_address(voter) != address)
    }

    /// Updates the state to what is expected once `member` has joined.
    pub(super) fn assume_joined(&mut self, cluster: &Cluster, member: &Member) {
        if cluster.is_voter(member) {
            self.peers.insert(cluster.raft_address(member), Peer { is_voter: true, responds: true });
        }
        if member.kind == Kind::Node {
            let node = self.nodes.entry(member.name.clone()).or_default();
            (node.address, node.state) = (member.address(cluster.ports.rest), "running".to_owned());
            node.is_streaming = self.leader.as_ref() != Some(&member.name);
        }
    }

    /// Updates the state to what is expected once `member` has switched over and stopped.
    pub(super) fn assume_stopped(&mut self, cluster: &Cluster, member: &Member) {
        if self.is_led_by(cluster, member) {
            self.leader = self.successors(cluster, member).first().map(|name| (*name).to_owned());
            if let Some(node) = self.leader.as_ref().and_then(|leader| self.nodes.get_mut(leader)) {
                node.is_streaming = false;
            }
        }
        if self.node(cluster, member).is_some() {
            self.nodes.remove(&member.name);
        }
        if let Some(peer) = self.peers.get_mut(&cluster.raft_address(member)).filter(|_| cluster.is_voter(member)) {
            peer.responds = false;
        }
    }
}
