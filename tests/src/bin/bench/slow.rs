//! Measures the longest write gap of Quorate and of Patroni in slow mode.

use std::time::Duration;

use anyhow::{Context, Result};
use futures::{StreamExt, stream};
use nix::sys::signal::Signal;
use serde_json::json;
use tests::checker::Pace;
use tests::incidents::eventually_has_status;
use tests::settings::Times;
use tests::{Agent, Cluster, Loss, StoreKind, slow};
use tokio::time::Instant;

/// Both agents get the lowest timings that Patroni accepts.
const TIMES: Times = Times::slow_mode(Agent::Patroni);

/// What happens to the leader, `pg1`. Its successor is `pg2`.
#[derive(Clone, Copy)]
enum Event {
    Switchover,
    Failover,
    Restart,
    AgentStop,
}

const EVENTS: [(&str, Event); 4] = [
    ("switchover", Event::Switchover),
    ("failover", Event::Failover),
    ("restart", Event::Restart),
    ("stop of the leader's agent", Event::AgentStop),
];

const MODES: [(&str, bool); 2] = [("asynchronous", false), ("synchronous", true)];

/// How many clusters run at once. They mostly sleep.
const CLUSTERS: usize = 3;

/// What the clients of one cluster observed.
struct Outcome {
    gap: Duration,
    lost_rows: usize,
}

impl Outcome {
    fn cell(&self) -> String {
        let lost = if self.lost_rows == 0 { String::new() } else { format!(", {} rows lost", self.lost_rows) };
        format!("{:.1}{lost}", self.gap.as_secs_f64())
    }
}

/// Prints the table.
pub(crate) async fn compare(version: &str) -> Result<()> {
    let (ttl, backlog) = (TIMES.ttl.as_secs(), (TIMES.ttl * slow::TTLS).as_secs());
    println!("The longest write gap in seconds, from the event until all nodes follow again. Three nodes, a jittery etcd, ttl {ttl}.");
    println!("The checkpoints, the standbys' replay and the archiver each have {backlog} s of work.\n");
    println!("{:<42} {:>22} {:>22}  target", "", "Quorate", version);
    let rows =
        EVENTS.into_iter().flat_map(|(name, event)| MODES.map(|(mode, synchronous)| (format!("{name}, {mode}"), event, synchronous)));
    let runs = rows.clone().flat_map(|(_, event, synchronous)| [Agent::Quorate, Agent::Patroni].map(|agent| (agent, event, synchronous)));
    let mut outcomes =
        stream::iter(runs).map(|(agent, event, synchronous)| slow::scope(measure(agent, event, synchronous))).buffered(CLUSTERS);
    for (name, ..) in rows {
        let ours = outcomes.next().await.context("a run is missing")?.with_context(|| format!("Quorate, {name}"))?;
        let theirs = outcomes.next().await.context("a run is missing")?.with_context(|| format!("Patroni, {name}"))?;
        let keeps_more_commits = ours.lost_rows < theirs.lost_rows;
        let verdict = crate::table::verdict(ours.gap <= theirs.gap || keeps_more_commits, "no longer, or fewer rows lost");
        println!("{name:<42} {:>22} {:>22}  {verdict}", ours.cell(), theirs.cell());
    }
    Ok(())
}

async fn measure(agent: Agent, event: Event, synchronous: bool) -> Result<Outcome> {
    let cluster = start(agent, synchronous).await?;
    let leader = cluster.node("pg1")?;
    let began = Instant::now();
    // The responses are ignored, because Patroni reports a failure if a switchover takes long.
    match event {
        Event::Switchover => drop(cluster.switchover(leader, "pg1", Some("pg2")).await?),
        Event::Failover => leader.kill().await?,
        Event::Restart => drop(leader.send("POST", "/restart", &json!({})).await?),
        Event::AgentStop => leader.signal_agent(Signal::SIGTERM)?,
    }
    if !matches!(event, Event::Restart) {
        cluster.eventually_leader_other_than(leader).await?;
    }
    cluster.eventually_settled().await?;
    cluster.eventually_writes().await?;
    let gap = cluster.history()?.longest_gap_since(began);
    let lost_rows = cluster.check_so_far(Loss::UnreplicatedTail(Duration::MAX)).await?;
    cluster.finish_unchecked();
    Ok(Outcome { gap, lost_rows })
}

/// Adds the backlog last, so that both agents meet all of it.
async fn start(agent: Agent, synchronous: bool) -> Result<Cluster> {
    let mut cluster = Cluster::builder()
        .agent(agent)
        .store(StoreKind::Etcd)
        .slow_mode()
        .times(TIMES)
        .pace(Pace { samples: None, ..Pace::default() })
        .dynamic(&json!({"synchronous_mode": synchronous}))
        .local_of(1, json!({"tags": {"failover_priority": 2, "sync_priority": 2}}))
        .start_with_first_as_leader()
        .await?;
    if synchronous {
        eventually_has_status(cluster.node("pg2")?, "/sync", 200).await?;
    }
    cluster.begin_checking().await?;
    cluster.add_backlog().await?;
    Ok(cluster)
}
