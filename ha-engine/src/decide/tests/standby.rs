//! Standby clusters, and the choice of upstream.

use dcs_core::Renewal;
use dcs_core::model::{Lsn, Role, Tags, Timeline};
use serde_json::{Value, json};

use super::replica::diverged;
use super::{Situation, global, standby_answer};
use crate::decide::state::action::{Answer, Ask, Command, Decision, DemoteKind, Task};
use crate::decide::state::memory::{Critical, RewindState};
use crate::types::observation::{DataDir, Monitor, PeerAnswer, PeerStatus};
use crate::types::server::{CallbackEvent, FollowPlan, RecoveryDiff};

const LEADING: &str = "no action. I am (a), the standby leader with the lock";
const FOLLOWING: &str = "no action. I am (a), a secondary, and following a standby leader (b)";

fn remote() -> Value {
    json!({"standby_cluster": {
        "host": "10.0.0.1,10.0.0.2", "port": 5433, "primary_slot_name": "dr-1",
        "restore_command": "fetch %f %p", "archive_cleanup_command": "clean %r", "recovery_min_apply_delay": "5min",
    }})
}

trait InStandbyCluster {
    fn standby_cluster(self) -> Self;
}

impl InStandbyCluster for Situation {
    fn standby_cluster(mut self) -> Self {
        let pause = self.cfg.pause;
        self.cfg = global(remote());
        self.cfg.pause = pause;
        for member in &mut self.view.members {
            if member.record.role.as_deref() == Some("primary") {
                member.record.role = Some("standby_leader".to_owned());
            }
        }
        self
    }
}

fn standby_leader() -> Situation {
    let mut situation = Situation::replica().led_by("a").standby_cluster();
    situation.obs.server.role = Role::StandbyLeader;
    situation
}

/// Returns the commands that change something, except for slot maintenance, which accompanies most decisions.
fn effects_without_slots(decision: &Decision) -> Vec<&Command> {
    super::effects(decision).into_iter().filter(|command| !matches!(command, Command::MaintainSlots(_))).collect()
}

fn compared_plan(situation: &Situation) -> Option<FollowPlan> {
    situation.asked.iter().find_map(|ask| match ask {
        Ask::RecoveryDiff(plan) => Some(plan.clone()),
        _ => None,
    })
}

/// Returns a summary of the plan that the server is compared with: its upstream, slot, role and number of overridden settings.
fn followed(mut situation: Situation) -> Option<(String, Option<String>, Role, usize)> {
    situation.decide();
    let plan = compared_plan(&situation)?;
    Some((plan.upstream.map_or_else(|| "nobody".to_owned(), |upstream| upstream.name), plan.slot, plan.role, plan.overrides.len()))
}

fn expected(upstream: &str, slot: Option<&str>, role: Role, overrides: usize) -> Option<(String, Option<String>, Role, usize)> {
    Some((upstream.to_owned(), slot.map(str::to_owned), role, overrides))
}

const REMOTE: &str = "remote_member:10.0.0.1,10.0.0.2";

#[test]
fn standby_cluster_members_follow_expected_upstream() {
    let leader = expected(REMOTE, Some("dr_1"), Role::StandbyLeader, 3);
    assert_eq!(followed(standby_leader()), leader);
    let cascading = expected("b", Some("a"), Role::Replica, 2);
    assert_eq!(followed(Situation::replica().led_by("b").standby_cluster()), cascading);
    let from_c = Situation::replica().led_by("b").standby_cluster().tagged("replicatefrom", json!("c"));
    assert_eq!(followed(from_c), expected("c", Some("a"), Role::Replica, 2));
    let nostream = Situation::replica().led_by("b").standby_cluster().tagged("nostream", json!(true));
    assert_eq!(followed(nostream), expected("nobody", None, Role::Replica, 2));
    // While the lock is free, every node follows the remote member. The others may be ahead.
    let leaderless = Situation::replica().standby_cluster().peer("b", standby_answer(2000));
    assert_eq!(followed(leaderless), expected(REMOTE, Some("dr_1"), Role::Replica, 3));
    let mut without_slots = standby_leader();
    without_slots.obs.use_slots = false;
    assert_eq!(followed(without_slots), expected(REMOTE, None, Role::StandbyLeader, 3));
}

/// A slot is used only if `primary_slot_name` is set. A `restore_command` without a host is enough.
#[test]
fn standby_cluster_needs_neither_slot_nor_remote_host() {
    let with = |section: Value| {
        let mut situation = standby_leader();
        situation.cfg = global(json!({"standby_cluster": section}));
        situation.decide();
        compared_plan(&situation)
    };
    let plan = with(json!({"host": "10.0.0.1"})).expect("a plan");
    assert_eq!((plan.slot, plan.overrides.len()), (None, 0));
    let upstream = plan.upstream.expect("an upstream");
    assert_eq!((upstream.host.as_str(), upstream.port, upstream.remote), ("10.0.0.1", None, true));
    let archive = with(json!({"restore_command": "fetch %f %p"})).expect("a plan");
    assert_eq!((archive.upstream, archive.role), (None, Role::StandbyLeader));
    assert_eq!(archive.overrides, [("restore_command".to_owned(), "fetch %f %p".to_owned())]);
}
/// Must hold: case 90
#[test]
fn paused_standby_cluster_keeps_upstreams_and_leader_lock() {
    let mut leaderless = Situation::replica().standby_cluster().paused();
    assert_eq!(leaderless.status_line(), "no action. I am (a)");
    assert_eq!(compared_plan(&leaderless), None, "the upstream is not changed");

    let mut leader = standby_leader().paused();
    let decision = leader.decide();
    assert_eq!(decision.message, LEADING);
    assert!(leader.asked.contains(&Ask::RenewLock));
    assert!(!decision.commands.iter().any(|command| matches!(command, Command::ReleaseLock(_) | Command::SetRole(_))));
    let mut named = standby_leader().paused().requested(None, Some("a"));
    assert_eq!(named.status_line(), LEADING, "a standby leader does not wait to become primary");
}

#[test]
fn lock_holder_becomes_standby_leader_without_promotion() {
    let mut new = Situation::replica().led_by("a").standby_cluster();
    let decision = new.decide();
    assert_eq!(decision.message, "promoted self to a standby leader because i had the session lock");
    assert_eq!(decision.task, None);
    assert_eq!(effects_without_slots(&decision), [&Command::SetRole(Role::StandbyLeader), &Command::Call(CallbackEvent::RoleChange)]);

    let decision = standby_leader().decide();
    assert_eq!(decision.message, LEADING);
    assert!(effects_without_slots(&decision).is_empty());
    assert!(decision.commands.iter().any(|command| matches!(command, Command::WriteStatus(status) if status.last_lsn == Lsn(1000))));
}

#[test]
fn election_winner_becomes_standby_leader() {
    let mut situation = Situation::replica().standby_cluster().peer("b", standby_answer(1000));
    situation.recovery_diff = RecoveryDiff::Reload;
    // The view that is loaded after the acquisition.
    let decision = {
        situation.view.leader = None;
        situation.decide()
    };
    assert!(situation.asked.contains(&Ask::AcquireLock));
    assert_eq!(decision.message, "promoted self to a standby leader by acquiring session lock");
    assert_eq!(decision.task, None, "the server is not promoted");
    assert!(decision.state.lock.lease.is_some());
}

#[test]
fn standby_leader_becomes_replica_after_losing_lock() {
    let mut situation = Situation::replica().standby_cluster().peer("b", standby_answer(2000));
    situation.obs.server.role = Role::StandbyLeader;
    let decision = situation.decide();
    assert_eq!(effects_without_slots(&decision), [&Command::SetRole(Role::Replica), &Command::Call(CallbackEvent::RoleChange)]);
}

#[test]
fn standby_leader_keeps_running_after_refused_renewal() {
    let mut situation = standby_leader();
    situation.renewal = Ok(Renewal::Lost);
    let decision = situation.decide();
    assert_eq!(decision.message, "not promoting because failed to update leader lock in DCS");
    assert!(effects_without_slots(&decision).is_empty());
}

#[test]
fn replica_status_line_names_standby_leader() {
    assert_eq!(Situation::replica().led_by("b").standby_cluster().status_line(), FOLLOWING);
}
/// Must hold: case 91
#[test]
fn conversion_to_standby_cluster_demotes_primary() {
    let mut situation = Situation::primary().led_by("a").standby_cluster();
    let decision = situation.decide();
    assert_eq!(decision.message, "cannot be a real primary in standby cluster");
    let Some(Task::DemoteCluster { remote, leads: true }) = &decision.task else { panic!("{:?}", decision.task) };
    assert_eq!((remote.role, remote.slot.as_deref()), (Role::StandbyLeader, Some("dr_1")));
    assert_eq!(decision.task.as_ref().map(Task::name).as_deref(), Some("demoting to a standby cluster"));
    assert!(decision.state.lock.lease.is_some(), "the lock is kept until the server has stopped");
    assert_eq!(decision.state.repair.rewind, RewindState::Check);
    assert!(!decision.commands.iter().any(|command| matches!(command, Command::Demote(_) | Command::ReleaseLock(_))));

    let mut without_lock = Situation::primary().led_by("b").standby_cluster();
    let decision = without_lock.decide();
    assert_eq!(decision.message, "cannot be a real primary in a standby cluster");
    assert!(matches!(decision.task, Some(Task::DemoteCluster { leads: false, .. })));

    let mut promoting = Situation::replica().led_by("a").standby_cluster();
    promoting.obs.server.role = Role::Promoted;
    assert!(matches!(promoting.decide().task, Some(Task::DemoteCluster { .. })), "a server being promoted counts as a primary");

    let paused = Situation::primary().led_by("a").standby_cluster().paused().decide();
    assert_eq!((paused.message.as_str(), paused.task), ("continue to run as primary without lock", None));
}
/// Must hold: case 91
#[test]
fn removing_standby_cluster_section_promotes_standby_leader() {
    let mut situation = standby_leader();
    situation.cfg = global(json!({}));
    let decision = situation.decide();
    assert_eq!(decision.message, "promoted self to leader because I had the session lock");
    assert!(matches!(decision.task, Some(Task::Promote { .. })));
}
/// Must hold: case 92
#[test]
fn synchronous_mode_has_no_effect_in_standby_cluster() {
    let mut document = remote();
    document["synchronous_mode"] = json!(true);
    let mut situation = Situation::replica().peer("b", standby_answer(900));
    situation.cfg = global(document.clone());
    // Only `c` was synchronous before the cluster became a standby cluster.
    situation.view.sync.record.leader = Some("b".into());
    situation.view.sync.record.standbys = vec!["c".into()];
    situation.decide();
    assert!(situation.asked.contains(&Ask::AcquireLock), "/sync excludes no node from the election");

    let mut leader = standby_leader().requested(Some("a"), Some("b")).peer("b", standby_answer(1000));
    leader.cfg = global(document);
    leader.view.sync.record.leader = Some("a".into());
    leader.view.sync.record.standbys = vec!["c".into()];
    assert_eq!(leader.status_line(), "switchover: demoting myself");

    let mut stale_key = standby_leader();
    stale_key.view.sync.record.leader = Some("b".into());
    assert_eq!(stale_key.status_line(), LEADING);
    assert!(stale_key.asked.contains(&Ask::DeleteSync(None)), "a stale /sync would block this node when the cluster is promoted");
}

#[test]
fn standby_cluster_election_compares_only_lsns() {
    let standby_at = |timeline, position| match standby_answer(position) {
        PeerAnswer::Status(status) => PeerAnswer::Status(PeerStatus { timeline: Some(Timeline(timeline)), ..status }),
        PeerAnswer::Unreachable => PeerAnswer::Unreachable,
    };
    let races = |mut situation: Situation| {
        situation.decide();
        situation.asked.contains(&Ask::AcquireLock)
    };
    let situation = || {
        // `/history` dates from before the cluster became a standby cluster.
        let mut situation = Situation::replica().standby_cluster().history(&[(4, 10)]);
        situation.cfg.check_timeline = true;
        situation
    };
    assert!(races(situation().peer("b", standby_at(9, 900))), "timelines do not matter");
    assert!(!races(situation().peer("b", standby_at(1, 1001))), "the member with the higher LSN wins");
    let mut normal = situation().peer("b", standby_at(1, 900));
    normal.cfg.standby_cluster = None;
    assert!(!races(normal), "timelines matter in a normal cluster");
}

#[test]
fn replica_keeps_upstream_if_standby_leader_has_no_member_key() {
    let mut situation = Situation::replica().led_by("b").standby_cluster();
    situation.view.members.retain(|member| member.name != "b");
    assert_eq!(situation.status_line(), "continue following the old known standby leader");
    assert_eq!(compared_plan(&situation), None);
}

/// Must hold: case 60
#[test]
fn every_diverged_member_is_rewound_from_remote_member() {
    for mut situation in [standby_leader(), Situation::replica().led_by("b").standby_cluster()] {
        situation.state.repair.rewind = RewindState::Check;
        situation.divergence = diverged();
        let decision = situation.decide();
        assert_eq!(decision.message, format!("running pg_rewind from {REMOTE}"));
        let Some(Task::Rewind { source, checkpointed: false, .. }) = decision.task else { panic!("{:?}", decision.task) };
        assert!(source.remote, "the source is remote, and gets a checkpoint request when the rewind begins");
    }
}

#[test]
fn diverged_standby_leader_is_not_reinitialized() {
    let mut situation = standby_leader();
    situation.obs.rewind_policy.can_rewind = false;
    situation.obs.rewind_policy.rebuild_diverged = true;
    situation.state.repair.rewind = RewindState::Check;
    situation.divergence = diverged();
    let decision = situation.decide();
    assert_eq!((decision.message.as_str(), decision.task), (LEADING, None));
}

#[test]
fn newer_history_file_triggers_divergence_check() {
    let ask = Ask::HistoryFile(Timeline(2));
    let file = Answer::HistoryFile(Some((Vec::new(), "then".to_owned())));
    for (file, compares) in [(file, true), (Answer::HistoryFile(None), false)] {
        let mut situation = Situation::replica().led_by("b").standby_cluster();
        situation.files = vec![(ask.clone(), file)];
        situation.decide();
        assert_eq!(situation.asked.iter().any(|ask| matches!(ask, Ask::Divergence(_))), compares);
    }
    let mut normal = Situation::replica().led_by("b");
    normal.decide();
    assert!(!normal.asked.contains(&ask), "only a standby cluster receives timelines from another cluster");
}

#[test]
fn stopped_standby_starts_in_role_that_matches_lock() {
    let stopped = || Situation::stopped(Role::Replica).control_state("shut down in recovery");
    let follow = |mut situation: Situation| {
        let decision = situation.decide();
        let Some(Task::Follow { plan, .. }) = decision.task else { panic!("{:?}", decision.task) };
        (decision.message, plan.upstream.map(|upstream| upstream.name), plan.role)
    };
    let line = |line: &str, upstream: &str, role| (line.to_owned(), Some(upstream.to_owned()), role);
    assert_eq!(
        follow(stopped().led_by("a").standby_cluster()),
        line("starting as a standby leader because i had the session lock", REMOTE, Role::StandbyLeader)
    );
    assert_eq!(
        follow(stopped().standby_cluster()),
        line("trying to follow a remote member because standby cluster is unhealthy", REMOTE, Role::Replica)
    );
    assert_eq!(follow(stopped().led_by("b").standby_cluster()), line("starting as a secondary", "b", Role::Replica));
}

#[test]
fn standby_leader_that_fails_to_start_releases_lock() {
    let mut situation = Situation::stopped(Role::StandbyLeader).led_by("a").standby_cluster();
    situation.state.server.recovering = true;
    let decision = situation.decide();
    assert_eq!(decision.message, "removed leader key after trying and failing to start postgres");
    assert!(effects_without_slots(&decision).contains(&&Command::SetRole(Role::Demoted)));
    assert!(effects_without_slots(&decision).contains(&&Command::ReleaseLock(None)));
}

fn empty() -> Situation {
    let mut situation = Situation::stopped(Role::Uninitialized).standby_cluster();
    situation.obs.server.data_dir = DataDir::Empty;
    situation.obs.server.system_id = None;
    situation.view.initialize = None;
    situation.view.members.clear();
    situation
}

#[test]
fn first_node_clones_remote_member() {
    let mut situation = empty();
    let decision = situation.decide();
    assert_eq!(decision.message, "trying to bootstrap a new standby leader");
    let Some(Task::BootstrapStandbyLeader { source, follow }) = &decision.task else { panic!("{:?}", decision.task) };
    assert_eq!(source.node.as_ref().map(|node| node.name.as_str()), Some(REMOTE));
    assert_eq!(follow.role, Role::StandbyLeader);
    assert!(decision.state.server.bootstrapping && decision.state.server.critical == Critical::Pending);

    situation.view.initialize = Some(String::new());
    assert_eq!(situation.status_line(), "waiting for standby_leader to bootstrap");
    situation.obs.server.data_dir = DataDir::HalfCopy;
    assert_eq!(situation.status_line(), "trying to bootstrap a new standby leader", "this node resumes its own interrupted bootstrap");
    situation.obs.server.data_dir = DataDir::Empty;
    situation.view.initialize = Some("7000000000000000001".to_owned());
    situation.obs.has_leaderless_method = true;
    let decision = situation.decide();
    assert_eq!(decision.message, "trying to bootstrap (without leader)");
    assert!(matches!(decision.task, Some(Task::Clone { source, .. }) if source.node.as_ref().is_some_and(|node| node.remote)));
}

#[test]
fn cloned_standby_leader_takes_lock_and_initializes_cluster() {
    let mut situation = standby_leader();
    situation.view = dcs_core::model::ClusterView { initialize: Some(String::new()), ..Default::default() };
    situation.state.server.bootstrapping = true;
    situation.state.server.critical = Critical::Done(true);
    let decision = situation.decide();
    assert_eq!(decision.message, "initialized a new cluster");
    assert!(situation.asked.contains(&Ask::TakeLock));
    assert!(effects_without_slots(&decision).iter().any(|command| matches!(command, Command::WriteInitialize(..))));
    assert!(effects_without_slots(&decision).contains(&&Command::WriteConfig));
    assert!(!effects_without_slots(&decision).contains(&&Command::CheckpointAfterPromotion), "a standby writes no checkpoint of its own");
    assert!(!decision.state.server.bootstrapping);

    situation.state.server.critical = Critical::Done(false);
    assert_eq!(situation.status_line(), "Failed to bootstrap cluster");
}

#[test]
fn new_standby_leader_does_not_arm_watchdog() {
    let mut situation = standby_leader();
    situation.view = dcs_core::model::ClusterView { initialize: Some(String::new()), ..Default::default() };
    situation.state.server.bootstrapping = true;
    situation.state.server.critical = Critical::Done(true);
    (situation.obs.watchdog.wanted, situation.watchdog_works) = (true, false);
    assert_eq!(situation.decide().message, "initialized a new cluster");
    assert!(!situation.asked.contains(&Ask::ActivateWatchdog));
}

#[test]
fn standby_leader_creates_slots_for_its_replicas() {
    let decision = standby_leader().decide();
    let plan = decision.commands.iter().find_map(|command| match command {
        Command::MaintainSlots(plan) => Some(plan.clone()),
        _ => None,
    });
    assert_eq!(plan.expect("a plan").create, ["b", "c"]);
}

#[test]
fn standby_leader_keeps_running_during_store_outage() {
    let mut situation = standby_leader();
    situation.store_lost = true;
    let decision = situation.decide();
    assert_eq!(decision.message, "DCS is not accessible");
    assert!(effects_without_slots(&decision).is_empty());
}

/// Following `replicatefrom` terminates for any topology.
#[test]
fn replicatefrom_cycle_does_not_hang_decision() {
    for (role, leader) in [(Role::Replica, "c"), (Role::Primary, "a")] {
        let mut situation = if role == Role::Primary { Situation::primary() } else { Situation::replica() };
        situation = situation.led_by(leader).tagged("replicatefrom", json!("b"));
        for (member, from) in [("a", "b"), ("b", "a")] {
            let tags = Tags(json!({"replicatefrom": from}).as_object().cloned().unwrap_or_default().into_iter().collect());
            for known in situation.view.members.iter_mut().filter(|known| known.name == member) {
                known.record.tags = tags.clone();
            }
        }
        situation.cfg = global(json!({"synchronous_mode": true, "slots": {"s": {"type": "logical", "database": "x", "plugin": "y"}}}));
        let decision = situation.decide();
        assert!(decision.message.starts_with("no action."), "{}", decision.message);
    }
}

#[test]
fn primary_in_standby_cluster_is_demoted_unless_paused() {
    for leader in ["a", "b"] {
        let decision = Situation::primary().led_by(leader).standby_cluster().decide();
        let stops = decision.commands.iter().any(|command| matches!(command, Command::Demote(DemoteKind::ImmediateNoLock)));
        assert!(stops || matches!(decision.task, Some(Task::DemoteCluster { .. })), "{}", decision.message);
    }
    let mut unknown = standby_leader();
    unknown.obs.server.monitor = Monitor::Failed;
    assert_eq!(unknown.status_line(), LEADING);
}
