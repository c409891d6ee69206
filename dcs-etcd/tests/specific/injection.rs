//! Injects every etcd error into every request. No error may be mistaken for a lost lock or an expired lease.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::adapter::KeyValueDcs;
use dcs_core::keys::ClusterPath;
use dcs_core::model::{Leader, Lsn, MemberRecord, Status};
use dcs_core::{Acquisition, BootClock, Clock, Dcs, Deadline, Error, ErrorKind, KeyValueStore, Renewal, Timing};
use dcs_etcd::Etcd;
use futures::future::join_all;
use serde_json::{Value, json};
use store_servers::etcd::Options;

use crate::fault_proxy::{Delivery, FakeResponse, FaultProxy};
use crate::support::{Cluster, can_run};
use crate::{WAIT_TIMEOUT, store_with};

/// A ttl long enough that no lease expires during a test.
const TIMING: Timing = Timing { ttl: Duration::from_secs(60), loop_wait: Duration::from_millis(1), retry_timeout: Duration::from_secs(8) };

/// The gRPC codes and messages of etcd 3.4 to 3.6 (`rpctypes`), plus every code with an unknown message.
fn grpc_errors() -> Vec<(i32, &'static str)> {
    let known = [
        (1, "etcdserver: watch canceled"),
        (2, "lease: not a primary lessor"),
        (2, "transport error"),
        (3, "etcdserver: request is too large"),
        (3, "etcdserver: user name is empty"),
        (3, "etcdserver: revision of auth store is old"),
        (3, "etcdserver: authentication failed, invalid user ID or password"),
        (4, "context deadline exceeded"),
        (5, "etcdserver: requested lease not found"),
        (7, "etcdserver: permission denied"),
        (8, "etcdserver: mvcc: database space exceeded"),
        (8, "etcdserver: too many requests"),
        (8, "grpc: received message larger than max (5000000 vs. 2097152)"),
        (9, "etcdserver: authentication is not enabled"),
        (9, "etcdserver: lease already exists"),
        (9, "etcdserver: not leader"),
        (11, "etcdserver: mvcc: required revision has been compacted"),
        (12, "unknown service etcdserverpb.KV"),
        (14, "etcdserver: no leader"),
        (14, "etcdserver: leader changed"),
        (14, "etcdserver: request timed out"),
        (14, "etcdserver: request timed out, waiting for the applied index took too long"),
        (14, "etcdserver: request timed out, possibly due to connection lost"),
        (14, "etcdserver: server stopped"),
        (14, "etcdserver: not capable"),
        (14, "etcdserver: unhealthy cluster"),
        (14, "etcdserver: rpc not supported for learner"),
        (15, "etcdserver: corrupt cluster"),
        (16, "etcdserver: invalid auth token"),
    ];
    known.into_iter().chain((1..=16).map(|code| (code, "a message of the future"))).collect()
}

/// Whether the message reports an expired lease, regardless of which request received it.
fn ends_the_lease(message: &str) -> bool {
    message.contains("lease not found")
}

/// A cluster member that connects through a fault proxy.
struct Member {
    proxy: FaultProxy,
    store: Arc<Etcd>,
    dcs: KeyValueDcs,
    what: String,
}

fn soon() -> Deadline {
    Deadline::after(TIMING.retry_timeout)
}

impl Member {
    async fn new(cluster: &Cluster, scope: &str) -> Self {
        Self::with(cluster, scope, json!({"use_proxies": true})).await
    }

    async fn with(cluster: &Cluster, scope: &str, mut section: Value) -> Self {
        let proxy = FaultProxy::start(cluster.addresses()[0]).await;
        section["host"] = proxy.host().into();
        let store = Arc::new(store_with(section.as_object().expect("it is one"), TIMING));
        let path = ClusterPath::new(None, scope);
        let dcs = KeyValueDcs::new(store.clone(), Arc::new(BootClock), path, "a".into(), TIMING);
        Self { proxy, store, dcs, what: String::new() }
    }

    fn must<T>(&self, outcome: Result<T, Error>) -> T {
        outcome.unwrap_or_else(|error| panic!("{}: {}", self.what, error.chain()))
    }

    async fn leader(&self) -> Option<Leader> {
        self.must(self.dcs.load(soon()).await).leader
    }

    async fn assert_acquires(&self) {
        let outcome = self.must(self.dcs.attempt_to_acquire_leader(soon()).await);
        assert!(matches!(outcome, Acquisition::Won(_)), "{}: {outcome:?}", self.what);
    }

    /// Runs one leader cycle. Any request may fail, but neither the lock nor the lease may be reported as lost.
    async fn run_leader_cycle(&self, seen: &Leader, number: u64) {
        // The lease is refreshed again only after a loop_wait.
        tokio::time::sleep(TIMING.loop_wait * 2).await;
        if let Ok(view) = self.dcs.load(soon()).await {
            assert_eq!(view.leader.as_ref().map(|leader| &leader.name), Some(&seen.name), "{}", self.what);
        }
        match self.dcs.renew_leader(seen, soon()).await {
            Ok(Renewal::Renewed(lease)) => assert!(lease.is_valid(BootClock.now()), "{}", self.what),
            Ok(Renewal::Lost) => panic!("{}: an error was taken for a lost lock", self.what),
            Err(error) => assert_ne!(error.kind, ErrorKind::HandleGone, "{}: {}", self.what, error.chain()),
        }
        let record = MemberRecord { xlog_location: Some(Lsn(number)), ..MemberRecord::default() };
        let _ = self.dcs.touch_member(&record, soon()).await;
        let status = Status { last_lsn: Lsn(number), ..Status::default() };
        let _ = self.dcs.write_status(&status, false, soon()).await;
    }
}

/// The gRPC methods of a leader's cycle, and whether each is a stream that must be reopened to inject a fault.
const CYCLE_METHODS: [(&str, bool); 4] = [("KV/Range", false), ("Lease/LeaseKeepAlive", true), ("KV/Txn", false), ("KV/Put", false)];

async fn survives(cluster: &Cluster, number: usize, code: i32, message: &str) {
    let mut a = Member::new(cluster, &format!("injection-{number}")).await;
    a.assert_acquires().await;
    a.run_leader_cycle(&a.leader().await.expect("a leads"), 0).await;
    let mut step = 0;
    for (method, is_stream) in CYCLE_METHODS {
        for delivery in [Delivery::Dropped, Delivery::Done] {
            if is_stream && delivery == Delivery::Done {
                // A stream does not complete, so the proxy cannot wait for the server's response.
                continue;
            }
            step += 1;
            a.what = format!("{code} `{message}` from {method}, the request {delivery:?}");
            let (handle, before) = (a.store.handle().expect("it has one").id, a.leader().await.expect("a leads"));
            a.proxy.inject_next(method, delivery, &FakeResponse::grpc(code, message));
            if is_stream {
                a.proxy.break_connections();
            }
            let cycle = Deadline::after(TIMING.retry_timeout * 5).bound("a cycle", a.run_leader_cycle(&before, step)).await;
            assert!(cycle.is_ok(), "{}: a cycle has not ended in time", a.what);
            assert!(a.proxy.stop(), "{}: it was not called", a.what);

            let renewal = a.must(a.dcs.renew_leader(&before, soon()).await);
            assert!(matches!(renewal, Renewal::Renewed(_)), "{}: {renewal:?}", a.what);
            if !ends_the_lease(message) {
                assert_eq!(a.store.handle().map(|handle| handle.id), Some(handle), "{}: a living lease was given up", a.what);
                assert_eq!(a.leader().await, Some(before), "{}: the lock was written", a.what);
            }
        }
    }
    assert_eq!(a.proxy.done(), CYCLE_METHODS.len() * 2 - 1);
}

/// Must hold: case 5
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_keeps_lock_and_lease_through_errors() {
    if !can_run("leader_keeps_lock_and_lease_through_errors") {
        return;
    }
    let cluster = Cluster::start(&Options::default()).await;
    let errors = grpc_errors();
    join_all(errors.iter().enumerate().map(|(number, (code, message))| survives(&cluster, number, *code, message))).await;
}

/// A restarted leader keeps its lock when a connection setup call fails. A failed cluster deletion is then reported accurately.
async fn connects_and_removes(cluster: &Cluster, number: usize, code: i32, message: &str) {
    let scope = format!("connecting-{number}");
    let first = Member::new(cluster, &scope).await;
    first.assert_acquires().await;
    for method in ["Auth/Authenticate", "Cluster/MemberList"] {
        let mut a = Member::with(cluster, &scope, json!({"username": "quorate", "password": "secret"})).await;
        a.what = format!("{code} `{message}` from {method}");
        a.proxy.inject_next(method, Delivery::Dropped, &FakeResponse::grpc(code, message));
        a.run_leader_cycle(&first.leader().await.expect("a leads"), 1).await;
        let renewal = a.must(a.dcs.renew_leader(&a.leader().await.expect("a leads"), soon()).await);
        assert!(matches!(renewal, Renewal::Renewed(_)), "{}: {renewal:?}", a.what);
        assert!(a.proxy.stop(), "{}: it was not called", a.what);
    }
    first.proxy.inject_next("KV/DeleteRange", Delivery::Dropped, &FakeResponse::grpc(code, message));
    let removed = first.dcs.delete_cluster(soon()).await;
    assert!(first.proxy.stop(), "it was not called");
    assert_eq!(removed.is_ok(), first.leader().await.is_none(), "{code} `{message}`: {removed:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connect_errors_keep_lock_and_delete_errors_surface() {
    if !can_run("connect_errors_keep_lock_and_delete_errors_surface") {
        return;
    }
    let cluster = Cluster::start(&Options::default()).await;
    let errors = grpc_errors();
    join_all(errors.iter().enumerate().map(|(number, (code, message))| connects_and_removes(&cluster, number, *code, message))).await;
}

/// Acquires and releases the lock, injecting the error once into each method involved.
async fn acquire_and_release(cluster: &Cluster, number: usize, code: i32, message: &str) {
    for (index, method) in ["Lease/LeaseGrant", "KV/Txn", "KV/Range"].into_iter().enumerate() {
        for delivery in [Delivery::Dropped, Delivery::Done] {
            if ends_the_lease(message) && delivery == Delivery::Done {
                // etcd never applies a request for which it reports a missing lease.
                continue;
            }
            let mut a = Member::new(cluster, &format!("taking-{number}-{index}-{delivery:?}")).await;
            a.what = format!("{code} `{message}` from {method}, the request {delivery:?}");
            a.leader().await;
            a.proxy.inject_next(method, delivery, &FakeResponse::grpc(code, message));
            let outcome = a.dcs.attempt_to_acquire_leader(soon()).await;
            a.proxy.stop();
            let leader = a.leader().await.map(|leader| leader.name);
            match outcome {
                Ok(Acquisition::Won(lease)) => assert!(leader.is_some() && lease.is_valid(BootClock.now()), "{}", a.what),
                Ok(Acquisition::Lost(_)) => panic!("{}: nobody else is there", a.what),
                Err(error) if delivery == Delivery::Dropped => assert_eq!(leader, None, "{}: {}", a.what, error.chain()),
                Err(_) => {}
            }
            let attempt = a.must(a.dcs.attempt_to_acquire_leader(soon()).await);
            assert!(matches!(attempt, Acquisition::Won(_)), "{}: {attempt:?}", a.what);

            a.proxy.inject_next(method, delivery, &FakeResponse::grpc(code, message));
            let released = a.dcs.release_leader(None, soon()).await;
            a.proxy.stop();
            match (released, a.leader().await) {
                (Ok(true), None) => {}
                (Err(_), Some(_)) => assert!(a.must(a.dcs.release_leader(None, soon()).await), "{}", a.what),
                (Err(_), None) if delivery == Delivery::Done => {}
                // The first attempt was applied but reported as not applied, so the retry found no lock to release.
                (Ok(false), None) if delivery == Delivery::Done => {}
                (released, leader) => panic!("{}: {released:?}, and {leader:?} leads", a.what),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acquire_and_release_stay_accurate_under_errors() {
    if !can_run("acquire_and_release_stay_accurate_under_errors") {
        return;
    }
    let cluster = Cluster::start(&Options::default()).await;
    let errors = grpc_errors();
    join_all(errors.iter().enumerate().map(|(number, (code, message))| acquire_and_release(&cluster, number, *code, message))).await;
}

/// Must hold: case 10
#[tokio::test]
async fn rejected_watch_is_restarted() {
    if !can_run("rejected_watch_is_restarted") {
        return;
    }
    let cluster = Cluster::start(&Options::default()).await;
    join_all(grpc_errors().into_iter().enumerate().map(|(number, (code, message))| {
        let cluster = &cluster;
        async move {
            let a = Member::new(cluster, &format!("watching-{number}")).await;
            a.leader().await;
            a.proxy.inject_next("Watch/Watch", Delivery::Dropped, &FakeResponse::grpc(code, message));
            let interest = dcs_core::Interest::FOLLOWER;
            let release = async {
                // Let `a` start waiting first.
                tokio::time::sleep(Duration::from_millis(200)).await;
                let b = Member::new(cluster, &format!("watching-{number}")).await;
                b.assert_acquires().await;
            };
            let (wake, ()) = tokio::join!(a.dcs.wait(interest, WAIT_TIMEOUT), release);
            assert_eq!(wake, dcs_core::Wake::Changed, "{code} `{message}`");
            assert_eq!(a.proxy.done(), 1);
        }
    }))
    .await;
}
