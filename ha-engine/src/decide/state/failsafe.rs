//! Failsafe state kept between cycles.

use std::collections::BTreeMap;
use std::time::Duration;

use dcs_core::model::{Lsn, MemberName};
use dcs_core::{LeaderLease, Moment};
use serde_json::{Map, Value};

use crate::types::exclusion::Term;
use crate::types::observation::PeerTarget;

/// Whether leaders use failsafe mode, as far as this agent has seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Usage {
    #[default]
    Off,
    /// Failsafe mode is on. Holds the longest `ttl` that a lock may have.
    On(Duration),
    /// Failsafe mode was turned off. The leader may have missed the change, unless it holds the lock after this time.
    TurnedOff(Moment),
}

/// The last failsafe promise that an earlier agent of this node has made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum EarlierPromise {
    /// The earlier agent may have made a promise just before this agent started.
    #[default]
    Unknown,
    Recorded(Option<Term>),
}

/// The state of failsafe mode.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FailsafeMemory {
    /// `/failsafe` as last loaded or written. It applies during a store outage.
    pub map: Option<Value>,
    /// The entries of `/failsafe` writes whose outcome is unknown.
    pub unsure: Map<String, Value>,
    /// The lease extension, while this node leads without the store.
    pub extension: Option<Extension>,
}

/// The result of a failsafe request that all members acknowledged.
#[derive(Clone, Debug, PartialEq)]
pub struct Extension {
    /// The lease. It starts before the first request was sent, so every promise outlasts it.
    pub lease: LeaderLease,
    /// The members' WAL positions.
    pub positions: BTreeMap<MemberName, Lsn>,
}

/// A failsafe request and its recipients.
#[derive(Clone, Debug, PartialEq)]
pub struct Appeal {
    /// All other members. If empty, the request succeeds.
    pub targets: Vec<PeerTarget>,
    /// The positions of this node's replication slots.
    pub slots: Option<BTreeMap<String, Lsn>>,
}

impl FailsafeMemory {
    /// Whether this node leads without the store at `now`.
    pub fn is_active(&self, ttl: Duration, now: Moment) -> bool {
        self.extension.as_ref().is_some_and(|extension| now < extension.lease.sent_at() + ttl)
    }

    /// Records a write of `map`. `done` is false if its outcome is unknown.
    #[must_use]
    pub fn after_write(mut self, map: Map<String, Value>, done: bool) -> Self {
        if done {
            (self.map, self.unsure) = (Some(Value::Object(map)), Map::new());
        } else {
            self.unsure.extend(map);
        }
        self
    }

    /// Returns the other members in the map, or `None` if the map is damaged or lacks `me`.
    fn others(&self, me: &MemberName) -> Option<BTreeMap<&str, &Value>> {
        let map = usable(self.map.as_ref()).filter(|map| map.contains_key(me.as_str()))?;
        // An entry of the current map overrides one whose write has an unknown outcome.
        let all = self.unsure.iter().chain(map).map(|(name, url)| (name.as_str(), url));
        Some(all.filter(|(name, _)| *name != me.as_str()).collect())
    }

    /// Whether `me` has any member to send a failsafe request to.
    pub fn names_others(&self, me: &MemberName) -> bool {
        self.others(me).is_some_and(|others| !others.is_empty())
    }

    pub(crate) fn targets(&self, me: &MemberName) -> Option<Vec<PeerTarget>> {
        let others = self.others(me)?;
        // A member without a URL cannot acknowledge.
        others.into_iter().map(|(name, url)| Some(PeerTarget { name: name.into(), api_url: url.as_str()?.to_owned() })).collect()
    }
}

/// Returns the stored `/failsafe` map, unless it is damaged.
pub(crate) fn usable(stored: Option<&Value>) -> Option<&Map<String, Value>> {
    stored.and_then(Value::as_object)
}
