//! Faults that a transition triggers. Faults at random times rarely hit the few milliseconds in which order matters.

use std::fmt;
use std::time::Duration;

use ha_engine::admin::Phase;

use super::faults::FaultKind;
use crate::Name;

/// A step of an agent (the actor) that opens a short, critical window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transition {
    /// The actor's lock is released or expires.
    LockFreed,
    /// The actor polls the other members while the lock is free.
    Polls,
    /// The actor is about to send a request for a free lock.
    RequestsLock,
    LockTaken,
    /// The actor has sent a renewal of its lock.
    Renews,
    PromotionRequested,
    Promoted,
    SyncKeyWritten,
    NamesSet,
    StopBegun,
    StartBegun,
    /// The actor asks the other members whether it may keep leading without the store.
    FailsafeRequest,
    RewindBegun,
    /// The actor's backup command has succeeded.
    BackedUp,
    /// A cluster operation enters this phase. The actor is its coordinator.
    Operation(Phase),
}

pub(crate) const TRANSITIONS: [Transition; 12] = [
    Transition::LockFreed,
    Transition::Polls,
    Transition::LockTaken,
    Transition::Renews,
    Transition::PromotionRequested,
    Transition::Promoted,
    Transition::SyncKeyWritten,
    Transition::NamesSet,
    Transition::StopBegun,
    Transition::StartBegun,
    Transition::FailsafeRequest,
    Transition::RewindBegun,
];

/// A fault that begins when a given transition occurs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trigger {
    /// When the trigger is armed, measured like [`Fault::at`](crate::Fault::at). It expires after [`Trigger::TIMEOUT`].
    pub from: Duration,
    pub on: Transition,
    /// The time between the transition and the fault.
    pub delay: Duration,
    pub lasts: Duration,
    pub kind: FaultKind,
}

impl Trigger {
    pub const TIMEOUT: Duration = Duration::from_secs(70);

    /// Returns the actor of the first of `transitions` that fires this trigger. `at` is the time of the transitions.
    pub(crate) fn fired_by(&self, transitions: &[(Transition, Name)], at: Duration) -> Option<Name> {
        transitions.iter().find(|(transition, _)| *transition == self.on && at >= self.from).map(|(_, actor)| *actor)
    }
}

impl fmt::Display for Trigger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { from, on, delay, lasts, kind } = self;
        write!(f, "from {:>5.2} s, {delay:?} after {on:?}, for {:.2} s: {kind:?}", from.as_secs_f64(), lasts.as_secs_f64())
    }
}
