//! The cost of an idle leader, beside Patroni and on the files of `quorate init`, and its memory over many switchovers.

use std::time::Duration;

use anyhow::{Context as _, Result};
use tests::hosts::Hosts;
use tests::{Agent, Loss, Node, StoreKind};
use tokio::time::{Instant, sleep};

use crate::generated::Generated;
use crate::measure::{self, builder};

/// How long a new cluster may finish its start before a measurement.
const WARM_UP: Duration = Duration::from_secs(20);
const WINDOW: Duration = Duration::from_secs(120);
/// The memory is read after each of so many batches of switchovers.
const BATCHES: usize = 4;

/// The CPU time of the agent and its lease guard, in clock ticks of 10 ms.
const TICKS: &str = r#"for pid in $(pgrep -x 'quorate|exe'); do cat /proc/$pid/stat; done | awk '{ sum += $14 + $15 } END { print sum }'"#;

pub(crate) async fn compare(switchovers: usize) -> Result<()> {
    for agent in [Agent::Quorate, Agent::Patroni] {
        let cluster = builder(agent).assemble().await?;
        cluster.start_all()?;
        let leader = cluster.eventually_settled().await?;
        sleep(WARM_UP).await;
        let used = measure::idle(std::slice::from_ref(leader), WINDOW).await?;
        measure::print_progress(agent, &format!("idle leader on etcd: {:.1} MiB, {:.0} ms/min", used.memory, used.processor * 60.0));
        cluster.finish_unchecked();
    }
    memory_growth(switchovers).await
}

/// Needs its own namespaces. The agent that leads Raft too uses the most, so this prints every host.
pub(crate) async fn on_generated_files() -> Result<()> {
    let hosts = Hosts::start(&[1, 2, 3]).await?;
    let cluster = Generated::start(&hosts, StoreKind::Raft, None).await?;
    let primary = cluster.eventually_healthy().await?;
    sleep(WARM_UP).await;
    let (before, began) = (ticks(&hosts, cluster.nodes).await?, Instant::now());
    sleep(WINDOW).await;
    let (after, minutes) = (ticks(&hosts, cluster.nodes).await?, began.elapsed().as_secs_f64() / 60.0);
    for ((host, before), after) in cluster.nodes.into_iter().zip(before).zip(after) {
        let role = if host == primary { "leader" } else { "standby" };
        measure::print_progress(
            Agent::Quorate,
            &format!("idle {role} from `quorate init`: {:.0} ms/min", (after - before) * 10.0 / minutes),
        );
    }
    hosts.finish().await
}

async fn ticks(hosts: &Hosts, nodes: [u8; 3]) -> Result<Vec<f64>> {
    let mut ticks = Vec::new();
    for host in nodes {
        ticks.push(hosts.run_on(host, TICKS).await?.trim().parse()?);
    }
    Ok(ticks)
}

/// The agent's anonymous memory in MiB. The rest of its resident memory is code, which the kernel can drop at any time.
fn own_memory(node: &Node) -> Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.agent_pid().context("the agent is not running")?))?;
    let kibibytes = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).context("a process without RssAnon")?;
    Ok(kibibytes.trim().trim_end_matches(" kB").parse::<f64>()? / 1024.0)
}

async fn memory_growth(switchovers: usize) -> Result<()> {
    let cluster = builder(Agent::Quorate).members(2).start().await?;
    for batch in 0..=BATCHES {
        for _ in 0..if batch == 0 { 0 } else { switchovers } {
            measure::switch_over(&cluster, cluster.eventually_settled().await?).await?;
        }
        let memory = cluster.nodes().iter().map(own_memory).collect::<Result<Vec<_>>>()?;
        measure::print_progress(Agent::Quorate, &format!("after {} switchovers: {memory:.1?} MiB of heap and stacks", batch * switchovers));
        if batch == BATCHES / 2 {
            // Each view of the cluster holds the `history` key, which is unlimited by default.
            cluster.patch_config(&serde_json::json!({"max_timelines_history": 20})).await?;
        }
    }
    cluster.finish(Loss::None).await
}
