//! Reachability, latency and message loss between machines.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::Name;

/// A class of traffic that can fail independently of the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Plane {
    /// Traffic between agents and the store.
    Store,
    /// Traffic between agents.
    Peers,
    /// Traffic between PostgreSQL servers, and from an agent to another node's PostgreSQL.
    Postgres,
}

/// All planes.
pub const PLANES: [Plane; 3] = [Plane::Store, Plane::Peers, Plane::Postgres];

/// The loss, duplication and delay of one node's messages on one plane.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct LinkQuality {
    /// The fraction of messages that are lost.
    pub lost: f64,
    /// The fraction of messages that are delivered twice.
    pub doubled: f64,
    /// The maximum additional delay.
    pub delay: Duration,
}

/// The partitions and link qualities of the simulated network.
#[derive(Debug, Default)]
pub struct Network {
    /// The number of active faults that block each direction.
    closed: BTreeMap<(Plane, Name, Name), u32>,
    link_quality: BTreeMap<(Plane, Name), LinkQuality>,
    /// The time of the last change to a partition or a link quality.
    pub changed_at: Duration,
}

impl Network {
    /// Blocks one direction. Calls nest: each needs a matching [`Network::open`].
    pub fn close(&mut self, plane: Plane, from: Name, to: Name) {
        *self.closed.entry((plane, from, to)).or_default() += 1;
    }

    /// Undoes one [`Network::close`].
    pub fn open(&mut self, plane: Plane, from: Name, to: Name) {
        if let Some(count) = self.closed.get_mut(&(plane, from, to)) {
            *count = count.saturating_sub(1);
        }
    }

    /// Whether a message from `from` to `to` is currently deliverable.
    pub fn is_open(&self, plane: Plane, from: Name, to: Name) -> bool {
        self.closed.get(&(plane, from, to)).is_none_or(|count| *count == 0)
    }

    /// Whether both requests and responses are deliverable.
    pub fn is_open_both_ways(&self, plane: Plane, one: Name, other: Name) -> bool {
        self.is_open(plane, one, other) && self.is_open(plane, other, one)
    }

    /// Whether every request and every response arrives promptly.
    pub fn is_reliable(&self, plane: Plane, one: Name, other: Name) -> bool {
        self.is_open_both_ways(plane, one, other)
            && [one, other].iter().all(|node| self.link_quality(plane, node) == LinkQuality::default())
    }

    /// Sets the link quality of a node on one plane.
    pub fn set_link_quality(&mut self, plane: Plane, node: Name, link_quality: LinkQuality) {
        self.link_quality.insert((plane, node), link_quality);
    }

    /// Returns the link quality of a node on one plane.
    pub fn link_quality(&self, plane: Plane, node: Name) -> LinkQuality {
        self.link_quality.get(&(plane, node)).copied().unwrap_or_default()
    }
}
