//! Trials for views while a watch runs. A store may serve them from a cache, but the caller must not see a difference.

use std::time::Duration;

use serde_json::{Map, Value};
use tokio::time::Instant;

use super::Scene;
use super::scene::{Actor, eventually};
use crate::model::{ClusterView, Lsn, MemberRecord, Revision};
use crate::{Interest, Wake, Write};

/// The time allowed for a watch to start, and for the store to observe that nothing changes.
const WARM_UP: Duration = Duration::from_millis(500);

fn config(number: u64) -> Map<String, Value> {
    Map::from_iter([("number".to_owned(), number.into())])
}

pub(super) fn number(view: &ClusterView) -> Option<u64> {
    view.config.as_ref()?.data.as_ref()?.get("number")?.as_u64()
}

pub(super) async fn write(member: &Actor, value: u64) -> Revision {
    match member.must("write config", member.dcs.set_config(&config(value), None, member.soon()).await) {
        Write::Applied(revision) => revision,
        Write::Refused => panic!("nothing was asked of the configuration"),
    }
}

/// Runs three idle agent cycles: load, publish, wait.
pub(super) async fn run_idle_cycles(member: &Actor) {
    for _ in 0..3 {
        member.view().await;
        member.touch(&member.record()).await;
        member.waits(Interest::FOLLOWER, WARM_UP).await;
    }
}

pub(super) async fn a76_what_woke_a_member_is_in_its_next_view(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    write(&a, 0).await;
    run_idle_cycles(&b).await;
    for round in 1..=20 {
        let change = async {
            tokio::task::yield_now().await;
            write(&a, round).await
        };
        let wait = async {
            let (wake, _) = b.waits(Interest::FOLLOWER, Duration::from_secs(5)).await;
            assert_eq!(wake, Wake::Changed, "round {round}");
            b.view().await
        };
        let (written, view) = tokio::join!(change, wait);
        // The previous round's write may have caused the wake-up, in which case this round's write is not visible yet.
        let newest = number(&view).expect("it was written");
        assert!(newest + 1 >= round, "round {round}: woken and shown {newest}");
        eventually("the newest configuration", Duration::from_secs(2), || async {
            let view = b.view().await;
            if number(&view) != Some(round) {
                return Err(format!("{:?}", number(&view)));
            }
            assert_eq!(view.config.map(|config| config.revision), Some(written.clone()), "round {round}");
            Ok(())
        })
        .await;
    }
}

pub(super) async fn a77_a_member_is_shown_its_own_writes_while_its_watch_runs(scene: Scene) {
    let a = scene.member("a").await;
    write(&a, 0).await;
    run_idle_cycles(&a).await;
    for round in 1..=30 {
        let written = write(&a, round).await;
        let view = a.view().await;
        assert_eq!(number(&view), Some(round));
        assert_eq!(view.config.map(|config| config.revision), Some(written), "round {round}");

        let record = MemberRecord { xlog_location: Some(Lsn(round)), ..a.record() };
        a.touch(&record).await;
        let view = a.view().await;
        let shown = view.members.iter().find(|member| member.name == a.name).and_then(|member| member.record.xlog_location);
        assert_eq!(shown, Some(Lsn(round)), "round {round}");
    }
    a.wins().await;
    assert_eq!(a.leader().await.map(|leader| leader.name), Some(a.name.clone()));
    assert!(a.releases().await);
    assert_eq!(a.leader().await, None);
    a.must("delete the cluster", a.dcs.delete_cluster(a.soon()).await);
    assert_eq!(number(&a.view().await), None);
}

/// Must hold: case 10
pub(super) async fn a78_a_member_that_is_cut_off_is_not_shown_the_past_for_long(scene: Scene) {
    let (a, (b, link)) = (scene.member("a").await, scene.member_behind_link("b").await);
    write(&a, 0).await;
    run_idle_cycles(&b).await;
    link.cut().await;
    write(&a, 1).await;
    let cut = Instant::now();
    // Allows for one cycle, followed by one request that must fail.
    let longest = b.timing.loop_wait + b.timing.retry_timeout * 2;
    eventually("that nothing is shown", longest, || async {
        match b.dcs.load(b.soon()).await {
            Ok(view) => Err(format!("{:?} after {:?}", number(&view), cut.elapsed())),
            Err(_) => Ok(()),
        }
    })
    .await;
    link.heal().await;
    eventually("a view", b.timing.retry_timeout * 3, || async {
        let view = b.dcs.load(b.soon()).await.map_err(|error| error.chain())?;
        assert_eq!(number(&view), Some(1), "what is shown is what is there");
        Ok(())
    })
    .await;
}

/// Waits until a change of the lock by `writer` ends a wait of `watcher`. The lock must be free, or held by `writer`.
pub(super) async fn assert_lock_change_wakes(watcher: &Actor, writer: &Actor) {
    eventually("a wake-up", watcher.timing.retry_timeout * 6, || async {
        watcher.view().await;
        watcher.touch(&watcher.record()).await;
        // Drains wake-ups with other causes.
        if watcher.waits(Interest::FOLLOWER, Duration::ZERO).await.0 == Wake::Changed {
            return Err("it was woken before the change".to_owned());
        }
        if !writer.releases().await {
            writer.attempt().await;
        }
        match watcher.waits(Interest::FOLLOWER, watcher.timing.loop_wait).await {
            (Wake::Changed, _) => Ok(()),
            (Wake::TimedOut, _) => Err("the wait timed out".to_owned()),
        }
    })
    .await;
}

pub(super) async fn a80_a_silent_watch_does_not_freeze_the_view_and_is_replaced(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member_for_silence("b").await);
    write(&a, 0).await;
    eventually("an open watch", b.timing.retry_timeout * 3, || async {
        run_idle_cycles(&b).await;
        scene.stage.silence_watches().map_err(|error| error.to_string())
    })
    .await;
    write(&a, 1).await;
    let written = Instant::now();
    loop {
        let age = written.elapsed();
        if number(&b.view().await) == Some(1) {
            break;
        }
        assert!(age <= b.timing.loop_wait * 3 / 2, "the view lacks a write from {age:?} ago");
        b.touch(&b.record()).await;
        b.waits(Interest::FOLLOWER, Duration::from_millis(100)).await;
    }
    assert_lock_change_wakes(&b, &a).await;
    assert_eq!(b.dcs.rollbacks(), 0);
}
