//! Backs up, restores and wipes the files of etcd or of the embedded store.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use tokio::process::Command;

use super::Cluster;
use crate::node::Node;
use crate::poll::{self, WAIT_TIMEOUT};
use crate::process;
use crate::stores::Server;

impl Cluster {
    /// Copies the store's files while its processes are frozen, like a snapshot of the file system.
    ///
    /// # Errors
    ///
    /// If the files cannot be copied.
    pub async fn back_up_store(&self) -> Result<()> {
        let processes = self.store_processes();
        process::signal_all(&processes, Signal::SIGSTOP);
        let mut copied = Ok(());
        for directory in self.store_directories() {
            copied = copied.and(copy(&directory, &backup_of(&directory)).await);
        }
        process::signal_all(&processes, Signal::SIGCONT);
        copied
    }

    /// Kills the store and restarts it from the last backup. With the embedded store this restarts every agent, while PostgreSQL keeps
    /// running.
    ///
    /// # Errors
    ///
    /// If there is no backup, or the store does not recover.
    pub async fn restore_store(&self) -> Result<()> {
        self.replace_store(true).await
    }

    /// Like [`Cluster::restore_store`], but restarts the store without any data.
    ///
    /// # Errors
    ///
    /// If the store does not recover.
    pub async fn wipe_store(&self) -> Result<()> {
        self.replace_store(false).await
    }

    async fn replace_store(&self, restore: bool) -> Result<()> {
        let processes = self.store_processes();
        let agents: Vec<&Node> = self.nodes().iter().filter(|node| self.store.raft().is_ok() && node.is_agent_running()).collect();
        process::signal_all(&processes, Signal::SIGKILL);
        poll::until("the store has ended", WAIT_TIMEOUT, async || {
            ensure!(!processes.iter().any(|pid| process::is_alive(*pid)), "one of {processes:?} lives");
            Ok(())
        })
        .await?;
        for directory in self.store_directories() {
            fs::remove_dir_all(&directory)?;
            if restore {
                fs::rename(backup_of(&directory), &directory)?;
            }
        }
        for server in 0..self.store.servers().len() {
            self.store.restart_killed(server).await?;
        }
        // A new standby's agent exits while the cluster is missing from the store. Restart it, as a service manager would.
        poll::until("the store knows the cluster again", WAIT_TIMEOUT, async || {
            agents.iter().filter(|node| !node.is_agent_running()).try_for_each(|node| node.start())?;
            ensure!(self.store.get(&self.key("initialize")).await?.is_some(), "it has no system identifier");
            for node in &agents {
                node.status().await?;
            }
            Ok(())
        })
        .await
    }

    fn store_processes(&self) -> Vec<Pid> {
        match self.store.raft() {
            Ok(_) => self.nodes().iter().filter_map(Node::agent_pid).collect(),
            Err(_) => self.store.servers().iter().filter_map(Server::pid).collect(),
        }
    }

    fn store_directories(&self) -> Vec<PathBuf> {
        match self.store.raft() {
            Ok(_) => self.nodes().iter().map(|node| node.directory.join("raft")).collect(),
            Err(_) => self.store.servers().iter().map(|server| server.directory().join("data")).collect(),
        }
    }
}

fn backup_of(directory: &Path) -> PathBuf {
    directory.with_extension("backup")
}

async fn copy(from: &Path, to: &Path) -> Result<()> {
    if to.exists() {
        fs::remove_dir_all(to)?;
    }
    let status = Command::new("cp").args(["--archive", "--sparse=always"]).args([from, to]).status().await?;
    ensure!(status.success(), "cannot copy {}", from.display());
    Ok(())
}
