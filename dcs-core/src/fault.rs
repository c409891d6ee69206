//! Fault injection: wraps a store to delay, drop and repeat its calls, or to partition its client.
//!
//! A [`Plan`] selects the faults: scripted ("the next acquire loses its response"), seeded (reproducible), or switched (the connection is
//! cut or silent until healed). A plan shared by several clients simulates a server outage; a plan for one client simulates a partition.

use std::collections::VecDeque;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::watch;

use crate::model::Revision;
use crate::{
    Capabilities, Changes, Consistency, Cursor, Deadline, Deletion, Entry, Error, ErrorKind, Expect, Fate, Handle, KeyValueStore,
    LockAttempt, LockRenewal, Snapshot, Timing, Write,
};

/// A fault injected into one call.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    /// The request reaches the server after this delay.
    Delay(Duration),
    /// The request never arrives, and the caller times out.
    DropRequest,
    /// The request is applied but its response is lost, and the caller times out.
    DropAnswer,
    /// The request arrives twice. The caller receives the first response.
    Duplicate,
    /// The connection is refused. The request is not applied, and the error reports that.
    Refuse,
    /// The server responds with an error of this kind. The request is not applied, and the error reports that.
    Fail(ErrorKind),
    /// The caller times out, but the request is still applied this long after it was sent.
    Late(Duration),
}

/// A store method that a fault can target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Call {
    /// [`KeyValueStore::read`]
    Read,
    /// [`KeyValueStore::get`]
    Get,
    /// [`KeyValueStore::put`]
    Put,
    /// [`KeyValueStore::delete`]
    Delete,
    /// [`KeyValueStore::delete_prefix`]
    DeletePrefix,
    /// [`KeyValueStore::ensure_handle`]
    EnsureHandle,
    /// [`KeyValueStore::put_bound`]
    PutBound,
    /// [`KeyValueStore::acquire_lock`]
    Acquire,
    /// [`KeyValueStore::take_lock`]
    Take,
    /// [`KeyValueStore::renew_lock`]
    Renew,
    /// [`KeyValueStore::release_lock`]
    Release,
}

/// The state of the connection to the servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Connection {
    /// The servers are reachable.
    Up,
    /// Every call is refused immediately, and watches fail.
    Cut,
    /// No call gets a response, as if the servers were frozen. A call that is still waiting when the connection heals is executed.
    Silent,
}

/// The probability of each random fault, between 0 and 1, tried in this order.
#[derive(Clone, Copy, Debug, Default)]
pub struct Odds {
    /// [`Fault::DropRequest`]
    pub drop_request: f64,
    /// [`Fault::DropAnswer`]
    pub drop_answer: f64,
    /// [`Fault::Duplicate`]
    pub duplicate: f64,
    /// [`Fault::Refuse`]
    pub refuse: f64,
    /// [`Fault::Late`], up to `longest` late
    pub late: f64,
    /// [`Fault::Delay`], up to `longest`
    pub delay: f64,
    /// The longest delay.
    pub longest: Duration,
}

/// The faults to inject, for all clients that share this plan.
#[derive(Clone)]
pub struct Plan(Arc<Shared>);

struct Shared {
    connection: watch::Sender<Connection>,
    schedule: Mutex<Schedule>,
    attempt: Duration,
}

struct Schedule {
    always: Option<Fault>,
    script: VecDeque<(Option<Call>, Fault)>,
    odds: Odds,
    rng: fastrand::Rng,
    calls: u64,
}

impl Plan {
    /// A plan without faults until some are configured. `attempt` is the timeout of a single attempt, after which a call without a
    /// response fails.
    pub fn new(attempt: Duration) -> Self {
        Self::by_chance(attempt, 0, Odds::default())
    }

    /// Random faults, reproducible for the same seed and calls.
    pub fn by_chance(attempt: Duration, seed: u64, odds: Odds) -> Self {
        let rng = fastrand::Rng::with_seed(seed);
        let schedule = Schedule { always: None, script: VecDeque::new(), odds, rng, calls: 0 };
        Self(Arc::new(Shared { connection: watch::Sender::new(Connection::Up), schedule: Mutex::new(schedule), attempt }))
    }

    /// Injects `fault` into the next call (of this kind, if given). Scripted faults queue up and take precedence over random ones.
    pub fn next(&self, call: Option<Call>, fault: Fault) {
        self.schedule().script.push_back((call, fault));
    }

    /// Injects `fault` into every unscripted call; `None` restores random faults.
    pub fn always(&self, fault: Option<Fault>) {
        self.schedule().always = fault;
    }

    /// Cuts, silences or heals the connection.
    pub fn set_connection(&self, connection: Connection) {
        self.0.connection.send_replace(connection);
    }

    /// Changes the probabilities of random faults.
    pub fn set_odds(&self, odds: Odds) {
        self.schedule().odds = odds;
    }

    /// The number of scripted faults that have not been injected yet.
    pub fn left(&self) -> usize {
        self.schedule().script.len()
    }

    /// The number of calls made so far, excluding waits.
    pub fn calls(&self) -> u64 {
        self.schedule().calls
    }

    fn schedule(&self) -> MutexGuard<'_, Schedule> {
        self.0.schedule.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn next_fault(&self, call: Call) -> Option<Fault> {
        let mut schedule = self.schedule();
        schedule.calls += 1;
        let scripted = schedule.script.iter().position(|(wanted, _)| wanted.is_none_or(|wanted| wanted == call));
        if let Some((_, fault)) = scripted.and_then(|index| schedule.script.remove(index)) {
            return Some(fault);
        }
        if let Some(fault) = schedule.always {
            return Some(fault);
        }
        let odds = schedule.odds;
        let span = odds.longest.mul_f64(schedule.rng.f64());
        let faults = [
            (odds.drop_request, Fault::DropRequest),
            (odds.drop_answer, Fault::DropAnswer),
            (odds.duplicate, Fault::Duplicate),
            (odds.refuse, Fault::Refuse),
            (odds.late, Fault::Late(span)),
            (odds.delay, Fault::Delay(span)),
        ];
        let mut drawn = schedule.rng.f64();
        for (probability, fault) in faults {
            if drawn < probability {
                return Some(fault);
            }
            drawn -= probability;
        }
        None
    }
}

impl fmt::Debug for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Plan").field(&*self.0.connection.borrow()).finish()
    }
}

/// A store wrapper that injects the faults of a [`Plan`].
#[derive(Debug)]
pub struct FaultyStore {
    inner: Arc<dyn KeyValueStore>,
    plan: Plan,
}

type ResponseFuture<T> = Pin<Box<dyn Future<Output = Result<T, Error>> + Send>>;

impl FaultyStore {
    /// Wraps `inner` with the faults of `plan`.
    pub fn new(inner: Arc<dyn KeyValueStore>, plan: Plan) -> Arc<Self> {
        Arc::new(Self { inner, plan })
    }

    fn error(&self, what: &'static str, fate: Fate) -> Error {
        Error::new(self.inner.name(), "reach the server", ErrorKind::Unavailable, fate).because(what)
    }

    /// Simulates a lost response: sleeps until the attempt times out, and returns the timeout error.
    async fn time_out(&self, deadline: Deadline) -> Error {
        tokio::time::sleep_until(deadline.at_most(self.plan.0.attempt).instant()).await;
        self.error("no answer (injected)", Fate::Unknown)
    }

    async fn run<T: Send + 'static>(
        &self,
        call: Call,
        deadline: Deadline,
        request: impl Fn(Arc<dyn KeyValueStore>) -> ResponseFuture<T> + Send + Sync + 'static,
    ) -> Result<T, Error> {
        let fault = self.plan.next_fault(call);
        let send = || request(Arc::clone(&self.inner));
        self.connected(deadline).await?;
        match fault {
            None => send().await,
            Some(Fault::Refuse) => Err(self.error("connection refused (injected)", Fate::NotApplied)),
            Some(Fault::Fail(kind)) => {
                Err(Error::new(self.inner.name(), "reach the server", kind, Fate::NotApplied).because("an error (injected)"))
            }
            Some(Fault::Delay(span)) if span < self.plan.0.attempt && span < deadline.remaining() => {
                tokio::time::sleep(span).await;
                send().await
            }
            Some(Fault::Delay(span) | Fault::Late(span)) => {
                let request = send();
                tokio::spawn(async move {
                    tokio::time::sleep(span).await;
                    // The caller has already timed out, so the response is discarded.
                    drop(request.await);
                });
                Err(self.time_out(deadline).await)
            }
            Some(Fault::DropRequest) => Err(self.time_out(deadline).await),
            Some(Fault::DropAnswer) => {
                drop(send().await);
                Err(self.time_out(deadline).await)
            }
            Some(Fault::Duplicate) => {
                let first = send().await;
                drop(send().await);
                first
            }
        }
    }

    /// Waits until the servers are reachable. Fails if they refuse the connection, or stay silent for the attempt timeout.
    async fn connected(&self, deadline: Deadline) -> Result<(), Error> {
        let mut connection = self.plan.0.connection.subscribe();
        let until = deadline.at_most(self.plan.0.attempt);
        loop {
            match *connection.borrow_and_update() {
                Connection::Up => return Ok(()),
                Connection::Cut => return Err(self.error("connection refused (injected)", Fate::NotApplied)),
                Connection::Silent => {}
            }
            if until.bound("wait for the server", connection.changed()).await.is_err() {
                return Err(self.error("no answer (injected)", Fate::Unknown));
            }
        }
    }
}

/// An owned [`Expect`], for a request that may be executed later or twice.
#[derive(Clone, Debug)]
pub enum Expected {
    /// [`Expect::Any`]
    Any,
    /// [`Expect::Absent`]
    Absent,
    /// [`Expect::Revision`]
    Revision(Revision),
}

impl Expected {
    /// Copies `expect` into its owned form.
    pub fn of(expect: Expect<'_>) -> Self {
        match expect {
            Expect::Any => Self::Any,
            Expect::Absent => Self::Absent,
            Expect::Revision(revision) => Self::Revision(revision.clone()),
        }
    }

    /// Borrows the condition in the form that a store takes.
    pub fn as_expect(&self) -> Expect<'_> {
        match self {
            Self::Any => Expect::Any,
            Self::Absent => Expect::Absent,
            Self::Revision(revision) => Expect::Revision(revision),
        }
    }
}

/// Builds an owned, repeatable request, so that a fault can execute it later or twice.
macro_rules! request {
    (|$store:ident $(, $argument:ident)*| $call:expr) => {{
        $(let $argument = $argument.to_owned();)*
        move |$store: Arc<dyn KeyValueStore>| {
            $(let $argument = $argument.clone();)*
            Box::pin(async move { $call.await }) as ResponseFuture<_>
        }
    }};
}

#[deny(clippy::missing_trait_methods, reason = "a wrapper must forward the provided methods too")]
#[async_trait]
impl KeyValueStore for FaultyStore {
    fn name(&self) -> &'static str {
        self.inner.name()
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    fn fork(&self, timing: Timing) -> Option<Arc<dyn KeyValueStore>> {
        Some(Self::new(self.inner.fork(timing)?, self.plan.clone()))
    }

    async fn hosts(&self, deadline: Deadline) -> Result<usize, Error> {
        self.inner.hosts(deadline).await
    }

    async fn alarms(&self, deadline: Deadline) -> Result<Vec<String>, Error> {
        self.inner.alarms(deadline).await
    }

    fn rollbacks(&self) -> u64 {
        self.inner.rollbacks()
    }

    fn detects_rollbacks(&self) -> bool {
        self.inner.detects_rollbacks()
    }

    async fn check_for_rollback(&self, prefix: &str, deadline: Deadline) -> Result<(), Error> {
        self.inner.check_for_rollback(prefix, deadline).await
    }

    fn set_timing(&self, timing: Timing) {
        self.inner.set_timing(timing);
    }

    async fn read(&self, prefix: &str, consistency: Consistency, deadline: Deadline) -> Result<Snapshot, Error> {
        self.run(Call::Read, deadline, request!(|store, prefix| store.read(&prefix, consistency, deadline))).await
    }

    async fn get(&self, key: &str, deadline: Deadline) -> Result<Option<Entry>, Error> {
        self.run(Call::Get, deadline, request!(|store, key| store.get(&key, deadline))).await
    }

    async fn put(&self, key: &str, value: &[u8], expect: Expect<'_>, deadline: Deadline) -> Result<Write, Error> {
        let expect = Expected::of(expect);
        let request = request!(|store, key, value, expect| store.put(&key, &value, expect.as_expect(), deadline));
        self.run(Call::Put, deadline, request).await
    }

    async fn delete(&self, key: &str, expect: Expect<'_>, deadline: Deadline) -> Result<Deletion, Error> {
        let expect = Expected::of(expect);
        let request = request!(|store, key, expect| store.delete(&key, expect.as_expect(), deadline));
        self.run(Call::Delete, deadline, request).await
    }

    async fn delete_prefix(&self, prefix: &str, deadline: Deadline) -> Result<(), Error> {
        self.run(Call::DeletePrefix, deadline, request!(|store, prefix| store.delete_prefix(&prefix, deadline))).await
    }

    fn handle(&self) -> Option<Handle> {
        self.inner.handle()
    }

    async fn ensure_handle(&self, deadline: Deadline) -> Result<Handle, Error> {
        self.run(Call::EnsureHandle, deadline, request!(|store| store.ensure_handle(deadline))).await
    }

    async fn put_bound(&self, key: &str, value: &[u8], deadline: Deadline) -> Result<Revision, Error> {
        self.run(Call::PutBound, deadline, request!(|store, key, value| store.put_bound(&key, &value, deadline))).await
    }

    async fn acquire_lock(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Error> {
        self.run(Call::Acquire, deadline, request!(|store, key, owner| store.acquire_lock(&key, &owner, deadline))).await
    }

    async fn take_lock(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Error> {
        self.run(Call::Take, deadline, request!(|store, key, owner| store.take_lock(&key, &owner, deadline))).await
    }

    async fn renew_lock(&self, key: &str, owner: &str, seen: &Entry, deadline: Deadline) -> Result<LockRenewal, Error> {
        let seen = seen.clone();
        let request = request!(|store, key, owner, seen| store.renew_lock(&key, &owner, &seen, deadline));
        self.run(Call::Renew, deadline, request).await
    }

    async fn release_lock(&self, key: &str, held: &Entry, deadline: Deadline) -> Result<Deletion, Error> {
        let held = held.clone();
        self.run(Call::Release, deadline, request!(|store, key, held| store.release_lock(&key, &held, deadline))).await
    }

    async fn wait_for_changes(&self, prefix: &str, after: Cursor, deadline: Deadline) -> Result<Changes, Error> {
        loop {
            let mut connection = self.plan.0.connection.subscribe();
            let now = *connection.borrow_and_update();
            match now {
                Connection::Cut => return Err(self.error("connection refused (injected)", Fate::NotApplied)),
                Connection::Silent => {
                    let healed = deadline.bound("wait for the server", connection.changed()).await;
                    if healed.is_err() {
                        return Ok(Changes { cursor: after, ..Changes::default() });
                    }
                }
                // Polls in a fixed order, so that a seed reproduces the same history.
                Connection::Up => tokio::select! {
                    biased;
                    changes = self.inner.wait_for_changes(prefix, after, deadline) => return changes,
                    _ = connection.changed() => {}
                },
            }
        }
    }
}
