//! Lease rules when operations are slow but every node is alive.

use std::time::Duration;

use dcs_core::fault::{Call, Connection, Fault};
use dcs_core::model::{MemberName, Role};
use dcs_core::{Deadline, LeaderLease};
use serde_json::{Value, json};

use super::world::PrePromote;
use super::{Cluster, Node, is_leader, settings};
use crate::decide::state::action::{Answer, Task};
use crate::decide::state::failsafe::Appeal;
use crate::settings::{WatchdogMode, WatchdogSettings};

const SECOND: Duration = Duration::from_secs(1);

async fn configure(node: &Node, changes: Value) {
    let mut document = json!({"ttl": 30, "loop_wait": 10, "retry_timeout": 10}).as_object().cloned().expect("an object");
    document.extend(changes.as_object().cloned().expect("an object"));
    node.handle.dcs().set_config(&document, None, Deadline::after(SECOND * 5)).await.expect("written");
}

async fn owner(node: &Node) -> Option<MemberName> {
    node.handle.dcs().load(Deadline::after(SECOND * 5)).await.expect("loaded").leader_name().cloned()
}

/// Hardening rule X1: nothing slow stands between a loaded view and the renewal.
#[tokio::test(start_paused = true)]
async fn x1_a_leader_renews_its_lock_before_it_looks_at_a_server_that_does_not_answer() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.of_three().await;
    cluster.world.change("a", |server| server.stuck = true);
    let woken = cluster.clock.now();
    a.handle.wake();
    tokio::time::sleep(SECOND).await;
    let lease = a.handle.snapshot().lease.expect("it leads");
    assert!(lease.sent_at() >= woken, "{lease:?}");
}

/// Hardening rule X1: the store counts from when it applied the renewal, which the agent cannot know.
#[tokio::test(start_paused = true)]
async fn x1_a_lease_is_counted_from_before_the_request_and_not_from_the_answer() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.of_three().await;
    let valid_until = || a.handle.snapshot().lease.map(|lease| lease.valid_until());
    let before = valid_until();
    // Another cycle may follow at once, whose renewal must not be the one that is seen.
    for _ in 0..2 {
        a.plan.next(Some(Call::Renew), Fault::Delay(SECOND * 2));
    }
    a.handle.wake();
    cluster.until(SECOND * 5, "the lock is renewed", || valid_until() != before).await;
    let answered = cluster.clock.now();
    assert!(valid_until() <= Some(answered + SECOND * 28), "{before:?} {:?}, answered at {answered:?}", valid_until());
}

/// Hardening rule X1: a device that is fed for an old renewal would fire after the lock has expired.
#[tokio::test(start_paused = true)]
async fn x1_a_renewal_whose_answer_comes_late_does_not_feed_the_watchdog() {
    let cluster = Cluster::new();
    let watchdog = WatchdogSettings { mode: WatchdogMode::Required, safety_margin: 1, ..WatchdogSettings::default() };
    let leader = cluster.node_with(settings("a").with_watchdog(watchdog), "a").await;
    cluster.until(SECOND * 30, "it leads", || is_leader(&leader) && leader.watchdog.last_fed().is_some()).await;
    let renewed = || leader.handle.snapshot().lease.map(|lease| lease.sent_at());
    let (before, fed) = (renewed(), leader.watchdog.last_fed());
    leader.plan.next(Some(Call::Renew), Fault::Delay(SECOND * 2));
    cluster.until(SECOND * 15, "the lock is renewed", || renewed() > before).await;
    tokio::time::sleep(SECOND).await;
    assert_eq!(leader.watchdog.last_fed(), fed);
    cluster.until(SECOND * 11, "the next renewal feeds it", || leader.watchdog.last_fed() > fed).await;
}

/// Hardening rule X1: the renewal that makes the life of the lock shorter may be applied without its answer arriving.
#[tokio::test(start_paused = true)]
async fn x1_a_lease_is_shortened_before_the_store_is_told_of_a_shorter_ttl() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.of_three().await;
    let lease = a.handle.snapshot().lease.expect("it leads");
    a.plan.next(Some(Call::Renew), Fault::Delay(SECOND * 3));
    configure(&b, json!({"ttl": 20, "loop_wait": 5, "retry_timeout": 5})).await;
    a.handle.wake();
    tokio::time::sleep(SECOND).await;
    let held = a.guard.holds().expect("others could take over");
    assert!(held.until < lease.sent_at() + SECOND * 20, "{held:?} {lease:?}");
}

/// The script that comes before a promotion may take longer than the lease lasts.
#[tokio::test(start_paused = true)]
async fn a_promotion_that_is_ready_only_when_its_lease_has_ended_does_not_happen() {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.of_three().await;
    for name in ["b", "c"] {
        cluster.world.change(name, |server| server.pre_promote = PrePromote::Takes(SECOND * 45));
    }
    a.task.abort();
    cluster.world.change("a", |server| server.running = false);
    cluster.until(SECOND * 60, "somebody has the lock", || is_leader(&b) || is_leader(&c)).await;
    let (name, winner) = if is_leader(&b) { ("b", &b) } else { ("c", &c) };
    winner.plan.set_connection(Connection::Silent);
    let before = cluster.world.server(name).timeline;
    tokio::time::sleep(SECOND * 90).await;
    assert_eq!(cluster.world.server(name).timeline, before, "it was promoted without the lock");
}

/// Hardening rule X1: the request has waited in the mailbox while the fence stopped the server.
#[tokio::test(start_paused = true)]
async fn x1_a_restart_does_not_bring_up_a_primary_without_a_lease() {
    let cluster = Cluster::new();
    let mut engine = cluster.agent(settings("a"), "a").engine;
    cluster.world.change("a", |server| (server.data, server.primary) = (true, true));
    engine.postgres.set_role(Role::Demoted);
    assert!(engine.start_task(Task::Restart { timeout: SECOND * 10 }, None));
    tokio::time::sleep(SECOND * 60).await;
    assert!(!cluster.world.server("a").running);
}

/// Hardening rule X19.
#[tokio::test(start_paused = true)]
async fn x19_a_primary_that_cannot_be_stopped_keeps_the_lock_until_it_is() {
    let cluster = Cluster::new();
    let required = WatchdogSettings { mode: WatchdogMode::Required, ..WatchdogSettings::default() };
    let leader = cluster.node_with(settings("a").with_watchdog(required), "a").await;
    cluster.until(SECOND * 30, "it leads", || is_leader(&leader) && cluster.world.writable() == ["a"]).await;
    // After a pause its device is gone: it must step down.
    configure(&leader, json!({"pause": true})).await;
    cluster.until(SECOND * 12, "it is paused", || leader.watchdog.deeds().last().is_some_and(|deed| deed == "closed")).await;
    leader.watchdog.there.store(false, std::sync::atomic::Ordering::Relaxed);
    cluster.world.change("a", |server| server.unstoppable = true);
    configure(&leader, json!({"pause": false})).await;
    for _ in 0..60 {
        tokio::time::sleep(SECOND).await;
        assert_eq!((owner(&leader).await, cluster.world.writable()), (Some("a".into()), vec!["a".to_owned()]));
    }
    cluster.world.change("a", |server| server.unstoppable = false);
    cluster.until(SECOND * 12, "it has stopped", || cluster.world.writable().is_empty()).await;
    tokio::time::sleep(SECOND).await;
    assert_eq!(owner(&leader).await, None);
}

/// Hard case 97, with hardening rule X7: slow links are no reason to stop, as long as the lease lasts.
#[tokio::test(start_paused = true)]
async fn hard_case_97_the_others_have_until_the_end_of_the_lease_to_give_their_word() {
    for (hesitates, goes_on) in [(SECOND * 2, true), (SECOND * 60, false)] {
        let cluster = Cluster::new();
        let nodes = cluster.of_three().await;
        configure(&nodes[0], json!({"failsafe_mode": true})).await;
        tokio::time::sleep(SECOND * 21).await;
        cluster.world.change("b", |server| server.hesitates = hesitates);
        nodes.iter().for_each(|node| node.plan.set_connection(Connection::Silent));
        tokio::time::sleep(SECOND * 60).await;
        assert_eq!(cluster.world.writable() == ["a"], goes_on, "{hesitates:?}");
        assert_eq!(cluster.world.server("a").aborted, 0, "there was time to stop in order");
    }
}

/// Hardening rule X7. With no other members the failsafe check passes immediately, as it does for an agent that was frozen while the
/// responses arrived.
#[tokio::test(start_paused = true)]
async fn x7_a_word_after_the_end_of_the_lease_extends_nothing() {
    let cluster = Cluster::new();
    let mut engine = cluster.agent(settings("a"), "a").engine;
    engine.report(crate::decide::events::Event::LockRenewed(LeaderLease::granted(cluster.clock.now(), SECOND * 30), true));
    let appeal = Appeal { targets: Vec::new(), slots: None };
    assert!(matches!(engine.ask_for_word(&appeal).await, Answer::Word(Some(_))));
    tokio::time::sleep(SECOND * 30).await;
    assert!(matches!(engine.ask_for_word(&appeal).await, Answer::Word(None)));
}

#[tokio::test(start_paused = true)]
async fn at_ttl_5_a_slow_cycle_does_not_delay_the_renewal() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.of_three().await;
    configure(&a, json!({"ttl": 5, "loop_wait": 1, "retry_timeout": 2, "quorate": {"low_ttl": true}})).await;
    cluster.until(SECOND * 20, "the ttl is in force", || a.handle.snapshot().settings.global.ttl == SECOND * 5).await;
    tokio::time::sleep(SECOND * 3).await;
    cluster.world.change("a", |server| server.stuck = true);
    for _ in 0..70 {
        tokio::time::sleep(SECOND / 10).await;
        let age = cluster.clock.now().saturating_since(a.handle.snapshot().lease.expect("it leads").sent_at());
        assert!(age < SECOND * 3 / 2, "{age:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn renewal_waits_for_no_other_write() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.of_three().await;
    configure(&a, json!({"ttl": 20, "loop_wait": 2, "retry_timeout": 9})).await;
    tokio::time::sleep(SECOND * 12).await;
    // The write of `/sync`, and those of the cycles after it.
    configure(&a, json!({"ttl": 20, "loop_wait": 2, "retry_timeout": 9, "synchronous_mode": true})).await;
    for _ in 0..5 {
        a.plan.next(Some(Call::Put), Fault::DropRequest);
    }
    for _ in 0..300 {
        tokio::time::sleep(SECOND / 10).await;
        let age = cluster.clock.now().saturating_since(a.handle.snapshot().lease.expect("it leads").sent_at());
        assert!(age < SECOND * 3, "{age:?}");
    }
    assert_eq!(a.plan.left(), 0);
}
