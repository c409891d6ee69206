//! The guarantees of [`KeyValueStore`](crate::KeyValueStore) about handles, leases and the lock.

use std::time::Duration;

use tokio::time::sleep;

use super::Scene;
use super::client::{ROUNDS, must, race};
use super::scene::eventually;
use crate::{Consistency, Deletion, ErrorKind, Expect, Fate, LockAttempt, LockRenewal, Timing, Write};

pub(super) async fn k20_all_bound_keys_name_the_current_handle(scene: Scene) {
    let a = scene.client("a").await;
    must(a.store.read(&a.prefix, Consistency::Linearizable, a.soon()).await);
    let (_, held) = a.wins().await;
    a.bind("members/a").await;
    let handle = a.store.handle().map(|handle| handle.id);
    assert!(handle.is_some() && held.handle == handle, "{held:?} {handle:?}");
    assert_eq!(a.get("members/a").await.and_then(|entry| entry.handle), handle);
}

pub(super) async fn k21_an_acquisition_never_overwrites_not_even_its_own_name(scene: Scene) {
    let (a, again, b) = (scene.client("a").await, scene.client("a").await, scene.client("b").await);
    let (_, held) = a.wins().await;
    for client in [&a, &again, &b] {
        match must(client.store.acquire_lock(&a.lock, &client.name, a.soon()).await) {
            LockAttempt::Held(entry) => assert!(entry.is_none_or(|entry| entry == held)),
            LockAttempt::Won(_) => panic!("{} won a lock that was held", client.name),
        }
        assert_eq!(b.held().await, held);
    }
}

pub(super) async fn k22_an_acquisition_is_atomic(scene: Scene) {
    let (a, b) = (scene.client("a").await, scene.client("b").await);
    for round in 0..ROUNDS {
        let (one, other) = race(round, a.acquire(), b.acquire()).await;
        assert_ne!(one.is_some(), other.is_some(), "round {round}");
        let winner = if one.is_some() { &a } else { &b };
        winner.release(&winner.held().await).await;
    }
}

pub(super) async fn k23_a_renewal_leaves_the_lock_of_another_member_alone(scene: Scene) {
    let (a, b) = (scene.client("a").await, scene.client("b").await);
    let (_, former) = a.wins().await;
    a.release(&former).await;
    let (_, theirs) = b.wins().await;
    for seen in [&former, &theirs] {
        assert_eq!(a.renew(seen).await, LockRenewal::Lost);
        assert_eq!(b.held().await, theirs);
    }
}

pub(super) async fn k24_a_renewal_keeps_the_revision(scene: Scene) {
    let a = scene.client("a").await;
    let (_, held) = a.wins().await;
    assert_eq!(a.keeps(&held).await.written, None);
    assert_eq!(a.held().await, held);
}

pub(super) async fn k25_a_renewal_moves_the_lock_from_another_handle_only_as_it_was_seen(scene: Scene) {
    let (old, new) = (scene.client("a").await, scene.client("a").await);
    let (_, seen) = old.wins().await;
    new.keeps(&seen).await;
    let moved = new.held().await;
    assert_eq!(moved.handle, new.store.handle().map(|handle| handle.id));
    // A renewal of the earlier process that the network delivers late.
    assert_eq!(old.renew(&seen).await, LockRenewal::Moved(moved.clone()));
    assert_eq!(new.held().await, moved);
}

pub(super) async fn k26_a_renewal_creates_a_missing_lock_atomically(scene: Scene) {
    let (a, b) = (scene.client("a").await, scene.client("b").await);
    let (_, seen) = a.wins().await;
    a.release(&seen).await;
    for round in 0..ROUNDS {
        let (renewal, acquired) = race(round, a.renew(&seen), b.acquire()).await;
        assert_ne!(matches!(renewal, LockRenewal::Kept(_)), acquired.is_some(), "round {round}: {renewal:?}");
        let winner = if acquired.is_some() { &b } else { &a };
        assert_eq!(a.value("leader").await.as_ref(), Some(&winner.name), "round {round}");
        winner.release(&winner.held().await).await;
    }
}

pub(super) async fn k27_a_renewal_moves_the_lock_atomically(scene: Scene) {
    let (old, new, b) = (scene.client("a").await, scene.client("a").await, scene.client("b").await);
    for round in 0..ROUNDS {
        let (_, seen) = old.wins().await;
        let replace = b.store.put(&b.lock, b"b", Expect::Revision(&seen.revision), b.soon());
        let outcome = race(round, new.store.renew_lock(&b.lock, "a", &seen, b.soon()), replace).await;
        assert!(!matches!(outcome, (Ok(LockRenewal::Kept(_)), Ok(Write::Applied(_)))), "round {round}: both replaced one revision");
        b.delete("leader", Expect::Any).await;
    }
}

pub(super) async fn k28_a_late_release_leaves_a_later_lock_alone(scene: Scene) {
    let (a, b) = (scene.client("a").await, scene.client("b").await);
    let (_, former) = a.wins().await;
    assert!(matches!(a.release(&former).await, Deletion::Deleted(_)));
    assert_eq!(a.release(&former).await, Deletion::Absent);
    for next in [&a, &b] {
        let (_, held) = next.wins().await;
        assert_eq!(a.release(&former).await, Deletion::Refused, "the lock of {}", next.name);
        assert_eq!(b.held().await, held);
        next.release(&held).await;
    }
}

pub(super) async fn k29_a_release_is_atomic(scene: Scene) {
    let (a, b) = (scene.client("a").await, scene.client("b").await);
    for round in 0..ROUNDS {
        let (_, held) = a.wins().await;
        let (released, replaced) = race(round, a.release(&held), b.put("leader", "b", Expect::Revision(&held.revision))).await;
        assert_ne!(matches!(released, Deletion::Deleted(_)), replaced.is_some(), "round {round}");
        b.delete("leader", Expect::Any).await;
    }
}

pub(super) async fn k30_a_release_leaves_the_other_bound_keys(scene: Scene) {
    let a = scene.client("a").await;
    let (_, held) = a.wins().await;
    a.bind("members/a").await;
    a.release(&held).await;
    assert!(a.get("members/a").await.is_some());
}

pub(super) async fn k31_a_lock_outlives_the_lease_of_its_acquisition(scene: Scene) {
    let (a, b) = (scene.client("a").await, scene.client("b").await);
    // The handle is still fresh enough to be reused, but older than the request.
    must(a.store.ensure_handle(a.soon()).await);
    sleep(a.timing.loop_wait.mul_f64(0.8)).await;
    b.assert_key_outlives("leader", a.wins().await.0).await;
}

pub(super) async fn k32_a_renewal_refreshes_and_the_lock_outlives_its_lease(scene: Scene) {
    let (a, b) = (scene.client("a").await, scene.client("b").await);
    let (_, held) = a.wins().await;
    sleep(a.timing.loop_wait / 2).await;
    let called_at = a.clock.now();
    let lease = a.keeps(&held).await.lease;
    assert!(lease.sent_at() >= called_at, "the renewal was answered from memory");
    b.assert_key_outlives("leader", lease).await;
}

pub(super) async fn k33_a_slow_answer_does_not_lengthen_a_lease(scene: Scene) {
    let ((a, link), b) = (scene.client_behind_link("a").await, scene.client("b").await);
    let (_, held) = a.wins().await;
    link.delay_answers(link.attempt() / 4).await;
    b.assert_key_outlives("leader", a.keeps(&held).await.lease).await;
}

pub(super) async fn k34_a_bound_key_moves_to_the_current_handle_and_outlives_its_lease(scene: Scene) {
    let (old, new, b) = (scene.client("a").await, scene.client("a").await, scene.client("b").await);
    old.bind("members/a").await;
    sleep(scene.timing.ttl / 2).await;
    b.assert_key_outlives("members/a", new.bind("members/a").await).await;
}

pub(super) async fn k35_a_new_ttl_leaves_the_old_handle_and_its_lease_is_true(scene: Scene) {
    let (a, b) = (scene.client("a").await, scene.client("b").await);
    a.store.set_timing(Timing { ttl: a.timing.ttl * 2, ..a.timing });
    let (_, held) = a.wins().await;
    a.store.set_timing(a.timing);
    must(a.store.ensure_handle(a.soon()).await);
    assert_eq!(b.get("leader").await.as_ref(), Some(&held), "the old handle was ended");
    b.assert_key_outlives("leader", a.keeps(&held).await.lease).await;
}

pub(super) async fn k36_a_revoked_handle_proves_nothing(scene: Scene) {
    let (a, b, outside) = (scene.client("a").await, scene.client("b").await, scene.outside().await);
    let (_, held) = a.wins().await;
    outside.revoke(&held).await;
    let time_limit = scene.max_key_lifetime() * 2;
    eventually("the end of the lock", time_limit, || async { b.get("leader").await.map_or(Ok(()), |entry| Err(format!("{entry:?}"))) })
        .await;
    match a.store.put_bound(&a.key("members/a"), b"a", a.soon()).await {
        Ok(_) => assert!(b.get("members/a").await.is_some_and(|entry| entry.handle.is_some() && entry.handle != held.handle)),
        Err(error) => assert!(error.kind != ErrorKind::HandleGone || error.fate == Fate::NotApplied, "{}", error.chain()),
    }
    let renew = || async { a.store.renew_lock(&a.lock, &a.name, &held, a.soon()).await.map_err(|error| error.chain()) };
    let LockRenewal::Kept(held_lock) = eventually("an answer", time_limit, renew).await else { panic!("a missing lock is created again") };
    b.assert_key_outlives("leader", held_lock.lease).await;
}

/// A store that grants only whole or even seconds must round up, or count the lease with the ttl that it has granted.
pub(super) async fn k37_a_rounded_ttl_does_not_lengthen_a_lease(scene: Scene) {
    let (a, b) = (scene.client("a").await, scene.client("b").await);
    a.store.set_timing(Timing { ttl: a.timing.ttl + Duration::from_millis(1_950), ..a.timing });
    let (lease, held) = a.wins().await;
    b.assert_key_outlives("leader", lease).await;
    b.assert_key_outlives("leader", a.keeps(&held).await.lease).await;
}
