//! Runs a guard on a thread against fake postmasters.

use std::fs::OpenOptions;
use std::io::{BufRead, BufReader};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;

use dcs_core::BootClock;
use nix::sys::signal::kill;
use nix::unistd::Pid;

use super::*;

static CLOCK: BootClock = BootClock;
const GENERATION: u64 = 7;
const TIMEOUT: Duration = Duration::from_secs(60);
/// An otherwise idle guard has read its record after this time.
const ONE_POLL: Duration = POLL_INTERVAL.saturating_add(Duration::from_millis(200));

/// The real clock plus an offset in seconds that the test controls.
#[derive(Debug, Default)]
struct OffsetClock(AtomicU64);

impl OffsetClock {
    fn advance(&self, span: Duration) {
        self.0.fetch_add(span.as_secs(), Ordering::SeqCst);
    }
}

impl Clock for OffsetClock {
    fn now(&self) -> Moment {
        CLOCK.now() + Duration::from_secs(self.0.load(Ordering::SeqCst))
    }

    fn wall(&self) -> jiff::Timestamp {
        CLOCK.wall()
    }
}

/// A running guard, and the agent's handles to its record and socket.
struct Fixture {
    clock: &'static OffsetClock,
    _directory: tempfile::TempDir,
    record: File,
    agent: Option<UnixStream>,
    ended: mpsc::Receiver<()>,
}

impl Fixture {
    /// Uses a long grace period, so that a process that exits on SIGQUIT has enough time even on a busy machine.
    fn new() -> Self {
        Self::with(TIMEOUT, |_| ())
    }

    fn with(sigquit_grace: Duration, log: fn(&str)) -> Self {
        let clock: &'static OffsetClock = Box::leak(Box::<OffsetClock>::default());
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("record");
        let record = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(path).expect("a file");
        let (agent, guard_end) = UnixStream::pair().expect("two sockets");
        let guard = Guard {
            clock,
            record: record.try_clone().expect("cloned"),
            agent: guard_end,
            generation: GENERATION,
            data_dir: directory.path().to_owned(),
            sigquit_grace,
            log,
        };
        let (end, ended) = mpsc::channel();
        std::thread::spawn(move || {
            guard.watch();
            let _ = end.send(());
        });
        Self { clock, _directory: directory, record, agent: Some(agent), ended }
    }

    fn write_record(&self, generation: u64, until: Option<Moment>, postmaster: &Postmaster) {
        Record { generation, until, postmaster: Some(postmaster.identity()) }.write(&self.record).expect("written");
    }

    fn hold(&self, span: Duration, postmaster: &Postmaster) -> Moment {
        let until = self.clock.now() + span;
        self.write_record(GENERATION, Some(until), postmaster);
        until
    }

    fn disconnect_agent(&mut self) {
        self.agent = None;
    }

    fn guard_exits_within(&self, within: Duration) -> bool {
        self.ended.recv_timeout(within).is_ok()
    }
}

/// A fake postmaster: a shell with a configurable SIGQUIT handler, and the pid of its child.
struct Postmaster(Child, Pid);

impl Postmaster {
    fn with_quit_handler(on_quit: &str) -> Self {
        let script = format!("trap '{on_quit}' QUIT; sleep 1000 & echo $!; while :; do wait; done");
        let mut child = Command::new("/bin/sh").args(["-c", &script]).stdout(Stdio::piped()).spawn().expect("a shell");
        let mut line = String::new();
        BufReader::new(child.stdout.take().expect("piped")).read_line(&mut line).expect("the shell prints its child's pid");
        Self(child, Pid::from_raw(line.trim().parse().expect("a pid")))
    }

    fn exiting_on_sigquit() -> Self {
        Self::with_quit_handler("kill $!; exit 3")
    }

    fn ignoring_sigquit() -> Self {
        Self::with_quit_handler("")
    }

    fn pid(&self) -> i32 {
        self.0.id().cast_signed()
    }

    fn identity(&self) -> ProcessIdentity {
        let process = Process::of(self.pid()).expect("the postmaster is running");
        ProcessIdentity { pid: self.pid(), start_ticks: process.start_ticks() }
    }

    fn status(&mut self) -> Option<ExitStatus> {
        self.0.try_wait().expect("the postmaster is a child of the test")
    }

    /// Waits for the process to exit. Returns its status and the time at which the exit was observed.
    fn wait_for_exit(&mut self) -> (ExitStatus, Moment) {
        let begin = CLOCK.now();
        loop {
            if let Some(status) = self.status() {
                return (status, CLOCK.now());
            }
            assert!(CLOCK.now() - begin < TIMEOUT, "the postmaster did not exit");
            pause(SHORT_POLL_INTERVAL);
        }
    }

    fn child_is_alive(&self) -> bool {
        Process::of(self.1.as_raw()).is_some_and(|process| process.is_alive())
    }
}

impl Drop for Postmaster {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
        if self.child_is_alive() {
            let _ = kill(self.1, Signal::SIGKILL);
        }
    }
}

fn pause(span: Duration) {
    wait(None::<&UnixStream>, span);
}

fn eventually(what: &str, condition: impl Fn() -> bool) {
    let begin = CLOCK.now();
    while !condition() {
        assert!(CLOCK.now() - begin < TIMEOUT, "{what}");
        pause(SHORT_POLL_INTERVAL);
    }
}

#[test]
fn server_is_stopped_at_deadline_and_not_before() {
    let (fixture, mut server) = (Fixture::new(), Postmaster::exiting_on_sigquit());
    let until = fixture.hold(Duration::from_millis(1500), &server);
    let (status, ended) = server.wait_for_exit();
    assert_eq!(status.code(), Some(3), "the postmaster must exit through its SIGQUIT handler");
    assert!(ended >= until);
    assert!(!fixture.guard_exits_within(Duration::from_millis(10)), "the guard must keep running while its agent is alive");
}

#[test]
fn extended_or_cleared_deadline_leaves_server_running() {
    let (fixture, mut server) = (Fixture::new(), Postmaster::exiting_on_sigquit());
    for _ in 0..4 {
        fixture.hold(TIMEOUT, &server);
        pause(ONE_POLL);
        assert!(server.status().is_none());
        fixture.clock.advance(TIMEOUT / 2);
    }
    fixture.write_record(GENERATION, None, &server);
    pause(ONE_POLL);
    fixture.clock.advance(TIMEOUT);
    pause(ONE_POLL);
    assert!(server.status().is_none(), "a disarmed guard must not stop the server");
}

/// The postmaster either ignores SIGQUIT or is suspended by SIGSTOP.
#[test]
fn unresponsive_server_is_killed_with_its_children() {
    for stopped in [false, true] {
        let (fixture, mut server) =
            (Fixture::with(SIGQUIT_GRACE, |_| ()), if stopped { Postmaster::exiting_on_sigquit() } else { Postmaster::ignoring_sigquit() });
        if stopped {
            kill(Pid::from_raw(server.pid()), Signal::SIGSTOP).expect("the postmaster is running");
        }
        fixture.hold(Duration::from_millis(100), &server);
        let (status, _) = server.wait_for_exit();
        assert_eq!(status.signal(), Some(Signal::SIGKILL as i32));
        eventually("the postmaster's child must be killed too", || !server.child_is_alive());
    }
}

/// The guard writes to the same destination as the agent's log, which may be the reason why the agent hangs.
#[test]
fn guard_stops_server_even_if_logging_blocks() {
    fn hang(_: &str) {
        loop {
            std::thread::park();
        }
    }
    let (fixture, mut server) = (Fixture::with(SIGQUIT_GRACE, hang), Postmaster::ignoring_sigquit());
    fixture.hold(Duration::from_millis(100), &server);
    let (status, _) = server.wait_for_exit();
    assert_eq!(status.signal(), Some(Signal::SIGKILL as i32));
}

#[test]
fn guard_outlives_agent_only_while_armed() {
    let (mut fixture, mut server) = (Fixture::new(), Postmaster::exiting_on_sigquit());
    let until = fixture.hold(Duration::from_secs(2), &server);
    fixture.disconnect_agent();
    assert!(!fixture.guard_exits_within(Duration::from_millis(1000)) || CLOCK.now() >= until);
    let (status, ended) = server.wait_for_exit();
    assert!(status.code() == Some(3) && ended >= until);
    assert!(fixture.guard_exits_within(TIMEOUT), "the guard must exit once the server is stopped");

    let (mut idle, mut server) = (Fixture::new(), Postmaster::exiting_on_sigquit());
    idle.write_record(GENERATION, None, &server);
    idle.disconnect_agent();
    assert!(idle.guard_exits_within(TIMEOUT));
    assert!(server.status().is_none());
}

#[test]
fn guard_exits_on_newer_generation_and_ignores_older() {
    let (mut fixture, mut server) = (Fixture::new(), Postmaster::exiting_on_sigquit());
    fixture.hold(TIMEOUT, &server);
    fixture.disconnect_agent();
    pause(ONE_POLL);
    fixture.write_record(GENERATION + 1, None, &server);
    assert!(fixture.guard_exits_within(TIMEOUT));
    assert!(server.status().is_none());

    let fixture = Fixture::new();
    let until = fixture.hold(Duration::from_secs(3), &server);
    pause(ONE_POLL);
    fixture.write_record(GENERATION - 1, None, &server);
    let (status, ended) = server.wait_for_exit();
    assert!(status.code() == Some(3) && ended >= until);
}

#[test]
fn process_reusing_postmaster_pid_is_not_signalled() {
    let (mut fixture, mut unrelated) = (Fixture::new(), Postmaster::exiting_on_sigquit());
    let mut identity = unrelated.identity();
    identity.start_ticks -= 1;
    Record { generation: GENERATION, until: Some(CLOCK.now()), postmaster: Some(identity) }.write(&fixture.record).expect("written");
    fixture.disconnect_agent();
    assert!(fixture.guard_exits_within(TIMEOUT));
    assert!(unrelated.status().is_none());
}

#[test]
fn corrupt_record_keeps_previous_deadline() {
    use std::os::unix::fs::FileExt;

    let (fixture, mut server) = (Fixture::new(), Postmaster::exiting_on_sigquit());
    let until = fixture.hold(Duration::from_secs(3), &server);
    pause(ONE_POLL);
    fixture.record.write_all_at(&[0xff; 8], 16).expect("written");
    let (_, ended) = server.wait_for_exit();
    assert!(ended >= until);
}
