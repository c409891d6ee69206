//! Kills `quoratectl`, and an agent or its whole node, when the agent logs the start of a step. The cluster must end up consistent.

use anyhow::{Context, Result, bail, ensure};
use serde_json::json;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::settings::Times;
use tests::{Cluster, Loss, StoreKind};

use self::Victim::{PrimaryAgent, PrimaryNode, StandbyAgent, StandbyNode, Tool};
use super::restore::mark;
use super::{
    EVERYTHING, UPGRADE, VOLUMES, amcheck, back_up, builder, eventually_all_have, eventually_cleaned_up, eventually_logs, notes_of, start,
};
use crate::sync::eventually_synchronous;

/// What is killed along with `quoratectl`. An agent is restarted immediately, and a node after its member key has expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Victim {
    Tool,
    PrimaryAgent,
    PrimaryNode,
    StandbyAgent,
    StandbyNode,
}

/// Runs `command`, and kills `victim` at `step`. Returns whether the operation still succeeded.
async fn run_and_kill(cluster: &Cluster, command: &[&str], victim: Victim, step: &str) -> Result<bool> {
    let primary = cluster.eventually_settled().await?;
    let standby = cluster.node(&eventually_synchronous(cluster, primary, 1).await?[0])?;
    let (node, witness) = if matches!(victim, StandbyAgent | StandbyNode) { (standby, primary) } else { (primary, standby) };
    let (offset, line) = (node.read_log().len(), format!("cluster operation: {step}"));
    tokio::select! {
        biased;
        logged = eventually_logs(node, offset, &line) => logged?,
        done = cluster.ctl(command) => bail!("the command has ended first: {done:?}"),
    }
    if step == "running pg_upgrade" {
        let server = node.directory.join("data.operation/new/postmaster.pid");
        poll::until("pg_upgrade runs a server", WAIT_TIMEOUT, async || server.exists().then_some(()).context("it does not")).await?;
    }
    match victim {
        Tool => {}
        PrimaryAgent | StandbyAgent => node.kill_agent().await?,
        PrimaryNode | StandbyNode => {
            node.kill().await?;
            poll::until("its member key expires", WAIT_TIMEOUT, async || {
                cluster.store.get(&cluster.key(&format!("members/{}", node.name))).await?.is_none().then_some(()).context("it exists")
            })
            .await?;
            // Unlike an upgrade, a restore has its new data on one node only, so writes may not resume without that node.
            if command[0] != "restore" {
                cluster.eventually_writes().await?;
            }
        }
    }
    cluster.start_all()?;
    let phase_among = async |wanted: &[&str]| {
        poll::until(&format!("the operation is in one of {wanted:?}"), WAIT_TIMEOUT * 2, async || {
            node.status().await?;
            let operation = witness.send("POST", "/operation/status", &json!({})).await?.json()?;
            operation["phase"].as_str().filter(|phase| wanted.contains(phase)).map(str::to_owned).with_context(|| operation.to_string())
        })
        .await
    };
    let phase = phase_among(&["ready", "done", "rolled_back"]).await?;
    let has_succeeded = phase != "rolled_back";
    // The same command would repeat a finished restore.
    if phase == "ready" || (phase == "done" && command[0] != "restore") {
        let output = cluster.ctl(command).await?.success()?;
        ensure!(!output.contains("rehearsing") && !output.contains("restoring beside"), "it has begun again: {output}");
    }
    println!("{victim:?} at {step:?}: {}", if has_succeeded { "succeeded" } else { "rolled back" });
    eventually_cleaned_up(cluster).await.map(|()| has_succeeded)
}

/// Runs one upgrade for each kill. A cluster that has rolled back is reused for the next kill.
async fn kill_during_upgrades(store: StoreKind, kills: &[(Victim, &str)]) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let mut kills = kills.iter().peekable();
    while kills.peek().is_some() {
        let builder = builder.clone().times(Times::steady()).dynamic(&json!({"synchronous_mode_strict": true}));
        let mut cluster = start(builder, VOLUMES).await?;
        cluster.begin_checking().await?;
        for (victim, step) in kills.by_ref() {
            let is_new = run_and_kill(&cluster, &UPGRADE, *victim, step).await.with_context(|| format!("{victim:?} at {step:?}"))?;
            eventually_all_have(&cluster, if is_new { 18 } else { 15 }, "first").await?;
            if is_new {
                break;
            }
        }
        amcheck(&cluster).await?;
        cluster.finish(Loss::None).await?;
    }
    Ok(())
}

async fn kill_during_restores(store: StoreKind, kills: &[(Victim, &str)]) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let cluster = start(builder.times(Times::steady()), EVERYTHING).await?;
    for (round, (victim, step)) in kills.iter().enumerate() {
        let primary = back_up(&cluster).await?;
        let restored = notes_of(primary).await?;
        let time = mark(primary, "SELECT now()", &format!("n{round}")).await?;
        let (present, command) = (notes_of(primary).await?, ["restore", "demo", "--to-time", &time, "--force"]);
        let is_new = run_and_kill(&cluster, &command, *victim, step).await.with_context(|| format!("{victim:?} at {step:?}"))?;
        eventually_all_have(&cluster, 15, if is_new { &restored } else { &present }).await?;
        for node in cluster.nodes() {
            let former = super::beside(node, "data.former-")?;
            ensure!(former.len() == usize::from(is_new), "{} has {former:?}", node.name);
            former.iter().try_for_each(std::fs::remove_dir_all)?;
        }
    }
    amcheck(&cluster).await?;
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(ci(etcd), safety)]
async fn cluster_survives_primary_agent_kill_during_pg_upgrade(store: StoreKind) -> Result<()> {
    kill_during_upgrades(store, &[(PrimaryAgent, "running pg_upgrade")]).await
}

#[scenario(extended(raft))]
async fn cluster_survives_primary_agent_kill_before_upgrade_commit(store: StoreKind) -> Result<()> {
    let steps = ["stopping the primary", "running pg_upgrade", "installing", "committing", "preparing", "asking for", "beginning"];
    kill_during_upgrades(store, &steps.map(|step| (PrimaryAgent, step))).await
}

#[scenario(extended(etcd))]
async fn cluster_survives_primary_agent_kill_after_upgrade_commit(store: StoreKind) -> Result<()> {
    let steps = ["updating the store", "adopting", "admitting", "releasing", "collecting statistics", "cleaning up"];
    kill_during_upgrades(store, &steps.map(|step| (PrimaryAgent, step))).await
}

/// The lease outlasts the restart of a killed agent, whereas an agent that is stopped cleanly releases its lock.
#[scenario(extended(etcd))]
async fn unlogged_tables_survive_or_are_reported(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let cluster = start(builder.members(2).long_ttl(), super::PLAIN).await?;
    for (step, is_killed, succeeds) in
        [("running pg_upgrade", true, false), ("running pg_upgrade", false, false), ("updating the store", true, true)]
    {
        let primary = cluster.eventually_settled().await?;
        eventually_synchronous(&cluster, primary, 1).await?;
        primary.execute("DROP TABLE IF EXISTS cache; CREATE UNLOGGED TABLE cache AS SELECT 1").await?;
        let offset = primary.read_log().len();
        let restart_agent = async {
            eventually_logs(primary, offset, &format!("cluster operation: {step}")).await?;
            if is_killed {
                primary.kill_agent().await?;
            } else {
                primary.stop().await?;
            }
            primary.start()
        };

        let (done, ()) = tokio::try_join!(cluster.ctl(&UPGRADE), restart_agent)?;

        let output = format!("{done:?}");
        let rows = cluster.eventually_settled().await?.ask("SELECT count(*) FROM cache").await?;
        ensure!(done.success().is_ok() == succeeds && (rows == "1") == is_killed, "{step}: {rows} rows; {output}");
        ensure!(output.contains("unlogged tables were emptied") != is_killed, "{output}");
        ensure!(is_killed || !output.contains("unchanged"), "{output}");
        eventually_cleaned_up(&cluster).await?;
    }
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(etcd))]
async fn cluster_survives_primary_node_kill_during_upgrade(store: StoreKind) -> Result<()> {
    let kills = ["running pg_upgrade", "installing", "updating the store"].map(|step| (PrimaryNode, step));
    kill_during_upgrades(store, &[&kills[..], &[(Tool, "running pg_upgrade")]].concat()).await
}

#[scenario(extended(raft))]
async fn cluster_survives_standby_kill_during_upgrade(store: StoreKind) -> Result<()> {
    let kills = ["draining", "preparing", "stopping this standby", "linking", "adopting"].map(|step| (StandbyAgent, step));
    kill_during_upgrades(store, &[&kills[..], &[(StandbyNode, "linking")]].concat()).await
}

#[scenario(extended(etcd))]
async fn cluster_survives_primary_kill_during_restore(store: StoreKind) -> Result<()> {
    let before = ["preparing", "asking for", "beginning", "stopping the primary", "installing", "committing"];
    let after = ["updating the store", "adopting", "admitting", "releasing", "cleaning up"];
    let agents = before.into_iter().chain(after).map(|step| (PrimaryAgent, step));
    kill_during_restores(store, &Vec::from_iter(agents.chain([(PrimaryNode, "installing"), (PrimaryNode, "updating the store")]))).await
}

#[scenario(extended(raft))]
async fn cluster_survives_standby_kill_during_restore(store: StoreKind) -> Result<()> {
    let steps = ["preparing", "draining", "stopping this standby", "undoing", "keeping the former", "renaming the former", "adopting"];
    kill_during_restores(store, &[&steps.map(|step| (StandbyAgent, step))[..], &[(StandbyNode, "stopping this standby")]].concat()).await
}
