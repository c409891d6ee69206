//! Decisions in maintenance mode.

use dcs_core::Renewal;
use dcs_core::model::{HistoryLine, Lsn, Role, ServerState, SystemId, Timeline};

use super::{Situation, deeds, standby_answer};
use crate::decide::operator::restart::unfinished_promotion;
use crate::decide::state::action::{Ask, Command, Task};
use crate::decide::state::memory::RewindState;
use crate::types::observation::{DataDir, Monitor};
use crate::types::server::{DivergenceFacts, RecoveryDiff};

/// Must hold: SAF18
#[test]
fn a_paused_primary_goes_on_when_its_renewal_is_refused() {
    let mut situation = Situation::primary().led_by("a").paused();
    situation.renewal = Ok(Renewal::Lost);
    let decision = situation.decide();
    assert_eq!(decision.message, "continue to run as primary after failing to update leader lock in DCS");
    assert!(!deeds(&decision).iter().any(|command| matches!(command, Command::Demote(_))));
}

#[test]
fn a_holder_that_is_not_primary_gives_the_lock_back() {
    let decision = Situation::replica().led_by("a").paused().decide();
    assert_eq!(decision.message, "removed leader lock because postgres is not running as primary");
}

#[test]
fn a_paused_primary_without_the_lock_goes_on() {
    let mut situation = Situation::primary().led_by("b").paused();
    assert_eq!(situation.line(), "continue to run as primary without lock");
}

/// Must hold: SAF18
#[test]
fn no_replica_promotes_itself() {
    let mut situation = Situation::replica().paused();
    assert_eq!(situation.line(), "no action. I am (a)");
    assert!(!situation.asked.contains(&Ask::AcquireLock));
}

#[test]
fn in_pause_the_candidate_of_a_request_is_promoted() {
    let mut situation = Situation::replica().paused().requested(None, Some("a")).peer("b", standby_answer(9000));
    assert!(matches!(situation.decide().task, Some(Task::Promote { .. })));
}

/// Must hold: case 49
#[test]
fn a_primary_with_the_right_identity_takes_the_free_lock() {
    assert_eq!(Situation::primary().paused().line(), "acquired session lock as a leader");
    let mut foreign = Situation::primary().paused();
    foreign.obs.server.system_id = SystemId::parse("7999999999999999999");
    assert_eq!(foreign.line(), "continue to run as primary without lock");
}

/// Must hold: X21
#[test]
fn an_asynchronous_primary_that_has_missed_a_failover_takes_the_lock_only_on_request() {
    let takes_the_lock = |change: fn(Situation) -> Situation| {
        let mut situation = change(Situation::primary().paused().history(&[(1, 900)]));
        situation.decide();
        situation.asked.contains(&Ask::AcquireLock)
    };
    assert!(!takes_the_lock(|situation| situation));
    assert!(takes_the_lock(|situation| situation.requested(None, Some("a"))));
    assert!(!takes_the_lock(|situation| situation.requested(Some("b"), Some("a"))), "a switchover discards no commit");
    let after_pg_upgrade = |mut situation: Situation| {
        situation.view.history.iter_mut().flat_map(|history| &mut history.lines).for_each(|line| line.new_leader = Some("a".to_owned()));
        situation
    };
    assert!(takes_the_lock(after_pg_upgrade));
    let promoted_manually = |mut situation: Situation| {
        situation.state = Situation::replica().paused().decide().state;
        situation.history(&[(1, 900), (2, 950)])
    };
    assert!(takes_the_lock(promoted_manually));
}

/// Must hold: SAF18
#[test]
fn a_stopped_server_is_not_started() {
    let decision = Situation::stopped(Role::Primary).led_by("a").paused().decide();
    assert_eq!(decision.message, "removed leader lock because postgres is not running");
    let decision = Situation::stopped(Role::Replica).led_by("b").paused().decide();
    assert_eq!(decision.message, "postgres is not running");
    assert!(deeds(&decision).contains(&&Command::SetState(ServerState::Stopped)));
    assert_eq!(decision.task, None);
}

#[test]
fn hard_case_88_a_standby_that_was_stopped_in_pause_stays_down_when_the_lock_is_free() {
    for nofailover in [false, true] {
        let mut situation = Situation::stopped(Role::Replica).paused().control_state("shut down in recovery");
        if nofailover {
            situation = situation.tagged("nofailover", true.into());
        }
        let decision = situation.decide();
        assert_eq!((decision.message.as_str(), decision.task), ("postgres is not running", None), "nofailover: {nofailover}");
        assert!(!situation.asked.contains(&Ask::AcquireLock));
    }
}

/// `b` was promoted by hand and `a` stopped by hand; then the pause ends.
#[test]
fn hard_case_87_who_was_promoted_by_hand_leads_and_the_former_primary_is_rewound() {
    let mut promoted = Situation::primary().paused();
    let decision = promoted.decide();
    assert_eq!(decision.message, "acquired session lock as a leader");
    // The pause ends. What it believed about a checkpoint of its own may be of an earlier time.
    let mut leader = Situation::primary().led_by("a");
    leader.state = decision.state;
    leader.state.repair.rewind = RewindState::Checkpoint;
    assert!(deeds(&leader.decide()).contains(&&Command::CheckpointAfterPromotion), "others need it to rewind from here");

    let mut former = Situation::stopped(Role::Primary).led_by("b").control_state("shut down");
    former.obs.server.state = ServerState::Stopped;
    former.state.cluster.was_paused = true;
    former.divergence = Some(DivergenceFacts {
        local_timeline: Timeline(1),
        local_lsn: Lsn(1000),
        local_in_recovery: false,
        checkpoint_end: Some(Lsn(1100)),
        leader_timeline: Timeline(2),
        leader_history: Some(vec![HistoryLine { timeline: 1, lsn: Lsn(900), reason: String::new(), timestamp: None, new_leader: None }]),
        namesake: None,
    });
    assert_eq!(former.line(), "running pg_rewind from b");
}

/// Must hold: case 49, SAF16
#[test]
fn foreign_data_does_not_end_the_agent_in_pause() {
    let mut situation = Situation::primary().led_by("a").paused();
    situation.obs.server.system_id = SystemId::parse("7999999999999999999");
    let decision = situation.decide();
    assert_eq!(decision.message, "released leader key voluntarily due to the system ID mismatch");
    assert!(!deeds(&decision).iter().any(|command| matches!(command, Command::Exit(_))));
}

#[test]
fn leaving_pause_forgets_what_was_known_about_divergence() {
    let mut situation = Situation::primary().led_by("a");
    situation.state.cluster.was_paused = true;
    situation.state.repair.rewind = RewindState::Checkpoint;
    let decision = situation.decide();
    assert!(!decision.state.cluster.was_paused);
    assert_eq!(decision.state.repair.rewind, RewindState::Initial);
}

#[test]
fn an_empty_data_directory_is_left_empty() {
    let mut situation = Situation::stopped(Role::Uninitialized).led_by("b").paused();
    situation.obs.server.data_dir = DataDir::Empty;
    assert_eq!(situation.line(), "running with empty data directory");
}

#[test]
fn in_pause_only_the_named_candidate_moves() {
    let mut situation = Situation::replica().paused().requested(None, Some("b")).peer("b", standby_answer(10));
    assert_eq!(situation.line(), "no action. I am (a)");
}

#[test]
fn in_pause_a_request_for_a_candidate_that_is_gone_is_cleared_by_a_primary() {
    let mut situation = Situation::primary().paused().requested(None, Some("gone"));
    assert_eq!(situation.line(), "acquired session lock as a leader", "the primary then takes the free lock");
    assert!(situation.asked.iter().any(|ask| matches!(ask, Ask::WriteFailover(request, Some(_)) if request.is_empty())));
}

#[test]
fn in_pause_a_switchover_without_candidate_moves_nobody() {
    let mut situation = Situation::replica().paused().requested(Some("b"), None);
    assert_eq!(situation.line(), "no action. I am (a)");
}

#[test]
fn in_pause_a_leader_refuses_a_switchover_without_candidate() {
    let decision = Situation::primary().led_by("a").paused().requested(Some("a"), None).decide();
    assert!(super::says(
        &decision,
        crate::types::severity::Severity::Warning,
        "Switchover is possible only to a specific candidate in a paused state"
    ));
    assert_eq!(decision.task, None);
}

#[test]
fn in_pause_a_holder_that_is_not_primary_looks_at_no_request() {
    let mut situation = Situation::replica().led_by("a").paused().requested(None, Some("a"));
    assert_eq!(situation.line(), "waiting to become primary after promote...");
}

#[test]
fn in_pause_a_starting_server_is_what_its_process_says() {
    let mut situation = Situation::primary().led_by("a").paused();
    situation.obs.server.state = ServerState::Starting;
    let decision = situation.decide();
    assert!(deeds(&decision).contains(&&Command::SetState(ServerState::Running)));
}

#[test]
fn pause_forgets_a_promotion_only_with_its_postmaster() {
    for mut situation in [Situation::replica().paused(), Situation::replica().paused().led_by("b")] {
        situation.obs.server.role = Role::Promoted;
        let decision = situation.decide();
        assert!(!decision.commands.contains(&Command::SetRole(Role::Replica)));

        situation.state = decision.state;
        situation.obs.server.postmaster = super::Postmaster::Running { pid: 43, started_at: 2 };
        assert!(situation.decide().commands.contains(&Command::SetRole(Role::Replica)));
    }
}

/// A store outage also lets the lease lapse.
/// Must hold: SAF18
#[test]
fn revived_lock_demotes_only_a_primary_that_has_missed_a_failover() {
    for has_missed_a_failover in [false, true] {
        let situation = Situation::primary().led_by("a").paused();
        let mut situation = if has_missed_a_failover { situation.history(&[(1, 900)]) } else { situation };
        situation.state.lock.is_verified = false;
        situation.state.lock.revived_at = Some(situation.now);
        let decision = situation.decide();
        assert_eq!(deeds(&decision).iter().any(|command| matches!(command, Command::Demote(_))), has_missed_a_failover);
    }
}

#[test]
fn former_leader_restarts_as_a_primary_only_if_its_control_file_shows_one() {
    for (recovery_file, cluster_state, is_refused) in [
        (false, Some("shut down"), false),
        (false, Some("in production"), false),
        (true, Some("in archive recovery"), false),
        (true, None, false),
        (false, Some("in archive recovery"), true),
        (false, Some("shut down in recovery"), true),
        (false, None, true),
    ] {
        let data_dir = DataDir::Present { recovery_file, backup_label: false, half_rewound: false };
        assert_eq!(unfinished_promotion(&data_dir, cluster_state).is_some(), is_refused, "{recovery_file} {cluster_state:?}");
    }
}

/// Must hold: LIV6
#[test]
fn revived_lock_does_not_rewrite_the_failsafe_key_until_it_is_checked() {
    for is_revived in [false, true] {
        let mut situation = Situation::primary().led_by("a").paused();
        situation.cfg.failsafe_mode = true;
        situation.state.lock.revived_at = is_revived.then_some(situation.now);
        assert_eq!(situation.decide().commands.iter().any(|command| matches!(command, Command::WriteFailsafe(_))), !is_revived);
    }
}

/// An operator has promoted the standby between two cycles, and is stopping it.
/// Must hold: SAF18
#[test]
fn silent_server_is_reconfigured_only_if_it_has_standby_data() {
    for recovery_file in [false, true] {
        let mut situation = Situation::replica().led_by("b").paused();
        situation.obs.server.monitor = Monitor::Failed;
        situation.obs.server.data_dir = DataDir::Present { recovery_file, backup_label: false, half_rewound: false };
        situation.obs.rewind_policy = Default::default();
        situation.recovery_diff = RecoveryDiff::Restart;
        assert_eq!(situation.decide().task.is_some(), recovery_file);
    }
}
