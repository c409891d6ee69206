//! Runs the programs and the private servers of an operation. No client, standby or archive can reach such a server.

use std::fs::{self, Permissions};
use std::io::{Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use dcs_core::Deadline;
use nix::sys::signal::Signal;
use tempfile::TempDir;

use super::installation::Installation;
use crate::cancel::Cancel;
use crate::postgres::client::connection::{Connection, PATIENT_OPTIONS, Target};
use crate::postgres::config::render;
use crate::postgres::process::postmaster::{PidFile, Process};
use crate::postgres::process::runner::{Finished, Program};
use crate::postgres::process::{processes, server_processes};
use crate::postgres::{PROGRAM, blocking, shown};

/// The variable by which the next agent finds the programs that outlived this one. Its value is the scratch directory.
const TAG: &str = "QUORATE_SCRATCH";

/// It only names a socket in a private directory.
const PORT: u16 = 50432;

const POLL: Duration = Duration::from_millis(25);

/// How long a leftover server gets for a clean shutdown.
const SHUTDOWN: Duration = Duration::from_secs(30);

/// These go on the command line, which overrides `postgresql.auto.conf`.
const ISOLATED: &str = "listen_addresses= ssl=off archive_mode=off synchronous_standby_names= logging_collector=off log_destination=stderr \
    lc_messages=C shared_buffers=128MB huge_pages=off autovacuum=off statement_timeout=0 default_transaction_read_only=off";

/// A directory for temporary data, and the way into the servers that run there.
#[derive(Debug)]
pub(super) struct Scratch {
    pub(super) directory: PathBuf,
    /// Elsewhere, because the path of a socket must be short.
    sockets: TempDir,
    user: String,
}

impl Scratch {
    /// Its servers get `parameters`, and admit `user` without a password.
    pub(super) async fn new(directory: &Path, user: &str, parameters: &[(String, String)]) -> Result<Self> {
        let (directory, user, conf) = (directory.to_owned(), user.to_owned(), render::lines(parameters));
        blocking(move || {
            for (file, text) in [("scratch.conf", &*conf), ("pg_hba.conf", "local all all trust\n"), ("pg_ident.conf", "")] {
                fs::write(directory.join(file), text).with_context(|| format!("cannot write to {}", directory.display()))?;
            }
            let private =
                |parent: &Path| tempfile::Builder::new().prefix("quorate.").permissions(Permissions::from_mode(0o700)).tempdir_in(parent);
            let sockets = private(&std::env::temp_dir()).or_else(|_| private(Path::new("/dev/shm")))?;
            Ok(Self { directory, sockets, user })
        })
        .await
    }

    pub(super) fn sockets(&self) -> &Path {
        self.sockets.path()
    }

    /// The options of a server, in the shell syntax that `pg_ctl` and `pg_upgrade` expect.
    pub(super) fn options(&self) -> String {
        let files = [("config_file", "scratch.conf"), ("hba_file", "pg_hba.conf"), ("ident_file", "pg_ident.conf")];
        let files = files.map(|(name, file)| format!("{name}='{}'", self.directory.join(file).display()));
        ISOLATED.split(' ').map(str::to_owned).chain(files).map(|setting| format!("-c {setting} ")).collect()
    }

    /// `program` as a client of this directory's server.
    pub(super) fn client(&self, program: Program) -> Program {
        let program = program.env("PGHOST", self.sockets()).env("PGPORT", PORT.to_string()).env("PGUSER", &self.user);
        program.env("PGHOSTADDR", "").env("PGOPTIONS", "").env("LC_MESSAGES", "C")
    }

    pub(super) async fn run(&self, what: &str, program: Program, cancel: &Cancel) -> Result<Finished> {
        run(&self.directory, what, program, cancel).await
    }

    /// Starts a server without background workers on `data`, and waits until it has finished any recovery.
    pub(super) async fn start(&self, programs: &Installation, data: &Path, options: &str, cancel: &Cancel) -> Result<Connection> {
        let (log, sockets) = (self.directory.join("server.log"), self.sockets().display());
        let options = format!("{}-p {PORT} -k '{sockets}' -c hot_standby=off -c max_worker_processes=0 {options}", self.options());
        let start = programs.program("pg_ctl").args(["start", "--timeout=86400", "-o", &options, "-D", &shown(data), "-l", &shown(&log)]);
        let started = self.run("pg_ctl", start, cancel).await;
        loop {
            ensure!(!cancel.is_cancelled(), "cancelled");
            let data = data.to_owned();
            match blocking(move || Process::owner_of(&data).and_then(|_| PidFile::read(&data))).await {
                Some(file) if file.status.as_deref() == Some("ready") => break,
                Some(_) if started.is_ok() => tokio::time::sleep(POLL).await,
                _ => bail!("{}", errors_in(&blocking(move || tail(&log)).await)),
            }
        }
        let (hosts, user) = (vec![shown(self.sockets())], Some(self.user.clone()));
        let target = Target { hosts, port: PORT, user, dbname: "template1".to_owned(), ..Target::default() };
        Ok(Connection::open(&target, "Patroni", PATIENT_OPTIONS, Deadline::after(PROGRAM)).await?)
    }

    pub(super) async fn stop(&self, programs: &Installation, data: &Path, cancel: &Cancel) -> Result<()> {
        self.run("pg_ctl", programs.program("pg_ctl").args(["stop", "--timeout=86400", "-D"]).arg(data), cancel).await.map(drop)
    }
}

/// `program`, to be run in the scratch `directory`.
pub(super) fn tagged(directory: &Path, program: Program) -> Program {
    // systemd must not take a server's exit for the agent's.
    program.in_directory(directory).env(TAG, directory).env("NOTIFY_SOCKET", "")
}

/// Runs `program`, which errors call `what`, in the scratch `directory`.
pub(super) async fn run(directory: &Path, what: &str, program: Program, cancel: &Cancel) -> Result<Finished> {
    let done = tagged(directory, program).run(cancel, None).await?;
    ensure!(done.success(), "{what} exited with code {}: {}", done.code(), errors_in(&format!("{}\n{}", done.stdout, done.stderr)));
    Ok(done)
}

/// The end of a log file. Blocks.
pub(super) fn tail(log: &Path) -> String {
    let mut end = Vec::new();
    if let Ok(mut file) = fs::File::open(log) {
        // A shorter file is read from its start.
        let _ = file.seek(SeekFrom::End(-(1 << 16)));
        let _ = file.read_to_end(&mut end);
    }
    String::from_utf8_lossy(&end).into_owned()
}

/// The error messages in a program's output. The rest may have secrets, and stays out of the store.
pub(super) fn errors_in(output: &str) -> String {
    let message = |line: &str| ["ERROR", "FATAL", "PANIC", "error"].iter().find_map(|level| line.find(&format!("{level}:")));
    let found: Vec<&str> = output.lines().filter_map(|line| Some(&line[message(line)?..])).collect();
    match found[found.len().saturating_sub(3)..].join("; ") {
        text if text.is_empty() => "see the agent's log".to_owned(),
        text => abridged(&text),
    }
}

/// `text` on one line of limited length.
pub(super) fn abridged(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ").chars().take(700).collect()
}

/// Ends the programs and servers of the scratch `directory`, also those of a killed agent, and the server of `data`.
pub(super) async fn sweep(directory: &Path, data: Option<&Path>) -> Result<()> {
    let (gentle, limit) = (Deadline::after(SHUTDOWN), Deadline::after(SHUTDOWN * 2));
    let tag = format!("{TAG}={}", directory.display());
    let homes: Vec<PathBuf> = [directory.join("new"), directory.join("copy")].into_iter().chain(data.map(Path::to_owned)).collect();
    loop {
        let (tag, homes, stop) = (tag.clone(), homes.clone(), if gentle.has_passed() { Signal::SIGQUIT } else { Signal::SIGINT });
        let left = blocking(move || {
            let has_tag = |all: Vec<u8>| all.split(|byte| *byte == 0).any(|variable| variable == tag.as_bytes());
            let tagged = processes::pids().filter(|pid| fs::read(format!("/proc/{pid}/environ")).is_ok_and(has_tag));
            let found: Vec<Process> =
                tagged.filter_map(Process::of).chain(homes.iter().filter_map(|home| Process::owner_of(home))).collect();
            for process in &found {
                // A killed postmaster would leak its shared memory.
                process.signal(if server_processes::is_server(process.pid()) { stop } else { Signal::SIGKILL });
            }
            found.first().map(Process::pid)
        });
        let Some(pid) = left.await else { return Ok(()) };
        ensure!(!limit.has_passed(), "process {pid} of an earlier step does not end");
        tokio::time::sleep(POLL).await;
    }
}
