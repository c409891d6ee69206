//! The desired slots of a node, and the plan that reconciles them.

use dcs_core::model::{Lsn, Member, Tags};
use serde_json::{Value, json};

use super::{Situation, global, has_log_line};
use crate::decide::state::action::{Command, Decision};
use crate::settings::StandbyCluster;
use crate::types::observation::{Monitor, SlotObservation, TransactionId};
use crate::types::severity::Severity;
use crate::types::slots::{LogicalWork, SlotPlan};

pub(in crate::decide) fn slot(name: &str) -> SlotObservation {
    SlotObservation {
        name: name.to_owned(),
        logical: false,
        database: None,
        plugin: None,
        active: false,
        xmin: None,
        catalog_xmin: None,
        restart_lsn: Some(Lsn(500)),
        confirmed_flush_lsn: None,
        lost: false,
    }
}

pub(in crate::decide) fn logical(name: &str) -> SlotObservation {
    SlotObservation {
        logical: true,
        database: Some("postgres".to_owned()),
        plugin: Some("pgoutput".to_owned()),
        catalog_xmin: Some(TransactionId(700)),
        confirmed_flush_lsn: Some(Lsn(600)),
        ..slot(name)
    }
}

pub(in crate::decide) fn plan(decision: &Decision) -> SlotPlan {
    let plan = decision.commands.iter().find_map(|command| match command {
        Command::MaintainSlots(plan) => Some(plan.clone()),
        _ => None,
    });
    plan.unwrap_or_default()
}

pub(in crate::decide) fn logical_work(decision: &Decision) -> LogicalWork {
    let work = decision.commands.iter().find_map(|command| match command {
        Command::TendLogicalSlots(work) => Some(work.clone()),
        _ => None,
    });
    work.unwrap_or_default()
}

fn created(decision: &Decision) -> Vec<String> {
    plan(decision).create
}

fn dropped(decision: &Decision) -> Vec<String> {
    plan(decision).drop.into_iter().map(|drop| drop.name).collect()
}

fn tags(value: Value) -> Tags {
    let Value::Object(tags) = value else { panic!("the tags must be a JSON object") };
    Tags(tags)
}

fn tag<'s>(situation: &'s mut Situation, name: &str, value: Value) -> &'s mut Member {
    let member = situation.view.members.iter_mut().find(|member| member.name == name).expect("a member");
    member.record.tags = tags(value);
    member
}

fn leader() -> Situation {
    Situation::primary().led_by("a")
}

fn replica() -> Situation {
    Situation::replica().led_by("b")
}

fn configured(mut situation: Situation, document: Value) -> Situation {
    situation.cfg = global(document);
    situation
}

/// Must hold: P14-1
#[test]
fn member_names_are_converted_to_valid_slot_names() {
    let mut situation = leader();
    situation.view.members[1].name = "pg-0.Node".into();
    situation.view.members[2].name = "zwei ü".into();
    assert_eq!(created(&situation.decide()), ["pg_0_node", "zweiu0032u0252"]);
}

/// Must hold: P14-2
#[test]
fn all_nodes_create_member_slots_and_replicas_advance_them() {
    assert_eq!(created(&leader().decide()), ["b", "c"]);
    assert_eq!(created(&replica().decide()), ["b", "c"]);
    let published = |position: u64| Some([("b".to_owned(), Lsn(position)), ("c".to_owned(), Lsn(position))].into());
    for (mut situation, position, advanced) in [
        (replica(), 700, vec![("b".to_owned(), Lsn(700)), ("c".to_owned(), Lsn(700))]),
        // A slot never advances beyond the standby's own WAL (case 103).
        (replica(), 2000, vec![("b".to_owned(), Lsn(1000)), ("c".to_owned(), Lsn(1000))]),
        (replica(), 500, Vec::new()),
        // On the leader, the streaming standbys advance their own slots.
        (leader(), 700, Vec::new()),
    ] {
        situation.obs.server.slots = Some(["b", "c"].map(slot).to_vec());
        situation.view.status.slots = published(position);
        assert_eq!(plan(&situation.decide()), SlotPlan { advance: advanced, ..SlotPlan::default() }, "{position}");
    }
}

#[test]
fn active_slot_is_not_advanced_by_agent() {
    let mut situation = replica();
    situation.obs.server.slots = Some(vec![SlotObservation { active: true, ..slot("b") }, slot("c")]);
    situation.view.status.slots = Some([("b".to_owned(), Lsn(700))].into());
    assert_eq!(plan(&situation.decide()), SlotPlan::default());
}

/// Must hold: P14-4
#[test]
fn zero_slot_ttl_keeps_slots_only_for_direct_downstreams() {
    let zero_ttl = || json!({"member_slots_ttl": 0});
    assert_eq!(created(&configured(leader(), zero_ttl()).decide()), ["b", "c"]);
    assert_eq!(created(&configured(replica(), zero_ttl()).decide()), Vec::<String>::new());
    let mut cascade = configured(replica(), zero_ttl());
    tag(&mut cascade, "c", json!({"replicatefrom": "a"}));
    assert_eq!(created(&cascade.decide()), ["c"]);
    let mut gone = configured(leader(), zero_ttl());
    gone.view.members.retain(|member| member.name != "c");
    gone.obs.server.slots = Some(["b", "c"].map(slot).to_vec());
    assert_eq!(dropped(&gone.decide()), ["c"]);
}

/// The member uses the slot on its upstream. The leader keeps a second one in reserve.
/// Must hold: P14-8
#[test]
fn cascading_member_slot_is_advanced_except_on_its_upstream() {
    let cascade = |mut situation: Situation| {
        tag(&mut situation, "c", json!({"replicatefrom": "b"})).record.xlog_location = Some(Lsn(800));
        situation.obs.server.slots = Some(["b", "c"].map(slot).to_vec());
        situation.view.status.slots = Some([("c".to_owned(), Lsn(600))].into());
        situation
    };
    // On the leader the slot advances to the position in the member key, because no consumer advances it.
    assert_eq!(plan(&cascade(leader()).decide()).advance, [("c".to_owned(), Lsn(800))]);
    // `c` streams from `a`, so the slot is in use or soon will be.
    let mut upstream = cascade(replica());
    tag(&mut upstream, "c", json!({"replicatefrom": "a"}));
    assert_eq!(plan(&upstream.decide()), SlotPlan::default());
    // A member that names an unknown upstream streams from the leader.
    let mut unknown_upstream = cascade(leader());
    tag(&mut unknown_upstream, "c", json!({"replicatefrom": "gone"}));
    assert_eq!(plan(&unknown_upstream.decide()), SlotPlan::default());
    // The leader `b` has no upstream, so its `replicatefrom` tag is ignored.
    let mut tagged_leader = cascade(replica());
    tag(&mut tagged_leader, "b", json!({"replicatefrom": "a"})).record.xlog_location = Some(Lsn(900));
    assert_eq!(plan(&tagged_leader.decide()).advance.first(), Some(&("b".to_owned(), Lsn(900))));
}

/// Must hold: P14-9
#[test]
fn nostream_member_has_no_slot_on_any_node() {
    for mut situation in [leader(), replica()] {
        tag(&mut situation, "c", json!({"nostream": true, "replicatefrom": "a"}));
        situation.obs.server.slots = Some(["b", "c"].map(slot).to_vec());
        assert_eq!(dropped(&situation.decide()), ["c"]);
    }
}

/// Must hold: P14-11
#[test]
fn nofailover_replica_keeps_slots_only_for_its_downstreams() {
    let mut situation = configured(replica().tagged("nofailover", json!(true)), json!({"slots": {"ps": null, "ls": ls()}}));
    situation.view.status.retain_slots = vec!["gone".to_owned()];
    situation.view.status.slots = Some([("ls".to_owned(), Lsn(600))].into());
    tag(&mut situation, "c", json!({"replicatefrom": "a"}));
    let decision = situation.decide();
    assert_eq!(created(&decision), ["c"]);
    assert_eq!((logical_work(&decision), decision.task), (LogicalWork::default(), None));
}

#[test]
fn nofailover_leader_creates_slots_for_its_standbys() {
    assert_eq!(created(&leader().tagged("nofailover", json!(true)).decide()), ["b", "c"]);
}

#[test]
fn colliding_slot_names_log_error_and_share_one_slot() {
    let mut situation = leader();
    situation.view.members[1].name = "b-1".into();
    situation.view.members[2].name = "b.1".into();
    let decision = situation.decide();
    assert_eq!(created(&decision), ["b_1"]);
    assert!(has_log_line(&decision, Severity::Error, "Following cluster members share a replication slot name: b-1, b.1 map to b_1"));
}

/// The former leader's member key expires with its lock, but its slot is retained. No slot with an `xmin` is dropped before the promotion.
/// Must hold: SAF21, case 102
#[test]
fn former_leader_slot_and_xmin_slots_are_kept_during_election() {
    let mut situation = Situation::replica();
    situation.view.members.retain(|member| member.name != "b");
    situation.view.status.retain_slots = ["a", "b", "c"].map(str::to_owned).to_vec();
    let with_xmin = SlotObservation { xmin: Some(TransactionId(7)), ..slot("c") };
    situation.obs.server.slots = Some(vec![slot("b"), with_xmin.clone()]);
    // The lock is free, then this node holds it but is still a standby.
    assert_eq!(plan(&situation.decide()), SlotPlan::default());
    let mut situation = situation.led_by("a");
    assert_eq!(plan(&situation.decide()), SlotPlan::default());
    // Another node was promoted. The unused slot would hold back vacuum indefinitely.
    let mut situation = situation.led_by("c");
    situation.state.lock.lease = None;
    let decision = situation.decide();
    let plan = plan(&decision);
    assert_eq!((plan.create, plan.drop.len()), (vec!["c".to_owned()], 1));
    assert_eq!(plan.drop[0].severity, Severity::Warning);
    assert_eq!(plan.drop[0].reason, "Dropping physical replication slot c because of its xmin value 7");
}

#[test]
fn slot_with_xmin_is_kept_if_it_may_be_used() {
    let mut situation = leader();
    situation.view.status.retain_slots = vec!["gone".to_owned()];
    let held = |name: &str| SlotObservation { xmin: Some(TransactionId(7)), ..slot(name) };
    situation.obs.server.slots = Some(vec![held("b"), slot("c"), held("gone")]);
    assert_eq!(plan(&situation.decide()), SlotPlan::default(), "b is expected to connect, and the upstream of `gone` is unknown");
}

/// Must hold: case 103
#[test]
fn lost_or_unreserved_physical_slots_are_recreated() {
    let lost = SlotObservation { lost: true, restart_lsn: None, ..slot("b") };
    let foreign = SlotObservation { restart_lsn: None, ..slot("c") };
    let situation = |paused: bool, ignored: Value| {
        let mut situation = configured(replica(), json!({"ignore_slots": ignored}));
        (situation.cfg.pause, situation.state.cluster.was_paused) = (paused, paused);
        situation.obs.server.slots = Some(vec![lost.clone(), foreign.clone()]);
        situation.decide()
    };
    let decision = situation(false, json!([]));
    let found = plan(&decision);
    assert_eq!((dropped(&decision), found.create.as_slice()), (vec!["b".to_owned(), "c".to_owned()], &["b".to_owned()][..]));
    assert_eq!(found.drop[0].reason, "Trying to drop replication slot 'b' with wal_status=lost");
    assert!(found.drop[1].reason.starts_with("Dropping physical replication slot c because it has no restart_lsn. "), "{found:?}");
    assert_eq!(dropped(&situation(true, json!([]))), ["c"], "a lost slot is kept in maintenance mode");
    assert_eq!(dropped(&situation(false, json!([{"name": "b"}]))), ["c"], "a lost slot is kept if `ignore_slots` matches it");
}

/// Must hold: P14-5, SAF21
#[test]
fn unknown_slot_is_dropped_unless_paused_or_ignored() {
    let mut decoding = logical("foreign");
    decoding.plugin = Some("test_decoding".to_owned());
    for (found, ignored, stays) in [
        (slot("foreign"), json!([]), false),
        (slot("foreign"), json!([{}]), true),
        (slot("foreign"), json!([{"name": "foreign"}]), true),
        (slot("foreign"), json!([{"name": "other"}, {"type": "physical"}]), true),
        (slot("foreign"), json!([{"name": "foreign", "type": "logical"}]), false),
        (slot("foreign"), json!([{"name": null, "database": ""}]), true),
        (slot("foreign"), json!([{"name": 5}, {"name": ""}]), false),
        // A malformed entry could refer to any slot, so none is dropped.
        (slot("foreign"), json!(["foreign"]), true),
        (decoding.clone(), json!([{"type": "logical", "database": "postgres", "plugin": "test_decoding"}]), true),
        (decoding.clone(), json!([{"plugin": "pgoutput"}, {"database": "app"}]), false),
        (decoding, json!([{"database": "postgres"}]), true),
    ] {
        let mut situation = configured(replica(), json!({"ignore_slots": ignored}));
        situation.obs.server.slots = Some(vec![slot("b"), slot("c"), found]);
        let decision = situation.decide();
        let expected: &[&str] = if stays { &[] } else { &["foreign"] };
        assert_eq!(dropped(&decision), expected, "{ignored}");
        let mut paused = situation.paused();
        assert_eq!(dropped(&paused.decide()), Vec::<String>::new(), "no slot is dropped in maintenance mode");
    }
}

#[test]
fn slots_are_unchanged_while_config_key_is_missing() {
    for mut situation in [leader(), replica()] {
        situation.view.config = None;
        situation.obs.server.slots = Some(["b", "foreign"].map(slot).to_vec());
        let decision = situation.decide();
        assert_eq!(plan(&decision), SlotPlan::default());
        assert_eq!(logical_work(&decision), LogicalWork::default());
    }
}

#[test]
fn managed_slots_are_dropped_when_use_slots_is_off() {
    for mut situation in [leader(), replica()] {
        situation.obs.use_slots = false;
        situation.cfg = global(json!({"slots": {"ps": null}, "ignore_slots": [{"name": "foreign"}]}));
        situation.obs.server.slots = Some(["b", "c", "ps", "foreign"].map(slot).to_vec());
        assert_eq!(dropped(&situation.decide()), ["b", "c", "ps"]);
    }
}

fn ls() -> Value {
    json!({"type": "logical", "database": "postgres", "plugin": "pgoutput"})
}

/// The attributes of a permanent slot, and the result on a primary: physical, logical, no slot, or an error.
#[test]
fn permanent_slot_type_follows_its_attributes() {
    for (attributes, physical, logical, error) in [
        (json!(null), true, false, None),
        (json!({}), true, false, None),
        (json!(0), true, false, None),
        (json!({"type": "physical"}), true, false, None),
        (json!({"type": "physical", "database": "postgres", "plugin": "pgoutput"}), true, false, None),
        (json!({"database": "postgres"}), true, false, None),
        (json!({"lsn": 5}), true, false, None),
        (json!({"cluster_type": "primary"}), true, false, None),
        (json!({"cluster_type": "standby"}), false, false, None),
        (ls(), false, true, None),
        (json!({"database": "postgres", "plugin": "pgoutput"}), false, true, None),
        (json!({"type": "logical"}), false, false, Some("Bad value for slot 's' in permanent_slots: {'type': 'logical'}")),
        (json!({"type": "odd"}), false, false, Some("Bad value for slot 's' in permanent_slots: {'type': 'odd'}")),
        (json!("text"), false, false, Some("Bad value for slot 's' in permanent_slots: text")),
    ] {
        let mut situation = configured(leader(), json!({"slots": {"s": attributes}}));
        situation.obs.server.slots = Some(["b", "c"].map(slot).to_vec());
        let decision = situation.decide();
        assert_eq!(created(&decision) == ["s"], physical, "{attributes}");
        assert_eq!(logical_work(&decision).create.iter().any(|slot| slot.name == "s"), logical, "{attributes}");
        let errors_logged = decision.commands.iter().filter(|command| matches!(command, Command::Log(Severity::Error, _))).count();
        assert_eq!(errors_logged, usize::from(error.is_some()), "{attributes}");
        assert!(error.is_none_or(|error| has_log_line(&decision, Severity::Error, error)), "{attributes}");
    }
}

#[test]
fn invalid_permanent_slot_name_is_logged_and_skipped() {
    let long = "x".repeat(64);
    for name in ["Upper", "with-dash", "", long.as_str()] {
        let mut situation = configured(leader(), json!({"slots": {name: null}}));
        let decision = situation.decide();
        assert_eq!(created(&decision), ["b", "c"]);
        assert!(has_log_line(&decision, Severity::Error, &format!("Invalid permanent replication slot name '{name}'")));
        assert!(has_log_line(
            &decision,
            Severity::Error,
            "Slot name may only contain lower case letters, numbers, and the underscore chars"
        ));
    }
}

#[test]
fn standby_cluster_skips_logical_and_primary_only_slots() {
    let document = json!({"slots": {
        "always": null, "here": {"cluster_type": "standby"}, "there": {"cluster_type": "primary"}, "ls": ls(),
    }});
    let mut situation = configured(replica(), document);
    situation.cfg.standby_cluster = Some(StandbyCluster { host: Some("remote".to_owned()), ..StandbyCluster::default() });
    situation.view.status.slots = Some([("ls".to_owned(), Lsn(600))].into());
    let decision = situation.decide();
    assert_eq!(created(&decision), ["always", "b", "c", "here"]);
    assert_eq!(decision.task, None);
}

/// Must hold: P14-10
#[test]
fn permanent_slot_named_after_member_outlives_that_member() {
    let mut situation = configured(leader(), json!({"member_slots_ttl": 0, "slots": {"c": null, "a": null}}));
    situation.obs.server.slots = Some(["b", "c"].map(slot).to_vec());
    assert_eq!(plan(&situation.decide()), SlotPlan::default(), "a node creates no slot with its own name");
    situation.view.members.retain(|member| member.name != "c");
    assert_eq!(plan(&situation.decide()), SlotPlan::default());
}

/// The leader advances the slot only if it belongs to a cascading member.
#[test]
fn permanent_physical_slot_is_advanced_on_replicas() {
    let ready = |mut situation: Situation| {
        situation = configured(situation, json!({"slots": {"ps": null}}));
        situation.obs.server.slots = Some(["b", "c", "ps"].map(slot).to_vec());
        situation.view.status.slots = Some([("ps".to_owned(), Lsn(800))].into());
        situation
    };
    assert_eq!(plan(&ready(replica()).decide()).advance, [("ps".to_owned(), Lsn(800))]);
    assert_eq!(plan(&ready(leader()).decide()).advance, []);
    // The slot's member streams from another node and publishes its own position.
    let mut cascade = ready(leader().tagged("nofailover", json!(false)));
    cascade.view.members[2].name = "ps".into();
    cascade.obs.server.slots = Some(["b", "ps"].map(slot).to_vec());
    tag(&mut cascade, "ps", json!({"replicatefrom": "b"})).record.xlog_location = Some(Lsn(900));
    assert_eq!(plan(&cascade.decide()).advance, [("ps".to_owned(), Lsn(900))]);
}

#[test]
fn slot_of_wrong_type_is_replaced_even_if_paused_or_ignored() {
    for (found, attributes, to_create, line) in [
        (
            logical("ls"),
            json!(null),
            vec!["s".to_owned()],
            "Trying to drop replication slot 's' because value is changing from {'type': 'logical', 'database': 'postgres', \
             'plugin': 'pgoutput'} to {'type': 'physical'}",
        ),
        (
            slot("ls"),
            ls(),
            Vec::new(),
            "Trying to drop replication slot 's' because value is changing from {'type': 'physical'} to {'type': 'logical', \
             'database': 'postgres', 'plugin': 'pgoutput'}",
        ),
    ] {
        let document = json!({"slots": {"s": attributes}, "ignore_slots": [{}]});
        let mut situation = configured(leader(), document).paused();
        situation.obs.server.slots = Some(vec![slot("b"), slot("c"), SlotObservation { name: "s".to_owned(), ..found }]);
        let plan = plan(&situation.decide());
        assert_eq!((plan.drop.len(), plan.create), (1, to_create));
        assert_eq!(plan.drop[0].reason, line);
    }
}

/// This node is a cascading standby, and the only member left.
/// Must hold: case 28
#[test]
fn slots_are_planned_without_leader_in_view() {
    let mut situation = Situation::replica().tagged("replicatefrom", json!("b"));
    situation.view.members.retain(|member| member.name == "a");
    situation.view.status.retain_slots = ["b", "c"].map(str::to_owned).to_vec();
    situation.obs.server.slots = Some(vec![slot("b")]);
    assert_eq!(created(&situation.decide()), ["c"]);
}

#[test]
fn slots_are_created_during_promotion_but_not_other_tasks() {
    use crate::types::observation::TaskKind;
    let promoting = TaskKind::Promote { pre_promote_pending: false };
    assert_eq!(created(&Situation::replica().led_by("a").busy(promoting).decide()), ["b", "c"]);
    assert_eq!(created(&replica().busy(TaskKind::Other).decide()), Vec::<String>::new());
}

#[test]
fn slots_are_unchanged_when_they_cannot_be_read() {
    let mut situation = leader();
    situation.obs.server.slots = None;
    situation.obs.server.monitor = Monitor::Failed;
    let decision = situation.decide();
    assert_eq!(plan(&decision), SlotPlan::default());
}
