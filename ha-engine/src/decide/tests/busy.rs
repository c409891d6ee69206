//! Decisions while a long task is running.

use std::time::Duration;

use dcs_core::Renewal;
use dcs_core::model::{HistoryLine, Lsn, Role, Timeline};

use super::{Situation, deeds, standby_answer};
use crate::decide::state::action::{Answer, Ask, Command, DemoteKind};
use crate::types::observation::{DataDir, Monitor, PeerAnswer, PrimaryMonitor, TaskKind};

/// Must hold: case 31
#[test]
fn the_lock_is_renewed_during_a_task() {
    let mut situation = Situation::primary().led_by("a").busy(TaskKind::Restart);
    assert_eq!(situation.line(), "updated leader lock during a task");
}

#[test]
fn hard_case_43_a1_crash_recovery_that_takes_too_long_makes_room() {
    let mut situation = Situation::stopped(Role::Primary).led_by("a").busy(TaskKind::CrashRecovery).peer("b", standby_answer(1000));
    assert_eq!(situation.line(), "updated leader lock during a task");
    situation.now = situation.now + Duration::from_secs(300);
    let decision = situation.decide();
    assert_eq!(decision.message, "terminated crash recovery because of startup timeout");
    assert!(deeds(&decision).contains(&&Command::CancelTask));
}

#[test]
fn hard_case_30_a3_losing_the_lock_during_pre_promote_cancels_the_promotion() {
    let mut situation = Situation::replica().led_by("b").busy(TaskKind::Promote { pre_promote_pending: true });
    let decision = situation.decide();
    assert_eq!(decision.message, "lost leader before promote");
    assert_eq!(deeds(&decision), [&Command::CancelTask]);
}

#[test]
fn losing_the_lock_during_a_restart_stops_the_primary() {
    let mut situation = Situation::primary().led_by("a").busy(TaskKind::Restart);
    situation.renewal = Ok(Renewal::Lost);
    let decision = situation.decide();
    assert_eq!(decision.message, "lost leader lock during a task");
    assert_eq!(deeds(&decision), [&Command::Demote(DemoteKind::ImmediateNoLock), &Command::CancelTask], "clients go first");
}

/// Must hold: SAF7
#[test]
fn restart_of_a_former_primary_ends_with_maintenance_mode() {
    for (is_paused, is_standby, is_cancelled) in [(false, false, true), (true, false, false), (false, true, false)] {
        let situation = Situation::stopped(Role::Demoted).led_by("b").busy(TaskKind::Restart);
        let mut situation = if is_paused { situation.paused() } else { situation };
        situation.obs.server.data_dir = DataDir::Present { recovery_file: is_standby, backup_label: false, half_rewound: false };
        assert_eq!(deeds(&situation.decide()).contains(&&Command::CancelTask), is_cancelled, "{is_paused} {is_standby}");
    }
}

/// Must hold: X10
#[test]
fn hard_case_32_x10_losing_the_lock_during_a_promotion_stops_it_too() {
    let mut situation = Situation::replica().led_by("b").busy(TaskKind::Promote { pre_promote_pending: false });
    situation.obs.server.role = Role::Promoted;
    assert_eq!(situation.line(), "lost leader lock during a task");
}

#[test]
fn a_task_of_a_replica_just_goes_on() {
    let mut situation = Situation::replica().led_by("b").busy(TaskKind::Other);
    assert_eq!(situation.line(), "a task in progress");
}

#[test]
fn hard_case_89_in_pause_a_lost_lock_interrupts_nothing() {
    let mut situation = Situation::primary().led_by("b").busy(TaskKind::Restart).paused();
    assert_eq!(situation.line(), "a task in progress");
}

#[test]
fn losing_the_lock_during_a_demotion_stops_the_server_at_once() {
    let mut situation = Situation::primary().led_by("b").busy(TaskKind::Demote);
    let decision = situation.decide();
    assert_eq!(decision.message, "lost leader lock during a task");
    assert_eq!(deeds(&decision), [&Command::StopImmediately]);
}

#[test]
fn a_rewind_is_cancelled_only_when_another_member_has_replaced_its_source() {
    let stopped = || Situation::stopped(Role::Demoted).busy(TaskKind::Rewind);
    for (mut situation, is_cancelled) in
        [(stopped().led_by("c"), true), (stopped().led_by("b"), false), (stopped(), false), (stopped().led_by("c").paused(), false)]
    {
        situation.state.repair.rewind_source = Some("b".into());
        assert_eq!(situation.decide().commands.contains(&Command::CancelTask), is_cancelled);
    }
}

/// Must hold: LIV12
#[test]
fn leader_repairs_a_rolled_back_history_while_it_prepares_a_stop() {
    for (timeline_of_b, repairs) in [(2, true), (3, false)] {
        let mut answer = standby_answer(1000);
        if let PeerAnswer::Status(status) = &mut answer {
            status.timeline = Some(Timeline(timeline_of_b));
        }
        let mut situation = Situation::primary().led_by("a").busy(TaskKind::Demote).peer("b", answer);
        situation.input.stop_is_being_prepared = true;
        situation.state.rollback.detected_at = Some(situation.now);
        situation.obs.server.monitor = Monitor::Primary(PrimaryMonitor { timeline: Timeline(2), lsn: Lsn(1000) });
        let line = HistoryLine { timeline: 1, lsn: Lsn(800), reason: String::new(), timestamp: None, new_leader: None };
        situation.files.push((Ask::HistoryFile(Timeline(2)), Answer::HistoryFile(Some((vec![line], String::new())))));
        assert_eq!(situation.decide().commands.iter().any(|command| matches!(command, Command::WriteHistory(_))), repairs);
    }
}
