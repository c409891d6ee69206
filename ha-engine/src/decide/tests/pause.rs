//! Decisions in maintenance mode.

use dcs_core::Renewal;
use dcs_core::model::{HistoryLine, Lsn, Role, ServerState, SystemId, Timeline};

use super::{Situation, effects, standby_answer};
use crate::decide::operator::restart::unfinished_promotion;
use crate::decide::state::action::{Ask, Command, Task};
use crate::decide::state::memory::RewindState;
use crate::types::observation::{DataDir, Monitor};
use crate::types::server::{DivergenceFacts, RecoveryDiff};

/// Must hold: SAF18
#[test]
fn paused_primary_keeps_running_after_refused_renewal() {
    let mut situation = Situation::primary().led_by("a").paused();
    situation.renewal = Ok(Renewal::Lost);
    let decision = situation.decide();
    assert_eq!(decision.message, "continue to run as primary after failing to update leader lock in DCS");
    assert!(!effects(&decision).iter().any(|command| matches!(command, Command::Demote(_))));
}

#[test]
fn paused_standby_holding_lock_releases_it() {
    let decision = Situation::replica().led_by("a").paused().decide();
    assert_eq!(decision.message, "removed leader lock because postgres is not running as primary");
}

#[test]
fn paused_primary_keeps_running_without_lock() {
    let mut situation = Situation::primary().led_by("b").paused();
    assert_eq!(situation.status_line(), "continue to run as primary without lock");
}

/// Must hold: SAF18
#[test]
fn paused_replica_does_not_take_free_lock() {
    let mut situation = Situation::replica().paused();
    assert_eq!(situation.status_line(), "no action. I am (a)");
    assert!(!situation.asked.contains(&Ask::AcquireLock));
}

#[test]
fn requested_candidate_is_promoted_while_paused() {
    let mut situation = Situation::replica().paused().requested(None, Some("a")).peer("b", standby_answer(9000));
    assert!(matches!(situation.decide().task, Some(Task::Promote { .. })));
}

/// Must hold: case 49
#[test]
fn paused_primary_takes_free_lock_only_with_matching_system_id() {
    assert_eq!(Situation::primary().paused().status_line(), "acquired session lock as a leader");
    let mut foreign = Situation::primary().paused();
    foreign.obs.server.system_id = SystemId::parse("7999999999999999999");
    assert_eq!(foreign.status_line(), "continue to run as primary without lock");
}

/// The primary has missed a failover in an asynchronous cluster.
/// Must hold: X21
#[test]
fn outdated_paused_primary_takes_lock_only_on_request() {
    let takes_the_lock = |change: fn(Situation) -> Situation| {
        let mut situation = change(Situation::primary().paused().history(&[(1, 900)]));
        situation.decide();
        situation.asked.contains(&Ask::AcquireLock)
    };
    assert!(!takes_the_lock(|situation| situation));
    assert!(takes_the_lock(|situation| situation.requested(None, Some("a"))));
    assert!(!takes_the_lock(|situation| situation.requested(Some("b"), Some("a"))), "a switchover must not discard commits");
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
fn stopped_server_is_not_started_while_paused() {
    let decision = Situation::stopped(Role::Primary).led_by("a").paused().decide();
    assert_eq!(decision.message, "removed leader lock because postgres is not running");
    let decision = Situation::stopped(Role::Replica).led_by("b").paused().decide();
    assert_eq!(decision.message, "postgres is not running");
    assert!(effects(&decision).contains(&&Command::SetState(ServerState::Stopped)));
    assert_eq!(decision.task, None);
}

/// Must hold: case 88
#[test]
fn stopped_standby_stays_down_with_free_lock_while_paused() {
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

/// An operator promotes one node and stops the former primary. Then maintenance mode ends.
/// Must hold: case 87
#[test]
fn manually_promoted_node_leads_and_former_primary_is_rewound() {
    let mut promoted = Situation::primary().paused();
    let decision = promoted.decide();
    assert_eq!(decision.message, "acquired session lock as a leader");
    // Maintenance mode ends. The checkpoint that the agent remembers may belong to an earlier promotion.
    let mut leader = Situation::primary().led_by("a");
    leader.state = decision.state;
    leader.state.repair.rewind = RewindState::Checkpoint;
    assert!(effects(&leader.decide()).contains(&&Command::CheckpointAfterPromotion), "a rewind from this node needs the checkpoint");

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
    assert_eq!(former.status_line(), "running pg_rewind from b");
}

/// Must hold: case 49, SAF16
#[test]
fn system_id_mismatch_does_not_exit_agent_while_paused() {
    let mut situation = Situation::primary().led_by("a").paused();
    situation.obs.server.system_id = SystemId::parse("7999999999999999999");
    let decision = situation.decide();
    assert_eq!(decision.message, "released leader key voluntarily due to the system ID mismatch");
    assert!(!effects(&decision).iter().any(|command| matches!(command, Command::Exit(_))));
}

#[test]
fn end_of_pause_resets_rewind_state() {
    let mut situation = Situation::primary().led_by("a");
    situation.state.cluster.was_paused = true;
    situation.state.repair.rewind = RewindState::Checkpoint;
    let decision = situation.decide();
    assert!(!decision.state.cluster.was_paused);
    assert_eq!(decision.state.repair.rewind, RewindState::Initial);
}

#[test]
fn empty_data_directory_stays_empty_while_paused() {
    let mut situation = Situation::stopped(Role::Uninitialized).led_by("b").paused();
    situation.obs.server.data_dir = DataDir::Empty;
    assert_eq!(situation.status_line(), "running with empty data directory");
}

#[test]
fn paused_replica_ignores_request_for_another_candidate() {
    let mut situation = Situation::replica().paused().requested(None, Some("b")).peer("b", standby_answer(10));
    assert_eq!(situation.status_line(), "no action. I am (a)");
}

#[test]
fn paused_primary_clears_request_for_absent_candidate() {
    let mut situation = Situation::primary().paused().requested(None, Some("gone"));
    assert_eq!(situation.status_line(), "acquired session lock as a leader", "the primary then takes the free lock");
    assert!(situation.asked.iter().any(|ask| matches!(ask, Ask::WriteFailover(request, Some(_)) if request.is_empty())));
}

#[test]
fn paused_replica_ignores_switchover_without_candidate() {
    let mut situation = Situation::replica().paused().requested(Some("b"), None);
    assert_eq!(situation.status_line(), "no action. I am (a)");
}

#[test]
fn paused_leader_refuses_switchover_without_candidate() {
    let decision = Situation::primary().led_by("a").paused().requested(Some("a"), None).decide();
    assert!(super::has_log_line(
        &decision,
        crate::types::severity::Severity::Warning,
        "Switchover is possible only to a specific candidate in a paused state"
    ));
    assert_eq!(decision.task, None);
}

#[test]
fn paused_candidate_holding_lock_waits_for_its_promotion() {
    let mut situation = Situation::replica().led_by("a").paused().requested(None, Some("a"));
    assert_eq!(situation.status_line(), "waiting to become primary after promote...");
}

/// In maintenance mode the server's state is derived from its process.
#[test]
fn paused_agent_marks_starting_server_as_running() {
    let mut situation = Situation::primary().led_by("a").paused();
    situation.obs.server.state = ServerState::Starting;
    let decision = situation.decide();
    assert!(effects(&decision).contains(&&Command::SetState(ServerState::Running)));
}

#[test]
fn paused_agent_keeps_promoted_role_until_postmaster_changes() {
    for mut situation in [Situation::replica().paused(), Situation::replica().paused().led_by("b")] {
        situation.obs.server.role = Role::Promoted;
        let decision = situation.decide();
        assert!(!decision.commands.contains(&Command::SetRole(Role::Replica)));

        situation.state = decision.state;
        situation.obs.server.postmaster = super::Postmaster::Running { pid: 43, started_at: 2 };
        assert!(situation.decide().commands.contains(&Command::SetRole(Role::Replica)));
    }
}

/// A lock is revived if a renewal succeeds after the lease has lapsed. A store outage without a failover can also cause that.
/// Must hold: SAF18
#[test]
fn revived_lock_demotes_only_primary_that_missed_failover() {
    for has_missed_a_failover in [false, true] {
        let situation = Situation::primary().led_by("a").paused();
        let mut situation = if has_missed_a_failover { situation.history(&[(1, 900)]) } else { situation };
        situation.state.lock.is_verified = false;
        situation.state.lock.revived_at = Some(situation.now);
        let decision = situation.decide();
        assert_eq!(effects(&decision).iter().any(|command| matches!(command, Command::Demote(_))), has_missed_a_failover);
    }
}

#[test]
fn restart_as_primary_requires_primary_state_in_control_file() {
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
fn failsafe_key_is_not_written_until_revived_lock_is_checked() {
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
fn unresponsive_server_is_reconfigured_only_if_it_is_standby() {
    for recovery_file in [false, true] {
        let mut situation = Situation::replica().led_by("b").paused();
        situation.obs.server.monitor = Monitor::Failed;
        situation.obs.server.data_dir = DataDir::Present { recovery_file, backup_label: false, half_rewound: false };
        situation.obs.rewind_policy = Default::default();
        situation.recovery_diff = RecoveryDiff::Restart;
        assert_eq!(situation.decide().task.is_some(), recovery_file);
    }
}
