//! Standbys on a fork, which is a timeline that the cluster has not adopted. Rewinding is off.

use std::time::Duration;

use dcs_core::model::{HistoryLine, Tags};

use super::*;
use crate::decide::election::lineage::{History, Lineage};
use crate::decide::forecast::{Prospect, forecast};
use crate::decide::state::action::Answer;
use crate::decide::state::reason::{REASONS, Reason};
use crate::decide::state::standing::{Fork, PeerReport, Standing};
use crate::decide::state::stray::Stray;

fn lines(switches: &[(u32, u64)]) -> Vec<HistoryLine> {
    Situation::replica().history(switches).view.history.expect("a history").lines
}

fn forked_at(at: Option<u64>) -> Standing {
    Standing { fork: Some(Fork { at: at.map(Lsn), ..Fork::default() }), ..Standing::default() }
}

/// Returns a standby at 1000 on timeline 2, which branched off timeline 1 at 800.
fn on_second_timeline(streams: bool) -> Situation {
    let mut situation = Situation::replica();
    (situation.own_timeline, situation.obs.rewind_policy) = (Some(Timeline(2)), Default::default());
    situation.files.push((Ask::HistoryFile(Timeline(2)), Answer::HistoryFile(Some((lines(&[(1, 800)]), String::new())))));
    if let Monitor::Standby(standby) = &mut situation.obs.server.monitor {
        (standby.received_timeline, standby.replication_state) = (streams.then_some(Timeline(2)), streams.then(|| "streaming".to_owned()));
    }
    situation
}

fn takes_lock(mut situation: Situation) -> bool {
    situation.decide();
    situation.asked.contains(&Ask::AcquireLock)
}

/// Must hold: X2
#[test]
fn wal_is_classified_against_history_with_skipped_timeline() {
    let lineage = Lineage::of(&Situation::replica().history(&[(1, 100), (3, 300)]).view, Default::default());
    let shared = |upto| History::Shared { upto: Lsn(upto) };
    let classes = [1, 2, 3, 4, 5].map(|timeline| lineage.classify(&"b".into(), Some(Timeline(timeline)), Lsn(200), None));
    assert_eq!(classes, [shared(100), History::Forked(Fork::default()), shared(200), shared(200), History::Unknown]);
    for (file, at) in [
        (&[(1, 90)][..], Some(90)),
        (&[(1, 110)], Some(100)),
        (&[(1, 100), (2, 150), (3, 300)], Some(100)),
        (&[(1, 100), (3, 300), (4, 450)], Some(450)),
        // Timeline 5 may belong to a leader.
        (&[(1, 100), (3, 300), (4, 450), (5, 999)], None),
        (&[], None),
    ] {
        assert_eq!(lineage.branch_point(&lines(file)), at.map(Lsn), "{file:?}");
    }
}

#[test]
fn standby_detects_fork_only_if_it_left_leader_history() {
    let led_on_second = |switch| {
        let mut situation = on_second_timeline(false).led_by("b").history(&[(1, switch)]);
        situation.view.members[1].record.timeline = Some(Timeline(2));
        situation.view.history.as_mut().expect("a history").lines[0].new_leader = Some("b".to_owned());
        situation
    };
    let once_ahead = |switch| {
        Situation { state: on_second_timeline(false).led_by("b").decide().state, ..led_on_second(switch) }.tagged("nostream", json!(true))
    };
    for (what, mut situation, is_forked) in [
        ("an archive-fed standby whose timeline was adopted", once_ahead(800), false),
        ("a standby whose timeline ID was reused", once_ahead(900), true),
        ("a leader on a lower timeline", on_second_timeline(false).led_by("b"), true),
        ("a cascade from a fork", on_second_timeline(true).led_by("b").tagged("replicatefrom", json!("c")), true),
        ("the same ID with another switch point", led_on_second(900), true),
        ("a lost connection", led_on_second(800), false),
        ("an outdated member key", on_second_timeline(true).led_by("b"), false),
        ("a leader that failed before it published its timeline", on_second_timeline(false).paused(), false),
    ] {
        assert_eq!(situation.decide().state.timelines.fork, is_forked.then_some(Fork { at: Some(Lsn(800)), ..Fork::default() }), "{what}");
    }
}

/// A promotion after an election is not a fork.
#[test]
fn manual_promotion_counts_as_fork_even_without_store() {
    for store_lost in [false, true] {
        for (mut before, is_forked) in [(Situation::replica().led_by("b"), true), (Situation::replica(), false)] {
            let mut promoted = Situation { store_lost, ..Situation::primary().led_by("b") };
            (promoted.state, promoted.view.members[1].record.timeline) = (before.decide().state, None);
            promoted.obs.server.monitor = Monitor::Primary(PrimaryMonitor { timeline: Timeline(2), lsn: Lsn(1000) });
            assert_eq!(promoted.decide().state.timelines.stray.fork().is_some(), is_forked);
        }
    }
}

#[test]
fn only_manual_promotion_counts_as_fork_after_store_rollback() {
    // The election first waits briefly for the forked member to report its branch point.
    for (history, free_for, wins) in [("promoted", 0, false), ("promoted", 11, true), ("forked", 0, false), ("forked", 11, false)] {
        let mut situation = Situation::replica().peer("c", on_timeline(standby_answer(5000), 2));
        situation.state.lock.free_since = Some(situation.now.saturating_sub(Duration::from_secs(free_for)));
        situation.standings.extend(Standing::from_json(&json!({"history": history, "store_rollback": true})).map(|it| ("c", it)));
        assert_eq!(takes_lock(situation), wins, "{history}, {free_for} s");
    }
}

#[test]
fn election_after_store_outage_waits_for_members_to_register() {
    for store_lost in [false, true] {
        let mut before = Situation { store_lost, ..Situation::replica().led_by("b") };
        before.state.cluster.store_reached_at = Some(dcs_core::Moment::ZERO);
        let mut situation = Situation { state: before.decide().state, ..Situation::replica() };
        situation.state.cluster.store_reached_at.get_or_insert(situation.now);
        situation.view.status.retain_slots.push("d".to_owned());
        assert_eq!(takes_lock(situation), !store_lost);
    }
}

/// Must hold: SAF6
#[test]
fn fork_counts_only_up_to_its_branch_point() {
    let against = |position| {
        let state = on_second_timeline(false).led_by("b").decide().state;
        let mut situation = Situation { state, ..on_second_timeline(false) }.peer("c", standby_answer(position));
        situation.view.members.retain(|member| member.name != "b");
        situation
    };
    assert_eq!([799, 800, 900].map(against).map(takes_lock), [true, false, false]);
    assert!(takes_lock(against(900).requested(None, Some("a"))), "a manual failover may choose the fork");
    let leader_is_member = || Situation { view: Situation::replica().view, ..against(700) };
    assert!(!takes_lock(leader_is_member().requested(Some("b"), Some("a"))), "a switchover must not choose the fork");
    assert!(!takes_lock(leader_is_member()), "the leader's agent may only be restarting");

    let wins_against = |standing| {
        let mut situation = Situation::replica().peer("c", on_timeline(standby_answer(5000), 2));
        situation.standings.insert("c", standing);
        takes_lock(situation)
    };
    assert_eq!(
        [forked_at(Some(1000)), forked_at(None), forked_at(Some(1001)), Standing::default()].map(wins_against),
        [true, true, false, false]
    );
}

#[test]
fn unreported_fork_is_detected_from_member_key() {
    for (replication_state, wins) in [(None, true), (Some("streaming".to_owned()), false)] {
        let mut before = Situation::replica().led_by("b");
        (before.view.members[2].record.timeline, before.view.members[2].record.replication_state) = (Some(Timeline(2)), replication_state);
        let situation = Situation { state: before.decide().state, ..Situation::replica() };
        assert_eq!(takes_lock(situation.peer("c", on_timeline(standby_answer(5000), 2))), wins);
    }
}

/// The switchover request names no candidate. A forked member that does not report its fork would otherwise take the lock.
#[test]
fn leader_names_candidate_only_if_fork_could_win_switchover() {
    for (timeline, standing, named) in
        [(2, Standing::default(), Some("b".into())), (2, forked_at(Some(800)), None), (1, Standing::default(), None)]
    {
        let leader = Situation::primary().led_by("a").requested(Some("a"), None).peer("b", standby_answer(1000));
        let mut leader = leader.peer("c", on_timeline(standby_answer(1000), timeline));
        leader.view.members[2].record.timeline = Some(Timeline(timeline));
        leader.standings.insert("c", standing);
        assert!(matches!(leader.decide().task, Some(Task::Demote { request, .. }) if request.candidate == named));
        assert_eq!(leader.asked.iter().any(|ask| matches!(ask, Ask::WriteFailover(..))), named.is_some());
    }
}

#[test]
fn leader_publishes_new_timeline_before_stepping_down() {
    let leader = Situation { files: on_second_timeline(false).files, ..Situation::primary() };
    let mut leader = leader.led_by("a").requested(Some("a"), None).peer("b", on_timeline(standby_answer(1000), 2));
    leader.obs.server.monitor = Monitor::Primary(PrimaryMonitor { timeline: Timeline(2), lsn: Lsn(1000) });
    let decision = leader.decide();
    assert!(decision.task.is_some() && decision.commands.iter().any(|command| matches!(command, Command::WriteHistory(_))));
}

/// Another node has held the lock since, but never wrote `/sync`.
#[test]
fn leader_in_sync_key_stays_eligible_after_other_lock_holder() {
    for (leader, wins) in [("a", true), ("b", false)] {
        let mut situation = on_second_timeline(false);
        (situation.cfg.synchronous_mode, situation.state.timelines.stray.lacks_commits) = (crate::settings::SyncMode::On, true);
        (situation.view.sync.record.leader, situation.view.sync.record.standbys) = (Some(leader.into()), vec!["a".into()]);
        assert_eq!(takes_lock(situation), wins);
    }
}

#[test]
fn leader_and_forecast_agree_on_ineligible_member() {
    let failed = Standing { barred: Some(Reason::PromotionFailed), ..Standing::default() };
    for (standing, refusal) in [(Standing::default(), None), (failed, Some("pre_promote")), (forked_at(Some(900)), Some("diverged"))] {
        let mut leader = Situation::primary().led_by("a").requested(Some("a"), Some("b")).peer("b", standby_answer(1000));
        leader.standings.insert("b", standing);
        assert_eq!(leader.decide().task.is_some(), refusal.is_none());
        let reports = [PeerReport::new("b".into(), standby_answer(1000), Some(standing)), ("c".into(), standby_answer(1000)).into()];
        match (&forecast(&leader.view, &leader.cfg, "batman", &reports).standbys[0].1, refusal) {
            (Prospect::Excluded { reason, .. }, Some(keyword)) => assert!(reason.contains(keyword), "{reason}"),
            (prospect, _) => assert_eq!((prospect, refusal), (&Prospect::Wins, None)),
        }
    }
}

#[test]
fn standing_round_trips_through_json_and_legacy_tags() {
    let manual = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/findings.md")).expect("the manual");
    for (reason, code, ..) in REASONS {
        let standing = Standing { barred: Some(*reason), store_rollback: true, ..forked_at(Some(7)) };
        assert_eq!(Standing::from_json(&standing.to_json()), Some(standing));
        assert!(manual.contains(&format!("`{code}`")), "docs/reference/findings.md lacks {code}");
    }
    let later = Standing::from_json(&json!({"history": "forked", "branch_point": -1, "barred": "new_code"})).expect("a standing");
    assert_eq!(later, Standing { barred: Some(Reason::Withdrawn), ..forked_at(None) });
    assert_eq!(json!(later.to_tags(Tags::default(), false).0), json!({"nofailover": true, "stray_timeline": true}));
    assert_eq!(Standing::from_tags(&later.to_tags(Tags::default(), false)), later);
    assert_eq!(Standing::default().to_tags(Tags::default(), false), Tags::default());
    assert_eq!([json!(null), json!([]), json!({"history": 1})].map(|value| Standing::from_json(&value)), [None; 3]);
}

#[test]
fn manual_promotion_of_former_primary_is_detected() {
    for (holds_lease, is_manual) in [(false, true), (true, false)] {
        let mut standby = Situation::replica().led_by("b");
        standby.obs.server.role = Role::Demoted;
        let mut promoted = Situation::primary().led_by(if holds_lease { "a" } else { "b" });
        promoted.state.timelines = standby.decide().state.timelines;
        promoted.state.lock.lease = promoted.state.lock.lease.filter(|_| holds_lease);
        assert_eq!(promoted.decide().state.timelines.stray.is_manual, is_manual);
    }
}

/// The member key of `d` had expired when this agent last saw a leader. `d` may have led during a long store outage of this agent.
#[test]
fn absent_member_is_polled_only_after_missed_term() {
    for has_missed_a_term in [false, true] {
        let mut situation = Situation::replica().peer("d", standby_answer(2000));
        situation.view.members.retain(|member| member.name != "d");
        situation.state.cluster.absent_addresses.insert("d".to_owned(), "http://d.example:8008/patroni".to_owned());
        situation.state.cluster.has_missed_a_term = has_missed_a_term;
        situation.decide();
        assert_eq!(situation.asked.contains(&Ask::AcquireLock), !has_missed_a_term);
    }
}

/// A standby on timeline 2 was promoted manually to timeline 3, at 900. `/history` shows only the first timeline.
/// Must hold: SAF6
#[test]
fn manual_promotion_without_branch_point_counts_up_to_origin() {
    for store_rollback in [false, true] {
        let origin = Some((Timeline(2), Lsn(900)));
        let standing = Standing { fork: Some(Fork { at: None, is_manual: true, origin }), store_rollback, ..Standing::default() };
        assert_eq!(Standing::from_json(&standing.to_json()), Some(standing));
        for (position, wins) in [(899, false), (900, true)] {
            let mut situation = on_second_timeline(true).peer("c", on_timeline(standby_answer(5000), 3));
            situation.standings.insert("c", standing);
            if let Monitor::Standby(standby) = &mut situation.obs.server.monitor {
                (standby.received, standby.replayed) = (Lsn(position), Lsn(position));
            }
            assert_eq!(takes_lock(situation), wins, "at {position}, rollback: {store_rollback}");
        }
    }
}

#[test]
fn manually_promoted_standby_reports_origin_unless_forked() {
    for was_forked in [false, true] {
        let mut promoted = Situation::primary().paused().led_by("b");
        promoted.state.timelines = Situation::replica().led_by("b").decide().state.timelines;
        promoted.state.timelines.fork = was_forked.then(Fork::default);
        promoted.obs.server.monitor = Monitor::Primary(PrimaryMonitor { timeline: Timeline(2), lsn: Lsn(1000) });
        let mut demoted = on_second_timeline(false).led_by("b");
        demoted.state.timelines = promoted.decide().state.timelines;
        let fork = demoted.decide().state.timelines.fork.expect("a fork");
        assert_eq!(fork.origin, (!was_forked).then_some((Timeline(1), Lsn(800))));
    }
}

/// The leader's timeline 4 branched off timeline 1 at 900. `c` is on the abandoned timeline 3.
/// Must hold: SAF6
#[test]
fn standby_on_old_timeline_waits_briefly_for_branch_point() {
    for (own_timeline, seconds_free, branch_point, wins) in
        [(1, 0, None, false), (1, 0, Some(800), true), (1, 10, None, true), (4, 0, None, true)]
    {
        let mut situation = Situation::replica().history(&[(1, 900)]).peer("c", on_timeline(standby_answer(5000), 3));
        situation.view.history.as_mut().expect("a history").lines[0].reason = "; continues on timeline 4".to_owned();
        situation.own_timeline = Some(Timeline(own_timeline));
        situation.state.lock.free_since = Some(situation.now);
        situation.now = situation.now + Duration::from_secs(seconds_free);
        situation.standings.insert("c", forked_at(branch_point));
        assert_eq!(takes_lock(situation), wins, "timeline {own_timeline}, {seconds_free} s, {branch_point:?}");
    }
}

/// This node failed just after its promotion to timeline 2. `b` then took the lock and wrote `/sync`.
/// Must hold: LIV12
#[test]
fn listed_node_is_eligible_until_successor_publishes_timeline() {
    for (what, listed, published, is_manual, wins) in [
        ("no successor", "a", None, false, true),
        ("not listed", "c", None, false, false),
        ("a published successor", "a", Some(700), false, false),
        ("a manual promotion", "a", None, true, false),
    ] {
        let mut situation = on_second_timeline(false);
        situation = if let Some(switch) = published { situation.history(&[(1, switch)]) } else { situation };
        situation.cfg.synchronous_mode = crate::settings::SyncMode::On;
        situation.state.timelines.stray = Stray { lacks_commits: true, unelected_timeline: Some(Timeline(2)), is_manual };
        (situation.view.sync.record.leader, situation.view.sync.record.standbys) = (Some("b".into()), vec![listed.into()]);
        situation.state = situation.decide().state;
        assert_eq!(takes_lock(situation), wins, "{what}");
    }
}

#[test]
fn stray_node_votes_again_once_higher_timeline_is_published() {
    for (what, switches, votes) in
        [("a lower timeline", &[][..], false), ("the same ID", &[(1, 700)], false), ("a higher timeline", &[(1, 700), (2, 900)], true)]
    {
        let mut situation = on_second_timeline(false).history(switches);
        situation.cfg.synchronous_mode = crate::settings::SyncMode::Quorum;
        situation.state.timelines.stray = Stray { lacks_commits: true, ..Stray::default() };
        (situation.view.sync.record.leader, situation.view.sync.record.standbys) = (Some("b".into()), vec!["a".into(), "c".into()]);
        situation.state = situation.decide().state;
        assert_eq!(situation.state.may_vote(), votes, "{what}");
        assert!(!takes_lock(situation), "{what}");
    }
}
