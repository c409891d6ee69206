//! The manual major upgrade of `docs/how-to/upgrade.md` and its rollback. The commands are read from the page, with only the
//! directories substituted. The harness stands in for systemd.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tests::history::History;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::{Agent, Cluster, Loss, Node, StoreKind, postgres, settings, skip};

use crate::pause::eventually_pause_is;
use crate::sync::eventually_synchronous;

const PAGE: &str = include_str!("../../../../docs/how-to/upgrade.md");

/// The node on which the page runs `pg_upgrade`.
const PRIMARY: &str = "n1";

/// The examples under a third-level heading of the page, in order, without their fences.
fn examples<const COUNT: usize>(heading: &str) -> Result<[&'static str; COUNT]> {
    let section = PAGE.split("\n### ").find_map(|section| section.strip_prefix(heading)).with_context(|| format!("no {heading:?}"))?;
    let found: Vec<_> = section.split("```").skip(1).step_by(2).filter_map(|example| Some(example.split_once('\n')?.1)).collect();
    found.try_into().map_err(|found| anyhow::anyhow!("expected {COUNT} examples under {heading:?}, found {found:#?}"))
}

/// A PostgreSQL 15 cluster, with methods that run the steps of the page.
struct Upgrade {
    cluster: Cluster,
    old_programs: PathBuf,
    new_programs: PathBuf,
    checksums: bool,
    /// The dynamic configuration before the upgrade.
    config: String,
}

impl Upgrade {
    /// Starts three nodes in synchronous mode, with a timeline history and clients that write. `None` if the test cannot run.
    async fn start(checksums: bool) -> Result<Option<Self>> {
        if skip::unless_store_available(StoreKind::Raft)? {
            return Ok(None);
        }
        let found = postgres::bin_dirs_of([15, 18]).inspect_err(|error| skip::report(&error.to_string()));
        let Ok([old_programs, new_programs]) = found else { return Ok(None) };
        let mut builder = Cluster::builder().store(StoreKind::Raft).named("main", "n").long_ttl().postgres_in(&old_programs);
        if !checksums {
            builder = builder.local(&json!({"bootstrap": {"initdb": [{"encoding": "UTF8"}, {"locale": "C.UTF-8"}]}}));
        }
        let cluster = builder.start().await?;
        let mut upgrade = Self { cluster, old_programs, new_programs, checksums, config: String::new() };
        let cluster = &upgrade.cluster;
        let primary = upgrade.primary()?;
        if cluster.leader().await?.name == PRIMARY {
            upgrade.switch_over_to(cluster.another(primary)?).await?;
        }
        upgrade.switch_over_to(primary).await?;
        // None of this is in `bootstrap.dcs`, from which an agent could take it again.
        let config = json!({
            "synchronous_mode": true,
            "postgresql": {"parameters": {"work_mem": "9MB"}},
            "slots": {"archiver": {"type": "physical"}},
        });
        cluster.patch_config(&config).await?;
        primary.execute("ALTER SYSTEM SET lock_timeout = '77s'").await?;
        eventually_synchronous(cluster, primary, 1).await?;
        cluster.eventually_writes().await?;
        upgrade.config = cluster.ctl(&["show-config"]).await?.success()?;
        Ok(Some(upgrade))
    }

    fn primary(&self) -> Result<&Node> {
        self.cluster.node(PRIMARY)
    }

    /// Replaces the directories in `example` with those of `node`.
    fn localize(&self, node: &Node, example: &str) -> Result<String> {
        let substitutions = [
            ("/usr/lib/postgresql/15/bin", &self.old_programs),
            ("/usr/lib/postgresql/18/bin", &self.new_programs),
            // The longer path comes first, because the other is its prefix.
            ("/var/lib/postgresql/quorate-main/n1/data18", &node.directory.join("18/data")),
            ("/var/lib/postgresql/quorate-main/n1/data", &node.data_dir),
        ];
        let text = substitutions.iter().fold(example.to_owned(), |text, (theirs, ours)| text.replace(theirs, &ours.to_string_lossy()));
        ensure!(!text.contains("/var/lib/postgresql"), "the example names a directory outside the test:\n{text}");
        Ok(text)
    }

    /// Runs the commands of an example on `node`.
    async fn run(&self, node: &Node, example: &str) -> Result<()> {
        for command in self.localize(node, example)?.replace("\\\n", "").lines().filter(|line| !line.starts_with('#')) {
            self.shell(node, command).await.with_context(|| format!("`{command}` on {}", node.name))?;
        }
        Ok(())
    }

    async fn shell(&self, node: &Node, command: &str) -> Result<()> {
        let tool = self.cluster.control_tool_of(Agent::Quorate)?;
        // Only `remove` reads these replies, and it reads the last one only if the leader lock still exists.
        let leader = self.cluster.store.get(&self.cluster.key("leader")).await.ok().flatten().unwrap_or_default();
        let script = format!("PATH={}:$PATH; {command} <<< $'main\\nYes I am aware\\n{leader}'", tool.with_file_name("").display());
        let mut shell = node.program(Path::new("/bin/bash")).arguments(["-c", &script]);
        shell.environment.extend([
            ("PATRONICTL_CONFIG_FILE".to_owned(), node.file().display().to_string()),
            ("PGHOST".to_owned(), node.postgres.sockets.display().to_string()),
            ("PGPORT".to_owned(), node.postgres.address.port().to_string()),
            ("PGUSER".to_owned(), postgres::SUPERUSER.0.to_owned()),
        ]);
        let output = shell.run().await?.success()?;
        // `quoratectl` exits with 0 when an agent refuses.
        ensure!(!output.contains("Failed") && !output.contains("didn't recognized"), "{output}");
        Ok(())
    }

    /// Starts an agent and waits until it has joined the paused cluster.
    async fn start_agent(&self, node: &Node) -> Result<()> {
        node.start()?;
        poll::until(&format!("{} is paused", node.name), WAIT_TIMEOUT, async || {
            let status = node.status().await?;
            ensure!(status["pause"] == true, "{status}");
            Ok(())
        })
        .await?;
        self.eventually_listed(node).await
    }

    async fn restart_agent(&self, node: &Node) -> Result<()> {
        stop_agent(node).await?;
        self.start_agent(node).await
    }

    async fn eventually_listed(&self, node: &Node) -> Result<()> {
        poll::until(&format!("{} is a member", node.name), WAIT_TIMEOUT, async || {
            let listed = self.cluster.ctl(&["list"]).await?.success()?;
            ensure!(listed.contains(&format!("| {} ", node.name)), "{listed}");
            Ok(())
        })
        .await
    }

    /// Merges an example into the configuration file of `node`.
    fn edit(&self, node: &Node, example: &str) -> Result<()> {
        let change: Value = serde_saphyr::from_str(&self.localize(node, example)?)?;
        node.change_file(|file| settings::merge(file, &change))
    }

    /// The preparation and steps 1 to 3. Returns the rows that PostgreSQL 15 acknowledged.
    async fn upgrade_the_data(&self) -> Result<History> {
        let [prepare] = examples("Preparation")?;
        let [pause, check_pause, stop, upgrade, ..] = procedure()?;
        let primary = self.primary()?;
        let checksums = if self.checksums { "--data-checksums" } else { "--no-data-checksums" };
        self.run(primary, &prepare.replace("--data-checksums", checksums)).await?;
        self.run(primary, pause).await?;
        for node in self.cluster.nodes() {
            self.run(node, check_pause).await?;
        }
        self.stop_servers(primary, stop).await?;
        let acknowledged = self.cluster.history()?.rows_so_far();
        acknowledged.assert_never_two_primaries()?;
        stop_agent(primary).await?;
        self.run(primary, upgrade).await?;
        Ok(acknowledged)
    }

    async fn stop_servers(&self, leader: &Node, stop: &str) -> Result<()> {
        for node in std::iter::once(leader).chain(self.cluster.others(leader)) {
            self.run(node, stop).await?;
        }
        Ok(())
    }

    /// Runs step 5.
    async fn start_the_new_primary(&self) -> Result<()> {
        let [.., file, start_server, _, _] = procedure()?;
        let primary = self.primary()?;
        self.edit(primary, file)?;
        self.start_agent(primary).await?;
        self.run(primary, start_server).await?;
        self.eventually_led_in_maintenance_mode().await
    }

    /// Runs the procedure up to step 6. Returns the rows that PostgreSQL 15 acknowledged.
    async fn upgrade_until_resume(&self) -> Result<History> {
        let [.., remove, file, _, _, _] = procedure()?;
        let acknowledged = self.upgrade_the_data().await?;
        self.run(self.primary()?, remove).await?;
        self.start_the_new_primary().await?;
        for standby in self.cluster.others(self.primary()?) {
            self.edit(standby, file)?;
            self.restart_agent(standby).await?;
        }
        Ok(acknowledged)
    }

    /// The whole procedure. Returns the rows that PostgreSQL 15 acknowledged.
    async fn upgrade(&self) -> Result<History> {
        let [.., resume, analyze] = procedure()?;
        let acknowledged = self.upgrade_until_resume().await?;
        self.run(self.primary()?, resume).await?;
        self.run(self.primary()?, analyze).await?;
        Ok(acknowledged)
    }

    /// Runs the rollback, once the new servers have stopped.
    async fn return_to_the_old_data(&self) -> Result<()> {
        let [_, check_pause, _, _, remove, _, start_server, resume, _] = procedure()?;
        let [_, file] = rollback_steps()?;
        let primary = self.primary()?;
        for node in self.cluster.nodes() {
            self.edit(node, file)?;
            self.restart_agent(node).await?;
            self.run(node, check_pause).await?;
        }
        self.run(primary, remove).await?;
        self.eventually_listed(primary).await?;
        self.run(primary, start_server).await?;
        self.eventually_led_in_maintenance_mode().await?;
        self.run(primary, resume).await
    }

    async fn eventually_led_in_maintenance_mode(&self) -> Result<()> {
        poll::until("n1 leads in maintenance mode", WAIT_TIMEOUT, async || {
            let listed = self.cluster.ctl(&["list"]).await?.success()?;
            let leads = listed.lines().any(|line| line.contains(PRIMARY) && line.contains("Leader"));
            ensure!(leads && listed.contains("Maintenance mode: on"), "{listed}");
            Ok(())
        })
        .await
    }

    async fn switch_over_to(&self, candidate: &Node) -> Result<()> {
        let output = self.cluster.ctl(&["switchover", "--candidate", &candidate.name, "--force"]).await?.success()?;
        ensure!(output.contains("Successfully"), "{output}");
        self.cluster.eventually_leads(candidate).await?;
        self.cluster.eventually_settled().await.map(drop)
    }

    /// Switches over to the synchronous standby.
    async fn switch_over(&self) -> Result<()> {
        let leader = self.cluster.eventually_settled().await?;
        let standbys = eventually_synchronous(&self.cluster, leader, 1).await?;
        self.switch_over_to(self.cluster.node(standbys.first().context("a synchronous standby")?)?).await
    }

    /// Checks that all nodes run `major` with the `acknowledged` rows and the former configuration, and that the store describes them.
    async fn verify(&self, major: u32, acknowledged: &History) -> Result<()> {
        let cluster = &self.cluster;
        let leader = cluster.eventually_settled().await?;
        ensure!(leader.name == PRIMARY, "{} leads", leader.name);
        eventually_synchronous(cluster, leader, 1).await?;
        ensure!(acknowledged.count() > 0, "no row was written before the upgrade");
        for node in cluster.nodes() {
            let version = node.ask("SHOW server_version").await?;
            ensure!(version.starts_with(&format!("{major}.")), "{} runs {version}", node.name);
            let rows = node.ask("SELECT string_agg(number::text, ' ') FROM ledger").await?;
            let rows: BTreeSet<i64> = rows.split_whitespace().map(str::parse).collect::<Result<_, _>>()?;
            acknowledged.assert_no_acknowledged_row_missing(&rows, Loss::None).with_context(|| format!("on {}", node.name))?;
            ensure!(node.ask("SHOW work_mem").await? == "9MB", "{} lacks a dynamic parameter", node.name);
            ensure!(node.ask("SHOW data_checksums").await? == if self.checksums { "on" } else { "off" }, "the checksum setting changed");
        }
        ensure!(leader.ask("SHOW lock_timeout").await? == "77s", "the setting of `ALTER SYSTEM` is lost");
        let slots = leader.ask("SELECT string_agg(slot_name, ' ' ORDER BY slot_name) FROM pg_replication_slots").await?;
        ensure!(slots == "archiver n2 n3", "the slots are {slots:?}");

        let config = cluster.ctl(&["show-config"]).await?.success()?;
        ensure!(config == self.config, "the dynamic configuration was\n{}and is\n{config}", self.config);
        let system_id = leader.ask("SELECT system_identifier FROM pg_control_system()").await?;
        ensure!(cluster.store.get(&cluster.key("initialize")).await? == Some(system_id), "the store has another system identifier");
        let history = leader.get("/history").await?.json()?;
        let promotions = history.as_array().context("a list")?.len();
        ensure!(promotions + 1 == leader.timeline().await? as usize, "the history is {history}");
        let listed = cluster.ctl(&["list"]).await?.success()?;
        ensure!(!listed.contains("store_rollback") && !listed.contains("Pending restart"), "{listed}");
        Ok(())
    }

    /// Ends the test with an election and a switchover, under new clients, because their checks assume that timelines never decrease.
    async fn finish(mut self) -> Result<()> {
        self.primary()?.execute("ALTER TABLE ledger RENAME TO former_ledger").await?;
        self.cluster.begin_checking().await?;
        let primary = self.primary()?;
        stop_agent(primary).await?;
        self.cluster.eventually_leader_other_than(primary).await?;
        primary.start()?;
        self.switch_over().await?;
        self.cluster.finish(Loss::None).await
    }
}

fn procedure() -> Result<[&'static str; 9]> {
    examples("Procedure")
}

fn rollback_steps() -> Result<[&'static str; 2]> {
    examples("Undoing a manual upgrade")
}

async fn stop_agent(node: &Node) -> Result<()> {
    let status = node.stop().await?;
    ensure!(status == Some(0), "the agent of {} ended with status {status:?}", node.name);
    Ok(())
}

#[scenario(extended)]
async fn upgrade_to_18_keeps_rows_and_configuration() -> Result<()> {
    let Some(upgrade) = Upgrade::start(false).await? else { return Ok(()) };
    let acknowledged = upgrade.upgrade().await?;
    upgrade.verify(18, &acknowledged).await?;
    upgrade.finish().await
}

#[scenario(extended)]
async fn rollback_after_switchover_needs_no_base_backup() -> Result<()> {
    let Some(upgrade) = Upgrade::start(true).await? else { return Ok(()) };
    let created = || upgrade.cluster.nodes().iter().map(Node::data_created_at).collect::<Result<Vec<_>>>();
    let before = created()?;
    let acknowledged = upgrade.upgrade().await?;
    upgrade.switch_over().await?;

    let [pause, ..] = procedure()?;
    let [stop, _] = rollback_steps()?;
    let leader = upgrade.cluster.leader().await?;
    upgrade.run(leader, pause).await?;
    upgrade.stop_servers(leader, stop).await?;
    upgrade.return_to_the_old_data().await?;

    upgrade.verify(15, &acknowledged).await?;
    ensure!(created()? == before, "an old data directory was replaced");
    upgrade.finish().await
}

#[scenario(extended)]
async fn rollback_works_before_standbys_are_cloned() -> Result<()> {
    let Some(upgrade) = Upgrade::start(true).await? else { return Ok(()) };
    let acknowledged = upgrade.upgrade_until_resume().await?;

    let [stop, _] = rollback_steps()?;
    upgrade.run(upgrade.primary()?, stop).await?;
    upgrade.return_to_the_old_data().await?;

    upgrade.verify(15, &acknowledged).await?;
    upgrade.finish().await
}

#[scenario(extended)]
async fn upgrade_can_be_abandoned_after_pg_upgrade() -> Result<()> {
    let Some(upgrade) = Upgrade::start(true).await? else { return Ok(()) };
    let acknowledged = upgrade.upgrade_the_data().await?;

    let primary = upgrade.primary()?;
    let [restart, resume] = ["quoratectl restart main n1 --force", "quoratectl resume --wait"];
    ensure!([restart, resume].iter().all(|command| PAGE.contains(&format!("run `{command}`"))), "the page has changed");
    upgrade.start_agent(primary).await?;
    upgrade.run(primary, restart).await?;
    upgrade.eventually_led_in_maintenance_mode().await?;
    upgrade.run(primary, resume).await?;

    upgrade.verify(15, &acknowledged).await?;
    upgrade.finish().await
}

/// Covers a power failure during the upgrade, and a standby that the operator forgets to switch to the new version.
#[scenario(extended)]
async fn old_version_standby_never_takes_over() -> Result<()> {
    let Some(upgrade) = Upgrade::start(true).await? else { return Ok(()) };
    let [.., remove, file, _, resume, _] = procedure()?;
    let (cluster, primary) = (&upgrade.cluster, upgrade.primary()?);
    let acknowledged = upgrade.upgrade_the_data().await?;
    upgrade.run(primary, remove).await?;

    // The store is empty, so the agents learn of the pause only from their data directories.
    cluster.kill_all().await?;
    cluster.start_all()?;
    eventually_pause_is(cluster, true).await?;
    stop_agent(primary).await?;
    ensure!(cluster.store.get(&cluster.key("initialize")).await?.is_none(), "an old node has claimed the store");
    upgrade.start_the_new_primary().await?;

    // Step 6 is missed on one standby. The other keeps the Raft majority.
    let (switched, missed) = (cluster.node("n2")?, cluster.node("n3")?);
    upgrade.edit(switched, file)?;
    upgrade.restart_agent(switched).await?;
    upgrade.run(primary, resume).await?;
    missed.eventually_ended(WAIT_TIMEOUT).await?;
    ensure!(missed.read_log().contains("system ID mismatch"), "the agent ended for another reason");
    ensure!(cluster.nodes().iter().all(|node| node.postmaster().is_none()), "PostgreSQL 15 runs");
    upgrade.edit(missed, file)?;
    missed.start()?;

    upgrade.verify(18, &acknowledged).await?;
    upgrade.finish().await
}
