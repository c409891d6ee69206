//! The nodes that `/sync` allows to win an election.

use dcs_core::model::{ClusterView, MemberName, SyncState};

use crate::settings::{GlobalConfig, SyncMode};

/// The synchronous state that an election uses.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Electorate {
    sync: SyncState,
    quorum: bool,
    /// A listed node to treat as unlisted.
    without: Option<MemberName>,
}

impl Electorate {
    /// Returns the electorate, or `None` if synchronous mode is off or `/sync` is empty.
    pub(crate) fn of(view: &ClusterView, cfg: &GlobalConfig) -> Option<Self> {
        let active = cfg.synchronous_mode != SyncMode::Off && !view.sync.is_empty();
        // A stored quorum applies in any mode: until a leader rewrites the key, not every listed node has every acknowledged commit.
        let quorum = cfg.synchronous_mode == SyncMode::Quorum || view.sync.record.quorum > 0;
        active.then(|| Self { sync: view.sync.clone(), quorum, without: None })
    }

    /// Treats `name` as neither the key's leader nor one of its standbys.
    pub(crate) fn without(self, name: &MemberName) -> Self {
        Self { without: Some(name.clone()), ..self }
    }

    /// Returns the electorate that applies once `name` is known to have every acknowledged commit, and needs no votes.
    pub(crate) fn with_only(mut self, name: &MemberName) -> Self {
        (self.sync.record.standbys, self.sync.record.quorum) = (vec![name.clone()], 0);
        self
    }

    /// Whether votes are counted.
    pub(crate) fn counts_votes(&self) -> bool {
        self.quorum
    }

    /// Whether `name` is the leader that wrote the key, or one of its standbys.
    pub(crate) fn includes(&self, name: &MemberName) -> bool {
        self.without.as_ref() != Some(name) && self.sync.lists_or_leads(name)
    }

    /// Returns the leader that wrote the key.
    pub(crate) fn leader(&self) -> Option<&MemberName> {
        self.sync.record.leader.as_ref()
    }

    /// Whether `name` is the leader that wrote the key.
    pub(crate) fn is_led_by(&self, name: &MemberName) -> bool {
        self.without.as_ref() != Some(name) && self.leader().is_some_and(|leader| leader.same_as_standby(name.as_str()))
    }

    /// Returns the number of votes that a winner needs from other nodes, or 0 if votes are not counted.
    pub(crate) fn quorum(&self) -> i64 {
        if self.quorum { i64::try_from(self.sync.record.quorum).unwrap_or(i64::MAX) } else { 0 }
    }
}
