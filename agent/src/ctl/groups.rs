//! The views of a cluster: one, or with Citus one per group.

use std::collections::BTreeMap;

use dcs_core::model::ClusterView;

/// The number of the Citus coordinator's group, also used for a cluster without Citus.
pub(super) const FIRST: u32 = 0;

/// The views of a cluster's groups, by number.
#[derive(Clone, Debug)]
pub(super) struct Groups {
    /// The part of the cluster that `views` covers.
    pub part: Part,
    /// The view of each group, by group number.
    pub views: BTreeMap<u32, ClusterView>,
}

/// The selected part of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    /// A cluster without Citus.
    Whole,
    /// One group of a Citus cluster.
    Group(u32),
    /// All groups of a Citus cluster.
    AllGroups,
}

impl Groups {
    /// Wraps the view of one Citus group, or of a cluster without Citus.
    pub(super) fn one(group: Option<u32>, view: ClusterView) -> Self {
        Self { part: group.map_or(Part::Whole, Part::Group), views: BTreeMap::from([(group.unwrap_or(FIRST), view)]) }
    }

    /// Returns the coordinator's view, or the only view.
    pub(super) fn first(&self) -> ClusterView {
        self.views.values().next().cloned().unwrap_or_default()
    }
}
