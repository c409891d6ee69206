//! A host's work that runs only on the primary.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::fault::Connection;
use dcs_core::model::FailoverRequest;

use super::{Cluster, Node, is_leader};
use crate::NotPrimary;

async fn ask_for_switchover(leader: &Node) {
    let request = FailoverRequest { leader: Some("a".into()), candidate: Some("b".into()), scheduled_at: None };
    leader.handle.dcs().set_failover(&request, None, Deadline::after(Duration::from_secs(5))).await.expect("written");
    leader.handle.wake();
}

#[tokio::test(start_paused = true)]
async fn work_runs_on_the_primary_only() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.of_three().await;
    assert_eq!(a.handle.while_primary(tokio::time::sleep(Duration::from_secs(100))).await, Ok(()));
    assert_eq!(b.handle.while_primary(async { panic!("a standby runs nothing") }).await, Err::<(), _>(NotPrimary));
    ask_for_switchover(&a).await;
    b.handle.until_primary().await.expect("the engine runs");
    assert_eq!(b.handle.while_primary(async { 7 }).await, Ok(7));
}

#[tokio::test(start_paused = true)]
async fn a_switchover_keeps_the_lock_until_the_work_is_dropped() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.of_three().await;
    let resource = Arc::new(());
    let held = Arc::clone(&resource);
    let mut work = Box::pin(a.handle.while_primary(async move {
        let _held = held;
        std::future::pending::<()>().await;
    }));
    assert!(futures::poll!(&mut work).is_pending());
    ask_for_switchover(&a).await;
    // The host is busy, and does not poll its work.
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(cluster.world.writable().is_empty() && !is_leader(&b), "the lock was released under running work");
    assert_eq!((work.await, Arc::strong_count(&resource)), (Err(NotPrimary), 1));
    let took = cluster.until(Duration::from_secs(60), "b leads", || is_leader(&b)).await;
    assert!(took < Duration::from_secs(2), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn work_that_is_never_polled_again_delays_a_switchover_by_the_lease_at_most() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.of_three().await;
    let mut work = Box::pin(a.handle.while_primary(std::future::pending::<()>()));
    assert!(futures::poll!(&mut work).is_pending());
    ask_for_switchover(&a).await;
    cluster.until(a.handle.snapshot().settings.global.ttl * 2, "b leads", || is_leader(&b)).await;
}

#[tokio::test(start_paused = true)]
async fn work_ends_before_the_lease_of_a_partitioned_primary() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.of_three().await;
    a.plan.set_connection(Connection::Silent);
    let lease = a.handle.primary_lease().expect("a is the primary");
    assert_eq!(a.handle.while_primary(std::future::pending::<()>()).await, Err(NotPrimary));
    assert!(lease.is_valid(cluster.clock.now()));
}
