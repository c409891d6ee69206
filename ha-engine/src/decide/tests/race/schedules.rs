//! A scheduled switchover from `c` favors its candidate only if it is due and `c` has stepped down.

use std::time::Duration;

use dcs_core::model::ScheduledTime;
use jiff::SignedDuration;
use jiff::tz::Offset;
use serde_json::json;

use crate::decide::state::action::Ask;
use crate::decide::tests::{Situation, global, has_log_line, standby_answer};
use crate::types::severity::Severity;

/// Returns the replica `a` at 1000, with a switchover from `c` to `candidate` that is due in `in_seconds`.
fn switchover(candidate: &str, in_seconds: i64, is_leader_a_member: bool) -> Situation {
    let mut situation = Situation::replica().requested(Some("c"), Some(candidate));
    let at = ScheduledTime::new(situation.wall + SignedDuration::from_secs(in_seconds), Offset::UTC);
    situation.view.failover.iter_mut().for_each(|key| key.request.scheduled_at = Some(at));
    situation.view.members.retain(|member| is_leader_a_member || member.name != "c");
    situation
}

fn takes_the_lock(mut situation: Situation) -> bool {
    situation.decide();
    situation.asked.contains(&Ask::AcquireLock)
}

#[test]
fn candidate_skips_wal_comparison_only_in_handover() {
    for (what, in_seconds, is_leader_a_member, skips) in [
        ("a handover", 0, true, true),
        ("the leader's clock is ahead", 2, true, true),
        ("the leader was stopped before the scheduled time", 3600, true, false),
        ("the leader failed before the scheduled time", 3600, false, false),
        ("the leader failed, and the scheduled time has since passed", -5, false, false),
    ] {
        assert_eq!(takes_the_lock(switchover("a", in_seconds, is_leader_a_member).peer("b", standby_answer(2000))), skips, "{what}");
    }
}

/// On Kubernetes a pod remains a member, so the leader's key can still show a running primary.
#[test]
fn leader_still_listed_as_primary_has_not_handed_over() {
    let mut situation = switchover("a", 0, true).peer("b", standby_answer(2000));
    situation.view.members[2].record.role = Some("primary".to_owned());
    assert!(!takes_the_lock(situation));
}

#[test]
fn no_node_defers_to_candidate_before_scheduled_time() {
    for (in_seconds, defers) in [(0, true), (3600, false)] {
        assert_eq!(takes_the_lock(switchover("b", in_seconds, true).peer("b", standby_answer(1000))), !defers);
    }
}

/// The agent has just restarted, and `c` may lead without the store.
#[test]
fn restarted_candidate_respects_possible_failsafe_promise() {
    for (in_seconds, is_leader_a_member, takes) in [(0, true, true), (3600, false, false), (-5, false, false)] {
        let mut situation = switchover("a", in_seconds, is_leader_a_member).peer("b", standby_answer(1000));
        situation.cfg = global(json!({"failsafe_mode": true}));
        let url = |name| format!("http://{name}.example:8008/patroni");
        situation.view.failsafe = Some(json!({"a": url("a"), "b": url("b"), "c": url("c")}));
        situation.obs.started_at = situation.obs.cycle_started;
        assert_eq!(takes_the_lock(situation), takes, "{in_seconds}");
    }
}

/// `b` may run Patroni, and would then defer to the candidate.
#[test]
fn candidate_that_loses_failover_withdraws_request() {
    for (in_seconds, position_of_b, free_for, withdraws) in
        [(3600, 2000, 5, true), (-5, 2000, 5, true), (3600, 2000, 4, false), (3600, 900, 5, false)]
    {
        let mut situation = switchover("a", in_seconds, false).peer("b", standby_answer(position_of_b));
        situation.state.lock.free_since = Some(situation.now.saturating_sub(Duration::from_secs(free_for)));
        let decision = situation.decide();
        assert_eq!(has_log_line(&decision, Severity::Warning, "withdrawing the request"), withdraws, "{in_seconds} {position_of_b}");
    }
}
