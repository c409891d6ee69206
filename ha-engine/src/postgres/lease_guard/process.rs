//! The agent's side: starting the guard, and telling it what to hold.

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
use super::record::{self, Named, Record};
use crate::ports::{Hold, LeaseGuard};
use crate::postgres::locked;
use crate::postgres::process::postmaster::Process;
use crate::postgres::process::server_processes;

/// The first argument of the program that is a guard.
pub const ROLE: &str = "lease-guard";
/// How long a guard may take until it is ready.
const READY: Duration = Duration::from_secs(10);

/// A postmaster as it is observed: its pid, and its start time in seconds since the epoch.
type Observed = (i32, i64);

/// A guard in a process of its own: this program again, as `<program> lease-guard GENERATION DATA_DIR`.
#[derive(Clone, Debug)]
pub struct GuardProcess {
    data_dir: PathBuf,
    generation: u64,
    /// Lock it after `said`.
    record: Arc<Mutex<Arc<File>>>,
    record_path: PathBuf,
    promises: PromiseFile,
    /// What the record said when this agent found it.
    found: Option<Moment>,
    /// The postmaster as it was observed last, and its name.
    named: Arc<Mutex<Option<(Observed, Named)>>>,
    /// What was said last.
    said: Arc<Mutex<Option<Record>>>,
    running: Arc<Mutex<Option<Running>>>,
}

#[derive(Debug)]
struct Running {
    child: Child,
    /// The guard sees the agent's end by its end.
    _link: UnixStream,
}

impl GuardProcess {
    /// A guard for the server of `data_dir`, not started. One that a former agent has left goes on until this one is told
    /// something.
    ///
    /// # Errors
    ///
    /// There is no place for what guard and agent share.
    pub fn new(data_dir: &Path, clock: &dyn Clock) -> io::Result<Self> {
        // The guard works elsewhere.
        let data_dir = std::path::absolute(data_dir)?;
        let record = record::open(&data_dir)?;
        // The guard inherits this lock. Without it `resume` may start a second guard, which is harmless.
        let _ = record.try_lock_shared();
        // Later agents have higher numbers, as long as the machine runs; then the record is gone, too.
        let generation = u64::try_from(clock.now().since_origin().as_nanos()).unwrap_or(u64::MAX);
        let found = Record::read(&record).and_then(|left| left.until);
        let record = Arc::new(Mutex::new(Arc::new(record)));
        let (named, said, running) = (Arc::default(), Arc::default(), Arc::default());
        let promises = PromiseFile::of(&data_dir);
        Ok(Self { record_path: record::path_of(&data_dir), promises, data_dir, generation, record, found, named, said, running })
    }

    /// Starts the process, unless it runs, and waits until it is ready. Blocks.
    ///
    /// # Errors
    ///
    /// It could not be started, or ended at once.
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

    /// Whether the record still has a name. systemd's `RemoveIPC` deletes it, and the next agent would then not find this one's guard.
    fn has_record(&self) -> bool {
        self.record().metadata().map_or(true, |metadata| metadata.nlink() > 0)
    }

    /// Moves to a new record with a new guard. The former guard stays in charge until that one is ready.
    fn replace_record(&self, running: &mut Running) -> io::Result<()> {
        let file = record::open(&self.data_dir)?;
        if Record::read(&file).is_some_and(|found| found.generation > self.generation) {
            return Err(io::Error::other("a later agent of this data directory has its own record"));
        }
        tracing::warn!("{} was deleted, possibly by systemd's `RemoveIPC`: replacing the lease guard", self.record_path.display());
        // As in `new`.
        let _ = file.try_lock_shared();
        locked(&self.said).map_or(Ok(()), |record| record.write(&file))?;
        let successor = self.launch(&file)?;
        {
            // The deadline may have moved meanwhile.
            let said = locked(&self.said);
            said.map_or(Ok(()), |record| record.write(&file))?;
            *locked(&self.record) = Arc::new(file);
        }
        let mut former = std::mem::replace(running, successor);
        former.child.kill()?;
        former.child.wait().map(drop)
    }

    /// Starts a guard for `record`, and waits until it is ready.
    fn launch(&self, record: &File) -> io::Result<Running> {
        let (mut child, ours) = spawn(self.generation, &self.data_dir, record)?;
        let pid = child.id();
        ours.set_read_timeout(Some(READY))?;
        let mut said = String::new();
        BufReader::new(&ours).read_line(&mut said)?;
        match said.trim() {
            "" => return Err(io::Error::other(format!("it exited immediately ({})", child.wait()?))),
            LOCKED => tracing::info!("lease guard started, locked in memory (pid {pid})"),
            why => tracing::info!(
                "lease guard started (pid {pid}), not locked in memory: {why}; if this machine swaps, raise the memlock limit \
                 (`LimitMEMLOCK=infinity` under systemd, or the container runtime's setting)"
            ),
        }
        Ok(Running { child, _link: ours })
    }

    /// Removes what guard and agent share, if nothing is held. The guard itself ends with this process.
    pub fn retire(&self) {
        if locked(&self.said).is_none_or(|said| said.until.is_none()) {
            // It is there for the next agent; none of them may come.
            let _ = record::remove(&self.record_path);
        }
    }

    /// The name of the postmaster that was observed, unless it has ended. Looked up once.
    fn name(&self, observed: Observed) -> Option<Named> {
        let mut named = locked(&self.named);
        if let Some((known, name)) = *named
            && known == observed
        {
            return Some(name);
        }
        let (pid, _) = observed;
        let process = Process::of(pid).filter(|_| server_processes::is_server(pid))?;
        let name = Named { pid, start_ticks: process.start_ticks() };
        *named = Some((observed, name));
        Some(name)
    }

    /// Starts the process again if it or its record has gone, outside the runtime.
    fn ensure_running(&self) {
        // Held while it is being started.
        let Ok(mut running) = self.running.try_lock() else { return };
        if running.as_mut().is_some_and(|running| matches!(running.child.try_wait(), Ok(None))) && self.has_record() {
            return;
        }
        let guard = self.clone();
        // Not waited for: what it must hold is written before it looks.
        drop(tokio::task::spawn_blocking(move || {
            if let Err(error) = guard.start() {
                tracing::error!("the lease guard cannot be started: {error}");
            }
        }));
    }
}

/// Starts a guard process. Returns it and the agent's end of the socket.
fn spawn(generation: u64, data_dir: &Path, record: &File) -> io::Result<(Child, UnixStream)> {
    let (ours, theirs) = UnixStream::pair()?;
    let child = Command::new("/proc/self/exe")
        .arg(ROLE)
        .arg(generation.to_string())
        .arg(data_dir)
        .stdin(Stdio::from(record.try_clone()?))
        .stdout(Stdio::from(OwnedFd::from(theirs)))
        .env_remove("NOTIFY_SOCKET")
        .current_dir("/")
        .spawn()?;
    Ok((child, ours))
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
        link.set_read_timeout(Some(READY))?;
        BufReader::new(&link).read_line(&mut String::new())?;
        resumed.push(data_dir);
    }
    Ok(resumed)
}

impl LeaseGuard for GuardProcess {
    fn hold(&self, hold: Option<Hold>) {
        let postmaster = hold.and_then(|hold| hold.postmaster).and_then(|observed| self.name(observed));
        let record = Record { generation: self.generation, until: hold.map(|hold| hold.until), postmaster };
        let mut said = locked(&self.said);
        if *said != Some(record) {
            // A few bytes in memory.
            match record.write(&self.record()) {
                Ok(()) => *said = Some(record),
                Err(error) => tracing::error!("cannot pass the lease deadline to the lease guard: {error}"),
            }
        }
        drop(said);
        if hold.is_some() {
            self.ensure_running();
        }
    }

    fn left_by_former_agent(&self) -> Option<Moment> {
        self.found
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
        let is_there = record::path_of(data_dir).exists();
        let former = is_there.then(|| GuardProcess::new(data_dir, clock)).transpose()?;
        Ok(Self { former: Mutex::new(former), promises: PromiseFile::of(data_dir) })
    }
}

impl LeaseGuard for GuardCleanup {
    fn hold(&self, _: Option<Hold>) {
        let Some(former) = locked(&self.former).take() else { return };
        // It has the file open, and reads there that its time is over.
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

    /// It went on, and stopped the server of the new agent when the former lease ended.
    #[test]
    fn an_agent_without_a_guard_relieves_the_one_that_was_left_when_it_has_taken_over() {
        let directory = tempfile::tempdir().expect("a directory");
        let data_dir = directory.path();
        assert_eq!(GuardCleanup::new(data_dir, &BootClock).expect("it looks").left_by_former_agent(), None);
        let left = Record { generation: 1, until: Some(Moment::from_origin(Duration::from_secs(9))), postmaster: None };
        let file = record::open(data_dir).expect("made");
        left.write(&file).expect("written");

        let cleanup = GuardCleanup::new(data_dir, &BootClock).expect("it looks");
        assert_eq!(cleanup.left_by_former_agent(), left.until);
        assert_eq!(Record::read(&file), Some(left));
        cleanup.hold(None);
        let said = Record::read(&file).expect("a word of the new agent");
        assert!(said.generation > left.generation && said.until.is_none());
        assert!(!record::path_of(data_dir).exists());
    }
}
