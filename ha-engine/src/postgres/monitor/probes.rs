//! The health probes of the local server.
//!
//! Each probe runs independently, and at most one of each kind is in flight. A probe that is stuck in the kernel therefore occupies only
//! one thread, and later rounds report it as `Silent` until it finishes.
//!
//! A *routine* round on a healthy server runs only the query, the write and sometimes a login. It skips the connection probe while the
//! postmaster is waiting for connections, and reads no progress counters while nothing is stalled.

mod activity;
mod login;
mod storage;

use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use dcs_core::{Deadline, names};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::{Mutex, oneshot};
use tokio::time::Instant;

use self::activity::Activity;
use self::login::Login;
use crate::health::{Probe, Probes, Stage};
use crate::postgres::LocalPostgres;
use crate::postgres::client::connection::{HostAddress, Row, SqlError, Target};
use crate::postgres::client::session::Session;
use crate::postgres::locked;
use crate::types::server::ProbeRound;

/// Timeout for one query or connection attempt. A later round then tries again.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(6);
/// Timeout for reading the baseline of the progress counters, after a routine round has found a stall.
const BASELINE_TIMEOUT: Duration = Duration::from_millis(200);

/// Returns the WAL position, whether any process waits for it to advance, and the checkpointer's pid. PostgreSQL 13 and 17 renamed some
/// wait events, so both names are listed.
const SAMPLE: &str = "WITH a AS (SELECT pid, backend_type, pg_catalog.lower(wait_event) AS event FROM pg_catalog.pg_stat_get_activity(NULL)) \
    SELECT CASE WHEN pg_catalog.pg_is_in_recovery() THEN pg_catalog.pg_last_wal_replay_lsn() ELSE pg_catalog.pg_current_wal_flush_lsn() END, \
    CASE WHEN pg_catalog.pg_is_in_recovery() THEN pg_catalog.pg_last_wal_receive_lsn() > pg_catalog.pg_last_wal_replay_lsn() \
    AND NOT EXISTS (SELECT 1 FROM a WHERE backend_type = 'startup' \
    AND event IN ('recoverywalstream', 'recoveryretrieveretryinterval', 'recoverywalall', 'recoveryapplydelay')) \
    ELSE EXISTS (SELECT 1 FROM a WHERE backend_type = 'client backend' \
    AND event IN ('walwrite', 'walwritelock', 'walsync', 'walinsert', 'wal_insert', 'walbufmapping', 'walbufmappinglock')) END, \
    (SELECT pg_catalog.max(pid) FROM a WHERE backend_type = 'checkpointer')";

/// Holds the single in-flight probe of one kind.
#[derive(Debug)]
struct Slot<T> {
    running: Mutex<Option<oneshot::Receiver<T>>>,
    /// The thread for blocking probes, once it has started. It ends when the slot is dropped.
    worker: std::sync::Mutex<Option<mpsc::Sender<Job>>>,
}

type Job = Box<dyn FnOnce() + Send>;

impl<T> Default for Slot<T> {
    fn default() -> Self {
        Self { running: Mutex::default(), worker: std::sync::Mutex::default() }
    }
}

impl<T: Send + 'static> Slot<T> {
    /// Awaits the in-flight probe, starting one with `launch` if there is none. Returns `None` if it does not finish by the deadline.
    async fn poll(&self, deadline: Deadline, launch: impl FnOnce(oneshot::Sender<T>)) -> Option<T> {
        let mut slot = self.running.lock().await;
        let running = slot.get_or_insert_with(|| {
            let (sender, receiver) = oneshot::channel();
            launch(sender);
            receiver
        });
        let ended = deadline.bound("a probe", running).await.ok()?;
        *slot = None;
        ended.ok()
    }

    /// Runs `probe` inline, and spawns it as a task only if it outlasts the deadline, because a spawn wakes another worker thread.
    async fn task(&self, deadline: Deadline, probe: impl Future<Output = T> + Send + 'static) -> Option<T> {
        let (mut probe, is_free) = (Box::pin(probe), self.running.lock().await.is_none());
        if is_free && let Ok(result) = deadline.bound("a probe", &mut probe).await {
            return Some(result);
        }
        self.poll(deadline, |result| drop(tokio::spawn(async move { drop(result.send(probe.await)) }))).await
    }

    /// Runs a blocking `probe` on a dedicated thread, because a runtime waits for its own blocking threads when it shuts down.
    async fn thread(
        &self,
        deadline: Deadline,
        probe: impl FnOnce() -> T + Send + 'static,
        on_spawn_error: fn(io::Error) -> T,
    ) -> Option<T> {
        let mut spawn_error = None;
        let launch = |result: oneshot::Sender<T>| {
            spawn_error = self.send_to_worker(Box::new(move || drop(result.send(probe())))).err();
        };
        self.poll(deadline, launch).await.or(spawn_error.map(on_spawn_error))
    }

    fn send_to_worker(&self, mut job: Job) -> io::Result<()> {
        let mut worker = locked(&self.worker);
        if let Some(sender) = &*worker {
            let Err(mpsc::SendError(unsent)) = sender.send(job) else { return Ok(()) };
            job = unsent;
        }
        let (sender, jobs) = mpsc::channel();
        std::thread::Builder::new().name("probe".to_owned()).spawn(move || std::iter::once(job).chain(jobs).for_each(|job| job()))?;
        *worker = Some(sender);
        Ok(())
    }
}

/// The in-flight probes, and the state that is kept between rounds.
#[derive(Debug, Default)]
pub(crate) struct InFlight {
    query: Slot<(Probe, Option<Row>)>,
    connection: Slot<Probe>,
    login: Slot<Result<(), SqlError>>,
    last_login: std::sync::Mutex<Login>,
    storage: Slot<io::Result<()>>,
    activity: Slot<Option<Activity>>,
    device: Arc<storage::Device>,
    /// The last activity reading. It is reused while a read of the pid file or `/proc` hangs.
    last_activity: std::sync::Mutex<Activity>,
    /// Whether the query of the last round got no response.
    is_query_silent: AtomicBool,
    /// Whether the last round found no stall and no failure.
    was_clean: AtomicBool,
}

impl LocalPostgres {
    pub(crate) async fn run_probes(&self, round: ProbeRound, deadline: Deadline) -> Option<Probes> {
        let known = self.cached().postmaster.clone();
        let postmaster = known.filter(|process| process.is_postmaster() && process.is_alive())?.pid();
        let (probes, target, data_dir) = (&self.probes, self.target(), self.data_dir());
        let is_routine =
            round == ProbeRound::Routine && probes.was_clean.load(Ordering::Relaxed) && activity::awaits_connections(postmaster);
        // Read the activity before the other probes run, so that their own backends do not count as activity.
        if !is_routine {
            self.read_activity(postmaster, deadline.at_most(deadline.remaining() / 2)).await;
        }
        let stage = locked(&probes.last_activity).stage;
        let stage = if stage == Stage::Ready && self.server_state().is_starting() { Stage::Starting } else { stage };
        let probe_server = async {
            if stage != Stage::Ready {
                return (Some((Probe::Passed, None)), Some(Probe::Passed), false);
            }
            let query = probes.query.task(deadline, query(Arc::clone(&self.heartbeat), target.clone()));
            let connection =
                async { if is_routine { Some(Probe::Passed) } else { probes.connection.task(deadline, connect(target.clone())).await } };
            tokio::join!(query, connection, self.probe_login(postmaster, deadline))
        };
        let device = Arc::clone(&probes.device);
        let write = probes.storage.thread(deadline, move || storage::write(&data_dir, &device), Err);
        let ((query, connection, login_failed), written) = tokio::join!(probe_server, write);
        let (query, row) = query.unwrap_or((Probe::Silent, None));
        let backlog = row.as_ref().is_some_and(|row| row.flag(1));
        let has_passed = query == Probe::Passed && connection == Some(Probe::Passed) && matches!(written, Some(Ok(())));
        let is_clean = stage == Stage::Ready && has_passed && !backlog && !login_failed;
        // The next round measures progress from here.
        if is_routine && !is_clean {
            self.read_activity(postmaster, Deadline::after(BASELINE_TIMEOUT)).await;
        }
        probes.was_clean.store(is_clean, Ordering::Relaxed);
        probes.is_query_silent.store(query == Probe::Silent, Ordering::Relaxed);
        let activity = locked(&probes.last_activity).clone();
        Some(Probes {
            postmaster,
            stage: if is_routine { activity.stage } else { stage },
            query,
            connection: connection.unwrap_or(Probe::Silent),
            login_error: locked(&probes.last_login).error(postmaster),
            disk_full: matches!(&written, Some(Err(error)) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)),
            storage: written
                .map_or(Probe::Silent, |written| written.map_or_else(|error| Probe::Error(error.to_string()), |()| Probe::Passed)),
            position: row.as_ref().and_then(|row| row.value(0)),
            backlog,
            checkpointer: row.as_ref().and_then(|row| row.value(2)),
            children: activity.children,
            work: activity.work,
            device: activity.device,
            wal_writes: activity.wal_writes,
            busy: activity.busy,
            unblocked: activity.unblocked,
            awaited: activity.awaited,
        })
    }

    async fn read_activity(&self, postmaster: i32, deadline: Deadline) {
        let (probes, data_dir) = (&self.probes, self.data_dir());
        let (device, is_query_silent) = (Arc::clone(&probes.device), probes.is_query_silent.load(Ordering::Relaxed));
        let read = move || Some(Activity::read(postmaster, &data_dir, &device, is_query_silent));
        if let Some(Some(activity)) = probes.activity.thread(deadline, read, |_| None).await {
            *locked(&probes.last_activity) = activity;
        }
    }

    /// Logs in if a login probe is due, and returns whether it has failed or is still in progress. A successful login also gives the agent
    /// a second session, which stays usable if the server later refuses new connections.
    async fn probe_login(&self, postmaster: i32, deadline: Deadline) -> bool {
        let is_due = locked(&self.probes.last_login).is_due(postmaster, self.clock.now());
        // The roles may not exist yet.
        if !is_due || self.cached().stage.is_bootstrap() {
            return false;
        }
        let (session, target) = (Arc::clone(&self.restapi), self.target());
        let login = async move { session.try_login(&target, Deadline::after(ATTEMPT_TIMEOUT)).await };
        let Some(result) = self.probes.login.task(deadline, login).await else { return true };
        let (has_failed, hang_timeout) = (result.is_err(), self.settings().global.health().hang_timeout);
        *locked(&self.probes.last_login) = Login::after(postmaster, result, hang_timeout, self.clock.now());
        has_failed
    }
}

async fn query(session: Arc<Session>, target: Target) -> (Probe, Option<Row>) {
    let began = Instant::now();
    match session.query(&target, SAMPLE, Deadline::after(ATTEMPT_TIMEOUT)).await {
        Ok((rows, _)) => (Probe::Passed, rows.into_iter().next()),
        Err(error) if error.is_timeout(began.elapsed()) => (Probe::Silent, None),
        Err(error) => (Probe::Error(error.to_string()), None),
    }
}

/// Connects and sends nothing. The postmaster starts a backend, which closes the connection without a login or an error message.
async fn connect(target: Target) -> Probe {
    let attempt = async {
        let port = target.port;
        // Only the search for the default socket reads the disk.
        let places = if target.hosts.is_empty() { crate::postgres::blocking(move || target.addresses()).await } else { target.addresses() };
        match places.into_iter().next() {
            Some(HostAddress::Host(host)) => close_and_await_eof(names::connect(&host, port).await?).await,
            Some(HostAddress::Socket(directory)) => {
                close_and_await_eof(UnixStream::connect(directory.join(format!(".s.PGSQL.{port}"))).await?).await
            }
            None => Ok(()),
        }
    };
    match Deadline::after(ATTEMPT_TIMEOUT).bound("a connection", attempt).await {
        Ok(Ok(())) => Probe::Passed,
        // A Unix socket with a full backlog fails immediately with `WouldBlock`.
        Ok(Err(error)) if error.kind() != ErrorKind::WouldBlock => Probe::Error(error.to_string()),
        Ok(Err(_)) | Err(_) => Probe::Silent,
    }
}

async fn close_and_await_eof(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
    stream.shutdown().await?;
    stream.read(&mut [0]).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn blocking_probes_share_thread_and_survive_its_panic() {
        let slot = Slot::default();
        let thread = async || slot.thread(Deadline::after(ATTEMPT_TIMEOUT), || Some(std::thread::current().id()), |_| None).await.flatten();
        let first = thread().await;
        assert!(first.is_some() && thread().await == first);
        // Simulate a panic of the worker thread, which leaves a channel without a receiver.
        *locked(&slot.worker) = Some(mpsc::channel().0);
        assert!(thread().await.is_some_and(|next| Some(next) != first));
    }

    #[tokio::test]
    async fn stuck_probe_is_not_restarted_and_late_result_is_used() {
        let (slot, soon) = (Slot::default(), || Deadline::after(Duration::from_millis(10)));
        let (release, stuck) = mpsc::channel();
        assert_eq!(slot.thread(soon(), move || stuck.recv().unwrap(), |_| "no thread").await, None);
        assert_eq!(slot.thread(soon(), || "second", |_| "no thread").await, None);
        release.send("first").unwrap();
        for expected in ["first", "next"] {
            assert_eq!(slot.thread(Deadline::after(ATTEMPT_TIMEOUT), || "next", |_| "no thread").await, Some(expected));
        }
    }
}
