//! Elections while the lock is free.

mod forks;
mod incumbents;
mod properties;
mod schedules;
mod timeline_ids;
mod waits;

use dcs_core::Acquisition;
use dcs_core::model::{Lsn, MemberName, Role, Timeline};
use serde_json::json;

use super::{SYSTEM_ID, Situation, effects, has_log_line, standby_answer};
use crate::decide::state::action::{Ask, Command, Task};
use crate::types::observation::{Monitor, PeerAnswer, PeerStatus, PrimaryMonitor};
use crate::types::severity::Severity;

const PROMOTED: &str = "promoted self to leader by acquiring session lock";
const NOT_HEALTHIEST: &str = "following a different leader because i am not the healthiest node";

fn remembered_leader(mut situation: Situation, name: &str) -> Situation {
    let view = situation.view.clone();
    let mut led = Situation { view, ..Situation::replica() }.led_by(name);
    led.view.failover = None;
    situation.state.cluster.last_locked_view = Some(std::sync::Arc::new(led.view));
    situation
}

fn on_timeline(answer: PeerAnswer, timeline: u32) -> PeerAnswer {
    match answer {
        PeerAnswer::Status(status) => PeerAnswer::Status(PeerStatus { timeline: Some(Timeline(timeline)), ..status }),
        unreachable => unreachable,
    }
}

#[test]
fn most_advanced_replica_takes_lock_and_is_promoted() {
    let mut situation = Situation::replica().peer("b", standby_answer(900)).peer("c", standby_answer(1000));
    let decision = situation.decide();
    assert_eq!(decision.message, PROMOTED);
    assert!(matches!(decision.task, Some(Task::Promote { .. })));
    assert!(decision.state.lock.lease.is_some(), "a promotion requires a lease");
}

/// Must hold: SAF6
#[test]
fn replica_with_less_wal_does_not_take_lock() {
    let mut situation = Situation::replica().peer("b", standby_answer(1001));
    let decision = situation.decide();
    assert_eq!(decision.message, NOT_HEALTHIEST);
    assert!(!situation.asked.contains(&Ask::AcquireLock));
    assert!(has_log_line(&decision, Severity::Info, "Wal position of b is ahead of my wal position"));
}

/// Must hold: case 19
#[test]
fn running_primary_blocks_election() {
    let alive = PeerAnswer::Status(PeerStatus {
        in_recovery: false,
        position: Lsn::ZERO,
        timeline: Some(Timeline(1)),
        tags: dcs_core::model::Tags::default(),
        watchdog_failed: false,
        scope: None,
        system_id: None,
    });
    let mut situation = Situation::replica().peer("c", alive);
    let decision = situation.decide();
    assert_eq!(decision.message, NOT_HEALTHIEST);
    assert!(has_log_line(&decision, Severity::Warning, "Primary (c) is still alive"));
}

/// Must hold: X3, case 22
#[test]
fn running_primary_tagged_nofailover_blocks_election() {
    let mut situation = Situation::replica();
    for member in &mut situation.view.members {
        if member.name == "c" {
            member.record.tags.0.insert("nofailover".to_owned(), json!(true));
        }
    }
    let PeerAnswer::Status(status) = standby_answer(0) else { unreachable!("a status") };
    let mut situation = situation.peer("c", PeerAnswer::Status(PeerStatus { in_recovery: false, ..status }));
    assert_eq!(situation.status_line(), NOT_HEALTHIEST);
}

/// Must hold: X3
#[test]
fn nofailover_standby_with_more_wal_does_not_block_election() {
    let mut situation = Situation::replica().peer("c", standby_answer(9999));
    for member in &mut situation.view.members {
        if member.name == "c" {
            member.record.tags.0.insert("nofailover".to_owned(), json!(true));
        }
    }
    assert_eq!(situation.status_line(), PROMOTED);
}

/// Must hold: X3
#[test]
fn primary_of_another_cluster_at_member_address_is_ignored() {
    let PeerAnswer::Status(status) = standby_answer(0) else { unreachable!("a status") };
    let primary = PeerStatus { in_recovery: false, ..status };
    for (scope, system_id, expected) in [
        (None, None, NOT_HEALTHIEST),
        (Some("batman"), Some(SYSTEM_ID), NOT_HEALTHIEST),
        (Some("batman"), Some("7000000000000000002"), PROMOTED),
        // The cluster that a standby cluster follows.
        (Some("superman"), Some(SYSTEM_ID), PROMOTED),
    ] {
        let status = PeerStatus { scope: scope.map(str::to_owned), system_id: system_id.map(str::to_owned), ..primary.clone() };
        assert_eq!(Situation::replica().peer("c", PeerAnswer::Status(status)).status_line(), expected, "{scope:?} {system_id:?}");
    }
}

/// Must hold: SAF5, case 18
#[test]
fn replica_exceeding_lag_limit_does_not_take_lock() {
    let mut situation = Situation::replica();
    situation.view.status.last_lsn = Lsn(1000 + 1_048_577);
    let decision = situation.decide();
    assert_eq!(decision.message, NOT_HEALTHIEST);
    assert!(has_log_line(&decision, Severity::Info, "My wal position exceeds maximum replication lag"));
    situation.view.status.last_lsn = Lsn(1000 + 1_048_576);
    assert_eq!(situation.status_line(), PROMOTED, "a lag equal to the limit is allowed");
}

/// Must hold: X2, case 23
#[test]
fn wal_on_abandoned_timeline_counts_only_up_to_switch_point() {
    let mut situation = Situation::replica().history(&[(1, 800)]).peer("b", on_timeline(standby_answer(5000), 1));
    situation.own_timeline = Some(Timeline(2));
    assert_eq!(situation.status_line(), PROMOTED);
}

/// Must hold: X2
#[test]
fn node_on_abandoned_timeline_defers_to_newest_timeline() {
    let mut situation = Situation::replica().history(&[(1, 800)]).peer("b", on_timeline(standby_answer(820), 2));
    assert_eq!(situation.status_line(), NOT_HEALTHIEST);
}

fn with_nofailover(answer: PeerAnswer) -> PeerAnswer {
    let PeerAnswer::Status(mut status) = answer else { return answer };
    status.tags.0.insert("nofailover".to_owned(), json!(true));
    PeerAnswer::Status(status)
}

/// A position is misleading if a better candidate that compares only LSNs, as Patroni does, would defer to this node. The node itself
/// still defers to the member on the newest timeline.
/// Must hold: X2
#[test]
fn node_on_abandoned_timeline_flags_its_misleading_position() {
    // This node is on timeline 1 at 1000. `b` is on timeline 2, which branched off at 800.
    let case = |position, timeline| Situation::replica().history(&[(1, 800)]).peer("b", on_timeline(standby_answer(position), timeline));
    let misleads = |mut situation: Situation| {
        let decision = situation.decide();
        assert_eq!(decision.task, None);
        decision.state.timelines.misleads_by_position
    };
    assert!(misleads(case(820, 2)), "b would defer to this node if it compared only LSNs");
    assert!(!misleads(case(1001, 2)), "b is ahead by both LSN and timeline");
    assert!(!misleads(case(1001, 1)), "no member is on a newer timeline");
    let mut before_the_switch = case(700, 2);
    assert_eq!(before_the_switch.status_line(), PROMOTED, "b has not reached the switch point");
    let mut down = case(0, 2);
    assert!(!down.decide().state.timelines.misleads_by_position, "the server of b is not running");
}

/// Must hold: X2
#[test]
fn position_is_not_flagged_if_better_member_is_ineligible() {
    let case = |answer| {
        let mut situation = Situation::replica().history(&[(1, 800)]).peer("b", answer);
        situation.decide().state.timelines.misleads_by_position
    };
    let newer = || on_timeline(standby_answer(820), 2);
    assert!(case(newer()));
    assert!(!case(with_nofailover(newer())), "b reports nofailover in its response");
    let PeerAnswer::Status(status) = newer() else { unreachable!("a status") };
    assert!(!case(PeerAnswer::Status(PeerStatus { watchdog_failed: true, ..status.clone() })));
    assert!(!case(PeerAnswer::Status(PeerStatus { in_recovery: false, ..status })), "a primary compares no positions");
    assert!(!case(PeerAnswer::Unreachable));
    let mut tagged_in_member_key = Situation::replica().history(&[(1, 800)]).peer("b", newer());
    tagged_in_member_key.view.members[1].record.tags.0.insert("nofailover".to_owned(), json!(true));
    assert!(!tagged_in_member_key.decide().state.timelines.misleads_by_position);
}

/// The node is ineligible because of `check_timeline` or the lag limit.
/// Must hold: X2
#[test]
fn ineligible_node_still_flags_its_misleading_position() {
    let newer = || on_timeline(standby_answer(820), 2);
    let mut checked = Situation::replica().history(&[(1, 800)]).peer("b", newer());
    checked.cfg = super::global(json!({"check_timeline": true}));
    let decision = checked.decide();
    assert!(has_log_line(&decision, Severity::Info, "My timeline 1 is behind last known cluster timeline 2"));
    assert!(decision.state.timelines.misleads_by_position);

    let mut lagging = Situation::replica().history(&[(1, 800)]).peer("b", newer());
    lagging.cfg.maximum_lag_on_failover = 10;
    lagging.view.status.last_lsn = Lsn(820);
    let decision = lagging.decide();
    assert!(
        has_log_line(&decision, Severity::Info, "My wal position exceeds maximum replication lag"),
        "the lag check counts the position only up to the switch point"
    );
    assert!(decision.state.timelines.misleads_by_position);
}

/// Must hold: X2
#[test]
fn misleading_flag_clears_when_rival_leaves_or_lock_is_taken() {
    let mut situation = Situation::replica().history(&[(1, 800)]).peer("b", on_timeline(standby_answer(820), 2));
    situation.state = situation.decide().state;
    assert!(situation.state.timelines.misleads_by_position);
    let mut gone = Situation { peers: std::collections::BTreeMap::new(), ..Situation::replica().history(&[(1, 800)]) };
    gone.state = situation.state.clone();
    let decision = gone.decide();
    assert_eq!(decision.message, PROMOTED, "no other member responds");
    assert!(!decision.state.timelines.misleads_by_position);

    let mut led = situation.led_by("c");
    assert!(!led.decide().state.timelines.misleads_by_position);
}

/// A node on an abandoned timeline may report `nofailover` only so that Patroni does not defer to it.
/// Must hold: X2
#[test]
fn nofailover_in_response_is_ignored_on_abandoned_timeline() {
    // This node is on timeline 2 at 1000. Timeline 1 ended at 800, so a node at 5000 on it counts as 800.
    let mut newest = Situation::replica().history(&[(1, 800)]).peer("b", with_nofailover(on_timeline(standby_answer(5000), 1)));
    newest.own_timeline = Some(Timeline(2));
    assert_eq!(newest.status_line(), PROMOTED);

    // Both nodes are on the abandoned timeline. `b` is ahead, and reports the tag only for Patroni.
    let mut abandoned = Situation::replica().history(&[(1, 5000)]).peer("b", with_nofailover(on_timeline(standby_answer(1001), 1)));
    let decision = abandoned.decide();
    assert_eq!(decision.message, NOT_HEALTHIEST);
    assert!(has_log_line(&decision, Severity::Info, "Wal position of b is ahead of my wal position"));

    // On the newest timeline the tag has its usual meaning.
    let mut tagged = Situation::replica().peer("b", with_nofailover(standby_answer(1001)));
    assert_eq!(tagged.status_line(), PROMOTED);
}

/// Must hold: X2
#[test]
fn candidate_on_abandoned_timeline_uses_tags_in_member_key() {
    let case = || Situation::replica().history(&[(1, 800)]).requested(Some("b"), Some("c"));
    let mut tagged_for_patroni = case().peer("c", with_nofailover(on_timeline(standby_answer(900), 1)));
    assert!(has_log_line(&tagged_for_patroni.decide(), Severity::Info, "switchover: to c, i am a"));
    let mut tagged = case().peer("c", with_nofailover(on_timeline(standby_answer(900), 2)));
    assert!(has_log_line(&tagged.decide(), Severity::Warning, "switchover: member c is not allowed to promote"));
    let mut tagged_in_key = case().peer("c", on_timeline(standby_answer(900), 1));
    tagged_in_key.view.members[2].record.tags.0.insert("nofailover".to_owned(), json!(true));
    assert!(has_log_line(&tagged_in_key.decide(), Severity::Warning, "switchover: member c is not allowed to promote"));
}

/// The response of a `nofailover` member is checked only for a running primary.
/// Must hold: X3
#[test]
fn timeline_of_nofailover_member_does_not_count_as_newest() {
    let mut situation = Situation::replica().peer("b", standby_answer(900)).peer("c", on_timeline(standby_answer(5000), 9));
    situation.view.members[2].record.tags.0.insert("nofailover".to_owned(), json!(true));
    assert_eq!(situation.decide_after_reservation().message, PROMOTED);
    assert!(!situation.asked.iter().any(|ask| matches!(ask, Ask::HistoryFile(_))));
}

/// Must hold: case 26, case 25
#[test]
fn higher_priority_wins_only_at_equal_positions() {
    let against = |position| {
        let PeerAnswer::Status(mut status) = standby_answer(position) else { unreachable!("a status") };
        status.tags.0.insert("failover_priority".to_owned(), json!(5));
        Situation::replica().peer("b", PeerAnswer::Status(status))
    };
    assert_eq!(against(1000).status_line(), NOT_HEALTHIEST);
    assert_eq!(against(999).status_line(), PROMOTED, "a higher position wins over a higher priority");
    assert_eq!(remembered_leader(against(1000), "b").status_line(), PROMOTED, "the former leader's priority is ignored");
}

/// Must hold: case 28
#[test]
fn last_remaining_cascading_standby_takes_over() {
    let mut situation = remembered_leader(Situation::replica().tagged("replicatefrom", json!("b")), "b");
    situation.view.members.retain(|member| member.name == "a");
    assert_eq!(situation.status_line(), PROMOTED);
}

/// Must hold: case 29
#[test]
fn failed_pre_promote_excludes_node_for_one_ttl() {
    let mut situation = Situation::replica();
    situation.state.lock.released_at = Some(situation.now);
    assert_eq!(situation.status_line(), NOT_HEALTHIEST);
    situation.now = situation.now + situation.cfg.ttl;
    situation.acquisition = Ok(Acquisition::Won(dcs_core::LeaderLease::granted(situation.now, situation.cfg.ttl)));
    assert_eq!(situation.status_line(), PROMOTED);
}

/// A leader was suspended beyond its lease. It returns after its successor lost the store before writing `/history`.
#[test]
fn primary_retakes_lock_only_if_it_is_leader_in_sync_key() {
    let mut situation = Situation::primary();
    situation.cfg = super::global(json!({"synchronous_mode": true}));
    situation.view.sync.record.leader = Some(MemberName::from("b"));
    let decision = situation.decide();
    assert_eq!(decision.message, "demoting self because i am not the healthiest node");
    situation.view.sync.record.leader = Some(MemberName::from("a"));
    assert_eq!(situation.status_line(), "acquired session lock as a leader");
}

/// Must hold: case 21
#[test]
fn primary_on_old_timeline_does_not_retake_lock() {
    let mut situation = Situation::primary().history(&[(1, 800)]);
    let decision = situation.decide();
    assert_eq!(decision.message, "demoting self because i am not the healthiest node");
    assert!(has_log_line(&decision, Severity::Warning, "My timeline 1 is behind last known cluster timeline 2"));
}

/// Must hold: case 19
#[test]
fn primary_takes_free_lock_without_polling_members() {
    let mut situation = Situation::primary();
    let decision = situation.decide();
    assert_eq!(decision.message, "acquired session lock as a leader");
    assert!(!situation.asked.iter().any(|ask| matches!(ask, Ask::Poll(_))));
}

/// Must hold: case 27, SAF4
#[test]
fn nofailover_node_follows_instead_of_taking_lock() {
    let mut situation = Situation::replica().tagged("nofailover", json!(true));
    assert_eq!(situation.status_line(), "following a different leader because I am not allowed to promote");
    assert!(situation.asked.iter().any(|ask| matches!(ask, Ask::WaitForLock(_))), "the node waits for another member to take the lock");
    let conflicting_tags = |nofailover: bool, priority: u64| {
        Situation::replica().tagged("nofailover", json!(nofailover)).tagged("failover_priority", json!(priority)).status_line()
    };
    assert_eq!(conflicting_tags(false, 0), PROMOTED);
    assert_eq!(conflicting_tags(true, 5), "following a different leader because I am not allowed to promote");
}

#[test]
fn loser_of_lock_race_follows_winner() {
    let mut situation = Situation::replica();
    situation.acquisition = Ok(Acquisition::Lost(Some(MemberName::from("b"))));
    let decision = situation.decide();
    assert_eq!(decision.message, "following new leader after trying and failing to obtain lock");
    assert_eq!(decision.task, None);
    assert!(decision.state.lock.lease.is_none());
}

#[test]
fn requested_candidate_takes_lock_although_peer_is_ahead() {
    let mut situation = Situation::replica().requested(Some("b"), Some("a")).peer("c", standby_answer(5000));
    let decision = situation.decide();
    assert_eq!(decision.message, PROMOTED);
    assert!(
        situation.asked.iter().any(|ask| matches!(ask, Ask::WriteFailover(request, None) if request.is_empty())),
        "the winner clears the failover key"
    );
}

#[test]
fn other_members_defer_to_eligible_candidate() {
    let mut situation = Situation::replica().requested(Some("b"), Some("c")).peer("c", standby_answer(10));
    let decision = situation.decide();
    assert_eq!(decision.message, NOT_HEALTHIEST);
    assert!(has_log_line(&decision, Severity::Info, "switchover: to c, i am a"));
}

/// Must hold: case 84
#[test]
fn unreachable_candidate_is_skipped() {
    let mut situation = Situation::replica().requested(Some("b"), Some("c"));
    assert_eq!(situation.status_line(), PROMOTED);
}

/// Must hold: case 84
#[test]
fn leader_that_stepped_down_defers_to_other_members() {
    let mut situation = Situation::replica().requested(Some("a"), None).peer("b", standby_answer(1000));
    assert_eq!(situation.status_line(), NOT_HEALTHIEST);
}

#[test]
fn switchover_does_not_wait_for_member_that_lost_store() {
    for (leader, candidate) in [("a", None), ("b", Some("c"))] {
        let mut situation =
            remembered_leader(Situation::replica(), leader).requested(Some(leader), candidate).peer("c", standby_answer(1000));
        assert_eq!(situation.status_line(), NOT_HEALTHIEST);
        situation.view.members.retain(|member| member.name != "c");
        assert_eq!(situation.status_line(), PROMOTED);
    }
}

#[test]
fn only_clean_handover_shortens_poll_timeout() {
    for (leader, role, is_brief) in [(Some("b"), "demoted", true), (Some("b"), "primary", false), (None, "demoted", false)] {
        let mut situation = Situation::replica().requested(leader, None);
        situation.view.members[1].record.role = Some(role.to_owned());
        assert_eq!(situation.status_line(), PROMOTED);
        assert_eq!(situation.asked.iter().any(|ask| matches!(ask, Ask::Poll(_))), !is_brief);
    }
}

/// Must hold: case 84
#[test]
fn former_leader_retakes_lock_if_no_member_is_eligible() {
    let mut situation = Situation::replica().requested(Some("a"), None);
    assert_eq!(situation.status_line(), PROMOTED);
}

#[test]
fn switchover_winner_needs_all_wal_of_former_leader() {
    let mut situation = Situation::replica().requested(Some("b"), None).peer("b", standby_answer(1000)).peer("c", standby_answer(900));
    situation.view.status.last_lsn = Lsn(1000);
    assert_eq!(situation.status_line(), PROMOTED);
    situation.view.status.last_lsn = Lsn(10_000_000);
    assert_eq!(situation.status_line(), NOT_HEALTHIEST, "the former leader can still send the WAL that this node lacks");
    situation.view.members.retain(|member| member.name != "b");
    situation.view.status.last_lsn = Lsn(2000);
    assert_eq!(situation.status_line(), PROMOTED, "without the former leader this is a failover");
}

/// Must hold: SAF23
#[test]
fn node_on_older_timeline_does_not_win_switchover() {
    for (timeline, line) in [(1, PROMOTED), (2, NOT_HEALTHIEST)] {
        let mut situation = Situation::replica().requested(Some("b"), None).peer("c", standby_answer(900));
        situation.view.status.last_lsn = Lsn(950);
        situation.state.timelines.last_primary = Some(("b".into(), Timeline(timeline)));
        assert_eq!(situation.status_line(), line);
    }
    let mut restarted = Situation::replica().requested(Some("b"), None).history(&[(1, 900)]);
    restarted.view.status.last_lsn = Lsn(950);
    restarted.view.history.as_mut().expect("a history").lines[0].new_leader = Some("b".to_owned());
    assert_eq!(restarted.status_line(), NOT_HEALTHIEST, "an agent that never saw the primary reads its timeline from /history");
}

/// Must hold: SAF23
#[test]
fn former_leader_does_not_defer_to_candidate_on_older_timeline() {
    for (timeline, line) in [(1, NOT_HEALTHIEST), (2, PROMOTED)] {
        let mut situation = Situation::replica().requested(Some("a"), Some("b")).peer("b", standby_answer(1000));
        situation.state.timelines.last_primary = Some(("a".into(), Timeline(timeline)));
        assert_eq!(situation.status_line(), line);
    }
}

/// The leader crashed during a switchover, so `/status` is outdated. The leader has since restarted as a standby.
/// Must hold: SAF6
#[test]
fn former_leader_with_more_wal_wins_despite_switchover() {
    let mut former = Situation::replica().requested(Some("a"), None).peer("b", standby_answer(999));
    former.view.status.last_lsn = Lsn(900);
    assert_eq!(former.status_line(), PROMOTED);

    let mut other = Situation::replica().requested(Some("b"), None).peer("b", standby_answer(1001));
    other.view.status.last_lsn = Lsn(900);
    other.view.members.iter_mut().for_each(|member| member.record.role = Some("replica".to_owned()));
    assert_eq!(other.status_line(), NOT_HEALTHIEST);
    other.state.lock.free_since = Some(other.now);
    other.now = other.now + other.cfg.ttl;
    other.decide();
    assert!(other.asked.contains(&Ask::AcquireLock), "a Patroni agent never takes the lock back");
}

/// Synchronous mode is on, and `/sync` is empty.
/// Must hold: LIV6
#[test]
fn request_for_unreachable_candidate_does_not_block_election() {
    let mut situation = Situation::replica().requested(None, Some("b")).peer("b", PeerAnswer::Unreachable);
    situation.cfg.synchronous_mode = crate::settings::SyncMode::On;
    situation.decide();
    assert!(situation.asked.contains(&Ask::AcquireLock));
}

/// Must hold: SAF5
#[test]
fn lag_limit_applies_when_leader_fails_during_switchover() {
    for candidate in [None, Some("a")] {
        let mut situation = Situation::replica().requested(Some("b"), candidate);
        situation.view.members.retain(|member| member.name != "b");
        situation.view.status.last_lsn = Lsn(10_000_000);
        assert_eq!(situation.status_line(), NOT_HEALTHIEST, "{candidate:?}");
    }
}

/// Must hold: case 11
#[test]
fn election_polls_members_of_last_view_with_leader() {
    let mut situation = remembered_leader(Situation::replica().peer("b", standby_answer(2000)), "c");
    situation.view.members.retain(|member| member.name == "a");
    assert_eq!(situation.status_line(), NOT_HEALTHIEST);
}

#[test]
fn standby_with_unknown_position_does_not_take_lock() {
    let mut situation = Situation::replica();
    situation.obs.server.monitor = Monitor::Failed;
    assert_eq!(situation.status_line(), NOT_HEALTHIEST);
}

#[test]
fn promotion_waits_until_stale_sync_key_is_deleted() {
    let mut situation = Situation::replica();
    situation.view.sync.revision = Some(dcs_core::model::Revision::from(3_i64));
    situation.view.sync.record.leader = Some(MemberName::from("b"));
    situation.writes_succeed = false;
    let decision = situation.decide();
    assert_eq!(decision.message, "Postponing promotion because synchronous replication state was updated by somebody else");
    assert_eq!(decision.task, None);
    assert!(effects(&decision).iter().all(|command| !matches!(command, Command::SetRole(Role::Promoted))));
}

/// Must hold: case 24
#[test]
fn starting_server_does_not_take_lock() {
    let mut situation = Situation::replica();
    situation.obs.server.state = dcs_core::model::ServerState::Starting;
    assert_eq!(situation.status_line(), NOT_HEALTHIEST);
    assert!(!situation.asked.contains(&Ask::AcquireLock));
}

#[test]
fn check_timeline_excludes_old_or_unknown_timeline() {
    let mut situation = Situation::replica().history(&[(1, 5000)]);
    situation.cfg = super::global(json!({"check_timeline": true}));
    let decision = situation.decide();
    assert_eq!(decision.message, NOT_HEALTHIEST);
    assert!(has_log_line(&decision, Severity::Info, "My timeline 1 is behind last known cluster timeline 2"));
    let mut situation = Situation::replica();
    situation.cfg = super::global(json!({"check_timeline": true}));
    situation.own_timeline = None;
    assert!(has_log_line(&situation.decide(), Severity::Info, "Can not figure out my timeline"));
}

#[test]
fn node_with_unknown_timeline_compares_only_lsns() {
    let mut situation = Situation::replica().peer("b", on_timeline(standby_answer(1000), 7));
    situation.own_timeline = None;
    assert_eq!(situation.decide_after_reservation().message, PROMOTED);
    let mut situation = Situation::replica().peer("b", on_timeline(standby_answer(1001), 7));
    situation.own_timeline = None;
    assert_eq!(situation.status_line(), NOT_HEALTHIEST);
}

#[test]
fn deferring_node_wakes_again_after_one_second() {
    let mut situation = Situation::replica().peer("b", standby_answer(1001));
    let decision = situation.decide();
    assert_eq!(decision.wake_at, Some(situation.now + std::time::Duration::from_secs(1)));
}

/// Only the member key of the unreachable successor shows its timeline.
#[test]
fn paused_primary_defers_to_successor_on_higher_timeline() {
    let takes_the_lock = |timeline| {
        let mut situation = Situation::primary().paused().peer("b", PeerAnswer::Unreachable);
        // The node was promoted manually. On timeline 1 it would always defer, because `b` may have begun timeline 2.
        situation.obs.server.monitor = Monitor::Primary(PrimaryMonitor { timeline: Timeline(2), lsn: Lsn(1000) });
        situation.cfg.synchronous_mode = crate::settings::SyncMode::On;
        situation.view.sync.record.leader = Some("b".into());
        situation.view.members.iter_mut().filter(|member| member.name == "b").for_each(|member| member.record.timeline = Some(timeline));
        situation.decide();
        situation.asked.contains(&Ask::AcquireLock)
    };
    assert_eq!([Timeline(1), Timeline(7)].map(takes_the_lock), [true, false]);
}

/// Must hold: LIV6
#[test]
fn no_node_defers_to_stray_timeline_exceeding_lag_limit() {
    let wins = |position, is_stray: bool, free_for, history: &[(u32, u64)]| {
        let PeerAnswer::Status(mut status) = standby_answer(position) else { unreachable!() };
        status.timeline = Some(Timeline(2));
        status.tags.0.extend(is_stray.then(|| ("stray_timeline".to_owned(), json!(true))));
        let mut situation = Situation::replica().history(history).peer("b", PeerAnswer::Status(status));
        (situation.view.status.last_lsn, situation.cfg.maximum_lag_on_failover) = (Lsn(1000), 100);
        situation.state.lock.free_since = Some(situation.now.saturating_sub(std::time::Duration::from_secs(free_for)));
        situation.decide();
        situation.asked.contains(&Ask::AcquireLock)
    };
    assert_eq!([wins(899, true, 0, &[]), wins(900, true, 0, &[]), wins(899, false, 30, &[])], [true; 3]);
    assert_eq!([wins(900, false, 30, &[]), wins(899, false, 29, &[]), wins(899, true, 30, &[(1, 800)])], [false; 3]);
}

/// Must hold: X10
#[test]
fn standby_being_promoted_counts_as_primary() {
    let wins = |is_promoting: bool, change: fn(&mut Situation)| {
        let PeerAnswer::Status(mut status) = standby_answer(1000) else { unreachable!() };
        status.tags.0.extend(is_promoting.then(|| ("promoting".to_owned(), json!(true))));
        let mut situation = Situation::replica().peer("b", PeerAnswer::Status(status));
        change(&mut situation);
        situation.decide();
        situation.asked.contains(&Ask::AcquireLock)
    };
    let after_a_rollback = |situation: &mut Situation| {
        situation.cfg.synchronous_mode = crate::settings::SyncMode::On;
        situation.view.members.retain(|member| member.name != "c");
        situation.state.rollback.detected_at = Some(situation.now);
    };
    assert_eq!([wins(false, |_| ()), wins(true, |_| ())], [true, false]);
    assert_eq!([wins(false, after_a_rollback), wins(true, after_a_rollback)], [true, false]);
}
