//! The leader writes WAL only for members that wait for it.

use std::time::Duration;

use dcs_core::model::{Lsn, Member, MemberRecord, Role, Timeline};
use dcs_core::{Moment, Renewal};
use serde_json::json;

use super::Situation;
use crate::decide::state::action::Command;
use crate::decide::state::memory::RewindState;
use crate::types::observation::{Monitor, PrimaryMonitor};

/// Returns the leader `a`, with `b` as a starting replica to which `change` is applied.
fn leader_with(change: impl FnOnce(&mut Member)) -> Situation {
    let mut situation = Situation::primary().led_by("a");
    situation.state.repair.rewind = RewindState::Checkpoint;
    let b = situation.view.members.iter_mut().find(|member| member.name == "b").expect("b is a member");
    b.record.state = Some("starting".to_owned());
    change(b);
    situation
}

fn writes_wal_record(situation: &mut Situation) -> bool {
    situation.decide().commands.contains(&Command::WriteWalRecord)
}

/// A starting replica may be waiting for WAL to reach a consistent state.
#[test]
fn wal_record_is_written_only_for_starting_replicas() {
    let state = |value: &'static str| move |member: &mut Member| member.record.state = Some(value.to_owned());
    let role = |value: &'static str| move |member: &mut Member| member.record.role = Some(value.to_owned());
    let timeline = |number| move |member: &mut Member| member.record.timeline = Some(Timeline(number));
    let tag = |name: &'static str| move |member: &mut Member| drop(member.record.tags.0.insert(name.to_owned(), json!(true)));
    let cases: [(&str, Situation, bool); 11] = [
        ("the member publishes no timeline", leader_with(|_| ()), true),
        ("the member is on the leader's timeline", leader_with(timeline(1)), true),
        ("the member is on another timeline and needs a rewind first", leader_with(timeline(2)), false),
        ("the member accepts connections", leader_with(state("running")), false),
        ("the member is stopped", leader_with(state("stopped")), false),
        ("the member is being cloned", leader_with(state("creating replica")), false),
        ("the member publishes no state", leader_with(|member| member.record.state = None), false),
        ("the member is a primary in crash recovery", leader_with(role("primary")), false),
        ("the member is tagged nostream", leader_with(tag("nostream")), false),
        ("the member is tagged nofailover, but still streams", leader_with(tag("nofailover")), true),
        ("the cluster is paused", leader_with(|_| ()).paused(), false),
    ];
    for (what, mut situation, expected) in cases {
        assert_eq!(writes_wal_record(&mut situation), expected, "{what}");
    }
}

#[test]
fn only_primary_with_lock_writes_wal_record() {
    let mut lost = leader_with(|_| ());
    lost.renewal = Ok(Renewal::Lost);
    assert!(!writes_wal_record(&mut lost));

    let mut follower = Situation::replica().led_by("c");
    follower.view.members[1].record.state = Some("starting".to_owned());
    assert!(!writes_wal_record(&mut follower));

    let mut promoting = Situation::replica().led_by("a");
    promoting.obs.server.role = Role::Promoted;
    promoting.view.members[1].record.state = Some("starting".to_owned());
    assert!(!writes_wal_record(&mut promoting));
}

#[test]
fn leader_writes_no_wal_record_for_own_starting_state() {
    let mut situation = Situation::primary().led_by("a");
    let me = situation.view.members.iter_mut().find(|member| member.name == "a").expect("a is a member");
    (me.record.state, me.record.role) = (Some("starting".to_owned()), Some("replica".to_owned()));
    assert!(!writes_wal_record(&mut situation));
}

/// Runs `cycles` cycles, each at the wake-up time that the previous one requested, or after 10 s at the latest. Returns the times at which
/// a WAL record was written.
fn records_while_waiting(situation: &mut Situation, cycles: u32) -> Vec<Moment> {
    let mut records = Vec::new();
    for _ in 0..cycles {
        let decision = situation.decide();
        if decision.commands.contains(&Command::WriteWalRecord) {
            records.push(situation.now);
        }
        situation.state = decision.state;
        situation.now = decision.wake_at.unwrap_or(situation.now + Duration::from_secs(10)).min(situation.now + Duration::from_secs(10));
    }
    records
}

#[test]
fn wal_records_for_same_member_back_off_exponentially() {
    let mut situation = leader_with(|_| ());
    let begin = situation.now;
    let records = records_while_waiting(&mut situation, 400);
    let after: Vec<u64> = records.iter().map(|moment| moment.saturating_since(begin).as_secs()).collect();
    // The cycles span about an hour. Each delay is twice as long as the previous one.
    assert_eq!(after, [0, 1, 3, 7, 15, 31, 63, 127, 255, 511, 1023, 2047]);
}

#[test]
fn waiting_members_share_wal_record_and_restart_resets_backoff() {
    let mut situation = leader_with(|_| ());
    situation.view.members[2].record.state = Some("starting".to_owned());
    let decision = situation.decide();
    assert_eq!(decision.commands.iter().filter(|command| **command == Command::WriteWalRecord).count(), 1);
    assert_eq!(decision.state.replication.helped_members.len(), 2);

    situation.state = decision.state;
    assert!(!writes_wal_record(&mut situation), "a record was just written for both members");
    situation.view.members[2].record.state = Some("running".to_owned());
    situation.state = situation.decide().state;
    situation.view.members[2].record.state = Some("starting".to_owned());
    assert!(writes_wal_record(&mut situation), "c was running and is starting again");
}

const SWITCH_POINT: u64 = 0x1F1_7820;
const NEXT_SEGMENT: u64 = 0x200_0000;

/// Returns a new primary at `position`. `b` has replayed up to the switch point and requests the next segment. `change` then modifies the
/// member key of `b`.
fn after_full_disk(position: u64, change: fn(&mut MemberRecord)) -> Situation {
    let mut situation = Situation::primary().led_by("a").history(&[(1, SWITCH_POINT)]);
    situation.obs.server.monitor = Monitor::Primary(PrimaryMonitor { timeline: Timeline(2), lsn: Lsn(position) });
    let record = &mut situation.view.members[1].record;
    record.replay_lsn = Some(Lsn(SWITCH_POINT));
    record.receive_lsn = Some(Lsn(NEXT_SEGMENT));
    change(record);
    situation
}

#[test]
fn wal_segment_is_switched_for_incomplete_record() {
    let with = |change| after_full_disk(SWITCH_POINT + 200, change);
    let cases = [
        ("b waits for the next segment", with(|_| ()), true),
        ("the record spans several segments", after_full_disk(NEXT_SEGMENT, |b| b.receive_lsn = Some(Lsn(NEXT_SEGMENT * 2))), true),
        ("the primary has reached the requested segment", after_full_disk(NEXT_SEGMENT, |_| ()), false),
        ("an ordinary failover", with(|b| b.receive_lsn = Some(Lsn(SWITCH_POINT))), false),
        ("the WAL of b ends within the segment", with(|b| b.receive_lsn = Some(Lsn(NEXT_SEGMENT - 8192))), false),
        ("b has diverged", with(|b| b.replay_lsn = Some(Lsn(SWITCH_POINT + 8))), false),
        ("the gap exceeds the maximum record size", with(|b| b.receive_lsn = Some(Lsn(1 << 40))), false),
        ("b is streaming", with(|b| b.replication_state = Some("streaming".to_owned())), false),
        ("b is stopped", with(|b| b.state = Some("stopped".to_owned())), false),
        ("maintenance mode", with(|_| ()).paused(), false),
    ];
    for (what, mut situation, expected) in cases {
        assert_eq!(situation.decide().commands.contains(&Command::SwitchWalSegment), expected, "{what}");
    }
}
