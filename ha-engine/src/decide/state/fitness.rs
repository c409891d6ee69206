//! Tracks whether the lock holder can serve.

use std::collections::BTreeMap;
use std::time::Duration;

use dcs_core::Moment;
use dcs_core::model::{Lsn, MemberName, SyncRecord};

use crate::health::{Health, Level};
use crate::types::observation::Postmaster;

/// The state from which a node determines whether it is fit to lead.
#[derive(Clone, Debug, Default)]
pub(crate) struct Fitness {
    /// The health verdict for the server that this cycle has observed.
    pub(crate) health: Health,
    pub(crate) peers: PeerHealth,
    /// The time at which a failed server last became healthy without a restart.
    pub(crate) recovered_at: Option<Moment>,
    /// The number of consecutive promotions during which PostgreSQL crashed.
    pub(crate) crashed_promotions: u32,
    /// The time since which this node has held the lock without serving, and the time of its last progress.
    pub(crate) not_serving: Option<(Moment, Moment)>,
    pub(crate) position: Option<Lsn>,
    pub(crate) promotion: Option<Promotion>,
    /// The time since which a handover has been due.
    pub(crate) due_since: Option<Moment>,
    pub(crate) handovers: Vec<Moment>,
    /// The time at which this node last requested a switchover because new sessions fail on its server.
    pub(crate) switchover_requested_at: Option<Moment>,
}

impl Fitness {
    /// Stores a health verdict, unless it applies to a postmaster other than the observed one.
    pub(crate) fn observe(&mut self, health: Health, observed: Postmaster, now: Moment) {
        let is_probed = matches!(observed, Postmaster::Running { pid, .. } if health.server.is_some_and(|(probed, _)| probed == pid));
        if is_probed && self.health.is_failed() && !health.is_failed() && self.health.server == health.server {
            self.recovered_at = Some(now);
        }
        self.health = if is_probed || health.crash_loop { health } else { Health::default() };
    }
}

/// The other members' health, which a leader polls while its own server is unhealthy.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerHealth {
    /// The results of the last poll. `None` if the embedding program cannot poll for health.
    verdicts: Option<BTreeMap<MemberName, Level>>,
    /// The members that were unhealthy within the last `hang_timeout`, each with the time of that observation.
    unhealthy_at: BTreeMap<MemberName, Moment>,
}

impl PeerHealth {
    pub(crate) fn observe(&mut self, verdicts: Option<BTreeMap<MemberName, Level>>, hang_timeout: Duration, now: Moment) {
        self.unhealthy_at.retain(|_, at| now < *at + hang_timeout);
        let unhealthy = verdicts.iter().flatten().filter(|(_, level)| **level != Level::Healthy);
        self.unhealthy_at.extend(unhealthy.map(|(name, _)| (name.clone(), now)));
        self.verdicts = verdicts;
    }

    /// Whether `name` is healthy. A member that has only just recovered is not: on shared storage, the leader is about to recover too.
    pub(crate) fn is_healthy(&self, name: &MemberName) -> bool {
        self.verdicts.as_ref().is_none_or(|verdicts| verdicts.contains_key(name)) && !self.unhealthy_at.contains_key(name)
    }
}

/// This node's attempts to be promoted under one lock.
#[derive(Clone, Debug)]
pub(crate) struct Promotion {
    pub(crate) since: Moment,
    pub(crate) attempts: u32,
    /// Whether the last attempt ended because the server did not load its `synchronous_standby_names`.
    pub(crate) names_pending: bool,
    pub(crate) postmaster: Postmaster,
    /// `/sync` before the first attempt, if it can be trusted.
    pub(crate) elected_by: Option<SyncRecord>,
}
