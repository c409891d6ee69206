//! The generated `archive_command` and `restore_command`. They run pgBackRest, and give up when it makes no progress.
//!
//! pgBackRest waits minutes for a frozen repository, and PostgreSQL waits for pgBackRest before it streams, promotes or exits. The commands
//! watch the processes instead of probing the repository, so a healthy one gets no extra request. All functions block, and run in the data
//! directory.

use std::ffi::OsString;
use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use super::discard;
use crate::postgres::datadir::wal::{self, Status};
use crate::postgres::process::archive_worker::{self, ARCHIVER_ERROR, PUSH_TIMED_OUT};
use crate::postgres::process::processes::{self, State};
use crate::settings::repository::PROGRAM;

/// This file's modification time is that of the last timeout. A promotion requests several files, and waits only for the first.
const GET_TIMED_OUT: &str = "pg_stat_tmp/archive-get-timeout";

/// How long the repository is not contacted after a timeout.
const BACKOFF: Duration = Duration::from_secs(20);

/// How long pgBackRest may be idle while it archives, while it fetches, and while a promotion waits for it.
const PUSH_LIMIT: Duration = Duration::from_secs(10);
const GET_LIMIT: Duration = Duration::from_secs(3);
const PROMOTION_LIMIT: Duration = Duration::from_secs(1);

const NO_RESPONSE: &str = "the backup repository has not responded";

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// PostgreSQL treats this exit status as a failed attempt or a missing file. A status above 125 would stop a standby.
const FAILED: u8 = 1;
const HIGHEST_STATUS: u8 = 125;

/// The outcome of a pgBackRest run.
struct Outcome {
    status: u8,
    output: String,
    has_timed_out: bool,
}

impl Outcome {
    fn failure(output: String, has_timed_out: bool) -> Self {
        Self { status: FAILED, output: output + "\n", has_timed_out }
    }
}

/// Archives the WAL file at `path`, with pgBackRest's `options`. Returns the exit status.
pub fn push(path: &Path, options: &[OsString]) -> u8 {
    let data_dir = std::env::current_dir().unwrap_or_default();
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let may_discard = discard::is_allowed(&data_dir);
    // WAL is discarded only after an attempt has failed.
    let is_backing_off = !may_discard && is_recent(PUSH_TIMED_OUT);
    let status = if is_backing_off { FAILED } else { try_to_push(path, options, &data_dir) };
    if !may_discard {
        return status;
    }
    if status == 0 {
        if discard::forbid(&data_dir).is_ok() {
            report("the backup repository works again, so no more WAL is discarded\n");
        }
        return 0;
    }
    if discard_after_failure(&data_dir, &name) { 0 } else { status }
}

/// Discards the waiting segments, and returns whether the file `name` counts as archived too.
fn discard_after_failure(data_dir: &Path, name: &str) -> bool {
    // One attempt per segment would be too slow, and PostgreSQL submits no segment while a history file is waiting.
    let mut others = discard::waiting(data_dir).unwrap_or_default();
    others.retain(|other| other != name);
    if !others.is_empty() && discard::drop_segments(data_dir, &others).is_ok() {
        report(&format!("discarded {} waiting segments, because `quorate discard-wal` is in effect\n", others.len()));
    }
    if !discard::record(data_dir, name) {
        return false;
    }
    report(&format!("discarded {name}, because `quorate discard-wal` is in effect\n"));
    true
}

fn try_to_push(path: &Path, options: &[OsString], data_dir: &Path) -> u8 {
    let mut command = Command::new(PROGRAM);
    command.args(options).arg(format!("--pg1-path={}", data_dir.display()));
    // The worker archives only the files that are marked as ready.
    if !wal::status_file(data_dir, &path.file_name().unwrap_or_default().to_string_lossy(), Status::Ready).exists() {
        command.arg("--no-archive-async");
    }
    command.arg("archive-push").arg(path);

    let mut workers = Vec::new();
    let watched_pids = |client| {
        workers.retain(|pid| processes::Stat::of(*pid).is_some_and(|stat| !stat.ended));
        if workers.is_empty() {
            workers = archive_worker::find(data_dir);
        }
        if workers.is_empty() { vec![client] } else { workers.clone() }
    };
    let outcome = run(command, watched_pids, || PUSH_LIMIT);
    report(&outcome.output);
    // The client also times out if its worker has died or lost its lock. The next attempt then starts a new worker.
    let follows_timeout = is_recent(ARCHIVER_ERROR) && fs::read_to_string(ARCHIVER_ERROR).is_ok_and(|error| error.contains(NO_RESPONSE));
    let is_frozen = outcome.has_timed_out && (!workers.is_empty() || follows_timeout);
    // Writing these files can fail on a full disk, which must not change the exit status.
    let _ = if outcome.status == 0 { fs::remove_file(ARCHIVER_ERROR) } else { fs::write(ARCHIVER_ERROR, &outcome.output) };
    if is_frozen {
        let _ = fs::write(PUSH_TIMED_OUT, "");
    }
    outcome.status
}

/// Fetches the WAL file `name` to `path`, with pgBackRest's `options`. Returns the exit status.
pub fn get(name: &str, path: &Path, options: &[OsString]) -> u8 {
    if is_recent(GET_TIMED_OUT) {
        return FAILED;
    }
    let mut command = Command::new(PROGRAM);
    command.args(options).arg(format!("--pg1-path={}", std::env::current_dir().unwrap_or_default().display()));
    command.args(["--no-archive-async", "archive-get", name]).arg(path);
    // PostgreSQL removes its own trigger file before it requests the last files.
    let is_promoting = || Path::new("promote").exists() || is_recent("quorate.promoting");
    let limit = || if is_promoting() { PROMOTION_LIMIT } else { GET_LIMIT };
    let outcome = run(command, |client| vec![client], limit);
    report(&outcome.output);
    if outcome.has_timed_out {
        let _ = fs::write(GET_TIMED_OUT, "");
    }
    outcome.status
}

/// Runs `command`, and kills it once the processes that `watched_pids` returns have been idle for `limit`. A detached worker continues
/// after that.
fn run(mut command: Command, mut watched_pids: impl FnMut(i32) -> Vec<i32>, limit: impl Fn() -> Duration) -> Outcome {
    let child = match command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn() {
        Ok(child) => child,
        Err(error) => return Outcome::failure(format!("ERROR: cannot run `{PROGRAM}`: {error}"), false),
    };
    let pid = child.id().cast_signed();
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || sender.send(child.wait_with_output()));

    let mut idle = Duration::ZERO;
    let mut last_traffic = None;
    let output = loop {
        match receiver.recv_timeout(POLL_INTERVAL) {
            Ok(Ok(output)) => break output,
            Ok(Err(_)) | Err(RecvTimeoutError::Disconnected) => return Outcome::failure(format!("ERROR: lost `{PROGRAM}`"), false),
            Err(RecvTimeoutError::Timeout) => {}
        }
        let (traffic, is_runnable) = activity(watched_pids(pid));
        if last_traffic.replace(traffic).is_some_and(|last| last != traffic) {
            idle = Duration::ZERO;
        } else if !is_runnable {
            idle += POLL_INTERVAL;
        }
        if idle >= limit() {
            processes::kill_tree(pid);
            return Outcome::failure(format!("ERROR: {NO_RESPONSE} for {} s", idle.as_secs()), true);
        }
    };
    let status = output.status.code().and_then(|code| u8::try_from(code).ok()).filter(|code| *code <= HIGHEST_STATUS);
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    Outcome { status: status.unwrap_or(FAILED), output: text, has_timed_out: false }
}

/// Returns the bytes that these processes and their descendants have read and written, and whether one of them is runnable.
fn activity(mut pending: Vec<i32>) -> (u64, bool) {
    let mut traffic = 0_u64;
    let mut is_runnable = false;
    while let Some(pid) = pending.pop() {
        traffic = traffic.wrapping_add(processes::io_bytes(pid).unwrap_or_default());
        is_runnable |= processes::state_and_ticks(pid).is_some_and(|(state, _)| state == State::Runnable);
        pending.extend(processes::child_pids(pid));
    }
    (traffic, is_runnable)
}

/// Whether `file` was modified within `BACKOFF`. A time in the future is not recent: it means that the clock was set back.
fn is_recent(file: &str) -> bool {
    let written = fs::metadata(file).and_then(|metadata| metadata.modified());
    written.is_ok_and(|time| time.elapsed().is_ok_and(|age| age < BACKOFF))
}

/// Writes to the server's log, which may be on a full disk.
fn report(text: &str) {
    let _ = std::io::stderr().write_all(text.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run_script(script: &str, limit: Duration) -> (u8, bool) {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        let outcome = run(command, |client| vec![client], || limit);
        (outcome.status, outcome.has_timed_out)
    }

    #[test]
    fn idle_program_times_out_but_slow_program_finishes() {
        assert_eq!(run_script("exec sleep 300", PROMOTION_LIMIT), (FAILED, true));
        assert_eq!(run_script("for i in $(seq 40); do sleep 0.1; echo $i; done", GET_LIMIT), (0, false));
    }

    #[test]
    fn failed_history_file_is_kept_and_later_segments_discarded() {
        const HISTORY: &str = "00000002.history";
        const SEGMENT: &str = "000000020000000000000005";
        let data = tempfile::tempdir().unwrap();
        fs::create_dir_all(data.path().join("pg_wal/archive_status")).unwrap();
        for name in [HISTORY, SEGMENT] {
            wal::mark(data.path(), name, Status::Ready).unwrap();
        }
        assert!(!discard_after_failure(data.path(), HISTORY));
        assert_eq!(Vec::from_iter(wal::ready(data.path()).unwrap()), [HISTORY]);
        assert_eq!(discard::recorded(data.path()), [SEGMENT]);
    }

    #[test]
    fn exit_status_is_never_fatal_to_standby() {
        for (script, status) in [("exit 1", 1), ("exit 103", 103), ("exit 127", FAILED), ("kill -9 $$", FAILED)] {
            assert_eq!(run_script(script, PUSH_LIMIT), (status, false), "{script}");
        }
    }
}
