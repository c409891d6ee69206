//! Tracks whether the lock holder can serve.

use dcs_core::Moment;
use dcs_core::model::{Lsn, SyncRecord};

use crate::health::Health;
use crate::types::observation::Postmaster;

/// What a node remembers about its fitness to lead.
#[derive(Clone, Debug, Default)]
pub(crate) struct Fitness {
    /// The verdict on the server that this cycle has observed.
    pub(crate) health: Health,
    /// When a failed server last became healthy without a restart.
    pub(crate) recovered_at: Option<Moment>,
    /// Tells the driver that the demotion of this decision must expect a hung server.
    pub(crate) kill: bool,
    /// Since when this node has held the lock without serving, and when it last made progress.
    pub(crate) unserved: Option<(Moment, Moment)>,
    pub(crate) position: Option<Lsn>,
    pub(crate) promotion: Option<Promotion>,
    /// Since when a hand-over has been due.
    pub(crate) due_since: Option<Moment>,
    pub(crate) handovers: Vec<Moment>,
}

impl Fitness {
    pub(crate) fn has_handed_over(&self, at: Moment) -> bool {
        self.handovers.contains(&at)
    }
}

/// This node's attempts to be promoted under one lock.
#[derive(Clone, Debug)]
pub(crate) struct Promotion {
    pub(crate) since: Moment,
    pub(crate) attempts: u32,
    /// Whether the last attempt ended because the server did not take its `synchronous_standby_names`.
    pub(crate) names_pending: bool,
    pub(crate) postmaster: Postmaster,
    /// `/sync` before the first attempt, if it can be trusted.
    pub(crate) elected_by: Option<SyncRecord>,
}
