//! Injects every fault into each request of each operation.
//!
//! For every fault, an error must not be reported as a lost lock, a live session must not be treated as expired, and an error's
//! `Fate` must be accurate.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use dcs_consul::Consul;
use dcs_core::adapter::KeyValueDcs;
use dcs_core::keys::ClusterPath;
use dcs_core::{
    Acquisition, BootClock, Consistency, Dcs, Deadline, Entry, Error, ErrorKind, Expect, Fate, KeyValueStore, LockAttempt, LockRenewal,
    Renewal, Timing,
};
use serde_json::json;
use store_servers::consul::Options;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::support::can_run;
use crate::support::fault_proxy::{Fault, FaultProxy};
use crate::{config, soon};

const HTML: &str = "<html><head><title>Error</title></head><body>Invalid session. Please log in. Key exists.</body></html>";

const FAULTS: &[Fault] = &[
    Fault::Respond(200, HTML),
    Fault::Respond(200, ""),
    Fault::Respond(200, "{}"),
    Fault::Respond(200, r#"{"error":"blocked"}"#),
    Fault::Respond(200, r#"{"Results":null,"Errors":null}"#),
    Fault::Respond(301, ""),
    Fault::Respond(400, "Bad request"),
    Fault::Respond(401, HTML),
    Fault::Respond(403, "Permission denied"),
    Fault::Respond(403, "ACL not found"),
    Fault::Respond(404, ""),
    Fault::Respond(404, HTML),
    Fault::Respond(405, "method PUT not allowed"),
    Fault::Respond(409, HTML),
    Fault::Respond(409, r#"{"Results":null,"Errors":[{"OpIndex":0,"What":"Permission denied"}]}"#),
    Fault::Respond(409, r#"{"Results":null,"Errors":[{"OpIndex":0,"What":"something new"}]}"#),
    Fault::Respond(413, "Request body(600000 bytes) too large, max size: 524288 bytes."),
    Fault::Respond(429, "rate limit exceeded"),
    Fault::Respond(500, "No cluster leader"),
    Fault::Respond(500, "rpc error making call: EOF"),
    Fault::Respond(500, HTML),
    Fault::Respond(502, HTML),
    Fault::Respond(503, HTML),
    Fault::Respond(504, HTML),
    Fault::Truncated,
    Fault::Reset,
    Fault::Stall,
    Fault::ResponseLost,
    Fault::HeadersLost,
];

/// Gives a per-attempt timeout of two seconds: short enough for requests that get no response, long enough for a busy machine.
const TIMING: Timing = Timing { ttl: Duration::from_secs(60), loop_wait: Duration::from_secs(10), retry_timeout: Duration::from_secs(6) };

/// The number of checks that run concurrently.
const CONCURRENCY: usize = 8;

/// The operation into which a fault is injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    LoadEmpty,
    Load,
    Get,
    Create,
    CompareAndSet,
    PutLarge,
    Delete,
    DeleteAll,
    Session,
    Touch,
    Acquire,
    Renew,
    RenewMissing,
    RenewMoved,
    RenewTaken,
    Release,
}

use Operation::{
    Acquire, CompareAndSet, Create, Delete, DeleteAll, Get, Load, LoadEmpty, PutLarge, Release, Renew, RenewMissing, RenewMoved,
    RenewTaken, Session, Touch,
};

const OPERATIONS: &[Operation] = &[
    LoadEmpty,
    Load,
    Get,
    Create,
    CompareAndSet,
    PutLarge,
    Delete,
    DeleteAll,
    Session,
    Touch,
    Acquire,
    Renew,
    RenewMissing,
    RenewMoved,
    RenewTaken,
    Release,
];

/// One cluster with two clients: `a` connects through the fault proxy, and `direct` observes the real state.
struct Case {
    proxy: FaultProxy,
    a: Consul,
    direct: Consul,
    prefix: String,
    /// The leader key as the caller last read it.
    seen: Option<Entry>,
}

fn client(address: SocketAddr) -> Consul {
    let section = json!({"host": address.to_string()});
    Consul::new(config(section.as_object().expect("it is one")), TIMING, Arc::new(BootClock))
}

impl Case {
    async fn prepare(server: SocketAddr, scope: &str, operation: Operation) -> Self {
        let proxy = FaultProxy::before(server).await;
        let (a, direct) = (client(proxy.address()), client(server));
        let mut case = Self { proxy, a, direct, prefix: format!("/service/{scope}/"), seen: None };
        let key = |name| case.key(name);
        match operation {
            LoadEmpty | Create | PutLarge | Session => {}
            Load | Get | CompareAndSet | Delete | DeleteAll => {
                case.a.put(&key("config"), b"{}", Expect::Any, soon()).await.expect("Consul answers");
                case.a.read(&case.prefix, Consistency::Relaxed, soon()).await.expect("Consul answers");
            }
            Touch | Acquire => {
                case.a.ensure_handle(soon()).await.expect("Consul answers");
            }
            Renew | Release => case.assert_acquires(&case.a).await,
            RenewMissing => {
                case.assert_acquires(&case.a).await;
                let seen = case.lock().await;
                case.direct.delete(&key("leader"), Expect::Any, soon()).await.expect("Consul answers");
                case.seen = seen;
            }
            RenewMoved => {
                case.a.ensure_handle(soon()).await.expect("Consul answers");
                case.assert_acquires(&client(server)).await;
            }
            RenewTaken => {
                case.a.ensure_handle(soon()).await.expect("Consul answers");
                case.direct.acquire_lock(&key("leader"), "b", soon()).await.expect("Consul answers");
            }
        }
        if case.seen.is_none() {
            case.seen = case.lock().await;
        }
        case.proxy.plan(None);
        case
    }

    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    async fn assert_acquires(&self, store: &Consul) {
        let attempt = store.acquire_lock(&self.key("leader"), "a", soon()).await.expect("Consul answers");
        assert!(matches!(attempt, LockAttempt::Won(_)), "{attempt:?}");
    }

    async fn lock(&self) -> Option<Entry> {
        self.direct.get(&self.key("leader"), soon()).await.expect("Consul answers")
    }

    async fn content(&self) -> BTreeMap<String, Entry> {
        let snapshot = self.direct.read(&self.prefix, Consistency::Linearizable, soon()).await.expect("Consul answers");
        snapshot.entries.into_iter().map(|entry| (entry.key.clone(), entry)).collect()
    }

    async fn renew(&self) -> Result<LockRenewal, Error> {
        let seen = self.seen.clone().expect("there was one");
        self.a.renew_lock(&self.key("leader"), "a", &seen, soon()).await
    }

    /// Runs the operation and returns a summary of its result.
    async fn run(&self, operation: Operation) -> Result<String, Error> {
        let (a, deadline) = (&self.a, soon());
        let config = self.key("config");
        Ok(match operation {
            LoadEmpty | Load => format!("{}", a.read(&self.prefix, Consistency::Relaxed, deadline).await?.entries.len()),
            Get => format!("{}", a.get(&config, deadline).await?.is_some()),
            Create => format!("{}", a.put(&config, b"{}", Expect::Absent, deadline).await?.is_applied()),
            CompareAndSet => {
                let revision = self.direct.get(&config, soon()).await?.expect("it was written").revision;
                format!("{}", a.put(&config, b"{\"x\":1}", Expect::Revision(&revision), deadline).await?.is_applied())
            }
            PutLarge => format!("{}", a.put(&config, &vec![b'x'; 500_000], Expect::Absent, deadline).await?.is_applied()),
            Delete => format!("{:?}", a.delete(&config, Expect::Any, deadline).await?),
            DeleteAll => format!("{:?}", a.delete_prefix(&self.prefix, deadline).await?),
            Session => a.ensure_handle(deadline).await.map(|_| "a session".to_owned())?,
            Touch => a.put_bound(&self.key("members/a"), b"{}", deadline).await.map(|_| "written".to_owned())?,
            Acquire => match a.acquire_lock(&self.key("leader"), "a", deadline).await? {
                LockAttempt::Won(_) => "won".to_owned(),
                LockAttempt::Held(_) => "held".to_owned(),
            },
            Renew | RenewMissing | RenewMoved | RenewTaken => match self.renew().await? {
                LockRenewal::Kept(_) => "kept".to_owned(),
                other => format!("{other:?}"),
            },
            Release => {
                let held = self.seen.as_ref().expect("there was one");
                format!("{:?}", a.release_lock(&self.key("leader"), held, deadline).await?)
            }
        })
    }
}

/// Injects `fault` into request `number` of the operation and checks the outcome.
async fn check(server: SocketAddr, scope: String, operation: Operation, number: usize, fault: Fault, expected: &str) {
    let case = Case::prepare(server, &scope, operation).await;
    let (before, session) = (case.content().await, case.a.handle().map(|handle| handle.id));
    case.proxy.plan(Some((number, fault)));
    let outcome = case.run(operation).await;
    let what = format!("{operation:?}, request {number} of {:?}, {fault:?}", case.proxy.seen());
    match &outcome {
        // A success must match the fault-free result, and must be based on a real response from Consul.
        Ok(outcome) => {
            assert_eq!(outcome, expected, "{what}");
            assert!(fault.reaches_server() || case.proxy.seen().len() > number + 1, "{what}: nothing proves that it was done");
        }
        Err(error) => {
            assert_ne!(error.kind, ErrorKind::HandleGone, "{what}: {}", error.chain());
            if error.fate == Fate::NotApplied {
                assert_eq!(case.content().await, before, "{what}: it was written, and the error denies it: {}", error.chain());
            }
        }
    }
    if let Some(session) = session {
        assert_eq!(case.a.handle().map(|handle| handle.id), Some(session), "{what}: the session lives");
    }
    // The client remains usable, and the lock has the same owner.
    match operation {
        Renew | RenewMoved | RenewMissing => {
            let renewal = match case.renew().await.unwrap_or_else(|error| panic!("{what}: {}", error.chain())) {
                // The lock was rebound without this client noticing.
                LockRenewal::Moved(entry) => panic!("{what}: {entry:?}"),
                renewal => renewal,
            };
            assert!(matches!(renewal, LockRenewal::Kept(_)), "{what}: {renewal:?}");
        }
        RenewTaken => assert_eq!(case.renew().await.ok(), Some(LockRenewal::Lost), "{what}"),
        _ => {
            drop(case.a.read(&case.prefix, Consistency::Relaxed, soon()).await.unwrap_or_else(|error| panic!("{what}: {}", error.chain())))
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn injected_faults_never_produce_a_wrong_result() {
    if !can_run("injected_faults_never_produce_a_wrong_result") {
        return;
    }
    let servers = Options::default().start().await.expect("Consul starts");
    let server = servers.plan(0).address;
    let mut checks = 0;
    for &operation in OPERATIONS {
        // Decoding a large value is CPU-bound in a debug build, and concurrent checks would delay each other past the request timeout.
        let permits = Arc::new(Semaphore::new(if operation == PutLarge { 1 } else { CONCURRENCY }));
        let case = Case::prepare(server, &format!("good-{operation:?}"), operation).await;
        let expected = case.run(operation).await.unwrap_or_else(|error| panic!("{operation:?}: {}", error.chain()));
        let requests = case.proxy.seen().len();
        assert!((1..=4).contains(&requests), "{operation:?}: {:?}", case.proxy.seen());
        let mut running = JoinSet::new();
        for number in 0..requests {
            for (index, &fault) in FAULTS.iter().enumerate() {
                let (scope, expected) = (format!("{operation:?}-{number}-{index}"), expected.clone());
                let permits = Arc::clone(&permits);
                running.spawn(async move {
                    let _permit = permits.acquire().await;
                    check(server, scope, operation, number, fault, &expected).await;
                });
                checks += 1;
            }
        }
        join_all(running).await;
    }
    assert!(checks > 20 * FAULTS.len(), "{checks}");
}

/// Injects the same faults below `KeyValueDcs`, which retries failed attempts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_keeps_lock_through_every_injected_fault() {
    if !can_run("leader_keeps_lock_through_every_injected_fault") {
        return;
    }
    let servers = Options::default().start().await.expect("Consul starts");
    let server = servers.plan(0).address;
    let mut running = JoinSet::new();
    let permits = Arc::new(Semaphore::new(CONCURRENCY));
    for (index, &fault) in FAULTS.iter().enumerate() {
        let permits = Arc::clone(&permits);
        running.spawn(async move {
            let _permit = permits.acquire().await;
            let proxy = FaultProxy::before(server).await;
            let (clock, scope) = (Arc::new(BootClock), format!("leader-{index}"));
            let store = Arc::new(client(proxy.address()));
            let a = KeyValueDcs::new(store, clock, ClusterPath::new(None, &scope), "a".into(), TIMING);
            let deadline = || Deadline::after(TIMING.retry_timeout * 2);
            let won = a.attempt_to_acquire_leader(deadline()).await.expect("Consul answers");
            assert!(matches!(won, Acquisition::Won(_)), "{won:?}");
            for number in 0..2 {
                proxy.plan(None);
                let seen = a.load(deadline()).await.expect("Consul answers").leader.expect("a leads");
                proxy.plan(Some((number, fault)));
                match a.renew_leader(&seen, deadline()).await {
                    Ok(Renewal::Renewed(_)) => {}
                    Ok(Renewal::Lost) => panic!("request {number}, {fault:?}: the lock was never lost"),
                    Err(error) => {
                        let given_up = matches!(error.kind, ErrorKind::Denied | ErrorKind::Malformed | ErrorKind::Misconfigured);
                        assert!(given_up, "request {number}, {fault:?}: {}", error.chain());
                    }
                }
                proxy.plan(None);
                let renewal = a.renew_leader(&seen, deadline()).await.unwrap_or_else(|error| panic!("{fault:?}: {}", error.chain()));
                assert!(matches!(renewal, Renewal::Renewed(_)), "{fault:?}");
            }
        });
    }
    join_all(running).await;
}

async fn join_all(mut running: JoinSet<()>) {
    while let Some(ended) = running.join_next().await {
        ended.unwrap_or_else(|failed| std::panic::resume_unwind(failed.into_panic()));
    }
}
