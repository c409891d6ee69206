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

async fn lock_owner(node: &Node) -> Option<MemberName> {
    node.handle.dcs().load(Deadline::after(SECOND * 5)).await.expect("loaded").leader_name().cloned()
}

/// Hardening rule X1: no slow step runs between loading the view and renewing the lock.
#[tokio::test(start_paused = true)]
async fn leader_renews_lock_before_polling_hung_server() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.three_nodes().await;
    cluster.world.change("a", |server| server.query_hangs = true);
    let woken = cluster.clock.now();
    a.handle.wake();
    tokio::time::sleep(SECOND).await;
    let lease = a.handle.snapshot().lease.expect("a leads");
    assert!(lease.sent_at() >= woken, "{lease:?}");
}

/// Hardening rule X1: the store counts the TTL from the moment it applied the renewal, which the agent cannot know.
#[tokio::test(start_paused = true)]
async fn lease_starts_at_request_not_at_response() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.three_nodes().await;
    let valid_until = || a.handle.snapshot().lease.map(|lease| lease.valid_until());
    let before = valid_until();
    // A second cycle may follow immediately. Delay its renewal too, so that the test observes a delayed one.
    for _ in 0..2 {
        a.plan.next(Some(Call::Renew), Fault::Delay(SECOND * 2));
    }
    a.handle.wake();
    cluster.until(SECOND * 5, "the lock is renewed", || valid_until() != before).await;
    let responded_at = cluster.clock.now();
    assert!(valid_until() <= Some(responded_at + SECOND * 28), "{before:?} {:?}, response at {responded_at:?}", valid_until());
}

/// Hardening rule X1: a watchdog that is fed for an old renewal would fire only after the lock has expired.
#[tokio::test(start_paused = true)]
async fn late_renewal_response_does_not_feed_watchdog() {
    let cluster = Cluster::new();
    let watchdog = WatchdogSettings { mode: WatchdogMode::Required, safety_margin: 1, ..WatchdogSettings::default() };
    let leader = cluster.node_with(settings("a").with_watchdog(watchdog), "a").await;
    cluster.until(SECOND * 30, "a leads", || is_leader(&leader) && leader.watchdog.last_fed().is_some()).await;
    let renewed = || leader.handle.snapshot().lease.map(|lease| lease.sent_at());
    let (before, fed) = (renewed(), leader.watchdog.last_fed());
    leader.plan.next(Some(Call::Renew), Fault::Delay(SECOND * 2));
    cluster.until(SECOND * 15, "the lock is renewed", || renewed() > before).await;
    tokio::time::sleep(SECOND).await;
    assert_eq!(leader.watchdog.last_fed(), fed);
    cluster.until(SECOND * 11, "the next renewal feeds the watchdog", || leader.watchdog.last_fed() > fed).await;
}

/// Hardening rule X1: the store may apply the renewal that shortens the lock's TTL, although the response never arrives.
#[tokio::test(start_paused = true)]
async fn lease_is_shortened_before_shorter_ttl_is_sent() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.three_nodes().await;
    let lease = a.handle.snapshot().lease.expect("a leads");
    a.plan.next(Some(Call::Renew), Fault::Delay(SECOND * 3));
    configure(&b, json!({"ttl": 20, "loop_wait": 5, "retry_timeout": 5})).await;
    a.handle.wake();
    tokio::time::sleep(SECOND).await;
    let held = a.guard.current_hold().expect("the guard is armed");
    assert!(held.until < lease.sent_at() + SECOND * 20, "{held:?} {lease:?}");
}

/// The `pre_promote` script may take longer than the lease lasts.
#[tokio::test(start_paused = true)]
async fn promotion_is_abandoned_after_lease_expires() {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.three_nodes().await;
    for name in ["b", "c"] {
        cluster.world.change(name, |server| server.pre_promote = PrePromote::Takes(SECOND * 45));
    }
    a.task.abort();
    cluster.world.change("a", |server| server.running = false);
    cluster.until(SECOND * 60, "a standby has the lock", || is_leader(&b) || is_leader(&c)).await;
    let (name, winner) = if is_leader(&b) { ("b", &b) } else { ("c", &c) };
    winner.plan.set_connection(Connection::Silent);
    let before = cluster.world.server(name).timeline;
    tokio::time::sleep(SECOND * 90).await;
    assert_eq!(cluster.world.server(name).timeline, before, "the standby was promoted without the lock");
}

/// Hardening rule X1: the restart request was queued while the fence stopped the server.
#[tokio::test(start_paused = true)]
async fn queued_restart_does_not_start_primary_without_lease() {
    let cluster = Cluster::new();
    let mut engine = cluster.agent(settings("a"), "a").engine;
    cluster.world.change("a", |server| (server.has_data, server.primary) = (true, true));
    engine.postgres.set_role(Role::Demoted);
    assert!(engine.start_task(Task::Restart { timeout: SECOND * 10 }, None));
    tokio::time::sleep(SECOND * 60).await;
    assert!(!cluster.world.server("a").running);
}

/// Hardening rule X19.
#[tokio::test(start_paused = true)]
async fn primary_keeps_lock_until_stop_succeeds() {
    let cluster = Cluster::new();
    let required = WatchdogSettings { mode: WatchdogMode::Required, ..WatchdogSettings::default() };
    let leader = cluster.node_with(settings("a").with_watchdog(required), "a").await;
    cluster.until(SECOND * 30, "a leads", || is_leader(&leader) && cluster.world.writable() == ["a"]).await;
    // The required watchdog device disappears during a pause, so the leader must step down afterwards.
    configure(&leader, json!({"pause": true})).await;
    cluster.until(SECOND * 12, "a is paused", || leader.watchdog.calls().last().is_some_and(|call| call == "closed")).await;
    leader.watchdog.is_present.store(false, std::sync::atomic::Ordering::Relaxed);
    cluster.world.change("a", |server| server.unstoppable = true);
    configure(&leader, json!({"pause": false})).await;
    for _ in 0..60 {
        tokio::time::sleep(SECOND).await;
        assert_eq!((lock_owner(&leader).await, cluster.world.writable()), (Some("a".into()), vec!["a".to_owned()]));
    }
    cluster.world.change("a", |server| server.unstoppable = false);
    cluster.until(SECOND * 12, "a has stopped", || cluster.world.writable().is_empty()).await;
    tokio::time::sleep(SECOND).await;
    assert_eq!(lock_owner(&leader).await, None);
}

/// Hardening rule X7: a slow network is no reason to stop while the lease lasts.
///
/// Must hold: case 97
#[tokio::test(start_paused = true)]
async fn failsafe_acknowledgements_are_awaited_until_lease_ends() {
    for (delay, stays_primary) in [(SECOND * 2, true), (SECOND * 60, false)] {
        let cluster = Cluster::new();
        let nodes = cluster.three_nodes().await;
        configure(&nodes[0], json!({"failsafe_mode": true})).await;
        tokio::time::sleep(SECOND * 21).await;
        cluster.world.change("b", |server| server.failsafe_delay = delay);
        nodes.iter().for_each(|node| node.plan.set_connection(Connection::Silent));
        tokio::time::sleep(SECOND * 60).await;
        assert_eq!(cluster.world.writable() == ["a"], stays_primary, "{delay:?}");
        assert_eq!(cluster.world.server("a").immediate_stops, 0, "there was time for a clean stop");
    }
}

/// Hardening rule X7. With no other members the failsafe check passes immediately, as it does for an agent that was frozen while the
/// responses arrived.
#[tokio::test(start_paused = true)]
async fn late_failsafe_acknowledgement_does_not_extend_lease() {
    let cluster = Cluster::new();
    let mut engine = cluster.agent(settings("a"), "a").engine;
    engine.report(crate::decide::events::Event::LockRenewed(LeaderLease::granted(cluster.clock.now(), SECOND * 30), true));
    let appeal = Appeal { targets: Vec::new(), slots: None };
    assert!(matches!(engine.run_failsafe_check(&appeal).await, Answer::Word(Some(_))));
    tokio::time::sleep(SECOND * 30).await;
    assert!(matches!(engine.run_failsafe_check(&appeal).await, Answer::Word(None)));
}

#[tokio::test(start_paused = true)]
async fn slow_cycle_does_not_delay_renewal_at_ttl_5() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.three_nodes().await;
    configure(&a, json!({"ttl": 5, "loop_wait": 1, "retry_timeout": 2, "quorate": {"low_ttl": true}})).await;
    cluster.until(SECOND * 20, "the ttl is in force", || a.handle.snapshot().settings.global.ttl == SECOND * 5).await;
    tokio::time::sleep(SECOND * 3).await;
    cluster.world.change("a", |server| server.query_hangs = true);
    for _ in 0..70 {
        tokio::time::sleep(SECOND / 10).await;
        let age = cluster.clock.now().saturating_since(a.handle.snapshot().lease.expect("a leads").sent_at());
        assert!(age < SECOND * 3 / 2, "{age:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn renewal_waits_for_no_other_write() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.three_nodes().await;
    configure(&a, json!({"ttl": 20, "loop_wait": 2, "retry_timeout": 9})).await;
    tokio::time::sleep(SECOND * 12).await;
    // Drop the write of `/sync`, and the writes of the following cycles.
    configure(&a, json!({"ttl": 20, "loop_wait": 2, "retry_timeout": 9, "synchronous_mode": true})).await;
    for _ in 0..5 {
        a.plan.next(Some(Call::Put), Fault::DropRequest);
    }
    for _ in 0..300 {
        tokio::time::sleep(SECOND / 10).await;
        let age = cluster.clock.now().saturating_since(a.handle.snapshot().lease.expect("a leads").sent_at());
        assert!(age < SECOND * 3, "{age:?}");
    }
    assert_eq!(a.plan.left(), 0);
}
