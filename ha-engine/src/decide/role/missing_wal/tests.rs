use std::time::Duration;

use dcs_core::model::{Lsn, ServerState};
use serde_json::{Value, json};

use crate::decide::state::action::{Decision, Task};
use crate::decide::state::wal::AUTO_REINIT;
use crate::decide::tests::{Situation, global};
use crate::settings::ReplicaMethod;
use crate::types::observation::{Monitor, StandbyMonitor};
use crate::types::wal::MissingSegment;

/// The standby `a` at position 1000, which does not stream from `b`.
fn stalled(reinitializes: bool) -> Situation {
    let mut situation = Situation::replica().led_by("b");
    situation.cfg = global(json!({"quorate": {"reinit_on_missing_wal": reinitializes}}));
    situation.view.status.last_lsn = Lsn(9000);
    change(&mut situation, |standby| standby.replication_state = None);
    situation
}

fn change(situation: &mut Situation, change: impl FnOnce(&mut StandbyMonitor)) {
    if let Monitor::Standby(standby) = &mut situation.obs.server.monitor {
        change(standby);
    }
}

/// The name `outage` stands for an archive that delivers no file.
fn found(name: &str) -> MissingSegment {
    MissingSegment { name: name.to_owned(), archive_is_silent: name == "outage" }
}

/// Runs cycles 6 s apart until one starts a task. Each probe finds `segment` missing, and this node's claim reaches the store.
fn run(situation: &mut Situation, cycles: usize, segment: Option<&str>) -> Decision {
    let mut decision = situation.decide();
    for _ in 1..cycles {
        if decision.task.is_some() {
            break;
        }
        situation.input.missing_segment = decision.chores.wal_probe.map(|_| segment.map(found));
        (situation.state, situation.now) = (decision.state, situation.now + Duration::from_secs(6));
        situation.view.members[0].record.other =
            situation.state.missing_wal.claims_turn.then(|| (AUTO_REINIT.to_owned(), json!(true))).into_iter().collect();
        decision = situation.decide();
    }
    situation.state = decision.state.clone();
    decision
}

#[test]
fn only_a_standby_that_waits_in_vain_for_a_running_upstream_is_probed() {
    type Change = fn(&mut Situation);
    let ordinary: [Change; 3] = [
        |situation| change(situation, |standby| standby.replication_state = Some("streaming".to_owned())),
        // A delayed standby after its restart.
        |situation| change(situation, |standby| standby.replays_own_log = true),
        |situation| situation.view.members[1].record.state = Some("restarting".to_owned()),
    ];
    for event in ordinary {
        let mut situation = stalled(true);
        event(&mut situation);
        let decision = run(&mut situation, 20, Some("x"));
        assert_eq!((decision.state.missing_wal.segment, decision.task), (None, None));
    }
    let late = run(&mut stalled(true), 20, None);
    assert!(late.chores.wal_probe.is_some() && late.state.missing_wal.segment.is_none() && late.task.is_none());
}

#[test]
fn the_state_is_only_reported_without_the_setting_and_ends_with_new_wal() {
    let mut situation = stalled(false);
    let decision = run(&mut situation, 20, Some("x"));
    assert!(decision.state.missing_wal.segment.is_some() && decision.task.is_none() && !decision.state.missing_wal.claims_turn);
    change(&mut situation, |standby| standby.replayed = Lsn(1001));
    assert_eq!(situation.decide().state.missing_wal.segment, None);
}

#[test]
fn a_standby_is_reinitialized_after_one_ttl_and_never_in_maintenance_mode() {
    assert_eq!(run(&mut stalled(true), 8, Some("x")).task, None);
    assert!(matches!(run(&mut stalled(true), 9, Some("x")).task, Some(Task::Reinitialize { .. })));
    assert_eq!(run(&mut stalled(true).paused(), 20, Some("x")).task, None);
}

#[test]
fn an_outage_of_the_archive_is_waited_out_for_a_quarter_of_an_hour() {
    let mut situation = stalled(true);
    assert_eq!(run(&mut situation, 150, Some("outage")).task, None);
    assert!(matches!(run(&mut situation, 10, Some("outage")).task, Some(Task::Reinitialize { .. })));
}

#[test]
fn a_standby_waits_for_a_member_that_has_the_turn_or_is_cloning() {
    for is_cloning in [false, true] {
        let mut situation = stalled(true);
        let other = &mut situation.view.members[2].record;
        match is_cloning {
            true => other.state = Some(ServerState::CreatingReplica.to_string()),
            false => drop(other.other.insert(AUTO_REINIT.to_owned(), json!(true))),
        }
        let decision = run(&mut situation, 20, Some("x"));
        assert!(decision.task.is_none() && !decision.state.missing_wal.claims_turn);
    }
}

#[test]
fn of_two_simultaneous_claims_that_of_the_greater_name_is_withdrawn() {
    for (rival, keeps) in [("c", true), ("A", false)] {
        let mut situation = stalled(true);
        assert!(run(&mut situation, 8, Some("x")).state.missing_wal.claims_turn);
        situation.view.members[2].name = rival.into();
        situation.view.members[2].record.other.insert(AUTO_REINIT.to_owned(), json!(true));
        let decision = run(&mut situation, 5, Some("x"));
        assert_eq!((decision.task, decision.state.missing_wal.claims_turn), (None, keeps));
    }
}

#[test]
fn only_a_clone_that_never_caught_up_is_made_again_by_a_later_method() {
    let methods = |count| Some(vec![ReplicaMethod::BaseBackup(Value::Null); count]);
    for (count, leader_position, left) in [(3, 9000, Some(2)), (1, 9000, None), (3, 1000, None)] {
        let mut situation = stalled(false);
        (situation.state.missing_wal.cloned_with, situation.view.status.last_lsn) = (methods(count), Lsn(leader_position));
        let found = run(&mut situation, 20, Some("x")).task.map(|task| match task {
            Task::Reinitialize { source, .. } => source.methods.len(),
            other => panic!("{other:?}"),
        });
        assert_eq!(found, left, "{count} {leader_position}");
    }
}
