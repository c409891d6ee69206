//! Tracks which peers respond to the leader.
//!
//! The `raft` crate's `recent_active` is unsuitable: every quorum check clears it, so all peers appear down until their next response.

use std::collections::BTreeMap;

/// The leader's view of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Liveness {
    /// The peer responded within the last election timeout.
    Active,
    /// The peer has not responded, but the term or its membership began less than an election timeout ago.
    Unknown,
    /// The peer has not responded for an election timeout.
    Down,
}

/// Whether one peer has responded, and how long ago.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Contact {
    responded: bool,
    pub(super) silent_ticks: usize,
}

impl Contact {
    pub(super) fn liveness(self, election_ticks: usize) -> Liveness {
        match self.responded {
            _ if self.silent_ticks >= election_ticks => Liveness::Down,
            true => Liveness::Active,
            false => Liveness::Unknown,
        }
    }
}

/// The records by term and peer, so that a response counts only in its own term.
#[derive(Debug, Default)]
pub(super) struct Contacts(BTreeMap<(u64, u64), Contact>);

impl Contacts {
    pub(super) fn get(&self, term: u64, peer: u64) -> Contact {
        self.0.get(&(term, peer)).copied().unwrap_or_default()
    }

    pub(super) fn record_response(&mut self, term: u64, peer: u64) {
        self.0.insert((term, peer), Contact { responded: true, silent_ticks: 0 });
    }

    /// Ages the records of `peers` in `term`, and drops all others.
    pub(super) fn tick(&mut self, term: u64, peers: impl Iterator<Item = u64>) {
        let aged = |contact: Contact| Contact { silent_ticks: contact.silent_ticks.saturating_add(1), ..contact };
        self.0 = peers.map(|peer| ((term, peer), aged(self.get(term, peer)))).collect();
    }
}
