//! Carries out the steps of a run, and the recovery that ends it.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use serde_json::json;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::yaml;

use super::cluster::{Cluster, Description, NAME, finding};
use super::model::Model;
use super::plan::{DuringOutage, Step};
use super::site::{NEW_MAJOR, Site};

/// A backup of this small database copies files only briefly.
const COPY_POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct Run<'a> {
    site: &'a Site,
    cluster: Cluster,
    model: Model,
    /// The programs of the cluster's current major version.
    bin_dir: &'a Path,
}

impl<'a> Run<'a> {
    /// Starts three nodes, and waits for their first backup.
    pub(super) async fn start(site: &'a Site) -> Result<Self> {
        let bin_dir = &site.old_bin_dir;
        let description = Description { out: "out", hosts: &[1, 2, 3], bin_dir, repository_option: "--backup-repo" };
        let mut cluster = Cluster::init(site, &description).await?;
        let local = yaml::render(&json!({"quorate": {"bin_dirs": {(NEW_MAJOR.to_string()): site.new_bin_dir}}}));
        for node in &cluster.nodes {
            site.sandbox.account().write(&node.directory.join("patroni.local.yml"), &local)?;
        }
        cluster.start()?;
        cluster.settle().await?;
        cluster.await_backup_since_start().await?;
        let model = Model::create(&cluster).await?;
        Ok(Self { site, cluster, model, bin_dir })
    }

    /// Takes one step and verifies the rows. A backup that the agent starts on its own may continue into the next step.
    pub(super) async fn take(&mut self, step: Step) -> Result<()> {
        self.model.record_time(&self.cluster).await?;
        match step {
            Step::Failover => self.fail_over().await?,
            Step::Switchover => self.switch_over().await?,
            Step::Restore { target } => self.restore(target).await?,
            Step::Upgrade => self.upgrade().await?,
            Step::Backup => self.cluster.ctl(&["backup", NAME]).await?,
            Step::KillDuringBackup => self.kill_during_backup().await?,
            Step::Rehearsal => self.cluster.ctl(&["restore", NAME, "--rehearse"]).await?,
            Step::Outage(during) => self.outage(during).await?,
        }
        self.cluster.settle().await?;
        self.model.verify(&self.cluster).await
    }

    async fn fail_over(&mut self) -> Result<()> {
        let former = self.cluster.leader().await?;
        self.cluster.nodes[former].power_off().await?;
        self.cluster.await_true("a standby takes over", "SELECT NOT pg_is_in_recovery()").await?;
        self.model.write(&self.cluster).await?;
        self.cluster.nodes[former].start()
    }

    async fn switch_over(&self) -> Result<()> {
        self.cluster.ctl(&["switchover", NAME, "--force"]).await
    }

    async fn restore(&mut self, target: usize) -> Result<()> {
        let time = self.model.rewind_to(target)?;
        self.cluster.ctl(&["restore", NAME, "--to-time", &time, "--force"]).await
    }

    /// The new version can restore neither an older backup nor an earlier time, so the step includes its first backup.
    async fn upgrade(&mut self) -> Result<()> {
        self.cluster.ctl(&["upgrade-postgres", NAME, "--to", &NEW_MAJOR.to_string(), "--force"]).await?;
        self.bin_dir = &self.site.new_bin_dir;
        self.model.forget_times();
        self.cluster.await_backup_since_start().await
    }

    /// Kills the agent while pgBackRest copies files, and restarts it at once, as an init system would.
    async fn kill_during_backup(&mut self) -> Result<()> {
        let leader = self.cluster.leader().await?;
        let copying = poll::every(COPY_POLL_INTERVAL, "the backup copies files", WAIT_TIMEOUT, async || {
            ensure!(self.cluster.nodes[leader].is_copying_backup(), "pgBackRest has no worker");
            Ok(())
        });
        tokio::select! {
            seen = copying => seen?,
            failed = self.repeat_backups() => failed?,
        }
        self.cluster.nodes[leader].kill_agent().await?;
        self.cluster.nodes[leader].start()
    }

    /// Requests backups until one fails. A single one could copy its files between two polls.
    async fn repeat_backups(&self) -> Result<()> {
        loop {
            self.cluster.ctl(&["backup", NAME]).await?;
        }
    }

    /// Ends when the archiver has caught up, because restores and upgrades are refused until then.
    async fn outage(&mut self, during: DuringOutage) -> Result<()> {
        let outage = self.site.begin_outage()?;
        self.write_segment().await?;
        self.write_segment().await?;
        self.cluster.await_true("the archiver fails", "SELECT last_failed_time > now() - interval '5 s' FROM pg_stat_archiver").await?;
        match during {
            DuringOutage::Writes => {}
            DuringOutage::Failover => self.fail_over().await?,
            DuringOutage::Switchover => self.switch_over().await?,
        }
        self.cluster.settle().await?;
        self.write_segment().await?;
        drop(outage);
        self.write_and_archive().await
    }

    async fn write_segment(&mut self) -> Result<()> {
        self.model.write(&self.cluster).await?;
        self.cluster.sql("SELECT pg_switch_wal()").await.map(drop)
    }

    /// The write ensures that a segment ends, which wakes an archiver that pauses after failures.
    async fn write_and_archive(&mut self) -> Result<()> {
        self.model.write(&self.cluster).await?;
        self.cluster.archive_all().await
    }

    /// Archives every row, powers off all nodes and recovers a new one from the repository. Returns the number of verified rows.
    pub(super) async fn lose_all_and_recover(mut self) -> Result<usize> {
        self.write_and_archive().await?;
        self.cluster.power_off().await?;

        let description = Description { out: "recovered", hosts: &[4], bin_dir: self.bin_dir, repository_option: "--from-backup" };
        let mut recovered = Cluster::init(self.site, &description).await?;
        recovered.start()?;
        await_recovery(&recovered).await?;
        self.model.verify(&recovered).await?;
        Ok(self.model.row_count())
    }
}

/// Waits until the primary accepts writes. The agent retries a failed recovery, but the drill ends at the first failure.
async fn await_recovery(cluster: &Cluster) -> Result<()> {
    let failure = poll::until("the recovery ends", WAIT_TIMEOUT, async || {
        let report = cluster.check().await?;
        if let Some(failure) = finding(&report, "recovery.failed") {
            return Ok(Some(failure["cause"].to_string()));
        }
        ensure!(cluster.sql("SELECT 1").await.is_ok(), "no primary: {report}");
        Ok(None)
    })
    .await?;
    match failure {
        Some(cause) => bail!("recovery.failed: {cause}"),
        None => Ok(()),
    }
}
