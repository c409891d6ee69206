//! The health probes of the local server.
//!
//! Each probe runs by itself, and at most one of each kind is in flight. A probe that is stuck in the kernel therefore holds one
//! thread, and later rounds report it as silent until it ends.
//!
//! A *routine* round of a healthy server runs only the query, the write and sometimes a login. It needs no connection probe while the
//! postmaster waits for connections, and no signs of progress while nothing stalls.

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
use crate::postgres::client::connection::{Place, Row, SqlError, Target};
use crate::postgres::client::session::Session;
use crate::postgres::locked;

/// After this time a query or a connection is given up and tried again.
const ATTEMPT: Duration = Duration::from_secs(6);
/// How long a routine round that has found a stall waits for the signs of progress.
const BASELINE: Duration = Duration::from_millis(200);

/// The position, whether anything waits for it to advance, and the checkpointer. PostgreSQL 13 and 17 renamed wait events.
const SAMPLE: &str = "WITH a AS (SELECT pid, backend_type, pg_catalog.lower(wait_event) AS event FROM pg_catalog.pg_stat_get_activity(NULL)) \
    SELECT CASE WHEN pg_catalog.pg_is_in_recovery() THEN pg_catalog.pg_last_wal_replay_lsn() ELSE pg_catalog.pg_current_wal_flush_lsn() END, \
    CASE WHEN pg_catalog.pg_is_in_recovery() THEN pg_catalog.pg_last_wal_receive_lsn() > pg_catalog.pg_last_wal_replay_lsn() \
    AND NOT EXISTS (SELECT 1 FROM a WHERE backend_type = 'startup' \
    AND event IN ('recoverywalstream', 'recoveryretrieveretryinterval', 'recoverywalall', 'recoveryapplydelay')) \
    ELSE EXISTS (SELECT 1 FROM a WHERE backend_type = 'client backend' \
    AND event IN ('walwrite', 'walwritelock', 'walsync', 'walinsert', 'wal_insert', 'walbufmapping', 'walbufmappinglock')) END, \
    (SELECT pg_catalog.max(pid) FROM a WHERE backend_type = 'checkpointer')";

/// Holds the one running probe of its kind.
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
    /// The result of the running probe, or of one that `launch` starts; `None` if it has not ended by the deadline.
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

    /// Spawns `probe` only if it outlasts the deadline, because a spawn wakes another worker thread.
    async fn task(&self, deadline: Deadline, probe: impl Future<Output = T> + Send + 'static) -> Option<T> {
        let (mut probe, is_free) = (Box::pin(probe), self.running.lock().await.is_none());
        if is_free && let Ok(result) = deadline.bound("a probe", &mut probe).await {
            return Some(result);
        }
        self.poll(deadline, |result| drop(tokio::spawn(async move { drop(result.send(probe.await)) }))).await
    }

    /// Uses a thread of its own: a runtime waits for its blocking threads when it shuts down.
    async fn thread(&self, deadline: Deadline, probe: impl FnOnce() -> T + Send + 'static, no_thread: fn(io::Error) -> T) -> Option<T> {
        let mut refused = None;
        let launch = |result: oneshot::Sender<T>| {
            refused = self.send_to_worker(Box::new(move || drop(result.send(probe())))).err();
        };
        self.poll(deadline, launch).await.or(refused.map(no_thread))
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

/// The probes that are running.
#[derive(Debug, Default)]
pub(crate) struct InFlight {
    query: Slot<(Probe, Option<Row>)>,
    connection: Slot<Probe>,
    login: Slot<Result<(), SqlError>>,
    last_login: std::sync::Mutex<Login>,
    storage: Slot<io::Result<()>>,
    activity: Slot<Option<Activity>>,
    device: Arc<storage::Device>,
    /// The last reading. It stands in while the pid file or `/proc` does not answer.
    last_activity: std::sync::Mutex<Activity>,
    /// Whether the query of the last round got no answer.
    is_query_silent: AtomicBool,
    /// Whether the last round found nothing that waits or fails.
    was_clean: AtomicBool,
}

/// How much a round must find out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Round {
    Full,
    /// Only whether something has begun to stall.
    Routine,
}

impl LocalPostgres {
    pub(crate) async fn run_probes(&self, round: Round, deadline: Deadline) -> Option<Probes> {
        let known = self.cached().postmaster.clone();
        let postmaster = known.filter(|process| process.is_postmaster() && process.is_alive())?.pid();
        let (probes, target, data_dir) = (&self.probes, self.target(), self.data_dir());
        let is_routine = round == Round::Routine && probes.was_clean.load(Ordering::Relaxed) && activity::awaits_connections(postmaster);
        // Before the other probes, so that their own processes do not count as activity.
        if !is_routine {
            self.read_activity(postmaster, deadline.at_most(deadline.remaining() / 2)).await;
        }
        let stage = locked(&probes.last_activity).stage;
        let stage = if stage == Stage::Ready && self.server_state().is_starting() { Stage::Starting } else { stage };
        let ask_server = async {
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
        let ((query, connection, login_failed), written) = tokio::join!(ask_server, write);
        let (query, row) = query.unwrap_or((Probe::Silent, None));
        let backlog = row.as_ref().is_some_and(|row| row.flag(1));
        let has_passed = query == Probe::Passed && connection == Some(Probe::Passed) && matches!(written, Some(Ok(())));
        let is_clean = stage == Stage::Ready && has_passed && !backlog && !login_failed;
        // The next round measures progress from here.
        if is_routine && !is_clean {
            self.read_activity(postmaster, Deadline::after(BASELINE)).await;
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

    /// Logs in if that is due, and returns whether it has failed or is still waiting. A login that succeeds also leaves the agent a second
    /// session, for the time when the server admits none.
    async fn probe_login(&self, postmaster: i32, deadline: Deadline) -> bool {
        let is_due = locked(&self.probes.last_login).is_due(postmaster, self.clock.now());
        // The roles may not exist yet.
        if !is_due || self.cached().stage.is_bootstrap() {
            return false;
        }
        let (session, target) = (Arc::clone(&self.restapi), self.target());
        let login = async move { session.try_login(&target, Deadline::after(ATTEMPT)).await };
        let Some(result) = self.probes.login.task(deadline, login).await else { return true };
        let (has_failed, hang_timeout) = (result.is_err(), self.settings().global.health().hang_timeout);
        *locked(&self.probes.last_login) = Login::after(postmaster, result, hang_timeout, self.clock.now());
        has_failed
    }
}

async fn query(session: Arc<Session>, target: Target) -> (Probe, Option<Row>) {
    let began = Instant::now();
    match session.query(&target, SAMPLE, Deadline::after(ATTEMPT)).await {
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
        let places = if target.hosts.is_empty() { crate::postgres::blocking(move || target.places()).await } else { target.places() };
        match places.into_iter().next() {
            Some(Place::Host(host)) => hang_up(names::connect(&host, port).await?).await,
            Some(Place::Socket(directory)) => hang_up(UnixStream::connect(directory.join(format!(".s.PGSQL.{port}"))).await?).await,
            None => Ok(()),
        }
    };
    match Deadline::after(ATTEMPT).bound("a connection", attempt).await {
        Ok(Ok(())) => Probe::Passed,
        // A Unix socket whose backlog is full refuses at once.
        Ok(Err(error)) if error.kind() != ErrorKind::WouldBlock => Probe::Error(error.to_string()),
        Ok(Err(_)) | Err(_) => Probe::Silent,
    }
}

async fn hang_up(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
    stream.shutdown().await?;
    stream.read(&mut [0]).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn blocking_probes_share_a_thread_and_survive_its_panic() {
        let slot = Slot::default();
        let thread = async || slot.thread(Deadline::after(ATTEMPT), || Some(std::thread::current().id()), |_| None).await.flatten();
        let first = thread().await;
        assert!(first.is_some() && thread().await == first);
        // What a panic leaves: a channel without a receiver.
        *locked(&slot.worker) = Some(mpsc::channel().0);
        assert!(thread().await.is_some_and(|next| Some(next) != first));
    }

    #[tokio::test]
    async fn a_stuck_probe_is_not_started_again_and_its_late_result_counts() {
        let (slot, soon) = (Slot::default(), || Deadline::after(Duration::from_millis(10)));
        let (release, stuck) = mpsc::channel();
        assert_eq!(slot.thread(soon(), move || stuck.recv().unwrap(), |_| "no thread").await, None);
        assert_eq!(slot.thread(soon(), || "second", |_| "no thread").await, None);
        release.send("first").unwrap();
        for expected in ["first", "next"] {
            assert_eq!(slot.thread(Deadline::after(ATTEMPT), || "next", |_| "no thread").await, Some(expected));
        }
    }
}
