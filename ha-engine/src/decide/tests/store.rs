//! Decisions during a store outage and after a wipe.

use std::time::Duration;

use dcs_core::model::{History, Role, Timeline};
use serde_json::json;

use super::{Situation, deeds};
use crate::decide::state::action::{Ask, Command, DemoteKind};
use crate::types::observation::TaskKind;

fn lost(mut situation: Situation) -> Situation {
    situation.store_lost = true;
    situation
}

/// Must hold: case 1
#[test]
fn a_primary_stops_before_its_lock_can_expire() {
    let decision = lost(Situation::primary()).decide();
    assert_eq!(decision.message, "demoted self because DCS is not accessible and I was a leader");
    assert!(deeds(&decision).contains(&&Command::Demote(DemoteKind::Offline)));
    assert!(!decision.commands.contains(&Command::TouchMember), "the member key cannot be written anyway");
}

#[test]
fn a_standby_goes_on() {
    let decision = lost(Situation::replica()).decide();
    assert_eq!(decision.message, "DCS is not accessible");
    assert!(deeds(&decision).is_empty());
}

#[test]
fn in_pause_nothing_happens() {
    assert!(deeds(&lost(Situation::primary().paused()).decide()).is_empty());
    assert!(deeds(&lost(Situation::stopped(Role::Primary)).decide()).is_empty());
}

/// Must hold: X10
#[test]
fn x10_a_promotion_under_way_counts_as_a_primary() {
    let mut situation = lost(Situation::replica());
    situation.obs.server.role = Role::Promoted;
    assert!(deeds(&situation.decide()).contains(&&Command::Demote(DemoteKind::Offline)));
}

/// Must hold: X9
#[test]
fn hard_case_104_x9_a_running_task_is_cancelled_first_and_a_demotion_is_not_begun_twice() {
    let decision = lost(Situation::primary().busy(TaskKind::Restart)).decide();
    assert_eq!(deeds(&decision), [&Command::CancelTask, &Command::Demote(DemoteKind::Offline)]);
    let decision = lost(Situation::primary().busy(TaskKind::Demote)).decide();
    assert!(deeds(&decision).is_empty(), "one stop is enough");
}

#[test]
fn a_bootstrap_goes_on_without_the_store() {
    let mut situation = lost(Situation::primary());
    situation.state.server.bootstrapping = true;
    assert!(deeds(&situation.decide()).is_empty(), "there is no lock yet that could be lost");
}

/// Whether the decision exits, writes `/initialize` and requests the lock.
fn after_a_wipe(mut situation: Situation) -> [bool; 3] {
    situation.view.initialize = None;
    let commands = situation.decide().commands;
    let exits = commands.iter().any(|command| matches!(command, Command::Exit(_)));
    [exits, commands.iter().any(|command| matches!(command, Command::WriteInitialize(..))), situation.asked.contains(&Ask::AcquireLock)]
}

/// Must hold: X30
#[test]
fn a_restarted_standby_waits_in_a_wiped_store_until_an_operator_names_it() {
    let restarted = || {
        let mut situation = Situation::replica();
        situation.state.server.managed = false;
        situation.state.cluster.addresses.insert("b".to_owned(), "http://b.example:8008/patroni".to_owned());
        situation
    };
    assert_eq!(after_a_wipe(restarted()), [false, false, false]);
    assert_eq!(after_a_wipe(restarted().requested(None, Some("b"))), [false, false, false]);
    assert_eq!(after_a_wipe(restarted().requested(None, Some("a"))), [false, true, true]);
}

/// Must hold: X30
#[test]
fn a_running_agent_restores_the_initialize_key_once_the_former_lease_has_ended() {
    for (left, expected) in [(1, [false, false, false]), (0, [false, true, true])] {
        let mut situation = Situation::replica();
        situation.state.rollback.lease_until = Some(situation.now + Duration::from_secs(left));
        assert_eq!(after_a_wipe(situation), expected, "{left} s");
    }
}

/// Must hold: SAF9
#[test]
fn reservation_that_replaces_a_damaged_history_is_no_rollback() {
    for (reserved, is_rollback) in [(2, true), (3, true), (4, false)] {
        let mut situation = Situation::replica();
        let raw = json!([[0, 0, format!("timeline {reserved} is reserved by b")]]);
        situation.view.history = Some(History { revision: 1_i64.into(), raw, lines: Vec::new() });
        situation.state.rollback.witness.timeline = Some(Timeline(3));
        assert_eq!(situation.state.rollback.lost_timeline(&situation.view).is_some(), is_rollback, "{reserved}");
    }
}
