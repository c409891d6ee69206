//! Injects every kind of error into every request of a leader's cycle. No error may be mistaken for a lost lock or an expired handle.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::adapter::KeyValueDcs;
use dcs_core::keys::ClusterPath;
use dcs_core::model::{Leader, Lsn, MemberRecord, Status};
use dcs_core::{Acquisition, Dcs, Deadline, ErrorKind, KeyValueStore, Renewal, Timing, TokioClock};
use dcs_raft::cluster::{Cluster, ClusterError, Keys};
use dcs_raft::command::{Done, Reply, Transaction};
use dcs_raft::message::ChangedKeys;
use dcs_raft::store::RaftStore;

use crate::local::{self, Local};

const TIMING: Timing = Timing { ttl: Duration::from_secs(30), loop_wait: Duration::from_secs(10), retry_timeout: Duration::from_secs(10) };

/// A fault that replaces the response to a request.
#[derive(Clone, Copy, Debug)]
enum Fault {
    /// No node accepted the request.
    NotTaken,
    /// The request was applied, but the response was lost.
    ResponseLost,
    /// The request was lost in transit.
    RequestLost,
    /// The nodes rejected the client.
    Denied,
    /// The response has the wrong type.
    Nonsense,
    /// The reply is well formed, but does not match the transaction.
    MismatchedReply,
}

const FAULTS: [Fault; 6] =
    [Fault::NotTaken, Fault::ResponseLost, Fault::RequestLost, Fault::Denied, Fault::Nonsense, Fault::MismatchedReply];

impl Fault {
    fn error(self) -> ClusterError {
        let made_up = || "made up".into();
        match self {
            Self::NotTaken => ClusterError::NotTaken(made_up()),
            Self::ResponseLost | Self::RequestLost => ClusterError::NoAnswer(made_up()),
            Self::Denied => ClusterError::Denied(made_up()),
            Self::Nonsense | Self::MismatchedReply => ClusterError::Nonsense,
        }
    }
}

/// A cluster that injects a fault into one request.
#[derive(Debug)]
struct FaultyCluster {
    cluster: Arc<local::Client>,
    /// The fault and the number of the request that it affects, counted from the last call to `plan`.
    fault: Mutex<Option<(usize, Fault)>>,
    requests: AtomicUsize,
}

impl FaultyCluster {
    fn plan(&self, fault: Option<(usize, Fault)>) {
        *self.fault.lock().expect("nothing panics while it is held") = fault;
        self.requests.store(0, Ordering::Relaxed);
    }

    fn next(&self) -> Option<Fault> {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        let planned = *self.fault.lock().expect("nothing panics while it is held");
        planned.filter(|(wanted, _)| *wanted == number).map(|(_, fault)| fault)
    }
}

#[async_trait]
impl Cluster for FaultyCluster {
    async fn propose(&self, transaction: Transaction, deadline: Deadline) -> Result<Reply, ClusterError> {
        match self.next() {
            None => self.cluster.propose(transaction, deadline).await,
            Some(Fault::MismatchedReply) => Ok(Reply { index: 1, held: true, done: vec![Done::Deleted(1), Done::Deleted(1)] }),
            Some(fault) => {
                if matches!(fault, Fault::ResponseLost) {
                    drop(self.cluster.propose(transaction, deadline).await);
                }
                Err(fault.error())
            }
        }
    }

    async fn read(&self, prefix: &str, deadline: Deadline) -> Result<Keys, ClusterError> {
        match self.next() {
            None => self.cluster.read(prefix, deadline).await,
            Some(fault) => Err(fault.error()),
        }
    }

    async fn wait(&self, prefix: &str, after: u64, deadline: Deadline) -> Result<ChangedKeys, ClusterError> {
        self.cluster.wait(prefix, after, deadline).await
    }
}

fn soon() -> Deadline {
    Deadline::after(TIMING.retry_timeout)
}

async fn leader(dcs: &KeyValueDcs) -> Leader {
    dcs.load(soon()).await.expect("nothing is in the way").leader.expect("somebody leads")
}

/// Sends the requests of a leader whose WAL position has advanced. Any request may fail, but none may report a lost lock or handle.
async fn cycle(dcs: &KeyValueDcs, seen: &Leader, position: u64, what: &str) {
    if let Ok(view) = dcs.load(soon()).await {
        assert_eq!(view.leader.as_ref(), Some(seen), "{what}");
    }
    match dcs.renew_leader(seen, soon()).await {
        Ok(Renewal::Renewed(_)) => {}
        Ok(Renewal::Lost) => panic!("{what}: it was taken for a lost lock"),
        Err(error) => assert_ne!(error.kind, ErrorKind::HandleGone, "{what}: {}", error.chain()),
    }
    let record = MemberRecord { xlog_location: Some(Lsn(position)), ..MemberRecord::default() };
    let _ = dcs.touch_member(&record, soon()).await;
    let _ = dcs.write_status(&Status { last_lsn: Lsn(position), ..Status::default() }, false, soon()).await;
}

#[tokio::test(start_paused = true)]
async fn request_errors_never_report_lost_lock_or_handle() {
    let local = Local::found(Arc::new(TokioClock::default()));
    let cluster = Arc::new(FaultyCluster { cluster: local.client(), fault: Mutex::default(), requests: AtomicUsize::new(0) });
    let store = Arc::new(RaftStore::new(Arc::clone(&cluster) as _, TIMING, Arc::clone(local.clock())));
    let path = ClusterPath::new(None, "demo");
    let dcs = KeyValueDcs::new(Arc::clone(&store) as _, Arc::clone(local.clock()), path, "a".into(), TIMING);
    assert!(matches!(dcs.attempt_to_acquire_leader(soon()).await, Ok(Acquisition::Won(_))));
    let (seen, handle) = (leader(&dcs).await, store.handle().expect("it has one").id);

    cluster.plan(None);
    cycle(&dcs, &seen, 1, "without trouble").await;
    let requests = cluster.requests.load(Ordering::Relaxed);
    assert_eq!(requests, 4, "a view, the renewal, the member key and the status");
    let mut position = 1;
    for number in 0..requests {
        for fault in FAULTS {
            position += 1;
            let what = format!("{fault:?} at request {number}");
            cluster.plan(Some((number, fault)));
            cycle(&dcs, &seen, position, &what).await;
            cluster.plan(None);
            let renewal = dcs.renew_leader(&seen, soon()).await.unwrap_or_else(|error| panic!("{what}: {}", error.chain()));
            assert!(matches!(renewal, Renewal::Renewed(_)), "{what}");
            assert_eq!(store.handle().map(|handle| handle.id).as_ref(), Some(&handle), "{what}: a living handle was given up");
            assert_eq!(leader(&dcs).await, seen, "{what}: the lock was written");
        }
    }
}
