//! Work of an embedding application (the host) that runs only on the primary.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::election::Election;
use dcs_core::fault::Connection;
use dcs_core::keys::ClusterPath;
use dcs_core::model::FailoverRequest;
use dcs_core::{Deadline, Timing};

use super::{Cluster, Node, is_leader, settings};
use crate::NotPrimary;

async fn request_switchover(leader: &Node) {
    let request = FailoverRequest { leader: Some("a".into()), candidate: Some("b".into()), scheduled_at: None };
    leader.handle.dcs().set_failover(&request, None, Deadline::after(Duration::from_secs(5))).await.expect("written");
    leader.handle.wake();
}

#[tokio::test(start_paused = true)]
async fn work_runs_only_on_primary() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.three_nodes().await;
    assert_eq!(a.handle.while_primary(tokio::time::sleep(Duration::from_secs(100))).await, Ok(()));
    assert_eq!(b.handle.while_primary(async { panic!("a standby runs nothing") }).await, Err::<(), _>(NotPrimary));
    request_switchover(&a).await;
    b.handle.until_primary().await.expect("the engine runs");
    assert_eq!(b.handle.while_primary(async { 7 }).await, Ok(7));
}

#[tokio::test(start_paused = true)]
async fn switchover_keeps_lock_until_work_is_dropped() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.three_nodes().await;
    let resource = Arc::new(());
    let held = Arc::clone(&resource);
    let mut work = Box::pin(a.handle.while_primary(async move {
        let _held = held;
        std::future::pending::<()>().await;
    }));
    assert!(futures::poll!(&mut work).is_pending());
    request_switchover(&a).await;
    // The host is busy, and does not poll its work.
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(cluster.world.writable().is_empty() && !is_leader(&b), "the lock was released while work was running");
    assert_eq!((work.await, Arc::strong_count(&resource)), (Err(NotPrimary), 1));
    let took = cluster.until(Duration::from_secs(60), "b leads", || is_leader(&b)).await;
    assert!(took < Duration::from_secs(2), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn unpolled_work_delays_switchover_by_at_most_one_lease() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.three_nodes().await;
    let mut work = Box::pin(a.handle.while_primary(std::future::pending::<()>()));
    assert!(futures::poll!(&mut work).is_pending());
    request_switchover(&a).await;
    cluster.until(a.handle.snapshot().settings.global.ttl * 2, "b leads", || is_leader(&b)).await;
}

#[tokio::test(start_paused = true)]
async fn work_on_partitioned_primary_ends_before_lease_expires() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.three_nodes().await;
    a.plan.set_connection(Connection::Silent);
    let lease = a.handle.primary_lease().expect("a is the primary");
    assert_eq!(a.handle.while_primary(std::future::pending::<()>()).await, Err(NotPrimary));
    assert!(lease.is_valid(cluster.clock.now()));
}

#[tokio::test(start_paused = true)]
async fn each_leadership_gets_one_increasing_token() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.three_nodes().await;
    let token = async |node: &Node| node.handle.while_primary_with_token(async |token| token).await.ok();
    assert_eq!(tokio::join!(token(&a), token(&a), token(&b)), (Some(1), Some(1), None));
    // The interim leader takes no token.
    for (from, to) in [(&a, &b), (&b, &a)] {
        let request = FailoverRequest { leader: Some(from.handle.me.clone()), candidate: Some(to.handle.me.clone()), scheduled_at: None };
        to.handle.dcs().set_failover(&request, None, Deadline::after(Duration::from_secs(5))).await.expect("written");
        to.handle.until_primary().await.expect("the engine runs");
        tokio::time::sleep(Duration::from_secs(30)).await;
    }
    assert_eq!(token(&a).await, Some(2));
    request_switchover(&a).await;
    b.handle.until_primary().await.expect("the engine runs");
    b.plan.set_connection(Connection::Silent);
    assert_eq!(token(&b).await, None, "no work starts without a stored token");
}

#[tokio::test(start_paused = true)]
async fn new_cluster_refuses_name_of_running_election() {
    let cluster = Cluster::new();
    let dcs = cluster.store.dcs(ClusterPath::new(None, "demo"), "job".into(), Timing::default());
    let election = Election::builder(dcs, "job").clock(Arc::clone(&cluster.clock)).start().expect("valid");
    let leadership = election.campaign().await.expect("the lock is free");
    let refusal = cluster.agent(settings("a"), "a").engine.start().await.expect_err("the name is taken");
    assert!(refusal.contains("`demo` is the name of an election, which `job` leads"), "{refusal}");
    assert_eq!(leadership.hold(tokio::time::sleep(Duration::from_secs(60))).await, Ok(()));

    // Neither the keys of a former election nor a primary's own token keep a node out.
    leadership.resign().await.expect("released");
    let [a, _b, _c] = cluster.three_nodes().await;
    assert_eq!(a.handle.while_primary_with_token(async |token| token).await.ok(), Some(2));
    cluster.agent(settings("d"), "d").engine.start().await.expect("d joins");
    assert!(election.campaign().await.is_err_and(|error| error.chain().contains("PostgreSQL cluster")));
}

#[tokio::test(start_paused = true)]
async fn tokens_keep_increasing_after_the_store_is_wiped() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.three_nodes().await;
    assert_eq!(a.handle.while_primary_with_token(async |token| token).await.ok(), Some(1));
    tokio::time::sleep(Duration::from_secs(11)).await;
    cluster.store.wipe();
    tokio::time::sleep(Duration::from_secs(90)).await;
    request_switchover(&a).await;
    b.handle.until_primary().await.expect("the engine runs");
    assert_eq!(b.handle.while_primary_with_token(async |token| token).await.ok(), Some(2));
}
