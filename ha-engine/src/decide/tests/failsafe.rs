//! Failsafe mode: when a primary continues without the store, and which nodes are excluded from elections.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::{Lsn, MemberName, Role, SyncRecord};
use dcs_core::{Acquisition, LeaderLease};
use proptest::prelude::*;
use serde_json::{Map, Value, json};

use super::{Situation, effects, global, has_log_line, properties, standby_answer};
use crate::decide::state::action::{Ask, Command, DemoteKind, Task};
use crate::decide::state::failsafe::{Appeal, EarlierPromise, Extension};
use crate::types::exclusion::{Exclusion, FailsafeCall, Promise, Term};
use crate::types::observation::{PeerAnswer, PeerStatus, PeerTarget, SlotObservation, TaskKind};
use crate::types::severity::Severity;

const CONTINUES: &str = "continue to run as a leader because failsafe mode is enabled and all members are accessible";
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

/// Returns the primary `a` during a store outage. `map` is `/failsafe` as last loaded.
fn primary_without_store(map: Option<Value>) -> Situation {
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

/// Returns the promise that `a` makes when it acknowledges a failsafe request from `name`.
fn promised_to(situation: &Situation, name: &str, slots: &[(&str, u64)]) -> Option<Promise> {
    let mut exclusion = Exclusion::default();
    let call = FailsafeCall {
        name: MemberName::from(name),
        conn_url: format!("postgres://{name}.elsewhere:5432/postgres"),
        api_url: url(name),
        slots: (!slots.is_empty()).then(|| slots.iter().map(|(name, lsn)| ((*name).to_owned(), Lsn(*lsn))).collect()),
    };
    exclusion.answer(call, situation.cfg.ttl, situation.now).expect("this node has no claim on the lock");
    exclusion.promise(situation.cfg.ttl, situation.now).cloned()
}

#[test]
fn primary_continues_when_all_members_acknowledge() {
    let mut situation = primary_without_store(Some(map(&["a", "b", "c"])));
    let extension = extension(&situation);
    situation.failsafe_result = Some(extension.clone());
    let decision = situation.decide();
    assert_eq!(decision.message, CONTINUES);
    assert!(!effects(&decision).iter().any(|command| matches!(command, Command::Demote(_))));
    assert_eq!(decision.state.lock.lease, Some(extension.lease));
    assert_eq!(decision.state.failsafe.extension, Some(extension));
    let targets = ["b", "c"].map(|name| PeerTarget { name: name.into(), api_url: url(name) }).to_vec();
    let slots = Some(BTreeMap::from([("a".to_owned(), Lsn(1000))]));
    assert_eq!(situation.asked, [Ask::Word(Appeal { targets, slots })]);
}

#[test]
fn primary_stops_unless_all_members_acknowledge() {
    let mut situation = primary_without_store(Some(map(&["a", "b", "c"])));
    situation.state.failsafe.extension = Some(extension(&situation));
    let decision = situation.decide();
    assert_eq!(decision.message, STOPS);
    assert!(effects(&decision).contains(&&Command::Demote(DemoteKind::Offline)));
    assert_eq!(decision.state.failsafe.extension, None, "failsafe mode has ended");
}

#[test]
fn no_request_is_sent_without_failsafe_mode_or_valid_map() {
    for map in [None, Some(json!("text")), Some(json!([])), Some(map(&["b", "c"])), Some(json!({"a": url("a"), "b": 5}))] {
        let mut situation = primary_without_store(map.clone());
        situation.failsafe_result = Some(extension(&situation));
        assert_eq!((situation.status_line().as_str(), situation.asked.len()), (STOPS, 0), "{map:?}");
    }
    let mut situation = primary_without_store(Some(map(&["a", "b"])));
    situation.failsafe_result = Some(extension(&situation));
    situation.cfg.failsafe_mode = false;
    assert_eq!((situation.status_line().as_str(), situation.asked.len()), (STOPS, 0));
}

#[test]
fn sole_member_of_failsafe_map_continues_without_peers() {
    let mut situation = primary_without_store(Some(map(&["a"])));
    situation.failsafe_result = Some(extension(&situation));
    assert_eq!(situation.status_line(), CONTINUES);
    assert!(matches!(situation.asked.as_slice(), [Ask::Word(Appeal { targets, .. })] if targets.is_empty()));
}
/// Must hold: case 3
#[test]
fn failed_renewal_triggers_failsafe_check() {
    let mut situation = failsafe(Situation::primary().led_by("a"));
    situation.state.failsafe.map = Some(map(&["a", "b", "c"]));
    situation.failsafe_result = Some(extension(&situation));
    situation.renewal = Err(crate::types::observation::StoreFailed);
    assert_eq!(situation.status_line(), CONTINUES);
}

/// Must hold: case 2
#[test]
fn refused_renewal_stops_primary_without_failsafe_check() {
    let mut situation = failsafe(Situation::primary().led_by("a"));
    situation.state.failsafe.map = Some(map(&["a", "b", "c"]));
    situation.failsafe_result = Some(extension(&situation));
    situation.renewal = Ok(dcs_core::Renewal::Lost);
    let decision = situation.decide();
    assert_eq!(effects(&decision).first(), Some(&&Command::Demote(DemoteKind::ImmediateNoLock)));
    assert!(!situation.asked.iter().any(|ask| matches!(ask, Ask::Word(_))));
}

/// A promotion in progress counts as a primary in failsafe mode too.
/// Must hold: X10
#[test]
fn promotion_continues_when_all_members_acknowledge() {
    let mut situation = failsafe(Situation::replica().led_by("a")).busy(TaskKind::Promote { pre_promote_pending: false });
    situation.obs.server.role = Role::Promoted;
    situation.store_lost = true;
    situation.state.failsafe.map = Some(map(&["a", "b", "c"]));
    situation.failsafe_result = Some(extension(&situation));
    let decision = situation.decide();
    assert_eq!((decision.message.as_str(), effects(&decision).len()), (CONTINUES, 0));
}

/// A write of `/failsafe` with an unknown outcome may have added a member.
#[test]
fn failsafe_check_includes_members_of_unconfirmed_write() {
    let mut situation = primary_without_store(Some(map(&["a", "b"])));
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
fn leader_writes_members_with_api_url_to_failsafe_map() {
    let mut situation = failsafe(Situation::primary().led_by("a"));
    situation.view.members[2].record.api_url = None;
    let written = |situation: &mut Situation| {
        let decision = situation.decide();
        let maps: Vec<_> = decision.commands.iter().filter(|command| matches!(command, Command::WriteFailsafe(_))).cloned().collect();
        maps
    };
    let expected = map(&["a", "b"]).as_object().cloned().expect("an object");
    assert_eq!(written(&mut situation), [Command::WriteFailsafe(expected.clone())]);
    // The map includes the leader, even if it has no member key.
    situation.view.members.remove(0);
    assert_eq!(written(&mut situation), [Command::WriteFailsafe(expected)]);
    situation.renewal = Ok(dcs_core::Renewal::Lost);
    assert_eq!(written(&mut situation), [], "the map is written only after a successful renewal");
    let mut busy = failsafe(Situation::primary().led_by("a")).busy(TaskKind::Restart);
    assert_eq!(written(&mut busy).len(), 1, "the map is also written during a task");
    assert_eq!(written(&mut Situation::primary().led_by("a")), [], "the map is written only in failsafe mode");
}

#[test]
fn successful_renewal_clears_failsafe_lease() {
    let mut situation = failsafe(Situation::primary().led_by("a"));
    situation.state.failsafe.extension = Some(extension(&situation));
    assert_eq!(situation.decide().state.failsafe.extension, None);
}
/// Must hold: case 95
#[test]
fn promotion_clears_failsafe_lease() {
    let mut situation = failsafe(Situation::replica().led_by("a"));
    situation.state.failsafe.extension = Some(extension(&situation));
    let decision = situation.decide();
    assert!(matches!(decision.task, Some(Task::Promote { .. })));
    assert_eq!(decision.state.failsafe.extension, None);
}

/// Must hold: SAF4
#[test]
fn node_outside_failsafe_map_does_not_take_lock() {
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
    assert!(off.asked.contains(&Ask::AcquireLock), "the map is ignored while failsafe mode is off");
}

/// Must hold: LIV6
#[test]
fn priority_of_node_outside_failsafe_map_is_ignored() {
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
fn election_polls_failsafe_members_without_member_key() {
    let mut situation = failsafe(Situation::replica()).peer("c", standby_answer(2000));
    situation.view.failsafe = Some(map(&["a", "b", "c"]));
    situation.view.members.truncate(1);
    let decision = situation.decide();
    assert!(!situation.asked.contains(&Ask::AcquireLock));
    assert!(has_log_line(&decision, Severity::Info, "Wal position of c is ahead of my wal position"));
}

/// The new agent takes the lock only if no primary can still rely on a promise of the previous agent.
#[test]
fn restarted_agent_waits_while_earlier_promise_may_be_valid() {
    let race = |change: fn(&mut Situation)| {
        let mut situation = failsafe(Situation::replica()).peer("b", standby_answer(900));
        situation.view.failsafe = Some(map(&["a", "b", "c"]));
        situation.obs.started_at = situation.now;
        change(&mut situation);
        situation.decide();
        situation.asked.contains(&Ask::AcquireLock)
    };
    assert!(!race(|_| ()), "c may be an unreachable primary");
    assert!(race(|situation| {
        situation.peers.insert("c".to_owned(), standby_answer(900));
    }));
    assert!(race(|situation| situation.now = situation.now + situation.cfg.ttl));
    assert!(race(|situation| situation.view.failsafe = Some(map(&["a", "b"]))), "c is not in the map, so it stops without the store");
    assert!(race(|situation| situation.cfg.failsafe_mode = false));
}

/// `ttl` is 30 s, and `c` does not respond.
#[test]
fn restarted_agent_waits_only_until_recorded_promise_expires() {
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

/// On Kubernetes the member key disappears with the pod, soon after it shows that the server has stopped.
#[test]
fn restarted_agent_remembers_member_stop_seen_after_election() {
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

/// At a low `ttl` the election waits only briefly for the last leader, so a slow but running leader appears unreachable.
#[test]
fn slow_failsafe_leader_is_not_replaced_at_low_ttl() {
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

/// The previous agent may have made a promise to `c`, which could then still be a primary.
/// Must hold: X20
#[test]
fn restarted_candidate_waits_for_possible_failsafe_primary() {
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
    assert!(!takes_the_lock(None, None), "c may be an unreachable primary");
    assert!(takes_the_lock(None, Some(standby_answer(900))));
    assert!(takes_the_lock(Some("c"), None), "c had the lock and has stepped down");
    assert!(!takes_the_lock(Some("c"), Some(primary)), "c has not seen the switchover request");
}

/// The switchover names no candidate. The agent polls the former leader if it may have made a promise to that leader.
/// Must hold: X20
#[test]
fn restarted_agent_polls_former_leader_during_switchover() {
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
    assert!(!races(true, leads, Some(primary.clone())), "c lost the store before it saw the switchover request");
    assert!(races(true, follows, Some(standby_answer(1000))), "c has stepped down, and is not ahead");
    assert!(races(true, follows, None), "c has stepped down, and is gone");
    assert!(!races(false, leads, Some(primary.clone())), "c is listed as a primary and responds as one");
    assert!(races(false, follows, Some(standby_answer(1000))), "c has stepped down");
    assert!(!races(true, stopped, Some(primary.clone())), "a restarted agent polls c although c is listed as stopped");
    assert!(races(false, stopped, Some(primary)), "this agent knows that it has made no promise");
}

/// Must hold: case 94
#[test]
fn replica_follows_acknowledged_leader_after_lock_expires() {
    let mut situation = failsafe(Situation::replica());
    situation.obs.promise = promised_to(&situation, "b", &[]);
    let decision = situation.decide();
    assert_eq!(decision.message, "no action. I am (a), a secondary, and following a leader (b)");
    let followed = situation.asked.iter().find_map(|ask| match ask {
        Ask::RecoveryDiff(plan) => plan.upstream.clone(),
        _ => None,
    });
    assert_eq!(followed.map(|upstream| upstream.host).as_deref(), Some("b.elsewhere"), "the address is the one in the failsafe request");
    assert!(!situation.asked.contains(&Ask::AcquireLock));

    // The promise also holds after failsafe mode is turned off, because the leader may not have seen that change.
    situation.cfg.failsafe_mode = false;
    assert_eq!(situation.status_line(), "no action. I am (a), a secondary, and following a leader (b)");
}

#[test]
fn replica_follows_acknowledged_leader_without_member_key() {
    let mut situation = failsafe(Situation::replica());
    situation.view.members.retain(|member| member.name != "b");
    situation.obs.promise = promised_to(&situation, "b", &[]);
    assert_eq!(situation.status_line(), "no action. I am (a), a secondary, and following a leader (b)");
}

/// The lock request is never sent, and the node follows the leader that it has acknowledged.
/// Must hold: X20
#[test]
fn promise_during_election_prevents_lock_acquisition() {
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
fn lock_acquired_after_promise_is_released() {
    let mut situation = failsafe(Situation::replica().led_by("a"));
    situation.state.lock.lease = None;
    situation.obs.promise = promised_to(&situation, "b", &[]);
    let decision = situation.decide();
    assert!(effects(&decision).contains(&&Command::ReleaseLock(None)));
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

/// Must hold: case 93
#[test]
fn slots_advance_to_positions_from_failsafe_check() {
    // A replica uses the positions in the leader's request.
    let mut replica = failsafe(Situation::replica().led_by("b"));
    replica.state.cluster.last_locked_view = Some(Arc::new(replica.view.clone()));
    replica.obs.server.slots = Some(vec![slot("b", 100), slot("c", 100)]);
    replica.store_lost = true;
    replica.obs.promise = promised_to(&replica, "b", &[("b", 700), ("c", 600)]);
    assert_eq!(advanced(&mut replica), [("b".to_owned(), Lsn(700)), ("c".to_owned(), Lsn(600))]);
    replica.cfg.failsafe_mode = false;
    assert_eq!(advanced(&mut replica), [], "no slot advances while failsafe mode is off");

    // The leader uses the position in the response of a cascading member.
    let mut leader = primary_without_store(Some(map(&["a", "b", "c"])));
    let mut view = leader.view.clone();
    view.members[2].record.tags.0.insert("replicatefrom".to_owned(), "b".into());
    leader.state.cluster.last_locked_view = Some(Arc::new(view));
    leader.obs.server.slots = Some(vec![slot("b", 100), slot("c", 100)]);
    let positions = BTreeMap::from([(MemberName::from("b"), Lsn(900)), (MemberName::from("c"), Lsn(800))]);
    leader.failsafe_result = Some(Extension { positions, ..extension(&leader) });
    assert_eq!(advanced(&mut leader), [("c".to_owned(), Lsn(800))], "b streams from this node and advances its own slot");
}

/// Must hold: case 93
#[test]
fn logical_slots_are_not_copied_during_failsafe_promise() {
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
fn reported_wal_position_is_updated_during_store_outage() {
    let mut situation = failsafe(Situation::replica());
    situation.store_lost = true;
    situation.state.server.last_wal_lsn = Some(Lsn(1));
    assert_eq!(situation.decide().state.server.last_wal_lsn, Some(Lsn(1000)));
}

#[test]
fn lost_lock_race_makes_failsafe_replica_follow_winner() {
    let mut situation = failsafe(Situation::replica());
    situation.acquisition = Ok(Acquisition::Lost(Some(MemberName::from("b"))));
    assert_eq!(situation.status_line(), "following new leader after trying and failing to obtain lock");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16 * ProptestConfig::default().cases))]

    /// Must hold: X20
    #[test]
    fn node_with_promise_neither_takes_lock_nor_promotes(choices in properties::any_choices(), seen in any::<bool>()) {
        let mut situation = failsafe(properties::situation(&choices));
        situation.promised = promised_to(&situation, "b", &[]);
        situation.obs.promise = situation.promised.clone().filter(|_| seen);
        // A lock request and a promise are mutually exclusive. An agent that has seen its own lock makes no promise either.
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

/// The leader runs in failsafe mode and never saw the request. This node is not in `/failsafe`, so it has made no promise.
/// Must hold: SAF1, X20
#[test]
fn request_does_not_promote_unlisted_node_beside_failsafe_leader() {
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

/// A leader that has missed the change may still rely on failsafe mode.
#[test]
fn failsafe_map_applies_until_leader_sees_mode_is_off() {
    // `lock_seen` is the time after the change at which this node last saw the leader hold the lock, in multiples of `ttl`.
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
    assert!(races(1, standby_answer(900)), "b is not a primary");
    assert!(races(2, PeerAnswer::Unreachable), "b has read the change");
}

#[test]
fn standby_with_lock_writes_failsafe_key_only_if_in_sync_key() {
    for (standby, writes) in [("a", true), ("c", false)] {
        let mut situation = Situation::replica().led_by("a");
        (situation.cfg.failsafe_mode, situation.cfg.synchronous_mode) = (true, crate::settings::SyncMode::On);
        (situation.view.sync.record.leader, situation.view.sync.record.standbys) = (Some("b".into()), vec![standby.into()]);
        (situation.state.lock.is_verified, situation.state.sync.appointed) = (true, true);
        let commands = situation.decide().commands;
        assert_eq!(commands.iter().any(|command| matches!(command, Command::WriteFailsafe(_))), writes, "{standby}");
    }
}
