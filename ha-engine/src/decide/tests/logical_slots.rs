//! Permanent logical slots on the primary and on standbys, and the feedback that they need.

use std::time::Duration;

use dcs_core::model::{Lsn, Role};
use serde_json::{Value, json};

use super::desired_slots::{logical, logical_work, plan, slot};
use super::{Situation, global, has_log_line, member};
use crate::decide::state::action::{Command, Decision, Task};
use crate::decide::state::memory::SlotMemory;
use crate::settings::StandbyCluster;
use crate::types::observation::{LeaderSlots, LogicalReport, Monitor, Postmaster, SlotObservation, TransactionId};
use crate::types::severity::Severity;
use crate::types::slots::{LogicalSlot, LogicalWork};

const SAFE: &str = "Logical slot ls is safe to be used after a failover";

fn with_slots(mut situation: Situation) -> Situation {
    situation.cfg = global(json!({"slots": {"ls": {"type": "logical", "database": "postgres", "plugin": "pgoutput"}}}));
    situation
}

/// Returns `a` as a replica of `b`, with `local` as its logical slot. `b` has the slot and has published position 800 for it.
fn replica(local: Option<SlotObservation>) -> Situation {
    let mut situation = with_slots(Situation::replica().led_by("b"));
    situation.view.status.slots = Some([("ls".to_owned(), Lsn(800))].into());
    situation.obs.server.slots = Some(["b", "c"].map(slot).into_iter().chain(local).collect());
    situation.state.slots.enforces_feedback = true;
    situation
}

/// Returns a replica whose logical slot is already proven safe to use after a failover.
fn proven_replica(local: SlotObservation) -> Situation {
    let mut situation = replica(Some(local));
    situation.state.slots.judged = Some(situation.obs.server.postmaster);
    situation
}

fn configured_slot() -> LogicalSlot {
    LogicalSlot { name: "ls".to_owned(), database: "postgres".to_owned(), plugin: "pgoutput".to_owned() }
}

fn advances(decision: &Decision) -> Vec<Lsn> {
    logical_work(decision).advance.into_iter().map(|(_, target)| target).collect()
}

fn copies(decision: &Decision) -> bool {
    matches!(&decision.task, Some(Task::CopyLogicalSlots { leader, slots }) if leader.name == "b" && *slots == [configured_slot()])
}

fn report(leader: Option<LeaderSlots>) -> Option<LogicalReport> {
    Some(LogicalReport { leader, ..LogicalReport::default() })
}

/// Returns the leader's slots, with the `catalog_xmin` of the physical slot of `a` and that of `ls`.
fn leader_slots(physical: Option<u32>, logical: u32) -> LeaderSlots {
    LeaderSlots {
        physical: "a".to_owned(),
        catalog_xmins: [("a".to_owned(), physical.map(TransactionId)), ("ls".to_owned(), Some(TransactionId(logical)))].into(),
        sends_feedback: true,
    }
}

#[test]
fn primary_creates_missing_logical_slot_but_never_advances_it() {
    let mut situation = with_slots(Situation::primary().led_by("a"));
    situation.obs.server.slots = Some(["b", "c"].map(slot).to_vec());
    situation.state.slots.unproven.insert("ls".to_owned(), None);
    let decision = situation.decide();
    assert_eq!(logical_work(&decision), LogicalWork { create: vec![configured_slot()], ..LogicalWork::default() });
    assert!(decision.state.slots.unproven.is_empty(), "slots on the primary need no safety check");
    situation.obs.server.slots = Some([slot("b"), slot("c"), logical("ls")].to_vec());
    situation.view.status.slots = Some([("ls".to_owned(), Lsn(800))].into());
    let decision = situation.decide();
    assert_eq!((logical_work(&decision), plan(&decision)), Default::default());
}

#[test]
fn logical_slot_named_after_member_is_logged_and_skipped() {
    let mut situation = with_slots(Situation::primary().led_by("a"));
    situation.view.members.push(member("ls"));
    let decision = situation.decide();
    assert_eq!(logical_work(&decision), LogicalWork::default());
    let line = "Permanent logical replication slot {'ls': {'type': 'logical', 'database': 'postgres', 'plugin': 'pgoutput'}} is \
                conflicting with physical replication slot for cluster member";
    assert!(has_log_line(&decision, Severity::Error, line));
}

/// Must hold: P14-6
#[test]
fn replica_copies_missing_slot_once_leader_publishes_it() {
    let mut situation = replica(None);
    let decision = situation.decide();
    assert!(copies(&decision), "{:?}", decision.task);
    assert_eq!(decision.message, "Copying logical slots ['ls'] from the primary");
    assert_eq!(decision.task.map(|task| task.name()), Some("copy_logical_slots".to_owned()));
    situation.view.status.slots = None;
    assert_eq!(situation.decide().task, None, "the leader has not published the slot");
}

#[test]
fn slot_is_not_copied_while_paused_or_without_source() {
    let mut paused = replica(None).paused();
    assert_eq!(paused.decide().task, None);
    let mut lock_holder = replica(None).led_by("a");
    assert!(!copies(&lock_holder.decide()), "the promotion comes first");
    let mut unlocked = replica(None);
    unlocked.view.leader = None;
    assert!(!copies(&unlocked.decide()));
    let mut without_conn_url = replica(None);
    without_conn_url.view.members.iter_mut().filter(|member| member.name == "b").for_each(|member| member.record.conn_url = None);
    assert_eq!(without_conn_url.decide().task, None);
}

/// The consumer's confirmed position may be ahead of this standby's replay position.
/// Must hold: case 103
#[test]
fn slot_advances_with_consumer_up_to_replay_position() {
    for (position, published, target) in
        [(600, 800, Some(800)), (600, 5000, Some(1000)), (800, 800, None), (900, 800, None), (1000, 5000, None)]
    {
        let mut situation = proven_replica(SlotObservation { confirmed_flush_lsn: Some(Lsn(position)), ..logical("ls") });
        situation.view.status.slots = Some([("ls".to_owned(), Lsn(published))].into());
        let decision = situation.decide();
        assert_eq!(advances(&decision), target.map(Lsn).into_iter().collect::<Vec<_>>(), "{position} to {published}");
        assert_eq!(decision.task, None);
    }
    let mut lock_holder = proven_replica(logical("ls")).led_by("a");
    assert_eq!(advances(&lock_holder.decide()), [], "a slot does not advance while its node is being promoted");
}

/// Must hold: case 103
#[test]
fn invalidated_slot_is_copied_again_with_backoff() {
    let mut situation = proven_replica(logical("ls"));
    let broken = Some(LogicalReport { broken: vec!["ls".to_owned()], ..LogicalReport::default() });
    situation.obs.slot_report = broken.clone();
    let decision = situation.decide();
    assert!(copies(&decision) && advances(&decision).is_empty());
    // The slot has been copied, and is still invalid.
    situation.state = decision.state;
    situation.state.slots.copied(&["ls".to_owned()], situation.now);
    let decision = situation.decide();
    assert_eq!((decision.task, logical_work(&situation.decide()).advance), (None, Vec::new()));
    situation.now = situation.now + Duration::from_secs(2);
    let decision = situation.decide();
    assert!(copies(&decision));
    situation.state = decision.state;
    situation.state.slots.copied(&["ls".to_owned()], situation.now);
    situation.now = situation.now + Duration::from_millis(1500);
    assert_eq!(situation.decide().task, None, "the second delay is longer");
    // The slot advances again, which resets the backoff.
    situation.obs.slot_report = Some(LogicalReport { advanced: vec!["ls".to_owned()], ..LogicalReport::default() });
    let decision = situation.decide();
    assert!(decision.state.slots.copies.is_empty());
    situation.state = decision.state;
    situation.obs.slot_report = broken;
    assert!(copies(&situation.decide()));
}

#[test]
fn replica_drops_lost_slot_before_copying_it() {
    let mut situation = proven_replica(SlotObservation { lost: true, ..logical("ls") });
    let decision = situation.decide();
    assert_eq!(plan(&decision).drop.len(), 1);
    assert_eq!((advances(&decision), decision.task), (Vec::new(), None));
}

/// The leader must keep the catalog rows that the slot needs, and must have done so since before the slot's position.
#[test]
fn copied_slot_is_safe_once_leader_keeps_its_catalog_rows() {
    // The `catalog_xmin` of this node's physical slot on the leader, of the logical slot on the leader, and of the local logical slot; and
    // whether the local slot is safe.
    for (kept, leader_xmin, local_xmin, safe) in [
        (Some(700), 700, 700, true),
        (Some(705), 700, 710, true),
        (Some(695), 700, 700, false),
        (Some(701), 700, 700, false),
        (None, 700, 700, false),
        // Transaction IDs wrap around.
        (Some(2), u32::MAX, 5, true),
        (Some(u32::MAX), 2, 5, false),
    ] {
        let mut situation = proven_replica(SlotObservation { catalog_xmin: Some(TransactionId(local_xmin)), ..logical("ls") });
        situation.state.slots.unproven.insert("ls".to_owned(), None);
        situation.obs.slot_report = report(Some(leader_slots(kept, leader_xmin)));
        let decision = situation.decide();
        assert_eq!(decision.state.slots.unproven.is_empty(), safe, "{kept:?} {leader_xmin} {local_xmin}");
        assert_eq!(has_log_line(&decision, Severity::Info, SAFE), safe);
        let query = logical_work(&decision).look;
        assert_eq!(query.is_none(), safe, "an unproven slot is checked again");
        let remembered = decision.state.slots.unproven.get("ls").copied();
        if !safe {
            assert_eq!(remembered, Some(kept.map(|_| TransactionId(leader_xmin))), "recorded once the physical slot has a catalog_xmin");
            assert_eq!(query.map(|query| query.logical.is_empty()), Some(kept.is_some()));
        }
    }
}

/// The leader's `catalog_xmin` for the logical slot is recorded when the leader begins to keep catalog rows for this node.
#[test]
fn safety_check_uses_first_recorded_leader_xmin() {
    let mut situation = proven_replica(SlotObservation { catalog_xmin: Some(TransactionId(720)), ..logical("ls") });
    situation.state.slots.unproven.insert("ls".to_owned(), Some(TransactionId(700)));
    let mut leader = leader_slots(Some(705), 800);
    leader.catalog_xmins.remove("ls");
    situation.obs.slot_report = report(Some(leader));
    assert!(has_log_line(&situation.decide(), Severity::Info, SAFE), "later progress of the consumer does not affect the check");
}

#[test]
fn missing_physical_slot_and_disabled_feedback_are_logged() {
    let assert_logged = |leader: LeaderSlots, severity: Severity, line: &str| {
        let mut situation = proven_replica(logical("ls"));
        situation.state.slots.unproven.insert("ls".to_owned(), None);
        situation.obs.slot_report = report(Some(leader));
        let decision = situation.decide();
        assert!(has_log_line(&decision, severity, line), "{:?}", decision.commands);
        assert_eq!(decision.state.slots.unproven.get("ls"), Some(&None));
    };
    assert_logged(
        LeaderSlots { physical: "a".to_owned(), ..LeaderSlots::default() },
        Severity::Warning,
        "Physical slot a does not exist on the primary",
    );
    assert_logged(
        LeaderSlots { sends_feedback: false, ..leader_slots(None, 700) },
        Severity::Error,
        "Logical slot failover requires \"hot_standby_feedback\". Please check postgresql.auto.conf",
    );
}

#[test]
fn slots_are_rechecked_after_agent_start_restart_or_pause() {
    let unproven = |situation: &mut Situation| situation.decide().state.slots.unproven.contains_key("ls");
    assert!(unproven(&mut replica(Some(logical("ls")))), "the agent has just started");
    assert!(!unproven(&mut proven_replica(logical("ls"))));
    let mut restarted = proven_replica(logical("ls"));
    restarted.obs.server.postmaster = Postmaster::Running { pid: 43, started_at: 2 };
    assert!(unproven(&mut restarted));
    let mut resumed = proven_replica(logical("ls"));
    resumed.state.cluster.was_paused = true;
    assert!(unproven(&mut resumed));
    let mut gone = proven_replica(logical("ls"));
    gone.state.slots.unproven.insert("other".to_owned(), None);
    assert!(gone.decide().state.slots.unproven.is_empty(), "a slot that does not exist needs no check");
}

/// For a cascading standby, that is the slot of the upstream that streams from the leader.
#[test]
fn safety_check_queries_physical_slot_that_feeds_this_node() {
    let queried =
        |situation: &mut Situation| logical_work(&situation.decide()).look.map(|look| (look.leader.name, look.physical, look.logical));
    let expected = |physical: &str| Some(("b".to_owned(), physical.to_owned(), vec!["ls".to_owned()]));
    assert_eq!(queried(&mut replica(Some(logical("ls")))), expected("a"));
    let mut cascade = replica(Some(logical("ls"))).tagged("replicatefrom", json!("c"));
    assert_eq!(queried(&mut cascade), expected("c"));
    let mut unlocked = replica(Some(logical("ls")));
    unlocked.view.leader = None;
    assert_eq!(queried(&mut unlocked), None);
}

#[test]
fn promotion_warns_about_unproven_slots() {
    let mut situation = with_slots(Situation::replica().led_by("a"));
    situation.state.slots = SlotMemory { unproven: [("ls".to_owned(), None), ("other".to_owned(), None)].into(), ..SlotMemory::default() };
    let decision = situation.decide();
    assert!(matches!(decision.task, Some(Task::Promote { .. })));
    assert!(has_log_line(
        &decision,
        Severity::Warning,
        "Logical replication slots that might be unsafe to use after promote: {'ls', 'other'}"
    ));
}

fn replicates_from(situation: &mut Situation, name: &str, upstream: &str) {
    for member in situation.view.members.iter_mut().filter(|member| member.name == name) {
        member.record.tags.0.insert("replicatefrom".to_owned(), json!(upstream));
    }
}

/// A member that does not stream gets no logical slots, nor does one downstream of it.
#[test]
fn standby_not_streaming_from_primary_has_no_logical_slots() {
    let mut nostream = replica(None).tagged("nostream", json!(true));
    assert_eq!(nostream.decide().task, None);
    let mut downstream = replica(None).tagged("replicatefrom", json!("c"));
    assert!(copies(&downstream.decide()));
    downstream.view.members[2].record.tags.0.insert("nostream".to_owned(), json!(true));
    assert_eq!(downstream.decide().task, None);
    let mut circular = replica(None).tagged("replicatefrom", json!("c"));
    replicates_from(&mut circular, "c", "a");
    assert_eq!(circular.decide().task, None);
    // The leader needs no upstream.
    let mut leader = with_slots(Situation::primary().led_by("a")).tagged("nostream", json!(true));
    assert_eq!(logical_work(&leader.decide()).create, [configured_slot()]);
}

fn feedback(situation: &mut Situation) -> Option<bool> {
    situation.state.slots.enforces_feedback = false;
    let needed = situation.decide().commands.iter().any(|command| *command == Command::EnforceFeedback(true));
    situation.state.slots.enforces_feedback = true;
    let withdrawn = situation.decide().commands.iter().any(|command| *command == Command::EnforceFeedback(false));
    (needed != withdrawn).then_some(needed)
}

/// A node needs `hot_standby_feedback` if it has logical slots, or if a member downstream of it has.
#[test]
fn feedback_is_forced_for_local_or_downstream_logical_slots() {
    let tagged = |name: &str, value: Value| replica(None).tagged(name, value);
    assert_eq!(feedback(&mut with_slots(Situation::primary().led_by("a"))), Some(true), "feedback is forced on the leader too");
    assert_eq!(feedback(&mut replica(None)), Some(true));
    assert_eq!(feedback(&mut Situation::replica().led_by("b")), Some(false), "no logical slots");
    assert_eq!(feedback(&mut tagged("nostream", json!(true))), Some(false));
    assert_eq!(feedback(&mut tagged("nofailover", json!(true))), Some(false));
    let mut feeds = tagged("nofailover", json!(true));
    replicates_from(&mut feeds, "c", "a");
    assert_eq!(feedback(&mut feeds), Some(true), "c has logical slots, and its feedback passes through this node");
    let mut indirect = tagged("nofailover", json!(true));
    indirect.view.members.push(member("d"));
    replicates_from(&mut indirect, "c", "a");
    indirect.view.members[2].record.tags.0.insert("nofailover".to_owned(), json!(true));
    replicates_from(&mut indirect, "d", "c");
    assert_eq!(feedback(&mut indirect), Some(true));
    let mut circular = tagged("replicatefrom", json!("c"));
    replicates_from(&mut circular, "c", "a");
    assert_eq!(feedback(&mut circular), Some(false));
    let mut standby = replica(None);
    standby.cfg.standby_cluster = Some(StandbyCluster { host: Some("remote".to_owned()), ..StandbyCluster::default() });
    assert_eq!(feedback(&mut standby), Some(false));
    let mut unused = replica(None);
    unused.obs.use_slots = false;
    assert_eq!(feedback(&mut unused), Some(false));
    let mut wiped = replica(None);
    wiped.view.config = None;
    assert_eq!(feedback(&mut wiped), None, "a wiped store changes nothing");
}

#[test]
fn feedback_is_forced_for_stopped_server_too() {
    let mut stopped = with_slots(Situation::stopped(Role::Replica).led_by("b"));
    assert!(matches!(stopped.obs.server.monitor, Monitor::NotAsked));
    assert_eq!(feedback(&mut stopped), Some(true));
}
