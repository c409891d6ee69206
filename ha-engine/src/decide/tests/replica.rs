//! Following the leader, and rewinding to it.

use dcs_core::model::{HistoryLine, Lsn, Role, ServerState, Timeline};
use serde_json::json;

use super::{Situation, effects};
use crate::decide::state::action::{Ask, Command, Decision, DemoteKind, Task};
use crate::decide::state::memory::RewindState;
use crate::decide::state::shared_timeline::{ComparisonOutcome, SharedTimeline};
use crate::decide::upstream::plan_without_upstream;
use crate::types::observation::{Monitor, TaskKind};
use crate::types::server::{DivergenceFacts, RecoveryDiff, TimelineCollision};

/// Returns a comparison in which the leader's timeline branched off before the end of the local WAL.
pub(super) fn diverged() -> Option<DivergenceFacts> {
    Some(DivergenceFacts {
        local_timeline: Timeline(1),
        local_lsn: Lsn(1000),
        local_in_recovery: true,
        checkpoint_end: None,
        leader_timeline: Timeline(2),
        leader_history: Some(vec![HistoryLine { timeline: 1, lsn: Lsn(900), reason: String::new(), timestamp: None, new_leader: None }]),
        namesake: None,
    })
}

#[test]
fn replica_follows_leader() {
    let decision = Situation::replica().led_by("b").decide();
    assert_eq!(decision.message, "no action. I am (a), a secondary, and following a leader (b)");
    assert_eq!(decision.task, None);
}

#[test]
fn primary_stops_immediately_when_another_node_leads() {
    let decision = Situation::primary().led_by("b").decide();
    assert_eq!(decision.message, "demoting self because I do not have the lock and I was a leader");
    assert!(effects(&decision).contains(&&Command::Demote(DemoteKind::ImmediateNoLock)));
    assert_eq!(decision.state.repair.rewind, RewindState::Check);
}

#[test]
fn upstream_is_changed_by_reload_when_possible() {
    let mut situation = Situation::replica().led_by("b");
    situation.recovery_diff = RecoveryDiff::Reload;
    let decision = situation.decide();
    assert!(effects(&decision).iter().any(|command| matches!(command, Command::FollowByReload(plan) if plan.slot.as_deref() == Some("a"))));
    assert_eq!(decision.state.repair.rewind, RewindState::Check);
}

#[test]
fn upstream_is_changed_by_restart_when_required() {
    let mut situation = Situation::replica().led_by("b");
    situation.recovery_diff = RecoveryDiff::Restart;
    assert!(matches!(situation.decide().task, Some(Task::Follow { name: "changing primary_conninfo and restarting", .. })));
}

/// Must hold: P14-8
#[test]
fn replicatefrom_selects_upstream_or_falls_back_to_leader() {
    let upstream = |mut situation: Situation| {
        situation.decide();
        situation.asked.iter().find_map(|ask| match ask {
            Ask::RecoveryDiff(plan) => plan.upstream.as_ref().map(|upstream| upstream.name.clone()),
            _ => None,
        })
    };
    let cascading = |name| Situation::replica().led_by("b").tagged("replicatefrom", json!(name));
    assert_eq!(upstream(cascading("c")).as_deref(), Some("c"));
    assert_eq!(upstream(cascading("a")).as_deref(), Some("b"), "a node never follows itself");
    assert_eq!(upstream(cascading("gone")).as_deref(), Some("b"));
}

/// Must hold: case 14
#[test]
fn replica_keeps_following_leader_without_member_key() {
    let mut situation = Situation::replica().led_by("b");
    situation.view.members.retain(|member| member.name != "b");
    situation.recovery_diff = RecoveryDiff::Reload;
    let decision = situation.decide();
    assert_eq!(decision.message, "no action. I am (a), a secondary, and following a leader (b)");
    assert!(!effects(&decision).iter().any(|command| matches!(command, Command::FollowByReload(_))), "the replica keeps its upstream");
    assert!(!situation.asked.contains(&Ask::AcquireLock));
}

/// Must hold: P14-9
#[test]
fn nostream_replica_has_no_upstream_or_slot() {
    let mut situation = Situation::replica().led_by("b").tagged("nostream", json!(true));
    situation.decide();
    assert!(situation.asked.iter().any(|ask| matches!(ask, Ask::RecoveryDiff(plan) if plan.upstream.is_none() && plan.slot.is_none())));
}

#[test]
fn diverged_replica_is_rewound() {
    let mut situation = Situation::replica().led_by("b");
    situation.state.repair.rewind = RewindState::Check;
    situation.divergence = diverged();
    let decision = situation.decide();
    assert_eq!(decision.message, "running pg_rewind from b");
    assert_eq!(decision.state.repair.rewind, RewindState::Need);
}

/// Must hold: P13-5, case 53
#[test]
fn rewind_waits_for_leader_checkpoint() {
    let mut situation = Situation::replica().led_by("b");
    situation.state.repair.rewind = RewindState::Need;
    for member in &mut situation.view.members {
        if member.name == "b" {
            member.record.checkpoint_after_promote = Some(false);
        }
    }
    let decision = situation.decide();
    assert_eq!(decision.message, "Waiting for checkpoint on b before rewind");
    assert_eq!(decision.task, None);
    assert!(decision.watch_members, "the loop wakes when the leader's member key changes");
}

/// Must hold: P13-4
#[test]
fn unrewindable_replica_is_reinitialized_if_configured() {
    let mut situation = Situation::replica().led_by("b");
    situation.state.repair.rewind = RewindState::Need;
    situation.obs.rewind_policy.can_rewind = false;
    assert_eq!(situation.status_line(), "no action. I am (a), a secondary, and following a leader (b)");
    situation.obs.rewind_policy.rebuild_diverged = true;
    assert_eq!(situation.status_line(), "reinitializing due to diverged timelines");
}

/// Must hold: case 51
#[test]
fn divergence_check_waits_until_leader_publishes_primary_role() {
    let mut situation = Situation::replica().led_by("b");
    situation.state.repair.rewind = RewindState::Check;
    for member in &mut situation.view.members {
        member.record.role = Some("promoted".to_owned());
    }
    let decision = situation.decide();
    assert_eq!(decision.state.repair.rewind, RewindState::Check);
    assert!(!situation.asked.iter().any(|ask| matches!(ask, Ask::Divergence(_))));
}

/// Must hold: X14
#[test]
fn unreadable_history_leaves_divergence_check_pending() {
    let mut situation = Situation::replica().led_by("b");
    situation.state.repair.rewind = RewindState::Check;
    situation.divergence = diverged().map(|facts| DivergenceFacts { leader_history: None, ..facts });
    assert_eq!(situation.decide().state.repair.rewind, RewindState::Check);
}

/// Must hold: case 57
#[test]
fn new_timeline_of_same_leader_triggers_divergence_check() {
    let mut situation = Situation::replica().led_by("b");
    situation.state.timelines.own = Some(Timeline(1));
    for member in &mut situation.view.members {
        member.record.timeline = Some(Timeline(2));
    }
    situation.decide();
    assert!(situation.asked.iter().any(|ask| matches!(ask, Ask::Divergence(_))));
}

/// The archive may get the leader's timeline late, or have a timeline that the leader is not on.
#[test]
fn timeline_is_read_every_cycle_without_wal_receiver() {
    let mut situation = Situation::replica().led_by("b").tagged("nostream", json!(true));
    if let Monitor::Standby(standby) = &mut situation.obs.server.monitor {
        standby.received_timeline = None;
    }
    for member in &mut situation.view.members {
        member.record.timeline = Some(Timeline(2));
    }
    for (own, asked) in [(1, 1), (1, 2), (2, 3), (3, 4)] {
        situation.own_timeline = Some(Timeline(own));
        situation.state = situation.decide().state;
        assert_eq!(situation.state.timelines.cached_own, situation.own_timeline);
        assert_eq!(situation.asked.iter().filter(|ask| **ask == Ask::OwnTimeline).count(), asked);
    }
}

/// The leader's timeline is not newer than the standby's.
/// Must hold: X25
#[test]
fn standby_compares_histories_before_following_leader() {
    let follows = |decision: &Decision| {
        effects(decision).iter().any(|command| matches!(command, Command::FollowByReload(plan) if plan.upstream.is_some()))
    };
    let led_on = |timeline: u32, role: &str| {
        let mut situation = Situation::replica().led_by("b");
        situation.recovery_diff = RecoveryDiff::Reload;
        situation.state.timelines.own = Some(Timeline(2));
        for member in &mut situation.view.members {
            member.record.timeline = Some(Timeline(timeline));
            member.record.role = Some(role.to_owned());
        }
        situation
    };
    // The leader is not promoted yet. It has no WAL for this standby, and its next timeline is unknown.
    let waiting = led_on(1, "replica").decide();
    assert!(!follows(&waiting) && waiting.watch_members && waiting.state.repair.rewind == RewindState::Check);
    assert!(
        effects(&waiting).contains(&&Command::FollowByReload(plan_without_upstream())),
        "the standby disconnects from its former upstream"
    );
    assert_eq!(waiting.message, "not following b yet: it is on an older timeline, and the timelines cannot be compared now");
    // An agent that has just started first reads the timeline from its server.
    let mut new_agent = led_on(1, "replica");
    (new_agent.state.timelines.own, new_agent.own_timeline) = (None, Some(Timeline(2)));
    if let Monitor::Standby(standby) = &mut new_agent.obs.server.monitor {
        standby.received_timeline = None;
    }
    assert!(!follows(&new_agent.decide()));
    // The leader's timeline 2 is a different timeline with the same ID.
    let mut collision = led_on(2, "primary");
    collision.obs.rewind_policy.rebuild_diverged = true;
    collision.divergence =
        diverged().map(|facts| DivergenceFacts { local_timeline: Timeline(2), namesake: Some(TimelineCollision::BeganOtherwise), ..facts });
    assert_eq!(collision.status_line(), "reinitializing due to diverged timelines");
    // The comparison gets no response, or the leader's timeline is newer. The standby follows in both cases.
    assert!(follows(&led_on(2, "primary").decide()));
    assert!(follows(&led_on(3, "replica").decide()));
}

#[test]
fn paused_replay_is_resumed() {
    let mut situation = Situation::replica().led_by("b");
    if let Monitor::Standby(standby) = &mut situation.obs.server.monitor {
        standby.replay_paused = true;
    }
    assert!(effects(&situation.decide()).contains(&&Command::ResumeReplay));
}

/// The node's timeline 2 and the leader's share only their ID.
/// Must hold: case 58
#[test]
fn timeline_id_collision_stops_standby_until_reinitialized() {
    let collision = || {
        diverged().map(|facts| DivergenceFacts { local_timeline: Timeline(2), namesake: Some(TimelineCollision::BeganOtherwise), ..facts })
    };
    let mut running = Situation::replica().led_by("b");
    running.state.repair.rewind = RewindState::Check;
    running.divergence = collision();
    let decision = running.decide();
    assert_eq!(decision.message, "this node stays out until it is reinitialized: it can neither be rewound nor follow the leader");
    assert_eq!((effects(&decision), decision.state.repair.rewind), (vec![&Command::StopImmediately], RewindState::Failed));
    // The server stays down, and the agent does not retry.
    let mut stopped = Situation::stopped(Role::Replica).led_by("b").control_state("shut down in recovery");
    stopped.state = decision.state;
    assert_eq!(stopped.decide().task, None);

    running.obs.rewind_policy.rebuild_diverged = true;
    assert_eq!(running.status_line(), "reinitializing due to diverged timelines");
}

/// Must hold: case 59
#[test]
fn diverged_standby_that_cannot_start_is_rewound() {
    let mut situation = Situation::replica().led_by("b");
    situation.obs.server.state = ServerState::Starting;
    situation.obs.server.monitor = Monitor::NotAsked;
    situation.state.repair.rewind = RewindState::Check;
    situation.divergence = diverged();
    assert_eq!(situation.status_line(), "running pg_rewind from b");
}

/// The agent never saw this server's timeline, and the leader may have been promoted again meanwhile.
#[test]
fn standby_stuck_starting_is_checked_for_divergence_periodically() {
    let is_compared = |periods: u32, paused: bool| {
        let mut situation = Situation::replica().led_by("b");
        situation.obs.server.state = ServerState::Starting;
        situation.obs.server.monitor = Monitor::NotAsked;
        situation.obs.server.since = situation.now;
        situation.now = situation.now + situation.cfg.loop_wait * periods;
        situation.cfg.pause = paused;
        situation.decide();
        situation.asked.iter().any(|ask| matches!(ask, Ask::Divergence(_)))
    };
    let compared: Vec<u32> = (0..15).filter(|periods| is_compared(*periods, false)).collect();
    assert_eq!(compared, [6, 12]);
    assert!(!is_compared(6, true), "the check is skipped in maintenance mode");
}

#[test]
fn adopting_standby_triggers_divergence_check_and_on_start() {
    let mut situation = Situation::replica().led_by("b");
    situation.state.server.managed = false;
    let decision = situation.decide();
    assert_eq!(decision.state.repair.rewind, RewindState::Check);
    assert!(decision.state.server.managed);
    assert!(effects(&decision).contains(&&Command::Call(crate::types::server::CallbackEvent::Start)));
    assert_eq!(situation.obs.server.role, Role::Replica);
}

/// Must hold: X10
#[test]
fn promotion_in_progress_stops_when_another_node_leads() {
    let mut situation = Situation::replica().led_by("b");
    situation.obs.server.role = Role::Promoted;
    let decision = situation.decide();
    assert!(effects(&decision).contains(&&Command::Demote(DemoteKind::ImmediateNoLock)));
    assert!(!effects(&decision).contains(&&Command::SetRole(Role::Replica)), "the role stays `promoted` until the server has stopped");
}

/// Must hold: X25
#[test]
fn starting_standby_disconnects_from_former_leader() {
    let disconnects = |state, diff| {
        let mut situation = Situation::replica().led_by("b").busy(TaskKind::Other);
        (situation.obs.server.state, situation.obs.server.since, situation.recovery_diff) = (state, situation.now, diff);
        effects(&situation.decide()).contains(&&Command::FollowByReload(plan_without_upstream()))
    };
    assert!(disconnects(ServerState::Starting, RecoveryDiff::Reload));
    assert!(!disconnects(ServerState::Starting, RecoveryDiff::None), "the standby already follows the leader");
    assert!(!disconnects(ServerState::Stopping, RecoveryDiff::Reload), "the task is still changing the data directory");
}

/// The standby's upstream does not change.
#[test]
fn standby_on_newer_timeline_than_leader_is_rewound() {
    let mut situation = Situation::replica().led_by("b");
    situation.view.members.iter_mut().for_each(|member| member.record.timeline = Some(Timeline(2)));
    situation.state.timelines.own = Some(Timeline(3));
    situation.divergence = diverged().map(|facts| DivergenceFacts { local_timeline: Timeline(3), ..facts });
    assert_eq!(situation.status_line(), "running pg_rewind from b");
}

/// Must hold: X25
#[test]
fn refused_comparison_does_not_clear_earlier_divergence() {
    let waits = |diverged_from: Option<&str>| {
        let mut situation = Situation::replica().led_by("b");
        (situation.recovery_diff, situation.state.timelines.own) = (RecoveryDiff::Reload, Some(Timeline(2)));
        for member in &mut situation.view.members {
            (member.record.timeline, member.record.role) = (Some(Timeline(2)), Some("primary".to_owned()));
        }
        let diverged_from = diverged_from.map(str::to_owned);
        situation.state.timelines.shared =
            SharedTimeline { last_comparison: ComparisonOutcome::Refused, diverged_from, ..Default::default() };
        situation.status_line().starts_with("not following b yet")
    };
    assert_eq!([Some("b"), Some("c"), None].map(waits), [true, false, false]);
}

/// A standby that is only waiting for WAL has a position. It may need the leader to finish starting.
/// Must hold: X25
#[test]
fn failed_comparison_during_crash_recovery_delays_following() {
    let waits = |control_state: &str| {
        let mut situation = Situation::replica().led_by("b").control_state(control_state);
        (situation.obs.server.state, situation.obs.server.monitor) = (ServerState::Starting, Monitor::NotAsked);
        (situation.recovery_diff, situation.state.timelines.own) = (RecoveryDiff::Reload, Some(Timeline(2)));
        for member in &mut situation.view.members {
            (member.record.timeline, member.record.role) = (Some(Timeline(2)), Some("primary".to_owned()));
        }
        situation.state.timelines.shared = SharedTimeline { last_comparison: ComparisonOutcome::Refused, ..Default::default() };
        situation.status_line().starts_with("not following b yet")
    };
    assert_eq!(["in production", "in crash recovery", "in archive recovery"].map(waits), [true, true, false]);
}

/// The WAL receiver is still connected to the unresponsive `b`. A new leader has the same timeline ID, and the comparison with it fails.
/// Must hold: X25
#[test]
fn streaming_from_former_leader_does_not_validate_new_leader() {
    let streaming_under = |leader: &str| {
        let mut situation = Situation::replica().led_by(leader);
        situation.view.members.iter_mut().for_each(|member| member.record.timeline = Some(Timeline(2)));
        let Monitor::Standby(standby) = &mut situation.obs.server.monitor else { unreachable!() };
        standby.received_timeline = Some(Timeline(2));
        (situation.state.timelines.own, situation.state.timelines.shared) = (Some(Timeline(2)), SharedTimeline::default());
        situation
    };
    let waits = |leader: &str| {
        let mut situation = streaming_under(leader);
        situation.state.timelines.shared = streaming_under("b").decide().state.timelines.shared;
        situation.recovery_diff = RecoveryDiff::Reload;
        situation.status_line().starts_with("not following")
    };
    assert_eq!(["b", "c"].map(waits), [false, true]);
}

/// Must hold: X25
#[test]
fn cascading_standby_is_compared_with_every_new_leader() {
    let mut situation = Situation::replica().led_by("b").tagged("replicatefrom", json!("c"));
    situation.divergence = diverged();
    situation.state.cluster.last_locked_view = Some(situation.view.clone().into());
    assert_eq!(situation.decide().task, None);
    situation.state.cluster.last_locked_view = Some(Situation::replica().led_by("c").view.into());
    assert_eq!(situation.status_line(), "running pg_rewind from b");
}

/// The lock is free, and the standby's timeline has not been compared with a leader's.
/// Must hold: X25
#[test]
fn cascading_standby_on_unverified_timeline_does_not_connect() {
    let connects = |timeline| {
        let mut situation = Situation::replica().tagged("replicatefrom", json!("c")).tagged("nofailover", json!(true));
        (situation.recovery_diff, situation.state.timelines.own) = (RecoveryDiff::Reload, Some(Timeline(timeline)));
        situation.state.timelines.shared = SharedTimeline::default();
        situation.decide().commands.iter().any(|command| matches!(command, Command::FollowByReload(plan) if plan.upstream.is_some()))
    };
    assert_eq!([1, 2].map(connects), [true, false]);
}

/// Must hold: X32
#[test]
fn crashed_standby_is_rechecked_before_single_user_recovery() {
    let task = |divergence| {
        let mut situation = Situation::stopped(Role::Replica).led_by("b").control_state("in archive recovery");
        (situation.state.repair.rewind, situation.divergence) = (RewindState::Need, divergence);
        situation.decide().task
    };
    assert_eq!(task(diverged()), Some(Task::CrashRecovery));
    assert!(matches!(task(diverged().map(|facts| DivergenceFacts { local_lsn: Lsn(800), ..facts })), Some(Task::Follow { .. })));
    assert!(matches!(task(None), Some(Task::Follow { .. })));
}
