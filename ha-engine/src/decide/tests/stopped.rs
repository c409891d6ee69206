//! Decisions with no data, another cluster's data, or a stopped server.

use std::time::Duration;

use dcs_core::model::{Lsn, Role, ServerState, SystemId, Timeline};

use super::{SYSTEM_ID, Situation, deeds, member, standby_answer};
use crate::decide::state::action::{Ask, AtExit, Command, DemoteKind, Task};
use crate::decide::state::history_line::RESERVED;
use crate::decide::state::memory::{Critical, RefusedRewind, RewindState};
use crate::decide::state::stray::FollowerRecord;
use crate::settings::SyncMode;
use crate::types::observation::{DataDir, Postmaster, RewindPolicy};
use crate::types::server::CallbackEvent;

fn empty() -> Situation {
    let mut situation = Situation::stopped(Role::Uninitialized);
    situation.obs.server.data_dir = DataDir::Empty;
    situation.obs.server.system_id = None;
    situation.obs.server.state = ServerState::Stopped;
    situation
}

fn brand_new() -> Situation {
    let mut situation = empty();
    situation.view = dcs_core::model::ClusterView::default();
    situation
}

#[test]
fn the_first_node_bootstraps_a_new_cluster() {
    let mut situation = brand_new();
    let decision = situation.decide();
    assert_eq!(decision.message, "trying to bootstrap a new cluster");
    assert_eq!(decision.task, Some(Task::Bootstrap));
    assert!(decision.state.server.bootstrapping);
}

#[test]
fn an_empty_node_does_not_bootstrap_beside_a_member_with_data() {
    // The other member's role and position, the position in `/status`, and whether this node bootstraps.
    let cases = [
        ("replica", Some(1000), 0, false),
        ("primary", None, 1000, false),
        ("uninitialized", None, 1000, true),
        ("primary", None, 0, false),
    ];
    for (role, position, last, bootstraps) in cases {
        let (mut situation, mut other) = (brand_new(), member("b"));
        (other.record.role, other.record.xlog_location) = (Some(role.to_owned()), position.map(Lsn));
        (situation.view.members, situation.view.status.last_lsn) = (vec![other], Lsn(last));
        assert_eq!(situation.decide().task == Some(Task::Bootstrap), bootstraps, "{role}, {position:?}, {last}");
    }
}

#[test]
fn a_rewound_node_that_stops_during_its_start_in_maintenance_mode_stays_stopped() {
    let mut situation = Situation::stopped(Role::Replica).led_by("b").control_state("in archive recovery").paused();
    (situation.state.server.recovering, situation.state.repair.rewind) = (true, RewindState::Success);
    situation.state = situation.decide().state;
    assert_eq!(situation.line(), "postgres is not running");
}

#[test]
fn an_empty_node_waits_one_ttl_for_the_members_of_a_wiped_store() {
    let mut situation = brand_new();
    situation.state.rollback.detected_at = Some(situation.now);
    assert_eq!(situation.decide().task, None);
    situation.now = situation.now + situation.cfg.ttl;
    assert_eq!(situation.decide().task, Some(Task::Bootstrap));
}

/// Must hold: P9-1
#[test]
fn only_one_node_bootstraps() {
    let mut situation = brand_new();
    situation.written = false;
    let decision = situation.decide();
    assert_eq!(decision.message, "failed to acquire initialize lock");
    assert_eq!(decision.task, None);
}

/// Must hold: P9-8, C4-1
#[test]
fn the_others_wait() {
    let mut situation = brand_new();
    situation.view.initialize = Some(String::new());
    assert_eq!(situation.line(), "waiting for leader to bootstrap");
    let mut situation = brand_new();
    situation.obs.may_bootstrap = false;
    assert_eq!(situation.line(), "waiting for leader to bootstrap", "without a bootstrap section no cluster is made");
    let mut nofailover = brand_new().tagged("nofailover", true.into());
    assert_eq!(nofailover.line(), "waiting for leader to bootstrap", "whoever may not lead makes none");
}

#[test]
fn a_new_node_copies_the_leader() {
    let decision = empty().led_by("b").decide();
    assert_eq!(decision.message, "trying to bootstrap from leader 'b'");
    assert!(matches!(decision.task, Some(Task::Clone { ref name, .. }) if name == "bootstrap from leader 'b'"));
}

#[test]
fn a_new_node_waits_for_the_promotion_of_its_source() {
    for (role, is_standby_cluster, has_other_source, clones) in [
        ("replica", false, false, false),
        ("promoted", false, false, false),
        ("master", false, false, true),
        ("replica", true, false, true),
        ("replica", false, true, true),
    ] {
        let mut situation = empty().led_by("b");
        situation.view.members[1].record.role = Some(role.to_owned());
        situation.view.members[2].record.tags.0.insert("clonefrom".to_owned(), has_other_source.into());
        situation.cfg.standby_cluster = is_standby_cluster.then(crate::settings::StandbyCluster::default);
        let decision = situation.decide();
        assert_eq!(matches!(decision.task, Some(Task::Clone { .. })), clones, "{role}: {decision:?}");
        assert!(clones || decision.watch_members);
    }
}

/// Must hold: P22a-3
#[test]
fn the_first_copies_of_a_new_cluster_do_not_wait_for_a_spread_checkpoint() {
    let fast = |mut situation: Situation| match situation.decide().task {
        Some(Task::Clone { source, .. }) => source.fast_checkpoint,
        other => panic!("{other:?}"),
    };
    assert!(fast(empty().led_by("b")));
    let mut in_use = empty().led_by("b");
    in_use.view.members[2].record.replication_state = Some("streaming".to_owned());
    assert!(!fast(in_use), "somebody streams already");
    let mut old = empty().led_by("b");
    old.view.members[1].record.timeline = Some(Timeline(2));
    assert!(!fast(old));

    let unpublished = || {
        let mut situation = empty().led_by("b");
        situation.view.members[1].record.timeline = None;
        situation
    };
    assert!(fast(unpublished()), "the leader has not published its timeline yet");
    let mut promoted = unpublished();
    promoted.view.history =
        Some(dcs_core::model::History { revision: 1_i64.into(), raw: serde_json::json!([[1, 2, ""]]), lines: Vec::new() });
    assert!(!fast(promoted), "the cluster has had a promotion");
}

/// Must hold: P10-7, G4
#[test]
fn it_prefers_a_member_that_offers_itself() {
    let mut situation = empty().led_by("b");
    for member in &mut situation.view.members {
        if member.name == "c" {
            member.record.tags.0.insert("clonefrom".to_owned(), true.into());
        }
    }
    assert_eq!(situation.line(), "trying to bootstrap from replica 'c'");
}

#[test]
fn hard_case_45_c14_a_leader_that_lost_its_data_gives_the_lock_back() {
    let decision = empty().led_by("a").decide();
    assert_eq!(decision.message, "released leader key voluntarily as data dir empty and currently leader");
    assert!(deeds(&decision).contains(&&Command::ReleaseLock(None)));

    let mut unreadable = empty().led_by("a");
    unreadable.obs.server.data_dir = DataDir::Inaccessible("input/output error".to_owned());
    let decision = unreadable.decide();
    assert_eq!(decision.message, "released leader key voluntarily as data dir not accessible and currently leader");
    let mut first = brand_new();
    first.obs.server.data_dir = DataDir::Inaccessible("input/output error".to_owned());
    let decision = first.decide();
    assert_eq!(
        (decision.message.as_str(), decision.task),
        ("data directory is not accessible: input/output error", None),
        "no new cluster"
    );
}

/// Must hold: P11-3, SAF16
#[test]
fn hard_case_49_c17_foreign_data_end_the_agent_and_its_server() {
    let mut situation = Situation::replica().led_by("b");
    situation.obs.server.system_id = SystemId::parse("7999999999999999999");
    let decision = situation.decide();
    assert_eq!(decision.message, "system ID mismatch, node a belongs to a different cluster: 7000000000000000001 != 7999999999999999999");
    assert!(matches!(deeds(&decision).as_slice(), [Command::Exit(reason)] if reason.postgres == AtExit::IsShutDown));
}

/// Must hold: P11-2
#[test]
fn hard_case_48_c18_a_running_standby_without_a_cluster_is_not_taken_over() {
    let mut situation = Situation::replica();
    situation.view = dcs_core::model::ClusterView::default();
    situation.state.server.managed = false;
    let decision = situation.decide();
    assert!(matches!(deeds(&decision).as_slice(), [.., Command::Exit(reason)] if reason.postgres == AtExit::GoesOn), "{decision:?}");
}

#[test]
fn a_running_standby_that_the_store_knows_restores_a_deleted_initialize_key() {
    let evidence: [fn(&mut dcs_core::model::ClusterView, &dcs_core::model::MemberName); 2] =
        [|view, me| view.sync.record.leader = Some(me.clone()), |view, me| view.status.retain_slots = vec![me.to_string()]];
    for add in evidence {
        let mut situation = Situation::replica();
        situation.view = dcs_core::model::ClusterView::default();
        add(&mut situation.view, &situation.obs.me);
        situation.state.server.managed = false;
        let decision = situation.decide();
        assert!(deeds(&decision).iter().any(|command| matches!(command, Command::WriteInitialize(..))), "{decision:?}");
        assert!(!deeds(&decision).iter().any(|command| matches!(command, Command::Exit(_))), "{decision:?}");
    }
}

/// Must hold: P11-1
#[test]
fn a_running_primary_without_a_cluster_becomes_its_leader() {
    let mut situation = Situation::primary();
    situation.view = dcs_core::model::ClusterView::default();
    situation.state.server.managed = false;
    let decision = situation.decide();
    assert_eq!(decision.message, "acquired session lock as a leader");
    assert!(deeds(&decision).iter().any(|command| matches!(command, Command::WriteInitialize(..))));
}

/// Must hold: P12-1
#[test]
fn hard_case_38_r6_a_crashed_primary_that_holds_the_lock_is_started_again_wherever_it_was() {
    for state in ["in production", "in crash recovery", "shutting down", "shut down"] {
        let mut situation = Situation::stopped(Role::Primary).led_by("a").control_state(state);
        let decision = situation.decide();
        assert_eq!(decision.message, "starting primary after failure", "{state}");
        assert_eq!(decision.task, Some(Task::StartPrimaryAfterFailure { timeout: Some(Duration::from_secs(300)) }), "{state}");
        assert!(decision.state.server.recovering);
    }
}

#[test]
fn a_crashed_primary_whose_lease_has_lapsed_starts_read_only() {
    let mut situation = Situation::stopped(Role::Primary).led_by("a").control_state("shut down");
    situation.state.lock.is_verified = false;
    assert_eq!(situation.decide().message, "starting as readonly because i had the session lock");
}

/// Must hold: P12-2
#[test]
fn hard_case_40_r4_it_fails_over_at_once_if_that_is_configured_and_possible() {
    let mut situation = Situation::stopped(Role::Primary).led_by("a").control_state("in production").peer("b", standby_answer(1000));
    situation.cfg.primary_start_timeout = Duration::ZERO;
    let decision = situation.decide();
    assert_eq!(decision.message, "stopped PostgreSQL to fail over after a crash");
    assert!(deeds(&decision).contains(&&Command::Demote(DemoteKind::Immediate)));
}

/// Must hold: X11
#[test]
fn hard_case_41_x11_with_nobody_to_fail_over_to_it_is_started_instead() {
    let mut situation = Situation::stopped(Role::Primary).led_by("a").control_state("in production");
    situation.cfg.primary_start_timeout = Duration::ZERO;
    assert_eq!(situation.decide().task, Some(Task::StartPrimaryAfterFailure { timeout: None }));
}

/// Must hold: P12-3
#[test]
fn a_crashed_node_without_the_lock_recovers_before_it_is_compared() {
    let mut situation = Situation::stopped(Role::Primary).led_by("b").control_state("in production");
    let decision = situation.decide();
    assert_eq!(decision.task, Some(Task::CrashRecovery));
    assert!(decision.state.server.crash_recovery_started.is_some());
}

#[test]
fn hard_case_44_r8_a_backup_label_is_left_to_postgresql() {
    let mut situation = Situation::stopped(Role::Primary).led_by("b").control_state("in production");
    situation.obs.server.data_dir = DataDir::Present { recovery_file: false, backup_label: true, half_rewound: false };
    for version in [150_000, 140_000] {
        situation.obs.server.major_version = Some(version);
        assert_eq!(situation.line(), "starting as a secondary", "{version}");
    }
}

#[test]
fn a_leader_starts_read_only_after_single_user_recovery() {
    let mut situation = Situation::stopped(Role::Demoted).led_by("a").control_state("shut down");
    situation.state.server.crash_recovery_started = Some(situation.now);
    situation.obs.server.state = ServerState::Stopped;
    let decision = situation.decide();
    assert_eq!(decision.message, "starting as readonly because i had the session lock");
    assert!(matches!(decision.task, Some(Task::Follow { ref plan, .. }) if plan.upstream.is_none()));
}

#[test]
fn a_stopped_replica_is_started() {
    let mut situation = Situation::stopped(Role::Replica).led_by("b").control_state("shut down in recovery");
    assert_eq!(situation.line(), "starting as a secondary");
    assert!(situation.asked.iter().any(|ask| matches!(ask, Ask::Divergence(_))), "it compares first");
}

#[test]
fn a_rewound_node_is_not_compared_again_before_its_start() {
    let mut situation = Situation::stopped(Role::Replica).led_by("b").control_state("in archive recovery");
    situation.state.repair.rewind = RewindState::Success;
    assert_eq!(situation.line(), "starting as a secondary");
    assert!(!situation.asked.iter().any(|ask| matches!(ask, Ask::Divergence(_))));
}

/// Must hold: SAF12
#[test]
fn hard_case_54_what_a_failed_rewind_has_left_is_not_started() {
    for state in ["in archive recovery", "shut down", "shut down in recovery"] {
        let mut situation = Situation::stopped(Role::Replica).led_by("b").control_state(state);
        situation.state.repair.rewind = RewindState::Failed;
        let decision = situation.decide();
        assert_eq!(decision.message, "this node stays out until it is reinitialized: it can neither be rewound nor follow the leader");
        assert!(decision.task.is_none() && !decision.state.server.recovering);
    }
}

/// The cause may be a missing privilege on the leader. The retry must not need an agent restart.
#[test]
fn a_rewind_that_has_changed_nothing_is_tried_again_after_growing_pauses() {
    let mut situation = Situation::stopped(Role::Replica).led_by("b").control_state("shut down in recovery");
    situation.state.repair.rewind = RewindState::Need;
    let accounted_for = |situation: &mut Situation| match situation.decide().task {
        Some(Task::Rewind { accounted_for, .. }) => Some(accounted_for),
        _ => None,
    };
    assert_eq!(accounted_for(&mut situation), Some(false));
    situation.state.repair.wal_accounted_for = Some("b".to_owned());
    for pause in [10, 20, 40, 80, 160, 300, 300] {
        let refused = RefusedRewind::after(situation.state.repair.refused_rewind.as_ref(), "b", situation.now);
        assert_eq!(refused.again_at, situation.now + Duration::from_secs(pause));
        situation.state.repair.refused_rewind = Some(refused.clone());
        let waits = situation.decide();
        assert_eq!((waits.task, waits.wake_at), (None, Some(refused.again_at)));
        situation.now = refused.again_at;
        assert_eq!(accounted_for(&mut situation), Some(true), "its WAL is kept once");
    }
    situation.now = situation.now + Duration::from_secs(1);
    situation.state.repair.refused_rewind = Some(RefusedRewind::after(None, "b", situation.now));
    assert_eq!(accounted_for(&mut situation.led_by("c")), Some(false), "another leader may have what it needs");
    let mut running = Situation::replica().led_by("b");
    running.state.repair.refused_rewind = Some(RefusedRewind::after(None, "b", running.now));
    assert_eq!(running.decide().state.repair.refused_rewind, None, "its data are others by now");
}

/// Must hold: SAF12
#[test]
fn hard_case_54_what_an_interrupted_rewind_has_left_is_rewound_again_and_neither_recovered_nor_started() {
    const STAYS_OUT: &str = "a rewind was interrupted: this node stays out until it is rewound to a leader or reinitialized";
    let half_rewound = |mut situation: Situation| {
        situation.obs.server.data_dir = DataDir::Present { recovery_file: false, backup_label: false, half_rewound: true };
        situation
    };
    for state in ["shut down", "in archive recovery", "in production"] {
        let stopped = || half_rewound(Situation::stopped(Role::Replica).control_state(state));
        let alone = stopped().decide();
        assert_eq!((alone.message.as_str(), &alone.task, alone.state.server.recovering), (STAYS_OUT, &None, false), "{state}");
        assert_eq!(stopped().led_by("b").line(), "running pg_rewind from b", "{state}");
        let mut rebuilt = stopped().led_by("b");
        rebuilt.obs.rewind_policy = RewindPolicy { can_rewind: false, rebuild_diverged: true };
        assert_eq!(rebuilt.line(), "reinitializing due to diverged timelines", "{state}");
        rebuilt.obs.rewind_policy.rebuild_diverged = false;
        assert_eq!(rebuilt.line(), STAYS_OUT, "{state}");
        let leads = stopped().led_by("a").decide();
        assert!(leads.task.is_none() && deeds(&leads).contains(&&Command::ReleaseLock(None)), "{state}: {leads:?}");
    }
    // Started by hand, it is not promoted.
    let mut running = half_rewound(Situation::replica());
    assert!(running.decide().task.is_none() && !running.asked.contains(&Ask::AcquireLock));
    assert_eq!(half_rewound(Situation::replica()).led_by("b").line(), "running pg_rewind from b");
}

/// Must hold: P12-4
#[test]
fn hard_case_39_p1_a_leader_that_cannot_be_started_gives_the_lock_back() {
    let mut situation = Situation::stopped(Role::Primary).led_by("a");
    situation.state.server.recovering = true;
    let decision = situation.decide();
    assert_eq!(decision.message, "removed leader key after trying and failing to start postgres");
    let told = [Command::SetRole(Role::Demoted), Command::Call(CallbackEvent::RoleChange), Command::ReleaseLock(None)];
    assert!(told.iter().all(|command| deeds(&decision).contains(&command)), "{:?}", decision.commands);
    assert!(decision.task.is_none(), "the next attempt comes with the next cycle");
}

#[test]
fn others_say_that_it_failed_and_try_again() {
    let mut situation = Situation::stopped(Role::Replica).led_by("b");
    situation.state.server.recovering = true;
    let decision = situation.decide();
    assert_eq!(decision.message, "failed to start postgres");
    assert!(!decision.state.server.recovering);
}

/// The leader to which it was rewound has died, and its successor is on a timeline that began earlier.
#[test]
fn a_rewound_node_that_does_not_start_is_compared_again() {
    let mut situation = Situation::stopped(Role::Replica).led_by("b").control_state("in archive recovery");
    situation.state.server.recovering = true;
    situation.state.repair.rewind = RewindState::Success;
    situation.state = situation.decide().state;
    assert_eq!(situation.line(), "starting as a secondary");
    assert!(situation.asked.iter().any(|ask| matches!(ask, Ask::Divergence(_))));
}

/// Must hold: P9-4
#[test]
fn hard_case_101_b1_a_failed_bootstrap_is_undone_and_ends_the_agent() {
    let mut situation = Situation::stopped(Role::Uninitialized);
    situation.state.server.bootstrapping = true;
    situation.state.server.critical = Critical::Done(false);
    situation.view.initialize = Some(String::new());
    let decision = situation.decide();
    assert_eq!(decision.message, "Failed to bootstrap cluster");
    assert!(deeds(&decision).contains(&&Command::CancelInitialize) && deeds(&decision).contains(&&Command::MoveDataDirectoryAside));
    situation.view.initialize = Some("7000000000000000002".to_owned());
    assert!(!deeds(&situation.decide()).contains(&&Command::CancelInitialize), "the identifier of somebody who was faster stays");
}

/// It lacks the users that replicas connect with, so it must not be adopted.
///
/// Must hold: P9-4
#[test]
fn hard_case_101_half_a_cluster_whose_agent_was_killed_is_undone() {
    let half = |initialize: Option<&str>, members| {
        let mut situation = Situation::primary();
        situation.obs.server.unfinished = true;
        situation.state.server.managed = false;
        situation.view = dcs_core::model::ClusterView { initialize: initialize.map(str::to_owned), members, ..Default::default() };
        situation
    };
    let undone = |situation: &mut Situation| {
        let decision = situation.decide();
        let undone = [Command::StopImmediately, Command::MoveDataDirectoryAside].iter().all(|command| deeds(&decision).contains(&command));
        (undone, deeds(&decision).contains(&&Command::CancelInitialize))
    };
    assert_eq!(undone(&mut half(Some(""), Vec::new())), (true, true));
    // Another node may be bootstrapping by now, or have finished.
    assert_eq!(undone(&mut half(Some(""), vec![member("b")])), (true, false));
    assert_eq!(undone(&mut half(None, Vec::new())), (true, false));
    assert_eq!(undone(&mut half(Some("7000000000000000002"), vec![member("b")]).led_by("b")), (true, false));
    // It is in use all the same, or nothing may be done.
    assert_eq!(undone(&mut half(Some(SYSTEM_ID), Vec::new())), (false, false));
    assert_eq!(undone(&mut half(Some(""), vec![member("a")]).led_by("a")), (false, false));
    assert_eq!(undone(&mut half(Some(""), Vec::new()).paused()), (false, false));
}

/// Otherwise all nodes would wait for that bootstrap for ever.
#[test]
fn hard_case_101_a_bootstrap_whose_agent_was_killed_is_begun_anew() {
    let mut situation = brand_new();
    situation.obs.server.unfinished = true;
    situation.view.initialize = Some(String::new());
    let mut other = member("b");
    other.record.state = Some("stopped".to_owned());
    situation.view.members = vec![other];
    let decision = situation.decide();
    assert_eq!(decision.task, Some(Task::Bootstrap));
    assert!(!situation.asked.contains(&Ask::ClaimBootstrap), "the claim is there");
    situation.view.members[0].record.state = Some("initializing new cluster".to_owned());
    assert_eq!(situation.line(), "waiting for leader to bootstrap", "it is the claim of another node by now");
}

#[test]
fn a_new_cluster_is_finished_and_then_announced() {
    let mut situation = Situation::primary();
    situation.view = dcs_core::model::ClusterView { initialize: Some(String::new()), ..Default::default() };
    situation.state.server.bootstrapping = true;
    situation.state.server.critical = Critical::Pending;
    assert_eq!(situation.decide().task, Some(Task::PostBootstrap));
    situation.state.server.critical = Critical::Done(true);
    let decision = situation.decide();
    assert_eq!(decision.message, "initialized a new cluster");
    assert!(deeds(&decision).contains(&&Command::WriteConfig));
    assert!(decision.state.lock.lease.is_some() && !decision.state.server.bootstrapping);
}

/// The store was wiped during the bootstrap. This node must not take the lock from the new leader.
///
/// Must hold: SAF16
#[test]
fn a_new_cluster_is_given_up_when_another_node_leads_one_by_then() {
    let finished = |initialize: &str| {
        let mut situation = Situation::primary();
        situation.view.initialize = Some(initialize.to_owned());
        situation.state.server.bootstrapping = true;
        situation.state.server.critical = Critical::Done(true);
        situation
    };
    for mut situation in [finished("").led_by("b"), finished("7000000000000000002").led_by("b"), finished("7000000000000000002")] {
        let decision = situation.decide();
        assert_eq!(decision.message, "Failed to bootstrap cluster");
        assert!(!situation.asked.contains(&Ask::TakeLock));
        assert!(deeds(&decision).contains(&&Command::MoveDataDirectoryAside));
        assert!(!deeds(&decision).contains(&&Command::CancelInitialize), "the key is the other node's");
    }
}

#[test]
fn hard_case_42_s2_a_leader_that_starts_for_too_long_makes_room() {
    let mut situation = Situation::primary().led_by("a").peer("b", standby_answer(1000));
    situation.obs.server.state = ServerState::Starting;
    situation.obs.server.monitor = crate::types::observation::Monitor::NotAsked;
    situation.obs.server.since = situation.now;
    assert_eq!(situation.line(), "PostgreSQL is still starting up, 300 seconds until timeout");
    situation.now = situation.now + Duration::from_secs(300);
    assert_eq!(situation.line(), "stopped PostgreSQL because of startup timeout");
    situation.peers.clear();
    assert_eq!(situation.line(), "primary start has timed out, but continuing to wait because failover is not possible");
}

/// A killed agent can leave `pg_rewind` running. A second one would corrupt the data.
#[test]
fn whoever_works_on_the_data_directory_is_waited_for() {
    for leader in ["a", "b"] {
        let mut situation = Situation::stopped(Role::Demoted).led_by(leader).control_state("shut down");
        situation.obs.server.postmaster = Postmaster::SingleUser { pid: 42 };
        let decision = situation.decide();
        assert_eq!(decision.message, "waiting for process 42, which works on the data directory");
        assert!(deeds(&decision).is_empty() && decision.task.is_none(), "{decision:?}");
    }
}

#[test]
fn data_without_identity_is_reported_and_left_alone() {
    let mut situation = Situation::stopped(Role::Replica).led_by("b");
    situation.obs.server.system_id = None;
    let decision = situation.decide();
    assert_eq!(decision.message, "data dir for the cluster is not empty, but system ID is invalid; consider doing reinitialize");
    assert!(deeds(&decision).is_empty() && decision.task.is_none());
}

#[test]
fn a_primary_without_identity_is_stopped_only_if_another_node_leads() {
    for (mut situation, is_stopped) in [
        (Situation::primary().led_by("b"), true),
        (Situation::primary().led_by("b").paused(), false),
        (Situation::primary().led_by("a"), false),
        (Situation::replica().led_by("b"), false),
    ] {
        situation.obs.server.system_id = None;
        let decision = situation.decide();
        assert_eq!(deeds(&decision).contains(&&Command::StopImmediately), is_stopped, "{decision:?}");
    }
}

/// The machine crashed during a base backup. The node must recover without a manual reinitialization.
#[test]
fn half_a_copy_is_made_anew_once_there_is_a_leader() {
    let mut situation = empty().led_by("b");
    situation.obs.server.data_dir = DataDir::HalfCopy;
    let decision = situation.decide();
    assert_eq!(decision.message, "trying to bootstrap from leader 'b'");
    assert!(matches!(decision.task, Some(Task::Clone { .. })));
    // There is a cluster, whatever the store says: no new one is made.
    let mut situation = brand_new();
    situation.obs.server.data_dir = DataDir::HalfCopy;
    let decision = situation.decide();
    assert_eq!((decision.message.as_str(), decision.task), ("waiting for leader to bootstrap", None));
}

#[test]
fn hard_case_100_n5_a_method_that_needs_no_leader_is_used_without_one() {
    let mut situation = empty();
    situation.view.initialize = Some("7000000000000000001".to_owned());
    situation.obs.has_leaderless_method = true;
    assert_eq!(situation.line(), "trying to bootstrap (without leader)");
    situation.view.initialize = Some(String::new());
    assert_eq!(situation.line(), "waiting for leader to bootstrap", "not while somebody bootstraps");
}

#[test]
fn a_bootstrap_waits_for_the_end_of_recovery() {
    let mut situation = Situation::replica();
    situation.state.server.bootstrapping = true;
    situation.state.server.critical = Critical::Pending;
    assert_eq!(situation.line(), "waiting for end of recovery after bootstrap");
}

#[test]
fn a_good_start_forgets_the_recovery_and_the_rewind_before_it() {
    let mut situation = Situation::replica().led_by("b");
    situation.state.server.recovering = true;
    situation.state.server.crash_recovery_started = Some(situation.now);
    situation.state.repair.rewind = RewindState::Success;
    let decision = situation.decide();
    assert!(!decision.state.server.recovering && decision.state.server.crash_recovery_started.is_none());
    assert_eq!(decision.state.repair.rewind, RewindState::Initial);
}

#[test]
fn a_lock_lost_while_starting_stops_the_server() {
    let mut situation = Situation::primary().led_by("a");
    situation.obs.server.state = ServerState::Starting;
    situation.renewal = Ok(dcs_core::Renewal::Lost);
    let decision = situation.decide();
    assert_eq!(decision.message, "stopped PostgreSQL while starting up because leader key was lost");
    assert!(deeds(&decision).contains(&&Command::Demote(DemoteKind::ImmediateNoLock)));
}

/// Must hold: P6-4
#[test]
fn a_standby_that_is_starting_goes_on_as_usual() {
    let mut situation = Situation::replica().led_by("b");
    situation.obs.server.state = ServerState::Starting;
    assert_eq!(situation.line(), "no action. I am (a), a secondary, and following a leader (b)");
}

/// Must hold: SAF12
#[test]
fn a_crashed_standby_gets_single_user_recovery_only_if_it_does_not_start() {
    let mut situation = Situation::stopped(Role::Replica).led_by("b").control_state("in archive recovery");
    (situation.state.repair.rewind, situation.divergence) = (RewindState::Need, super::replica::diverged());
    situation.state.repair.started_for_rewind = false;
    let decision = situation.decide();
    assert!(matches!(&decision.task, Some(Task::Follow { plan, .. }) if plan.upstream.is_none()), "{:?}", decision.task);
    situation.state = decision.state;
    assert_eq!(situation.decide().task, Some(Task::CrashRecovery));
}

#[test]
fn a_manual_promotion_is_noticed_after_a_crash() {
    for (state, backup_label, is_follower, is_manual) in [
        ("in production", false, true, true),
        ("in production", true, true, false),
        ("in production", false, false, false),
        ("in archive recovery", false, true, false),
    ] {
        let mut situation = Situation::stopped(Role::Replica).control_state(state);
        situation.obs.server.data_dir = DataDir::Present { recovery_file: false, backup_label, half_rewound: false };
        situation.state.timelines.is_follower = is_follower;
        assert_eq!(situation.decide().state.timelines.stray.is_manual, is_manual, "{state}, {backup_label}, {is_follower}");
    }
}

/// Patroni leaves the record as it is when it promotes the node.
#[test]
fn a_record_of_a_standby_is_stale_if_the_store_shows_its_election() {
    let crashed = || Situation::stopped(Role::Primary).control_state("in production");
    let led_in_sync_key = |leader: &str| {
        let mut situation = crashed();
        (situation.cfg.synchronous_mode, situation.view.sync.record.leader) = (SyncMode::Quorum, Some(leader.into()));
        situation
    };
    let promoted_in_history = |leader: &str| {
        let mut situation = crashed().history(&[(1, 500)]);
        situation.view.history.as_mut().unwrap().lines[0].new_leader = Some(leader.to_owned());
        situation
    };
    let reserved_by = |node: &str| {
        let mut situation = crashed().history(&[]);
        situation.view.history.as_mut().unwrap().raw = serde_json::json!([[0, 0, format!("timeline 2{RESERVED}{node}")]]);
        situation
    };
    for (leader, rolled_back, is_manual) in [("a", false, false), ("b", false, true), ("a", true, true)] {
        for (evidence, mut situation) in [
            ("the lock", Situation::primary().led_by(leader)),
            ("/sync", led_in_sync_key(leader)),
            ("/history", promoted_in_history(leader)),
            ("a reservation", reserved_by(leader)),
        ] {
            situation.state.lock.lease = None;
            situation.state.rollback.detected_at = rolled_back.then_some(situation.now);
            situation.state.timelines.is_follower = true;
            situation.state.timelines.inherited_follower = Some(FollowerRecord { timeline: Some(Timeline(1)), is_fork: false });
            situation.obs.server.data_dir = DataDir::Present { recovery_file: false, backup_label: false, half_rewound: false };
            assert_eq!(
                situation.decide().state.timelines.stray.is_manual,
                is_manual,
                "{evidence} names {leader}, rolled back: {rolled_back}"
            );
        }
    }
}
