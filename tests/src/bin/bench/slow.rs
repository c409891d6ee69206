//! Measures the longest write gap of Quorate and of Patroni in slow mode.

use std::time::Duration;

use anyhow::Result;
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

/// Prints the table. The four clusters of an event run concurrently, because they mostly sleep.
pub(crate) async fn compare(version: &str) -> Result<()> {
    let (ttl, backlog) = (TIMES.ttl.as_secs(), (TIMES.ttl * slow::TTLS).as_secs());
    println!("The longest write gap in seconds, from the event until all nodes follow again. Three nodes, a jittery etcd, ttl {ttl}.");
    println!("The checkpoints, the standbys' replay and the archiver each have {backlog} s of work.\n");
    println!("{:<42} {:>22} {:>22}  target", "", "Quorate", version);
    for (name, event) in EVENTS {
        let (asynchronous, synchronous) = tokio::try_join!(both_agents(event, false), both_agents(event, true))?;
        for (mode, (ours, theirs)) in [("asynchronous", asynchronous), ("synchronous", synchronous)] {
            let keeps_more_commits = ours.lost_rows < theirs.lost_rows;
            let verdict = crate::table::verdict(ours.gap <= theirs.gap || keeps_more_commits, "no longer, or fewer rows lost");
            println!("{:<42} {:>22} {:>22}  {verdict}", format!("{name}, {mode}"), ours.cell(), theirs.cell());
        }
    }
    Ok(())
}

async fn both_agents(event: Event, synchronous: bool) -> Result<(Outcome, Outcome)> {
    slow::scope(async { tokio::try_join!(measure(Agent::Quorate, event, synchronous), measure(Agent::Patroni, event, synchronous)) }).await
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
