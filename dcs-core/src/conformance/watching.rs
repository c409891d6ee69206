//! Trials for waiting for changes.

use std::future::Future;
use std::time::Duration;

use serde_json::Map;

use super::Scene;
use super::scene::{Actor, eventually, takes_at_most};
use crate::model::{FailoverRequest, Lsn, MemberRecord, Status, Tags};
use crate::{Interest, MemberInterest, Wake};

/// The maximum delay between an event and the end of the wait.
const MAX_WAKE_LATENCY: Duration = Duration::from_secs(1);
/// How long a trial waits before it triggers the event.
const EVENT_DELAY: Duration = Duration::from_millis(300);

/// Starts a wait on `watcher` and triggers `cause` shortly afterwards. Returns why the wait ended, and how long after the cause.
async fn wait_while(watcher: &Actor, interest: Interest, cause: impl Future<Output = ()>) -> (Wake, Duration) {
    let timeout = watcher.timing.loop_wait.max(Duration::from_secs(5));
    let cause = async {
        tokio::time::sleep(EVENT_DELAY).await;
        cause.await;
        watcher.clock.now()
    };
    let wait = async {
        let wake = watcher.dcs.wait(interest, timeout).await;
        (wake, watcher.clock.now())
    };
    let ((wake, ended), caused) = tokio::join!(wait, cause);
    (wake, ended.saturating_since(caused))
}

async fn wakes(watcher: &Actor, interest: Interest, cause: impl Future<Output = ()>) {
    let after = wakes_after(watcher, interest, cause).await;
    assert!(after <= MAX_WAKE_LATENCY, "{watcher:?} woke {after:?} after it");
}

/// Asserts that `cause` wakes `watcher`, and returns the wake-up latency.
async fn wakes_after(watcher: &Actor, interest: Interest, cause: impl Future<Output = ()>) -> Duration {
    watcher.view().await;
    let (wake, after) = wait_while(watcher, interest, cause).await;
    assert_eq!(wake, Wake::Changed, "{watcher:?} slept through it");
    after
}

async fn does_not_wake(watcher: &Actor, interest: Interest, cause: impl Future<Output = ()>) {
    watcher.view().await;
    let (wake, _) = wait_while(watcher, interest, cause).await;
    assert_eq!(wake, Wake::TimedOut, "{watcher:?} woke");
}

fn status(lsn: u64) -> Status {
    Status { last_lsn: Lsn(lsn), ..Status::default() }
}

async fn write_status(member: &Actor, lsn: u64) {
    member.must("write status", member.dcs.write_status(&status(lsn), false, member.soon()).await);
}

pub(super) async fn a46_a_release_wakes_within_a_second(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    takes_at_most("waking", MAX_WAKE_LATENCY, async || {
        a.wins().await;
        wakes_after(&b, Interest::FOLLOWER, async { assert!(a.releases().await) }).await
    })
    .await;
}

pub(super) async fn a47_an_expiry_wakes_within_two_seconds(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    takes_at_most("waking", Duration::from_secs(2), async || {
        let lease = a.wins().await;
        b.view().await;
        let (wake, _) = b.waits(Interest::FOLLOWER, scene.max_key_lifetime() * 2).await;
        let woken = b.clock.now();
        assert_eq!(wake, Wake::Changed);
        assert_eq!(b.leader().await, None, "it woke too early, or the expiry is not to be seen");
        woken - (lease.sent_at() + scene.max_key_lifetime())
    })
    .await;
}

pub(super) async fn a48_a_new_leader_wakes(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    wakes(&b, Interest::FOLLOWER, async { assert!(a.acquires().await) }).await;
}

pub(super) async fn a49_a_changed_configuration_wakes(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    let write = async |number: u64| {
        let config = Map::from_iter([("ttl".to_owned(), number.into())]);
        a.must("write config", a.dcs.set_config(&config, None, a.soon()).await);
    };
    write(1).await;
    wakes(&b, Interest::FOLLOWER, write(2)).await;
    wakes(&b, Interest::LEADER, write(3)).await;
}

pub(super) async fn a49_a_failover_request_wakes(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    let request_switchover = async |leader: &str| {
        let request = FailoverRequest { leader: Some(leader.into()), ..FailoverRequest::default() };
        a.must("write failover", a.dcs.set_failover(&request, None, a.soon()).await);
    };
    wakes(&b, Interest::LEADER, request_switchover("b")).await;
    wakes(&b, Interest::FOLLOWER, request_switchover("a")).await;
}

pub(super) async fn a50_a_status_write_wakes_the_others_and_not_its_writer(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    a.wins().await;
    if scene.profile.watches_everything {
        wakes(&b, Interest::FOLLOWER, write_status(&a, 1)).await;
    }
    if !scene.filters_own_writes {
        return leader_loop_comes_to_rest(&a).await;
    }
    does_not_wake(&a, Interest::LEADER, write_status(&a, 2)).await;
    // The waits above used up much of the lock's ttl, so renew it.
    assert!(a.run_leader_cycle().await.is_some());
    // The leader is not woken by its own writes to the keys that always wake other members, either.
    let own = async {
        a.must("write config", a.dcs.set_config(&Map::new(), None, a.soon()).await);
        a.must("clear failover", a.dcs.set_failover(&FailoverRequest::default(), None, a.soon()).await);
        assert!(a.run_leader_cycle().await.is_some());
    };
    does_not_wake(&a, Interest::LEADER, own).await;
}

/// A watch may report the client's own write. That costs an extra cycle now and then, but must not turn the leader's loop into a busy loop.
async fn leader_loop_comes_to_rest(leader: &Actor) {
    const CYCLES: u64 = 5;
    for cycle in 0..CYCLES {
        assert!(leader.run_leader_cycle().await.is_some());
        write_status(leader, 2 + cycle).await;
        let (wake, _) = leader.waits(Interest::LEADER, MAX_WAKE_LATENCY).await;
        if wake == Wake::TimedOut {
            return;
        }
    }
    panic!("the leader's own writes woke it after each of {CYCLES} cycles");
}

pub(super) async fn a51_a_member_key_wakes_only_who_asks_for_it(scene: Scene) {
    let (a, b, c) = (scene.member("a").await, scene.member("b").await, scene.member("c").await);
    let touch = async |member: &Actor, state: &str, lsn: u64| {
        let record = MemberRecord { state: Some(state.to_owned()), xlog_location: Some(Lsn(lsn)), ..member.record() };
        member.touch(&record).await;
    };
    let of_members = |members| Interest { members, ..Interest::FOLLOWER };
    does_not_wake(&b, of_members(MemberInterest::None), touch(&a, "running", 1)).await;
    does_not_wake(&b, Interest::LEADER, touch(&a, "running", 2)).await;
    if scene.profile.watches_everything {
        wakes(&b, of_members(MemberInterest::Any), touch(&a, "running", 3)).await;
        wakes(&b, Interest::LEADER, touch(&a, "starting", 3)).await;
        wakes(&b, Interest::FOLLOWER, touch(&a, "running", 3)).await;
        wakes(&b, Interest::LEADER, touch(&c, "running", 1)).await;
        // Setting `nosync` also wakes the leader: commits wait for this member until the leader sees the tag.
        let tags = Tags(Map::from_iter([("nosync".to_owned(), true.into())]));
        let nosync_record = MemberRecord { tags, ..a.record() };
        wakes(&b, Interest::LEADER, async {
            a.touch(&nosync_record).await;
        })
        .await;
    }
}

pub(super) async fn a52_wake_ends_a_wait_and_a_wake_before_it_ends_the_next(scene: Scene) {
    let a = scene.member("a").await;
    a.view().await;
    let is_used_up = async || {
        let (wake, _) = a.waits(Interest::FOLLOWER, Duration::from_secs(1)).await;
        assert_eq!(wake, Wake::TimedOut, "the wake-up was used up");
    };
    takes_at_most("the end of a wait", Duration::from_millis(500), async || {
        let (wake, after) = wait_while(&a, Interest::FOLLOWER, async { a.dcs.wake() }).await;
        assert_eq!(wake, Wake::Changed);
        is_used_up().await;
        after
    })
    .await;
    takes_at_most("a wait after a wake-up", Duration::from_millis(500), async || {
        a.dcs.wake();
        let (wake, took) = a.waits(Interest::FOLLOWER, Duration::from_secs(10)).await;
        assert_eq!(wake, Wake::Changed);
        is_used_up().await;
        took
    })
    .await;
}

pub(super) async fn a53_nothing_happening_ends_a_wait_in_time(scene: Scene) {
    let a = scene.member("a").await;
    a.view().await;
    for interest in [Interest::FOLLOWER, Interest::LEADER] {
        for timeout in [Duration::from_millis(300), Duration::from_secs(2)] {
            takes_at_most("a wait", timeout + Duration::from_millis(1_500), async || {
                let (wake, took) = a.waits(interest, timeout).await;
                assert_eq!(wake, Wake::TimedOut);
                assert!(took + Duration::from_millis(100) >= timeout, "{took:?} instead of {timeout:?}");
                took
            })
            .await;
        }
    }
}

pub(super) async fn a54_a_change_during_a_cut_is_noticed_after_it(scene: Scene) {
    let (a, (b, link)) = (scene.member("a").await, scene.member_behind_link("b").await);
    // Two seconds after reconnecting, which takes an attempt and a pause.
    let within = Duration::from_secs(2) + link.attempt() + Duration::from_secs(2);
    takes_at_most("noticing it", within, async || {
        a.wins().await;
        b.view().await;
        let cut = async {
            tokio::time::sleep(EVENT_DELAY).await;
            link.cut().await;
            assert!(a.releases().await);
            tokio::time::sleep(Duration::from_secs(1)).await;
            link.heal().await;
            b.clock.now()
        };
        let wait = async {
            let (wake, _) = b.waits(Interest::FOLLOWER, Duration::from_secs(30)).await;
            (wake, b.clock.now())
        };
        let ((wake, woken), healed) = tokio::join!(wait, cut);
        assert_eq!(wake, Wake::Changed);
        woken.saturating_since(healed)
    })
    .await;
}

pub(super) async fn a55_a_thousand_status_writes_do_not_make_the_waiter_spin(scene: Scene) {
    const WRITES: u64 = 1000;
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    b.view().await;
    let write = async {
        for lsn in 1..=WRITES {
            write_status(&a, lsn).await;
        }
    };
    let (mut loads, mut woken) = (0, false);
    let watch = async {
        loop {
            let (wake, _) = b.waits(Interest::FOLLOWER, b.timing.loop_wait).await;
            loads += 1;
            woken |= wake == Wake::Changed;
            if b.view().await.status.last_lsn == Lsn(WRITES) {
                return;
            }
        }
    };
    tokio::join!(write, watch);
    assert!(woken || !scene.profile.watches_everything, "nothing woke it");
    assert!(loads <= WRITES + 10, "{loads} loads for {WRITES} writes");
    // Any pending changes are reported once, and then waits time out.
    eventually("quiet", Duration::from_secs(10), || async {
        match b.waits(Interest::FOLLOWER, Duration::from_millis(500)).await {
            (Wake::TimedOut, _) => Ok(()),
            (Wake::Changed, took) => Err(format!("woken after {took:?}")),
        }
    })
    .await;
}
