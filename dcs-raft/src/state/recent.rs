//! Deduplicates proposals.
//!
//! A client retries a proposal that got no response, and both copies may arrive. The first is applied; later ones get its result.
//!
//! The record is bounded. A proposal that may have been applied is never applied again, though its result may be lost. The exception is a
//! client that was evicted after being idle for longer than any frame stays in transit.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::command::{Done, Reply};
use crate::identity::ProposalId;

/// A client is evicted after this long without a proposal, on the log clock.
pub(super) const CLIENT_IDLE_TIMEOUT_MS: u64 = 10 * 60 * 1000;
/// The maximum number of tracked clients. Beyond it, the least recently active client is evicted.
pub(super) const MAX_CLIENTS: usize = 4096;
/// The approximate size limit of the cached replies. Beyond it, the oldest are evicted. The cache is part of every snapshot, and a
/// reply can be as large as the values that it contains.
pub(super) const MAX_REPLY_BYTES: usize = 4 << 20;

/// The recently applied proposals and their cached replies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Recent {
    clients: BTreeMap<u64, Client>,
    /// The cached replies, by entry index.
    answers: BTreeMap<u64, Reply>,
    /// The approximate size of `answers`. It is recomputed instead of being stored in a snapshot.
    #[serde(skip)]
    bytes: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Client {
    /// The index and the time of the client's last proposal.
    heard_at: u64,
    heard_ms: u64,
    /// The client's highest proposal number.
    highest: u64,
    /// The entry index of each applied proposal, by proposal number.
    applied: BTreeMap<u64, u64>,
}

impl Client {
    /// Whether `number` has left the deduplication window. Its proposal was either applied and evicted, or abandoned.
    fn is_past(&self, number: u64) -> bool {
        number <= self.highest.saturating_sub(ProposalId::WINDOW as u64)
    }
}

impl Recent {
    /// Records that the entry at `index` carries `proposal`. Returns true unless the proposal is a duplicate or was abandoned.
    pub(super) fn is_new(&mut self, proposal: ProposalId, index: u64, now_ms: u64) -> bool {
        if !self.clients.contains_key(&proposal.client) && self.clients.len() >= MAX_CLIENTS {
            self.evict_least_recent();
        }
        let client = self.clients.entry(proposal.client).or_insert_with(|| Client {
            heard_at: index,
            heard_ms: now_ms,
            highest: proposal.number,
            applied: BTreeMap::new(),
        });
        (client.heard_at, client.heard_ms) = (index, now_ms);
        client.highest = client.highest.max(proposal.number);
        let new = !client.is_past(proposal.number) && !client.applied.contains_key(&proposal.number);
        if new {
            client.applied.insert(proposal.number, index);
            let past = client.highest.saturating_sub(ProposalId::WINDOW as u64);
            let kept = client.applied.split_off(&past.saturating_add(1));
            for index in std::mem::replace(&mut client.applied, kept).into_values() {
                self.evict_reply(index);
            }
        }
        new
    }

    /// Caches the reply to the proposal that `is_new` has just accepted.
    pub(super) fn remember(&mut self, reply: &Reply) {
        self.bytes += size(reply);
        self.answers.insert(reply.index, reply.clone());
        while self.bytes > MAX_REPLY_BYTES
            && let Some((&oldest, _)) = self.answers.first_key_value()
        {
            self.evict_reply(oldest);
        }
    }

    pub(super) fn recall(&self, proposal: ProposalId) -> Option<&Reply> {
        let index = self.clients.get(&proposal.client)?.applied.get(&proposal.number)?;
        self.answers.get(index)
    }

    /// Evicts the clients that have been idle for `CLIENT_IDLE_TIMEOUT_MS`.
    pub(super) fn evict_idle(&mut self, now_ms: u64) {
        let is_idle = |client: &Client| client.heard_ms.saturating_add(CLIENT_IDLE_TIMEOUT_MS) <= now_ms;
        let gone: Vec<u64> = self.clients.iter().filter(|(_, client)| is_idle(client)).map(|(id, _)| *id).collect();
        for client in gone {
            self.evict(client);
        }
    }

    fn evict_least_recent(&mut self) {
        let longest = self.clients.iter().min_by_key(|(_, client)| client.heard_at).map(|(id, _)| *id);
        if let Some(client) = longest {
            self.evict(client);
        }
    }

    fn evict(&mut self, client: u64) {
        let Some(client) = self.clients.remove(&client) else { return };
        for index in client.applied.into_values() {
            self.evict_reply(index);
        }
    }

    fn evict_reply(&mut self, index: u64) {
        if let Some(reply) = self.answers.remove(&index) {
            self.bytes = self.bytes.saturating_sub(size(&reply));
        }
    }

    /// Recomputes `bytes`, which a snapshot does not store.
    pub(super) fn count(&mut self) {
        self.bytes = self.answers.values().map(size).sum();
    }
}

/// The approximate size of a reply, in bytes.
fn size(reply: &Reply) -> usize {
    let of = |done: &Done| match done {
        Done::Found(Some(found)) => 32 + found.key.len() + found.value.len(),
        Done::Found(None) | Done::Written | Done::Deleted(_) | Done::Handle(_) | Done::HandleGone => 16,
    };
    32 + reply.done.iter().map(of).sum::<usize>()
}
