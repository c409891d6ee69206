//! The events of a history, in a form that tests can assert on.

use ha_engine::decide::journal::Rule;

use crate::Name;
use crate::scenario::faults::FaultKind;
use crate::scenario::trigger::Transition;

/// An event after the initial cluster was complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A fault began. Its target is resolved to a node name.
    Began(FaultKind),
    Ended(FaultKind),
    Did(Name, Transition),
    /// An agent added an entry to its journal.
    Noted(Name, Rule),
    /// A server started this timeline.
    Timeline(Name, u32),
    /// A server acknowledged a row, and the previous row came from another server or is older than two seconds.
    Commits(Name),
    /// An agent started its server as a primary.
    StartedAsPrimary(Name),
    /// A server that is not shutting down completed a requested checkpoint.
    Checkpointed(Name),
    Rewound(Name),
    /// A base backup was completed.
    Cloned(Name),
    /// An agent started the backup command.
    BackupBegun(Name),
    /// The consumer has continued on this node after rows that it never got.
    ConsumerSkipped(Name),
    /// An agent has terminated the consumer's WAL sender.
    SenderEnded(Name),
    /// An agent has terminated the queries that blocked replay.
    ConflictEnded(Name),
    /// An agent has dropped the consumer's slot.
    ConsumerSlotDropped(Name),
    /// An agent has applied a setting that it had withheld.
    SettingAccepted(Name),
    /// An agent has deleted backups.
    BackupsExpired(Name),
    /// The last fault has ended.
    Healed,
}
