//! A standby that is not streaming wakes ("nudges") its startup process when its upstream is running again.

use std::time::Duration;

use dcs_core::model::{Leader, MemberName, Revision};
use serde_json::json;

use super::Situation;
use crate::decide::state::action::Command;
use crate::types::observation::Monitor;
use crate::types::server::RecoveryDiff;

/// Returns `a` as a replica of `b`. `streams` is whether `a` is streaming, and `upstream_state` is the state in the member key of `b`.
fn replica(streams: bool, upstream_state: &str) -> Situation {
    let mut situation = Situation::replica().led_by("b");
    set_states(&mut situation, streams, upstream_state);
    situation
}

fn set_states(situation: &mut Situation, streams: bool, upstream_state: &str) {
    let Monitor::Standby(standby) = &mut situation.obs.server.monitor else { panic!("expected a standby") };
    standby.replication_state = streams.then(|| "streaming".to_owned());
    let b = situation.view.members.iter_mut().find(|member| member.name == "b").expect("b is a member");
    b.record.state = Some(upstream_state.to_owned());
}

/// Runs one cycle, and keeps its state for the next. Returns whether the cycle nudges the startup process.
fn nudges(situation: &mut Situation) -> bool {
    let decision = situation.decide();
    situation.state = decision.state;
    assert!(
        !decision.commands.iter().any(|command| matches!(command, Command::Call(_) | Command::FollowByReload(_))),
        "a nudge needs no callback or new upstream"
    );
    decision.commands.contains(&Command::Nudge)
}

#[test]
fn standby_nudges_once_when_upstream_returns() {
    let mut situation = replica(true, "running");
    assert!(!nudges(&mut situation), "the standby is streaming");
    for state in ["restarting", "stopping", "starting", "crashed"] {
        set_states(&mut situation, false, state);
        assert!(!nudges(&mut situation), "{state}: the connection would fail again");
    }
    set_states(&mut situation, false, "running");
    assert!(nudges(&mut situation), "the upstream is running again");
    assert!(!nudges(&mut situation), "no time has passed since the last nudge");
    set_states(&mut situation, true, "running");
    situation.now = situation.now + Duration::from_secs(60);
    assert!(!nudges(&mut situation), "the standby is streaming again");
}

#[test]
fn every_upstream_restart_causes_immediate_nudge() {
    let mut situation = replica(false, "stopped");
    for _ in 0..3 {
        set_states(&mut situation, false, "stopped");
        assert!(!nudges(&mut situation));
        set_states(&mut situation, false, "running");
        assert!(nudges(&mut situation));
    }
}

#[test]
fn cascading_standby_watches_its_upstream_not_the_leader() {
    let mut situation = replica(false, "stopped").tagged("replicatefrom", json!("c"));
    assert!(!nudges(&mut situation), "c was never seen down, so the first nudge is delayed");
    set_states(&mut situation, false, "running");
    assert!(!nudges(&mut situation), "the leader is running again, but it is not the upstream");
    let set_c = |situation: &mut Situation, state: Option<&str>| situation.view.members[2].record.state = state.map(str::to_owned);
    set_c(&mut situation, None);
    assert!(!nudges(&mut situation));
    set_c(&mut situation, Some("running"));
    assert!(nudges(&mut situation));
}

#[test]
fn nudges_back_off_exponentially_while_not_streaming() {
    let mut situation = replica(false, "stopped");
    nudges(&mut situation);
    set_states(&mut situation, false, "running");
    let begin = situation.now;
    let mut after = Vec::new();
    for _ in 0..400 {
        let decision = situation.decide();
        if decision.commands.contains(&Command::Nudge) {
            after.push(situation.now.saturating_since(begin).as_secs());
        }
        situation.state = decision.state;
        let next_cycle = situation.now + Duration::from_secs(10);
        situation.now = decision.wake_at.unwrap_or(next_cycle).min(next_cycle);
    }
    assert_eq!(after, [0, 1, 3, 7, 15, 31, 63, 127, 255, 511, 1023, 2047]);
}

#[test]
fn hung_wal_receiver_is_terminated_with_growing_timeout() {
    let mut situation = replica(false, "stopped");
    nudges(&mut situation);
    set_states(&mut situation, false, "running");
    let begin = situation.now;
    let mut ended_after = Vec::new();
    for _ in 0..100 {
        let decision = situation.decide();
        if decision.commands.contains(&Command::EndWalReceiver) {
            assert!(decision.commands.contains(&Command::Nudge), "the startup process must start a new receiver immediately");
            ended_after.push(situation.now.saturating_since(begin).as_secs());
        }
        situation.state = decision.state;
        situation.now = situation.now + Duration::from_secs(1);
    }
    assert_eq!(ended_after, [3, 7, 15, 31, 63]);
}

#[test]
fn first_nudge_is_delayed_after_standby_starts() {
    let mut situation = replica(false, "running");
    let decision = situation.decide();
    assert!(!decision.commands.contains(&Command::Nudge));
    let soon = decision.wake_at.expect("the decision schedules another cycle");
    assert!(soon > situation.now);
    situation.state = decision.state;
    situation.now = soon;
    assert!(nudges(&mut situation), "the standby is still not streaming, although the upstream was never seen down");
}

#[test]
fn nudge_is_skipped_when_unneeded_or_paused() {
    let mut paused = replica(false, "stopped").paused();
    nudges(&mut paused);
    set_states(&mut paused, false, "running");
    assert!(!nudges(&mut paused), "maintenance mode is on");

    let mut new_upstream = replica(false, "stopped");
    nudges(&mut new_upstream);
    new_upstream.view.leader = Some(Leader { name: MemberName::from("c"), revision: Revision::from(6_i64), handle: None });
    new_upstream.recovery_diff = RecoveryDiff::Reload;
    let decision = new_upstream.decide();
    assert!(!decision.commands.contains(&Command::Nudge), "the reload already wakes the startup process");

    let mut nostream = replica(false, "stopped").tagged("nostream", json!(true));
    nudges(&mut nostream);
    set_states(&mut nostream, false, "running");
    assert!(!nudges(&mut nostream), "the standby has no upstream");

    let mut unresponsive = replica(false, "stopped");
    nudges(&mut unresponsive);
    set_states(&mut unresponsive, false, "running");
    unresponsive.obs.server.monitor = Monitor::Failed;
    assert!(!nudges(&mut unresponsive), "the agent cannot determine whether the standby is streaming");
}
