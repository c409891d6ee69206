//! Properties of the election over random facts.

use dcs_core::model::{FailoverRequest, SyncRecord};

use super::*;
use crate::decide::election::elect::Verdict;
use crate::decide::election::facts::{Election, Node};
use crate::decide::election::lineage::History;
use crate::decide::state::reason::Reason;
use crate::decide::state::standing::{Fork, PeerReport, Standing};
use crate::decide::tests::member;
use crate::settings::SyncMode;

const NAMES: [&str; 4] = ["a", "b", "c", "d"];

fn random_report(rng: &mut fastrand::Rng, name: &str) -> PeerReport {
    let PeerAnswer::Status(mut status) = on_timeline(standby_answer(rng.u64(0..5) * 100), rng.u32(1..4)) else { unreachable!() };
    status.tags.0.insert("failover_priority".to_owned(), json!(rng.u8(1..3)));
    status.timeline.take_if(|_| rng.u8(..5) == 0);
    let origin = rng.bool().then(|| (Timeline(rng.u32(1..4)), Lsn(rng.u64(1..4) * 100)));
    let fork = (rng.u8(..4) == 0).then(|| Fork { at: rng.bool().then(|| Lsn(rng.u64(1..4) * 100)), is_manual: rng.bool(), origin });
    let barred = [Reason::NoFailover, Reason::ServerFailed, Reason::PromotionFailed].get(rng.usize(..16)).copied();
    let answer = if rng.u8(..8) == 0 { PeerAnswer::Unreachable } else { PeerAnswer::Status(status) };
    PeerReport::new(name.into(), answer, Some(Standing { fork, barred, ..Standing::default() }))
}

/// Calls `check` for each node of many random elections. Returns how often `check` returned true, meaning that its property applied.
fn for_each_node(check: impl Fn(&Election<'_>, &Node) -> bool) -> usize {
    let (mut rng, mut applied) = (fastrand::Rng::with_seed(40), 0);
    let Situation { mut view, mut cfg, .. } = Situation::replica().history(&[(1, 200)]);
    view.members = NAMES.map(member).into();
    for _ in 0..20_000 {
        cfg.synchronous_mode = [SyncMode::Off, SyncMode::On, SyncMode::Quorum][rng.usize(..3)];
        (cfg.pause, cfg.maximum_lag_on_failover, view.status.last_lsn) = (rng.u8(..10) == 0, rng.i64(100..500), Lsn(rng.u64(..5) * 100));
        let standbys = NAMES[1..].iter().filter(|_| rng.bool()).map(|name| (*name).into()).collect();
        view.sync.record = SyncRecord { leader: Some("a".into()), standbys, quorum: rng.u64(..2) };
        let mut election = Election::new(&view, &cfg, "batman");
        election.request =
            FailoverRequest { leader: rng.bool().then(|| "a".into()), candidate: rng.bool().then(|| "b".into()), scheduled_at: None };
        election.is_recent = rng.bool();
        election.is_handover = election.is_recent && election.request.leader.is_some();
        election.add(&NAMES.map(|name| random_report(&mut rng, name)));
        applied += election.nodes.iter().filter(|node| check(&election, node)).count();
    }
    applied
}

/// Must hold: LIV6
#[test]
fn deferrals_never_reach_barred_node_or_form_cycle() {
    let deferrals = for_each_node(|election, node| {
        let (mut verdict, mut steps) = (election.elect(node), 0);
        while let Verdict::Defer(_, to) = &verdict {
            (verdict, steps) = (election.elect(election.nodes.iter().find(|other| other.name == *to).expect("a node")), steps + 1);
            assert!(!matches!(verdict, Verdict::Barred(_)) && steps < NAMES.len(), "{:#?} {:?}", election.nodes, election.request);
        }
        steps > 0
    });
    assert!(deferrals > 1000);
}

/// Every deferral for WAL follows the order of the ranks, and no node takes the lock ahead of its rival.
#[test]
fn deferrals_follow_one_total_order() {
    let deferrals = for_each_node(|election, node| {
        let Some(rival) = election.rival_ahead_of(node) else { return false };
        assert!(election.rank(rival) > election.rank(node), "{:#?}", election.nodes);
        assert!(election.elect(node) != Verdict::Take || election.is_appointed(node), "{:#?}", election.nodes);
        true
    });
    assert!(deferrals > 1000);
}

#[test]
fn returning_leader_waits_only_for_member_with_more_wal() {
    let Situation { mut view, cfg, .. } = Situation::replica();
    view.status.last_lsn = Lsn(500);
    for (position, expected) in [(300, Verdict::Take), (400, Verdict::Wait(Reason::MoreWal, Some("b".into())))] {
        let mut election = Election::new(&view, &cfg, "batman");
        election.request.leader = Some("a".into());
        election.is_handover = true;
        election.add(&[("a", 300), ("b", position)].map(|(name, at)| PeerReport::new(name.into(), standby_answer(at), None)));
        assert_eq!(election.elect(&election.nodes[0]), expected);
    }
}

#[test]
fn node_with_unknown_timeline_never_outranks_more_wal() {
    let without_timeline = for_each_node(|election, node| {
        let lacks_timeline = node.timeline.is_none() && !node.is_forked();
        for other in &election.nodes {
            if lacks_timeline && other.shared_position() > node.shared_position() {
                let is_outranked = election.rank(other) > election.rank(node) || election.bar(other).is_some();
                assert!(is_outranked && !election.votes_for(other, node), "{:#?}", election.nodes);
            }
            assert!(!(lacks_timeline && node.shared_position() > other.shared_position() && election.votes_for(node, other)));
        }
        lacks_timeline
    });
    assert!(without_timeline > 1000);
}

/// `a` is on the current timeline. `b` has continued far on the previous one. `c` is between their positions, on an unknown timeline.
#[test]
fn three_standbys_elect_one_despite_unknown_timeline() {
    let Situation { view, cfg, .. } = Situation::replica().history(&[(1, 200)]);
    let PeerAnswer::Status(mut status) = standby_answer(400) else { unreachable!() };
    status.timeline = None;
    let answers =
        [("a", on_timeline(standby_answer(300), 2)), ("b", on_timeline(standby_answer(500), 1)), ("c", PeerAnswer::Status(status))];
    let mut election = Election::new(&view, &cfg, "batman");
    election.add(&answers.map(|(name, answer)| PeerReport::new(name.into(), answer, None)));
    let takes: Vec<bool> = election.nodes.iter().map(|node| election.elect(node) == Verdict::Take).collect();
    assert_eq!(takes, [false, false, true]);
}

/// This holds however long the lock has been free.
/// Must hold: SAF6
#[test]
fn fork_never_beats_standby_with_as_much_shared_history() {
    let forks = for_each_node(|election, node| {
        let is_standby = |other: &Node| other.name != "a" && election.electorate.as_ref().is_none_or(|it| it.includes(&other.name));
        let has_as_much = |other: &Node| match node.history {
            // This fork branched off a timeline that the store does not show.
            History::Forked(Fork { origin: Some((timeline, at)), .. }) => {
                other.history == History::Unknown && other.timeline == Some(timeline) && other.position >= at
            }
            _ => matches!(other.history, History::Shared { upto } if Some(upto) >= node.shared_position()),
        };
        let is_matched = election.nodes.iter().any(|other| is_standby(other) && has_as_much(other) && election.bar(other).is_none());
        let applies = node.is_forked() && is_matched && !election.is_appointed(node);
        assert!(!applies || election.elect(node) != Verdict::Take, "{:#?}", election.nodes);
        applies
    });
    assert!(forks > 1000);
}
