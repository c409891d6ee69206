//! Trials for the leader lock, without expiry.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Map, Value};

use super::Scene;
use super::scene::eventually;
use crate::model::{Lsn, Status};
use crate::{Acquisition, Renewal};

pub(super) async fn a10_acquire_on_a_free_lock_wins(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    let lease = a.wins().await;
    assert!(lease.is_valid(a.clock.now()));
    for member in [&a, &b] {
        assert_eq!(member.view().await.leader_name(), Some(&a.name));
    }
}

pub(super) async fn a11_acquire_on_a_held_lock_loses_and_changes_nothing(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    a.wins().await;
    let before = b.leader().await;
    match b.attempt().await {
        Acquisition::Lost(holder) => assert!(holder.is_none_or(|holder| holder == a.name)),
        Acquisition::Won(_) => panic!("two leaders"),
    }
    assert_eq!(b.leader().await, before);
}

pub(super) async fn a12_acquiring_again_does_not_extend_the_belief(scene: Scene) {
    let a = scene.member("a").await;
    let first = a.wins().await;
    tokio::time::sleep(a.timing.loop_wait / 4).await;
    if let Acquisition::Won(second) = a.attempt().await {
        // Either the lease is unchanged, or the store confirmed it again.
        assert!(second == first || second.sent_at() > first.sent_at(), "{first:?} {second:?}");
        assert!(second.valid_until() <= a.clock.now() + a.timing.ttl);
    }
    assert_eq!(a.view().await.leader_name(), Some(&a.name));
}

/// Must hold: case 17
pub(super) async fn a13_two_at_the_same_instant_have_one_winner(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    for round in 0..100 {
        let (a_won, b_won) = tokio::join!(a.acquires(), b.acquires());
        assert!(a_won != b_won, "round {round}: a {a_won}, b {b_won}");
        let winner = if a_won { &a } else { &b };
        assert_eq!(b.view().await.leader_name(), Some(&winner.name), "round {round}");
        assert!(winner.releases().await, "round {round}");
    }
}

pub(super) async fn a14_ten_at_once_have_one_winner(scene: Scene) {
    let mut members = Vec::new();
    for number in 0..10 {
        members.push(scene.member(&format!("m{number}")).await);
    }
    for round in 0..20 {
        let won = futures::future::join_all(members.iter().map(|member| member.acquires())).await;
        let winners: Vec<_> = members.iter().zip(&won).filter(|(_, won)| **won).map(|(member, _)| member).collect();
        assert_eq!(winners.len(), 1, "round {round}: {winners:?}");
        assert_eq!(members[0].view().await.leader_name(), Some(&winners[0].name), "round {round}");
        assert!(winners[0].releases().await, "round {round}");
    }
}

pub(super) async fn a16_renewal_by_a_non_holder_is_lost_and_leaves_the_key(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    a.wins().await;
    let before = a.leader().await.expect("a leads");
    assert_eq!(b.renews(&before).await, None);
    assert_eq!(a.leader().await, Some(before.clone()));
    assert!(a.renews(&before).await.is_some());
}

/// Must hold: case 9
pub(super) async fn a17_renewal_after_the_key_was_deleted_brings_it_back(scene: Scene) {
    let (a, outside) = (scene.member("a").await, scene.outside().await);
    a.wins().await;
    let seen = a.leader().await.expect("a leads");
    outside.delete("leader").await;
    let renewed = a.renews(&seen).await.is_some();
    assert_eq!(renewed, scene.profile.recreates_lock);
    assert_eq!(a.view().await.leader_name(), renewed.then_some(&a.name));
}

pub(super) async fn a18_renewal_after_somebody_else_took_the_lock_is_lost(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    a.wins().await;
    let seen = a.leader().await.expect("a leads");
    tokio::time::sleep(scene.max_key_lifetime()).await;
    eventually("the lock is free", scene.max_key_lifetime(), || async {
        if b.acquires().await { Ok(()) } else { Err("it is still held".to_owned()) }
    })
    .await;
    let theirs = b.leader().await;
    assert_eq!(a.renews(&seen).await, None);
    assert_eq!(a.leader().await, theirs);
}

pub(super) async fn a19_release_frees_the_lock_at_once(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    a.wins().await;
    assert!(a.releases().await);
    assert_eq!(a.leader().await, None);
    b.wins().await;
}

pub(super) async fn a20_release_by_a_non_holder_changes_nothing(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    assert!(!b.releases().await, "nobody holds it");
    a.wins().await;
    let before = a.view().await;
    let released = b.must("release", b.dcs.release_leader(Some(Lsn(42)), b.soon()).await);
    assert!(!released);
    assert_eq!(a.view().await, before);
}

/// Must hold: SAF21
pub(super) async fn a21_release_publishes_the_final_position_and_keeps_the_slots(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    a.wins().await;
    let slots = Some(BTreeMap::from([("b".to_owned(), Lsn(7))]));
    let status = Status { last_lsn: Lsn(10), slots, retain_slots: vec!["c".to_owned()] };
    a.must("write status", a.dcs.write_status(&status, false, a.soon()).await);

    // A member that sees the lock free also sees the position.
    let release = async { a.must("release", a.dcs.release_leader(Some(Lsn(42)), a.soon()).await) };
    let watch = async {
        loop {
            let view = b.view().await;
            if view.is_unlocked() {
                return view;
            }
            // Virtual time only passes while every task sleeps, and the release may be waiting for it.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let (released, view) = tokio::join!(release, watch);
    assert!(released);
    assert_eq!(view.status, Status { last_lsn: Lsn(42), ..status });
}

pub(super) async fn a22_take_leader_on_a_free_lock_wins(scene: Scene) {
    let a = scene.member("a").await;
    let taken = a.must("take the lock", a.dcs.take_leader(a.soon()).await);
    assert!(matches!(taken, Acquisition::Won(lease) if lease.is_valid(a.clock.now())), "{taken:?}");
    assert_eq!(a.view().await.leader_name(), Some(&a.name));
    assert!(a.run_leader_cycle().await.is_some());
}

pub(super) async fn a25_a_leader_cycle_writes_status_and_failsafe_after_the_lock(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    a.wins().await;
    let seen = a.leader().await.expect("a leads");
    let lease = a.renews(&seen).await.expect("nobody else is there");
    let failsafe = Map::from_iter([("a".to_owned(), Value::from("http://a:8008/patroni"))]);
    assert!(a.must("write", a.dcs.write_status(&status(1), true, a.soon()).await));
    assert!(a.must("write", a.dcs.write_failsafe(&failsafe, a.soon()).await));
    assert!(lease.is_valid(a.clock.now()));
    let view = b.view().await;
    assert_eq!((view.status, view.failsafe), (status(1), Some(Value::Object(failsafe))));

    // For a member that does not hold the lock, the same cycle stops at the renewal and writes nothing.
    let renewal = b.must("renew", b.dcs.renew_leader(&seen, b.soon()).await);
    assert_eq!(renewal, Renewal::Lost);
    assert_eq!(b.view().await.status, status(1));
}

fn status(lsn: u64) -> Status {
    Status { last_lsn: Lsn(lsn), ..Status::default() }
}

pub(super) async fn a26_unchanged_status_and_failsafe_are_not_written(scene: Scene) {
    let (a, outside) = (scene.member("a").await, scene.outside().await);
    a.wins().await;
    let failsafe = Map::from_iter([("a".to_owned(), Value::from("http://a:8008/patroni"))]);
    a.must("write", a.dcs.write_status(&status(1), false, a.soon()).await);
    a.must("write", a.dcs.write_failsafe(&failsafe, a.soon()).await);
    let before = (outside.get("status").await, outside.get("failsafe").await);
    for member in [a.clone(), scene.member("a").await] {
        member.view().await;
        assert!(!member.must("write", member.dcs.write_status(&status(1), false, member.soon()).await));
        assert!(!member.must("write", member.dcs.write_failsafe(&failsafe, member.soon()).await));
    }
    assert_eq!((outside.get("status").await, outside.get("failsafe").await), before);
    assert!(a.must("write", a.dcs.write_status(&status(2), false, a.soon()).await));
}

/// The three requests are the load, the renewal and the status write. The member key is unchanged. A renewal may send a
/// second request, unless the harness claims otherwise.
pub(super) async fn a72_a_leader_cycle_needs_three_requests(scene: Scene) {
    assert_requests_per_cycle(3, scene).await;
}

/// A store with liveness per key must also rewrite the member key.
pub(super) async fn a85_a_leader_cycle_needs_four_requests_on_any_store(scene: Scene) {
    assert_requests_per_cycle(4, scene).await;
}

async fn assert_requests_per_cycle(mut limit: u64, scene: Scene) {
    let a = scene.member("a").await;
    if !scene.renews_in_one_request {
        limit += 1;
    }
    let has_default_detector = a.dcs.key_value_store().is_some_and(|store| !store.detects_rollbacks());
    if has_default_detector && scene.profile.liveness_per_key {
        // The adapter checks for a rollback after each renewal.
        limit += 1;
    }
    a.wins().await;
    a.touch(&a.record()).await;
    let requests = || scene.stage.requests().expect("the harness counts requests");
    for lsn in 1..=5 {
        tokio::time::sleep(a.timing.loop_wait).await;
        let before = requests();
        let seen = a.leader().await.expect("a leads");
        a.renews(&seen).await.expect("nobody else is there");
        a.touch(&a.record()).await;
        a.must("write", a.dcs.write_status(&status(lsn), false, a.soon()).await);
        let sent = requests() - before;
        assert!(sent <= limit, "{sent} requests in one cycle, and {limit} are enough");
    }
}

pub(super) async fn a79_eviction_deletes_only_the_lock_that_was_seen(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    let evicts = async |seen| b.must("evict", b.dcs.evict_leader(seen, b.soon()).await);
    a.wins().await;
    let first = b.leader().await.expect("a leads");
    assert!(a.releases().await);
    assert!(!evicts(&first).await, "there is no lock");
    a.wins().await;
    assert!(!evicts(&first).await, "it is another lock of the same member");
    let second = b.leader().await.expect("a still leads");
    assert!(evicts(&second).await);
    b.wins().await;
    assert_eq!(a.renews(&second).await, None);
}
