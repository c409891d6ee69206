//! The write gap of a switchover under pgbench, with dirty buffers: Quorate, Patroni and the floor.

use std::time::Duration;

use anyhow::{Result, ensure};
use tests::pgbench::{self, Load};
use tests::{Agent, Cluster, Loss, Node};
use tokio::time::sleep;

use crate::floor::{Servers, Switchover};
use crate::measure::{self, Plan};
use crate::table;

const CLIENTS: usize = 8;

/// How long pgbench dirties buffers before each switchover.
const DIRTYING: Duration = Duration::from_secs(5);

pub(crate) async fn compare(plan: &Plan, version: &str) -> Result<()> {
    let (scales, rounds) = plan.loaded;
    println!("Quorate beside {version} under pgbench -c {CLIENTS}: three nodes each, ttl 30, loop_wait 10, one etcd, loopback, fsync on.");
    println!("Rounds: {rounds} switchovers, each after {} s of load; medians.", DIRTYING.as_secs());
    for &scale in scales {
        println!("\nScale {scale}");
        let ours = measure_agent(Agent::Quorate, scale, rounds).await?;
        let theirs = measure_agent(Agent::Patroni, scale, rounds).await?;
        let floor = measure_floor(scale, rounds).await?;
        print!("\n{}", table::loaded(ours, theirs, &floor, version));
    }
    Ok(())
}

async fn measure_agent(agent: Agent, scale: u32, rounds: usize) -> Result<Duration> {
    let mut cluster = measure::with_tables(measure::builder(agent).dynamic(&pgbench::settings(scale)), scale).await?;
    cluster.begin_checking().await?;
    let mut gaps = Vec::new();
    for _ in 0..rounds {
        let old = cluster.eventually_settled().await?;
        let _load = dirty_buffers(&cluster, old).await?;
        gaps.push(measure::switch_over(&cluster, old).await?);
    }
    measure::print_progress(agent, &format!("switchovers: {}", measure::in_millis(&gaps)));
    cluster.finish(Loss::None).await?;
    Ok(measure::median(gaps))
}

async fn measure_floor(scale: u32, rounds: usize) -> Result<Switchover> {
    let mut servers = Servers::with_tables(measure::builder(Agent::Quorate).dynamic(&pgbench::settings(scale)), scale).await?;
    servers.begin_writing().await?;
    let mut switchovers = Vec::new();
    for _ in 0..rounds {
        let _load = dirty_buffers(&servers.cluster, servers.primary()).await?;
        switchovers.push(servers.switch_over().await?);
    }
    servers.cluster.finish_unchecked();
    Ok(Switchover::summarize(&switchovers))
}

/// Starts pgbench on the primary and waits for [`DIRTYING`]. pgbench continues until the switchover disconnects it.
async fn dirty_buffers(cluster: &Cluster, primary: &Node) -> Result<Load> {
    let load = Load::start(cluster, primary.postgres.address, CLIENTS).await?;
    // The duration determines how many buffers the switchover must flush.
    sleep(DIRTYING).await;
    ensure!(load.is_running(), "pgbench exited before the switchover");
    Ok(load)
}
