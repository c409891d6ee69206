//! Synchronous replication state that outlasts a cycle.

use dcs_core::Moment;
use dcs_core::model::{Lsn, Timeline};

use super::sync_proof::Proof;
use crate::types::observation::Postmaster;

/// What a primary remembers about synchronous replication.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SyncMemory {
    /// Which standbys hold every acknowledged commit.
    pub proof: Proof,
    /// When this node was first seen to be the primary.
    pub primary_since: Option<Moment>,
    /// Whether the agent has decided about `synchronous_standby_names`; otherwise the configured value is in force.
    pub decides_names: bool,
    /// Whether every `/sync` write from this node has a known outcome. If not, one may still arrive, and reads are unreliable until
    /// this node writes again.
    pub confirmed: bool,
    /// Whether an operator named this node as the candidate, which overrides `/sync`.
    pub appointed: bool,
}

/// The position that re-cloned data must reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Goal {
    /// The postmaster that the goal applies to. Another one may have other data.
    pub(crate) server: Postmaster,
    pub(crate) timeline: Timeline,
    pub(crate) position: Lsn,
}
