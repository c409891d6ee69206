//! Decisions while a long task is running.

use std::time::Duration;

use dcs_core::Renewal;
use dcs_core::model::{HistoryLine, Lsn, Role, Timeline};

use super::{Situation, effects, standby_answer};
use crate::decide::state::action::{Answer, Ask, Command, DemoteKind};
use crate::types::observation::{DataDir, Monitor, PeerAnswer, PrimaryMonitor, TaskKind};

/// Must hold: case 31
#[test]
fn lock_is_renewed_during_task() {
    let mut situation = Situation::primary().led_by("a").busy(TaskKind::Restart);
    assert_eq!(situation.status_line(), "updated leader lock during a task");
}

/// Must hold: case 43
#[test]
fn crash_recovery_is_cancelled_after_start_timeout() {
    let mut situation = Situation::stopped(Role::Primary).led_by("a").busy(TaskKind::CrashRecovery).peer("b", standby_answer(1000));
    assert_eq!(situation.status_line(), "updated leader lock during a task");
    situation.now = situation.now + Duration::from_secs(300);
    let decision = situation.decide();
    assert_eq!(decision.message, "terminated crash recovery because of startup timeout");
    assert!(effects(&decision).contains(&&Command::CancelTask));
}

/// Must hold: case 30
#[test]
fn lock_loss_during_pre_promote_cancels_promotion() {
    let mut situation = Situation::replica().led_by("b").busy(TaskKind::Promote { pre_promote_pending: true });
    let decision = situation.decide();
    assert_eq!(decision.message, "lost leader before promote");
    assert_eq!(effects(&decision), [&Command::CancelTask]);
}

#[test]
fn lock_loss_during_restart_stops_primary() {
    let mut situation = Situation::primary().led_by("a").busy(TaskKind::Restart);
    situation.renewal = Ok(Renewal::Lost);
    let decision = situation.decide();
    assert_eq!(decision.message, "lost leader lock during a task");
    assert_eq!(effects(&decision), [&Command::Demote(DemoteKind::ImmediateNoLock), &Command::CancelTask], "the demotion comes first");
}

/// Must hold: SAF7
#[test]
fn restart_of_former_primary_is_cancelled_unless_paused() {
    for (is_paused, is_standby, is_cancelled) in [(false, false, true), (true, false, false), (false, true, false)] {
        let situation = Situation::stopped(Role::Demoted).led_by("b").busy(TaskKind::Restart);
        let mut situation = if is_paused { situation.paused() } else { situation };
        situation.obs.server.data_dir = DataDir::Present { recovery_file: is_standby, backup_label: false, half_rewound: false };
        assert_eq!(effects(&situation.decide()).contains(&&Command::CancelTask), is_cancelled, "{is_paused} {is_standby}");
    }
}

/// Must hold: X10, case 32
#[test]
fn lock_loss_during_promotion_stops_server() {
    let mut situation = Situation::replica().led_by("b").busy(TaskKind::Promote { pre_promote_pending: false });
    situation.obs.server.role = Role::Promoted;
    assert_eq!(situation.status_line(), "lost leader lock during a task");
}

#[test]
fn replica_task_continues_without_lock() {
    let mut situation = Situation::replica().led_by("b").busy(TaskKind::Other);
    assert_eq!(situation.status_line(), "a task in progress");
}

/// Must hold: case 89
#[test]
fn lock_loss_does_not_interrupt_task_while_paused() {
    let mut situation = Situation::primary().led_by("b").busy(TaskKind::Restart).paused();
    assert_eq!(situation.status_line(), "a task in progress");
}

#[test]
fn lock_loss_during_demotion_stops_server_immediately() {
    let mut situation = Situation::primary().led_by("b").busy(TaskKind::Demote);
    let decision = situation.decide();
    assert_eq!(decision.message, "lost leader lock during a task");
    assert_eq!(effects(&decision), [&Command::StopImmediately]);
}

/// `b` is the rewind source. A free lock does not cancel the rewind, and neither does a new leader in maintenance mode.
#[test]
fn rewind_is_cancelled_only_when_another_member_leads() {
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
fn leader_repairs_rolled_back_history_while_preparing_stop() {
    for (timeline_of_b, repairs) in [(2, true), (3, false)] {
        let mut answer = standby_answer(1000);
        if let PeerAnswer::Status(status) = &mut answer {
            status.timeline = Some(Timeline(timeline_of_b));
        }
        let mut situation = Situation::primary().led_by("a").busy(TaskKind::Demote).peer("b", answer);
        situation.obs.stop_is_being_prepared = true;
        situation.state.rollback.detected_at = Some(situation.now);
        situation.obs.server.monitor = Monitor::Primary(PrimaryMonitor { timeline: Timeline(2), lsn: Lsn(1000) });
        let line = HistoryLine { timeline: 1, lsn: Lsn(800), reason: String::new(), timestamp: None, new_leader: None };
        situation.files.push((Ask::HistoryFile(Timeline(2)), Answer::HistoryFile(Some((vec![line], String::new())))));
        assert_eq!(situation.decide().commands.iter().any(|command| matches!(command, Command::WriteHistory(_))), repairs);
    }
}
