//! Stops the server without the runtime, when the engine has ended abruptly.

use std::time::Duration;

use dcs_core::{BootClock, Clock};

use crate::postgres::process::postmaster::{Launch, PidFile, Process};
use crate::postgres::process::{processes, server_processes};
use crate::postgres::{LocalPostgres, locked};
use crate::types::server::StopMode;

/// How long each shutdown mode has to end the sessions.
const STAGE_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Serializes postmaster launches with a halt. A launch runs on a blocking thread, which outlives the runtime's tasks.
#[derive(Debug, Default)]
pub(crate) struct Launcher {
    pub(crate) halted: bool,
    /// The most recently launched postmaster, which may have no pid file yet.
    last: Option<Process>,
}

impl Launcher {
    pub(crate) fn launch(&mut self, launch: &Launch) -> std::io::Result<Process> {
        if self.halted {
            return Err(std::io::Error::other("the engine has ended"));
        }
        Ok(self.last.insert(launch.spawn()?).clone())
    }
}

impl LocalPostgres {
    /// See [`PostgresProcess::halt`](crate::ports::postgres::PostgresProcess::halt).
    pub(crate) fn halt_server(&self) {
        let launched = {
            let mut launcher = locked(&self.launcher);
            launcher.halted = true;
            launcher.last.take()
        };
        let (known, data_dir) = (self.cached().postmaster.clone(), self.data_dir());
        let server = launched.into_iter().chain(known).find(Process::is_alive).or_else(|| Process::owner_of(&data_dir));
        if let Some(server) = server {
            if server.single_user {
                return;
            }
            // A fast shutdown still sends all WAL to the standbys, and needs no supervision once the sessions have ended.
            server.signal_stop(StopMode::Fast);
            let is_stopping = || PidFile::read(&data_dir).is_some_and(|file| file.status.as_deref() == Some("stopping"));
            if !wait_until(|| !server.is_alive() || (is_stopping() && server.client_backends().is_empty())) {
                server.signal_stop(StopMode::Immediate);
                if !wait_until(|| !server.is_alive()) {
                    processes::kill_tree(server.pid());
                }
            } else if server.is_alive() {
                return;
            }
        }
        server_processes::kill_all(&server_processes::of(&data_dir));
    }
}

/// Polls `condition` for at most [`STAGE_TIMEOUT`]. Returns whether it became true.
fn wait_until(condition: impl Fn() -> bool) -> bool {
    let end = BootClock.now() + STAGE_TIMEOUT;
    while !condition() {
        if BootClock.now() >= end {
            return false;
        }
        std::thread::park_timeout(POLL_INTERVAL);
    }
    true
}
