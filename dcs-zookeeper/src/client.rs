//! Manages the current connection and reconnects when it fails.
//!
//! ```text
//!   any request  ──► connection in use ── lost, silent, other credentials ──► dial: the next server, the same session
//!                          │                                                        │ "session expired"
//!                          └── another ttl ──► sync, then dial ◄────────────────────┘ a new session
//! ```
//!
//! There is one connection at a time. Dialing tries each server once, starting after the one that failed. A dial continues if its caller is
//! cancelled, so that no half-open session is left behind.

mod dialing;

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use dcs_core::{Clock, Deadline, Moment, Timing};
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use tokio::sync::watch;
use tokio::time::Instant;
use zookeeper_client as zk;

use crate::config::{Access, Config, Source};
use crate::connection::{Connection, Loss};
use crate::error::Failure;
use crate::exhibitor::Exhibitor;
use crate::host::Host;
use crate::session::Session;

/// The only path that is guaranteed to exist on every server.
const ROOT: &str = "/";

/// The connection manager of one store. Clones share the connection and the session.
#[derive(Clone)]
pub(crate) struct Client(Arc<Inner>);

struct Inner {
    clock: Arc<dyn Clock>,
    hosts: Hosts,
    settings: Mutex<Settings>,
    slot: Mutex<Slot>,
    /// The serial number of the current connection.
    in_use: watch::Sender<u64>,
    /// The number of requests and waits in flight.
    users: watch::Sender<usize>,
    /// When the last request or wait ended.
    used: Mutex<Instant>,
}

enum Hosts {
    Fixed(Vec<Host>),
    Exhibitor(Exhibitor),
}

#[derive(Clone)]
struct Settings {
    timing: Timing,
    access: Arc<Access>,
    /// Incremented whenever a change to the access settings requires a new connection.
    version: u64,
}

#[derive(Default)]
struct Slot {
    connection: Option<Arc<Connection>>,
    /// The current session. It outlives connections, and is kept until it is reported expired or is abandoned.
    session: Option<Arc<Session>>,
    dialing: Option<Dialing>,
    /// Why the last dial failed.
    problem: Option<String>,
    serial: u64,
    /// The index of the server to dial first. Chosen at random on the first dial.
    first: Option<usize>,
    /// Sessions abandoned because our lock node may have replaced another member's.
    abandoned: Vec<i64>,
}

type Dialing = Shared<BoxFuture<'static, Result<(), Failure>>>;

/// Which session a request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// Any session, whatever its timeout.
    Any,
    /// A session that was opened with the currently configured ttl. Required for creating ephemeral nodes.
    CurrentTtl,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("connection", &self.slot().connection).finish_non_exhaustive()
    }
}

impl Client {
    pub(crate) fn new(config: &Config, timing: Timing, clock: Arc<dyn Clock>) -> Self {
        let hosts = match &config.source {
            Source::Hosts(hosts) => Hosts::Fixed(hosts.clone()),
            Source::Exhibitor(config) => Hosts::Exhibitor(Exhibitor::new(config.clone())),
        };
        let settings = Mutex::new(Settings { timing, access: Arc::new(config.access.clone()), version: 0 });
        Self(Arc::new(Inner {
            clock,
            hosts,
            settings,
            slot: Mutex::default(),
            in_use: watch::Sender::new(0),
            users: watch::Sender::new(0),
            used: Mutex::new(Instant::now()),
        }))
    }

    fn slot(&self) -> MutexGuard<'_, Slot> {
        self.0.slot.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn settings(&self) -> MutexGuard<'_, Settings> {
        self.0.settings.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn now(&self) -> Moment {
        self.0.clock.now()
    }

    pub(crate) fn timing(&self) -> Timing {
        self.settings().timing
    }

    pub(crate) fn set_timing(&self, timing: Timing) {
        self.settings().timing = timing;
    }

    pub(crate) fn access(&self) -> Arc<Access> {
        Arc::clone(&self.settings().access)
    }

    pub(crate) fn set_access(&self, access: Access) {
        let mut settings = self.settings();
        let before = &settings.access;
        if before.tls != access.tls || before.auth != access.auth {
            settings.version += 1;
        }
        settings.access = Arc::new(access);
    }

    /// Returns the current session, unless it was reported expired or was abandoned.
    pub(crate) fn session(&self) -> Option<Arc<Session>> {
        self.slot().session()
    }

    /// Returns the `host:port` of the connected server.
    pub(crate) fn server(&self) -> Option<String> {
        let slot = self.slot();
        slot.connection.as_ref().filter(|connection| connection.lost().is_none()).map(|connection| connection.server.clone())
    }

    /// Abandons the session of `connection` and lets it expire. Its nodes are never treated as this client's again.
    pub(crate) fn abandon_session(&self, connection: &Connection) {
        let mut slot = self.slot();
        let id = connection.session.id;
        tracing::warn!(
            session = format!("{id:#x}"),
            "the leader key was replaced, but its previous owner is unknown; abandoning the session until it expires"
        );
        slot.abandoned.push(id);
        if slot.session.as_ref().is_some_and(|session| session.id == id) {
            slot.session = None;
        }
        connection.close(&"its session was abandoned");
    }

    pub(crate) fn is_abandoned(&self, session: i64) -> bool {
        self.slot().abandoned.contains(&session)
    }

    /// Returns the timeout for one request to one server.
    pub(crate) fn request_timeout(&self) -> Duration {
        let servers = match &self.0.hosts {
            Hosts::Fixed(hosts) => hosts.len(),
            Hosts::Exhibitor(_) => 3,
        };
        let parts = u32::try_from(servers.max(3)).unwrap_or(u32::MAX);
        (self.timing().retry_timeout / parts).max(Duration::from_secs(1))
    }

    /// Called on every load. Refreshes the server list from Exhibitor if a poll is due.
    pub(crate) fn on_load(&self) {
        if let Hosts::Exhibitor(exhibitor) = &self.0.hosts {
            exhibitor.refresh();
        }
    }

    /// Marks the client as active until the returned guard is dropped.
    pub(crate) fn mark_active(&self) -> ActivityGuard {
        self.0.users.send_modify(|count| *count += 1);
        ActivityGuard(self.clone())
    }

    /// Waits until the client is active, or until a connection newer than `serial` is established.
    pub(crate) async fn wait_until_needed(&self, serial: u64) {
        let (mut users, mut in_use) = (self.0.users.subscribe(), self.0.in_use.subscribe());
        // These waits fail only if the client is dropped, which cannot happen while it is borrowed here.
        tokio::select! {
            _ = users.wait_for(|count| *count > 0) => {}
            _ = in_use.wait_for(|current| *current > serial) => {}
        }
    }

    /// Sends one request, or several pipelined requests, on `connection`. See [`Connection::send`].
    pub(crate) async fn send_on<T, F>(
        &self,
        connection: &Connection,
        deadline: Deadline,
        request: impl FnOnce(zk::Client) -> F,
    ) -> Result<(T, Moment), Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let _use = self.mark_active();
        connection.send(&*self.0.clock, self.request_timeout(), deadline, request).await
    }

    /// Sends an idempotent request, and retries it on the next server until the deadline.
    /// Also returns the connection that responded, for follow-up requests that must use the same session.
    pub(crate) async fn read<T, F>(&self, deadline: Deadline, request: impl Fn(zk::Client) -> F) -> Result<(T, Arc<Connection>), Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        loop {
            let connection = self.connection(Need::Any, deadline).await?;
            match self.send_on(&connection, deadline, &request).await {
                Ok((response, _)) => return Ok((response, connection)),
                Err(failure) if failure.is_server_response() || deadline.has_passed() => return Err(failure),
                Err(failure) if connection.lost().is_none() => return Err(failure),
                Err(failure) => tracing::debug!("trying the next ZooKeeper server: {failure}"),
            }
        }
    }

    /// Returns the current connection. Dials if there is none, if it was lost, or if its session does not satisfy `need`.
    ///
    /// # Cancel safety
    ///
    /// A dial in progress continues.
    pub(crate) async fn connection(&self, need: Need, deadline: Deadline) -> Result<Arc<Connection>, Failure> {
        loop {
            let Settings { timing, version, .. } = self.settings().clone();
            let current = self.slot().usable(version);
            if let Some(connection) = current {
                if need == Need::Any || connection.session.requested_timeout == timing.ttl {
                    return Ok(connection);
                }
                self.retire_session(&connection, deadline).await?;
            }
            let dialing = self.dial();
            let Ok(dialed) = deadline.bound("connect to ZooKeeper", dialing).await else {
                // No request was sent. Report the error of the previous dial, if there is one.
                let problem = self.slot().problem.clone();
                return Err(Failure::Unreachable(problem.unwrap_or_else(|| "the servers timed out".to_owned())));
            };
            dialed?;
        }
    }

    /// Retires a session whose ttl is outdated. A `sync` first waits for its outstanding requests, because none of them may execute after
    /// the keys have moved to the next session.
    async fn retire_session(&self, connection: &Connection, deadline: Deadline) -> Result<(), Failure> {
        self.send_on(connection, deadline, |client| async move { Ok(client.sync(ROOT).await?) }).await?;
        tracing::info!(was = ?connection.session.requested_timeout, now = ?self.timing().ttl, "the ttl has changed; opening a new ZooKeeper session");
        let mut slot = self.slot();
        if slot.session.as_ref().is_some_and(|session| session.id == connection.session.id) {
            slot.session = None;
        }
        drop(slot);
        connection.close(&"the ttl has changed");
        Ok(())
    }

    /// Returns the dial in flight, or starts a new one.
    fn dial(&self) -> Dialing {
        let mut slot = self.slot();
        if let Some(dialing) = slot.dialing.as_ref().filter(|dialing| dialing.peek().is_none()) {
            return dialing.clone();
        }
        let client = self.clone();
        let dialed = tokio::spawn(async move {
            let outcome = client.try_each_server().await;
            let mut slot = client.slot();
            slot.dialing = None;
            slot.problem = outcome.as_ref().err().map(|failure| match failure {
                Failure::Unreachable(cause) => cause.clone(),
                failure => failure.to_string(),
            });
            drop(slot);
            outcome
        });
        let dialing = dialed.map(|ended| ended.unwrap_or_else(|error| Err(Failure::Unreachable(error.to_string())))).boxed().shared();
        slot.dialing = Some(dialing.clone());
        dialing
    }

    /// Returns a receiver that is notified when a new connection is established.
    pub(crate) fn switches(&self) -> watch::Receiver<u64> {
        self.0.in_use.subscribe()
    }
}

impl Slot {
    /// Returns the session, unless it was abandoned.
    fn session(&self) -> Option<Arc<Session>> {
        self.session.clone().filter(|session| !self.abandoned.contains(&session.id))
    }

    /// Returns the current connection if it is still usable. Otherwise discards it, and also the session if that has expired.
    fn usable(&mut self, version: u64) -> Option<Arc<Connection>> {
        let connection = self.connection.take()?;
        match connection.lost() {
            None if connection.access == version => {
                self.connection = Some(Arc::clone(&connection));
                return Some(connection);
            }
            None => connection.close(&"the credentials have changed"),
            Some(Loss::Connection) => tracing::debug!(server = connection.server, "the connection to ZooKeeper was lost"),
            Some(Loss::Session) => {
                tracing::info!(session = format!("{:#x}", connection.session.id), "the ZooKeeper session expired");
                if self.session.as_ref().is_some_and(|session| session.id == connection.session.id) {
                    self.session = None;
                }
            }
        }
        None
    }
}

/// Marks the client as active for the duration of a request or wait.
pub(crate) struct ActivityGuard(Client);

impl Drop for ActivityGuard {
    fn drop(&mut self) {
        *self.0.0.used.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
        self.0.0.users.send_modify(|count| *count -= 1);
    }
}

/// Closes the connection once the store has been idle for a cycle. Otherwise its pings would keep the session and the lock of a hung agent
/// alive.
async fn end_when_idle(client: Weak<Inner>, connection: Weak<Connection>) {
    let mut users = match client.upgrade() {
        Some(client) => client.users.subscribe(),
        None => return,
    };
    loop {
        // An error means that the client was dropped.
        if users.wait_for(|count| *count == 0).await.is_err() {
            return;
        }
        let (Some(inner), Some(current)) = (client.upgrade(), connection.upgrade()) else { return };
        if current.lost().is_some() {
            return;
        }
        let end = {
            let limit = Client(Arc::clone(&inner)).timing().loop_wait;
            *inner.used.lock().unwrap_or_else(PoisonError::into_inner) + limit
        };
        if end <= Instant::now() {
            current.close(&"it was idle for a cycle");
            return;
        }
        drop((inner, current));
        tokio::time::sleep_until(end).await;
    }
}
