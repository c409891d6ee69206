//! Trials for member keys, without expiry.

use super::Scene;
use crate::Touched;
use crate::model::MemberRecord;

pub(super) async fn a28_a_member_is_written_only_when_it_changed(scene: Scene) {
    let (a, outside) = (scene.member("a").await, scene.outside().await);
    assert_eq!(a.touch(&a.record()).await, Touched::Written);
    let first = outside.get("members/a").await.expect("it was written");
    for _ in 0..3 {
        a.view().await;
        let needed = if scene.profile.liveness_per_key { Touched::Written } else { Touched::Unchanged };
        assert_eq!(a.touch(&a.record()).await, needed);
    }
    let same = outside.get("members/a").await.expect("it is there");
    assert_eq!(same.value, first.value);
    assert_eq!(same == first, !scene.profile.liveness_per_key, "it was written without need, or not kept alive");
    let changed = MemberRecord { state: Some("stopped".to_owned()), ..a.record() };
    assert_eq!(a.touch(&changed).await, Touched::Written);
    let second = outside.get("members/a").await.expect("it is there");
    assert_ne!(second.revision, first.revision);
    assert_eq!(a.view().await.members.into_iter().map(|member| member.record).collect::<Vec<_>>(), [changed]);
}

pub(super) async fn a30_a_destroyed_handle_is_replaced_within_two_calls(scene: Scene) {
    let (a, outside) = (scene.member("a").await, scene.outside().await);
    a.touch(&a.record()).await;
    let before = outside.get("members/a").await.expect("it was written");
    outside.revoke(&before).await;
    assert_eq!(outside.get("members/a").await, None, "its handle took it along");
    for _ in 0..2 {
        tokio::time::sleep(a.timing.loop_wait).await;
        a.view().await;
        // The first call may only discover that the handle is gone.
        let _ = a.dcs.touch_member(&a.record(), a.soon()).await;
    }
    let after = outside.get("members/a").await.expect("it is back");
    assert_ne!(after.handle, before.handle);
}

pub(super) async fn a32_releasing_the_lock_leaves_the_member(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    a.wins().await;
    a.touch(&a.record()).await;
    assert!(a.releases().await);
    // A store that releases by ending the session may lose the member key, but for at most one cycle.
    a.view().await;
    a.touch(&a.record()).await;
    assert!(b.view().await.member(&a.name).is_some());
    assert!(a.acquires().await, "its handle is as good as before");
}

pub(super) async fn a32_member_and_leader_hang_on_one_handle(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    a.touch(&a.record()).await;
    a.wins().await;
    let view = b.view().await;
    let member = view.member(&a.name).and_then(|member| member.handle.clone());
    assert_eq!(view.leader.and_then(|leader| leader.handle), member);
}
