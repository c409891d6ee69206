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

use super::{SYSTEM_ID, Situation, deeds, says, standby_answer};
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
fn the_most_advanced_replica_takes_the_lock_and_is_promoted() {
    let mut situation = Situation::replica().peer("b", standby_answer(900)).peer("c", standby_answer(1000));
    let decision = situation.decide();
    assert_eq!(decision.message, PROMOTED);
    assert!(matches!(decision.task, Some(Task::Promote { .. })));
    assert!(decision.state.lock.lease.is_some(), "a promotion holds a lease");
}

/// Must hold: SAF6
#[test]
fn a_replica_that_is_behind_does_not_take_the_lock() {
    let mut situation = Situation::replica().peer("b", standby_answer(1001));
    let decision = situation.decide();
    assert_eq!(decision.message, NOT_HEALTHIEST);
    assert!(!situation.asked.contains(&Ask::AcquireLock));
    assert!(says(&decision, Severity::Info, "Wal position of b is ahead of my wal position"));
}

#[test]
fn hard_case_19_g4_a_primary_that_is_still_alive_ends_the_race() {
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
    assert!(says(&decision, Severity::Warning, "Primary (c) is still alive"));
}

/// Must hold: X3
#[test]
fn hard_case_22_x3_a_living_primary_with_nofailover_ends_the_race_too() {
    let mut situation = Situation::replica();
    for member in &mut situation.view.members {
        if member.name == "c" {
            member.record.tags.0.insert("nofailover".to_owned(), json!(true));
        }
    }
    let PeerAnswer::Status(status) = standby_answer(0) else { unreachable!("a status") };
    let mut situation = situation.peer("c", PeerAnswer::Status(PeerStatus { in_recovery: false, ..status }));
    assert_eq!(situation.line(), NOT_HEALTHIEST);
}

/// Must hold: X3
#[test]
fn x3_a_nofailover_node_that_is_ahead_does_not_end_it() {
    let mut situation = Situation::replica().peer("c", standby_answer(9999));
    for member in &mut situation.view.members {
        if member.name == "c" {
            member.record.tags.0.insert("nofailover".to_owned(), json!(true));
        }
    }
    assert_eq!(situation.line(), PROMOTED);
}

/// Must hold: X3
#[test]
fn x3_a_primary_of_another_cluster_that_has_got_the_address_of_a_member_does_not_count() {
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
        assert_eq!(Situation::replica().peer("c", PeerAnswer::Status(status)).line(), expected, "{scope:?} {system_id:?}");
    }
}

/// Must hold: SAF5
#[test]
fn hard_case_18_g1_a_replica_that_lags_too_far_behind_the_last_known_position_stays_out() {
    let mut situation = Situation::replica();
    situation.view.status.last_lsn = Lsn(1000 + 1_048_577);
    let decision = situation.decide();
    assert_eq!(decision.message, NOT_HEALTHIEST);
    assert!(says(&decision, Severity::Info, "My wal position exceeds maximum replication lag"));
    situation.view.status.last_lsn = Lsn(1000 + 1_048_576);
    assert_eq!(situation.line(), PROMOTED, "the limit itself is allowed");
}

/// Must hold: X2
#[test]
fn hard_case_23_x2_a_node_on_an_abandoned_timeline_counts_only_up_to_the_switch() {
    let mut situation = Situation::replica().history(&[(1, 800)]).peer("b", on_timeline(standby_answer(5000), 1));
    situation.own_timeline = Some(Timeline(2));
    assert_eq!(situation.line(), PROMOTED);
}

/// Must hold: X2
#[test]
fn x2_a_node_that_is_itself_on_an_abandoned_timeline_leaves_it_to_those_on_the_newest() {
    let mut situation = Situation::replica().history(&[(1, 800)]).peer("b", on_timeline(standby_answer(820), 2));
    assert_eq!(situation.line(), NOT_HEALTHIEST);
}

fn saying_nofailover(answer: PeerAnswer) -> PeerAnswer {
    let PeerAnswer::Status(mut status) = answer else { return answer };
    status.tags.0.insert("nofailover".to_owned(), json!(true));
    PeerAnswer::Status(status)
}

/// Must hold: X2
#[test]
fn x2_a_node_whose_bare_position_misleads_says_so_and_still_leaves_the_race_to_the_newest() {
    // I am on timeline 1 at 1000; `b` is on timeline 2, which left mine at 800.
    let case = |position, timeline| Situation::replica().history(&[(1, 800)]).peer("b", on_timeline(standby_answer(position), timeline));
    let misleads = |mut situation: Situation| {
        let decision = situation.decide();
        assert_eq!(decision.task, None);
        decision.state.timelines.misleads_by_position
    };
    assert!(misleads(case(820, 2)), "by its bare position it would wait for me");
    assert!(!misleads(case(1001, 2)), "it is ahead by any measure");
    assert!(!misleads(case(1001, 1)), "nobody is on a newer timeline");
    let mut before_the_switch = case(700, 2);
    assert_eq!(before_the_switch.line(), PROMOTED, "it has not even reached the switch");
    let mut down = case(0, 2);
    assert!(!down.decide().state.timelines.misleads_by_position, "its server does not run");
}

#[test]
fn x2_nobody_is_misled_who_could_not_promote_anyway() {
    let case = |answer| {
        let mut situation = Situation::replica().history(&[(1, 800)]).peer("b", answer);
        situation.decide().state.timelines.misleads_by_position
    };
    let newer = || on_timeline(standby_answer(820), 2);
    assert!(case(newer()));
    assert!(!case(saying_nofailover(newer())), "its own word");
    let PeerAnswer::Status(status) = newer() else { unreachable!("a status") };
    assert!(!case(PeerAnswer::Status(PeerStatus { watchdog_failed: true, ..status.clone() })));
    assert!(!case(PeerAnswer::Status(PeerStatus { in_recovery: false, ..status })), "a primary compares no positions");
    assert!(!case(PeerAnswer::Unreachable));
    let mut in_its_key = Situation::replica().history(&[(1, 800)]).peer("b", newer());
    in_its_key.view.members[1].record.tags.0.insert("nofailover".to_owned(), json!(true));
    assert!(!in_its_key.decide().state.timelines.misleads_by_position);
}

#[test]
fn x2_a_node_that_stays_out_for_its_timeline_or_its_lag_misleads_all_the_same() {
    let newer = || on_timeline(standby_answer(820), 2);
    let mut checked = Situation::replica().history(&[(1, 800)]).peer("b", newer());
    checked.cfg = super::global(json!({"check_timeline": true}));
    let decision = checked.decide();
    assert!(says(&decision, Severity::Info, "My timeline 1 is behind last known cluster timeline 2"));
    assert!(decision.state.timelines.misleads_by_position);

    let mut lagging = Situation::replica().history(&[(1, 800)]).peer("b", newer());
    lagging.cfg.maximum_lag_on_failover = 10;
    lagging.view.status.last_lsn = Lsn(820);
    let decision = lagging.decide();
    assert!(
        says(&decision, Severity::Info, "My wal position exceeds maximum replication lag"),
        "the lag check uses the projected position"
    );
    assert!(decision.state.timelines.misleads_by_position);
}

#[test]
fn x2_it_ends_when_somebody_leads_and_when_it_is_over() {
    let mut situation = Situation::replica().history(&[(1, 800)]).peer("b", on_timeline(standby_answer(820), 2));
    situation.state = situation.decide().state;
    assert!(situation.state.timelines.misleads_by_position);
    let mut gone = Situation { peers: std::collections::BTreeMap::new(), ..Situation::replica().history(&[(1, 800)]) };
    gone.state = situation.state.clone();
    let decision = gone.decide();
    assert_eq!(decision.message, PROMOTED, "nobody else is there");
    assert!(!decision.state.timelines.misleads_by_position);

    let mut led = situation.led_by("c");
    assert!(!led.decide().state.timelines.misleads_by_position);
}

/// Must hold: X2
#[test]
fn x2_the_tag_of_a_node_behind_the_newest_timeline_costs_it_nothing_among_ourselves() {
    // This node is on timeline 2 at 1000. Timeline 1 ended at 800, so a node at 5000 on it counts as 800.
    let mut newest = Situation::replica().history(&[(1, 800)]).peer("b", saying_nofailover(on_timeline(standby_answer(5000), 1)));
    newest.own_timeline = Some(Timeline(2));
    assert_eq!(newest.line(), PROMOTED);

    // Two nodes on the abandoned timeline: the other is ahead and says the tag for Patroni's sake only.
    let mut abandoned = Situation::replica().history(&[(1, 5000)]).peer("b", saying_nofailover(on_timeline(standby_answer(1001), 1)));
    let decision = abandoned.decide();
    assert_eq!(decision.message, NOT_HEALTHIEST);
    assert!(says(&decision, Severity::Info, "Wal position of b is ahead of my wal position"));

    // On the newest timeline the tag means what it says.
    let mut honest = Situation::replica().peer("b", saying_nofailover(standby_answer(1001)));
    assert_eq!(honest.line(), PROMOTED);
}

#[test]
fn x2_a_candidate_behind_the_newest_timeline_is_judged_by_its_member_key() {
    let case = || Situation::replica().history(&[(1, 800)]).requested(Some("b"), Some("c"));
    let mut tagged_for_others = case().peer("c", saying_nofailover(on_timeline(standby_answer(900), 1)));
    assert!(says(&tagged_for_others.decide(), Severity::Info, "switchover: to c, i am a"));
    let mut tagged = case().peer("c", saying_nofailover(on_timeline(standby_answer(900), 2)));
    assert!(says(&tagged.decide(), Severity::Warning, "switchover: member c is not allowed to promote"));
    let mut key = case().peer("c", on_timeline(standby_answer(900), 1));
    key.view.members[2].record.tags.0.insert("nofailover".to_owned(), json!(true));
    assert!(says(&key.decide(), Severity::Warning, "switchover: member c is not allowed to promote"));
}

/// Must hold: X3
#[test]
fn x3_an_answer_that_counts_only_for_living_primaries_makes_no_timeline_the_newest() {
    let mut situation = Situation::replica().peer("b", standby_answer(900)).peer("c", on_timeline(standby_answer(5000), 9));
    situation.view.members[2].record.tags.0.insert("nofailover".to_owned(), json!(true));
    assert_eq!(situation.decide_after_reservation().message, PROMOTED);
    assert!(!situation.asked.iter().any(|ask| matches!(ask, Ask::HistoryFile(_))));
}

/// Must hold: case 26
#[test]
fn hard_case_25_g8_with_equal_positions_and_only_then_the_higher_priority_wins() {
    let against = |position| {
        let PeerAnswer::Status(mut status) = standby_answer(position) else { unreachable!("a status") };
        status.tags.0.insert("failover_priority".to_owned(), json!(5));
        Situation::replica().peer("b", PeerAnswer::Status(status))
    };
    assert_eq!(against(1000).line(), NOT_HEALTHIEST);
    assert_eq!(against(999).line(), PROMOTED, "a higher position wins over a higher priority");
    assert_eq!(remembered_leader(against(1000), "b").line(), PROMOTED, "the former leader's priority is ignored");
}

/// Must hold: case 28
#[test]
fn a_cascading_standby_that_is_the_only_one_left_takes_over() {
    let mut situation = remembered_leader(Situation::replica().tagged("replicatefrom", json!("b")), "b");
    situation.view.members.retain(|member| member.name == "a");
    assert_eq!(situation.line(), PROMOTED);
}

#[test]
fn hard_case_29_q1_after_a_failed_pre_promote_script_the_node_stays_out_for_a_ttl() {
    let mut situation = Situation::replica();
    situation.state.lock.released_at = Some(situation.now);
    assert_eq!(situation.line(), NOT_HEALTHIEST);
    situation.now = situation.now + situation.cfg.ttl;
    situation.acquisition = Ok(Acquisition::Won(dcs_core::LeaderLease::granted(situation.now, situation.cfg.ttl)));
    assert_eq!(situation.line(), PROMOTED);
}

/// A leader was suspended beyond its lease. It returns after its successor lost the store before writing `/history`.
#[test]
fn in_synchronous_mode_a_primary_that_does_not_lead_the_sync_key_does_not_take_the_lock_back() {
    let mut situation = Situation::primary();
    situation.cfg = super::global(json!({"synchronous_mode": true}));
    situation.view.sync.record.leader = Some(MemberName::from("b"));
    let decision = situation.decide();
    assert_eq!(decision.message, "demoting self because i am not the healthiest node");
    situation.view.sync.record.leader = Some(MemberName::from("a"));
    assert_eq!(situation.line(), "acquired session lock as a leader");
}

#[test]
fn hard_case_21_q5_a_primary_on_an_old_timeline_does_not_take_the_lock_back() {
    let mut situation = Situation::primary().history(&[(1, 800)]);
    let decision = situation.decide();
    assert_eq!(decision.message, "demoting self because i am not the healthiest node");
    assert!(says(&decision, Severity::Warning, "My timeline 1 is behind last known cluster timeline 2"));
}

#[test]
fn hard_case_19_q6_a_primary_takes_the_free_lock_without_asking_anybody() {
    let mut situation = Situation::primary();
    let decision = situation.decide();
    assert_eq!(decision.message, "acquired session lock as a leader");
    assert!(!situation.asked.iter().any(|ask| matches!(ask, Ask::Poll(_))));
}

/// Must hold: case 27, SAF4
#[test]
fn a_nofailover_node_follows() {
    let mut situation = Situation::replica().tagged("nofailover", json!(true));
    assert_eq!(situation.line(), "following a different leader because I am not allowed to promote");
    assert!(situation.asked.iter().any(|ask| matches!(ask, Ask::WaitForLock(_))), "it gives others time to take the lock");
    let contradiction = |nofailover: bool, priority: u64| {
        Situation::replica().tagged("nofailover", json!(nofailover)).tagged("failover_priority", json!(priority)).line()
    };
    assert_eq!(contradiction(false, 0), PROMOTED);
    assert_eq!(contradiction(true, 5), "following a different leader because I am not allowed to promote");
}

#[test]
fn losing_the_race_means_following() {
    let mut situation = Situation::replica();
    situation.acquisition = Ok(Acquisition::Lost(Some(MemberName::from("b"))));
    let decision = situation.decide();
    assert_eq!(decision.message, "following new leader after trying and failing to obtain lock");
    assert_eq!(decision.task, None);
    assert!(decision.state.lock.lease.is_none());
}

#[test]
fn the_candidate_of_a_request_takes_the_lock_whatever_its_lag() {
    let mut situation = Situation::replica().requested(Some("b"), Some("a")).peer("c", standby_answer(5000));
    let decision = situation.decide();
    assert_eq!(decision.message, PROMOTED);
    assert!(
        situation.asked.iter().any(|ask| matches!(ask, Ask::WriteFailover(request, None) if request.is_empty())),
        "the winner clears the key"
    );
}

#[test]
fn everybody_else_leaves_it_to_a_candidate_that_is_able() {
    let mut situation = Situation::replica().requested(Some("b"), Some("c")).peer("c", standby_answer(10));
    let decision = situation.decide();
    assert_eq!(decision.message, NOT_HEALTHIEST);
    assert!(says(&decision, Severity::Info, "switchover: to c, i am a"));
}

#[test]
fn hard_case_84_k6_a_candidate_that_does_not_answer_is_passed_over() {
    let mut situation = Situation::replica().requested(Some("b"), Some("c"));
    assert_eq!(situation.line(), PROMOTED);
}

/// Must hold: case 84
#[test]
fn the_leader_that_stepped_down_leaves_it_to_the_others() {
    let mut situation = Situation::replica().requested(Some("a"), None).peer("b", standby_answer(1000));
    assert_eq!(situation.line(), NOT_HEALTHIEST);
}

#[test]
fn no_node_leaves_a_switchover_to_a_member_that_has_lost_the_store() {
    for (leader, candidate) in [("a", None), ("b", Some("c"))] {
        let mut situation =
            remembered_leader(Situation::replica(), leader).requested(Some(leader), candidate).peer("c", standby_answer(1000));
        assert_eq!(situation.line(), NOT_HEALTHIEST);
        situation.view.members.retain(|member| member.name != "c");
        assert_eq!(situation.line(), PROMOTED);
    }
}

#[test]
fn only_a_clean_handover_shortens_the_poll() {
    for (leader, role, is_brief) in [(Some("b"), "demoted", true), (Some("b"), "primary", false), (None, "demoted", false)] {
        let mut situation = Situation::replica().requested(leader, None);
        situation.view.members[1].record.role = Some(role.to_owned());
        assert_eq!(situation.line(), PROMOTED);
        assert_eq!(situation.asked.iter().any(|ask| matches!(ask, Ask::Poll(_))), !is_brief);
    }
}

/// Must hold: case 84
#[test]
fn it_takes_the_lock_back_if_nobody_else_is_able() {
    let mut situation = Situation::replica().requested(Some("a"), None);
    assert_eq!(situation.line(), PROMOTED);
}

#[test]
fn a_switchover_race_is_won_by_a_node_with_all_of_the_old_leaders_wal() {
    let mut situation = Situation::replica().requested(Some("b"), None).peer("b", standby_answer(1000)).peer("c", standby_answer(900));
    situation.view.status.last_lsn = Lsn(1000);
    assert_eq!(situation.line(), PROMOTED);
    situation.view.status.last_lsn = Lsn(10_000_000);
    assert_eq!(situation.line(), NOT_HEALTHIEST, "the old leader can still serve what this node lacks");
    situation.view.members.retain(|member| member.name != "b");
    situation.view.status.last_lsn = Lsn(2000);
    assert_eq!(situation.line(), PROMOTED, "without the old leader this is a failover");
}

/// Must hold: SAF23
#[test]
fn a_switchover_race_is_not_won_with_wal_of_an_older_timeline() {
    for (timeline, line) in [(1, PROMOTED), (2, NOT_HEALTHIEST)] {
        let mut situation = Situation::replica().requested(Some("b"), None).peer("c", standby_answer(900));
        situation.view.status.last_lsn = Lsn(950);
        situation.state.timelines.last_primary = Some(("b".into(), Timeline(timeline)));
        assert_eq!(situation.line(), line);
    }
    let mut restarted = Situation::replica().requested(Some("b"), None).history(&[(1, 900)]);
    restarted.view.status.last_lsn = Lsn(950);
    restarted.view.history.as_mut().expect("a history").lines[0].new_leader = Some("b".to_owned());
    assert_eq!(restarted.line(), NOT_HEALTHIEST, "an agent that never saw the primary reads its timeline from /history");
}

/// Must hold: SAF23
#[test]
fn the_former_leader_does_not_defer_to_a_candidate_on_an_older_timeline() {
    for (timeline, line) in [(1, NOT_HEALTHIEST), (2, PROMOTED)] {
        let mut situation = Situation::replica().requested(Some("a"), Some("b")).peer("b", standby_answer(1000));
        situation.state.timelines.last_primary = Some(("a".into(), Timeline(timeline)));
        assert_eq!(situation.line(), line);
    }
}

/// The leader crashed during a switchover, so `/status` is behind, and it is back as a standby.
/// Must hold: SAF6
#[test]
fn a_former_leader_that_is_ahead_wins_although_the_request_names_it() {
    let mut former = Situation::replica().requested(Some("a"), None).peer("b", standby_answer(999));
    former.view.status.last_lsn = Lsn(900);
    assert_eq!(former.line(), PROMOTED);

    let mut other = Situation::replica().requested(Some("b"), None).peer("b", standby_answer(1001));
    other.view.status.last_lsn = Lsn(900);
    other.view.members.iter_mut().for_each(|member| member.record.role = Some("replica".to_owned()));
    assert_eq!(other.line(), NOT_HEALTHIEST);
    other.state.lock.free_since = Some(other.now);
    other.now = other.now + other.cfg.ttl;
    other.decide();
    assert!(other.asked.contains(&Ask::AcquireLock), "a Patroni agent never takes the lock back");
}

/// Must hold: LIV6
#[test]
fn with_an_empty_sync_key_a_request_for_an_unreachable_candidate_does_not_block_the_election() {
    let mut situation = Situation::replica().requested(None, Some("b")).peer("b", PeerAnswer::Unreachable);
    situation.cfg.synchronous_mode = crate::settings::SyncMode::On;
    situation.decide();
    assert!(situation.asked.contains(&Ask::AcquireLock));
}

/// Must hold: SAF5
#[test]
fn a_switchover_whose_leader_has_failed_does_not_lift_the_lag_limit() {
    for candidate in [None, Some("a")] {
        let mut situation = Situation::replica().requested(Some("b"), candidate);
        situation.view.members.retain(|member| member.name != "b");
        situation.view.status.last_lsn = Lsn(10_000_000);
        assert_eq!(situation.line(), NOT_HEALTHIEST, "{candidate:?}");
    }
}

/// Must hold: case 11
#[test]
fn members_of_the_last_view_with_a_leader_take_part_in_the_race() {
    let mut situation = remembered_leader(Situation::replica().peer("b", standby_answer(2000)), "c");
    situation.view.members.retain(|member| member.name == "a");
    assert_eq!(situation.line(), NOT_HEALTHIEST);
}

#[test]
fn a_standby_without_known_position_stays_out() {
    let mut situation = Situation::replica();
    situation.obs.server.monitor = Monitor::Failed;
    assert_eq!(situation.line(), NOT_HEALTHIEST);
}

#[test]
fn taking_the_lock_over_a_stale_synchronous_state_deletes_it_first() {
    let mut situation = Situation::replica();
    situation.view.sync.revision = Some(dcs_core::model::Revision::from(3_i64));
    situation.view.sync.record.leader = Some(MemberName::from("b"));
    situation.written = false;
    let decision = situation.decide();
    assert_eq!(decision.message, "Postponing promotion because synchronous replication state was updated by somebody else");
    assert_eq!(decision.task, None);
    assert!(deeds(&decision).iter().all(|command| !matches!(command, Command::SetRole(Role::Promoted))));
}

#[test]
fn hard_case_24_q3_a_server_that_is_starting_takes_no_lock() {
    let mut situation = Situation::replica();
    situation.obs.server.state = dcs_core::model::ServerState::Starting;
    assert_eq!(situation.line(), NOT_HEALTHIEST);
    assert!(!situation.asked.contains(&Ask::AcquireLock));
}

#[test]
fn with_check_timeline_an_old_or_unknown_timeline_stays_out() {
    let mut situation = Situation::replica().history(&[(1, 5000)]);
    situation.cfg = super::global(json!({"check_timeline": true}));
    let decision = situation.decide();
    assert_eq!(decision.message, NOT_HEALTHIEST);
    assert!(says(&decision, Severity::Info, "My timeline 1 is behind last known cluster timeline 2"));
    let mut situation = Situation::replica();
    situation.cfg = super::global(json!({"check_timeline": true}));
    situation.own_timeline = None;
    assert!(says(&situation.decide(), Severity::Info, "Can not figure out my timeline"));
}

#[test]
fn an_unknown_own_timeline_compares_bare_positions() {
    let mut situation = Situation::replica().peer("b", on_timeline(standby_answer(1000), 7));
    situation.own_timeline = None;
    assert_eq!(situation.decide_after_reservation().message, PROMOTED);
    let mut situation = Situation::replica().peer("b", on_timeline(standby_answer(1001), 7));
    situation.own_timeline = None;
    assert_eq!(situation.line(), NOT_HEALTHIEST);
}

#[test]
fn a_node_that_was_not_the_one_looks_again_soon() {
    let mut situation = Situation::replica().peer("b", standby_answer(1001));
    let decision = situation.decide();
    assert_eq!(decision.wake_at, Some(situation.now + std::time::Duration::from_secs(1)));
}

#[test]
fn in_pause_a_primary_stands_back_for_a_successor_that_only_a_member_key_tells_of() {
    let takes_the_lock = |timeline| {
        let mut situation = Situation::primary().paused().peer("b", PeerAnswer::Unreachable);
        // Promoted by hand. On timeline 1 it stands back in any case, because `b` may have begun timeline 2.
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
fn no_node_defers_to_a_stray_timeline_that_exceeds_the_lag_limit() {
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
fn a_standby_that_is_being_promoted_counts_as_a_primary() {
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
