//! The timeline ID that the winner of an election chooses.

use dcs_core::model::{History, HistoryLine};

use super::*;

/// The winner skips a timeline ID only if a member has published it.
/// Must hold: X28
#[test]
fn promotion_skips_only_timelines_seen_while_paused() {
    for shown in [1, 2].map(Timeline) {
        let mut paused = Situation::replica().led_by("c").paused();
        paused.view.members[1].record.timeline = Some(shown);
        let mut resumed = Situation::replica();
        resumed.state = paused.decide().state;
        assert_eq!(resumed.decide_after_reservation().task, Some(Task::Promote { taken: Some(shown) }));
    }
}

#[test]
fn renamed_leader_causes_no_skipped_timeline_id() {
    for (last_primary, taken) in [("b", 2), ("x", 3)] {
        let mut situation = Situation::replica().history(&[(1, 900)]);
        situation.own_timeline = Some(Timeline(2));
        situation.view.sync.record.leader = Some("b".into());
        situation.state.timelines.last_primary = Some((last_primary.into(), Timeline(2)));
        assert_eq!(situation.decide_after_reservation().task, Some(Task::Promote { taken: Some(Timeline(taken)) }));
    }
}

/// Must hold: X28
#[test]
fn promotion_skips_timeline_reserved_by_another_node() {
    let mut situation = Situation::replica();
    let raw = json!([[0, 0, "timeline 6 is reserved by b"]]);
    situation.view.history = Some(History { revision: 1_i64.into(), raw, lines: Vec::new() });
    assert_eq!(situation.decide_after_reservation().task, Some(Task::Promote { taken: Some(Timeline(6)) }));
    let history = situation.view.history.expect("a history");
    assert_eq!((history.cluster_timeline(), &history.raw), (Some(Timeline(1)), &json!([[0, 0, "timeline 7 is reserved by a"]])));
}

/// Must hold: X28
#[test]
fn promotion_skips_published_timeline_of_unreachable_member() {
    let mut situation = Situation::replica().peer("b", PeerAnswer::Unreachable).peer("c", standby_answer(900));
    situation.view.members.iter_mut().filter(|member| member.name == "b").for_each(|member| member.record.timeline = Some(Timeline(7)));
    assert_eq!(situation.decide_after_reservation().task, Some(Task::Promote { taken: Some(Timeline(7)) }));
}

/// Must hold: X28
#[test]
fn promotion_skips_timeline_known_only_from_history_or_memory() {
    let mut situation = Situation::replica();
    let reason = "no recovery target specified; continues on timeline 3".to_owned();
    let lines = vec![HistoryLine { timeline: 1, lsn: Lsn(1000), reason, timestamp: None, new_leader: None }];
    situation.view.history = Some(History { revision: 1_i64.into(), raw: json!([]), lines });
    situation.cfg.check_timeline = false;
    assert_eq!(situation.decide().task, Some(Task::Promote { taken: Some(Timeline(3)) }));
    situation.state.timelines.highest_seen = Some(Timeline(5));
    assert_eq!(situation.decide_after_reservation().task, Some(Task::Promote { taken: Some(Timeline(5)) }));
}

/// An unreachable member may have been promoted during the outage.
/// Must hold: X28
#[test]
fn promotion_after_long_outage_skips_possibly_used_timeline() {
    for (has_missed_a_term, answer, taken) in
        [(true, PeerAnswer::Unreachable, 2), (true, standby_answer(900), 1), (false, PeerAnswer::Unreachable, 1)]
    {
        let mut situation = Situation::replica().peer("b", answer).peer("c", standby_answer(900));
        situation.state.cluster.has_missed_a_term = has_missed_a_term;
        assert_eq!(situation.decide_after_reservation().task, Some(Task::Promote { taken: Some(Timeline(taken)) }));
    }
}

/// `b` has gone from timeline 1 to timeline 3, so `/history` has no line for timeline 2.
/// Must hold: X28
#[test]
fn primary_on_skipped_timeline_does_not_take_lock() {
    for (own, takes_lock) in [(2, false), (3, true)] {
        let mut situation = Situation::primary().history(&[(1, 900)]);
        situation.view.history.as_mut().expect("a history").lines[0].reason = "; continues on timeline 3".to_owned();
        let Monitor::Primary(primary) = &mut situation.obs.server.monitor else { unreachable!() };
        primary.timeline = Timeline(own);
        situation.decide();
        assert_eq!(situation.asked.contains(&Ask::AcquireLock), takes_lock, "timeline {own}");
    }
}
