//! Decisions during a store outage and after a wipe.

use std::time::Duration;

use dcs_core::model::{History, Role, Timeline};
use serde_json::json;

use super::{Situation, effects};
use crate::decide::state::action::{Ask, Command, DemoteKind};
use crate::types::observation::TaskKind;

fn without_store(mut situation: Situation) -> Situation {
    situation.store_lost = true;
    situation
}

/// Must hold: case 1
#[test]
fn store_outage_demotes_primary_before_lock_expires() {
    let decision = without_store(Situation::primary()).decide();
    assert_eq!(decision.message, "demoted self because DCS is not accessible and I was a leader");
    assert!(effects(&decision).contains(&&Command::Demote(DemoteKind::Offline)));
    assert!(!decision.commands.contains(&Command::TouchMember), "the member key cannot be written anyway");
}

#[test]
fn standby_keeps_running_during_store_outage() {
    let decision = without_store(Situation::replica()).decide();
    assert_eq!(decision.message, "DCS is not accessible");
    assert!(effects(&decision).is_empty());
}

#[test]
fn store_outage_leaves_paused_or_stopped_primary_unchanged() {
    assert!(effects(&without_store(Situation::primary().paused()).decide()).is_empty());
    assert!(effects(&without_store(Situation::stopped(Role::Primary)).decide()).is_empty());
}

/// Must hold: X10
#[test]
fn store_outage_stops_promotion_in_progress() {
    let mut situation = without_store(Situation::replica());
    situation.obs.server.role = Role::Promoted;
    assert!(effects(&situation.decide()).contains(&&Command::Demote(DemoteKind::Offline)));
}

/// Must hold: X9, case 104
#[test]
fn store_outage_cancels_running_task_unless_it_is_demotion() {
    let decision = without_store(Situation::primary().busy(TaskKind::Restart)).decide();
    assert_eq!(effects(&decision), [&Command::CancelTask, &Command::Demote(DemoteKind::Offline)]);
    let decision = without_store(Situation::primary().busy(TaskKind::Demote)).decide();
    assert!(effects(&decision).is_empty(), "the running demotion already stops the server");
}

#[test]
fn bootstrap_continues_during_store_outage() {
    let mut situation = without_store(Situation::primary());
    situation.state.server.bootstrapping = true;
    assert!(effects(&situation.decide()).is_empty(), "there is no lock yet that could be lost");
}

/// Deletes `/initialize` from the view and decides. Returns whether the agent exits, writes `/initialize`, and requests the lock.
fn after_wipe(mut situation: Situation) -> [bool; 3] {
    situation.view.initialize = None;
    let commands = situation.decide().commands;
    let exits = commands.iter().any(|command| matches!(command, Command::Exit(_)));
    [exits, commands.iter().any(|command| matches!(command, Command::WriteInitialize(..))), situation.asked.contains(&Ask::AcquireLock)]
}

/// Must hold: X30
#[test]
fn restarted_standby_waits_for_manual_failover_after_store_wipe() {
    let restarted = || {
        let mut situation = Situation::replica();
        situation.state.server.managed = false;
        situation.state.cluster.addresses.insert("b".to_owned(), "http://b.example:8008/patroni".to_owned());
        situation
    };
    assert_eq!(after_wipe(restarted()), [false, false, false]);
    assert_eq!(after_wipe(restarted().requested(None, Some("b"))), [false, false, false]);
    assert_eq!(after_wipe(restarted().requested(None, Some("a"))), [false, true, true]);
}

/// Must hold: X30
#[test]
fn initialize_key_is_restored_once_former_lease_expires() {
    for (left, expected) in [(1, [false, false, false]), (0, [false, true, true])] {
        let mut situation = Situation::replica();
        situation.state.rollback.lease_until = Some(situation.now + Duration::from_secs(left));
        assert_eq!(after_wipe(situation), expected, "{left} s");
    }
}

/// Must hold: SAF9
#[test]
fn reservation_replacing_damaged_history_is_not_a_rollback() {
    for (reserved, is_rollback) in [(2, true), (3, true), (4, false)] {
        let mut situation = Situation::replica();
        let raw = json!([[0, 0, format!("timeline {reserved} is reserved by b")]]);
        situation.view.history = Some(History { revision: 1_i64.into(), raw, lines: Vec::new() });
        situation.state.rollback.witness.timeline = Some(Timeline(3));
        assert_eq!(situation.state.rollback.lost_timeline(&situation.view).is_some(), is_rollback, "{reserved}");
    }
}
