//! The agent's side of the lease guard: starts the guard process and passes it the lease deadline.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use dcs_core::{Clock, Moment};

use super::LOCKED;
use super::promises::PromiseFile;
use super::record::{self, ProcessIdentity, Record};
use crate::ports::{Hold, LeaseGuard};
use crate::postgres::locked;
use crate::postgres::process::postmaster::Process;
use crate::postgres::process::server_processes;

/// The first command-line argument, which makes the program run as a guard.
pub const ROLE: &str = "lease-guard";
/// Timeout for a new guard to report that it is ready.
const READY_TIMEOUT: Duration = Duration::from_secs(10);

/// An observed postmaster: its pid, and its start time in seconds since the epoch.
type Observed = (i32, i64);

/// A guard that runs as a separate process of the current executable: `<program> lease-guard GENERATION DATA_DIR`.
#[derive(Clone, Debug)]
pub struct GuardProcess {
    data_dir: PathBuf,
    generation: u64,
    /// The record file. Lock order: `last_written` first, then this mutex.
    record: Arc<Mutex<Arc<File>>>,
    record_path: PathBuf,
    promises: PromiseFile,
    /// The deadline that was in the record when this agent opened it.
    inherited_deadline: Option<Moment>,
    /// The most recently observed postmaster, and its unique process identity.
    cached_postmaster: Arc<Mutex<Option<(Observed, ProcessIdentity)>>>,
    /// The record that this agent wrote last.
    last_written: Arc<Mutex<Option<Record>>>,
    running: Arc<Mutex<Option<Running>>>,
}

#[derive(Debug)]
struct Running {
    child: Child,
    /// The agent's end of the socket. The guard detects the agent's exit when this end closes.
    _link: UnixStream,
}

impl GuardProcess {
    /// Creates a guard for the server of `data_dir`, without starting it. A guard that a previous agent left running continues until the
    /// first call of `hold`.
    ///
    /// # Errors
    ///
    /// The record file that the guard and the agent share cannot be opened or created.
    pub fn new(data_dir: &Path, clock: &dyn Clock) -> io::Result<Self> {
        // The guard has a different working directory.
        let data_dir = std::path::absolute(data_dir)?;
        let record = record::open(&data_dir)?;
        // The guard inherits this lock. Without it `resume` may start a second guard, which is harmless.
        let _ = record.try_lock_shared();
        // Later agents get higher generations until the machine reboots, and a reboot also removes the record.
        let generation = u64::try_from(clock.now().since_origin().as_nanos()).unwrap_or(u64::MAX);
        let inherited_deadline = Record::read(&record).and_then(|previous| previous.until);
        let record = Arc::new(Mutex::new(Arc::new(record)));
        let (cached_postmaster, last_written, running) = (Arc::default(), Arc::default(), Arc::default());
        let promises = PromiseFile::of(&data_dir);
        Ok(Self {
            record_path: record::path_of(&data_dir),
            promises,
            data_dir,
            generation,
            record,
            inherited_deadline,
            cached_postmaster,
            last_written,
            running,
        })
    }

    /// Starts the guard process unless it is running, and waits until it is ready. Blocks.
    ///
    /// # Errors
    ///
    /// The process could not be started, or exited immediately.
    pub fn start(&self) -> io::Result<()> {
        let mut slot = locked(&self.running);
        if let Some(running) = &mut *slot {
            match running.child.try_wait()? {
                None if self.has_record() => return Ok(()),
                None => return self.replace_record(running),
                Some(status) => tracing::error!("the lease guard has ended unexpectedly ({status}); starting another one"),
            }
        }
        *slot = Some(self.launch(&self.record())?);
        Ok(())
    }

    fn record(&self) -> Arc<File> {
        Arc::clone(&locked(&self.record))
    }

    /// Whether the record file still exists. After systemd's `RemoveIPC` has deleted it, the next agent would not find this agent's guard.
    fn has_record(&self) -> bool {
        self.record().metadata().map_or(true, |metadata| metadata.nlink() > 0)
    }

    /// Creates a new record and starts a new guard for it. The old guard stays active until the new one is ready.
    fn replace_record(&self, running: &mut Running) -> io::Result<()> {
        let file = record::open(&self.data_dir)?;
        if Record::read(&file).is_some_and(|found| found.generation > self.generation) {
            return Err(io::Error::other("a later agent of this data directory has its own record"));
        }
        tracing::warn!("{} was deleted, possibly by systemd's `RemoveIPC`: replacing the lease guard", self.record_path.display());
        // The guard inherits this lock. See `new`.
        let _ = file.try_lock_shared();
        locked(&self.last_written).map_or(Ok(()), |record| record.write(&file))?;
        let successor = self.launch(&file)?;
        {
            // The deadline may have moved meanwhile.
            let last_written = locked(&self.last_written);
            last_written.map_or(Ok(()), |record| record.write(&file))?;
            *locked(&self.record) = Arc::new(file);
        }
        let mut former = std::mem::replace(running, successor);
        former.child.kill()?;
        former.child.wait().map(drop)
    }

    /// Starts a guard for `record`, and waits until it is ready.
    fn launch(&self, record: &File) -> io::Result<Running> {
        let (mut child, agent_end) = spawn(self.generation, &self.data_dir, record)?;
        let pid = child.id();
        agent_end.set_read_timeout(Some(READY_TIMEOUT))?;
        let mut ready_line = String::new();
        BufReader::new(&agent_end).read_line(&mut ready_line)?;
        match ready_line.trim() {
            "" => return Err(io::Error::other(format!("it exited immediately ({})", child.wait()?))),
            LOCKED => tracing::info!("lease guard started, locked in memory (pid {pid})"),
            reason => tracing::info!(
                "lease guard started (pid {pid}), not locked in memory: {reason}; if this machine swaps, raise the memlock limit \
                 (`LimitMEMLOCK=infinity` under systemd, or the container runtime's setting)"
            ),
        }
        Ok(Running { child, _link: agent_end })
    }

    /// Removes the shared record, unless the guard is armed. The guard itself exits together with this process.
    pub fn retire(&self) {
        if locked(&self.last_written).is_none_or(|last_written| last_written.until.is_none()) {
            // The record is only useful to the next agent, and there may never be one.
            let _ = record::remove(&self.record_path);
        }
    }

    /// Returns the unique identity of the observed postmaster, or `None` if it has exited. The result is cached.
    fn identify(&self, observed: Observed) -> Option<ProcessIdentity> {
        let mut cached_postmaster = locked(&self.cached_postmaster);
        if let Some((known, identity)) = *cached_postmaster
            && known == observed
        {
            return Some(identity);
        }
        let (pid, _) = observed;
        let process = Process::of(pid).filter(|_| server_processes::is_server(pid))?;
        let identity = ProcessIdentity { pid, start_ticks: process.start_ticks() };
        *cached_postmaster = Some((observed, identity));
        Some(identity)
    }

    /// Restarts the guard on a blocking thread if it has exited or its record was deleted.
    fn ensure_running(&self) {
        // The lock is held while a guard is being started.
        let Ok(mut running) = self.running.try_lock() else { return };
        if running.as_mut().is_some_and(|running| matches!(running.child.try_wait(), Ok(None))) && self.has_record() {
            return;
        }
        let guard = self.clone();
        // There is no need to wait: the deadline is already in the record when the guard first reads it.
        drop(tokio::task::spawn_blocking(move || {
            if let Err(error) = guard.start() {
                tracing::error!("the lease guard cannot be started: {error}");
            }
        }));
    }
}

/// Starts a guard process. Returns it and the agent's end of the socket.
fn spawn(generation: u64, data_dir: &Path, record: &File) -> io::Result<(Child, UnixStream)> {
    let (agent_end, guard_end) = UnixStream::pair()?;
    let child = Command::new("/proc/self/exe")
        .arg(ROLE)
        .arg(generation.to_string())
        .arg(data_dir)
        .stdin(Stdio::from(record.try_clone()?))
        .stdout(Stdio::from(OwnedFd::from(guard_end)))
        .env_remove("NOTIFY_SOCKET")
        .current_dir("/")
        .spawn()?;
    Ok((child, agent_end))
}

/// Starts a guard for each of this user's armed leases whose agent and guard have both died. Returns their data directories.
///
/// A service manager calls this when the agent has exited. It needs no configuration, because a broken configuration may be the
/// reason why the agent does not come back. The calling program must handle [`ROLE`] as for [`GuardProcess`].
///
/// # Errors
///
/// A guard could not be started.
pub fn resume() -> io::Result<Vec<PathBuf>> {
    let mut resumed = Vec::new();
    for data_dir in record::data_directories() {
        let file = record::open(&data_dir)?;
        // A live agent or guard holds a shared lock.
        if file.try_lock().is_err() {
            continue;
        }
        file.lock_shared()?;
        let Some(Record { generation, until: Some(_), .. }) = Record::read(&file) else { continue };
        let (_guard, link) = spawn(generation, &data_dir, &file)?;
        // Wait until the guard has its own session.
        link.set_read_timeout(Some(READY_TIMEOUT))?;
        BufReader::new(&link).read_line(&mut String::new())?;
        resumed.push(data_dir);
    }
    Ok(resumed)
}

impl LeaseGuard for GuardProcess {
    fn hold(&self, hold: Option<Hold>) {
        let postmaster = hold.and_then(|hold| hold.postmaster).and_then(|observed| self.identify(observed));
        let record = Record { generation: self.generation, until: hold.map(|hold| hold.until), postmaster };
        let mut last_written = locked(&self.last_written);
        if *last_written != Some(record) {
            // This does not block: it writes a few bytes to a memory file system.
            match record.write(&self.record()) {
                Ok(()) => *last_written = Some(record),
                Err(error) => tracing::error!("cannot pass the lease deadline to the lease guard: {error}"),
            }
        }
        drop(last_written);
        if hold.is_some() {
            self.ensure_running();
        }
    }

    fn left_by_former_agent(&self) -> Option<Moment> {
        self.inherited_deadline
    }

    fn is_running(&self) -> bool {
        self.running
            .try_lock()
            .is_ok_and(|mut running| running.as_mut().is_some_and(|running| matches!(running.child.try_wait(), Ok(None))))
    }

    fn record_promises(&self, record: &[u8]) -> bool {
        self.promises.write(record)
    }

    fn recorded_promises(&self) -> Option<Vec<u8>> {
        self.promises.read()
    }
}

/// The [`LeaseGuard`] of an agent that runs without a guard. It stops the guard that a previous agent left running, but only after this
/// agent has taken over: until then, that guard may have to fence PostgreSQL.
#[derive(Debug)]
pub struct GuardCleanup {
    former: Mutex<Option<GuardProcess>>,
    promises: PromiseFile,
}

impl GuardCleanup {
    /// Finds the guard that a previous agent of `data_dir` left running, if any.
    ///
    /// # Errors
    ///
    /// The guard's record cannot be read.
    pub fn new(data_dir: &Path, clock: &dyn Clock) -> io::Result<Self> {
        let data_dir = &std::path::absolute(data_dir)?;
        let has_record = record::path_of(data_dir).exists();
        let former = has_record.then(|| GuardProcess::new(data_dir, clock)).transpose()?;
        Ok(Self { former: Mutex::new(former), promises: PromiseFile::of(data_dir) })
    }
}

impl LeaseGuard for GuardCleanup {
    fn hold(&self, _: Option<Hold>) {
        let Some(former) = locked(&self.former).take() else { return };
        // The previous guard keeps the file open, so it reads the newer generation and exits even after the file is removed.
        former.hold(None);
        former.retire();
    }

    fn left_by_former_agent(&self) -> Option<Moment> {
        locked(&self.former).as_ref().and_then(GuardProcess::left_by_former_agent)
    }

    fn is_running(&self) -> bool {
        false
    }

    fn record_promises(&self, record: &[u8]) -> bool {
        self.promises.write(record)
    }

    fn recorded_promises(&self) -> Option<Vec<u8>> {
        self.promises.read()
    }
}

#[cfg(test)]
mod tests {
    use dcs_core::BootClock;

    use super::*;

    /// Otherwise the previous guard would stop the new agent's server when the previous lease expires.
    #[test]
    fn unguarded_agent_stops_previous_guard_after_takeover() {
        let directory = tempfile::tempdir().expect("a directory");
        let data_dir = directory.path();
        assert_eq!(GuardCleanup::new(data_dir, &BootClock).expect("no record is not an error").left_by_former_agent(), None);
        let previous = Record { generation: 1, until: Some(Moment::from_origin(Duration::from_secs(9))), postmaster: None };
        let file = record::open(data_dir).expect("the record is created");
        previous.write(&file).expect("written");

        let cleanup = GuardCleanup::new(data_dir, &BootClock).expect("the record is opened");
        assert_eq!(cleanup.left_by_former_agent(), previous.until);
        assert_eq!(Record::read(&file), Some(previous));
        cleanup.hold(None);
        let rewritten = Record::read(&file).expect("the new agent has written a record");
        assert!(rewritten.generation > previous.generation && rewritten.until.is_none());
        assert!(!record::path_of(data_dir).exists());
    }
}
