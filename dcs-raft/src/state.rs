//! The replicated state machine: keys, handles, members and applied proposals.
//!
//! ```text
//!   entries of the log, in order                     the same on every node
//!   ─────────────────────────────────────── apply ──► keys, handles, log clock, members
//!                                            │
//!                                            └──────► the reply and the changed keys
//! ```
//!
//! It is deterministic: time comes from the entries, and there is no randomness, I/O or hash map order. The same entries produce the same
//! bytes on every node and in every version that reads them.
//!
//! Bound keys expire with their handle. Handles are timed by the *log clock*, the latest time of any entry so far. A handle expires when an
//! entry at or after its expiry time is applied, before that entry's own operations.

mod recent;
mod snapshot;

#[cfg(test)]
#[path = "../tests/unit/state_properties.rs"]
mod properties;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use serde::{Deserialize, Serialize};

use self::recent::Recent;
pub use self::snapshot::DecodeError;
use crate::command::{Command, Condition, Done, Foundation, Member, MembershipChange, Operation, Record, Reply, StoredKey, Transaction};
use crate::identity::{ClusterId, NodeId, ProposalId};
use crate::message::{ChangedHow, ChangedKey};

/// The replicated state as of one entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    cluster: ClusterId,
    /// The index of the last applied entry.
    applied: u64,
    /// The log clock, in milliseconds.
    clock_ms: u64,
    keys: BTreeMap<String, Stored>,
    handles: BTreeMap<u64, Life>,
    members: BTreeMap<NodeId, Member>,
    /// The ids of removed or replaced nodes, oldest first. A node cannot rejoin under such an id.
    removed: VecDeque<NodeId>,
    recent: Recent,
}

/// The maximum number of removed node ids that the state retains.
const MAX_REMOVED: usize = 1024;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Stored {
    value: Vec<u8>,
    /// The index of the entry that last wrote the key.
    revision: u64,
    /// The handle that the key is bound to. It always exists in `State::handles`.
    handle: Option<u64>,
}

/// A handle's ttl and expiry time on the log clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Life {
    ttl_ms: u64,
    expires_at_ms: u64,
}

/// The effects of applying one entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// The command's result. `None` for a tick, and for a duplicate proposal whose first result was evicted: it was not applied again, and
    /// its outcome is unknown.
    pub reply: Option<Reply>,
    /// The changed keys, in order. The keys of expired handles come first.
    pub changes: Vec<ChangedKey>,
}

impl State {
    /// The state of a cluster whose log is empty.
    pub fn founded(foundation: &Foundation) -> Self {
        Self {
            cluster: foundation.cluster,
            applied: 0,
            clock_ms: 0,
            keys: BTreeMap::new(),
            handles: BTreeMap::new(),
            members: foundation.members.iter().map(|member| (member.id, member.clone())).collect(),
            removed: VecDeque::new(),
            recent: Recent::default(),
        }
    }

    /// This state as the start of another cluster, as of entry `index`. Keys, handles and results are kept; the members are the
    /// foundation's. Every handle restarts with its full ttl, because its holder may rely on an acknowledged refresh that this state lacks.
    pub fn founded_anew(self, foundation: &Foundation, index: u64) -> Self {
        let clock_ms = self.clock_ms;
        let handles = self.handles.into_iter().map(|(handle, life)| (handle, Life::new(life.ttl_ms, clock_ms))).collect();
        Self { handles, applied: index, ..Self { keys: self.keys, recent: self.recent, clock_ms, ..Self::founded(foundation) } }
    }

    /// Applies the entry at `index`: first expires the handles that are due at the entry's time, then runs its command.
    ///
    /// An entry that was already applied has no effect.
    pub fn apply(&mut self, index: u64, record: &Record) -> Applied {
        if index <= self.applied {
            return Applied::default();
        }
        self.applied = index;
        self.clock_ms = self.clock_ms.max(record.time_ms);
        let mut changes = Vec::new();
        self.expire(&mut changes);
        self.recent.evict_idle(self.clock_ms);
        if let Some(proposal) = record.proposal
            && !self.recent.is_new(proposal, index, self.clock_ms)
        {
            return Applied { reply: self.recall(proposal), changes };
        }
        let reply = match &record.command {
            Command::Tick => None,
            Command::Transaction(transaction) => Some(self.transact(transaction, &mut changes)),
            Command::Membership(change) => {
                self.change_members(change);
                Some(Reply { index, held: true, done: Vec::new() })
            }
        };
        if let Some(reply) = reply.as_ref().filter(|_| record.proposal.is_some()) {
            self.recent.remember(reply);
        }
        Applied { reply, changes }
    }

    /// Advances past an entry without a record. Keys, members and the log clock stay unchanged.
    pub fn skip(&mut self, index: u64) {
        self.applied = self.applied.max(index);
    }

    /// The cached reply to a proposal that was already applied, unless the reply has been evicted.
    pub fn recall(&self, proposal: ProposalId) -> Option<Reply> {
        self.recent.recall(proposal).cloned()
    }

    /// The index of the last applied entry.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// The log clock, in milliseconds.
    pub fn clock_ms(&self) -> u64 {
        self.clock_ms
    }

    /// The id of the cluster that this state belongs to.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The current members, by node id.
    pub fn members(&self) -> &BTreeMap<NodeId, Member> {
        &self.members
    }

    /// Whether the node is a former member that was removed or replaced.
    pub fn was_removed(&self, id: NodeId) -> bool {
        self.removed.contains(&id)
    }

    /// The earliest expiry time of any handle, on the log clock.
    pub fn due_ms(&self) -> Option<u64> {
        self.handles.values().map(|life| life.expires_at_ms).min()
    }

    /// Looks up one key.
    pub fn get(&self, key: &str) -> Option<StoredKey> {
        self.keys.get(key).map(|stored| stored.named(key))
    }

    /// The number of stored keys.
    pub fn key_count(&self) -> usize {
        self.keys.len()
    }

    /// Every key that begins with `prefix`, in key order.
    pub fn keys_with_prefix(&self, prefix: &str) -> Vec<StoredKey> {
        self.range(prefix).map(|(key, stored)| stored.named(key)).collect()
    }

    fn range<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a String, &'a Stored)> {
        self.keys.range::<str, _>((Bound::Included(prefix), Bound::Unbounded)).take_while(move |(key, _)| key.starts_with(prefix))
    }

    /// Removes the expired handles and their keys.
    fn expire(&mut self, changes: &mut Vec<ChangedKey>) {
        let now = self.clock_ms;
        let before = self.handles.len();
        self.handles.retain(|_, life| life.expires_at_ms > now);
        if self.handles.len() < before {
            self.delete_unbound(changes);
        }
    }

    /// Deletes the keys that match `should_delete`, in key order. Returns their number.
    fn delete_where(&mut self, changes: &mut Vec<ChangedKey>, should_delete: impl Fn(&str, &Stored) -> bool) -> u64 {
        let index = self.applied;
        let before = changes.len();
        self.keys.retain(|key, stored| {
            let kept = !should_delete(key, stored);
            if !kept {
                changes.push(ChangedKey { key: key.clone(), index, kind: ChangedHow::Deleted });
            }
            kept
        });
        u64::try_from(changes.len() - before).unwrap_or(u64::MAX)
    }

    /// Deletes the keys whose handle no longer exists, in key order.
    fn delete_unbound(&mut self, changes: &mut Vec<ChangedKey>) {
        let handles = std::mem::take(&mut self.handles);
        self.delete_where(changes, |_, stored| stored.handle.is_some_and(|handle| !handles.contains_key(&handle)));
        self.handles = handles;
    }

    fn transact(&mut self, transaction: &Transaction, changes: &mut Vec<ChangedKey>) -> Reply {
        let held = transaction.conditions.iter().all(|condition| self.holds(condition));
        let operations = if held { &transaction.then } else { &transaction.otherwise };
        let mut may_grant = true;
        let done = operations.iter().map(|operation| self.perform(operation, &mut may_grant, changes)).collect();
        Reply { index: self.applied, held, done }
    }

    fn holds(&self, condition: &Condition) -> bool {
        let stored = |key: &String| self.keys.get(key);
        match condition {
            Condition::Exists { key } => stored(key).is_some(),
            Condition::Absent { key } => stored(key).is_none(),
            Condition::Value { key, value } => stored(key).is_some_and(|stored| stored.value == *value),
            Condition::Revision { key, revision } => stored(key).is_some_and(|stored| stored.revision == *revision),
            Condition::BoundTo { key, handle } => stored(key).is_some_and(|stored| stored.handle == Some(*handle)),
            Condition::Alive { handle } => self.handles.contains_key(handle),
        }
    }

    fn perform(&mut self, operation: &Operation, may_grant: &mut bool, changes: &mut Vec<ChangedKey>) -> Done {
        match operation {
            Operation::Get { key } => Done::Found(self.get(key)),
            Operation::Put { key, value, handle } => self.put(key, value, *handle, changes),
            Operation::Delete { key } => {
                let found = self.keys.remove(key).is_some();
                if found {
                    changes.push(ChangedKey { key: key.clone(), index: self.applied, kind: ChangedHow::Deleted });
                }
                Done::Deleted(found.into())
            }
            Operation::DeletePrefix { prefix } => Done::Deleted(self.delete_where(changes, |key, _| key.starts_with(prefix))),
            // A handle's id is the index of its entry, so an entry can create at most one handle.
            Operation::Grant { ttl_ms } if std::mem::take(may_grant) => {
                self.handles.insert(self.applied, Life::new((*ttl_ms).max(1), self.clock_ms));
                Done::Handle(self.applied)
            }
            Operation::Grant { .. } => Done::HandleGone,
            Operation::Refresh { handle } => match self.handles.get_mut(handle) {
                Some(life) => {
                    *life = Life::new(life.ttl_ms, self.clock_ms);
                    Done::Handle(*handle)
                }
                None => Done::HandleGone,
            },
            Operation::Revoke { handle } => match self.handles.remove(handle) {
                Some(_) => {
                    self.delete_unbound(changes);
                    Done::Handle(*handle)
                }
                None => Done::HandleGone,
            },
        }
    }

    fn put(&mut self, key: &str, value: &[u8], handle: Option<u64>, changes: &mut Vec<ChangedKey>) -> Done {
        if handle.is_some_and(|handle| !self.handles.contains_key(&handle)) {
            return Done::HandleGone;
        }
        let index = self.applied;
        let before = self.keys.insert(key.to_owned(), Stored { value: value.to_vec(), revision: index, handle });
        let kind = if before.is_some() { ChangedHow::Written } else { ChangedHow::Created };
        changes.push(ChangedKey { key: key.to_owned(), index, kind });
        Done::Written
    }

    /// Applies a membership change. Promoting or moving a non-member has no effect: the node was removed before the change.
    fn change_members(&mut self, change: &MembershipChange) {
        match change {
            MembershipChange::Add(member) => drop(self.members.insert(member.id, member.clone())),
            MembershipChange::Promote { id, instead_of } => {
                if let Some(member) = self.members.get_mut(id) {
                    member.absent = false;
                    if let Some(replaced) = instead_of.filter(|replaced| replaced != id) {
                        self.remove_member(replaced);
                    }
                }
            }
            MembershipChange::Remove(id) => self.remove_member(*id),
            MembershipChange::Move { id, address } => {
                if let Some(member) = self.members.get_mut(id) {
                    member.address.clone_from(address);
                }
            }
        }
    }
}

impl State {
    fn remove_member(&mut self, id: NodeId) {
        if self.members.remove(&id).is_some() {
            self.removed.push_back(id);
            while self.removed.len() > MAX_REMOVED {
                self.removed.pop_front();
            }
        }
    }
}

impl Stored {
    fn named(&self, key: &str) -> StoredKey {
        StoredKey { key: key.to_owned(), value: self.value.clone(), revision: self.revision, handle: self.handle }
    }
}

impl Life {
    fn new(ttl_ms: u64, now_ms: u64) -> Self {
        Self { ttl_ms, expires_at_ms: now_ms.saturating_add(ttl_ms) }
    }
}
