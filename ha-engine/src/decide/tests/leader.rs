//! Decisions while this node holds the lock, including switchover and failover requests.

use dcs_core::model::{ClusterView, FailoverRequest, Lsn, Role, ScheduledTime, Timeline};
use dcs_core::{InitializeWrite, Renewal};
use jiff::tz::Offset;
use serde_json::json;

use super::{Situation, effects, has_log_line, standby_answer};
use crate::decide::state::action::{Ask, Command, DemoteKind, Task};
use crate::decide::state::memory::{Critical, RewindState};
use crate::types::observation::{Monitor, PeerAnswer, PeerStatus, PrimaryMonitor, StoreFailed};
use crate::types::severity::Severity;

#[test]
fn idle_leader_reports_no_action_and_publishes_status() {
    let mut situation = Situation::primary().led_by("a");
    situation.state.repair.rewind = RewindState::Checkpoint;
    let decision = situation.decide();
    assert_eq!(decision.message, "no action. I am (a), the leader with the lock");
    assert!(decision.commands.iter().any(|command| matches!(command, Command::WriteStatus(status) if status.last_lsn.0 == 1000)));
}

/// Must hold: P14-2
#[test]
fn leader_creates_slots_for_all_members() {
    let decision = Situation::primary().led_by("a").decide();
    let plan = decision.commands.iter().find_map(|command| match command {
        Command::MaintainSlots(plan) => Some(plan.create.clone()),
        _ => None,
    });
    assert_eq!(plan, Some(vec!["b".to_owned(), "c".to_owned()]));
}

#[test]
fn refused_renewal_stops_primary_immediately() {
    let mut situation = Situation::primary().led_by("a");
    situation.renewal = Ok(Renewal::Lost);
    let decision = situation.decide();
    assert_eq!(decision.message, "demoted self because failed to update leader lock in DCS");
    assert!(effects(&decision).contains(&&Command::Demote(DemoteKind::ImmediateNoLock)));
    assert!(decision.state.lock.lease.is_none());
}

#[test]
fn refused_renewal_prevents_promotion_of_standby() {
    let mut situation = Situation::replica().led_by("a");
    situation.renewal = Ok(Renewal::Lost);
    let decision = situation.decide();
    assert_eq!(decision.message, "not promoting because failed to update leader lock in DCS");
    assert_eq!(decision.task, None);
}

/// Must hold: P5-1, case 36
#[test]
fn unresponsive_primary_keeps_role_only_while_lock_is_renewed() {
    let busy = || {
        let mut situation = Situation::primary().led_by("a");
        situation.obs.server.monitor = Monitor::Failed;
        situation
    };
    let decision = busy().decide();
    assert_eq!(decision.message, "no action. I am (a), the leader with the lock");
    assert!(decision.state.lock.lease.is_some() && decision.task.is_none());
    let mut lost = busy();
    lost.renewal = Ok(Renewal::Lost);
    assert!(effects(&lost.decide()).contains(&&Command::Demote(DemoteKind::ImmediateNoLock)));
    let mut without_store = busy();
    without_store.store_lost = true;
    assert!(effects(&without_store.decide()).contains(&&Command::Demote(DemoteKind::Offline)));
}

/// Must hold: case 53
#[test]
fn standby_holding_lock_is_promoted() {
    let mut situation = Situation::replica().led_by("a");
    // The node has led before, and finished the checkpoint after that promotion.
    situation.state.repair.rewind = RewindState::Checkpoint;
    let decision = situation.decide();
    assert_eq!(decision.message, "promoted self to leader because I had the session lock");
    assert!(matches!(decision.task, Some(Task::Promote { .. })));
    assert_eq!(decision.state.server.critical, Critical::Pending);
    assert_eq!(decision.state.repair.rewind, RewindState::Initial, "no member may rewind from this node yet");
}

#[test]
fn accepted_promotion_is_not_requested_again() {
    let mut situation = Situation::replica().led_by("a");
    situation.obs.server.role = Role::Promoted;
    assert_eq!(situation.decide().task, None);
}

/// Must hold: case 29, P8-1
#[test]
fn failed_pre_promote_script_releases_lock() {
    let mut situation = Situation::replica().led_by("a");
    situation.state.server.critical = Critical::Done(false);
    let decision = situation.decide();
    assert_eq!(decision.message, "Promotion cancelled because the pre-promote script failed");
    assert!(effects(&decision).contains(&&Command::ReleaseLock(None)));
    assert_eq!(decision.state.lock.released_at, Some(situation.now));
}

#[test]
fn store_error_during_renewal_demotes_primary() {
    let mut situation = Situation::primary().led_by("a");
    situation.renewal = Err(StoreFailed);
    let decision = situation.decide();
    assert_eq!(decision.message, "demoted self because DCS is not accessible and I was a leader");
    assert!(effects(&decision).contains(&&Command::Demote(DemoteKind::Offline)));
}

/// Must hold: case 11
#[test]
fn leader_restores_missing_initialize_key() {
    let mut situation = Situation::primary().led_by("a");
    situation.view.initialize = None;
    let decision = situation.decide();
    assert!(
        effects(&decision).iter().any(|command| matches!(command, Command::WriteInitialize(InitializeWrite::CreateOnly, _))),
        "{decision:?}"
    );
}

/// Must hold: case 12
#[test]
fn leader_restores_missing_config_key() {
    let mut situation = Situation::primary().led_by("a");
    situation.view.config = None;
    let decision = situation.decide();
    assert!(effects(&decision).contains(&&Command::WriteConfig));
    assert!(!effects(&decision).iter().any(|command| matches!(command, Command::MaintainSlots(_))), "a wiped store drops no slot");
}

/// Other members need this checkpoint before they can rewind from the leader.
/// Must hold: P8-3
#[test]
fn leader_runs_one_checkpoint_after_promotion() {
    let mut situation = Situation::primary().led_by("a");
    assert!(effects(&situation.decide()).contains(&&Command::CheckpointAfterPromotion));
    situation.state.repair.rewind = RewindState::Checkpoint;
    assert!(!effects(&situation.decide()).contains(&&Command::CheckpointAfterPromotion));
}

#[test]
fn history_file_is_read_when_store_lacks_timeline() {
    let mut situation = Situation::primary().led_by("a");
    situation.obs.server.monitor = Monitor::Primary(PrimaryMonitor { timeline: Timeline(2), lsn: Lsn(1000) });
    situation.decide();
    assert!(situation.asked.contains(&Ask::HistoryFile(Timeline(2))));
}

/// The `/history` key was left behind by an abandoned cluster.
#[test]
fn leader_on_first_timeline_clears_stale_history() {
    let mut fresh = Situation::primary().led_by("a").history(&[(1, 800)]);
    fresh.cfg.check_timeline = false;
    let written = |decision: &crate::decide::state::action::Decision| {
        decision.commands.iter().find_map(|command| match command {
            Command::WriteHistory(value) => Some(value.clone()),
            _ => None,
        })
    };
    assert_eq!(written(&fresh.decide()), Some(json!([])));
    let mut kept = Situation::primary().led_by("a");
    assert_eq!(written(&kept.decide()), None, "an empty history is not rewritten");
    kept.view.history = None;
    assert_eq!(written(&kept.decide()), None, "a missing history is not created");
}

#[test]
fn leader_steps_down_for_healthy_candidate() {
    let mut situation = Situation::primary().led_by("a").requested(Some("a"), Some("b")).peer("b", standby_answer(1000));
    let decision = situation.decide();
    assert_eq!(decision.message, "switchover: demoting myself");
    assert!(matches!(decision.task, Some(Task::Demote { ref name, .. }) if name == "switchover: demote"));
}

#[test]
fn leader_rejects_and_clears_switchover_to_unhealthy_candidate() {
    let mut situation = Situation::primary().led_by("a").requested(Some("a"), Some("b"));
    let decision = situation.decide();
    assert_eq!(decision.message, "no action. I am (a), the leader with the lock");
    assert!(has_log_line(&decision, Severity::Warning, "switchover: no healthy members found, switchover is not possible"));
    assert!(situation.asked.iter().any(|ask| matches!(ask, Ask::WriteFailover(request, Some(_)) if request.is_empty())));
}

#[test]
fn leader_rejects_candidate_that_exceeds_lag_limit() {
    let mut situation = Situation::primary().led_by("a").requested(None, Some("b")).peer("b", standby_answer(10));
    situation.cfg.maximum_lag_on_failover = 100;
    let decision = situation.decide();
    assert_eq!(decision.task, None);
    assert!(has_log_line(&decision, Severity::Info, "Member b exceeds maximum replication lag"));
    assert!(has_log_line(&decision, Severity::Warning, "manual failover: no healthy members found, failover is not possible"));
}

/// Must hold: X2
#[test]
fn candidate_on_abandoned_timeline_counts_up_to_switch_point() {
    let case = |lag| {
        let PeerAnswer::Status(status) = standby_answer(5000) else { unreachable!("a status") };
        let abandoned = PeerAnswer::Status(PeerStatus { timeline: Some(Timeline(1)), ..status });
        let mut situation = Situation::primary().led_by("a").history(&[(1, 800)]).requested(Some("a"), Some("b")).peer("b", abandoned);
        situation.obs.server.monitor = Monitor::Primary(PrimaryMonitor { timeline: Timeline(2), lsn: Lsn(1000) });
        situation.cfg.maximum_lag_on_failover = lag;
        situation.decide()
    };
    assert!(has_log_line(&case(199), Severity::Info, "Member b exceeds maximum replication lag"));
    assert!(case(200).task.is_some());
}

#[test]
fn switchover_naming_another_leader_is_refused() {
    let decision = Situation::primary().led_by("a").requested(Some("c"), None).decide();
    assert!(has_log_line(&decision, Severity::Warning, "switchover: leader name does not match: c != a"));
    assert_eq!(decision.task, None);
}

/// Must hold: case 86
#[test]
fn failover_to_current_leader_is_refused() {
    let decision = Situation::primary().led_by("a").requested(None, Some("a")).decide();
    assert!(has_log_line(&decision, Severity::Warning, "manual failover: I am already the leader, no need to failover"));
}

fn scheduled(seconds: i64) -> Situation {
    let mut situation = Situation::primary().led_by("a").peer("b", standby_answer(1000));
    let at = jiff::Timestamp::from_second(situation.wall.as_second() + seconds).expect("in range");
    situation = situation.requested(Some("a"), None);
    if let Some(key) = &mut situation.view.failover {
        key.request = FailoverRequest { scheduled_at: Some(ScheduledTime::new(at, Offset::UTC)), ..key.request.clone() };
    }
    situation
}

/// Must hold: X15
#[test]
fn scheduled_switchover_waits_on_timer_without_blocking() {
    let decision = scheduled(100).decide();
    assert!(has_log_line(&decision, Severity::Info, "Awaiting switchover at"));
    assert_eq!(decision.wake_at, None);
    let mut soon = scheduled(4);
    let decision = soon.decide();
    assert_eq!(decision.wake_at, Some(soon.now + std::time::Duration::from_secs(4)));
    assert_eq!(decision.task, None);
    assert!(scheduled(0).decide().task.is_some());
    let stale = scheduled(-60).decide();
    assert!(has_log_line(&stale, Severity::Warning, "Found a stale switchover value, cleaning up:"));
}

/// Must hold: X10
#[test]
fn refused_renewal_stops_promotion_in_progress() {
    let mut situation = Situation::replica().led_by("a");
    situation.obs.server.role = Role::Promoted;
    situation.renewal = Ok(Renewal::Lost);
    assert!(effects(&situation.decide()).contains(&&Command::Demote(DemoteKind::ImmediateNoLock)));
}

/// Must hold: case 29
#[test]
fn pre_promote_result_is_discarded_when_lock_is_lost() {
    let mut situation = Situation::replica().led_by("b");
    situation.state.server.critical = Critical::Done(false);
    assert_eq!(situation.decide().state.server.critical, Critical::Idle);
}

/// Must hold: X21
#[test]
fn delayed_lock_request_does_not_promote_after_another_leader() {
    let promotes = |change: fn(&mut ClusterView)| {
        let (mut situation, mut view) = (Situation::replica(), Situation::replica().led_by("a").view);
        change(&mut view);
        (situation.cfg.failsafe_mode, situation.reloaded) = (true, Some(view));
        let decision = situation.decide();
        let promotes = matches!(decision.task, Some(Task::Promote { .. }));
        assert_eq!(has_log_line(&decision, Severity::Warning, "another leader wrote to the store"), !promotes);
        promotes
    };
    assert!(promotes(|_| ()));
    assert!(promotes(|view| view.status.last_lsn = Lsn(2000)), "the lag is within the limit");
    assert!(!promotes(|view| view.status.last_lsn = Lsn(1 << 30)));
    assert!(!promotes(|view| view.history = Situation::replica().history(&[(1, 1000)]).view.history));
    assert!(!promotes(|view| view.failsafe = Some(json!({"b": "http://b.example:8008/patroni"}))));
}

/// The cluster is still on its first timeline.
/// Must hold: SAF5
#[test]
fn inherited_lock_does_not_promote_lagging_standby() {
    for (last_lsn, promotes) in [(2000, true), (1 << 30, false)] {
        let mut situation = Situation::replica().led_by("a");
        (situation.state.lock.is_verified, situation.view.status.last_lsn) = (false, Lsn(last_lsn));
        assert_eq!(matches!(situation.decide().task, Some(Task::Promote { .. })), promotes, "{last_lsn}");
    }
}

/// Must hold: SAF17
#[test]
fn leader_resuming_after_lease_expiry_does_not_clear_request() {
    for (seconds_suspended, clears) in [(0, true), (30, false)] {
        let mut situation = Situation::primary().led_by("a").requested(Some("a"), Some("b"));
        situation.now = situation.now + std::time::Duration::from_secs(seconds_suspended);
        situation.decide();
        assert_eq!(situation.asked.iter().any(|ask| matches!(ask, Ask::WriteFailover(..))), clears);
    }
}
