//! The drill operations, and their seeded order.

use std::time::Duration;
use std::{fmt, fs};

use anyhow::{Context, Result, bail, ensure};
use fastrand::Rng;
use serde_json::{Value, json};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::{Node, pgbackrest, postgres};

use crate::production::{Production, Profile, SLOW, outage_flag, slow_flag};
use crate::verify;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    RestartPrimary,
    RestartStandby,
    Reload,
    /// Pauses, restarts the leader's agent and resumes.
    Pause,
    Switchover,
    /// Kills the primary's node while its archiver is behind. The node rejoins after the failover, with or without its data.
    Failover,
    Reinitialize,
    /// Removes a standby, or adds one if the cluster has only three members.
    RemoveOrAdd,
    RenameStandby,
    Backup,
    Restore,
    /// Adds a table whose initial copy to the subscriber is slow.
    Publish,
}

/// The operations of one round. Those that stop the primary appear twice.
const ROUND: [Operation; 14] = {
    use Operation::{
        Backup, Pause, Publish, Reinitialize, Reload, RemoveOrAdd, RenameStandby, RestartPrimary, RestartStandby, Restore, Switchover,
    };
    [
        RestartPrimary,
        RestartPrimary,
        Switchover,
        Switchover,
        RemoveOrAdd,
        RemoveOrAdd,
        RestartStandby,
        Reload,
        Pause,
        Reinitialize,
        RenameStandby,
        Backup,
        Restore,
        Publish,
    ]
};

/// The component that is slow, but still working, during an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Slow {
    Archiver,
    /// A session on every member that ignores the request to exit until its export is done.
    Session,
    /// `before_stop` and `pre_promote`.
    Hook,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Step {
    pub(crate) operation: Operation,
    slow: Option<Slow>,
    /// A random number that selects the standby and makes names unique.
    draw: usize,
}

/// An endless sequence of rounds, each shuffled differently. It depends only on the seed.
#[derive(Debug)]
pub(crate) struct Steps {
    rng: Rng,
    operations: &'static [Operation],
    round: Vec<Operation>,
}

impl Steps {
    pub(crate) fn new(seed: u64, profile: Profile) -> Self {
        let operations: &[Operation] = match profile {
            Profile::Failovers => &[Operation::Switchover, Operation::Switchover, Operation::Failover, Operation::Failover],
            Profile::Defaults | Profile::Sample => &ROUND,
        };
        Self { rng: Rng::with_seed(seed.wrapping_mul(2).wrapping_add(profile as u64)), operations, round: Vec::new() }
    }
}

impl Iterator for Steps {
    type Item = Step;

    fn next(&mut self) -> Option<Step> {
        if self.round.is_empty() {
            self.round = self.operations.to_vec();
            self.rng.shuffle(&mut self.round);
        }
        let slow = self.rng.choice([None, Some(Slow::Archiver), Some(Slow::Session), Some(Slow::Hook)])?;
        Some(Step { operation: self.round.pop()?, slow, draw: self.rng.usize(1024..1_000_000) })
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.operation)?;
        self.slow.map_or(Ok(()), |slow| write!(f, ", slow {slow:?}"))
    }
}

impl Step {
    /// Runs the step. Returns the member that is expected to be the new leader, if any.
    pub(crate) async fn run(self, site: &mut Production) -> Result<Option<String>> {
        site.members().try_for_each(|node| self.slow_down(node))?;
        let successor = self.operate(site).await?;
        for flag in site.cluster.nodes().iter().flat_map(|node| ["archiver", "hook"].map(|command| slow_flag(node, command))) {
            // The flag may be gone already, because a command removes it when it runs.
            let _ = fs::remove_file(flag);
        }
        Ok(successor)
    }

    fn slow_down(self, node: &Node) -> Result<()> {
        match self.slow {
            Some(Slow::Archiver) => fs::write(slow_flag(node, "archiver"), "")?,
            Some(Slow::Hook) => fs::write(slow_flag(node, "hook"), "")?,
            Some(Slow::Session) => {
                let (server, export) =
                    (node.postgres.clone(), format!(r#"COPY (SELECT 1) TO PROGRAM 'trap "" TERM; cat >/dev/null; sleep {SLOW}'"#));
                // Detached: the operation may end the session.
                drop(tokio::spawn(async move { postgres::execute(&server, &export).await }));
            }
            None => {}
        }
        Ok(())
    }

    async fn operate(self, site: &mut Production) -> Result<Option<String>> {
        let leader = site.cluster.leader().await?;
        let standbys: Vec<&Node> = site.members().filter(|node| node.name != leader.name).collect();
        let standby = standbys[self.draw % standbys.len()];
        match self.operation {
            Operation::RestartPrimary => post(leader, "/restart").await?,
            Operation::RestartStandby => post(standby, "/restart").await?,
            Operation::Reload => reload(site, leader, self.draw).await?,
            Operation::Pause => pause(site, leader).await?,
            Operation::Switchover => return switch_over(site, leader, standby).await.map(Some),
            Operation::Failover => return fail_over(site, leader, self.draw.is_multiple_of(3)).await.map(Some),
            Operation::Reinitialize => reinitialize(standby).await?,
            Operation::RemoveOrAdd if standbys.len() < 3 => site.cluster.start_all()?,
            Operation::RemoveOrAdd => remove(site, standby, self.draw).await?,
            Operation::RenameStandby => {
                standby.stop().await?;
                let old = standby.name.clone();
                site.cluster.rename(&old, &format!("pg{}", self.draw))?.start()?;
            }
            Operation::Backup => pgbackrest::run(leader, "--compress-type=lz4 --type=incr backup").await?,
            Operation::Restore => verify::first_backup(site).await?,
            Operation::Publish => publish(site, leader, &format!("large_{}", self.draw)).await?,
        }
        Ok(None)
    }
}

/// Sends the request again only if the agent is still busy with the previous operation.
async fn post(node: &Node, path: &str) -> Result<()> {
    let what = format!("{} accepts {path}", node.name);
    let accepted = poll::every(Duration::from_secs(1), &what, WAIT_TIMEOUT * 2, async || {
        let response = node.send("POST", path, &json!({})).await;
        ensure!(!response.as_ref().is_ok_and(|response| response.body.contains("already in progress")), "{response:?}");
        Ok(response)
    });
    let response = accepted.await??;
    ensure!(response.status < 300, "{path} on {}: {response:?}", node.name);
    Ok(())
}

async fn reload(site: &Production, leader: &Node, work_mem: usize) -> Result<()> {
    site.cluster.patch_config(&json!({"postgresql": {"parameters": {"work_mem": work_mem}}})).await?;
    post(leader, "/reload").await?;
    for node in site.members() {
        poll::every(Duration::from_secs(1), "the setting is in force", WAIT_TIMEOUT, async || {
            ensure!(node.ask("SELECT setting FROM pg_settings WHERE name = 'work_mem'").await? == work_mem.to_string());
            Ok(())
        })
        .await?;
    }
    Ok(())
}

async fn pause(site: &Production, leader: &Node) -> Result<()> {
    set_pause(site, true).await?;
    leader.stop().await?;
    leader.start()?;
    set_pause(site, false).await
}

async fn set_pause(site: &Production, paused: bool) -> Result<()> {
    site.cluster.patch_config(&json!({"pause": paused})).await?;
    for node in site.members() {
        poll::until(&format!("{} has pause: {paused}", node.name), WAIT_TIMEOUT, async || {
            ensure!((node.status().await?["pause"] == true) == paused);
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Waits until the synchronous standby, or else `standby`, can take over. Returns its name.
async fn candidate(site: &Production, leader: &Node, standby: Option<&Node>) -> Result<String> {
    let is_candidate = |member: &&Value| match standby.filter(|_| site.profile == Profile::Defaults) {
        Some(standby) => member["role"] == "replica" && member["name"] == standby.name,
        None => member["role"] == "sync_standby",
    };
    poll::until("the cluster shows a candidate", WAIT_TIMEOUT, async || {
        let cluster = leader.get("/cluster").await?.json()?;
        let mut streaming = cluster["members"].as_array().into_iter().flatten().filter(|member| member["state"] == "streaming");
        let Some(member) = streaming.find(is_candidate) else { bail!("{cluster}") };
        Ok(member["name"].as_str().context("a name")?.to_owned())
    })
    .await
}

async fn fail_over(site: &Production, leader: &Node, loses_data: bool) -> Result<String> {
    fs::write(outage_flag(leader), "")?;
    for _ in 0..2 {
        site.cluster.eventually_writes().await?;
        leader.execute("SELECT pg_switch_wal()").await?;
    }
    let name = candidate(site, leader, None).await?;
    leader.kill().await?;
    site.cluster.eventually_leads(site.cluster.node(&name)?).await?;
    if loses_data {
        fs::remove_dir_all(&leader.data_dir)?;
    }
    fs::remove_file(outage_flag(leader))?;
    leader.start()?;
    Ok(name)
}

async fn switch_over(site: &Production, leader: &Node, standby: &Node) -> Result<String> {
    let name = candidate(site, leader, Some(standby)).await?;
    let response = site.cluster.switchover(leader, &leader.name, Some(&name)).await?;
    // The API stops waiting for a slow switchover.
    ensure!(response.status == 200 || response.body.contains("status unknown"), "{response:?}");
    site.cluster.eventually_leads(site.cluster.node(&name)?).await?;
    Ok(name)
}

async fn reinitialize(standby: &Node) -> Result<()> {
    let created = standby.data_created_at()?;
    post(standby, "/reinitialize").await?;
    poll::until("the data directory is new", WAIT_TIMEOUT, async || {
        ensure!(standby.data_created_at()? != created);
        Ok(())
    })
    .await
}

/// Leaves the node without data, ready to be added as a new member.
async fn remove(site: &Production, standby: &Node, unique: usize) -> Result<()> {
    standby.stop().await?;
    if let Some(address) = standby.settings()["raft"]["self_addr"].as_str() {
        site.cluster.ctl(&["raft", "remove", address, "--force"]).await?.success()?;
        standby.change_file(|file| file["raft"]["data_dir"] = json!(standby.directory.join(format!("raft-{unique}"))))?;
    }
    Ok(fs::remove_dir_all(&standby.data_dir)?)
}

async fn publish(site: &Production, leader: &Node, table: &str) -> Result<()> {
    let trigger = format!("CREATE TRIGGER slow BEFORE INSERT ON {table} FOR EACH ROW EXECUTE FUNCTION slow()");
    postgres::execute(
        &site.subscriber,
        &format!("CREATE TABLE {table} (n int); {trigger}; ALTER TABLE {table} ENABLE ALWAYS TRIGGER slow"),
    )
    .await?;
    leader.execute(&format!("CREATE TABLE {table} AS SELECT generate_series(1, {SLOW}) AS n")).await?;
    postgres::execute(&site.subscriber, "ALTER SUBSCRIPTION subscriber REFRESH PUBLICATION").await?;
    site.await_initial_copy().await?;
    let rows = postgres::ask(&site.subscriber, &format!("SELECT count(*) FROM {table}")).await?;
    ensure!(rows == SLOW.to_string(), "the subscriber has {rows} of {SLOW} rows of {table}");
    Ok(())
}
