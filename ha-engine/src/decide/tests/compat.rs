//! The released `decide`, used through its public types alone.

use std::sync::Arc;

use dcs_core::model::Role;

use super::{Situation, standby_answer};
use crate::decide::action::{Answer, Answers, Ask, Decision, DemoteKind, Effect, Step, Task};
use crate::decide::memory::{Critical, Memory, RewindState};
use crate::decide::observation::PeerAnswer;
use crate::decide::{Now, decide};

/// The decision, and the requests that led to it.
fn drive(mut it: Situation, memory: &Memory) -> (Decision, Vec<Ask>) {
    it.obs.view = Ok(Arc::new(it.view.clone()));
    let (mut answers, mut asked) = (Answers::default(), Vec::new());
    loop {
        let asks = match decide(&it.obs, &it.cfg, memory, Now { moment: it.now, wall: it.wall }, &answers) {
            Step::Done(decision) => return (*decision, asked),
            Step::Ask(asks) => asks,
        };
        for ask in asks {
            assert!(answers.get(&ask).is_none(), "{ask:?} is repeated");
            let peer = |name: &str| it.peers.get(name).cloned().unwrap_or(PeerAnswer::Unreachable);
            let answer = match &ask {
                Ask::RenewLock => Answer::Renewal(it.renewal),
                Ask::AcquireLock => Answer::Acquisition(it.acquisition.clone()),
                Ask::Load(_) => Answer::View(it.obs.view.clone()),
                Ask::Poll(targets) => Answer::Peers(targets.iter().map(|to| (to.name.clone(), peer(to.name.as_str()))).collect()),
                Ask::OwnTimeline => Answer::OwnTimeline(it.own_timeline),
                Ask::ControlData => Answer::ControlData(it.control.clone()),
                Ask::RecoveryDiff(_) => Answer::RecoveryDiff(it.recovery_diff),
                _ => Answer::Written(true),
            };
            asked.push(ask.clone());
            answers.add(ask, answer);
        }
    }
}

#[test]
fn an_election_uses_the_callers_answers_and_updates_its_memory() {
    for leader in [None, Some("b")] {
        let against =
            |position| drive(Situation::replica().requested(leader, None).peer("c", standby_answer(position)), &Memory::default()).0;
        let won = against(1000);
        assert!(matches!(won.task, Some(Task::Promote { .. })) && won.memory.lease.is_some() && won.memory.critical == Critical::Pending);
        assert_eq!(against(1001).task, None);
    }
}

#[test]
fn the_callers_memory_applies() {
    let memory = Memory { released_lock_at: Some(Situation::replica().now), ..Memory::default() };
    let (decision, _) = drive(Situation::replica(), &memory);
    assert_eq!((decision.task, decision.memory.released_lock_at), (None, memory.released_lock_at));
}

#[test]
fn a_primary_without_the_lock_is_demoted() {
    let (decision, _) = drive(Situation::primary().led_by("b"), &Memory::default());
    assert!(decision.effects.contains(&Effect::Demote(DemoteKind::ImmediateNoLock)));
    assert_eq!(decision.memory.rewind, RewindState::Check);
}

#[test]
fn a_lock_that_names_this_node_is_trusted() {
    let (decision, asked) = drive(Situation::stopped(Role::Primary).led_by("a").control_state("in production"), &Memory::default());
    assert!(matches!(decision.task, Some(Task::StartPrimaryAfterFailure { .. })));
    assert_eq!(asked, [Ask::RenewLock, Ask::ControlData]);
}
