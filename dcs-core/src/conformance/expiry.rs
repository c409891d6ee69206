//! Trials for the expiry of the lock and of member keys.

use std::time::Duration;

use super::Scene;
use super::scene::{Actor, eventually, takes_at_most};
use crate::{LeaderLease, Moment, Timing};

/// How much earlier than its ttl an abandoned key may appear to expire, to allow for polling and clock granularity.
const EARLY_TOLERANCE: Duration = Duration::from_secs(1);
/// The allowance for the polling delay before an expiry is observed.
const LATE_TOLERANCE: Duration = Duration::from_millis(500);

pub(super) async fn a15_a_renewed_lock_outlives_its_ttl(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    a.wins().await;
    let begun = a.clock.now();
    while a.clock.now() - begun < a.timing.ttl * 2 {
        tokio::time::sleep(a.timing.loop_wait).await;
        let lease = a.run_leader_cycle().await.expect("the lock is renewed in time");
        assert!(lease.is_valid(a.clock.now()));
        assert!(!b.acquires().await);
    }
}

pub(super) async fn a23_an_abandoned_lock_lives_its_ttl_and_no_longer(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    takes_at_most("its life", scene.max_key_lifetime() + LATE_TOLERANCE, async || {
        a.wins().await;
        tokio::time::sleep(a.timing.loop_wait).await;
        let seen = a.leader().await.expect("a leads");
        let lease = a.renews(&seen).await.expect("nobody else is there");
        lock_lifetime(&scene, lease, wait_for_lock_expiry(&scene, &b).await)
    })
    .await;
}

/// Waits until the lock is free.
async fn wait_for_lock_expiry(scene: &Scene, watcher: &Actor) -> Moment {
    eventually("the expiry of the lock", scene.max_key_lifetime() * 2, || async {
        match watcher.leader().await {
            None => Ok(watcher.clock.now()),
            Some(leader) => Err(format!("{leader:?}")),
        }
    })
    .await
}

/// Returns how long a lock survived its last renewal. Asserts that it lasted at least as long as its holder's lease.
fn lock_lifetime(scene: &Scene, lease: LeaderLease, gone: Moment) -> Duration {
    let lived = gone - lease.sent_at();
    let lease_length = lease.valid_until() - lease.sent_at();
    assert!(gone >= lease.valid_until(), "it was gone after {lived:?}, while its holder believed in it for {lease_length:?}");
    assert!(lived + EARLY_TOLERANCE >= scene.timing.ttl, "it lived for {lived:?} only");
    lived
}

pub(super) async fn a24_an_expired_lock_is_acquired_without_delay(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    takes_at_most("taking the lock", Duration::from_secs(1), async || {
        a.wins().await;
        wait_for_lock_expiry(&scene, &b).await;
        let begun = b.clock.now();
        b.wins().await;
        let took = b.clock.now() - begun;
        assert!(b.releases().await);
        took
    })
    .await;
}

/// Must hold: case 15
pub(super) async fn a27_a_changed_ttl_keeps_the_lock_and_takes_effect(scene: Scene) {
    let (mut a, b) = (scene.member("a").await, scene.member("b").await);
    a.wins().await;
    a.touch(&a.record()).await;
    let ttl = scene.timing.ttl + Duration::from_secs(2);
    a.timing = Timing { ttl, ..scene.timing };
    a.dcs.set_timing(a.timing);
    let mut lease = None;
    for _ in 0..2 {
        lease = a.run_leader_cycle().await;
        assert_eq!(b.view().await.leader_name(), Some(&a.name), "the lock was never free");
    }
    let lease = lease.expect("the lock is kept");
    assert!(lease.valid_until() - lease.sent_at() > scene.timing.ttl, "{lease:?}");
    let gone = wait_for_lock_expiry(&scene, &b).await;
    assert!(gone >= lease.valid_until());
    assert!(gone - lease.sent_at() <= ttl + scene.profile.expiry_granularity + LATE_TOLERANCE);
}

pub(super) async fn a29_an_abandoned_member_vanishes_after_its_ttl(scene: Scene) {
    let b = scene.member("b").await;
    takes_at_most("its life", scene.max_key_lifetime() + LATE_TOLERANCE, async || {
        let a = scene.member("a").await;
        let before = a.clock.now();
        a.touch(&a.record()).await;
        let written = a.clock.now();
        let gone = eventually("the expiry of the member", scene.max_key_lifetime() * 2, || async {
            let members = b.view().await.members;
            if members.is_empty() { Ok(b.clock.now()) } else { Err(format!("{members:?}")) }
        })
        .await;
        assert!(gone - before + EARLY_TOLERANCE >= scene.timing.ttl, "it lived for {:?} only", gone - before);
        gone - written
    })
    .await;
}

pub(super) async fn a31_keys_of_an_earlier_process_are_taken_over(scene: Scene) {
    let (first, b) = (scene.member("a").await, scene.member("b").await);
    first.wins().await;
    first.touch(&first.record()).await;

    // Simulates a restart after a kill: same name, new handle.
    let second = scene.member("a").await;
    let before = b.leader().await;
    assert!(!second.acquires().await, "acquiring never overwrites, not even a key of our own name");
    assert_eq!(b.leader().await, before);
    let begun = second.clock.now();
    assert!(second.run_leader_cycle().await.is_some(), "the lock carries our name");
    let took = second.clock.now() - begun;
    assert!(took < scene.timing.ttl / 2, "it took {took:?}");
    let view = b.view().await;
    let member = view.member(&second.name).and_then(|member| member.handle.clone());
    let leader = view.leader.and_then(|leader| leader.handle);
    assert!(leader == member || scene.profile.liveness_per_key, "both keys hang on the new handle");

    // Runs past the expiry of the first handle, with renewals by the second process only.
    while second.clock.now() - begun < scene.max_key_lifetime() + scene.timing.loop_wait {
        tokio::time::sleep(scene.timing.loop_wait).await;
        assert!(second.run_leader_cycle().await.is_some(), "the end of the first handle took the lock along");
        let view = b.view().await;
        assert_eq!(view.leader_name(), Some(&second.name));
        assert!(view.member(&second.name).is_some(), "the end of the first handle took the member along");
        assert!(!b.acquires().await);
    }
}

pub(super) async fn a65_a_member_that_slept_past_its_ttl_does_not_believe_in_its_lock(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    let lease = a.wins().await;
    let seen = a.leader().await.expect("a leads");
    tokio::time::sleep(scene.timing.ttl * 2 + scene.profile.expiry_granularity).await;
    assert!(!lease.is_valid(a.clock.now()));
    b.wins().await;
    assert_eq!(a.renews(&seen).await, None, "the lock is somebody else's");
    assert_eq!(b.view().await.leader_name(), Some(&b.name));

    // Second case: no other member acquires the lock during the pause.
    let seen = b.leader().await.expect("b leads");
    tokio::time::sleep(scene.timing.ttl * 2 + scene.profile.expiry_granularity).await;
    let renewed = b.renews(&seen).await;
    // On a store where only other clients treat a lock as expired, the key still exists and can be renewed.
    assert!(renewed.is_some() || !scene.profile.recreates_lock);
    assert_eq!(a.view().await.leader_name(), renewed.map(|_| &b.name));
    if let Some(lease) = renewed {
        assert!(lease.is_valid(b.clock.now()));
    }
}
