use std::time::Duration;

use dcs_core::model::{Lsn, ServerState};
use serde_json::{Value, json};

use crate::decide::state::action::{Decision, Task};
use crate::decide::state::wal::AUTO_REINIT;
use crate::decide::tests::{Situation, global};
use crate::settings::ReplicaMethod;
use crate::types::observation::{Monitor, StandbyMonitor};
use crate::types::wal::MissingSegment;

/// Returns the standby `a` at position 1000, which does not stream from `b`.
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

/// Returns a probe result. The name `outage` stands for an archive that delivers no file.
fn missing_segment(name: &str) -> MissingSegment {
    MissingSegment { name: name.to_owned(), archive_is_silent: name == "outage" }
}

/// Runs cycles 6 s apart until one starts a task. Each probe finds `segment` missing, and this node's claim reaches the store.
fn run(situation: &mut Situation, cycles: usize, segment: Option<&str>) -> Decision {
    let mut decision = situation.decide();
    for _ in 1..cycles {
        if decision.task.is_some() {
            break;
        }
        situation.obs.missing_segment = decision.chores.wal_probe.map(|_| segment.map(missing_segment));
        (situation.state, situation.now) = (decision.state, situation.now + Duration::from_secs(6));
        situation.view.members[0].record.other =
            situation.state.missing_wal.claims_turn.then(|| (AUTO_REINIT.to_owned(), json!(true))).into_iter().collect();
        decision = situation.decide();
    }
    situation.state = decision.state.clone();
    decision
}

/// A standby is not probed if it streams, replays its own WAL, or has an upstream that is not running. A probe that finds the WAL has no
/// effect.
#[test]
fn only_stalled_standby_with_running_upstream_is_probed() {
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
    let wal_available = run(&mut stalled(true), 20, None);
    assert!(wal_available.chores.wal_probe.is_some() && wal_available.state.missing_wal.segment.is_none() && wal_available.task.is_none());
}

/// The report ends when the standby's position advances.
#[test]
fn missing_wal_is_only_reported_if_reinit_is_off() {
    let mut situation = stalled(false);
    let decision = run(&mut situation, 20, Some("x"));
    assert!(decision.state.missing_wal.segment.is_some() && decision.task.is_none() && !decision.state.missing_wal.claims_turn);
    change(&mut situation, |standby| standby.replayed = Lsn(1001));
    assert_eq!(situation.decide().state.missing_wal.segment, None);
}

#[test]
fn standby_is_reinitialized_after_ttl_unless_paused() {
    assert_eq!(run(&mut stalled(true), 8, Some("x")).task, None);
    assert!(matches!(run(&mut stalled(true), 9, Some("x")).task, Some(Task::Reinitialize { .. })));
    assert_eq!(run(&mut stalled(true).paused(), 20, Some("x")).task, None);
}

#[test]
fn archive_outage_delays_reinit_by_15_minutes() {
    let mut situation = stalled(true);
    assert_eq!(run(&mut situation, 150, Some("outage")).task, None);
    assert!(matches!(run(&mut situation, 10, Some("outage")).task, Some(Task::Reinitialize { .. })));
}

#[test]
fn reinit_waits_while_another_member_claims_or_clones() {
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

/// An attempt can fail and keep the data, for example if the WAL cannot be saved.
#[test]
fn claim_ends_while_the_next_attempt_is_not_due() {
    let mut situation = stalled(true);
    assert!(run(&mut situation, 9, Some("x")).state.missing_wal.claims_turn);
    situation.state.missing_wal.reinitialized_at = Some(situation.now);
    let decision = run(&mut situation, 90, Some("x"));
    assert_eq!((decision.task, decision.state.missing_wal.claims_turn), (None, false));
    assert!(matches!(run(&mut situation, 20, Some("x")).task, Some(Task::Reinitialize { .. })));
}

#[test]
fn greater_name_withdraws_simultaneous_reinit_claim() {
    for (rival, keeps) in [("c", true), ("A", false)] {
        let mut situation = stalled(true);
        assert!(run(&mut situation, 8, Some("x")).state.missing_wal.claims_turn);
        situation.view.members[2].name = rival.into();
        situation.view.members[2].record.other.insert(AUTO_REINIT.to_owned(), json!(true));
        let decision = run(&mut situation, 5, Some("x"));
        assert_eq!((decision.task, decision.state.missing_wal.claims_turn), (None, keeps));
    }
}

/// The clone is kept if it has caught up once, or if no further method is configured.
#[test]
fn clone_that_never_caught_up_is_retried_with_next_method() {
    let methods = |count| Some(vec![ReplicaMethod::BaseBackup(Value::Null); count]);
    for (count, leader_position, expected) in [(3, 9000, Some(2)), (1, 9000, None), (3, 1000, None)] {
        let mut situation = stalled(false);
        (situation.state.missing_wal.cloned_with, situation.view.status.last_lsn) = (methods(count), Lsn(leader_position));
        let method_count = run(&mut situation, 20, Some("x")).task.map(|task| match task {
            Task::Reinitialize { source, .. } => source.methods.len(),
            other => panic!("{other:?}"),
        });
        assert_eq!(method_count, expected, "{count} {leader_position}");
    }
}

#[test]
fn inconsistent_standby_is_replaced_only_if_it_cannot_have_diverged() {
    for (is_rewound, segment, is_reported, is_replaced) in
        [(true, Some("x"), true, true), (false, Some("x"), true, false), (true, None, false, false)]
    {
        let mut situation = stalled(true);
        (situation.obs.server.state, situation.obs.server.monitor) = (ServerState::Starting, Monitor::NotAsked);
        situation.state.missing_wal.cloned_with = is_rewound.then(Vec::new);
        let decision = run(&mut situation, 20, segment);
        assert_eq!(
            (decision.state.missing_wal.segment.is_some(), decision.task.is_some()),
            (is_reported, is_replaced),
            "{is_rewound} {segment:?}"
        );
    }
}
