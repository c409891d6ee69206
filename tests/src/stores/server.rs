//! A store process that can be killed and restarted: an external server, or a witness of the embedded store.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use store_servers::Plan;
use tokio::process::Child;

use crate::poll::{self, WAIT_TIMEOUT};
use crate::process::{self, Program};
use crate::sandbox::Sandbox;

/// One server of a store.
#[derive(Debug)]
pub struct Server {
    name: String,
    program: Program,
    log: PathBuf,
    child: Mutex<Option<Child>>,
}

impl Server {
    /// Creates a server without starting it. It logs to a file in its working directory.
    pub(super) fn new(name: &str, program: Program) -> Self {
        Self { name: name.to_owned(), log: program.directory.join("log"), program, child: Mutex::new(None) }
    }

    /// Starts the planned servers in `sandbox`. Returns their client addresses and the servers.
    ///
    /// # Errors
    ///
    /// If a directory cannot be created, or a server cannot be started.
    pub(super) fn start_all(plans: Vec<Plan>, sandbox: &Sandbox) -> Result<(Vec<SocketAddr>, Vec<Self>)> {
        let addresses = plans.iter().map(|plan| plan.address).collect();
        let servers = plans.into_iter().map(|plan| Self::planned(plan, sandbox)).collect::<Result<Vec<_>>>()?;
        servers.iter().try_for_each(Self::start)?;
        Ok((addresses, servers))
    }

    /// Prepares the directory and files of a planned server in `sandbox`, without starting it.
    ///
    /// # Errors
    ///
    /// If the directory or a file cannot be created.
    fn planned(plan: Plan, sandbox: &Sandbox) -> Result<Self> {
        std::fs::create_dir_all(&plan.directory).with_context(|| format!("cannot make {}", plan.directory.display()))?;
        sandbox.account().own(&plan.directory)?;
        for (name, content) in &plan.files {
            let path = plan.directory.join(name);
            std::fs::write(&path, content)?;
            sandbox.account().own(&path)?;
        }
        let mut program = sandbox.program(&plan.program, &plan.directory, plan.address.ip()).arguments(plan.arguments);
        program.environment = plan.environment;
        Ok(Self::new(&plan.name, program))
    }

    /// Returns the server's working directory.
    pub(crate) fn directory(&self) -> &Path {
        &self.program.directory
    }

    /// Returns the path of the server's log.
    pub(crate) fn log(&self) -> &Path {
        &self.log
    }

    /// Restarts a killed server. Waits for the old process first, because it holds its ports until it has exited.
    ///
    /// # Errors
    ///
    /// If the old process does not exit, or the new one cannot be started.
    pub(super) async fn restart_killed(&self) -> Result<()> {
        if let Some(former) = self.pid() {
            poll::until(&format!("{} has ended", self.name), WAIT_TIMEOUT, async || {
                ensure!(!process::is_alive(former), "{former} lives");
                Ok(())
            })
            .await?;
        }
        self.start()
    }

    /// Starts the server process.
    ///
    /// # Errors
    ///
    /// If the process cannot be spawned.
    pub fn start(&self) -> Result<()> {
        let child = self.program.spawn(&self.log)?;
        *self.child.lock().unwrap_or_else(PoisonError::into_inner) = Some(child);
        Ok(())
    }

    /// Returns the PID of the most recently started process, if any.
    #[must_use]
    pub fn pid(&self) -> Option<Pid> {
        let child = self.child.lock().unwrap_or_else(PoisonError::into_inner);
        child.as_ref().and_then(Child::id).map(|pid| Pid::from_raw(pid.cast_signed()))
    }

    /// Sends a signal to the server.
    ///
    /// # Errors
    ///
    /// If the server is not running.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        kill(self.pid().with_context(|| format!("{} does not run", self.name))?, signal)?;
        Ok(())
    }
}
