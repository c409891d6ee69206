//! Retention of absent members' slots across agent restarts and leader changes.

use std::time::Duration;

use dcs_core::Acquisition;
use dcs_core::model::{Lsn, Role, Status};
use serde_json::json;

use super::desired_slots::{logical, slot};
use super::{Situation, effects, global, has_log_line, lease};
use crate::decide::state::action::{Command, Decision};
use crate::decide::state::memory::RewindState;
use crate::types::observation::{Postmaster, SlotObservation};
use crate::types::severity::Severity;
use crate::types::slots::SlotPlan;

/// Returns the leader `a` with slots for `b`, `c` and `gone`. `gone` is no longer a member, and its slot is retained.
fn leader_with_retained_slot() -> Situation {
    let mut situation = Situation::primary().led_by("a");
    situation.state.repair.rewind = RewindState::Checkpoint;
    situation.obs.server.slots = Some(["b", "c", "gone"].map(slot).to_vec());
    situation.view.status.retain_slots = ["a", "b", "c", "gone"].map(str::to_owned).to_vec();
    situation
}

fn written(decision: &Decision) -> &Status {
    let status = decision.commands.iter().find_map(|command| match command {
        Command::WriteStatus(status) => Some(status),
        _ => None,
    });
    status.expect("a leader publishes its status")
}

fn plan(decision: &Decision) -> Option<&SlotPlan> {
    decision.commands.iter().find_map(|command| match command {
        Command::MaintainSlots(plan) => Some(plan),
        _ => None,
    })
}

/// Runs one cycle, keeps its state, and copies the status that it wrote into the view.
fn cycle(situation: &mut Situation) -> Decision {
    let decision = situation.decide();
    situation.view.status = written(&decision).clone();
    situation.state = decision.state.clone();
    decision
}

/// The agent was restarted while its server kept running.
/// Must hold: X18, case 47
#[test]
fn restarted_leader_agent_keeps_server_lock_and_retained_slots() {
    let mut situation = leader_with_retained_slot();
    situation.state = super::state(false);
    let decision = situation.decide();
    assert_eq!(decision.message, "no action. I am (a), the leader with the lock");
    assert!(decision.state.lock.lease.is_some());
    assert_eq!(decision.task, None);
    let changes: Vec<_> =
        effects(&decision).into_iter().filter(|command| !matches!(command, Command::Call(_) | Command::CheckpointAfterPromotion)).collect();
    assert_eq!(changes, Vec::<&Command>::new(), "no slot is created or dropped, and the role does not change");
    let status = written(&decision);
    assert_eq!(status.retain_slots, ["a", "b", "c", "gone"]);
    assert_eq!(status.slots.as_ref().and_then(|slots| slots.get("gone")), Some(&Lsn(500)));
}

/// Later cycles do not restart the timer.
/// Must hold: X18
#[test]
fn retention_timer_of_absent_member_starts_at_first_view() {
    let mut situation = leader_with_retained_slot();
    situation.state = super::state(false);
    situation.cfg.member_slots_ttl = Duration::from_secs(60);
    let begin = situation.now;
    for seconds in [0, 10, 30, 59] {
        situation.now = begin + Duration::from_secs(seconds);
        let decision = cycle(&mut situation);
        assert!(situation.view.status.retain_slots.contains(&"gone".to_owned()), "after {seconds} s");
        assert_eq!(plan(&decision), None, "after {seconds} s");
    }
    situation.now = begin + Duration::from_secs(60);
    let decision = cycle(&mut situation);
    assert!(has_log_line(&decision, Severity::Info, "Replication slot 'gone' for absent cluster member is expired after 60 sec."));
    assert_eq!(situation.view.status.retain_slots, ["a", "b", "c"]);
    let decision = cycle(&mut situation);
    assert_eq!(plan(&decision).map(|plan| plan.drop.iter().map(|drop| drop.name.as_str()).collect()), Some(vec!["gone"]));
}

#[test]
fn retention_timer_starts_when_member_was_last_seen() {
    let mut situation = leader_with_retained_slot();
    situation.cfg.member_slots_ttl = Duration::from_secs(60);
    let begin = situation.now;
    cycle(&mut situation);
    situation.now = begin + Duration::from_secs(50);
    cycle(&mut situation);
    situation.view.members.retain(|member| member.name != "c");
    situation.now = begin + Duration::from_secs(100);
    cycle(&mut situation);
    assert_eq!(situation.view.status.retain_slots, ["a", "b", "c"], "`gone` was last seen at 0 s, and c at 50 s");
    situation.now = begin + Duration::from_secs(110);
    cycle(&mut situation);
    assert_eq!(situation.view.status.retain_slots, ["a", "b"]);
}

#[test]
fn taking_lock_restarts_all_retention_timers() {
    let mut situation = Situation::replica();
    situation.view.status.retain_slots = vec!["gone".to_owned()];
    situation.state.retain_slots_seen.insert("gone".to_owned(), dcs_core::Moment::ZERO);
    situation.acquisition = Ok(Acquisition::Won(lease()));
    let decision = situation.decide();
    assert_eq!(decision.state.retain_slots_seen.get("gone"), Some(&situation.now), "the former leader may have just seen the member");
}

#[test]
fn leader_keeps_published_slots_when_it_cannot_read_them() {
    let mut situation = leader_with_retained_slot();
    situation.state = super::state(false);
    situation.view.status.slots = Some([("gone".to_owned(), Lsn(400))].into());
    situation.obs.server.slots = None;
    let decision = situation.decide();
    assert_eq!(written(&decision).retain_slots, situation.view.status.retain_slots);
    assert_eq!(written(&decision).slots, situation.view.status.slots);
    assert_eq!(situation.obs.server.role, Role::Primary);
}

fn add_tag(situation: &mut Situation, name: &str, tag: &str) {
    for member in situation.view.members.iter_mut().filter(|member| member.name == name) {
        member.record.tags.0.insert(tag.to_owned(), json!(true));
    }
}

fn slot_positions(status: &Status) -> Vec<(&str, u64)> {
    status.slots.iter().flatten().map(|(name, lsn)| (name.as_str(), lsn.0)).collect()
}

#[test]
fn leader_publishes_managed_slots_and_own_position() {
    let mut situation = leader_with_retained_slot();
    let ls = json!({"type": "logical", "database": "postgres", "plugin": "pgoutput"});
    situation.cfg = global(json!({"slots": {"ps": null, "ls": ls, "other": ls}, "ignore_slots": [{"name": "foreign"}]}));
    let mut other = logical("other");
    other.plugin = Some("test_decoding".to_owned());
    let lost = SlotObservation { lost: true, restart_lsn: None, ..slot("c") };
    situation.obs.server.slots = Some(vec![slot("b"), lost, slot("gone"), slot("ps"), logical("ls"), other, slot("foreign")]);
    let decision = situation.decide();
    let status = written(&decision);
    assert_eq!(status.last_lsn, Lsn(1000));
    assert_eq!(slot_positions(status), [("a", 1000), ("b", 500), ("gone", 500), ("ls", 600), ("other", 600), ("ps", 500)]);
    assert_eq!(status.retain_slots, ["a", "b", "c", "gone"], "a member's slot stays retained while it is temporarily missing");
}

#[test]
fn zero_slot_ttl_publishes_only_permanent_slots_and_retains_none() {
    let ls = json!({"type": "logical", "database": "postgres", "plugin": "pgoutput"});
    for (document, published) in [
        (json!({"member_slots_ttl": 0}), vec![]),
        (json!({"member_slots_ttl": 0, "slots": {"ps": null, "ls": ls, "a": null}}), vec![("a", 1000), ("ls", 600), ("ps", 500)]),
    ] {
        let mut situation = leader_with_retained_slot();
        situation.cfg = global(document);
        situation.view.status = Status::default();
        situation.obs.server.slots = Some(vec![slot("b"), slot("c"), slot("ps"), logical("ls")]);
        let decision = situation.decide();
        assert_eq!((slot_positions(written(&decision)), written(&decision).retain_slots.len()), (published, 0));
    }
}

#[test]
fn nostream_members_and_permanent_slots_are_not_retained() {
    let mut situation = leader_with_retained_slot();
    situation.cfg = global(json!({"slots": {"b": null}}));
    situation.view.status.retain_slots.clear();
    add_tag(&mut situation, "c", "nostream");
    let decision = situation.decide();
    assert_eq!(written(&decision).retain_slots, ["a"]);
}

#[test]
fn only_leader_or_standby_leader_publishes_status() {
    let publishes =
        |situation: &mut Situation| situation.decide().commands.iter().any(|command| matches!(command, Command::WriteStatus(_)));
    assert!(!publishes(&mut Situation::replica().led_by("b")));
    assert!(!publishes(&mut Situation::replica().led_by("a")), "the node is about to be promoted");
    let mut standby_leader = Situation::replica().led_by("a");
    standby_leader.obs.server.role = Role::StandbyLeader;
    assert!(publishes(&mut standby_leader));
}

/// Must hold: P14-3, SAF21
#[test]
fn absent_member_slot_is_dropped_on_all_nodes_after_ttl() {
    let mut leader = leader_with_retained_slot();
    leader.cfg.member_slots_ttl = Duration::from_secs(60);
    leader.obs.server.slots = Some(["b", "c"].map(slot).to_vec());
    leader.view.status = Status::default();
    let begin = leader.now;
    cycle(&mut leader);
    leader.view.members.retain(|member| member.name != "c");
    let replica = |status: &Status| {
        let mut replica = Situation::replica().led_by("b");
        replica.view.members.retain(|member| member.name != "c");
        replica.view.status = status.clone();
        replica.obs.server.slots = Some(["b", "c"].map(slot).to_vec());
        plan(&replica.decide()).map(|plan| plan.drop.len())
    };
    for seconds in [10, 59] {
        leader.now = begin + Duration::from_secs(seconds);
        assert_eq!(plan(&cycle(&mut leader)), None, "after {seconds} s");
        assert_eq!(replica(&leader.view.status), None, "after {seconds} s");
    }
    leader.now = begin + Duration::from_secs(60);
    cycle(&mut leader);
    assert_eq!(plan(&cycle(&mut leader)).map(|plan| plan.drop.len()), Some(1));
    assert_eq!(replica(&leader.view.status), Some(1));
}

/// The slot of a subscription's table synchronization is never dropped.
#[test]
fn undeclared_slot_is_dropped_only_at_next_inventory() {
    type Event = fn(&mut Situation);
    let events: [(&str, Event, &[&str]); 5] = [
        ("no event", |_| {}, &[]),
        ("a member's slot expires", |it| it.view.status.retain_slots.clear(), &["gone"]),
        ("a restart", |it| it.obs.server.postmaster = Postmaster::Running { pid: 43, started_at: 2 }, &["by_hand"]),
        ("the end of maintenance mode", |it| it.state.cluster.was_paused = true, &["by_hand"]),
        ("a new member", |it| it.view.members.push(super::member("d")), &["by_hand"]),
    ];
    for (what, event, expected) in events {
        let mut situation = leader_with_retained_slot();
        situation.state = situation.decide().state;
        situation
            .obs
            .server
            .slots
            .iter_mut()
            .for_each(|seen| seen.extend(["by_hand", "pg_16394_sync_16385_7312345678901234567"].map(logical)));
        event(&mut situation);
        situation.state = situation.decide().state;
        let decision = situation.decide();
        let dropped: Vec<&str> = plan(&decision).iter().flat_map(|plan| &plan.drop).map(|drop| drop.name.as_str()).collect();
        assert_eq!(dropped, expected, "{what}");
    }
}
