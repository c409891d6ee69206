//! When a new primary requests its first checkpoint.

use std::time::Duration;

use dcs_core::model::{Lsn, Timeline};
use serde_json::json;

use super::{Async, Command, Situation, SyncWord, decide_confirmed, leader, with_sync_key};

/// Advances the time by `seconds`, decides, and keeps the state. Returns whether the decision requests the checkpoint.
fn checkpoints_after(situation: &mut Situation, seconds: u64) -> bool {
    situation.now = situation.now + Duration::from_secs(seconds);
    situation.obs.cycle_started = situation.now;
    let decision = decide_confirmed(situation);
    situation.state = decision.state;
    decision.commands.contains(&Command::CheckpointAfterPromotion)
}

fn leader_without_standbys() -> Situation {
    with_sync_key(leader(json!(true), "", &[]), "a", 0, &[])
}

#[test]
fn checkpoint_waits_until_standby_names_are_loaded() {
    assert!(!checkpoints_after(&mut leader_without_standbys(), 0), "no standby has connected yet");
    for is_loaded in [false, true] {
        let mut situation = with_sync_key(leader(json!(true), "", &[("b", Async, 900)]), "a", 0, &[]);
        situation.names_settable = is_loaded;
        assert_eq!(checkpoints_after(&mut situation, 0), is_loaded);
    }
}

/// If no voter connects, the checkpointer must be idle so that it can stop commits from waiting for standbys.
#[test]
fn quorum_checkpoint_waits_for_voter_unless_strict() {
    for (streaming, is_strict, expected) in [(&[][..], false, false), (&[("b", SyncWord::Quorum, 900)], false, true), (&[], true, true)] {
        let mut situation = with_sync_key(leader(json!("quorum"), "ANY 1 (b,c)", streaming), "a", 1, &["b", "c"]);
        situation.cfg.synchronous_mode_strict = is_strict;
        assert_eq!(checkpoints_after(&mut situation, 0), expected, "{streaming:?} {is_strict}");
    }
}

#[test]
fn checkpoint_waits_only_for_standbys_expected_to_connect() {
    let with_b = |change: fn(&mut Situation)| {
        let mut situation = leader_without_standbys().history(&[(1, 900)]);
        situation.view.members.truncate(2);
        change(&mut situation);
        checkpoints_after(&mut situation, 0)
    };
    fn stop(situation: &mut Situation) {
        situation.view.members[1].record.state = Some("stopped".to_owned());
    }
    fn replay_to(situation: &mut Situation, position: u64) {
        let record = &mut situation.view.members[1].record;
        (record.timeline, record.replay_lsn) = (Some(Timeline(1)), Some(Lsn(position)));
    }
    assert!(with_b(|it| it.view.members.truncate(1)), "no other member");
    assert!(with_b(stop), "b is stopped");
    assert!(with_b(|it| drop(it.view.members[1].record.tags.0.insert("nosync".to_owned(), json!(true)))), "nosync");
    assert!(with_b(|it| replay_to(it, 901)), "b needs a rewind");
    assert!(!with_b(|it| replay_to(it, 900)), "b can follow without a rewind");
    let restarts = |situation: &mut Situation| {
        stop(situation);
        situation.state.replication.switched_over_from = Some("b".into());
    };
    assert!(!with_b(restarts), "the leader of the switchover is about to start");
}

#[test]
fn checkpoint_waits_while_standby_replay_advances() {
    let mut situation = leader_without_standbys();
    for position in 1..10 {
        situation.view.members[1].record.replay_lsn = Some(Lsn(position));
        assert!(!checkpoints_after(&mut situation, 15));
    }
    assert!(!checkpoints_after(&mut situation, 29));
    assert!(checkpoints_after(&mut situation, 1), "rewinds need the checkpoint");
}
