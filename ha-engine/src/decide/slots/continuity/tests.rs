use std::time::Duration;

use dcs_core::model::Lsn;
use serde_json::{Value, json};

use crate::decide::state::action::{Ask, Command, Decision, Task};
use crate::decide::state::wal::LOGICAL_SLOTS;
use crate::decide::tests::desired_slots::{logical, logical_work, plan, slot};
use crate::decide::tests::{Situation, global, standby_answer};
use crate::types::observation::{LeaderSlots, LogicalReport, Postmaster, SlotObservation, TransactionId};
use crate::types::wal::SlotCondition;

fn entry() -> Value {
    json!({"type": "logical", "database": "postgres", "plugin": "pgoutput"})
}

/// Returns `situation` with the permanent slot `ls`, which the leader has published at `position`.
fn with_slot(mut situation: Situation, local: Option<SlotObservation>, position: Option<u64>) -> Situation {
    situation.cfg = global(json!({"slots": {"ls": entry()}}));
    situation.view.status.slots = position.map(|position| [("ls".to_owned(), Lsn(position))].into());
    situation.obs.server.slots = Some(["b", "c"].map(slot).into_iter().chain(local).collect());
    situation
}

fn primary(local: Option<SlotObservation>, position: Option<u64>) -> Situation {
    with_slot(Situation::primary().led_by("a"), local, position)
}

fn lost() -> Option<SlotObservation> {
    Some(SlotObservation { lost: true, restart_lsn: None, ..logical("ls") })
}

fn cycle(situation: &mut Situation) -> Decision {
    let decision = situation.decide();
    situation.state = decision.state.clone();
    decision
}

fn published(decision: &Decision) -> Option<u64> {
    decision.commands.iter().find_map(|command| match command {
        Command::WriteStatus(status) => Some(status.slots.as_ref()?.get("ls")?.0),
        _ => None,
    })
}

#[test]
fn primary_creates_only_slots_that_never_existed() {
    for (local, position, creates, condition, publishes) in [
        (None, None, true, None, None),
        (None, Some(800), false, Some(SlotCondition::Missing), Some(0)),
        (None, Some(0), false, Some(SlotCondition::Missing), Some(0)),
        (lost(), Some(800), false, Some(SlotCondition::Lost), Some(0)),
        (Some(logical("ls")), Some(0), false, Some(SlotCondition::Usable), Some(600)),
    ] {
        let decision = primary(local, position).decide();
        let found = (logical_work(&decision).create.len() == 1, decision.state.logical.conditions.get("ls").copied(), published(&decision));
        assert_eq!((found, plan(&decision).drop), ((creates, condition, publishes), Vec::new()), "{position:?}");
    }
}

/// The operator either drops the slot, or removes its configuration entry for a while.
#[test]
fn slot_is_recreated_after_operator_removes_it() {
    let mut dropped = primary(lost(), Some(0));
    cycle(&mut dropped);
    dropped.obs.server.slots = Some(Vec::new());
    assert_eq!(logical_work(&dropped.decide()).create.len(), 1);
    dropped.obs.server.postmaster = Postmaster::Running { pid: 43, started_at: 2 };
    assert_eq!(logical_work(&dropped.decide()).create, [], "the new postmaster never had the slot");

    let mut removed = primary(None, Some(0));
    let configured = std::mem::replace(&mut removed.cfg, global(json!({})));
    assert_eq!(published(&cycle(&mut removed)), None);
    (removed.cfg, removed.view.status.slots) = (configured, None);
    assert_eq!(logical_work(&removed.decide()).create.len(), 1);
}

/// The store has lost its record of the slot too.
#[test]
fn slot_dropped_by_agent_is_not_recreated() {
    let mut situation = primary(Some(logical("ls")), Some(600));
    situation.obs.use_slots = false;
    assert!(plan(&cycle(&mut situation)).drop.iter().any(|drop| drop.name == "ls"));
    (situation.obs.use_slots, situation.obs.server.slots, situation.view.status.slots) = (true, Some(Vec::new()), None);
    assert_eq!(logical_work(&situation.decide()).create, []);
}

#[test]
fn standby_drops_copy_only_if_leader_reports_no_valid_slot() {
    for (local, position, dropped) in
        [(lost(), Some(0), 1), (Some(logical("ls")), Some(0), 1), (Some(logical("ls")), None, 0), (None, Some(0), 0)]
    {
        let decision = with_slot(Situation::replica().led_by("b"), local, position).decide();
        assert_eq!((plan(&decision).drop.len(), logical_work(&decision).advance, decision.task), (dropped, Vec::new(), None));
    }
}

#[test]
fn unfinished_and_failover_slots_do_not_count_as_missing() {
    let mut aborted = primary(Some(SlotObservation { confirmed_flush_lsn: None, ..logical("ls") }), None);
    assert_eq!(published(&cycle(&mut aborted)), None);
    (aborted.obs.server.slots, aborted.obs.server.postmaster) = (Some(Vec::new()), Postmaster::Running { pid: 43, started_at: 2 });
    assert_eq!(logical_work(&aborted.decide()).create.len(), 1);

    let mut managed = primary(None, Some(800));
    managed.obs.failover_slots = vec!["ls".to_owned()];
    let decision = managed.decide();
    assert_eq!((published(&decision), decision.state.logical.conditions.len()), (None, 0));
}

#[test]
fn primary_reports_copied_slot_that_lacks_wal() {
    let mut situation = primary(Some(logical("ls")), Some(600));
    situation.obs.oldest_wal = Some(Lsn(501));
    assert_eq!(situation.decide().state.logical.conditions["ls"], SlotCondition::MissingWal);
    situation.state.logical.conditions.insert("ls".to_owned(), SlotCondition::Usable);
    assert_eq!(situation.decide().state.logical.conditions["ls"], SlotCondition::Usable, "a checkpoint ran between the observations");
}

#[test]
fn invalid_config_keeps_slots_and_advances_them() {
    for document in [
        json!({"slots": {"ls": {"type": "logcal"}, "ps": "physical"}}),
        json!({"slots": {"ls": {"databse": "postgres", "plugin": "pgoutput"}, "ps": {"type": "phys"}}}),
        json!({"slots": {"ls": {"database": "postgers", "plugin": "pgoutput"}, "ps": null}}),
        json!({"slots": {"LS": entry(), "PS": null}}),
        json!({"slots": ["ls", "ps"]}),
        json!({"slots": {"ls": entry(), "ps": null}, "postgresql": {"use_slots": "ture"}}),
    ] {
        let mut situation = with_slot(Situation::replica().led_by("b"), Some(logical("ls")), Some(800));
        situation.obs.server.slots.as_mut().unwrap().push(slot("ps"));
        situation.view.status.slots.as_mut().unwrap().insert("ps".to_owned(), Lsn(700));
        cycle(&mut situation);
        (situation.obs.use_slots, situation.cfg) = (document.get("postgresql").is_none(), global(document.clone()));
        let decision = situation.decide();
        assert!(plan(&decision).drop.iter().all(|drop| ["b", "c"].contains(&drop.name.as_str())), "{document}");
        assert_eq!((logical_work(&decision).advance.len(), plan(&decision).advance.len()), (1, 1), "{document}");
        assert!(decision.state.slots.enforces_feedback, "{document}");
    }
}

#[test]
fn absent_members_slot_expires_despite_invalid_config() {
    let mut situation = primary(None, None);
    situation.cfg = global(json!({"ignore_slots": "theirs"}));
    situation.obs.server.slots = Some(["b", "c", "theirs"].map(slot).to_vec());
    assert_eq!(plan(&cycle(&mut situation)).drop, []);
    situation.view.members.pop();
    assert_eq!(plan(&situation.decide()).drop.into_iter().map(|drop| drop.name).collect::<Vec<_>>(), ["c"]);
}

/// Either a member has the name of the slot, or the leader has the tag `nofailover`.
#[test]
fn leader_keeps_slot_despite_name_clash_or_nofailover() {
    let mut same_name = primary(Some(logical("ls")), Some(600));
    same_name.view.members.push(crate::decide::tests::member("ls"));
    for mut situation in [same_name, primary(Some(logical("ls")), Some(600)).tagged("nofailover", json!(true))] {
        let decision = situation.decide();
        assert_eq!((plan(&decision).drop, published(&decision)), (Vec::new(), Some(600)));
    }
}

#[test]
fn copied_slot_is_unusable_without_its_wal() {
    for (oldest, condition) in [(500, SlotCondition::Usable), (501, SlotCondition::MissingWal)] {
        let mut situation = with_slot(Situation::replica().led_by("b"), Some(logical("ls")), Some(600));
        situation.obs.oldest_wal = Some(Lsn(oldest));
        cycle(&mut situation);
        let catalog_xmins = ["a", "ls"].map(|name| (name.to_owned(), Some(TransactionId(700)))).into();
        let leader = Some(LeaderSlots { physical: "a".to_owned(), catalog_xmins, sends_feedback: true });
        situation.obs.slot_report = Some(LogicalReport { leader, ..LogicalReport::default() });
        let state = situation.decide().state;
        assert_eq!((state.logical.conditions["ls"], state.slots.unproven.is_empty()), (condition, oldest == 500));
    }
}

/// A slot that the leader has published as invalid (position 0) is dropped too, because its consumer may be ahead.
#[test]
fn promotion_drops_only_slots_whose_consumer_is_ahead() {
    for (confirmed, dropped) in [(1000, 0), (1001, 1), (0, 1)] {
        let decision = with_slot(Situation::replica().led_by("a"), Some(logical("ls")), Some(confirmed)).decide();
        assert!(matches!(decision.task, Some(Task::Promote { .. })));
        assert_eq!(plan(&decision).drop.len(), dropped);
    }
}

/// Returns the leader `a` with a request, while `b` and `c` publish `conditions`. An empty condition stands for a Patroni member.
fn with_request(leader: Option<&str>, candidate: Option<&str>, conditions: [&str; 2]) -> Situation {
    let mut situation = primary(Some(logical("ls")), Some(600)).peer("b", standby_answer(1000)).peer("c", standby_answer(1000));
    for (member, condition) in situation.view.members[1..].iter_mut().zip(conditions).filter(|(_, condition)| !condition.is_empty()) {
        member.record.other.insert(LOGICAL_SLOTS.to_owned(), json!({"ls": condition}));
    }
    cycle(&mut situation);
    situation.requested(leader, candidate)
}

#[test]
fn switchover_prefers_candidate_with_usable_slots() {
    for (leader, candidate, conditions, named) in [
        (Some("a"), None, ["usable", "usable"], None),
        (Some("a"), None, ["", ""], None),
        (Some("a"), None, ["usable", "missing_wal"], Some("b")),
        (Some("a"), None, ["unproven", "usable"], Some("c")),
        (Some("a"), None, ["", "missing"], Some("b")),
        (Some("a"), Some("b"), ["unproven", "usable"], Some("b")),
        // A manual failover is not refused.
        (None, Some("b"), ["missing", "usable"], Some("b")),
    ] {
        let Some(Task::Demote { request, .. }) = with_request(leader, candidate, conditions).decide().task else {
            panic!("{conditions:?}")
        };
        assert_eq!(request.candidate, named.map(Into::into), "{conditions:?}");
    }
}

/// No candidate has usable slots. The journal gives the reason for the refusal.
#[test]
fn switchover_without_usable_slots_is_refused_after_waiting() {
    let mut situation = with_request(Some("a"), None, ["missing", "missing_wal"]);
    let is_cleared = |situation: &Situation| situation.asked.iter().any(|ask| matches!(ask, Ask::WriteFailover(..)));
    assert!(cycle(&mut situation).task.is_none() && !is_cleared(&situation));
    situation.now = situation.now + Duration::from_secs(12);
    let decision = situation.decide();
    let reason = "the logical slot ls is missing on b; the logical slot ls lacks WAL that it needs on c";
    assert!(decision.task.is_none() && is_cleared(&situation) && decision.journal.iter().any(|record| record.what.contains(reason)));
}
