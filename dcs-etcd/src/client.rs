//! Server selection, per-attempt timeouts and failover between etcd servers.
//!
//! ```text
//!   run(request) ─► the current connection ──ok──► check the header ─► response
//!                        │ none, or broken
//!                        ▼
//!                   next server in order, within the per-attempt timeout
//! ```
//!
//! The client uses one server at a time and keeps it while it works (`servers.rs` defines the order). A connection that missed its deadline
//! is discarded, because the next request would queue behind the pending one.
//!
//! Both protocols share this code; [`Wire`] abstracts their differences.

use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use dcs_core::rollback::{Baseline, Detector, revisions};
use dcs_core::tls::TlsError;
use dcs_core::{Cursor, Deadline, Entry, Error, Fate, Timing};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::config::{Access, Config};
use crate::failure::{Class, Failure};
use crate::history::{Header, Origin, Recency, Tracker};
use crate::servers::{Servers, Trigger};
use crate::target::Target;
use crate::tries::Tries;
use crate::wire::{HasHeader, Wire};

/// Minimum timeout for one attempt, unless the deadline is sooner.
const MIN_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// Minimum number of attempts that `retry_timeout` is divided into, even if there are fewer servers.
const MIN_ATTEMPTS: u32 = 3;

/// The retry policy for a request whose response was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Repeat {
    /// The request is idempotent, so it can be retried on another server.
    Freely,
    /// Retry only if the request is known to have had no effect. Otherwise return the error to the caller.
    IfNotApplied,
}

/// The options of one call to [`Client::run`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Call {
    /// The operation's name in errors, e.g. `renew the leader lock`.
    pub(crate) operation: &'static str,
    pub(crate) repeat: Repeat,
    pub(crate) guarantee: Guarantee,
}

/// The consistency guarantee of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Guarantee {
    /// A quorum of the servers confirms the response.
    Majority,
    /// A single server responds, and must be at least as current as every earlier response.
    OneServer,
    /// A single server responds, and its revision does not matter.
    OneServerAnyRevision,
}

/// A successful response, with its header and the result of the staleness check.
#[derive(Debug)]
pub(crate) struct Response<T> {
    pub(crate) value: T,
    pub(crate) header: Header,
    pub(crate) recency: Recency,
}

/// A client that sends requests to one server at a time and fails over to the others.
#[derive(Debug)]
pub(crate) struct Client<W> {
    shared: Arc<Shared<W>>,
}

impl<W> Clone for Client<W> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared) }
    }
}

#[derive(Debug)]
struct Shared<W> {
    config: Config,
    state: Mutex<State<W>>,
    /// The serial number of the current connection, or zero if there is none.
    in_use: watch::Sender<u64>,
    /// The rollback count changes only while `state` is locked, so that it stays consistent with the cursors.
    detector: Detector,
}

#[derive(Debug)]
struct State<W> {
    timing: Timing,
    access: Access,
    servers: Servers,
    connection: Option<Arc<W>>,
    last_serial: u64,
    tracker: Tracker,
    members_listed_at: Option<Instant>,
    discovery: Option<AbortHandle>,
}

impl<W> Drop for State<W> {
    fn drop(&mut self) {
        if let Some(discovery) = &self.discovery {
            discovery.abort();
        }
    }
}

impl<W: Wire> Client<W> {
    pub(crate) fn new(config: Config, timing: Timing) -> Self {
        let state = State {
            timing,
            access: config.access.clone(),
            servers: Servers::new(&config),
            connection: None,
            last_serial: 0,
            tracker: Tracker::default(),
            members_listed_at: None,
            discovery: None,
        };
        let (in_use, detector) = (watch::Sender::new(0), Detector::new(W::STORE));
        Self { shared: Arc::new(Shared { config, state: Mutex::new(state), in_use, detector }) }
    }

    pub(crate) fn timing(&self) -> Timing {
        self.shared.lock().timing
    }

    pub(crate) fn set_timing(&self, timing: Timing) {
        self.shared.lock().timing = timing;
    }

    /// Switches to new credentials and certificates. If they changed, closes the current connection, which uses the old ones.
    pub(crate) async fn set_access(&self, access: &Access) -> Result<(), TlsError> {
        if self.shared.lock().access.tls != access.tls {
            let settings = access.tls.clone();
            // Validate first, so that a bad file does not break a working connection. Other errors surface on the next connect.
            let loaded = tokio::task::spawn_blocking(move || settings.config()).await;
            loaded.map_or(Ok(()), |loaded| loaded.map(drop))?;
        }
        let mut state = self.shared.lock();
        if state.access != *access {
            state.access = access.clone();
            state.connection = None;
            self.shared.in_use.send_replace(0);
        }
        Ok(())
    }

    /// Returns the address of the current server.
    pub(crate) fn server(&self) -> Option<String> {
        self.shared.lock().connection.as_ref().map(|connection| connection.target().address.to_string())
    }

    /// Subscribes to changes of the current connection's serial number.
    pub(crate) fn in_use(&self) -> watch::Receiver<u64> {
        self.shared.in_use.subscribe()
    }

    /// Returns the serial number of the current connection, if any.
    pub(crate) fn serial_in_use(&self) -> Option<u64> {
        self.shared.lock().connection.as_ref().map(|connection| connection.serial())
    }

    /// Returns the latest Raft term seen in a response.
    pub(crate) fn term(&self) -> u64 {
        self.shared.lock().tracker.term()
    }

    /// Returns the per-attempt timeout: `retry_timeout` divided by the number of servers (at least three), and at least one second.
    pub(crate) fn attempt_timeout(&self) -> Duration {
        let state = self.shared.lock();
        let attempts = u32::try_from(state.servers.count()).unwrap_or(u32::MAX).max(MIN_ATTEMPTS);
        (state.timing.retry_timeout / attempts).max(MIN_ATTEMPT_TIMEOUT)
    }

    /// Converts a revision to a cursor.
    pub(crate) fn cursor(&self, revision: u64) -> Cursor {
        self.shared.lock().tracker.cursor(revision)
    }

    /// Converts a cursor to a revision. Returns `None` if the cursor predates the last rollback.
    pub(crate) fn revision(&self, cursor: Cursor) -> Option<u64> {
        self.shared.lock().tracker.revision(cursor)
    }

    pub(crate) fn detector(&self) -> &Detector {
        &self.shared.detector
    }

    /// Returns the rollback count and the cluster state observed since the last rollback.
    pub(crate) fn history(&self) -> (u64, Tracker) {
        let state = self.shared.lock();
        (self.detector().count(), state.tracker)
    }

    /// Checks and records the header of a response. `rollbacks` is the rollback count when the request was sent. Returns `None` if
    /// another request has detected a rollback since then, because the response may be from before or after it.
    pub(crate) fn observe(&self, rollbacks: u64, header: Header, origin: Origin) -> Option<Recency> {
        let mut state = self.shared.lock();
        if self.detector().count() != rollbacks {
            return None;
        }
        let Some(evidence) = state.tracker.contradiction(header, origin) else { return Some(state.tracker.observe(header, origin)) };
        self.roll_back(&mut state, rollbacks, header, &evidence);
        Some(Recency::Current)
    }

    /// Checks the keys of a read against `baseline`, and records them. Returns `false` if a majority must confirm the read.
    pub(crate) fn accept_read<T>(&self, baseline: &Baseline, guarantee: Guarantee, response: &Response<T>, entries: &[Entry]) -> bool {
        if response.recency == Recency::Behind {
            return false;
        }
        match baseline.contradiction(revisions(entries)) {
            None => self.detector().record(baseline, response.header.revision, revisions(entries)),
            Some(_) if guarantee != Guarantee::Majority => return false,
            Some(evidence) => self.roll_back(&mut self.shared.lock(), baseline.rollbacks(), response.header, &evidence),
        }
        true
    }

    /// Reports a rollback and drops the connection, which restarts the watch and the keepalive stream.
    fn roll_back(&self, state: &mut State<W>, rollbacks: u64, header: Header, evidence: &str) {
        if self.detector().report(rollbacks, evidence) {
            state.tracker.restart_from(header);
            state.connection = None;
            self.shared.in_use.send_replace(0);
        }
    }

    /// Executes `request`, trying further servers until it succeeds, fails permanently, or the deadline passes.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the request; the connection stays usable.
    pub(crate) async fn run<T, E, F, Fut>(&self, call: Call, deadline: Deadline, request: F) -> Result<Response<T>, Error>
    where
        T: HasHeader,
        E: Into<Failure>,
        F: Fn(Arc<W>) -> Fut,
        Fut: Future<Output = Result<T, E>>,
    {
        let mut tries = Tries::new(W::STORE, call.operation, deadline);
        while !deadline.has_passed() {
            let (rollbacks, tracker) = self.history();
            let floor = tracker.floor();
            let origin = match call.guarantee {
                Guarantee::Majority => Origin::Majority { floor },
                Guarantee::OneServer => Origin::OneServer { floor },
                Guarantee::OneServerAnyRevision => Origin::OneServer { floor: 0 },
            };
            let attempt = deadline.at_most(self.attempt_timeout());
            let (connection, failure) = match self.connection(attempt).await {
                Err((target, failure)) => {
                    tries.record(target.as_ref(), failure.fate, &failure.cause);
                    (None, failure)
                }
                Ok(connection) => match attempt.bound("etcd request", request(Arc::clone(&connection))).await {
                    Ok(Ok(value)) => {
                        connection.mark_responded();
                        let header = value.header().unwrap_or_default();
                        let recency = match self.observe(rollbacks, header, origin) {
                            Some(recency) => recency,
                            None if call.repeat == Repeat::Freely => continue,
                            None => Recency::Current,
                        };
                        self.find_members_if_due(&connection);
                        return Ok(Response { value, header, recency });
                    }
                    outcome => {
                        let failure = match outcome {
                            Ok(Err(error)) => connection.explain(error.into()),
                            _ => Failure::lost("the server timed out"),
                        };
                        tries.record(Some(connection.target()), failure.fate, &failure.cause);
                        (Some(connection), failure)
                    }
                },
            };
            let pause = match failure.class {
                Class::NextServer | Class::Broken => {
                    if let Some(connection) = &connection {
                        self.fail_over(&**connection, &failure);
                    }
                    tries.pause_after_round(self.shared.lock().servers.targets())
                }
                Class::Busy => Some(tries.pause()),
                // Reconnect, which obtains a new token or continues without one.
                Class::Token | Class::AuthOff => {
                    let retry = self.renew_token(connection.as_ref());
                    if !retry || tries.tokens_used_up() {
                        return Err(failure.into_error(W::STORE, call.operation));
                    }
                    None
                }
                Class::Misconfigured | Class::Malformed => {
                    // The peer is not a usable etcd server, so send the next request to another one.
                    if let Some(connection) = &connection {
                        self.fail_over(&**connection, &failure);
                    }
                    return Err(failure.into_error(W::STORE, call.operation));
                }
                _ => return Err(failure.into_error(W::STORE, call.operation)),
            };
            if call.repeat == Repeat::IfNotApplied && failure.fate == Fate::Unknown {
                break;
            }
            if let Some(pause) = pause {
                if deadline.remaining() <= pause {
                    break;
                }
                // Every known server has failed, so the addresses may have changed. A failed lookup keeps the old ones.
                let _ = self.shared.look_up(Trigger::AllFailed, deadline.at_most(self.attempt_timeout())).await;
                tokio::time::sleep(pause).await;
            }
        }
        Err(tries.into_error())
    }

    /// Returns the current connection, or connects to the next server.
    pub(crate) async fn connection(&self, deadline: Deadline) -> Result<Arc<W>, (Option<Target>, Failure)> {
        if self.shared.lock().servers.targets() == 0 {
            self.shared.look_up(Trigger::First, deadline).await.map_err(|failure| (None, failure))?;
        }
        let (target, serial, access, timing) = {
            let mut state = self.shared.lock();
            if let Some(connection) = &state.connection {
                return Ok(Arc::clone(connection));
            }
            let Some(target) = state.servers.next().cloned() else {
                return Err((None, Failure::unreachable("no server is known")));
            };
            state.last_serial += 1;
            (target, state.last_serial, state.access.clone(), state.timing)
        };
        let timeout = (self.attempt_timeout() / 2).max(MIN_ATTEMPT_TIMEOUT);
        let opening = W::open(target.clone(), serial, access.clone(), timing);
        let opened = match deadline.at_most(timeout).bound("connect", opening).await {
            Ok(opened) => opened,
            Err(_) => Err(Failure::unreachable("connect to etcd")),
        };
        match opened {
            Ok(connection) => Ok(self.activate(connection, &access)),
            Err(failure) => {
                self.shared.lock().servers.skip(&target);
                tracing::debug!(server = %target, cause = %failure.cause, "cannot connect to etcd");
                Err((Some(target), failure))
            }
        }
    }

    /// Installs `connection` as the current one, unless another task has connected first.
    fn activate(&self, connection: W, access: &Access) -> Arc<W> {
        let connection = {
            let mut state = self.shared.lock();
            if let Some(other) = &state.connection {
                return Arc::clone(other);
            }
            let connection = Arc::new(connection);
            if state.access != *access {
                // The credentials were reloaded while connecting, so use this connection for one request only.
                return connection;
            }
            state.connection = Some(Arc::clone(&connection));
            state.members_listed_at = None;
            self.shared.in_use.send_replace(connection.serial());
            connection
        };
        tracing::info!(server = %connection.target(), "connected to etcd");
        connection
    }

    /// Discards `connection` and moves to the next server.
    pub(crate) fn fail_over(&self, connection: &W, failure: &Failure) {
        let mut state = self.shared.lock();
        if state.connection.as_ref().is_some_and(|current| current.serial() == connection.serial()) {
            state.connection = None;
            state.servers.skip(connection.target());
            self.shared.in_use.send_replace(0);
            tracing::info!(server = %connection.target(), cause = %failure.cause, "lost the connection to etcd; trying the next server");
        }
    }

    /// Closes `connection`, so that reconnecting to the same server obtains a new token. Returns `false` if there are no credentials.
    fn renew_token(&self, connection: Option<&Arc<W>>) -> bool {
        let mut state = self.shared.lock();
        if let (Some(ours), Some(current)) = (connection, &state.connection)
            && ours.serial() == current.serial()
        {
            state.connection = None;
            self.shared.in_use.send_replace(0);
        }
        state.access.credentials.is_some()
    }

    /// Fetches the member list in the background, once per connection and then every ten `ttl`.
    fn find_members_if_due(&self, connection: &Arc<W>) {
        if !self.shared.config.discover {
            return;
        }
        let mut state = self.shared.lock();
        let interval = state.timing.ttl * 10;
        if state.members_listed_at.is_some_and(|at| at.elapsed() < interval) {
            return;
        }
        state.members_listed_at = Some(Instant::now());
        let task = find_members(Arc::downgrade(&self.shared), Arc::clone(connection));
        if let Some(old) = state.discovery.replace(tokio::spawn(task).abort_handle()) {
            old.abort();
        }
    }
}

async fn find_members<W: Wire>(shared: Weak<Shared<W>>, connection: Arc<W>) {
    let Some(timing) = shared.upgrade().map(|shared| shared.lock().timing) else { return };
    let deadline = Deadline::after(timing.retry_timeout);
    let members = match deadline.bound("ask for members", connection.members()).await {
        Ok(Ok(members)) => members,
        Ok(Err(cause)) => return tracing::debug!(%cause, "cannot list the etcd members"),
        Err(cause) => return tracing::debug!(%cause, "cannot list the etcd members"),
    };
    if let Some(shared) = shared.upgrade() {
        // Ignore failures: members whose names do not resolve are skipped, and the configured servers are already known.
        let _ = shared.look_up(Trigger::Members(members), deadline).await;
    }
}

impl<W: Wire> Shared<W> {
    /// Locks the state. Poisoning is ignored, because no update leaves the state inconsistent.
    fn lock(&self) -> MutexGuard<'_, State<W>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Refreshes the server list. Fails if no server has an address.
    async fn look_up(&self, trigger: Trigger, deadline: Deadline) -> Result<(), Failure> {
        let servers = self.lock().servers.clone();
        // Peers found through SRV records are queried with the certificates of the latest reload.
        let config = Config { access: self.lock().access.clone(), ..self.config.clone() };
        let (servers, outcome) = servers.look_up(&config, trigger, deadline).await;
        let mut state = self.lock();
        let in_use = state.connection.as_ref().map(|connection| connection.target().clone());
        state.servers.replace(servers, in_use.as_ref());
        outcome
    }
}

#[cfg(test)]
mod tests;
