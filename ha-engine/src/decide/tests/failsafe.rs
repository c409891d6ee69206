//! Failsafe mode: which primary continues without the store, and which nodes stay out of elections.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::{Lsn, MemberName, Role, SyncRecord};
use dcs_core::{Acquisition, LeaderLease};
use proptest::prelude::*;
use serde_json::{Map, Value, json};

use super::{Situation, deeds, global, properties, says, standby_answer};
use crate::decide::state::action::{Ask, Command, DemoteKind, Task};
use crate::decide::state::failsafe::{Appeal, EarlierPromise, Extension};
use crate::types::exclusion::{Exclusion, FailsafeCall, Promise, Term};
use crate::types::observation::{PeerAnswer, PeerStatus, PeerTarget, SlotObservation, TaskKind};
use crate::types::severity::Severity;

const GOES_ON: &str = "continue to run as a leader because failsafe mode is enabled and all members are accessible";
const STOPS: &str = "demoted self because DCS is not accessible and I was a leader";

fn url(name: &str) -> String {
    format!("http://{name}.example:8008/patroni")
}

fn map(names: &[&str]) -> Value {
    names.iter().map(|name| ((*name).to_owned(), Value::String(url(name)))).collect()
}

fn failsafe(mut situation: Situation) -> Situation {
    situation.cfg.failsafe_mode = true;
    situation
}

/// The primary `a` without its store, with `map` as last loaded.
fn lost(map: Option<Value>) -> Situation {
    let mut situation = failsafe(Situation::primary().led_by("a"));
    situation.store_lost = true;
    situation.state.failsafe.map = map;
    situation
}

fn extension(situation: &Situation) -> Extension {
    Extension {
        lease: LeaderLease::granted(situation.now, Duration::from_secs(30)),
        positions: BTreeMap::from([(MemberName::from("b"), Lsn(900))]),
    }
}

/// What `a` has promised.
fn promised_to(situation: &Situation, name: &str, slots: &[(&str, u64)]) -> Option<Promise> {
    let mut exclusion = Exclusion::default();
    let call = FailsafeCall {
        name: MemberName::from(name),
        conn_url: format!("postgres://{name}.elsewhere:5432/postgres"),
        api_url: url(name),
        slots: (!slots.is_empty()).then(|| slots.iter().map(|(name, lsn)| ((*name).to_owned(), Lsn(*lsn))).collect()),
    };
    exclusion.answer(call, situation.cfg.ttl, situation.now).expect("it claims nothing");
    exclusion.promise(situation.cfg.ttl, situation.now).cloned()
}

#[test]
fn a_primary_goes_on_when_everybody_gives_their_word() {
    let mut situation = lost(Some(map(&["a", "b", "c"])));
    let extension = extension(&situation);
    situation.word = Some(extension.clone());
    let decision = situation.decide();
    assert_eq!(decision.message, GOES_ON);
    assert!(!deeds(&decision).iter().any(|command| matches!(command, Command::Demote(_))));
    assert_eq!(decision.state.lock.lease, Some(extension.lease));
    assert_eq!(decision.state.failsafe.extension, Some(extension));
    let targets = ["b", "c"].map(|name| PeerTarget { name: name.into(), api_url: url(name) }).to_vec();
    let slots = Some(BTreeMap::from([("a".to_owned(), Lsn(1000))]));
    assert_eq!(situation.asked, [Ask::Word(Appeal { targets, slots })]);
}

#[test]
fn a_primary_stops_when_somebody_does_not() {
    let mut situation = lost(Some(map(&["a", "b", "c"])));
    situation.state.failsafe.extension = Some(extension(&situation));
    let decision = situation.decide();
    assert_eq!(decision.message, STOPS);
    assert!(deeds(&decision).contains(&&Command::Demote(DemoteKind::Offline)));
    assert_eq!(decision.state.failsafe.extension, None, "failsafe mode has ended");
}

#[test]
fn without_the_mode_or_a_usable_map_nobody_is_asked() {
    for map in [None, Some(json!("text")), Some(json!([])), Some(map(&["b", "c"])), Some(json!({"a": url("a"), "b": 5}))] {
        let mut situation = lost(map.clone());
        situation.word = Some(extension(&situation));
        assert_eq!((situation.line().as_str(), situation.asked.len()), (STOPS, 0), "{map:?}");
    }
    let mut situation = lost(Some(map(&["a", "b"])));
    situation.word = Some(extension(&situation));
    situation.cfg.failsafe_mode = false;
    assert_eq!((situation.line().as_str(), situation.asked.len()), (STOPS, 0));
}

#[test]
fn who_is_alone_in_the_map_asks_nobody() {
    let mut situation = lost(Some(map(&["a"])));
    situation.word = Some(extension(&situation));
    assert_eq!(situation.line(), GOES_ON);
    assert!(matches!(situation.asked.as_slice(), [Ask::Word(Appeal { targets, .. })] if targets.is_empty()));
}
#[test]
fn hard_case_3_a_renewal_that_fails_asks_the_others() {
    let mut situation = failsafe(Situation::primary().led_by("a"));
    situation.state.failsafe.map = Some(map(&["a", "b", "c"]));
    situation.word = Some(extension(&situation));
    situation.renewal = Err(crate::types::observation::StoreFailed);
    assert_eq!(situation.line(), GOES_ON);
}

#[test]
fn hard_case_2_a_renewal_that_is_refused_stops_the_primary_at_once_and_asks_nobody() {
    let mut situation = failsafe(Situation::primary().led_by("a"));
    situation.state.failsafe.map = Some(map(&["a", "b", "c"]));
    situation.word = Some(extension(&situation));
    situation.renewal = Ok(dcs_core::Renewal::Lost);
    let decision = situation.decide();
    assert_eq!(deeds(&decision).first(), Some(&&Command::Demote(DemoteKind::ImmediateNoLock)));
    assert!(!situation.asked.iter().any(|ask| matches!(ask, Ask::Word(_))));
}

/// A promotion in progress counts as a primary in failsafe mode too.
/// Must hold: X10
#[test]
fn x10_a_promotion_under_way_is_kept_by_the_word_of_all() {
    let mut situation = failsafe(Situation::replica().led_by("a")).busy(TaskKind::Promote { pre_promote_pending: false });
    situation.obs.server.role = Role::Promoted;
    situation.store_lost = true;
    situation.state.failsafe.map = Some(map(&["a", "b", "c"]));
    situation.word = Some(extension(&situation));
    let decision = situation.decide();
    assert_eq!((decision.message.as_str(), deeds(&decision).len()), (GOES_ON, 0));
}

#[test]
fn who_may_have_been_added_to_the_map_is_asked_too() {
    let mut situation = lost(Some(map(&["a", "b"])));
    let unwritten = map(&["a", "b", "c"]).as_object().cloned().expect("an object");
    situation.state.failsafe = situation.state.failsafe.after_write(unwritten.clone(), false);
    situation.decide();
    let asked = |situation: &Situation| match situation.asked.last() {
        Some(Ask::Word(appeal)) => appeal.targets.iter().map(|target| target.name.to_string()).collect::<Vec<_>>(),
        _ => Vec::new(),
    };
    assert_eq!(asked(&situation), ["b", "c"]);
    let written = map(&["a", "c"]).as_object().cloned().expect("an object");
    situation.state.failsafe = situation.state.failsafe.after_write(written, true);
    situation.decide();
    assert_eq!(asked(&situation), ["c"]);
}

#[test]
fn a_leader_writes_everybody_with_a_url_into_the_map() {
    let mut situation = failsafe(Situation::primary().led_by("a"));
    situation.view.members[2].record.api_url = None;
    let written = |situation: &mut Situation| {
        let decision = situation.decide();
        let maps: Vec<_> = decision.commands.iter().filter(|command| matches!(command, Command::WriteFailsafe(_))).cloned().collect();
        maps
    };
    let expected = map(&["a", "b"]).as_object().cloned().expect("an object");
    assert_eq!(written(&mut situation), [Command::WriteFailsafe(expected.clone())]);
    // The leader itself belongs to it, published or not.
    situation.view.members.remove(0);
    assert_eq!(written(&mut situation), [Command::WriteFailsafe(expected)]);
    situation.renewal = Ok(dcs_core::Renewal::Lost);
    assert_eq!(written(&mut situation), [], "only after a renewal");
    let mut busy = failsafe(Situation::primary().led_by("a")).busy(TaskKind::Restart);
    assert_eq!(written(&mut busy).len(), 1, "also while a task runs");
    assert_eq!(written(&mut Situation::primary().led_by("a")), [], "only with the mode");
}

#[test]
fn a_lease_from_the_store_ends_failsafe_mode() {
    let mut situation = failsafe(Situation::primary().led_by("a"));
    situation.state.failsafe.extension = Some(extension(&situation));
    assert_eq!(situation.decide().state.failsafe.extension, None);
}
#[test]
fn hard_case_95_a_promotion_ends_what_was_remembered_of_failsafe_mode() {
    let mut situation = failsafe(Situation::replica().led_by("a"));
    situation.state.failsafe.extension = Some(extension(&situation));
    let decision = situation.decide();
    assert!(matches!(decision.task, Some(Task::Promote { .. })));
    assert_eq!(decision.state.failsafe.extension, None);
}

/// Must hold: SAF4
#[test]
fn who_is_not_in_the_map_never_races() {
    let race = |map: Option<Value>| {
        let mut situation = failsafe(Situation::replica()).peer("b", standby_answer(900)).peer("c", standby_answer(900));
        situation.view.failsafe = map;
        situation.decide();
        situation.asked.contains(&Ask::AcquireLock)
    };
    assert!(!race(Some(map(&["b", "c"]))));
    for allowed in [None, Some(json!({})), Some(json!("text")), Some(map(&["a", "b"]))] {
        assert!(race(allowed.clone()), "{allowed:?}");
    }
    let mut off = Situation::replica();
    off.view.failsafe = Some(map(&["b"]));
    off.decide();
    assert!(off.asked.contains(&Ask::AcquireLock), "the map of a mode that is off");
}

/// Must hold: LIV6
#[test]
fn no_node_defers_to_the_priority_of_a_node_outside_the_failsafe_key() {
    for (listed, wins) in [(["a", "b"], false), (["a", "c"], true)] {
        let PeerAnswer::Status(mut status) = standby_answer(1000) else { unreachable!("a status") };
        status.tags.0.insert("failover_priority".to_owned(), 3.into());
        let mut situation = failsafe(Situation::replica()).peer("b", PeerAnswer::Status(status)).peer("c", standby_answer(900));
        situation.view.failsafe = Some(map(&listed));
        situation.decide();
        assert_eq!(situation.asked.contains(&Ask::AcquireLock), wins, "{listed:?}");
    }
}

#[test]
fn whoever_is_in_the_map_is_asked_in_the_race_even_without_a_member_key() {
    let mut situation = failsafe(Situation::replica()).peer("c", standby_answer(2000));
    situation.view.failsafe = Some(map(&["a", "b", "c"]));
    situation.view.members.truncate(1);
    let decision = situation.decide();
    assert!(!situation.asked.contains(&Ask::AcquireLock));
    assert!(says(&decision, Severity::Info, "Wal position of c is ahead of my wal position"));
}

#[test]
fn an_agent_that_was_just_restarted_races_only_if_nobody_can_count_on_a_promise_of_it() {
    let race = |change: fn(&mut Situation)| {
        let mut situation = failsafe(Situation::replica()).peer("b", standby_answer(900));
        situation.view.failsafe = Some(map(&["a", "b", "c"]));
        situation.obs.started_at = situation.now;
        change(&mut situation);
        situation.decide();
        situation.asked.contains(&Ask::AcquireLock)
    };
    assert!(!race(|_| ()), "c may be a primary that nobody reaches");
    assert!(race(|situation| {
        situation.peers.insert("c".to_owned(), standby_answer(900));
    }));
    assert!(race(|situation| situation.now = situation.now + situation.cfg.ttl));
    assert!(race(|situation| situation.view.failsafe = Some(map(&["a", "b"]))), "c would not go on without the store");
    assert!(race(|situation| situation.cfg.failsafe_mode = false));
}

/// `ttl` is 30 s, and `c` is silent.
#[test]
fn new_agent_waits_only_for_the_rest_of_a_recorded_promise() {
    for (age_and_ttl, races) in
        [(None, true), (Some((30, 30)), true), (Some((29, 30)), false), (Some((29, 10)), false), (Some((40, 60)), false)]
    {
        let mut situation = failsafe(Situation::replica()).peer("b", standby_answer(900));
        situation.view.failsafe = Some(map(&["a", "b", "c"]));
        situation.obs.started_at = situation.now;
        let term =
            age_and_ttl.map(|(age, ttl)| Term::new(situation.now.saturating_sub(Duration::from_secs(age)), Duration::from_secs(ttl)));
        situation.state.cluster.earlier_promise = EarlierPromise::Recorded(term);
        situation.decide();
        assert_eq!(situation.asked.contains(&Ask::AcquireLock), races, "{age_and_ttl:?}");
    }
}

/// On Kubernetes the member key disappears with the pod, soon after it shows the stop.
#[test]
fn restarted_agent_remembers_a_stop_that_it_saw_only_after_the_election() {
    for (state, has_stopped) in [("stopped", true), ("running", false)] {
        let mut situation = failsafe(Situation::replica()).peer("b", standby_answer(900));
        situation.view.failsafe = Some(map(&["a", "b", "c"]));
        situation.obs.started_at = situation.now;
        let mut reloaded = situation.view.clone();
        let record = &mut reloaded.members[2].record;
        (record.state, record.role) = (Some(state.to_owned()), Some("demoted".to_owned()));
        situation.reloaded = Some(reloaded);

        let decision = situation.decide();
        assert!(!situation.asked.contains(&Ask::AcquireLock));
        assert_eq!(decision.wake_at == Some(situation.now), has_stopped, "{state}");

        (situation.state, situation.reloaded) = (decision.state, None);
        situation.view.members.truncate(2);
        situation.decide();
        assert_eq!(situation.asked.contains(&Ask::AcquireLock), has_stopped, "{state}");
    }
}

/// At a low `ttl` the election waits only briefly for the last leader, so one that is slow but running looks unreachable.
#[test]
fn slow_leader_in_failsafe_mode_is_not_replaced_at_a_low_ttl() {
    let takes_the_lock = |change: fn(&mut Situation)| {
        let mut situation = Situation::replica().peer("b", standby_answer(900));
        let timings = json!({"ttl": 10, "loop_wait": 2, "retry_timeout": 4, "synchronous_mode": true, "quorate": {"low_ttl": true}});
        situation.cfg = global(timings);
        situation.cfg.failsafe_mode = true;
        situation.state.cluster.last_locked_view = Some(Arc::new(Situation::replica().led_by("c").view));
        situation.view.sync.record = SyncRecord { leader: Some("c".into()), standbys: vec!["a".into()], quorum: 0 };
        situation.view.failsafe = Some(map(&["a", "b", "c"]));
        situation.view.members.retain(|member| member.name.as_str() != "c");
        change(&mut situation);
        situation.decide();
        situation.asked.contains(&Ask::AcquireLock)
    };
    assert!(takes_the_lock(|_| ()), "without a promise from this node, c has stopped");
    assert!(!takes_the_lock(|situation| situation.obs.promise = promised_to(situation, "c", &[])));
    assert!(!takes_the_lock(|situation| situation.obs.started_at = situation.now), "the previous agent may have made a promise");
}

/// Must hold: X20
#[test]
fn a_named_candidate_whose_agent_was_just_restarted_does_not_lead_beside_whom_it_may_have_promised_to() {
    let takes_the_lock = |leader: Option<&str>, answer: Option<PeerAnswer>| {
        let mut situation = failsafe(Situation::replica()).requested(leader, Some("a")).peer("b", standby_answer(900));
        situation.view.failsafe = Some(map(&["a", "b", "c"]));
        situation.obs.started_at = situation.now;
        situation.peers.extend(answer.map(|answer| ("c".to_owned(), answer)));
        situation.decide();
        situation.asked.contains(&Ask::AcquireLock)
    };
    let PeerAnswer::Status(status) = standby_answer(0) else { unreachable!("a status") };
    let primary = PeerAnswer::Status(PeerStatus { in_recovery: false, ..status });
    assert!(!takes_the_lock(None, None), "c may be a primary that nobody reaches");
    assert!(takes_the_lock(None, Some(standby_answer(900))));
    assert!(takes_the_lock(Some("c"), None), "c had the lock and has stepped down");
    assert!(!takes_the_lock(Some("c"), Some(primary)), "c has not heard of it");
}

/// Must hold: X20
#[test]
fn in_a_switchover_without_a_candidate_the_former_leader_is_asked_by_whoever_may_have_promised_it_something() {
    let races = |just_started: bool, (role, state): (&str, &str), answer: Option<PeerAnswer>| {
        let mut situation = failsafe(Situation::replica()).requested(Some("c"), None).peer("b", standby_answer(900));
        situation.view.failsafe = Some(map(&["a", "b", "c"]));
        if just_started {
            situation.obs.started_at = situation.now;
        }
        for member in situation.view.members.iter_mut().filter(|member| member.name == "c") {
            (member.record.role, member.record.state) = (Some(role.to_owned()), Some(state.to_owned()));
        }
        situation.peers.extend(answer.map(|answer| ("c".to_owned(), answer)));
        situation.decide();
        situation.asked.contains(&Ask::AcquireLock)
    };
    let PeerAnswer::Status(status) = standby_answer(0) else { unreachable!("a status") };
    let primary = PeerAnswer::Status(PeerStatus { in_recovery: false, ..status });
    let (leads, follows, stopped) = (("primary", "running"), ("replica", "running"), ("primary", "stopped"));
    assert!(!races(true, leads, Some(primary.clone())), "c was cut off from the store before it heard of the switchover");
    assert!(races(true, follows, Some(standby_answer(1000))), "c has stepped down, and is not ahead");
    assert!(races(true, follows, None), "c has stepped down, and is gone");
    assert!(!races(false, leads, Some(primary.clone())), "c is listed as a primary and answers as one");
    assert!(races(false, follows, Some(standby_answer(1000))), "c has stepped down");
    assert!(!races(true, stopped, Some(primary.clone())), "a restarted agent asks c although it is listed as stopped");
    assert!(races(false, stopped, Some(primary)), "this agent knows that it has promised nothing");
}

#[test]
fn hard_case_94_a_view_without_a_leader_is_completed_with_the_one_that_was_promised() {
    let mut situation = failsafe(Situation::replica());
    situation.obs.promise = promised_to(&situation, "b", &[]);
    let decision = situation.decide();
    assert_eq!(decision.message, "no action. I am (a), a secondary, and following a leader (b)");
    let followed = situation.asked.iter().find_map(|ask| match ask {
        Ask::RecoveryDiff(plan) => plan.upstream.clone(),
        _ => None,
    });
    assert_eq!(followed.map(|upstream| upstream.host).as_deref(), Some("b.elsewhere"), "at the address that it told");
    assert!(!situation.asked.contains(&Ask::AcquireLock));

    // Whether the mode is still on does not matter: the leader may not know of that.
    situation.cfg.failsafe_mode = false;
    assert_eq!(situation.line(), "no action. I am (a), a secondary, and following a leader (b)");
}

#[test]
fn a_leader_without_a_member_key_is_followed_by_what_it_told() {
    let mut situation = failsafe(Situation::replica());
    situation.view.members.retain(|member| member.name != "b");
    situation.obs.promise = promised_to(&situation, "b", &[]);
    assert_eq!(situation.line(), "no action. I am (a), a secondary, and following a leader (b)");
}

/// The promise was made during the election.
/// Must hold: X20
#[test]
fn x20_an_acquisition_that_was_not_sent_is_no_acquisition() {
    let mut situation = failsafe(Situation::replica());
    situation.promised = promised_to(&situation, "b", &[]);
    let decision = situation.decide();
    assert_eq!(decision.message, "following new leader after trying and failing to obtain lock");
    assert_eq!((decision.task, decision.state.lock.lease), (None, None));
    let followed = situation.asked.iter().find_map(|ask| match ask {
        Ask::RecoveryDiff(plan) => plan.upstream.clone(),
        _ => None,
    });
    assert_eq!(followed.map(|upstream| upstream.name).as_deref(), Some("b"));
}

/// An abandoned lock request reached the store after all.
/// Must hold: X20
#[test]
fn x20_a_lock_that_comes_after_the_promise_is_given_back() {
    let mut situation = failsafe(Situation::replica().led_by("a"));
    situation.state.lock.lease = None;
    situation.obs.promise = promised_to(&situation, "b", &[]);
    let decision = situation.decide();
    assert!(deeds(&decision).contains(&&Command::ReleaseLock(None)));
    assert_eq!((decision.task, decision.state.lock.lease), (None, None));
    assert_eq!(decision.message, "no action. I am (a), a secondary, and following a leader (b)");
    assert!(!situation.asked.contains(&Ask::RenewLock));
}

fn slot(name: &str, restart_lsn: u64) -> SlotObservation {
    SlotObservation { restart_lsn: Some(Lsn(restart_lsn)), ..super::desired_slots::slot(name) }
}

fn advanced(situation: &mut Situation) -> Vec<(String, Lsn)> {
    let decision = situation.decide();
    decision
        .commands
        .into_iter()
        .find_map(|command| match command {
            Command::MaintainSlots(plan) => Some(plan.advance),
            _ => None,
        })
        .unwrap_or_default()
}

#[test]
fn hard_case_93_slots_advance_by_what_the_leader_and_the_members_told() {
    // A replica, which hears from its leader.
    let mut replica = failsafe(Situation::replica().led_by("b"));
    replica.state.cluster.last_locked_view = Some(Arc::new(replica.view.clone()));
    replica.obs.server.slots = Some(vec![slot("b", 100), slot("c", 100)]);
    replica.store_lost = true;
    replica.obs.promise = promised_to(&replica, "b", &[("b", 700), ("c", 600)]);
    assert_eq!(advanced(&mut replica), [("b".to_owned(), Lsn(700)), ("c".to_owned(), Lsn(600))]);
    replica.cfg.failsafe_mode = false;
    assert_eq!(advanced(&mut replica), [], "without the mode nothing happens");

    // The leader, which hears from a member that streams from another one.
    let mut leader = lost(Some(map(&["a", "b", "c"])));
    let mut view = leader.view.clone();
    view.members[2].record.tags.0.insert("replicatefrom".to_owned(), "b".into());
    leader.state.cluster.last_locked_view = Some(Arc::new(view));
    leader.obs.server.slots = Some(vec![slot("b", 100), slot("c", 100)]);
    let positions = BTreeMap::from([(MemberName::from("b"), Lsn(900)), (MemberName::from("c"), Lsn(800))]);
    leader.word = Some(Extension { positions, ..extension(&leader) });
    assert_eq!(advanced(&mut leader), [("c".to_owned(), Lsn(800))], "b streams from here");
}

#[test]
fn hard_case_93_no_logical_slot_is_copied_while_a_promise_is_in_force() {
    let ls = json!({"type": "logical", "database": "postgres", "plugin": "pgoutput"});
    for (store_lost, promised) in [(false, false), (false, true), (true, true)] {
        let mut replica = failsafe(Situation::replica().led_by("b"));
        replica.cfg.slots = Map::from_iter([("ls".to_owned(), ls.clone())]);
        replica.view.status.slots = Some([("ls".to_owned(), Lsn(600))].into());
        replica.state.cluster.last_locked_view = Some(Arc::new(replica.view.clone()));
        replica.obs.server.slots = Some(vec![slot("b", 100), slot("c", 100)]);
        replica.store_lost = store_lost;
        replica.obs.promise = promised_to(&replica, "b", &[("ls", 600)]).filter(|_| promised);
        if promised {
            replica.view.leader = None;
        }
        assert_eq!(replica.decide().task.is_some(), !promised, "{store_lost}");
    }
}

#[test]
fn the_position_that_is_told_is_kept_up_to_date_without_the_store() {
    let mut situation = failsafe(Situation::replica());
    situation.store_lost = true;
    situation.state.server.last_wal_lsn = Some(Lsn(1));
    assert_eq!(situation.decide().state.server.last_wal_lsn, Some(Lsn(1000)));
}

#[test]
fn a_refused_lock_is_still_refused() {
    let mut situation = failsafe(Situation::replica());
    situation.acquisition = Ok(Acquisition::Lost(Some(MemberName::from("b"))));
    assert_eq!(situation.line(), "following new leader after trying and failing to obtain lock");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16 * ProptestConfig::default().cases))]

    /// Must hold: X20
    #[test]
    fn x20_whoever_has_given_its_word_takes_no_lock_and_promotes_nobody(dice in properties::dice(), seen in any::<bool>()) {
        let mut situation = failsafe(properties::situation(&dice));
        situation.promised = promised_to(&situation, "b", &[]);
        situation.obs.promise = situation.promised.clone().filter(|_| seen);
        // A request for the lock and a promise exclude each other; so do a promise and a lock that was seen.
        prop_assume!(seen || situation.view.leader_name().is_none_or(|leader| leader != "a"));
        let decision = situation.decide();
        prop_assert!(!matches!(decision.task, Some(Task::Promote { .. })), "{}", decision.message);
        if !situation.store_lost && situation.renewal.is_ok() {
            prop_assert_eq!(decision.state.lock.lease, None);
        }
        if seen {
            prop_assert!(!situation.asked.contains(&Ask::RenewLock) && !situation.asked.contains(&Ask::AcquireLock));
        }
    }
}

/// The leader runs in failsafe mode and never saw the request. It has not asked this node for a promise.
/// Must hold: SAF1, X20
#[test]
fn a_request_does_not_let_a_node_outside_the_failsafe_key_promote_beside_the_leader() {
    let PeerAnswer::Status(status) = standby_answer(1000) else { unreachable!("a status") };
    let primary = PeerAnswer::Status(PeerStatus { in_recovery: false, ..status });
    for (leader, candidate, answer) in
        [(Some("c"), None, PeerAnswer::Unreachable), (Some("c"), Some("a"), PeerAnswer::Unreachable), (None, Some("a"), primary)]
    {
        let mut situation = failsafe(Situation::replica()).requested(leader, candidate).peer("c", answer);
        situation.view.failsafe = Some(map(&["b", "c"]));
        situation.decide();
        assert!(!situation.asked.contains(&Ask::AcquireLock), "{leader:?} to {candidate:?}");
    }
}

#[test]
fn the_key_still_excludes_a_node_while_the_leader_may_have_missed_that_the_mode_is_off() {
    // `lock_seen`: how many `ttl` after the change this node last saw the leader hold the lock.
    let races = |lock_seen: u32, answer: PeerAnswer| {
        let mut follower = failsafe(Situation::replica().led_by("b"));
        let ttl = follower.cfg.ttl;
        for (mode, ttls) in [(true, 0), (false, 0), (false, lock_seen)] {
            (follower.cfg.failsafe_mode, follower.now) = (mode, follower.now + ttl * ttls);
            // The leader misses this change too.
            follower.cfg.ttl = if mode { ttl } else { ttl / 2 };
            follower.state = follower.decide().state;
        }
        let mut situation = Situation::replica().peer("b", answer);
        (situation.state.cluster.failsafe_usage, situation.view.failsafe) = (follower.state.cluster.failsafe_usage, Some(map(&["b"])));
        situation.decide();
        situation.asked.contains(&Ask::AcquireLock)
    };
    assert!(!races(1, PeerAnswer::Unreachable), "b may lead without the store");
    assert!(races(1, standby_answer(900)), "b is no primary");
    assert!(races(2, PeerAnswer::Unreachable), "b has read the change");
}

#[test]
fn a_standby_with_the_lock_writes_the_key_only_if_the_sync_key_names_it() {
    for (standby, writes) in [("a", true), ("c", false)] {
        let mut situation = Situation::replica().led_by("a");
        (situation.cfg.failsafe_mode, situation.cfg.synchronous_mode) = (true, crate::settings::SyncMode::On);
        (situation.view.sync.record.leader, situation.view.sync.record.standbys) = (Some("b".into()), vec![standby.into()]);
        (situation.state.lock.is_verified, situation.state.sync.appointed) = (true, true);
        let commands = situation.decide().commands;
        assert_eq!(commands.iter().any(|command| matches!(command, Command::WriteFailsafe(_))), writes, "{standby}");
    }
}
