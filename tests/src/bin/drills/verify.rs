//! The checks that run after every operation.
//!
//! A run fails on a lost row, an unrequested change of leader or timeline, a crash, an emptied unlogged table, a subscriber that differs,
//! or a restore of the first backup that lacks rows. The comparison with the subscriber is stricter than Quorate's guarantee: it also fails
//! if the subscriber received an unacknowledged commit that a failover then lost.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::postgres::{self, Server};
use tests::{Cluster, Loss, Node, outside, pgbackrest};

use crate::operations::Operation;
use crate::production::Production;

/// PostgreSQL log messages that indicate a crash.
const CRASHES: [&str; 3] = ["received immediate shutdown request", "was not properly shut down", "terminating any other active server"];

/// The state before an operation.
#[derive(Debug)]
pub(crate) struct Baseline {
    leader: String,
    timeline: u32,
    crashes: Vec<usize>,
}

fn crashes(node: &Node) -> usize {
    let log = node.read_log();
    CRASHES.iter().map(|line| log.matches(line).count()).sum()
}

impl Baseline {
    /// Records the current state, and refills the unlogged table.
    pub(crate) async fn take(cluster: &Cluster) -> Result<Self> {
        let leader = cluster.leader().await?;
        leader.execute("DELETE FROM staging; INSERT INTO staging SELECT generate_series(1, 1000)").await?;
        Ok(Self { leader: leader.name.clone(), timeline: leader.timeline().await?, crashes: cluster.nodes().iter().map(crashes).collect() })
    }

    /// Checks the cluster against this baseline. `successor` is the expected new leader, if any.
    pub(crate) async fn compare(&self, cluster: &Cluster, successor: Option<String>, operation: Operation) -> Result<()> {
        let discards_a_server = matches!(operation, Operation::Reinitialize | Operation::Failover);
        cluster.check_so_far(Loss::None).await?;
        let leader = cluster.leader().await?;
        let found = (&leader.name, leader.timeline().await?);
        let expected = successor.as_ref().map_or((&self.leader, self.timeline), |name| (name, self.timeline + 1));
        ensure!(found == expected, "the leader and its timeline are {found:?} instead of {expected:?}");
        let crashed: Vec<_> = cluster
            .nodes()
            .iter()
            .zip(&self.crashes)
            .filter(|(node, before)| crashes(node) > **before)
            .map(|(node, _)| &node.name)
            .collect();
        ensure!(crashed.len() <= usize::from(discards_a_server), "PostgreSQL crashed or was killed on {crashed:?}");
        ensure!(successor.is_some() || leader.ask("SELECT count(*) FROM staging").await? == "1000", "the unlogged table lost its rows");
        Ok(())
    }
}

/// Returns a query for the count and checksum of the leader's current rows, and its result on the leader.
async fn fingerprint(leader: &Node) -> Result<(String, String)> {
    let last = leader.ask("SELECT max(number) FROM ledger").await?;
    let query = format!("SELECT count(*) || ' rows, sum ' || sum(number) FROM ledger WHERE number <= {last}");
    Ok((query.clone(), leader.ask(&query).await?))
}

pub(crate) async fn eventually_returns(server: &Server, what: &str, query: &str, expected: &str) -> Result<()> {
    poll::every(Duration::from_millis(500), what, WAIT_TIMEOUT, async || {
        let found = postgres::ask(server, query).await?;
        ensure!(found == expected, "{found} instead of {expected}");
        Ok(())
    })
    .await
}

pub(crate) async fn subscriber(site: &Production) -> Result<()> {
    let (query, expected) = fingerprint(site.cluster.leader().await?).await?;
    eventually_returns(&site.subscriber, "the subscriber has the leader's rows", &query, &expected).await
}

/// Restores the first backup with PostgreSQL's default recovery target, and compares its rows with the leader's.
pub(crate) async fn first_backup(site: &Production) -> Result<()> {
    let (cluster, leader) = (&site.cluster, site.cluster.leader().await?);
    let (query, expected) = fingerprint(leader).await?;
    // This completes the current segment and waits until it is archived.
    pgbackrest::run(leader, "check").await?;
    poll::until("the leader has archived the WAL of its predecessors", WAIT_TIMEOUT, async || {
        let metrics = leader.get("/metrics").await?.body;
        ensure!(metrics.lines().filter(|line| line.starts_with("quorate_archive_")).all(|line| line.ends_with(" 0")), "{metrics}");
        Ok(())
    })
    .await?;
    let labels = fs::read_dir(site.repository.join("backup/demo"))?.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let first = labels.filter(|label| label.ends_with('F')).min().context("the repository has no full backup")?;
    let directory = cluster.sandbox().make("restored")?;
    pgbackrest::run(leader, &format!("--set={first} --pg1-path={}/data restore", directory.display())).await?;
    let restored = outside::start(cluster, &directory).await?;
    eventually_returns(&restored, "the recovery ends", "SELECT pg_is_in_recovery()", "f").await?;
    let found = postgres::ask(&restored, &query).await?;
    ensure!(found == expected, "the restore of the first backup has {found} instead of {expected}");
    outside::run(cluster, &directory, "pg_ctl", &["stop", "-D", "data"]).await?;
    Ok(fs::remove_dir_all(directory)?)
}
