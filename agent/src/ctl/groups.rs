//! The views of a cluster: one, or with Citus one per group.

use std::collections::BTreeMap;

use dcs_core::model::ClusterView;

/// The group of the coordinator, and the only one of a cluster without Citus.
pub const FIRST: u32 = 0;

/// The views of a cluster's groups, by number.
#[derive(Clone, Debug)]
pub struct Groups {
    /// Which part of the cluster this is.
    pub part: Part,
    /// The views.
    pub views: BTreeMap<u32, ClusterView>,
}

/// The selected part of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// A cluster without Citus.
    Whole,
    /// One group of a Citus cluster.
    Group(u32),
    /// All groups of a Citus cluster.
    AllGroups,
}

impl Groups {
    /// One group, or a cluster without Citus.
    pub fn one(group: Option<u32>, view: ClusterView) -> Self {
        Self { part: group.map_or(Part::Whole, Part::Group), views: BTreeMap::from([(group.unwrap_or(FIRST), view)]) }
    }

    /// The view of the coordinator, or the only one.
    pub fn first(&self) -> ClusterView {
        self.views.values().next().cloned().unwrap_or_default()
    }
}
