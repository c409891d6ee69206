//! Trials for fencing tokens, and for several elections on one client.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::Scene;
use super::client::Client;
use super::scene::{Actor, eventually, takes_at_most};
use crate::adapter::KeyValueDcs;
use crate::election::{Election, Leadership};
use crate::model::Announcement;
use crate::{Dcs, ErrorKind, InitializeWrite, Renewal, Timing};

async fn wins(election: &Election, scene: &Scene) -> Leadership {
    timeout(scene.max_key_lifetime() * 3, election.campaign()).await.expect("the lock becomes free").expect("the store can be used")
}

fn with_tokens(member: &Actor) -> Election {
    let timing = Timing { retry_timeout: member.timing.retry_timeout.min(member.timing.ttl - member.timing.loop_wait), ..member.timing };
    let builder = Election::builder(Arc::clone(&member.dcs), member.name.clone()).clock(Arc::clone(&member.clock)).timing(timing);
    builder.value(format!("{}:80 \"é\"", member.name)).start().expect("the timing of the harness is usable")
}

/// A load may be stale, for example if it comes from a cache that a watch feeds. Only the acquisition can tell that the lock is held.
pub(super) async fn a86_try_campaign_wins_a_lock_that_was_just_released(scene: Scene) {
    let start = |member: Actor| Election::start(member.dcs, member.name, member.clock, member.timing);
    let candidates = [start(scene.member("a").await), start(scene.member("b").await)];
    for round in 0..100 {
        // Each candidate leads twice in a row, so it follows both itself and the other one.
        let (next, other) = (&candidates[round / 2 % 2], &candidates[1 - round / 2 % 2]);
        let attempt = next.try_campaign().await.expect("the store can be used");
        let leadership = attempt.unwrap_or_else(|| panic!("round {round}: the lock is free, but `try_campaign` returned `None`"));
        assert!(other.try_campaign().await.expect("the store can be used").is_none(), "round {round}: the lock is held");
        leadership.resign().await.expect("the lock is released");
    }
}

pub(super) async fn e01_every_leadership_has_a_higher_token_and_observers_see_its_value(scene: Scene) {
    let observer = with_tokens(&scene.member("observer").await);
    let mut announcements = observer.announcements();
    let mut last = 0;
    // Each candidate is a new process, so the last token can only come from the store.
    for (name, resigns) in [("a", true), ("a", true), ("b", false), ("a", true)] {
        let election = with_tokens(&scene.member(name).await);
        let leadership = wins(&election, &scene).await;
        let token = leadership.fencing_token().expect("the builder's elections have tokens");
        assert!(token > last, "{token} after {last}");
        last = token;
        let seen = async {
            while announcements.next_leader().await != Some(Announcement::new(token, name.into(), format!("{name}:80 \"é\""))) {}
        };
        timeout(scene.timing.ttl, seen).await.expect("the observer sees the leader");
        if resigns {
            leadership.resign().await.expect("the lock is released");
        }
    }
}

pub(super) async fn e02_a_stalled_leader_cannot_take_the_token_of_its_successor(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    let announces = async |member: &Actor, token| {
        member.must("announce", member.dcs.announce(&Announcement::new(token, member.name.clone(), ""), member.soon()).await)
    };
    b.wins().await;
    assert!(announces(&b, 2).await && !announces(&b, 2).await, "a token is given out once, even to one candidate");
    assert!(!announces(&a, 1).await && !announces(&a, 2).await);
    for token in 3..13 {
        let (one, other) = tokio::join!(announces(&a, token), announces(&b, token));
        assert_ne!(one, other, "token {token}");
    }
}

pub(super) async fn e03_only_the_current_leader_updates_its_value(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    let updates = async |member: &Actor, token| {
        member.dcs.update_announcement(&Announcement::new(token, member.name.clone(), "new"), member.soon()).await
    };
    a.wins().await;
    a.must("announce", a.dcs.announce(&Announcement::new(2, a.name.clone(), "old"), a.soon()).await);
    match updates(&a, 2).await {
        // The method is optional.
        Err(error) if error.kind == ErrorKind::Misconfigured => return,
        outcome => assert!(a.must("update", outcome)),
    }
    assert!(!a.must("update", updates(&a, 1).await) && !b.must("update", updates(&b, 2).await));
    eventually("the new value", scene.timing.ttl, || async {
        b.must("load", b.dcs.load(b.soon()).await);
        let stored = b.dcs.announcement();
        if stored == Some(Announcement::new(2, a.name.clone(), "new")) { Ok(()) } else { Err(format!("{stored:?}")) }
    })
    .await;
}

pub(super) async fn e04_a_renewal_reveals_a_leader_that_came_and_went(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    let leads = async |member: &Actor, token| {
        member.wins().await;
        assert!(member.must("announce", member.dcs.announce(&Announcement::new(token, member.name.clone(), ""), member.soon()).await));
    };
    leads(&a, 1).await;
    let seen = eventually("the lock and its token", scene.timing.ttl, || async {
        a.must("load", a.dcs.load(a.soon()).await).leader.filter(|_| a.dcs.announcement().is_some()).ok_or_else(String::new)
    })
    .await;
    a.must("release", a.dcs.release_leader(None, a.soon()).await);
    leads(&b, 2).await;
    b.must("release", b.dcs.release_leader(None, b.soon()).await);
    if a.must("renew", a.dcs.renew_leader(&seen, a.soon()).await) != Renewal::Lost {
        // A direct `Dcs` may leave this to the next load.
        if a.dcs.key_value_store().is_none() {
            a.must("load", a.dcs.load(a.soon()).await);
        }
        assert_eq!(a.dcs.announcement().map(|stored| stored.token), Some(2));
    }
}

pub(super) async fn e05_an_election_refuses_the_name_of_a_database_cluster(scene: Scene) {
    let a = scene.member("a").await;
    a.must("initialize", a.dcs.initialize(InitializeWrite::CreateOnly, "7710433467121207389", a.soon()).await);
    eventually("the key", scene.timing.ttl, || async { a.must("load", a.dcs.load(a.soon()).await).initialize.ok_or_else(String::new) })
        .await;
    let refusal = with_tokens(&a).campaign().await.expect_err("the lock is the cluster's");
    assert_eq!(refusal.kind, ErrorKind::Misconfigured, "{}", refusal.chain());
}

fn adapter(scene: &Scene, client: &Client, election: &str, ttl: Duration) -> (Arc<dyn Dcs>, Timing) {
    let timing = Timing { ttl, ..scene.timing };
    let (store, clock) = (Arc::clone(&client.store), Arc::clone(&client.clock));
    (Arc::new(KeyValueDcs::new(store, clock, scene.path(election), client.name.as_str().into(), timing)), timing)
}

fn join(scene: &Scene, client: &Client, election: &str, ttl: Duration) -> Election {
    let (dcs, timing) = adapter(scene, client, election, ttl);
    Election::start(dcs, client.name.as_str().into(), Arc::clone(&client.clock), timing)
}

pub(super) async fn s01_a_shorter_ttl_on_the_same_client_gives_no_second_leader(scene: Scene) {
    let ((a, link), b) = (scene.client_behind_link("a").await, scene.client("b").await);
    let long = join(&scene, &a, "", scene.timing.ttl * 2);
    let leadership = wins(&long, &scene).await;
    let short = join(&scene, &a, "short", scene.timing.ttl);
    let _other = wins(&short, &scene).await;
    sleep(scene.timing.loop_wait * 2).await;
    link.cut().await;
    b.assert_key_outlives("leader", leadership.lease().expect("it still leads")).await;
}

pub(super) async fn s02_elections_on_one_client_hand_over_promptly(scene: Scene) {
    // Without its wake-up a candidate would notice the free lock only after `loop_wait`.
    let ttl = scene.timing.ttl * 3;
    let mut scene = scene;
    scene.timing.loop_wait = ttl / 3;
    let (a, b) = (scene.client("a").await, scene.client("b").await);
    let pairs: Vec<_> = ["1", "2", "3"].map(|name| (join(&scene, &a, name, ttl), join(&scene, &b, name, ttl))).into();
    for (first, second) in &pairs {
        takes_at_most("a hand-over", Duration::from_millis(1_500), async || {
            let leadership = wins(first, &scene).await;
            let resign = async {
                sleep(Duration::from_millis(500)).await;
                // This election starts waiting after `second`, and must not take over the client's watch from it.
                let _bystander = join(&scene, &b, "bystander", ttl);
                sleep(Duration::from_millis(500)).await;
                let begun = Instant::now();
                leadership.resign().await.expect("the lock is released");
                begun
            };
            let (begun, next) = tokio::join!(resign, wins(second, &scene));
            let took = begun.elapsed();
            next.resign().await.expect("the lock is released");
            took
        })
        .await;
    }
}

pub(super) async fn s03_an_abandoned_lock_expires_although_its_client_is_in_use(scene: Scene) {
    let (a, b) = (scene.client("a").await, scene.client("b").await);
    let other = join(&scene, &a, "other", scene.timing.ttl);
    let leadership = wins(&other, &scene).await;
    let (dcs, timing) = adapter(&scene, &a, "", scene.timing.ttl);
    let stuck = Actor { dcs, name: "a".into(), timing, clock: Arc::clone(&a.clock) };
    stuck.touch(&stuck.record()).await;
    b.assert_key_outlives("leader", stuck.wins().await).await;
    eventually("the expiry of both keys", scene.max_key_lifetime(), || async {
        b.get("leader").await.or(b.get("members/a").await).map_or(Ok(()), |entry| Err(format!("{entry:?}")))
    })
    .await;
    assert!(leadership.lease().is_ok(), "the other election is not affected");
    stuck.wins().await;
}
