//! An idle agent waits for events.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::settings::Times;
use tests::{Cluster, Node, StoreKind, skip};
use tokio::time::Instant;

/// One HA cycle, five rounds of probes and one login.
const WINDOW: Duration = Duration::from_secs(10);

/// They take about 70 wake-ups. A timer that fires every 100 ms adds 200, because the runtime wakes twice for each.
const MOST_WAKE_UPS: u64 = 180;

/// How often each thread of the agent has gone to sleep. The threads of the probes are left out, because the file system decides how
/// often a write waits.
fn sleeps(node: &Node) -> Result<BTreeMap<PathBuf, u64>> {
    let threads = fs::read_dir(format!("/proc/{}/task", node.agent_pid().context("the agent is not running")?))?;
    let count = |thread: fs::DirEntry| {
        let status = fs::read_to_string(thread.path().join("status")).ok().filter(|status| !status.starts_with("Name:\tprobe\n"))?;
        let count = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?.trim().parse().ok()?;
        Some((thread.path(), count))
    };
    Ok(threads.flatten().filter_map(count).collect())
}

/// The first window can still contain the end of the bootstrap. Polling shows in every window.
#[scenario(ci(etcd))]
async fn idle_leader_wakes_only_for_its_cycles_and_probes(store: StoreKind) -> Result<()> {
    if skip::unless_quorate("it counts the threads of our agent")? {
        return Ok(());
    }
    let cluster = Cluster::builder().store(store).members(1).times(Times::patroni_defaults()).assemble().await?;
    cluster.start_all()?;
    let leader = cluster.eventually_settled().await?;

    poll::until("the agent is idle", WAIT_TIMEOUT, async || {
        let (before, began) = (sleeps(leader)?, Instant::now());
        // This is the measurement window, not a wait for a condition.
        tokio::time::sleep(WINDOW).await;
        let since = |(thread, count): (&PathBuf, &u64)| count.saturating_sub(before.get(thread).copied().unwrap_or_default());
        let wake_ups: u64 = sleeps(leader)?.iter().map(since).sum();
        println!("{wake_ups} wake-ups in {:?}", began.elapsed());
        ensure!(wake_ups <= MOST_WAKE_UPS, "{wake_ups} wake-ups in {:?}", began.elapsed());
        Ok(())
    })
    .await?;
    cluster.finish_unchecked();
    Ok(())
}
