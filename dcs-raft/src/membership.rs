//! Decides whether a node without a cluster founds one, joins one or waits.
//!
//! Nodes are counted by id, so a node that is configured under several addresses counts once. The node with the smallest
//! `self_addr` founds the cluster, once a majority responds and none of them has a cluster. A partner that does not respond
//! becomes a voter under a placeholder id, which it takes over when it starts.
//!
//! Two founders cannot produce two working clusters: each foundation needs a majority of all nodes, and a node holds one
//! foundation at a time. A node may discard its foundation until it has voted or stored an entry; see [`defect`].
//!
//! A node without files joins the cluster of a partner as a learner, and votes once it has caught up. A node that lost its files gets a
//! new id and replaces the member with its address. It never votes under the old id, whose votes it has forgotten.

use std::collections::BTreeSet;

use crate::command::{Foundation, Member};
use crate::identity::{ClusterId, NodeId};
use crate::message::Identity;
use crate::transport::Endpoint;

/// The result of querying one entry of `partner_addrs`.
#[derive(Clone, Debug)]
pub(crate) struct Probe {
    pub(crate) endpoint: Endpoint,
    pub(crate) response: Option<Partner>,
}

/// A node that responded to the query.
#[derive(Clone, Debug)]
pub(crate) struct Partner {
    pub(crate) identity: Identity,
    /// Whether the node reported a term above zero, which means that its cluster has reached a majority at least once.
    pub(crate) has_elected: bool,
}

/// The configured nodes, with one entry per node.
#[derive(Clone, Debug)]
pub(crate) struct Roster {
    id: NodeId,
    address: String,
    /// The other nodes that responded.
    partners: Vec<Partner>,
    /// The nodes that did not respond.
    missing: Vec<Endpoint>,
    /// The missing node that is expected to found the cluster, if any.
    missing_founder: Option<String>,
    /// A configuration mistake that makes two nodes indistinguishable.
    conflict: Option<String>,
}

/// The next action of a node without a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Found a cluster of these addresses. Only the nodes that responded have an id.
    Found(Vec<(String, Option<NodeId>)>),
    /// Send a join request to the node at this address.
    JoinThrough(String),
    /// Wait, for the given reason.
    Wait(String),
}

impl Roster {
    /// Groups the probes of node `id`, whose `self_addr` is `own`, by node.
    pub(crate) fn new(id: NodeId, own: Endpoint, probes: Vec<Probe>) -> Self {
        let address = own.to_string();
        let (mut partners, mut unreachable, mut reached) = (Vec::<Partner>::new(), Vec::new(), vec![own.clone()]);
        let (mut spellings_differ, mut conflict) = (false, None);
        for Probe { endpoint, response } in probes {
            let Some(partner) = response else {
                unreachable.push(endpoint);
                continue;
            };
            spellings_differ |= endpoint.to_string() != partner.identity.address;
            reached.push(endpoint);
            let known = partners.iter().map(|known| (known.identity.id, &known.identity.address));
            let new = (partner.identity.id, &partner.identity.address);
            let same = known.chain([(id, &address)]).find(|known| known.0 == new.0 || known.1 == new.1);
            match same {
                None => partners.push(partner),
                Some(known) if known == new => {}
                Some(known) => conflict = Some(describe_conflict(known, new)),
            }
        }
        // The most specific addresses come first, so that a name with several hosts behind it does not merge those hosts.
        unreachable.sort_by_key(|endpoint| (endpoint.sockets().is_empty(), endpoint.sockets().len(), endpoint.to_string()));
        let mut missing: Vec<Endpoint> = Vec::new();
        for (position, endpoint) in unreachable.iter().enumerate() {
            let is_counted = endpoint.is_loopback_alias_of(&own)
                || reached.iter().chain(&unreachable[..position]).any(|counted| endpoint.covers(counted))
                || partners.iter().any(|partner| partner.identity.address == endpoint.to_string());
            if !is_counted {
                missing.push(endpoint.clone());
            }
        }
        missing.sort_by_key(Endpoint::to_string);
        let missing_founder = if spellings_differ {
            // The `self_addr` of a missing node is unknown. Its IP address is the same under every spelling.
            let lowest = |endpoint: &Endpoint| endpoint.sockets().first().copied();
            let present = reached.iter().filter_map(lowest).min();
            missing.iter().find(|endpoint| lowest(endpoint).is_some_and(|socket| Some(socket) < present))
        } else {
            missing.first().filter(|first| reached.iter().all(|present| first.to_string() < present.to_string()))
        };
        Self { id, address, partners, missing_founder: missing_founder.map(Endpoint::to_string), missing, conflict }
    }

    /// The other nodes that responded.
    pub(crate) fn partners(&self) -> &[Partner] {
        &self.partners
    }

    /// The number of configured nodes, including this one.
    pub(crate) fn size(&self) -> usize {
        1 + self.partners.len() + self.missing.len()
    }

    /// Whether this node and the nodes that responded form a majority.
    pub(crate) fn has_majority(&self) -> bool {
        1 + self.partners.len() > self.missing.len()
    }

    /// A member of the cluster to join. All nodes make the same choice: a cluster that has held an election, else the one
    /// with the smallest id.
    fn preferred(&self) -> Option<&Partner> {
        let members = self.partners.iter().filter(|partner| partner.identity.cluster.is_some());
        members.min_by_key(|partner| (!partner.has_elected, partner.identity.cluster))
    }

    /// Decides the next step. With `wait_for_all`, the founder also waits for missing nodes that it does not need for a majority.
    pub(crate) fn next_step(&self, wait_for_all: bool) -> Step {
        if let Some(member) = self.preferred() {
            return Step::JoinThrough(member.identity.address.clone());
        }
        if let Some(conflict) = &self.conflict {
            return Step::Wait(format!("there is no cluster yet, and none is founded: {conflict}"));
        }
        let wait_for = |founder: &str, state: &str| {
            Step::Wait(format!("there is no cluster yet; {founder} has the lowest address and must found it, but {state}"))
        };
        if let Some(founder) = &self.missing_founder {
            return wait_for(founder, "does not answer");
        }
        let others = self.partners.iter().map(|partner| (partner.identity.address.clone(), Some(partner.identity.id)));
        let mut nodes: BTreeSet<_> = others.chain([(self.address.clone(), Some(self.id))]).collect();
        if let Some((founder, _)) = nodes.first().filter(|(first, _)| *first != self.address) {
            return wait_for(founder, "is waiting for a majority of its partners");
        }
        let missing: Vec<String> = self.missing.iter().map(Endpoint::to_string).collect();
        if !self.has_majority() || (wait_for_all && !missing.is_empty()) {
            return Step::Wait(format!(
                "there is no cluster yet; this node founds it once all nodes are reachable, or a majority for a few seconds: {} \
                 of {} are reachable, missing: {}",
                nodes.len(),
                nodes.len() + missing.len(),
                missing.join(", ")
            ));
        }
        nodes.extend(missing.into_iter().map(|address| (address, None)));
        Step::Found(nodes.into_iter().collect())
    }

    /// The configuration mistake that makes two nodes indistinguishable, if there is one.
    pub(crate) fn conflict(&self) -> Option<&str> {
        self.conflict.as_deref()
    }

    /// The reason, if any, why a node that has neither voted nor stored an entry should not keep or accept `foundation`.
    pub(crate) fn objection(&self, foundation: &Foundation) -> Option<String> {
        let cluster = Some(foundation.cluster);
        if self.partners.iter().any(|partner| partner.has_elected && partner.identity.cluster == cluster) {
            return None;
        }
        if let Some(defect) = defect(foundation) {
            return Some(defect);
        }
        if let Some(rival) = self.preferred().filter(|rival| rival.has_elected || rival.identity.cluster < cluster) {
            return Some(format!("{} belongs to another cluster", rival.identity.address));
        }
        // Updating a member's id or address needs a leader, and electing a leader may need that member.
        let mut nodes =
            self.partners.iter().map(|partner| (partner.identity.id, &partner.identity.address)).chain([(self.id, &self.address)]);
        let changed = nodes.find(|(id, address)| {
            foundation.members.iter().any(|member| !member.absent && (member.id == *id) != (member.address == **address))
        });
        changed.map(|(_, address)| format!("{address} has changed its `raft.self_addr` or lost its files since the cluster was founded"))
    }
}

fn describe_conflict(known: (NodeId, &String), new: (NodeId, &String)) -> String {
    if known.0 == new.0 {
        format!(
            "{} and {} have the same node id, so one `raft.data_dir` is a copy of the other; move it away on one of them",
            known.1, new.1
        )
    } else {
        format!("two nodes have the `raft.self_addr` {}; give each node the address at which the others reach it", new.1)
    }
}

/// The reason, if any, why a cluster with this foundation can never elect a leader. Earlier versions wrote such foundations when
/// `partner_addrs` and `self_addr` spelled a node's address differently.
pub(crate) fn defect(foundation: &Foundation) -> Option<String> {
    let (placeholders, all) = (foundation.members.iter().filter(|member| member.absent).count(), foundation.members.len());
    (placeholders * 2 >= all).then(|| format!("{placeholders} of its {all} voters are placeholders, so it can never elect a leader"))
}

/// Builds the foundation of a cluster of `nodes`. A node without an id gets a placeholder id.
pub(crate) fn foundation(cluster: ClusterId, nodes: Vec<(String, Option<NodeId>)>, mut placeholder: impl FnMut() -> NodeId) -> Foundation {
    let members =
        nodes.into_iter().map(|(address, id)| Member { absent: id.is_none(), id: id.unwrap_or_else(&mut placeholder), address }).collect();
    Foundation { cluster, members }
}

#[cfg(test)]
mod tests;
