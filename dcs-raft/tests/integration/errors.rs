//! Everything that can come back instead of an answer, to every request of a leader: nothing of it is taken for a lost lock or a
//! dead handle.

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

/// What comes back instead of the answer.
#[derive(Clone, Copy, Debug)]
enum Trouble {
    /// No node took the request.
    NotTaken,
    /// It was done, and nobody says so.
    AnswerLost,
    /// It got lost on the way.
    RequestLost,
    /// The nodes do not talk to us.
    Denied,
    /// The answer to another question.
    Nonsense,
    /// An answer that has the form of one, and fits no question.
    Misfit,
}

const TROUBLES: [Trouble; 6] =
    [Trouble::NotTaken, Trouble::AnswerLost, Trouble::RequestLost, Trouble::Denied, Trouble::Nonsense, Trouble::Misfit];

impl Trouble {
    fn error(self) -> ClusterError {
        let made_up = || "made up".into();
        match self {
            Self::NotTaken => ClusterError::NotTaken(made_up()),
            Self::AnswerLost | Self::RequestLost => ClusterError::NoAnswer(made_up()),
            Self::Denied => ClusterError::Denied(made_up()),
            Self::Nonsense | Self::Misfit => ClusterError::Nonsense,
        }
    }
}

/// A cluster that has trouble with one request.
#[derive(Debug)]
struct Troubled {
    cluster: Arc<local::Client>,
    /// With the request of this number from now on.
    trouble: Mutex<Option<(usize, Trouble)>>,
    requests: AtomicUsize,
}

impl Troubled {
    fn plan(&self, trouble: Option<(usize, Trouble)>) {
        *self.trouble.lock().expect("nothing panics while it is held") = trouble;
        self.requests.store(0, Ordering::Relaxed);
    }

    fn next(&self) -> Option<Trouble> {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        let planned = *self.trouble.lock().expect("nothing panics while it is held");
        planned.filter(|(wanted, _)| *wanted == number).map(|(_, trouble)| trouble)
    }
}

#[async_trait]
impl Cluster for Troubled {
    async fn propose(&self, transaction: Transaction, deadline: Deadline) -> Result<Reply, ClusterError> {
        match self.next() {
            None => self.cluster.propose(transaction, deadline).await,
            Some(Trouble::Misfit) => Ok(Reply { index: 1, held: true, done: vec![Done::Deleted(1), Done::Deleted(1)] }),
            Some(trouble) => {
                if matches!(trouble, Trouble::AnswerLost) {
                    drop(self.cluster.propose(transaction, deadline).await);
                }
                Err(trouble.error())
            }
        }
    }

    async fn read(&self, prefix: &str, deadline: Deadline) -> Result<Keys, ClusterError> {
        match self.next() {
            None => self.cluster.read(prefix, deadline).await,
            Some(trouble) => Err(trouble.error()),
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

/// What a leader asks in a cycle in which its position has moved. Anything may fail; but nothing may be said to be lost.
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
async fn no_error_at_any_request_is_taken_for_a_lost_lock_or_a_dead_handle() {
    let local = Local::found(Arc::new(TokioClock::default()));
    let cluster = Arc::new(Troubled { cluster: local.client(), trouble: Mutex::default(), requests: AtomicUsize::new(0) });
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
        for trouble in TROUBLES {
            position += 1;
            let what = format!("{trouble:?} at request {number}");
            cluster.plan(Some((number, trouble)));
            cycle(&dcs, &seen, position, &what).await;
            cluster.plan(None);
            let renewal = dcs.renew_leader(&seen, soon()).await.unwrap_or_else(|error| panic!("{what}: {}", error.chain()));
            assert!(matches!(renewal, Renewal::Renewed(_)), "{what}");
            assert_eq!(store.handle().map(|handle| handle.id).as_ref(), Some(&handle), "{what}: a living handle was given up");
            assert_eq!(leader(&dcs).await, seen, "{what}: the lock was written");
        }
    }
}
