//! The state machine of a step-down. It has no side effects.
//!
//! ```text
//!   Preparing ─► Draining ─► Stopping ─► AwaitingSuccessor ─► Exiting ─► Released
//!       └───────────┴► Refused   └► Failed                       └► HoldingLock ─► Released
//! ```
//!
//! A step-down skips the states that its cause does not need. Every command that disarms a guard carries the [`Fenced`] proof.

use dcs_core::model::Lsn;

use super::policy::{Lock, Policy, Preparation, RoleAfterStop};
use crate::driver::fenced::Fenced;
use crate::types::server::{ShutdownPosition, StartOutcome};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StepDown {
    Preparing,
    Draining,
    /// `proof` is set once the sessions have ended, and `end` once the shutdown checkpoint is written.
    Stopping {
        proof: Option<Fenced>,
        end: Option<ShutdownPosition>,
    },
    AwaitingSuccessor {
        proof: Fenced,
        end: Option<ShutdownPosition>,
        has_exited: bool,
    },
    /// It is decided whether the lock is kept, released or lost, and the postmaster has not exited yet.
    Exiting(LockOutcome),
    /// The server has stopped, and the node still has its lease, if it had one.
    HoldingLock {
        proof: Fenced,
    },
    /// The server has stopped, and the node has no lease.
    Released,
    /// The server was not stopped.
    Refused,
    /// The server could not be stopped. Unless its sessions have ended, it keeps the lock and all guards.
    Failed,
    Restarted(StartOutcome),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockOutcome {
    Kept,
    Released,
    Lost,
}

impl StepDown {
    pub(crate) fn has_stopped(self) -> bool {
        matches!(self, Self::HoldingLock { .. } | Self::Released)
    }

    /// Whether the executor has nothing left to wait for.
    pub(super) fn is_settled(self) -> bool {
        self.has_stopped() || matches!(self, Self::Refused | Self::Failed | Self::Restarted(_))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    Requested,
    Prepared,
    SuccessorReady,
    NoSuccessor,
    Drained,
    Cancelled,
    SessionsEnded(Fenced),
    Checkpointed(Fenced, ShutdownPosition),
    /// The postmaster has exited. Contains the end of the WAL if a primary has shut down cleanly.
    Exited(Fenced, Option<ShutdownPosition>),
    StopFailed,
    Restarted(StartOutcome),
    /// The rest of the shutdown is not worth waiting for.
    AbortShutdown,
    /// Another member may lead now.
    LockLost,
    /// A renewal has failed, and the lease is still valid.
    StoreUnreachable,
    /// This node should release the lock without waiting any longer.
    Yield(Option<Lsn>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    /// Results in [`Event::Prepared`], [`Event::NoSuccessor`] or [`Event::Cancelled`], while the server still runs.
    Prepare,
    Drain,
    Stop,
    /// Turns the shutdown in progress into an immediate shutdown.
    Abort,
    /// Results in [`Event::SuccessorReady`] or [`Event::NoSuccessor`], for a successor that has the WAL up to this end.
    FindSuccessor(Option<ShutdownPosition>),
    /// Lists the standbys that have the WAL up to this end in `/sync`, so that they can win the election. With `None`, the end is taken
    /// from the control file if that shows an earlier clean shutdown.
    ListStandbys(Option<ShutdownPosition>),
    Demote,
    DisarmWatchdog(Fenced),
    Lease(LeaseCommand),
}

/// Commands that only the loop executes, so that they cannot race with a renewal. Both disarm the fence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseCommand {
    /// Releases the lock. Contains the position for `/status`.
    Release(Fenced, Option<Lsn>),
    Drop(Fenced),
}

type Transition = (StepDown, Vec<Command>);

pub(super) fn next(state: StepDown, policy: &Policy, event: Event) -> Transition {
    match (state, event) {
        (StepDown::Preparing | StepDown::Draining, _) => before_stop(state, policy, event),
        (StepDown::HoldingLock { proof }, _) => holding(proof, event),
        (StepDown::Released | StepDown::Refused | StepDown::Failed | StepDown::Restarted(_), _) => (state, Vec::new()),
        (_, Event::StopFailed) => (StepDown::Failed, Vec::new()),
        (_, Event::Restarted(outcome)) => (StepDown::Restarted(outcome), Vec::new()),
        (_, Event::AbortShutdown) => (state, vec![Command::Abort]),
        (StepDown::Stopping { proof, end }, _) => stopping(proof, end, policy, event),
        (StepDown::AwaitingSuccessor { proof, end, has_exited }, _) => awaiting_successor(proof, end, has_exited, policy, event),
        (StepDown::Exiting(fate), Event::Exited(proof, _)) => exited(fate, proof, policy),
        (StepDown::Exiting(LockOutcome::Kept), Event::LockLost) => (StepDown::Exiting(LockOutcome::Lost), Vec::new()),
        (StepDown::Exiting(_), _) => (state, Vec::new()),
    }
}

/// Handles the states before the stop. The server stops only if the next step can follow immediately.
fn before_stop(state: StepDown, policy: &Policy, event: Event) -> Transition {
    let stop = (StepDown::Stopping { proof: None, end: None }, vec![Command::Stop]);
    match (state, event) {
        (StepDown::Preparing, Event::Requested) if policy.preparation == Preparation::Nothing => stop,
        (StepDown::Preparing, Event::Requested) => (state, vec![Command::Prepare]),
        (StepDown::Preparing, Event::Prepared) => (StepDown::Draining, vec![Command::Drain]),
        (StepDown::Draining, Event::Drained) => stop,
        (_, Event::NoSuccessor | Event::Cancelled | Event::LockLost) => (StepDown::Refused, Vec::new()),
        _ => (state, Vec::new()),
    }
}

fn stopping(proof: Option<Fenced>, end: Option<ShutdownPosition>, policy: &Policy, event: Event) -> Transition {
    match (event, proof) {
        (Event::SessionsEnded(proof), _) => (StepDown::Stopping { proof: Some(proof), end }, disarm_watchdog(proof, policy)),
        // The archiver and other standbys may keep the postmaster alive long after a successor has everything.
        (Event::Checkpointed(proof, end), _) => match policy.lock {
            Lock::HandOver | Lock::Offer | Lock::Release => find_successor(proof, Some(end), false, policy),
            Lock::Forget | Lock::Keep => (StepDown::Stopping { proof: Some(proof), end: Some(end) }, Vec::new()),
        },
        (Event::Exited(proof, end), _) => match policy.lock {
            Lock::HandOver if end.is_some() => find_successor(proof, end, true, policy),
            // `primary_stop_timeout` applies only in the synchronous modes, whose elections keep every acknowledged commit.
            Lock::HandOver if policy.timeout.is_some() => find_successor(proof, None, true, policy),
            // Without a shutdown checkpoint the end of the WAL is unknown, so no successor can prove that it has all of it.
            Lock::HandOver | Lock::Offer | Lock::Keep => exited(LockOutcome::Kept, proof, policy),
            Lock::Release => release_after_exit(proof, end, policy),
            Lock::Forget => exited(LockOutcome::Lost, proof, policy),
        },
        (Event::LockLost, _) => (StepDown::Exiting(LockOutcome::Lost), vec![Command::Abort]),
        (Event::Yield(_), Some(proof)) if policy.lock == Lock::Release => release_to_successor(proof, end, false, policy),
        _ => (StepDown::Stopping { proof, end }, Vec::new()),
    }
}

fn awaiting_successor(proof: Fenced, end: Option<ShutdownPosition>, has_exited: bool, policy: &Policy, event: Event) -> Transition {
    match event {
        Event::SuccessorReady => release_to_successor(proof, end, has_exited, policy),
        Event::Yield(_) if policy.lock == Lock::Release => {
            let (state, commands) = release_to_successor(proof, end, has_exited, policy);
            (state, [vec![Command::ListStandbys(end)], commands].concat())
        }
        Event::Exited(..) if policy.lock == Lock::Release => release_after_exit(proof, end, policy),
        Event::Exited(..) => (StepDown::AwaitingSuccessor { proof, end, has_exited: true }, Vec::new()),
        Event::NoSuccessor if has_exited => exited(LockOutcome::Kept, proof, policy),
        Event::LockLost if has_exited => exited(LockOutcome::Lost, proof, policy),
        // The checkpoint is on disk. The postmaster may only be waiting for a stalled standby or the archiver.
        Event::NoSuccessor => (StepDown::Exiting(LockOutcome::Kept), vec![Command::Abort]),
        Event::LockLost => (StepDown::Exiting(LockOutcome::Lost), vec![Command::Abort]),
        _ => (StepDown::AwaitingSuccessor { proof, end, has_exited }, Vec::new()),
    }
}

/// Handles an event in `HoldingLock`. The server has already stopped, so no policy is needed.
pub(super) fn holding(proof: Fenced, event: Event) -> Transition {
    let disarm = Command::DisarmWatchdog(proof);
    match event {
        Event::Yield(position) => (StepDown::Released, vec![Command::Lease(LeaseCommand::Release(proof, position)), disarm]),
        Event::LockLost => (StepDown::Released, vec![Command::Lease(LeaseCommand::Drop(proof)), disarm]),
        // The primary may still resume. Without renewals, the watchdog would reset the host before the lease ends.
        Event::StoreUnreachable => (StepDown::HoldingLock { proof }, vec![disarm]),
        _ => (StepDown::HoldingLock { proof }, Vec::new()),
    }
}

fn find_successor(proof: Fenced, end: Option<ShutdownPosition>, has_exited: bool, policy: &Policy) -> Transition {
    let mut commands = disarm_watchdog(proof, policy);
    commands.push(Command::FindSuccessor(end));
    (StepDown::AwaitingSuccessor { proof, end, has_exited }, commands)
}

fn release_to_successor(proof: Fenced, end: Option<ShutdownPosition>, has_exited: bool, policy: &Policy) -> Transition {
    let state = if has_exited { StepDown::Released } else { StepDown::Exiting(LockOutcome::Released) };
    (state, vec![Command::Demote, release(proof, end, policy)])
}

fn release_after_exit(proof: Fenced, end: Option<ShutdownPosition>, policy: &Policy) -> Transition {
    let (state, mut commands) = exited(LockOutcome::Released, proof, policy);
    // Only an exiting agent runs a step-down regardless of the server's state, so its server may have stopped earlier.
    let may_have_stopped_earlier = policy.then == RoleAfterStop::MayResume;
    if end.is_some() || may_have_stopped_earlier {
        commands.push(Command::ListStandbys(end));
    }
    if end.is_some() && policy.then != RoleAfterStop::Standby {
        // The role in the member key shows the other members that this primary will not resume.
        commands.push(Command::Demote);
    }
    commands.push(release(proof, end, policy));
    (state, commands)
}

fn release(proof: Fenced, end: Option<ShutdownPosition>, policy: &Policy) -> Command {
    // A standby leader continues on the same timeline, after the checkpoint.
    let position = end.map(|end| if policy.lock == Lock::Offer { end.checkpoint } else { end.final_lsn });
    Command::Lease(LeaseCommand::Release(proof, position))
}

fn exited(fate: LockOutcome, proof: Fenced, policy: &Policy) -> Transition {
    let mut commands = disarm_watchdog(proof, policy);
    if policy.then == RoleAfterStop::Standby {
        commands.push(Command::Demote);
    }
    if fate == LockOutcome::Lost {
        commands.push(Command::Lease(LeaseCommand::Drop(proof)));
    }
    let state = if fate == LockOutcome::Kept { StepDown::HoldingLock { proof } } else { StepDown::Released };
    (state, commands)
}

fn disarm_watchdog(proof: Fenced, policy: &Policy) -> Vec<Command> {
    if policy.then == RoleAfterStop::Resumes { Vec::new() } else { vec![Command::DisarmWatchdog(proof)] }
}
