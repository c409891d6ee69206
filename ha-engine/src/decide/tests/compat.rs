//! Tests the released `decide` function through its public types only.

use std::sync::Arc;

use dcs_core::model::Role;

use super::{Situation, standby_answer};
use crate::decide::action::{Answer, Answers, Ask, Decision, DemoteKind, Effect, Step, Task};
use crate::decide::memory::{Critical, Memory, RewindState};
use crate::decide::observation::PeerAnswer;
use crate::decide::{Now, decide};

/// Runs `decide` to completion. Returns the decision and the requests that it made.
fn drive(mut situation: Situation, memory: &Memory) -> (Decision, Vec<Ask>) {
    situation.obs.view = Ok(Arc::new(situation.view.clone()));
    let (mut answers, mut asked) = (Answers::default(), Vec::new());
    loop {
        let asks = match decide(&situation.obs, &situation.cfg, memory, Now { moment: situation.now, wall: situation.wall }, &answers) {
            Step::Done(decision) => return (*decision, asked),
            Step::Ask(asks) => asks,
        };
        for ask in asks {
            assert!(answers.get(&ask).is_none(), "the request {ask:?} was made twice");
            let peer = |name: &str| situation.peers.get(name).cloned().unwrap_or(PeerAnswer::Unreachable);
            let answer = match &ask {
                Ask::RenewLock => Answer::Renewal(situation.renewal),
                Ask::AcquireLock => Answer::Acquisition(situation.acquisition.clone()),
                Ask::Load(_) => Answer::View(situation.obs.view.clone()),
                Ask::Poll(targets) => Answer::Peers(targets.iter().map(|to| (to.name.clone(), peer(to.name.as_str()))).collect()),
                Ask::OwnTimeline => Answer::OwnTimeline(situation.own_timeline),
                Ask::ControlData => Answer::ControlData(situation.control.clone()),
                Ask::RecoveryDiff(_) => Answer::RecoveryDiff(situation.recovery_diff),
                _ => Answer::Written(true),
            };
            asked.push(ask.clone());
            answers.add(ask, answer);
        }
    }
}

#[test]
fn election_uses_caller_responses_and_updates_memory() {
    for leader in [None, Some("b")] {
        let against =
            |position| drive(Situation::replica().requested(leader, None).peer("c", standby_answer(position)), &Memory::default()).0;
        let won = against(1000);
        assert!(matches!(won.task, Some(Task::Promote { .. })) && won.memory.lease.is_some() && won.memory.critical == Critical::Pending);
        assert_eq!(against(1001).task, None);
    }
}

#[test]
fn decision_uses_memory_passed_by_caller() {
    let memory = Memory { released_lock_at: Some(Situation::replica().now), ..Memory::default() };
    let (decision, _) = drive(Situation::replica(), &memory);
    assert_eq!((decision.task, decision.memory.released_lock_at), (None, memory.released_lock_at));
}

#[test]
fn primary_without_lock_is_demoted() {
    let (decision, _) = drive(Situation::primary().led_by("b"), &Memory::default());
    assert!(decision.effects.contains(&Effect::Demote(DemoteKind::ImmediateNoLock)));
    assert_eq!(decision.memory.rewind, RewindState::Check);
}

#[test]
fn lock_naming_this_node_is_trusted_without_poll() {
    let (decision, asked) = drive(Situation::stopped(Role::Primary).led_by("a").control_state("in production"), &Memory::default());
    assert!(matches!(decision.task, Some(Task::StartPrimaryAfterFailure { .. })));
    assert_eq!(asked, [Ask::RenewLock, Ask::ControlData]);
}
