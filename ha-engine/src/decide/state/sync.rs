//! Synchronous replication state kept between cycles.

use dcs_core::Moment;
use dcs_core::model::{Lsn, Timeline};

use super::sync_proof::Proof;
use crate::types::observation::Postmaster;

/// The synchronous replication state of a primary.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SyncMemory {
    /// The standbys that are proven to have every acknowledged commit.
    pub proof: Proof,
    /// The time at which this node was first observed as the primary.
    pub primary_since: Option<Moment>,
    /// Whether the agent controls `synchronous_standby_names`. Otherwise the configured value is in effect.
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
    /// The postmaster that the goal applies to. Another postmaster may run on other data.
    pub(crate) server: Postmaster,
    pub(crate) timeline: Timeline,
    pub(crate) position: Lsn,
}
