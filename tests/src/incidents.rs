//! Incidents in which a cluster stops accepting writes. The scenarios check that it recovers, and `make bench` measures how quickly.
//!
//! In each of them `pg1` leads at first, and `pg2` is the preferred successor and synchronous standby.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::select_all;
use nix::sys::signal::Signal;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::config::TargetSessionAttrs;

use crate::cluster::Builder;
use crate::poll::{self, WAIT_TIMEOUT};
use crate::proxy::Condition;
use crate::{Cluster, Node, postgres, process};

/// The fault that causes an incident.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Incident {
    /// Every process of the primary is frozen.
    ServerHangs,
    /// Only the primary's postmaster is frozen.
    PostmasterHangs,
    /// The primary stops, and its successor cannot create a file in its data directory.
    WinnerCannotPromote,
    /// The primary stops in quorum mode, and its successor's checkpointer hangs in `archive_cleanup_command`.
    CheckpointerStuck,
    /// Every process of the synchronous standby is frozen.
    StandbyFrozen,
    /// The synchronous standby's replication connection drops all traffic.
    StandbyLinkDrops,
    /// The primary stops in synchronous mode, with `default_transaction_read_only` on.
    ReadOnlyDefault,
    /// The primary's machine loses power.
    NodeDies,
}

impl Incident {
    /// Starts a cluster that is ready for the incident. No clients run yet.
    ///
    /// # Errors
    ///
    /// If the cluster is not ready before the timeout.
    pub async fn prepare(self, builder: Builder) -> Result<Cluster> {
        let (mode, sync_path) = match self {
            Self::CheckpointerStuck => (json!("quorum"), Some("/quorum")),
            Self::StandbyFrozen | Self::StandbyLinkDrops | Self::ReadOnlyDefault => (json!(true), Some("/sync")),
            _ => (json!(false), None),
        };
        let mut successor = json!({"tags": {"failover_priority": 2, "sync_priority": 2}});
        if self == Self::CheckpointerStuck {
            successor["postgresql"] = json!({"recovery_conf": {"archive_cleanup_command": "while test -e hang; do sleep 1; done"}});
        }
        let builder = if self == Self::StandbyLinkDrops { builder.with_links() } else { builder };
        let builder = builder.dynamic(&json!({"synchronous_mode": mode})).local_of(1, successor);
        let cluster = if self == Self::ReadOnlyDefault { builder.assemble().await? } else { builder.start_with_first_as_leader().await? };
        let (first, second) = (cluster.node("pg1")?, cluster.node("pg2")?);
        if !first.is_agent_running() {
            first.start()?;
            cluster.eventually_leads(first).await?;
        }
        first.execute("CREATE TABLE incident ()").await?;
        if self == Self::ReadOnlyDefault {
            // Must be set before the standbys are cloned.
            set_read_only(&cluster, "on").await?;
            cluster.start_all()?;
        }
        for standby in cluster.others(first) {
            let paths =
                ["/replica"].into_iter().chain(sync_path.filter(|sync_path| standby.name == second.name || *sync_path == "/quorum"));
            for path in paths {
                eventually_has_status(standby, path, 200).await?;
            }
            cluster.eventually_follows(standby, first).await?;
        }
        Ok(cluster)
    }

    /// Injects the fault, and returns the start time of the incident.
    ///
    /// # Errors
    ///
    /// If the fault cannot be injected.
    pub async fn strike(self, cluster: &Cluster) -> Result<Instant> {
        let (first, second) = (cluster.node("pg1")?, cluster.node("pg2")?);
        match self {
            Self::ServerHangs => signal_server(first, Signal::SIGSTOP),
            Self::PostmasterHangs => first.signal_postmaster(Signal::SIGSTOP)?,
            Self::StandbyFrozen => signal_server(second, Signal::SIGSTOP),
            Self::StandbyLinkDrops => replication_link(first, second, Condition::Cut)?,
            Self::NodeDies => first.kill().await?,
            Self::WinnerCannotPromote => fs::set_permissions(&second.data_dir, Permissions::from_mode(0o500))?,
            Self::CheckpointerStuck => block_checkpointer(first, second).await?,
            Self::ReadOnlyDefault => {}
        }
        if matches!(self, Self::WinnerCannotPromote | Self::CheckpointerStuck | Self::ReadOnlyDefault) {
            first.stop().await?;
        }
        Ok(Instant::now())
    }

    /// Removes the fault, and restarts stopped agents.
    ///
    /// # Errors
    ///
    /// If the fault cannot be removed, or an agent cannot be started.
    pub async fn heal(self, cluster: &Cluster) -> Result<()> {
        let (first, second) = (cluster.node("pg1")?, cluster.node("pg2")?);
        cluster.nodes().iter().for_each(|node| signal_server(node, Signal::SIGCONT));
        match self {
            Self::StandbyLinkDrops => replication_link(first, second, Condition::Healthy)?,
            Self::WinnerCannotPromote => fs::set_permissions(&second.data_dir, Permissions::from_mode(0o700))?,
            Self::CheckpointerStuck => fs::remove_file(hang_file(second))?,
            _ => {}
        }
        cluster.start_all()
    }
}

/// Sets `default_transaction_read_only` for the whole cluster, and waits until every running node has applied it.
///
/// # Errors
///
/// If the setting does not take effect before the timeout.
pub async fn set_read_only(cluster: &Cluster, value: &str) -> Result<()> {
    let (first, patch) = (cluster.node("pg1")?, json!({"postgresql": {"parameters": {"default_transaction_read_only": value}}}));
    ensure!(first.send("PATCH", "/config", &patch).await?.status == 200);
    poll::until("the setting is in force", WAIT_TIMEOUT, async || {
        for node in cluster.nodes().iter().filter(|node| node.is_agent_running()) {
            ensure!(node.ask("SHOW default_transaction_read_only").await? == value);
        }
        Ok(())
    })
    .await
}

/// Waits until `GET path` returns `status`.
///
/// # Errors
///
/// If the node does not return that status before the timeout.
pub async fn eventually_has_status(node: &Node, path: &str, status: u16) -> Result<()> {
    poll::until(&format!("{path} of {} is {status}", node.name), WAIT_TIMEOUT, async || {
        let response = node.get(path).await?;
        ensure!(response.status == status, "{response:?}");
        Ok(())
    })
    .await
}

/// Returns the first node on which a new session commits, or `None` if no commit succeeds within `limit`.
pub async fn first_commit(cluster: &Cluster, limit: Duration) -> Option<&Node> {
    async fn commit_on(node: &Node) -> &Node {
        loop {
            if let Ok(client) = postgres::connect(&node.postgres, TargetSessionAttrs::Any, Duration::from_secs(1)).await
                && client.batch_execute("BEGIN READ WRITE; INSERT INTO incident DEFAULT VALUES; COMMIT").await.is_ok()
            {
                return node;
            }
            sleep(Duration::from_millis(100)).await;
        }
    }
    timeout(limit, select_all(cluster.nodes().iter().map(|node| Box::pin(commit_on(node))))).await.ok().map(|(node, ..)| node)
}

/// Signals the postmaster and all its child processes.
pub fn signal_server(node: &Node, signal: Signal) {
    // Signals the postmaster first, so that it forks no new children.
    process::signal_all(node.postmaster().as_slice(), signal);
    process::signal_all(&process::working_in(&node.data_dir), signal);
}

fn replication_link(primary: &Node, standby: &Node, condition: Condition) -> Result<()> {
    primary.links.as_ref().context("links")?.inbound[1].set_for(&standby.directory, condition);
    Ok(())
}

fn hang_file(node: &Node) -> PathBuf {
    node.data_dir.join("hang")
}

async fn block_checkpointer(primary: &Node, standby: &Node) -> Result<()> {
    fs::write(hang_file(standby), "")?;
    poll::until("the checkpointer runs archive_cleanup_command", WAIT_TIMEOUT, async || {
        primary.execute("INSERT INTO incident DEFAULT VALUES; CHECKPOINT").await?;
        // `CHECKPOINT` blocks once `archive_cleanup_command` hangs.
        let _ = timeout(Duration::from_secs(1), standby.execute("CHECKPOINT")).await;
        ensure!(process::working_in(&standby.data_dir).into_iter().any(|pid| process::command_line(pid).concat().contains("test -e hang")));
        Ok(())
    })
    .await
}
