//! When a standby stops waiting in an election, and which upstream it streams from meanwhile.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::Moment;
use dcs_core::model::{Lsn, SyncRecord};
use serde_json::{Value, json};

use crate::decide::state::action::{Ask, Command};
use crate::decide::tests::{Situation, global, standby_answer};
use crate::ports::Standing;
use crate::types::observation::{PeerAnswer, PeerStatus};
use crate::types::preflight::WITHHELD_SETTINGS;
use crate::types::server::RecoveryDiff;

/// Returns a replica whose last leader was `c`. `b` is at `position`.
fn after_leader_c(document: Value, position: u64) -> Situation {
    let mut situation = Situation::replica().peer("b", standby_answer(position));
    situation.state.cluster.last_locked_view = Some(Arc::new(Situation::replica().led_by("c").view));
    situation.state.cluster.store_reached_at = Some(Moment::ZERO);
    if document.get("synchronous_mode").is_some() {
        situation.view.sync.record = SyncRecord { leader: Some("c".into()), standbys: vec!["a".into(), "b".into()], quorum: 0 };
    }
    situation.cfg = global(document);
    situation.recovery_diff = RecoveryDiff::Reload;
    situation
}

/// Returns `takes` if the node requests the lock. Otherwise returns `stays`, `disconnects`, or the name of the new upstream.
fn outcome(mut situation: Situation) -> String {
    let decision = situation.decide();
    if situation.asked.contains(&Ask::AcquireLock) {
        return "takes".to_owned();
    }
    let plan =
        decision.commands.into_iter().find_map(|command| if let Command::FollowByReload(plan) = command { Some(plan) } else { None });
    plan.map_or("stays".to_owned(), |plan| plan.upstream.map_or("disconnects".to_owned(), |upstream| upstream.name))
}

#[test]
fn only_asynchronous_standby_follows_primary_that_lost_lock() {
    let PeerAnswer::Status(status) = standby_answer(0) else { panic!("expected a status") };
    let primary = PeerAnswer::Status(PeerStatus { in_recovery: false, ..status });
    for (document, name, expected) in
        [(json!({}), "c", "stays"), (json!({}), "b", "disconnects"), (json!({"synchronous_mode": true}), "c", "disconnects")]
    {
        assert_eq!(outcome(after_leader_c(document, 1000).peer(name, primary.clone())), expected);
    }
}

/// An asynchronous standby streams the missing WAL from that member. A synchronous one already has every acknowledged commit.
#[test]
fn member_without_store_delays_election_only_for_its_commits() {
    for (document, store_lost, expected) in
        [(json!({}), false, "disconnects"), (json!({}), true, "b"), (json!({"synchronous_mode": true}), true, "takes")]
    {
        let mut situation = after_leader_c(document, 2000).after_fetch();
        situation.state.lock.free_since = Some(Moment::ZERO);
        situation.standings.insert("b", Standing { store_lost, ..Standing::default() });
        assert_eq!(outcome(situation), expected);
    }
}

#[test]
fn node_with_withheld_settings_defers_for_limited_time() {
    for (incomplete, position, free_for, expected) in [
        ("a", 1000, 0, "disconnects"),
        ("a", 900, 0, "disconnects"),
        ("a", 900, 10, "takes"),
        ("ab", 1000, 0, "takes"),
        ("b", 1000, 0, "takes"),
        ("b", 1100, 0, "b"),
    ] {
        let mut situation = after_leader_c(json!({}), position);
        situation.state.lock.free_since = Some(situation.now.saturating_sub(Duration::from_secs(free_for)));
        for member in situation.view.members.iter_mut().filter(|member| incomplete.contains(member.name.as_str())) {
            member.record.other.insert(WITHHELD_SETTINGS.to_owned(), json!(["shared_preload_libraries"]));
        }
        assert_eq!(outcome(situation), expected, "{incomplete} {position} {free_for}");
    }
}

#[test]
fn default_lag_limit_applies_unless_sync_key_proves_commits() {
    for (limit, commits_locally, sync_leader, takes) in
        [(None, false, "c", true), (None, false, "a", false), (None, true, "c", false), (Some(1_048_576), false, "c", false)]
    {
        // `b` has more WAL, but it runs Patroni, which applies the lag limit and does not take the lock.
        let mut situation = after_leader_c(json!({"synchronous_mode": true, "maximum_lag_on_failover": limit}), 2000).after_fetch();
        situation.state.server.commits_locally = commits_locally;
        (situation.view.status.last_lsn, situation.view.sync.record.leader) = (Lsn(9 << 20), Some(sync_leader.into()));
        assert_eq!(outcome(situation) == "takes", takes, "{limit:?} {commits_locally} {sync_leader}");
    }
}

#[test]
fn primary_race_backoff_ends_when_leader_has_stopped() {
    for (state, role, expected) in [("running", "primary", "stays"), ("stopped", "primary", "stays"), ("stopped", "demoted", "takes")] {
        let mut situation = after_leader_c(json!({"primary_race_backoff": 20}), 1000);
        situation.state.replication.last_advance = Some((Lsn(1000), situation.now));
        let record = &mut situation.view.members[2].record;
        (record.state, record.role) = (Some(state.to_owned()), Some(role.to_owned()));
        assert_eq!(outcome(situation), expected, "{state} {role}");
    }
}

/// A host without power drops packets, so a poll of it lasts as long as its timeout.
#[test]
fn low_ttl_election_polls_expired_synchronous_leader_briefly() {
    let low = json!({"ttl": 10, "loop_wait": 2, "retry_timeout": 4, "quorate": {"low_ttl": true}});
    let mut low_and_synchronous = low.clone();
    low_and_synchronous["synchronous_mode"] = true.into();
    for (document, has_key, is_b_unreachable, polls_fully) in [
        (&low_and_synchronous, false, false, false),
        (&low_and_synchronous, true, false, true),
        (&low_and_synchronous, false, true, true),
        (&low, false, false, true),
        (&json!({"synchronous_mode": true}), false, false, true),
    ] {
        let mut situation = after_leader_c(document.clone(), 0);
        situation.view.members.retain(|member| has_key || member.name.as_str() != "c");
        situation.peers.retain(|name, _| *name == "b" && !is_b_unreachable);
        situation.decide();
        let has_polled_fully = situation.asked.iter().any(|ask| matches!(ask, Ask::Poll(_)));
        assert_eq!(has_polled_fully, polls_fully, "{document}, {has_key}, {is_b_unreachable}");
        assert!(situation.asked.contains(&Ask::AcquireLock));
    }
}

/// `b` has stopped for a switchover, and has WAL that never reached this node.
/// Must hold: SAF6
#[test]
fn asynchronous_standby_waits_for_former_leader_without_store() {
    for store_lost in [false, true] {
        let mut situation = Situation::replica().requested(Some("b"), None).peer("b", standby_answer(2000));
        situation.standings.insert("b", Standing { store_lost, ..Default::default() });
        situation.state.lock.free_since = Some(Moment::ZERO);
        situation.decide();
        assert_eq!(situation.asked.contains(&Ask::AcquireLock), !store_lost);
    }
}
