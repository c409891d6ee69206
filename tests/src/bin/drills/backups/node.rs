//! The processes of one node that runs from the files of `quorate init`.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::process::{self, Program};
use tests::shared_memory;
use tokio::process::Child;

use super::site::Site;

pub(super) struct Node {
    pub(super) name: String,
    /// The directory with the node's files and data. It also identifies the node's processes.
    pub(super) directory: PathBuf,
    program: Program,
    log: PathBuf,
    agent: Option<Child>,
}

impl Node {
    pub(super) fn new(site: &Site, cluster_directory: &Path, name: String) -> Self {
        let directory = cluster_directory.join(&name);
        let program = site.program("quorate", &directory).arguments([directory.join("patroni.yml")]);
        Self { log: site.log(&name), name, directory, program, agent: None }
    }

    pub(super) fn start(&mut self) -> Result<()> {
        self.agent = Some(self.program.spawn(&self.log)?);
        Ok(())
    }

    /// Sends `SIGKILL` to the agent alone.
    pub(super) async fn kill_agent(&mut self) -> Result<()> {
        let mut agent = self.agent.take().with_context(|| format!("the agent of {} is not running", self.name))?;
        Ok(agent.kill().await?)
    }

    /// Stops the node's processes from running, so that none reacts to the death of another.
    pub(super) fn freeze(&self) {
        process::signal_all(&process::working_in(&self.directory), Signal::SIGSTOP);
    }

    /// Kills all the node's processes.
    pub(super) async fn power_off(&mut self) -> Result<()> {
        self.freeze();
        poll::until(&format!("nothing runs on {}", self.name), WAIT_TIMEOUT, async || {
            let alive: Vec<_> = process::working_in(&self.directory).into_iter().filter(|pid| process::is_alive(*pid)).collect();
            process::signal_all(&alive, Signal::SIGKILL);
            ensure!(alive.is_empty(), "{alive:?} still run");
            Ok(())
        })
        .await?;
        shared_memory::release(&self.directory.join("data"));
        self.kill_agent().await
    }

    /// Whether pgBackRest has started a worker that copies files into a backup.
    pub(super) fn is_copying_backup(&self) -> bool {
        let mut arguments = process::working_in(&self.directory).into_iter().flat_map(process::command_line);
        arguments.any(|argument| argument == "backup:local")
    }
}
