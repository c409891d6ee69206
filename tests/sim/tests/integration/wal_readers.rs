//! What reads WAL and falls behind: a logical consumer, the archiver, and a standby.

use std::time::Duration;

use ha_engine::decide::journal::Rule;
use simulation::Event::*;
use simulation::FaultKind::*;
use simulation::Transition::*;
use simulation::{ConsumerKind, Event, Mode, Outcome, Tag};

use crate::script::{A, B, C, Script, assert_not_between, happened, time_of};

fn with_consumer(kind: ConsumerKind) -> Script {
    Script::new(Mode::On).with(|it| it.setup.consumer = Some(kind))
}

fn with_repository() -> Script {
    Script::new(Mode::Quorum).with(|it| (it.setup.backups, it.setup.repository) = (true, true))
}

#[track_caller]
fn assert_never(outcome: &Outcome, event: Event) {
    assert!(!happened(outcome, event), "{}\nunexpected: {event:?}", outcome.history.join("\n"));
}

#[test]
fn switchover_is_refused_while_a_consumer_would_lose_changes() {
    let script = with_consumer(ConsumerKind::Plain).at(5, 100, ConsumerStalls).at(10, 40, SwitchoverTo(B));
    for outcome in script.always_shows(&[Began(SwitchoverTo(B)), Noted("a", Rule::RequestImpossible), Ended(ConsumerStalls)]) {
        assert_never(&outcome, Did("a", StopBegun));
        assert_never(&outcome, ConsumerSkipped("b"));
    }
}

#[test]
fn switchover_waits_for_a_consumer_that_catches_up() {
    let script = with_consumer(ConsumerKind::Plain).at(5, 30, ConsumerStalls).at(30, 40, SwitchoverTo(B));
    for outcome in script.always_shows(&[Ended(ConsumerStalls), Did("a", StopBegun), Commits("b")]) {
        assert_never(&outcome, SenderEnded("a"));
    }
}

#[test]
fn consumer_that_keeps_up_does_not_delay_a_switchover() {
    for outcome in with_consumer(ConsumerKind::Plain).at(10, 40, SwitchoverTo(B)).always_shows(&[Commits("b")]) {
        assert!(time_of(&outcome, Commits("b")) < time_of(&outcome, Began(SwitchoverTo(B))) + Duration::from_secs(6));
        assert_never(&outcome, SenderEnded("a"));
    }
}

#[test]
fn stalled_consumer_continues_from_its_synchronized_slot() {
    let script = with_consumer(ConsumerKind::Failover).at(5, 50, ConsumerStalls).at(10, 40, SwitchoverTo(B));
    for outcome in script.always_shows(&[SenderEnded("a"), Commits("b"), ConsumerSlotDropped("a"), Ended(ConsumerStalls)]) {
        assert_never(&outcome, ConsumerSkipped("b"));
    }
}

#[test]
fn query_that_blocks_replay_ends_only_for_a_promotion() {
    let script = Script::new(Mode::Async).at(5, 150, QueryBlocksReplay(B)).at(5, 150, MachineDies(C)).at(60, 90, MachineDies(A));
    for outcome in script.always_shows(&[Did("b", LockTaken), ConflictEnded("b"), Commits("b"), Ended(QueryBlocksReplay(B))]) {
        assert_not_between(&outcome, ConflictEnded("b"), Began(QueryBlocksReplay(B)), Began(MachineDies(A)));
    }
}

#[test]
fn standby_is_replaced_only_if_its_wal_is_gone() {
    let script = Script::new(Mode::On).with(|it| it.setup.replaces_stale_data = true).at(5, 80, CutReplication(C));
    for outcome in script.clone().at(30, 0, WalRemoved(A)).always_shows(&[Noted("c", Rule::Rebuild), Cloned("c")]) {
        assert_never(&outcome, Cloned("b"));
    }
    for outcome in script.always_shows(&[Ended(CutReplication(C))]) {
        assert_never(&outcome, Cloned("c"));
    }
}

/// The leader cannot release its synchronous standby at first, so that standby must keep its data.
#[test]
fn refused_replacement_is_repeated_and_delays_no_other() {
    let script = Script::new(Mode::Strict).with(|it| it.setup.replaces_stale_data = true).tag("c", Tag::NoSync);
    let script = script.at(5, 40, CutReplication(B)).at(5, 40, CutReplication(C));
    // Commits wait, so only the crash recovery writes WAL that the standbys lack.
    let script = script.at(10, 0, PostgresDies(A)).at(30, 0, WalRemoved(A)).at(40, 300, LateSyncWrites(A));
    script.always_shows(&[Noted("b", Rule::Rebuild), Cloned("c"), Ended(LateSyncWrites(A)), Cloned("b")]);
}

/// The former primary is rewound, and loses its connection before it is consistent.
#[test]
fn rewound_standby_is_replaced_if_its_wal_is_gone() {
    let script =
        Script::new(Mode::Async).with(|it| it.setup.replaces_stale_data = true).tag("c", Tag::NoFailover).at(5, 60, MachineDies(A));
    let script = script.on(60, StartBegun, 20, CutReplication(A)).after(60, StartBegun, 10_000, 150, WalRemoved(B));
    script.shows(&[Rewound("a"), Began(WalRemoved(B)), Noted("a", Rule::Rebuild), Cloned("a"), Healed]);
}

/// Must hold: LIV13
#[test]
fn successor_archives_what_the_former_primary_could_not() {
    for change in [MachineDies(A), SwitchoverTo(B), AgentEnds(A)] {
        let script = with_repository().tag("c", Tag::NoFailover).at(70, 150, CutFromRepository(A)).at(110, 110, change);
        for outcome in script.always_shows(&[Did("a", BackedUp), Began(change), Commits("b"), Did("b", BackedUp)]) {
            assert_eq!(outcome.never_archived, 0, "{change:?}: {}", outcome.history.join("\n"));
            let needless = outcome.history.iter().find(|line| line.contains("the backup after the gap"));
            assert_eq!(needless, None, "{change:?}: {}", outcome.history.join("\n"));
        }
    }
}

#[test]
fn switchover_waits_for_an_archiver_that_catches_up() {
    let script = with_repository().at(70, 60, CutFromRepository(A)).at(70, 150, SlowArchiver(A)).at(132, 40, SwitchoverTo(B));
    for outcome in script.always_shows(&[Began(SwitchoverTo(B)), Did("a", StopBegun), Commits("b")]) {
        let stopped_at = time_of(&outcome, Did("a", StopBegun));
        assert!(stopped_at > time_of(&outcome, Began(SwitchoverTo(B))) + Duration::from_secs(10), "{}", outcome.history.join("\n"));
        assert!(time_of(&outcome, Commits("b")) < stopped_at + Duration::from_secs(6), "{}", outcome.history.join("\n"));
    }
}

/// Must hold: SAF29
#[test]
fn backups_expire_only_after_the_retention() {
    const DAY: i64 = 24 * 60 * 60;
    let (second_week, third_week) = (ClockJumps(A, 8 * DAY), ClockJumps(A, 17 * DAY));
    let outcome = with_repository().at(100, 100, second_week).at(201, 100, third_week).shows(&[Began(third_week), BackupsExpired("a")]);
    assert_not_between(&outcome, BackupsExpired("a"), Began(second_week), Began(third_week));
}

#[test]
fn withheld_setting_is_applied_once_the_server_accepts_it() {
    Script::new(Mode::On)
        .at(5, 60, SettingRejected(B))
        .at(100, 0, BulkLoad(A))
        .always_shows(&[Ended(SettingRejected(B)), SettingAccepted("b")]);
}

/// Must hold: SAF1
#[test]
fn dropped_engine_stops_its_primary_without_a_guard() {
    for outcome in Script::new(Mode::Async).at(5, 80, EngineDropped(A)).always_shows(&[Began(EngineDropped(A)), Ended(EngineDropped(A))]) {
        assert!(outcome.promotions.len() == 1 && outcome.exemptions.is_empty(), "{:?}", outcome.exemptions);
    }
}
