use std::time::Duration;

use dcs_core::model::{Lsn, ServerState, Timeline};
use serde_json::{Value, json};

use crate::decide::state::action::Decision;
use crate::decide::state::wal::{ARCHIVE, read_progress};
use crate::decide::tests::desired_slots::{plan, slot};
use crate::decide::tests::{Situation, global};
use crate::types::observation::Monitor;
use crate::types::wal::{ARCHIVE_SLOT, ArchiveReport};

const MEGABYTE: u64 = 1 << 20;

fn report(situation: &mut Situation, progress: Value, pending: usize, slot_capacity: usize) -> Decision {
    situation.obs.archive_report = Some(Some(ArchiveReport { progress: read_progress(&progress), pending, slot_capacity }));
    let decision = situation.decide();
    situation.state = decision.state.clone();
    decision
}

/// Returns a standby at 100 MB whose leader has archived up to 10 MB.
fn standby(config: Value, has_slot: bool) -> Situation {
    let mut situation = Situation::replica().led_by("b");
    situation.cfg = global(config);
    situation.view.members[1].record.other.insert(ARCHIVE.to_owned(), json!({"next": 10 * MEGABYTE}));
    situation.obs.server.slots = Some(["b", "c"].into_iter().chain(has_slot.then_some(ARCHIVE_SLOT)).map(slot).collect());
    if let Monitor::Standby(standby) = &mut situation.obs.server.monitor {
        standby.replayed = Lsn(100 * MEGABYTE);
    }
    situation
}

#[test]
fn standby_keeps_unarchived_wal_up_to_limit() {
    for (config, kept_from) in [(json!({}), 10), (json!({"quorate": {"archive_keep_size": "30MB"}}), 70)] {
        let advance = plan(&report(&mut standby(config, true), Value::Null, 0, 10)).advance;
        assert_eq!(advance, [(ARCHIVE_SLOT.to_owned(), Lsn(kept_from * MEGABYTE))]);
    }
}

/// The slot is not wanted with `nofailover`, with `archive_keep_size: 0`, or if it would leave too few slots for other uses.
#[test]
fn archive_slot_exists_only_if_needed_and_capacity_allows() {
    let off = json!({"quorate": {"archive_keep_size": 0}, "ignore_slots": [{}], "pause": true});
    for (config, nofailover, capacity, is_wanted) in
        [(json!({}), false, 4, true), (json!({}), false, 3, false), (json!({}), true, 10, false), (off, false, 10, false)]
    {
        let decided = |has_slot| {
            plan(&report(&mut standby(config.clone(), has_slot).tagged("nofailover", json!(nofailover)), Value::Null, 0, capacity))
        };
        assert_eq!(decided(false).create == [ARCHIVE_SLOT], is_wanted, "{config} {nofailover} {capacity}");
        assert_eq!(decided(true).drop.iter().any(|drop| drop.name == ARCHIVE_SLOT), !is_wanted, "{config} {nofailover} {capacity}");
    }
}

/// The progress expires after `ttl` under a leader that publishes none. It does not expire while the lock is free.
#[test]
fn archive_progress_expires_if_leader_publishes_none() {
    let mut situation = standby(json!({}), true);
    report(&mut situation, Value::Null, 0, 10);
    situation.view.members[1].record.other.clear();
    for (seconds, remembers) in [(0, true), (29, true), (1, false)] {
        situation.now = situation.now + Duration::from_secs(seconds);
        assert_eq!(report(&mut situation, Value::Null, 0, 10).state.archive.progress.is_some(), remembers);
    }
    let mut unlocked = standby(json!({}), true);
    report(&mut unlocked, Value::Null, 0, 10);
    (unlocked.view.leader, unlocked.now) = (None, unlocked.now + Duration::from_secs(3600));
    assert!(unlocked.decide().state.archive.progress.is_some());
}

#[test]
fn archive_progress_expires_under_standby_leader() {
    let mut situation = standby(json!({}), true);
    report(&mut situation, Value::Null, 0, 10);
    let leader = &mut situation.view.members[1].record;
    (leader.role, leader.other) = (Some("standby_leader".to_owned()), serde_json::Map::new());
    report(&mut situation, Value::Null, 0, 10);
    situation.now = situation.now + Duration::from_secs(30);
    assert_eq!(report(&mut situation, Value::Null, 0, 10).state.archive.progress, None);
}

/// A new primary waits up to 60 s for a member that is shutting down, and then retries with backoff.
#[test]
fn new_primary_delays_archiving_while_member_shuts_down() {
    let mut situation = Situation::primary().led_by("a");
    situation.obs.server.slots = Some(["b", "c", ARCHIVE_SLOT].map(slot).to_vec());
    situation.view.members[1].record.state = Some(ServerState::Stopping.to_string());
    let pending = json!({"next": 600, "own_since": 1});
    for (seconds, attempts) in [(0, false), (59, false), (1, true), (0, false), (1, true), (1, false), (1, true)] {
        situation.now = situation.now + Duration::from_secs(seconds);
        let decision = report(&mut situation, pending.clone(), 3, 10);
        assert!(plan(&decision).drop.is_empty());
        assert_eq!(decision.chores.archive.map(|work| (work.timeline, work.may_archive)), Some((Timeline(1), attempts)));
    }
    assert!(situation.state.archive.has_failed);
    let done = report(&mut situation, json!({"next": 900, "own_since": 1, "handed_over": true}), 0, 10);
    assert_eq!((plan(&done).drop[0].name.as_str(), done.state.archive.has_failed), (ARCHIVE_SLOT, false));
}

#[test]
fn archive_work_is_not_repeated_if_archiving_is_off() {
    let mut situation = Situation::primary().led_by("a");
    let first = situation.decide();
    (situation.state, situation.obs.archive_report) = (first.state, Some(None));
    assert!(first.chores.archive.is_some() && situation.decide().chores.archive.is_none());
}

#[test]
fn archive_gap_is_reported_unless_later_backup_exists() {
    for (backup, is_reported) in [("0/1FF", true), ("0/200", false)] {
        let mut situation = Situation::primary().led_by("a");
        situation.cfg = global(json!({"quorate": {"last_backup_lsn": backup}}));
        let decision = report(&mut situation, json!({"next": 900, "gap": [0x100, 0x200]}), 0, 10);
        assert_eq!(decision.state.archive.progress.is_some_and(|progress| progress.gap.is_some()), is_reported);
        assert_eq!(decision.journal.iter().any(|record| record.what.contains("take a new backup")), is_reported);
    }
}
