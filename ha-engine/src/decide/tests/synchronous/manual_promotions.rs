//! Timelines that an operator has begun with a manual promotion.

use dcs_core::model::{HistoryLine, Lsn, Timeline};
use serde_json::json;

use super::{in_mode, leader, with_sync_key};
use crate::decide::state::action::{Answer, Ask, Command};
use crate::decide::tests::{Situation, standby_answer};
use crate::types::observation::{Monitor, PeerAnswer, PrimaryMonitor};

/// Makes `a` a primary on timeline 2, while `/sync` still names `b` as the leader.
fn promoted(situation: Situation) -> Situation {
    let mut situation = with_sync_key(situation, "b", 0, &["c"]).paused();
    situation.obs.server.monitor = Monitor::Primary(PrimaryMonitor { timeline: Timeline(2), lsn: Lsn(1000) });
    let line = HistoryLine { timeline: 1, lsn: Lsn(900), reason: String::new(), timestamp: None, new_leader: None };
    situation.files.push((Ask::HistoryFile(Timeline(2)), Answer::HistoryFile(Some((vec![line], "now".to_owned())))));
    situation
}

/// Otherwise `/sync` would exclude this node, and `maximum_lag_on_failover` would exclude all others.
/// Must hold: LIV6
#[test]
fn timeline_and_position_are_published_only_after_sync_key() {
    for mode in [json!(true), json!("quorum")] {
        let published = |written| {
            let mut situation = promoted(leader(mode.clone(), "", &[]));
            situation.writes_succeed = written;
            situation.state = situation.decide().state;
            situation
                .decide()
                .commands
                .iter()
                .filter(|command| matches!(command, Command::WriteHistory(_) | Command::WriteStatus(_)))
                .count()
        };
        assert_eq!([false, true].map(published), [0, 2], "{mode}");
    }
}

/// Must hold: LIV6
#[test]
fn former_leader_needs_no_votes_despite_stray_timeline() {
    let wins = |is_stray: bool, history: &[(u32, u64)]| {
        let PeerAnswer::Status(mut status) = standby_answer(0) else { unreachable!() };
        status.timeline = Some(Timeline(2));
        status.tags.0.extend(is_stray.then(|| ("stray_timeline".to_owned(), json!(true))));
        let former = with_sync_key(in_mode(Situation::replica(), json!("quorum"), false), "a", 1, &["b", "c"]);
        let mut former = former.history(history).peer("b", PeerAnswer::Status(status));
        former.decide();
        former.asked.contains(&Ask::AcquireLock)
    };
    assert_eq!([wins(true, &[]), wins(false, &[]), wins(true, &[(1, 1000)])], [true, false, false]);
}
