//! A cluster from `quorate init`, driven through `quoratectl` and `psql`.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::process::Program;

use super::node::Node;
use super::site::Site;

pub(super) const NAME: &str = "main";

pub(super) struct Cluster {
    pub(super) nodes: Vec<Node>,
    quoratectl: Program,
    psql: Program,
}

/// The arguments of `quorate init` that differ between the original cluster and the recovered one.
pub(super) struct Description<'a> {
    /// The name of the directory to write.
    pub(super) out: &'a str,
    pub(super) hosts: &'a [u8],
    pub(super) bin_dir: &'a Path,
    /// The option that names the repository.
    pub(super) repository_option: &'a str,
}

impl Cluster {
    /// Generates the cluster's files, and starts nothing.
    pub(super) async fn init(site: &Site, description: &Description<'_>) -> Result<Self> {
        let directory = site.sandbox.directory().join(description.out);
        let mut init = site
            .program("quorate", site.sandbox.directory())
            .arguments(["init", NAME, "--out", description.out])
            .arguments(["--bin-dir".as_ref(), description.bin_dir])
            .arguments([description.repository_option.as_ref(), site.repository.as_path()]);
        let mut nodes = Vec::new();
        let mut addresses = Vec::new();
        for host in description.hosts {
            let node = Node::new(site, &directory, format!("n{host}"));
            let address = site.address(*host).to_string();
            init = init.arguments(["--node", &format!("{}={address}", node.name)]);
            nodes.push(node);
            addresses.push(address);
        }
        // The addresses are private, but a server on this machine may listen on all addresses.
        let free_port = |usual| site.sandbox.network().free(description.hosts[0], usual).map(|address| address.port().to_string());
        let pg_port = free_port(5432)?;
        let init = init.arguments(["--pg-port", &pg_port, "--rest-port", &free_port(8008)?, "--raft-port", &free_port(2222)?]);
        init.run().await?.success().context("quorate init")?;

        let pgpass = fs::read_to_string(directory.join("pgpass"))?;
        let user = pgpass.split(':').nth(3).context("pgpass names no user")?;
        let connection = format!(
            "host={} port={pg_port} user={user} dbname=postgres target_session_attrs=read-write connect_timeout=10 \
             sslmode=verify-full sslrootcert=ca.crt sslcert=admin.crt sslkey=admin.key passfile=pgpass",
            addresses.join(",")
        );
        let psql = Program::new(&site.new_bin_dir.join("psql"), &directory, site.sandbox.account()).arguments(["-XAtq", "-d", &connection]);
        let quoratectl = site.program("quoratectl", &directory).arguments(["-c", "quoratectl.yml"]);
        Ok(Self { nodes, quoratectl, psql })
    }

    pub(super) fn start(&mut self) -> Result<()> {
        self.nodes.iter_mut().try_for_each(Node::start)
    }

    /// Powers off all nodes at once.
    pub(super) async fn power_off(&mut self) -> Result<()> {
        self.nodes.iter().for_each(Node::freeze);
        for node in &mut self.nodes {
            node.power_off().await?;
        }
        Ok(())
    }

    /// Runs a statement on the primary, and returns its rows.
    pub(super) async fn sql(&self, statement: &str) -> Result<String> {
        let finished = self.psql.clone().arguments(["-c", statement]).run().await?;
        Ok(finished.success().with_context(|| statement.to_owned())?.trim().to_owned())
    }

    /// Waits until `query` returns true on the primary.
    pub(super) async fn await_true(&self, what: &str, query: &str) -> Result<()> {
        poll::until(what, WAIT_TIMEOUT, async || {
            let result = self.sql(query).await?;
            ensure!(result == "t", "{query}: {result}");
            Ok(())
        })
        .await
    }

    /// Runs `quoratectl`, which must succeed.
    pub(super) async fn ctl(&self, arguments: &[&str]) -> Result<()> {
        let finished = self.quoratectl.clone().arguments(arguments).arguments(["--strict"]).run().await?;
        finished.success().map(drop).with_context(|| format!("quoratectl {}", arguments.join(" ")))
    }

    /// Returns the report of `quoratectl check`, whatever it finds.
    pub(super) async fn check(&self) -> Result<Value> {
        let finished = self.quoratectl.clone().arguments(["check", "-f", "json"]).run().await?;
        serde_json::from_str(&finished.stdout).with_context(|| format!("quoratectl check: {finished:?}"))
    }

    /// Returns the leader's index in `nodes`.
    pub(super) async fn leader(&self) -> Result<usize> {
        let report = self.check().await?;
        self.nodes.iter().position(|node| report["leader"] == node.name).with_context(|| format!("no leader: {report}"))
    }

    /// Waits until all members run and a failover would lose nothing. Findings about backups may remain, as they do after an outage.
    pub(super) async fn settle(&self) -> Result<()> {
        let standbys = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' AND sync_state = 'quorum'";
        poll::until("the cluster settles", WAIT_TIMEOUT, async || {
            let count: usize = self.sql(standbys).await?.parse()?;
            ensure!(count == self.nodes.len() - 1, "{count} standbys stream in the quorum");
            let report = self.check().await?;
            ensure!(report["failover"]["loss"] == "none", "{report}");
            ensure!(finding(&report, "member.").is_none(), "{report}");
            Ok(())
        })
        .await
    }

    /// Ends the current WAL segment, and waits until the archive has all WAL up to there.
    pub(super) async fn archive_all(&self) -> Result<()> {
        self.sql("SELECT pg_switch_wal()").await?;
        poll::until("the WAL of former primaries is archived", WAIT_TIMEOUT, async || {
            let report = self.check().await?;
            ensure!(finding(&report, "archive.pending").is_none(), "{report}");
            Ok(())
        })
        .await?;
        self.await_true("all WAL is archived", "SELECT count(*) = 0 FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'").await
    }

    /// Waits for a backup that began after the primary's server started, and until a restore to the current time can use it.
    pub(super) async fn await_backup_since_start(&self) -> Result<()> {
        let server_start_ms: u64 = self.sql("SELECT (extract(epoch FROM pg_postmaster_start_time()) * 1000)::bigint").await?.parse()?;
        let ended_ms = poll::until("the agent takes a backup", WAIT_TIMEOUT, async || {
            let report = self.check().await?;
            let backup = &report["last_backup"];
            ensure!(backup["started_ms"].as_u64() >= Some(server_start_ms), "{report}");
            backup["ended_ms"].as_u64().with_context(|| format!("the backup has not ended: {backup}"))
        })
        .await?;
        // pgBackRest records the end of a backup in whole seconds.
        self.await_true("the backup's last second has passed", &format!("SELECT now() > to_timestamp({})", ended_ms / 1000 + 2)).await
    }
}

/// Returns the first finding in a report of `check` whose code begins with `prefix`.
pub(super) fn finding<'a>(report: &'a Value, prefix: &str) -> Option<&'a Value> {
    let findings = report["findings"].as_array()?;
    findings.iter().find(|finding| finding["code"].as_str().is_some_and(|code| code.starts_with(prefix)))
}
