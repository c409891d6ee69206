//! The result of a background task.

use crate::types::server::{PromoteOutcome, RewindOutcome, StartOutcome};

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum TaskResult {
    /// A bootstrap: whether the data directory was created and the server started.
    Bootstrap(bool),
    PostBootstrap(bool),
    /// The first node of a standby cluster: whether it was copied and started.
    StandbyBootstrap(bool),
    Clone(bool),
    /// A start, a restart or a change of upstream.
    Start(StartOutcome),
    CrashRecovery(bool),
    Rewind(RewindOutcome),
    Promote(PromoteOutcome),
    /// A graceful demotion: whether PostgreSQL stopped.
    Demote(bool),
    /// A requested stop: whether PostgreSQL stopped cleanly.
    Stop(bool),
    SwitchoverAborted,
    /// A rewind or reinitialization was cancelled, because the stopped server did not show the divergence.
    Unconfirmed,
    /// The names of the logical slots that were copied, with a restart. Empty if nothing was done.
    CopySlots(Vec<String>),
}

impl TaskResult {
    /// Returns the result as journal text.
    pub(crate) fn journal_text(&self) -> String {
        let done = |done: &bool| if *done { "done" } else { "failed" };
        match self {
            Self::Bootstrap(ok)
            | Self::PostBootstrap(ok)
            | Self::StandbyBootstrap(ok)
            | Self::Clone(ok)
            | Self::CrashRecovery(ok)
            | Self::Stop(ok)
            | Self::Demote(ok) => done(ok).to_owned(),
            Self::SwitchoverAborted => "called off".to_owned(),
            Self::Unconfirmed => "cancelled: the divergence was not confirmed".to_owned(),
            Self::CopySlots(slots) if slots.is_empty() => "nothing was copied".to_owned(),
            Self::CopySlots(slots) => format!("copied {}", slots.join(", ")),
            Self::Start(StartOutcome::Running) => "PostgreSQL runs".to_owned(),
            Self::Start(StartOutcome::StillStarting) => "PostgreSQL is still starting".to_owned(),
            Self::Start(StartOutcome::Failed) => "PostgreSQL could not be started".to_owned(),
            Self::Rewind(RewindOutcome::Done) | Self::Promote(PromoteOutcome::Promoted) => "done".to_owned(),
            Self::Rewind(RewindOutcome::NotYet(reason)) => format!("not possible now: {reason}"),
            Self::Rewind(RewindOutcome::Refused(_)) => "this attempt failed before it wrote anything".to_owned(),
            Self::Rewind(RewindOutcome::Failed) | Self::Promote(PromoteOutcome::Failed) => "failed".to_owned(),
            Self::Promote(PromoteOutcome::Requested) => "requested, and not finished yet".to_owned(),
            Self::Promote(PromoteOutcome::Cancelled) => "cancelled before it began".to_owned(),
        }
    }

    /// Returns the journal code of a result that marks a step in a change of leader.
    pub(crate) fn code(&self) -> Option<&'static str> {
        match self {
            Self::Promote(PromoteOutcome::Promoted) => Some("promoted"),
            Self::SwitchoverAborted => Some("switchover_aborted"),
            _ => None,
        }
    }

    /// Whether the next cycle should run immediately. A failure that would only be retried waits for `loop_wait`, but a leader that cannot
    /// start its server must release the lock immediately.
    pub(crate) fn is_urgent(&self, holds_lock: bool) -> bool {
        match self {
            Self::Promote(PromoteOutcome::Failed) | Self::Demote(false) => false,
            Self::CopySlots(names) => !names.is_empty(),
            Self::Rewind(RewindOutcome::Done) => true,
            Self::Start(StartOutcome::Failed) | Self::Clone(false) | Self::Unconfirmed | Self::Rewind(_) => holds_lock,
            _ => true,
        }
    }

    /// Whether the task has replaced the data directory, including its store marker, with a copy of another node's.
    pub(crate) fn has_replaced_data(&self) -> bool {
        matches!(self, Self::Clone(true) | Self::Rewind(RewindOutcome::Done))
    }
}
