//! Conversions between the released types and the internal working types.

use dcs_core::model::FailoverRequest;

use super::action::{Answer, Answers, Ask, Decision, DemoteKind, Effect, Task};
use crate::decide::cycle::Input;
use crate::decide::state::action::{self as working, Answer as WorkingAnswer, Ask as WorkingAsk, Command, Task as WorkingTask};
use crate::types::observation::Observation;

/// Converts between two enums. The brackets list the variants that both have, and match arms for the others follow.
macro_rules! convert {
    ($from:ident => $to:ident, [$($variant:ident $(($($part:ident),*))? $({$($field:ident),*})?),*] $(, $other:pat => $result:expr)*) => {
        impl From<$from> for $to {
            fn from(value: $from) -> Self {
                match value {
                    $($from::$variant $(($($part),*))? $({$($field),*})? => Self::$variant $(($($part),*))? $({$($field),*})?,)*
                    $($other => $result,)*
                }
            }
        }
    };
    ($from:ident <=> $to:ident, $both:tt $(, $other:pat => $result:expr)*) => {
        convert!($from => $to, $both $(, $other => $result)*);
        convert!($to => $from, $both);
    };
}

convert! {
    WorkingAsk <=> Ask,
    [
        RenewLock, AcquireLock, TakeLock, Load(which), ClaimBootstrap, Poll(targets), Word(appeal), ControlData, Divergence(leader),
        Position(leader), RecoveryDiff(plan), WriteFailover(request, revision), DeleteSync(revision), WriteSync(record, revision),
        SetSynchronousNames { step, text }, UseConfiguredNames, ClaimData, WaitForLock(limit), ActivateWatchdog, OwnTimeline,
        HistoryFile(timeline)
    ],
    WorkingAsk::PresetSynchronousNames(text) => Ask::SetSynchronousNames { step: 0, text },
    WorkingAsk::PollWithin(targets, _) => Ask::Poll(targets)
}

convert! {
    Answer => WorkingAnswer,
    [
        Renewal(result), Acquisition(result), Promised(promise), View(result), Written(done), SyncWritten(result),
        NamesSet { done, sample }, Word(extension), ControlData(data), Divergence(facts), Position(position), RecoveryDiff(diff), Waited,
        WatchdogActivated(may_lead), OwnTimeline(timeline), HistoryFile(file)
    ],
    Answer::Peers(answers) => WorkingAnswer::Peers(answers.into_iter().map(Into::into).collect())
}

convert! {
    Command => Effect,
    [
        Log(severity, line), SetRole(role), SetState(state), TouchMember, StopImmediately, Demote(kind), CancelTask, ReleaseLock(position),
        WriteInitialize(how, id), CancelInitialize, WriteConfig, WriteStatus(status), WriteFailsafe(map), WriteHistory(history),
        Call(event), ResumeReplay, FollowByReload(plan), MaintainSlots(plan), TendLogicalSlots(work), EnforceFeedback(on),
        CheckpointAfterPromotion, WriteWalRecord, Nudge, EndWalReceiver, MoveDataDirectoryAside, DisableWatchdog, Exit(reason)
    ],
    Command::Kill => Effect::Demote(DemoteKind::Immediate),
    Command::SwitchWalSegment => Effect::WriteWalRecord,
    Command::ForceRestart => Effect::StopImmediately
}

convert! {
    WorkingTask => Task,
    [
        Bootstrap, BootstrapStandbyLeader { source, follow }, PostBootstrap, Clone { name, source, follow },
        StartPrimaryAfterFailure { timeout }, CrashRecovery, Rewind { source, checkpointed, accounted_for }, Follow { name, plan },
        Promote { taken }, Restart { timeout }, Demote { name, request }, CopyLogicalSlots { leader, slots },
        DemoteCluster { remote, leads }
    ],
    WorkingTask::Stop => Task::Demote { name: WorkingTask::Stop.name(), request: FailoverRequest::default() },
    WorkingTask::ResumePrimary => Task::StartPrimaryAfterFailure { timeout: None },
    WorkingTask::Reinitialize { reason, source, follow } => Task::Reinitialize { name: reason.task_name().to_owned(), source, follow }
}

impl From<&Answers> for working::Answers {
    fn from(released: &Answers) -> Self {
        let mut answers = Self::default();
        for (ask, answer) in released.0.iter().cloned() {
            answers.add(ask.into(), answer.into());
        }
        answers
    }
}

impl From<working::Decision> for Decision {
    fn from(decision: working::Decision) -> Self {
        let working::Decision { state, commands, task, message, wake_at, watch_members, sync_watch, journal, .. } = decision;
        let effects = commands.into_iter().map(Into::into).collect();
        Self { memory: state.into(), effects, task: task.map(Into::into), message, wake_at, watch_members, sync_watch, journal }
    }
}

impl From<Observation> for Input {
    fn from(obs: Observation) -> Self {
        Self {
            obs,
            store_hosts: 0,
            store_error: None,
            promotion_waits: false,
            stop_is_being_prepared: false,
            switchover_candidate: None,
            settings_pending: false,
            leftover_slots: Vec::new(),
            failover_slots: Vec::new(),
            oldest_wal: None,
            archive_report: None,
            archive_is_busy: false,
            missing_segment: None,
            member_file: None,
        }
    }
}
