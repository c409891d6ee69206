//! Trials for stores that are restored from a backup or wiped.

use super::Scene;
use super::scene::{Actor, eventually};
use super::watched::{assert_lock_change_wakes, number, run_idle_cycles, write};
use crate::model::{Lsn, MemberRecord};
use crate::{Acquisition, Renewal, Touched};

/// The number of writes that a rollback loses. It must exceed what a restarted store writes by itself.
const LOST_WRITES: u64 = 60;

/// The `number` value of the configuration in the backup.
const BACKED_UP: u64 = 0;

/// The record that a member publishes after the backup.
fn newer_record(member: &Actor) -> MemberRecord {
    MemberRecord { xlog_location: Some(Lsn(7)), ..member.record() }
}

/// Creates two members with running watches, and a backup that lacks their last writes.
async fn past_a_backup(scene: &Scene) -> (Actor, Actor) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    write(&a, BACKED_UP).await;
    b.touch(&b.record()).await;
    let remedy = "`back_up` failed; implement it, or declare `Harness::lacks_rollback` or `InProcess::can_roll_back`";
    scene.stage.back_up().await.expect(remedy);
    wait_for_config(&a, Some(BACKED_UP)).await;
    for value in 1..=LOST_WRITES {
        write(&a, value).await;
    }
    tokio::join!(run_idle_cycles(&a), run_idle_cycles(&b));
    b.touch(&newer_record(&b)).await;
    for member in [&a, &b] {
        wait_for_config(member, Some(LOST_WRITES)).await;
        assert_eq!(member.dcs.rollbacks(), 0);
    }
    (a, b)
}

/// Loads until the view has the configuration `expected`.
async fn wait_for_config(member: &Actor, expected: Option<u64>) {
    eventually(&format!("configuration {expected:?} in the view of {member:?}"), member.timing.retry_timeout * 6, || async {
        let shown = number(&member.dcs.load(member.soon()).await.map_err(|error| error.chain())?);
        if shown == expected { Ok(()) } else { Err(format!("{shown:?}")) }
    })
    .await;
}

/// Asserts that both members see the rolled-back store and count one rollback, and that writes, views and wake-ups work again.
async fn recover(a: &Actor, b: &Actor, config: Option<u64>) {
    let mut counted = Vec::new();
    for member in [a, b] {
        wait_for_config(member, config).await;
        counted.push(member.dcs.rollbacks());
    }
    // A restarted store may serve reads before it grants handles.
    eventually("the lost member record", b.timing.retry_timeout * 6, || async {
        let touched = b.dcs.touch_member(&newer_record(b), b.soon()).await.map_err(|error| error.chain())?;
        assert_eq!(touched, Touched::Written);
        Ok(())
    })
    .await;
    tokio::join!(run_idle_cycles(a), run_idle_cycles(b));
    write(a, LOST_WRITES + 1).await;
    wait_for_config(b, Some(LOST_WRITES + 1)).await;
    assert_lock_change_wakes(b, a).await;
    assert_eq!(counted, [1, 1], "the count when the first rolled-back view was returned");
    assert_eq!((a.dcs.rollbacks(), b.dcs.rollbacks()), (1, 1), "one rollback is counted once");
}

pub(super) async fn a81_a_restore_is_counted_and_members_continue(scene: Scene) {
    let (a, b) = past_a_backup(&scene).await;
    scene.stage.restore().await.expect("the store can be restored");
    recover(&a, &b, Some(BACKED_UP)).await;
}

pub(super) async fn a82_a_restore_is_counted_after_the_revision_has_passed_the_old_one(scene: Scene) {
    let (a, b) = past_a_backup(&scene).await;
    scene.stage.restore().await.expect("the store can be restored");
    let other = scene.member_of("-other", "c").await;
    wait_for_config(&other, None).await;
    for value in 0..LOST_WRITES * 4 {
        write(&other, value).await;
    }
    eventually("the lock", a.timing.retry_timeout * 6, || async {
        match a.dcs.attempt_to_acquire_leader(a.soon()).await {
            Ok(Acquisition::Won(_)) => Ok(()),
            outcome => Err(format!("{outcome:?}")),
        }
    })
    .await;
    let remedy = "see `KeyValueStore::detects_rollbacks`, or declare `Feature::MaskedRollbacks` in `lacks_feature`";
    assert_eq!(a.dcs.rollbacks(), 1, "the count when the acquisition returned; {remedy}");
    recover(&a, &b, Some(BACKED_UP)).await;
    assert_eq!(other.dcs.rollbacks(), 0, "it connected after the restore");
}

pub(super) async fn a83_a_wipe_is_counted_before_a_renewal_succeeds(scene: Scene) {
    let (a, b) = past_a_backup(&scene).await;
    a.wins().await;
    let seen = a.leader().await.expect("a leads");
    scene.stage.wipe().await.expect("the store can be wiped");
    // Connecting creates what the operator has to provide, such as a namespace.
    wait_for_config(&scene.member("c").await, None).await;
    let renewal = eventually("a renewal", a.timing.retry_timeout * 6, || async {
        a.dcs.renew_leader(&seen, a.soon()).await.map_err(|error| error.chain())
    })
    .await;
    let counted = a.dcs.rollbacks();
    assert!(matches!(renewal, Renewal::Renewed(_)), "the leader creates its lock again");
    recover(&a, &b, None).await;
    assert_eq!(counted, 1, "the count when the renewal returned");
}

pub(super) async fn a84_deleted_keys_are_no_rollback(scene: Scene) {
    let (a, b, outside) = (scene.member("a").await, scene.member("b").await, scene.outside().await);
    write(&a, 1).await;
    run_idle_cycles(&b).await;
    a.wins().await;
    b.view().await;
    // First the newest key, then all keys.
    outside.delete("leader").await;
    b.view().await;
    b.must("delete the cluster", b.dcs.delete_cluster(b.soon()).await);
    for member in [&a, &b] {
        wait_for_config(member, None).await;
    }
    write(&a, 2).await;
    for member in [&a, &b] {
        wait_for_config(member, Some(2)).await;
        assert_eq!(member.dcs.rollbacks(), 0);
    }
}
