//! Reads the process table from `/proc`, without privileges.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dcs_core::Moment;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use procfs::FromRead;
use procfs::process::{Io, Status};

/// The fields of `/proc/<pid>/stat` that the agent uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stat {
    /// The process ID.
    pub(crate) pid: i32,
    /// The parent's process ID.
    pub(crate) parent: i32,
    /// Whether the process has exited and is only waiting to be reaped.
    pub(crate) ended: bool,
    /// The start time in clock ticks since boot. Together with the pid, it identifies the process uniquely.
    pub(crate) start_ticks: u64,
}

impl Stat {
    /// Reads `/proc/<pid>/stat`. Returns `None` if the process does not exist.
    pub(crate) fn of(pid: i32) -> Option<Self> {
        let stat: procfs::process::Stat = parse_entry(pid, "stat")?;
        Some(Self { pid, parent: stat.ppid, ended: matches!(stat.state, 'Z' | 'X' | 'x'), start_ticks: stat.starttime })
    }

    /// Returns the start time on the boot clock, which includes time spent in suspend.
    pub(crate) fn started(&self) -> Moment {
        Moment::from_origin(Duration::from_millis(self.start_ticks.saturating_mul(1000) / procfs::ticks_per_second()))
    }

    /// Returns the start time in seconds since the epoch.
    pub(crate) fn started_at(&self) -> Option<f64> {
        // `procfs::boot_time_secs` caches the value, which changes whenever the clock is set.
        let boot = <procfs::KernelStats as procfs::CurrentSI>::current().ok()?.btime;
        #[expect(clippy::cast_precision_loss, reason = "seconds and ticks are far below 2^52")]
        Some(boot as f64 + self.start_ticks as f64 / procfs::ticks_per_second() as f64)
    }
}

/// The scheduler state of a process.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum State {
    Runnable,
    /// In an uninterruptible wait, usually for the disk.
    InKernel,
    /// Stopped by a signal or a debugger.
    Stopped,
    Asleep,
}

impl State {
    pub(crate) fn is_busy(self) -> bool {
        matches!(self, Self::Runnable | Self::InKernel)
    }
}

/// Returns the state of a process, and its CPU time in clock ticks.
pub(crate) fn state_and_ticks(pid: i32) -> Option<(State, u64)> {
    let stat: procfs::process::Stat = parse_entry(pid, "stat")?;
    let state = match stat.state {
        'R' => State::Runnable,
        'D' => State::InKernel,
        'T' | 't' => State::Stopped,
        _ => State::Asleep,
    };
    Some((state, stat.utime.wrapping_add(stat.stime)))
}

/// Returns the pids of all processes.
pub(crate) fn pids() -> impl Iterator<Item = i32> {
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Returns all processes, by pid.
pub(crate) fn all() -> BTreeMap<i32, Stat> {
    pids().filter_map(|pid| Some((pid, Stat::of(pid)?))).collect()
}

/// Returns the children of `pid`, oldest first, including those that it has not reaped.
pub(crate) fn child_pids(pid: i32) -> Vec<i32> {
    // The kernel lists children per thread; a postmaster has one thread. The file is missing on kernels built without it.
    match fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")) {
        Ok(list) => list.split_ascii_whitespace().filter_map(|pid| pid.parse().ok()).collect(),
        Err(_) => {
            let mut found: Vec<Stat> = all().into_values().filter(|stat| stat.parent == pid).collect();
            found.sort_by_key(|stat| stat.start_ticks);
            found.iter().map(|stat| stat.pid).collect()
        }
    }
}

/// Reaps the children that this process had before an `exec`, as they exit. PostgreSQL does not start while the previous postmaster is a
/// zombie. Call this function before starting any other child.
pub fn reap_inherited_children() {
    for pid in child_pids(std::process::id().cast_signed()) {
        let wait = move || while nix::sys::wait::waitpid(Pid::from_raw(pid), None) == Err(nix::errno::Errno::EINTR) {};
        if let Err(error) = std::thread::Builder::new().name("reaper".to_owned()).spawn(wait) {
            tracing::warn!("cannot wait for the inherited process {pid}: {error}");
        }
    }
}

/// Returns the children of `pid` that have not exited.
pub(crate) fn children(pid: i32) -> Vec<Stat> {
    child_pids(pid).into_iter().filter_map(Stat::of).filter(|stat| !stat.ended).collect()
}

/// Returns the processes that run one of `programs` with `directory` among their arguments.
pub(crate) fn working_on(directory: &Path, programs: &[PathBuf]) -> Vec<Stat> {
    pids()
        .filter(|pid| fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| is_call_for(&line, directory, programs)))
        .filter_map(Stat::of)
        .collect()
}

/// Whether a `/proc` command line runs one of `programs` with `directory` as an argument or as an option's value.
fn is_call_for(line: &[u8], directory: &Path, programs: &[PathBuf]) -> bool {
    let mut words = line.split(|byte| *byte == 0);
    let called = words.next().and_then(|word| Path::new(OsStr::from_bytes(word)).file_name());
    let directory = directory.as_os_str().as_bytes();
    let names_directory = |word: &[u8]| word.strip_suffix(directory).is_some_and(|before| before.is_empty() || before.ends_with(b"="));
    called.is_some() && programs.iter().any(|program| program.file_name() == called) && words.any(names_directory)
}

/// Returns all descendants of `pid`, parents before their children.
pub(crate) fn descendants(pid: i32) -> Vec<Stat> {
    let table = all();
    let mut found: Vec<Stat> = Vec::new();
    let mut parents = vec![pid];
    while let Some(parent) = parents.pop() {
        for stat in table.values().filter(|stat| stat.parent == parent && stat.pid != pid) {
            found.push(*stat);
            parents.push(stat.pid);
        }
    }
    found
}

/// Returns the number of bytes that `pid` has read and written so far, or `None` if its counters cannot be read.
pub(crate) fn io_bytes(pid: i32) -> Option<u64> {
    parse_entry(pid, "io").map(|io: Io| io.rchar.wrapping_add(io.wchar))
}

/// Returns the sum of the write counters of the descendants of `pid`. It includes `write_bytes`, which also advances within one long
/// system call, such as the single call with which `cp` copies a file.
pub(crate) fn bytes_written_by_descendants(pid: i32) -> u64 {
    let counters = descendants(pid).into_iter().filter_map(|stat| parse_entry::<Io>(stat.pid, "io"));
    counters.map(|io| io.wchar.wrapping_add(io.write_bytes)).fold(0, u64::wrapping_add)
}

/// Returns [`io_bytes`] for `pid` and each of its descendants.
pub(crate) fn io_bytes_of_tree(pid: i32) -> Option<Vec<(i32, u64)>> {
    let of = |pid: i32| Some((pid, io_bytes(pid)?));
    let own = of(pid)?;
    let mut all: Vec<(i32, u64)> = descendants(pid).iter().filter_map(|stat| of(stat.pid)).collect();
    all.push(own);
    all.sort_unstable();
    Some(all)
}

/// Returns the process title: the first argument of the command line, which PostgreSQL rewrites.
pub(crate) fn title(pid: i32) -> Option<String> {
    Some(read_entry(pid, "cmdline")?.split('\0').next()?.trim_end().to_owned())
}

/// Returns the first page of a process's file in `/proc`. It uses a single `read`, because the health probes read dozens in each round.
pub(crate) fn read_entry(pid: i32, name: &str) -> Option<String> {
    let mut page = [0; 4096];
    let length = std::io::Read::read(&mut fs::File::open(format!("/proc/{pid}/{name}")).ok()?, &mut page).ok()?;
    Some(String::from_utf8_lossy(&page[..length]).into_owned())
}

fn parse_entry<T: FromRead>(pid: i32, name: &str) -> Option<T> {
    T::from_read(read_entry(pid, name)?.as_bytes()).ok()
}

/// Reads `/proc/<pid>/status`, which can be longer than a page. The program's name in it need not be UTF-8.
pub(crate) fn status(pid: i32) -> Option<Status> {
    Status::from_read(String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/status")).ok()?).as_bytes()).ok()
}

/// Stops `pid` so that it cannot fork, then kills it and its descendants. Returns the killed processes.
pub(crate) fn kill_tree(pid: i32) -> Vec<Stat> {
    let _ = kill(Pid::from_raw(pid), Signal::SIGSTOP);
    let mut killed = descendants(pid);
    killed.extend(Stat::of(pid));
    let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
    for stat in &killed {
        // A pid may have been given to another process since the table was read.
        if Stat::of(stat.pid).is_some_and(|now| now.start_ticks == stat.start_ticks) {
            let _ = kill(Pid::from_raw(stat.pid), Signal::SIGKILL);
        }
    }
    killed
}

/// Whether the process has exited or has `SIGKILL` pending. Either way it never runs its own code again.
pub(crate) fn is_killed(stat: &Stat) -> bool {
    const KILL: u64 = 1 << (Signal::SIGKILL as u64 - 1);
    status(stat.pid).is_some_and(|status| (status.shdpnd | status.sigpnd) & KILL != 0) || !is_alive(stat)
}

/// Whether the process with the pid and start time of `stat` is still alive. A zombie is not.
pub(crate) fn is_alive(stat: &Stat) -> bool {
    Stat::of(stat.pid).is_some_and(|now| now.start_ticks == stat.start_ticks && !now.ended)
}

/// Returns the names of the agent's configuration variables. They include passwords, so the programs that it runs must not see them.
pub(crate) fn configuration_variables() -> Vec<std::ffi::OsString> {
    std::env::vars_os().map(|(name, _)| name).filter(|name| is_configuration(&name.to_string_lossy())).collect()
}

/// Whether `variable` configures the agent. The prefix alone is not enough, because operators use it for their own scripts too.
fn is_configuration(variable: &str) -> bool {
    const SECTIONS: &str = "CITUS CONFIGURATION CONSUL CTL ETCD ETCD3 EXHIBITOR KUBERNETES LOG LOGFORMAT LOGLEVEL NAME NAMESPACE POSTGRESQL RAFT \
                            REPLICATION RESTAPI REWIND SCOPE SUPERUSER THREAD ZOOKEEPER";
    let Some(name) = variable.strip_prefix("PATRONI_") else { return false };
    name.ends_with("PASSWORD") || SECTIONS.split(' ').any(|section| name.split('_').next() == Some(section))
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn operator_variables_are_not_treated_as_configuration() {
        assert!(["PATRONI_CONFIGURATION", "PATRONI_CONSUL_TOKEN", "PATRONI_admin_PASSWORD"].into_iter().all(is_configuration));
        assert!(!["PATRONI_VIP", "PATRONI_LOGIN_HOST", "PGPASSWORD"].into_iter().any(is_configuration));
    }

    #[test]
    fn process_is_found_whatever_its_name() {
        let directory = tempfile::tempdir().unwrap();
        let program = directory.path().join(OsStr::from_bytes(b"a) Z 1 (\xff"));
        std::os::unix::fs::symlink(which::which("sh").unwrap(), &program).unwrap();
        let mut child = Command::new(program).stdin(Stdio::piped()).spawn().unwrap();
        let pid = child.id().cast_signed();
        let stat = Stat::of(pid).unwrap();
        assert_eq!((stat.parent, stat.ended), (std::process::id().cast_signed(), false));
        assert!(status(pid).is_some() && io_bytes(pid).is_some() && !is_killed(&stat));
        child.kill().unwrap();
        assert!(is_killed(&stat));
        child.wait().unwrap();
    }

    #[test]
    fn command_line_identifies_program_using_data_directory() {
        let programs = ["/usr/lib/postgresql/15/bin/pg_rewind", "pg_basebackup"].map(PathBuf::from);
        for (line, expected) in [
            ("/usr/lib/postgresql/15/bin/pg_rewind -D /data --source-server x", true),
            ("pg_basebackup --pgdata=/data -X stream", true),
            ("pg_basebackup --pgdata=/data2", false),
            ("pg_basebackup --pgdata=/other/data", false),
            ("/usr/lib/postgresql/15/bin/postgres -D /data", false),
            ("tail -f /data", false),
            ("", false),
        ] {
            assert_eq!(is_call_for(line.replace(' ', "\0").as_bytes(), Path::new("/data"), &programs), expected, "{line}");
        }
    }

    #[test]
    fn current_process_is_alive_and_started_recently() {
        let me = Stat::of(i32::try_from(std::process::id()).expect("a pid")).expect("/proc lists this process");
        assert!(is_alive(&me));
        let now = jiff::Timestamp::now().as_second();
        let started = me.started_at().expect("a start time") as i64;
        assert!((now - 3600..=now + 1).contains(&started), "{started} is not shortly before {now}");
        assert!(title(me.pid).is_some());
    }
}
