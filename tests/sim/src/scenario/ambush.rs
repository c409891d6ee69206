//! Faults that strike during a transition. Faults at random times rarely hit the few milliseconds in which order matters.

use std::fmt;
use std::time::Duration;

use ha_engine::operation::Phase;

use super::faults::What;
use crate::Name;

/// A step of an agent that begins a short, critical window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transition {
    /// The actor's lock is released or expires.
    LockFreed,
    /// The actor polls the others while the lock is free.
    Polls,
    LockTaken,
    /// The actor has sent a renewal of its lock.
    Renews,
    PromotionRequested,
    Promoted,
    SyncKeyWritten,
    NamesSet,
    StopBegun,
    StartBegun,
    /// The actor asks the others whether it may lead without the store.
    FailsafeRequest,
    RewindBegun,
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

/// A fault that waits for a transition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ambush {
    /// From when it waits, counted like [`Fault::at`](crate::Fault::at). It gives up after [`Ambush::PATIENCE`].
    pub from: Duration,
    pub on: Transition,
    /// The time between the transition and the fault.
    pub delay: Duration,
    pub lasts: Duration,
    pub what: What,
}

impl Ambush {
    pub const PATIENCE: Duration = Duration::from_secs(70);

    /// The node that sets it off among `transitions`, which happened `at`.
    pub(crate) fn set_off_by(&self, transitions: &[(Transition, Name)], at: Duration) -> Option<Name> {
        transitions.iter().find(|(transition, _)| *transition == self.on && at >= self.from).map(|(_, actor)| *actor)
    }
}

impl fmt::Display for Ambush {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { from, on, delay, lasts, what } = self;
        write!(f, "from {:>5.2} s, {delay:?} after {on:?}, for {:.2} s: {what:?}", from.as_secs_f64(), lasts.as_secs_f64())
    }
}
