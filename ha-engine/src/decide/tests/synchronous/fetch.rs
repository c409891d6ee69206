//! The winner `a` fetches the WAL of `b`, which `/sync` does not list.

use std::time::Duration;

use dcs_core::model::{Lsn, Timeline};
use serde_json::json;

use super::{PROMOTED, in_mode, with_sync_key};
use crate::decide::state::action::Command;
use crate::decide::tests::{Situation, global, standby_answer};
use crate::types::observation::{Monitor, PeerAnswer};
use crate::types::server::RecoveryDiff;

fn winner(position_of_b: u64) -> Situation {
    let mut situation =
        with_sync_key(in_mode(Situation::replica(), json!(true), false), "c", 0, &["a"]).peer("b", standby_answer(position_of_b));
    situation.recovery_diff = RecoveryDiff::Reload;
    situation
}

/// Runs one cycle per second, with the WAL position that `position_at` returns for that second. Returns the second of the promotion.
fn promoted_after(mut situation: Situation, position_at: fn(u64) -> u64) -> u64 {
    for second in 0..10 {
        let Monitor::Standby(standby) = &mut situation.obs.server.monitor else { panic!("not a standby") };
        (standby.received, standby.flushed) = (Lsn(position_at(second)), Lsn(position_at(second)));
        situation.obs.cycle_started = situation.now;
        let decision = situation.decide();
        if decision.message == PROMOTED {
            return second;
        }
        let follows_b =
            |command: &Command| matches!(command, Command::FollowByReload(plan) if plan.upstream.as_ref().is_some_and(|it| it.name == "b"));
        assert!(decision.commands.iter().any(follows_b), "{decision:?}");
        (situation.state, situation.now) = (decision.state, situation.now + Duration::from_secs(1));
    }
    panic!("the fetch does not end");
}

#[test]
fn wal_fetch_ends_at_target_position_or_timeout() {
    assert_eq!(promoted_after(winner(2000), |second| 1000 + 1000 * second), 1);
    assert_eq!(promoted_after(winner(2000), |_| 1000), 2, "a frozen source");
    assert_eq!(promoted_after(winner(2000), |second| 1000 + second), 5, "a slow source");
}

#[test]
fn winner_fetches_only_small_wal_gap_on_same_history() {
    let mut on_another_timeline = winner(2000);
    if let Some(PeerAnswer::Status(status)) = on_another_timeline.peers.get_mut("b") {
        status.timeline = Some(Timeline(2));
    }
    on_another_timeline.state.timelines.forked_members.insert("b".into(), Timeline(2));
    let mut asynchronous = winner(1000);
    asynchronous.cfg = global(json!({}));
    for (what, situation) in [
        ("the same position", winner(1000)),
        ("unreachable", winner(2000).peer("b", PeerAnswer::Unreachable)),
        ("far ahead", winner(1 << 30)),
        ("a stray timeline", on_another_timeline),
        ("a manual failover", winner(2000).requested(None, Some("a"))),
        ("nostream", winner(2000).tagged("nostream", json!(true))),
        ("asynchronous", asynchronous),
    ] {
        let message = { situation }.decide_after_reservation().message;
        assert_eq!(message, PROMOTED, "{what}");
    }
}

#[test]
fn manual_failover_candidate_fetches_commits_of_other_voter() {
    let named = with_sync_key(winner(2000), "c", 1, &["a", "b"]).requested(None, Some("a"));
    assert_eq!(promoted_after(named, |second| 1000 + 1000 * second), 1);
}
