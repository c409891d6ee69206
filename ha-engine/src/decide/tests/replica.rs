//! Following the leader, and rewinding to it.

use dcs_core::model::{HistoryLine, Lsn, Role, ServerState, Timeline};
use serde_json::json;

use super::{Situation, deeds};
use crate::decide::state::action::{Ask, Command, Decision, DemoteKind, Task};
use crate::decide::state::memory::RewindState;
use crate::decide::state::shared_timeline::{Compared, SharedTimeline};
use crate::decide::upstream::plan_nobody;
use crate::types::observation::{Monitor, TaskKind};
use crate::types::server::{DivergenceFacts, RecoveryDiff, TimelineCollision};

/// The leader has left our timeline before our end.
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
fn a_replica_follows_the_leader() {
    let decision = Situation::replica().led_by("b").decide();
    assert_eq!(decision.message, "no action. I am (a), a secondary, and following a leader (b)");
    assert_eq!(decision.task, None);
}

#[test]
fn a_primary_that_sees_another_leader_stops_at_once() {
    let decision = Situation::primary().led_by("b").decide();
    assert_eq!(decision.message, "demoting self because I do not have the lock and I was a leader");
    assert!(deeds(&decision).contains(&&Command::Demote(DemoteKind::ImmediateNoLock)));
    assert_eq!(decision.state.repair.rewind, RewindState::Check);
}

#[test]
fn a_new_upstream_is_followed_by_a_reload_where_that_suffices() {
    let mut situation = Situation::replica().led_by("b");
    situation.recovery_diff = RecoveryDiff::Reload;
    let decision = situation.decide();
    assert!(deeds(&decision).iter().any(|command| matches!(command, Command::FollowByReload(plan) if plan.slot.as_deref() == Some("a"))));
    assert_eq!(decision.state.repair.rewind, RewindState::Check);
}

#[test]
fn a_new_upstream_is_followed_by_a_restart_where_a_reload_does_not_suffice() {
    let mut situation = Situation::replica().led_by("b");
    situation.recovery_diff = RecoveryDiff::Restart;
    assert!(matches!(situation.decide().task, Some(Task::Follow { name: "changing primary_conninfo and restarting", .. })));
}

/// Must hold: P14-8
#[test]
fn replicatefrom_names_the_upstream_and_falls_back_to_the_leader() {
    let upstream = |mut situation: Situation| {
        situation.decide();
        situation.asked.iter().find_map(|ask| match ask {
            Ask::RecoveryDiff(plan) => plan.upstream.as_ref().map(|upstream| upstream.name.clone()),
            _ => None,
        })
    };
    let cascading = |name| Situation::replica().led_by("b").tagged("replicatefrom", json!(name));
    assert_eq!(upstream(cascading("c")).as_deref(), Some("c"));
    assert_eq!(upstream(cascading("a")).as_deref(), Some("b"), "never myself");
    assert_eq!(upstream(cascading("gone")).as_deref(), Some("b"));
}

#[test]
fn hard_case_14_a_leader_without_a_member_key_is_followed_as_before() {
    let mut situation = Situation::replica().led_by("b");
    situation.view.members.retain(|member| member.name != "b");
    situation.recovery_diff = RecoveryDiff::Reload;
    let decision = situation.decide();
    assert_eq!(decision.message, "no action. I am (a), a secondary, and following a leader (b)");
    assert!(!deeds(&decision).iter().any(|command| matches!(command, Command::FollowByReload(_))), "it goes on streaming");
    assert!(!situation.asked.contains(&Ask::AcquireLock));
}

/// Must hold: P14-9
#[test]
fn nostream_follows_nobody() {
    let mut situation = Situation::replica().led_by("b").tagged("nostream", json!(true));
    situation.decide();
    assert!(situation.asked.iter().any(|ask| matches!(ask, Ask::RecoveryDiff(plan) if plan.upstream.is_none() && plan.slot.is_none())));
}

#[test]
fn a_diverged_replica_is_rewound() {
    let mut situation = Situation::replica().led_by("b");
    situation.state.repair.rewind = RewindState::Check;
    situation.divergence = diverged();
    let decision = situation.decide();
    assert_eq!(decision.message, "running pg_rewind from b");
    assert_eq!(decision.state.repair.rewind, RewindState::Need);
}

/// Must hold: P13-5
#[test]
fn hard_case_53_w2_not_before_the_leader_has_finished_its_checkpoint() {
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
    assert!(decision.watch_members, "the loop wakes when the leader says so");
}

/// Must hold: P13-4
#[test]
fn what_cannot_be_rewound_is_rebuilt_if_a_setting_says_so() {
    let mut situation = Situation::replica().led_by("b");
    situation.state.repair.rewind = RewindState::Need;
    situation.obs.rewind_policy.can_rewind = false;
    assert_eq!(situation.line(), "no action. I am (a), a secondary, and following a leader (b)");
    situation.obs.rewind_policy.rebuild_diverged = true;
    assert_eq!(situation.line(), "reinitializing due to diverged timelines");
}

#[test]
fn hard_case_51_the_check_waits_for_a_leader_that_is_a_primary_by_its_own_word() {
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
fn x14_an_unreadable_history_leaves_the_question_open() {
    let mut situation = Situation::replica().led_by("b");
    situation.state.repair.rewind = RewindState::Check;
    situation.divergence = diverged().map(|facts| DivergenceFacts { leader_history: None, ..facts });
    assert_eq!(situation.decide().state.repair.rewind, RewindState::Check);
}

#[test]
fn hard_case_57_f12_the_same_leader_on_a_new_timeline_is_a_reason_to_compare() {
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
fn a_standby_without_a_wal_receiver_is_asked_for_its_timeline_in_every_cycle() {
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

/// Must hold: X25
#[test]
fn x25_a_leader_whose_timeline_is_not_newer_is_compared_with_before_it_is_followed() {
    let follows = |decision: &Decision| {
        deeds(decision).iter().any(|command| matches!(command, Command::FollowByReload(plan) if plan.upstream.is_some()))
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
    // Not promoted yet: it has nothing for us, and what it will have is to be seen.
    let waiting = led_on(1, "replica").decide();
    assert!(!follows(&waiting) && waiting.watch_members && waiting.state.repair.rewind == RewindState::Check);
    assert!(deeds(&waiting).contains(&&Command::FollowByReload(plan_nobody())), "it disconnects from its former upstream");
    assert_eq!(waiting.message, "not following b yet: it is on an older timeline, and the timelines cannot be compared now");
    // An agent that has just begun asks its server for the timeline first.
    let mut begun = led_on(1, "replica");
    (begun.state.timelines.own, begun.own_timeline) = (None, Some(Timeline(2)));
    if let Monitor::Standby(standby) = &mut begun.obs.server.monitor {
        standby.received_timeline = None;
    }
    assert!(!follows(&begun.decide()));
    // Its timeline 2 is another one.
    let mut namesake = led_on(2, "primary");
    namesake.obs.rewind_policy.rebuild_diverged = true;
    namesake.divergence =
        diverged().map(|facts| DivergenceFacts { local_timeline: Timeline(2), namesake: Some(TimelineCollision::BeganOtherwise), ..facts });
    assert_eq!(namesake.line(), "reinitializing due to diverged timelines");
    // It does not answer, or its timeline is newer: the standby follows.
    assert!(follows(&led_on(2, "primary").decide()));
    assert!(follows(&led_on(3, "replica").decide()));
}

#[test]
fn paused_replay_is_resumed() {
    let mut situation = Situation::replica().led_by("b");
    if let Monitor::Standby(standby) = &mut situation.obs.server.monitor {
        standby.replay_paused = true;
    }
    assert!(deeds(&situation.decide()).contains(&&Command::ResumeReplay));
}

/// Its timeline 2 and the leader's have nothing in common but the number.
#[test]
fn hard_case_58_a_node_with_another_timeline_of_the_same_number_follows_nobody() {
    let namesake = || {
        diverged().map(|facts| DivergenceFacts { local_timeline: Timeline(2), namesake: Some(TimelineCollision::BeganOtherwise), ..facts })
    };
    let mut running = Situation::replica().led_by("b");
    running.state.repair.rewind = RewindState::Check;
    running.divergence = namesake();
    let decision = running.decide();
    assert_eq!(decision.message, "this node stays out until it is reinitialized: it can neither be rewound nor follow the leader");
    assert_eq!((deeds(&decision), decision.state.repair.rewind), (vec![&Command::StopImmediately], RewindState::Failed));
    // It stays down, and nothing is tried again and again.
    let mut stopped = Situation::stopped(Role::Replica).led_by("b").control_state("shut down in recovery");
    stopped.state = decision.state;
    assert_eq!(stopped.decide().task, None);

    running.obs.rewind_policy.rebuild_diverged = true;
    assert_eq!(running.line(), "reinitializing due to diverged timelines");
}

#[test]
fn hard_case_59_a_diverged_standby_that_cannot_start_is_rewound() {
    let mut situation = Situation::replica().led_by("b");
    situation.obs.server.state = ServerState::Starting;
    situation.obs.server.monitor = Monitor::NotAsked;
    situation.state.repair.rewind = RewindState::Check;
    situation.divergence = diverged();
    assert_eq!(situation.line(), "running pg_rewind from b");
}

/// The agent never saw this server's timeline, and the leader may have been promoted again meanwhile.
#[test]
fn a_standby_that_goes_on_starting_is_compared_with_the_leader_now_and_then() {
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
    assert!(!is_compared(6, true), "in maintenance mode nobody minds");
}

#[test]
fn the_first_cycle_on_an_adopted_standby_compares_histories_and_calls_on_start() {
    let mut situation = Situation::replica().led_by("b");
    situation.state.server.managed = false;
    let decision = situation.decide();
    assert_eq!(decision.state.repair.rewind, RewindState::Check);
    assert!(decision.state.server.managed);
    assert!(deeds(&decision).contains(&&Command::Call(crate::types::server::CallbackEvent::Start)));
    assert_eq!(situation.obs.server.role, Role::Replica);
}

/// Must hold: X10
#[test]
fn x10_a_promotion_under_way_stops_when_somebody_else_leads() {
    let mut situation = Situation::replica().led_by("b");
    situation.obs.server.role = Role::Promoted;
    let decision = situation.decide();
    assert!(deeds(&decision).contains(&&Command::Demote(DemoteKind::ImmediateNoLock)));
    assert!(!deeds(&decision).contains(&&Command::SetRole(Role::Replica)), "the mark of the promotion stays until it is stopped");
}

/// Must hold: X25
#[test]
fn a_standby_that_is_still_starting_disconnects_from_a_former_leader() {
    let disconnects = |state, diff| {
        let mut situation = Situation::replica().led_by("b").busy(TaskKind::Other);
        (situation.obs.server.state, situation.obs.server.since, situation.recovery_diff) = (state, situation.now, diff);
        deeds(&situation.decide()).contains(&&Command::FollowByReload(plan_nobody()))
    };
    assert!(disconnects(ServerState::Starting, RecoveryDiff::Reload));
    assert!(!disconnects(ServerState::Starting, RecoveryDiff::None), "it already follows the leader");
    assert!(!disconnects(ServerState::Stopping, RecoveryDiff::Reload), "the task is still changing the data directory");
}

#[test]
fn a_standby_on_a_newer_timeline_than_the_leader_is_compared_although_its_upstream_stays() {
    let mut situation = Situation::replica().led_by("b");
    situation.view.members.iter_mut().for_each(|member| member.record.timeline = Some(Timeline(2)));
    situation.state.timelines.own = Some(Timeline(3));
    situation.divergence = diverged().map(|facts| DivergenceFacts { local_timeline: Timeline(3), ..facts });
    assert_eq!(situation.line(), "running pg_rewind from b");
}

/// Must hold: X25
#[test]
fn a_refused_comparison_does_not_cancel_an_earlier_divergence() {
    let waits = |diverged_from: Option<&str>| {
        let mut situation = Situation::replica().led_by("b");
        (situation.recovery_diff, situation.state.timelines.own) = (RecoveryDiff::Reload, Some(Timeline(2)));
        for member in &mut situation.view.members {
            (member.record.timeline, member.record.role) = (Some(Timeline(2)), Some("primary".to_owned()));
        }
        let diverged_from = diverged_from.map(str::to_owned);
        situation.state.timelines.shared = SharedTimeline { last_comparison: Compared::Refused, diverged_from, ..Default::default() };
        situation.line().starts_with("not following b yet")
    };
    assert_eq!([Some("b"), Some("c"), None].map(waits), [true, false, false]);
}

/// A standby that is only waiting for WAL has a position. It may need the leader to finish starting.
/// Must hold: X25
#[test]
fn a_comparison_that_fails_during_crash_recovery_is_no_refusal() {
    let waits = |control_state: &str| {
        let mut situation = Situation::replica().led_by("b").control_state(control_state);
        (situation.obs.server.state, situation.obs.server.monitor) = (ServerState::Starting, Monitor::NotAsked);
        (situation.recovery_diff, situation.state.timelines.own) = (RecoveryDiff::Reload, Some(Timeline(2)));
        for member in &mut situation.view.members {
            (member.record.timeline, member.record.role) = (Some(Timeline(2)), Some("primary".to_owned()));
        }
        situation.state.timelines.shared = SharedTimeline { last_comparison: Compared::Refused, ..Default::default() };
        situation.line().starts_with("not following b yet")
    };
    assert_eq!(["in production", "in crash recovery", "in archive recovery"].map(waits), [true, true, false]);
}

/// The WAL receiver is still connected to `b`, which has fallen silent. The comparison with the leader fails.
/// Must hold: X25
#[test]
fn streaming_from_a_former_leader_proves_nothing_about_another_primary_with_its_timeline_id() {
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
        situation.line().starts_with("not following")
    };
    assert_eq!(["b", "c"].map(waits), [false, true]);
}

/// Must hold: X25
#[test]
fn a_cascading_standby_is_compared_with_every_new_leader() {
    let mut situation = Situation::replica().led_by("b").tagged("replicatefrom", json!("c"));
    situation.divergence = diverged();
    situation.state.cluster.last_locked_view = Some(situation.view.clone().into());
    assert_eq!(situation.decide().task, None);
    situation.state.cluster.last_locked_view = Some(Situation::replica().led_by("c").view.into());
    assert_eq!(situation.line(), "running pg_rewind from b");
}

/// Must hold: X25
#[test]
fn without_a_leader_a_cascading_standby_does_not_connect_to_a_timeline_in_doubt() {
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
fn a_crashed_standby_is_compared_again_before_single_user_recovery() {
    let task = |divergence| {
        let mut situation = Situation::stopped(Role::Replica).led_by("b").control_state("in archive recovery");
        (situation.state.repair.rewind, situation.divergence) = (RewindState::Need, divergence);
        situation.decide().task
    };
    assert_eq!(task(diverged()), Some(Task::CrashRecovery));
    assert!(matches!(task(diverged().map(|facts| DivergenceFacts { local_lsn: Lsn(800), ..facts })), Some(Task::Follow { .. })));
    assert!(matches!(task(None), Some(Task::Follow { .. })));
}
