//! Decisions with no data, another cluster's data, or a stopped server.

use std::time::Duration;

use dcs_core::model::{Lsn, Role, ServerState, SystemId, Timeline};

use super::{SYSTEM_ID, Situation, effects, member, standby_answer};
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
fn first_node_bootstraps_new_cluster() {
    let mut situation = brand_new();
    let decision = situation.decide();
    assert_eq!(decision.message, "trying to bootstrap a new cluster");
    assert_eq!(decision.task, Some(Task::Bootstrap));
    assert!(decision.state.server.bootstrapping);
}

#[test]
fn empty_node_does_not_bootstrap_if_member_has_data() {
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
fn rewound_node_that_fails_to_start_stays_down_while_paused() {
    let mut situation = Situation::stopped(Role::Replica).led_by("b").control_state("in archive recovery").paused();
    (situation.state.server.recovering, situation.state.repair.rewind) = (true, RewindState::Success);
    situation.state = situation.decide().state;
    assert_eq!(situation.status_line(), "postgres is not running");
}

#[test]
fn empty_node_waits_one_ttl_for_members_after_store_wipe() {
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
    situation.writes_succeed = false;
    let decision = situation.decide();
    assert_eq!(decision.message, "failed to acquire initialize lock");
    assert_eq!(decision.task, None);
}

/// Must hold: P9-8, C4-1
#[test]
fn nodes_that_may_not_bootstrap_wait_for_leader() {
    let mut situation = brand_new();
    situation.view.initialize = Some(String::new());
    assert_eq!(situation.status_line(), "waiting for leader to bootstrap");
    let mut situation = brand_new();
    situation.obs.may_bootstrap = false;
    assert_eq!(situation.status_line(), "waiting for leader to bootstrap", "a node without a bootstrap section creates no cluster");
    let mut nofailover = brand_new().tagged("nofailover", true.into());
    assert_eq!(nofailover.status_line(), "waiting for leader to bootstrap", "a nofailover node creates no cluster");
}

#[test]
fn new_node_clones_leader() {
    let decision = empty().led_by("b").decide();
    assert_eq!(decision.message, "trying to bootstrap from leader 'b'");
    assert!(matches!(decision.task, Some(Task::Clone { ref name, .. }) if name == "bootstrap from leader 'b'"));
}

#[test]
fn new_node_waits_until_clone_source_is_promoted() {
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
fn first_clones_of_new_cluster_use_fast_checkpoint() {
    let fast = |mut situation: Situation| match situation.decide().task {
        Some(Task::Clone { source, .. }) => source.fast_checkpoint,
        other => panic!("{other:?}"),
    };
    assert!(fast(empty().led_by("b")));
    let mut in_use = empty().led_by("b");
    in_use.view.members[2].record.replication_state = Some("streaming".to_owned());
    assert!(!fast(in_use), "another standby is already streaming");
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
fn new_node_prefers_member_tagged_clonefrom() {
    let mut situation = empty().led_by("b");
    for member in &mut situation.view.members {
        if member.name == "c" {
            member.record.tags.0.insert("clonefrom".to_owned(), true.into());
        }
    }
    assert_eq!(situation.status_line(), "trying to bootstrap from replica 'c'");
}

/// Must hold: case 45
#[test]
fn leader_that_lost_its_data_releases_lock() {
    let decision = empty().led_by("a").decide();
    assert_eq!(decision.message, "released leader key voluntarily as data dir empty and currently leader");
    assert!(effects(&decision).contains(&&Command::ReleaseLock(None)));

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
        "a node with an inaccessible data directory creates no cluster"
    );
}

/// Must hold: P11-3, SAF16, case 49
#[test]
fn system_id_mismatch_shuts_down_agent_and_server() {
    let mut situation = Situation::replica().led_by("b");
    situation.obs.server.system_id = SystemId::parse("7999999999999999999");
    let decision = situation.decide();
    assert_eq!(decision.message, "system ID mismatch, node a belongs to a different cluster: 7000000000000000001 != 7999999999999999999");
    assert!(matches!(effects(&decision).as_slice(), [Command::Exit(reason)] if reason.postgres == AtExit::IsShutDown));
}

/// Must hold: P11-2, case 48
#[test]
fn running_standby_is_not_adopted_into_empty_store() {
    let mut situation = Situation::replica();
    situation.view = dcs_core::model::ClusterView::default();
    situation.state.server.managed = false;
    let decision = situation.decide();
    assert!(matches!(effects(&decision).as_slice(), [.., Command::Exit(reason)] if reason.postgres == AtExit::GoesOn), "{decision:?}");
}

/// `/sync` or `/status` shows that the standby belongs to the cluster.
#[test]
fn known_standby_restores_deleted_initialize_key() {
    let evidence: [fn(&mut dcs_core::model::ClusterView, &dcs_core::model::MemberName); 2] =
        [|view, me| view.sync.record.leader = Some(me.clone()), |view, me| view.status.retain_slots = vec![me.to_string()]];
    for add in evidence {
        let mut situation = Situation::replica();
        situation.view = dcs_core::model::ClusterView::default();
        add(&mut situation.view, &situation.obs.me);
        situation.state.server.managed = false;
        let decision = situation.decide();
        assert!(effects(&decision).iter().any(|command| matches!(command, Command::WriteInitialize(..))), "{decision:?}");
        assert!(!effects(&decision).iter().any(|command| matches!(command, Command::Exit(_))), "{decision:?}");
    }
}

/// Must hold: P11-1
#[test]
fn running_primary_becomes_leader_in_empty_store() {
    let mut situation = Situation::primary();
    situation.view = dcs_core::model::ClusterView::default();
    situation.state.server.managed = false;
    let decision = situation.decide();
    assert_eq!(decision.message, "acquired session lock as a leader");
    assert!(effects(&decision).iter().any(|command| matches!(command, Command::WriteInitialize(..))));
}

/// Must hold: P12-1, case 38
#[test]
fn crashed_primary_with_lock_restarts_from_any_control_state() {
    for state in ["in production", "in crash recovery", "shutting down", "shut down"] {
        let mut situation = Situation::stopped(Role::Primary).led_by("a").control_state(state);
        let decision = situation.decide();
        assert_eq!(decision.message, "starting primary after failure", "{state}");
        assert_eq!(decision.task, Some(Task::StartPrimaryAfterFailure { timeout: Some(Duration::from_secs(300)) }), "{state}");
        assert!(decision.state.server.recovering);
    }
}

#[test]
fn crashed_primary_with_lapsed_lease_starts_read_only() {
    let mut situation = Situation::stopped(Role::Primary).led_by("a").control_state("shut down");
    situation.state.lock.is_verified = false;
    assert_eq!(situation.decide().message, "starting as readonly because i had the session lock");
}

/// Must hold: P12-2, case 40
#[test]
fn zero_start_timeout_fails_over_immediately_after_crash() {
    let mut situation = Situation::stopped(Role::Primary).led_by("a").control_state("in production").peer("b", standby_answer(1000));
    situation.cfg.primary_start_timeout = Duration::ZERO;
    let decision = situation.decide();
    assert_eq!(decision.message, "stopped PostgreSQL to fail over after a crash");
    assert!(effects(&decision).contains(&&Command::Demote(DemoteKind::Immediate)));
}

/// Must hold: X11, case 41
#[test]
fn zero_start_timeout_restarts_primary_if_no_candidate_exists() {
    let mut situation = Situation::stopped(Role::Primary).led_by("a").control_state("in production");
    situation.cfg.primary_start_timeout = Duration::ZERO;
    assert_eq!(situation.decide().task, Some(Task::StartPrimaryAfterFailure { timeout: None }));
}

/// Must hold: P12-3
#[test]
fn crashed_primary_without_lock_recovers_before_comparison() {
    let mut situation = Situation::stopped(Role::Primary).led_by("b").control_state("in production");
    let decision = situation.decide();
    assert_eq!(decision.task, Some(Task::CrashRecovery));
    assert!(decision.state.server.crash_recovery_started.is_some());
}

/// Must hold: case 44
#[test]
fn backup_label_prevents_single_user_recovery() {
    let mut situation = Situation::stopped(Role::Primary).led_by("b").control_state("in production");
    situation.obs.server.data_dir = DataDir::Present { recovery_file: false, backup_label: true, half_rewound: false };
    for version in [150_000, 140_000] {
        situation.obs.server.major_version = Some(version);
        assert_eq!(situation.status_line(), "starting as a secondary", "{version}");
    }
}

#[test]
fn leader_starts_read_only_after_single_user_recovery() {
    let mut situation = Situation::stopped(Role::Demoted).led_by("a").control_state("shut down");
    situation.state.server.crash_recovery_started = Some(situation.now);
    situation.obs.server.state = ServerState::Stopped;
    let decision = situation.decide();
    assert_eq!(decision.message, "starting as readonly because i had the session lock");
    assert!(matches!(decision.task, Some(Task::Follow { ref plan, .. }) if plan.upstream.is_none()));
}

#[test]
fn stopped_replica_is_started() {
    let mut situation = Situation::stopped(Role::Replica).led_by("b").control_state("shut down in recovery");
    assert_eq!(situation.status_line(), "starting as a secondary");
    assert!(situation.asked.iter().any(|ask| matches!(ask, Ask::Divergence(_))), "the divergence check precedes the start");
}

#[test]
fn rewound_node_starts_without_another_divergence_check() {
    let mut situation = Situation::stopped(Role::Replica).led_by("b").control_state("in archive recovery");
    situation.state.repair.rewind = RewindState::Success;
    assert_eq!(situation.status_line(), "starting as a secondary");
    assert!(!situation.asked.iter().any(|ask| matches!(ask, Ask::Divergence(_))));
}

/// Must hold: SAF12, case 54
#[test]
fn server_is_not_started_after_failed_rewind() {
    for state in ["in archive recovery", "shut down", "shut down in recovery"] {
        let mut situation = Situation::stopped(Role::Replica).led_by("b").control_state(state);
        situation.state.repair.rewind = RewindState::Failed;
        let decision = situation.decide();
        assert_eq!(decision.message, "this node stays out until it is reinitialized: it can neither be rewound nor follow the leader");
        assert!(decision.task.is_none() && !decision.state.server.recovering);
    }
}

/// The rewind failed before it changed anything, perhaps for lack of a privilege on the leader. The retry must not need an agent restart.
#[test]
fn refused_rewind_is_retried_with_backoff() {
    let mut situation = Situation::stopped(Role::Replica).led_by("b").control_state("shut down in recovery");
    situation.state.repair.rewind = RewindState::Need;
    let accounted_for = |situation: &mut Situation| match situation.decide().task {
        Some(Task::Rewind { accounted_for, .. }) => Some(accounted_for),
        _ => None,
    };
    assert_eq!(accounted_for(&mut situation), Some(false));
    situation.state.repair.wal_accounted_for = Some("b".to_owned());
    for delay in [10, 20, 40, 80, 160, 300, 300] {
        let refused = RefusedRewind::after(situation.state.repair.refused_rewind.as_ref(), "b", situation.now);
        assert_eq!(refused.again_at, situation.now + Duration::from_secs(delay));
        situation.state.repair.refused_rewind = Some(refused.clone());
        let waits = situation.decide();
        assert_eq!((waits.task, waits.wake_at), (None, Some(refused.again_at)));
        situation.now = refused.again_at;
        assert_eq!(accounted_for(&mut situation), Some(true), "the discarded WAL is saved only once");
    }
    situation.now = situation.now + Duration::from_secs(1);
    situation.state.repair.refused_rewind = Some(RefusedRewind::after(None, "b", situation.now));
    assert_eq!(accounted_for(&mut situation.led_by("c")), Some(false), "a rewind from another leader starts without delay");
    let mut running = Situation::replica().led_by("b");
    running.state.repair.refused_rewind = Some(RefusedRewind::after(None, "b", running.now));
    assert_eq!(running.decide().state.repair.refused_rewind, None, "a running server clears the backoff, because its data has changed");
}

/// The half-rewound data directory is neither recovered nor started.
/// Must hold: SAF12, case 54
#[test]
fn interrupted_rewind_is_repeated_before_any_start() {
    const STAYS_OUT: &str = "a rewind was interrupted: this node stays out until it is rewound to a leader or reinitialized";
    let half_rewound = |mut situation: Situation| {
        situation.obs.server.data_dir = DataDir::Present { recovery_file: false, backup_label: false, half_rewound: true };
        situation
    };
    for state in ["shut down", "in archive recovery", "in production"] {
        let stopped = || half_rewound(Situation::stopped(Role::Replica).control_state(state));
        let leaderless = stopped().decide();
        assert_eq!(
            (leaderless.message.as_str(), &leaderless.task, leaderless.state.server.recovering),
            (STAYS_OUT, &None, false),
            "{state}"
        );
        assert_eq!(stopped().led_by("b").status_line(), "running pg_rewind from b", "{state}");
        let mut rebuilt = stopped().led_by("b");
        rebuilt.obs.rewind_policy = RewindPolicy { can_rewind: false, rebuild_diverged: true };
        assert_eq!(rebuilt.status_line(), "reinitializing due to diverged timelines", "{state}");
        rebuilt.obs.rewind_policy.rebuild_diverged = false;
        assert_eq!(rebuilt.status_line(), STAYS_OUT, "{state}");
        let leads = stopped().led_by("a").decide();
        assert!(leads.task.is_none() && effects(&leads).contains(&&Command::ReleaseLock(None)), "{state}: {leads:?}");
    }
    // A half-rewound server that an operator has started is not promoted.
    let mut running = half_rewound(Situation::replica());
    assert!(running.decide().task.is_none() && !running.asked.contains(&Ask::AcquireLock));
    assert_eq!(half_rewound(Situation::replica()).led_by("b").status_line(), "running pg_rewind from b");
}

/// Must hold: P12-4, case 39
#[test]
fn leader_that_fails_to_start_releases_lock() {
    let mut situation = Situation::stopped(Role::Primary).led_by("a");
    situation.state.server.recovering = true;
    let decision = situation.decide();
    assert_eq!(decision.message, "removed leader key after trying and failing to start postgres");
    let expected = [Command::SetRole(Role::Demoted), Command::Call(CallbackEvent::RoleChange), Command::ReleaseLock(None)];
    assert!(expected.iter().all(|command| effects(&decision).contains(&command)), "{:?}", decision.commands);
    assert!(decision.task.is_none(), "the next cycle retries the start");
}

#[test]
fn replica_reports_failed_start_and_retries() {
    let mut situation = Situation::stopped(Role::Replica).led_by("b");
    situation.state.server.recovering = true;
    let decision = situation.decide();
    assert_eq!(decision.message, "failed to start postgres");
    assert!(!decision.state.server.recovering);
}

/// The leader to which the node was rewound has failed, and its successor is on a timeline that began earlier.
#[test]
fn rewound_node_that_fails_to_start_is_compared_again() {
    let mut situation = Situation::stopped(Role::Replica).led_by("b").control_state("in archive recovery");
    situation.state.server.recovering = true;
    situation.state.repair.rewind = RewindState::Success;
    situation.state = situation.decide().state;
    assert_eq!(situation.status_line(), "starting as a secondary");
    assert!(situation.asked.iter().any(|ask| matches!(ask, Ask::Divergence(_))));
}

/// Must hold: P9-4, case 101
#[test]
fn failed_bootstrap_is_undone_and_agent_exits() {
    let mut situation = Situation::stopped(Role::Uninitialized);
    situation.state.server.bootstrapping = true;
    situation.state.server.critical = Critical::Done(false);
    situation.view.initialize = Some(String::new());
    let decision = situation.decide();
    assert_eq!(decision.message, "Failed to bootstrap cluster");
    assert!(effects(&decision).contains(&&Command::CancelInitialize) && effects(&decision).contains(&&Command::MoveDataDirectoryAside));
    situation.view.initialize = Some("7000000000000000002".to_owned());
    assert!(!effects(&situation.decide()).contains(&&Command::CancelInitialize), "the system identifier of another node is not deleted");
}

/// The agent was killed during the bootstrap. The server lacks the users that replicas connect with, so it must not be adopted.
///
/// Must hold: P9-4, case 101
#[test]
fn partly_bootstrapped_server_is_stopped_and_moved_aside() {
    let unfinished = |initialize: Option<&str>, members| {
        let mut situation = Situation::primary();
        situation.obs.server.unfinished = true;
        situation.state.server.managed = false;
        situation.view = dcs_core::model::ClusterView { initialize: initialize.map(str::to_owned), members, ..Default::default() };
        situation
    };
    let undone = |situation: &mut Situation| {
        let decision = situation.decide();
        let undone =
            [Command::StopImmediately, Command::MoveDataDirectoryAside].iter().all(|command| effects(&decision).contains(&command));
        (undone, effects(&decision).contains(&&Command::CancelInitialize))
    };
    assert_eq!(undone(&mut unfinished(Some(""), Vec::new())), (true, true));
    // Another node may have started or finished a bootstrap since.
    assert_eq!(undone(&mut unfinished(Some(""), vec![member("b")])), (true, false));
    assert_eq!(undone(&mut unfinished(None, Vec::new())), (true, false));
    assert_eq!(undone(&mut unfinished(Some("7000000000000000002"), vec![member("b")]).led_by("b")), (true, false));
    // The data is kept if the cluster already uses it, and in maintenance mode.
    assert_eq!(undone(&mut unfinished(Some(SYSTEM_ID), Vec::new())), (false, false));
    assert_eq!(undone(&mut unfinished(Some(""), vec![member("a")]).led_by("a")), (false, false));
    assert_eq!(undone(&mut unfinished(Some(""), Vec::new()).paused()), (false, false));
}

/// The agent was killed during the bootstrap. Without a new attempt, all nodes would wait for that bootstrap forever.
/// Must hold: case 101
#[test]
fn interrupted_bootstrap_is_started_again() {
    let mut situation = brand_new();
    situation.obs.server.unfinished = true;
    situation.view.initialize = Some(String::new());
    let mut other = member("b");
    other.record.state = Some("stopped".to_owned());
    situation.view.members = vec![other];
    let decision = situation.decide();
    assert_eq!(decision.task, Some(Task::Bootstrap));
    assert!(!situation.asked.contains(&Ask::ClaimBootstrap), "the claim in /initialize already exists");
    situation.view.members[0].record.state = Some("initializing new cluster".to_owned());
    assert_eq!(situation.status_line(), "waiting for leader to bootstrap", "the claim belongs to another node");
}

#[test]
fn post_bootstrap_runs_before_cluster_is_initialized() {
    let mut situation = Situation::primary();
    situation.view = dcs_core::model::ClusterView { initialize: Some(String::new()), ..Default::default() };
    situation.state.server.bootstrapping = true;
    situation.state.server.critical = Critical::Pending;
    assert_eq!(situation.decide().task, Some(Task::PostBootstrap));
    situation.state.server.critical = Critical::Done(true);
    let decision = situation.decide();
    assert_eq!(decision.message, "initialized a new cluster");
    assert!(effects(&decision).contains(&&Command::WriteConfig));
    assert!(decision.state.lock.lease.is_some() && !decision.state.server.bootstrapping);
}

/// The store was wiped during the bootstrap. This node must not take the lock from the new leader.
///
/// Must hold: SAF16
#[test]
fn bootstrap_is_abandoned_if_another_cluster_appears() {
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
        assert!(effects(&decision).contains(&&Command::MoveDataDirectoryAside));
        assert!(!effects(&decision).contains(&&Command::CancelInitialize), "/initialize belongs to the other node");
    }
}

/// Must hold: case 42
#[test]
fn leader_exceeding_start_timeout_fails_over_if_possible() {
    let mut situation = Situation::primary().led_by("a").peer("b", standby_answer(1000));
    situation.obs.server.state = ServerState::Starting;
    situation.obs.server.monitor = crate::types::observation::Monitor::NotAsked;
    situation.obs.server.since = situation.now;
    assert_eq!(situation.status_line(), "PostgreSQL is still starting up, 300 seconds until timeout");
    situation.now = situation.now + Duration::from_secs(300);
    assert_eq!(situation.status_line(), "stopped PostgreSQL because of startup timeout");
    situation.peers.clear();
    assert_eq!(situation.status_line(), "primary start has timed out, but continuing to wait because failover is not possible");
}

/// A killed agent can leave `pg_rewind` running. A second one would corrupt the data.
#[test]
fn agent_waits_for_process_using_data_directory() {
    for leader in ["a", "b"] {
        let mut situation = Situation::stopped(Role::Demoted).led_by(leader).control_state("shut down");
        situation.obs.server.postmaster = Postmaster::SingleUser { pid: 42 };
        let decision = situation.decide();
        assert_eq!(decision.message, "waiting for process 42, which works on the data directory");
        assert!(effects(&decision).is_empty() && decision.task.is_none(), "{decision:?}");
    }
}

#[test]
fn data_without_system_id_is_reported_and_left_unchanged() {
    let mut situation = Situation::stopped(Role::Replica).led_by("b");
    situation.obs.server.system_id = None;
    let decision = situation.decide();
    assert_eq!(decision.message, "data dir for the cluster is not empty, but system ID is invalid; consider doing reinitialize");
    assert!(effects(&decision).is_empty() && decision.task.is_none());
}

#[test]
fn primary_without_system_id_stops_only_if_another_node_leads() {
    for (mut situation, is_stopped) in [
        (Situation::primary().led_by("b"), true),
        (Situation::primary().led_by("b").paused(), false),
        (Situation::primary().led_by("a"), false),
        (Situation::replica().led_by("b"), false),
    ] {
        situation.obs.server.system_id = None;
        let decision = situation.decide();
        assert_eq!(effects(&decision).contains(&&Command::StopImmediately), is_stopped, "{decision:?}");
    }
}

/// The machine crashed during a base backup. The node must recover without a manual reinitialization.
#[test]
fn partial_clone_is_repeated_once_leader_exists() {
    let mut situation = empty().led_by("b");
    situation.obs.server.data_dir = DataDir::HalfCopy;
    let decision = situation.decide();
    assert_eq!(decision.message, "trying to bootstrap from leader 'b'");
    assert!(matches!(decision.task, Some(Task::Clone { .. })));
    // The partial clone proves that a cluster exists, even if the store is empty. The node creates no new one.
    let mut situation = brand_new();
    situation.obs.server.data_dir = DataDir::HalfCopy;
    let decision = situation.decide();
    assert_eq!((decision.message.as_str(), decision.task), ("waiting for leader to bootstrap", None));
}

/// Must hold: case 100
#[test]
fn leaderless_clone_method_runs_without_leader() {
    let mut situation = empty();
    situation.view.initialize = Some("7000000000000000001".to_owned());
    situation.obs.has_leaderless_method = true;
    assert_eq!(situation.status_line(), "trying to bootstrap (without leader)");
    situation.view.initialize = Some(String::new());
    assert_eq!(situation.status_line(), "waiting for leader to bootstrap", "the method is not used while another node bootstraps");
}

#[test]
fn bootstrap_waits_for_end_of_recovery() {
    let mut situation = Situation::replica();
    situation.state.server.bootstrapping = true;
    situation.state.server.critical = Critical::Pending;
    assert_eq!(situation.status_line(), "waiting for end of recovery after bootstrap");
}

#[test]
fn successful_start_resets_recovery_and_rewind_state() {
    let mut situation = Situation::replica().led_by("b");
    situation.state.server.recovering = true;
    situation.state.server.crash_recovery_started = Some(situation.now);
    situation.state.repair.rewind = RewindState::Success;
    let decision = situation.decide();
    assert!(!decision.state.server.recovering && decision.state.server.crash_recovery_started.is_none());
    assert_eq!(decision.state.repair.rewind, RewindState::Initial);
}

#[test]
fn lock_loss_during_startup_stops_server() {
    let mut situation = Situation::primary().led_by("a");
    situation.obs.server.state = ServerState::Starting;
    situation.renewal = Ok(dcs_core::Renewal::Lost);
    let decision = situation.decide();
    assert_eq!(decision.message, "stopped PostgreSQL while starting up because leader key was lost");
    assert!(effects(&decision).contains(&&Command::Demote(DemoteKind::ImmediateNoLock)));
}

/// Must hold: P6-4
#[test]
fn starting_standby_follows_leader_as_usual() {
    let mut situation = Situation::replica().led_by("b");
    situation.obs.server.state = ServerState::Starting;
    assert_eq!(situation.status_line(), "no action. I am (a), a secondary, and following a leader (b)");
}

/// Must hold: SAF12
#[test]
fn crashed_standby_tries_normal_start_before_single_user_mode() {
    let mut situation = Situation::stopped(Role::Replica).led_by("b").control_state("in archive recovery");
    (situation.state.repair.rewind, situation.divergence) = (RewindState::Need, super::replica::diverged());
    situation.state.repair.started_for_rewind = false;
    let decision = situation.decide();
    assert!(matches!(&decision.task, Some(Task::Follow { plan, .. }) if plan.upstream.is_none()), "{:?}", decision.task);
    situation.state = decision.state;
    assert_eq!(situation.decide().task, Some(Task::CrashRecovery));
}

#[test]
fn manual_promotion_is_detected_after_crash() {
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

/// Patroni does not update the follower record when it promotes the node.
#[test]
fn follower_record_is_ignored_if_store_shows_node_was_elected() {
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
