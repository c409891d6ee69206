//! Benchmarks one agent.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;
use serde_json::{Value, json};
use tests::checker::Pace;
use tests::cluster::Builder;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::settings::Times;
use tests::{Agent, Cluster, Loss, Node, StoreKind, pgbench, postgres, process};
use tokio::time::{Instant, sleep};

use crate::{load, store};

/// The number of rounds and the duration of each benchmark.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    /// The number of switchovers.
    pub(crate) switchovers: usize,
    /// The number of times the postmaster is killed.
    pub(crate) postmasters: usize,
    /// The number of times the primary's node is killed.
    pub(crate) nodes: usize,
    /// How long the resource usage of idle agents is measured.
    idle: Duration,
    /// The duration and number of the REST throughput rounds.
    load: (Duration, usize),
    /// The plan for the store benchmark.
    pub(crate) stores: store::Plan,
    /// How long the store requests of idle agents are counted.
    pub(crate) watched: Duration,
    /// The scales of pgbench for switchovers under load, and the rounds at each.
    pub(crate) loaded: (&'static [u32], usize),
    /// The number of switchovers behind PgBouncer, per replication mode.
    pub(crate) through_poolers: usize,
}

impl Plan {
    /// The plan for `make bench`, which takes about half an hour.
    pub(crate) const FULL: Self = Self {
        switchovers: 15,
        postmasters: 5,
        nodes: 3,
        idle: Duration::from_secs(30),
        load: (Duration::from_secs(3), 3),
        stores: store::Plan { span: Duration::from_secs(10), elections: 5 },
        watched: Duration::from_secs(60),
        loaded: (&[10, 100], 3),
        through_poolers: 100,
    };

    /// A short plan for smoke tests, with one round of most benchmarks.
    pub(crate) const QUICK: Self = Self {
        switchovers: 1,
        postmasters: 1,
        nodes: 1,
        idle: Duration::from_secs(10),
        load: (Duration::from_secs(1), 1),
        stores: store::Plan { span: Duration::from_secs(3), elections: 1 },
        watched: Duration::from_secs(20),
        loaded: (&[10], 1),
        through_poolers: 5,
    };
}

/// The results for one agent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Measured {
    /// From starting three agents without data to two streaming replicas.
    pub(crate) start: Duration,
    /// The resource usage of the idle leader.
    pub(crate) leader: Usage,
    /// The longest time without an acknowledged write around a switchover, median of the rounds.
    pub(crate) switchover: Duration,
    /// The fault and throughput results. `None` with `--only switchover`.
    pub(crate) stress: Option<Stress>,
}

/// The median results of the fault and throughput benchmarks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stress {
    /// The longest time without an acknowledged write after the postmaster is killed.
    pub(crate) postmaster: Duration,
    /// The time from the lock's expiry to the next acknowledged write, after the primary's node is killed.
    pub(crate) node: Duration,
    /// Responses per second for `GET /primary`.
    pub(crate) requests: f64,
}

/// The resource usage of an idle agent and its helper processes, including the lease guard.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage {
    /// Resident memory in MiB.
    pub(crate) memory: f64,
    /// CPU time in milliseconds per second.
    pub(crate) processor: f64,
}

/// The dynamic configuration that turns on fsync, which the tests turn off.
pub(crate) fn fsync_on() -> Value {
    json!({"postgresql": {"parameters": {"fsync": "on"}}})
}

/// Returns a builder for three nodes on etcd, with Patroni's default timings and fsync on.
pub(crate) fn builder(agent: Agent) -> Builder {
    Cluster::builder()
        .agent(agent)
        .store(StoreKind::Etcd)
        .times(Times::patroni_defaults())
        .dynamic(&fsync_on())
        // The tests request a fast checkpoint, which would hide each agent's default behavior.
        .local(&json!({"postgresql": {"basebackup": []}}))
        // Writes a row every few milliseconds. Sampling is off, because it would add load on the agents.
        .pace(Pace { rows: Duration::from_millis(3), samples: None })
}

/// Starts a cluster with pgbench's tables at this scale. The replicas start last, because copying the tables is faster than replaying them.
pub(crate) async fn with_tables(builder: Builder, scale: u32) -> Result<Cluster> {
    let cluster = builder.local(&json!({"postgresql": {"basebackup": [{"checkpoint": "fast"}]}})).assemble().await?;
    cluster.nodes().first().context("a cluster has nodes")?.start()?;
    pgbench::initialize(&cluster, cluster.leader().await?, scale).await?;
    cluster.start_all()?;
    cluster.eventually_settled().await?;
    Ok(cluster)
}

/// Builds a cluster of this agent, and measures its start, its idle leader and its switchovers; with `stressed`, faults and requests too.
pub(crate) async fn all(agent: Agent, plan: &Plan, stressed: bool) -> Result<Measured> {
    let mut cluster = builder(agent).assemble().await?;
    let start = start_up(&cluster).await?;
    print_progress(agent, &format!("two replicas stream after {}", in_millis(&[start])));

    let first = cluster.eventually_settled().await?;
    let leader = idle(std::slice::from_ref(first), plan.idle).await?;
    let (processes, guards) = (agent_processes(first)?.len(), first.guards().len());
    let used = format!("{:.1} MiB, {:.1} ms/min", leader.memory, leader.processor * 60.0);
    print_progress(agent, &format!("idle leader: {used}; processes: {processes}, lease guards among them: {guards}"));
    // Runs before the writer starts, which would compete for CPU.
    let requests = if stressed { Some(requests(&cluster, plan).await?) } else { None };

    cluster.begin_checking().await?;
    let mut switchovers = Vec::new();
    for _ in 0..plan.switchovers {
        switchovers.push(switch_over(&cluster, cluster.eventually_settled().await?).await?);
    }
    print_progress(agent, &format!("switchovers: {}", in_millis(&switchovers)));
    let stress = match requests {
        Some(requests) => Some(faults(&cluster, plan, requests).await?),
        None => None,
    };
    cluster.finish(if stressed { Loss::PRIMARY_CRASH } else { Loss::None }).await?;
    Ok(Measured { start, leader, switchover: median(switchovers), stress })
}

async fn faults(cluster: &Cluster, plan: &Plan, requests: f64) -> Result<Stress> {
    let mut postmasters = Vec::new();
    for _ in 0..plan.postmasters {
        postmasters.push(kill_postmaster(cluster).await?);
    }
    print_progress(cluster.agent, &format!("dead postmasters: {}", in_millis(&postmasters)));
    let mut nodes = Vec::new();
    for _ in 0..plan.nodes {
        nodes.push(kill_node(cluster).await?);
    }
    print_progress(cluster.agent, &format!("dead nodes, after the lock expired: {}", in_millis(&nodes)));
    Ok(Stress { postmaster: median(postmasters), node: median(nodes), requests })
}

/// Returns the resource usage of an idle Quorate agent on this store, averaged over three nodes.
pub(crate) async fn idle_with(store: StoreKind, plan: &Plan) -> Result<Usage> {
    let cluster = builder(Agent::Quorate).store(store).assemble().await?;
    cluster.start_all()?;
    cluster.eventually_settled().await?;
    let measured = idle(cluster.nodes(), plan.idle).await?;
    cluster.finish_unchecked();
    Ok(measured)
}

pub(crate) fn print_progress(agent: Agent, what: &str) {
    println!("{:>8}: {what}", agent.name());
}

/// Starts all agents, and returns how long it takes until all servers but one stream.
async fn start_up(cluster: &Cluster) -> Result<Duration> {
    let began = Instant::now();
    cluster.start_all()?;
    // Each probe forks a backend on every running server, so a shorter pause would slow down what is timed.
    poll::every(Duration::from_millis(50), "the replicas stream", WAIT_TIMEOUT, async || {
        let mut streaming = 0;
        for node in cluster.nodes() {
            streaming += usize::from(node.ask("SELECT status FROM pg_stat_wal_receiver").await.is_ok_and(|status| status == "streaming"));
        }
        ensure!(streaming + 1 == cluster.nodes().len(), "{streaming} do");
        Ok(())
    })
    .await?;
    Ok(began.elapsed())
}

/// Requests a switchover to a candidate of the leader's choice. Retries while the leader has no candidate.
pub(crate) async fn request_switchover(cluster: &Cluster, old: &Node) -> Result<()> {
    let response = poll::until("the leader accepts a switchover", WAIT_TIMEOUT, async || {
        let response = cluster.switchover(old, &old.name, None).await?;
        ensure!(response.status != 412, "{response:?}");
        Ok(response)
    })
    .await?;
    ensure!(response.status == 200, "{response:?}");
    Ok(())
}

/// Switches over, and returns the longest time without an acknowledged write.
pub(crate) async fn switch_over(cluster: &Cluster, old: &Node) -> Result<Duration> {
    let began = Instant::now();
    request_switchover(cluster, old).await?;
    cluster.eventually_leader_other_than(old).await?;
    cluster.eventually_writes().await?;
    Ok(cluster.history()?.longest_gap_since(began))
}

async fn kill_postmaster(cluster: &Cluster) -> Result<Duration> {
    let leader = cluster.eventually_settled().await?;
    let before = leader.postmaster();
    let began = Instant::now();
    leader.signal_postmaster(Signal::SIGKILL)?;
    poll::until("another postmaster runs", WAIT_TIMEOUT, async || {
        let now = leader.postmaster();
        ensure!(now.is_some() && now != before, "{now:?}");
        Ok(())
    })
    .await?;
    cluster.eventually_writes().await?;
    Ok(cluster.history()?.longest_gap_since(began))
}

async fn kill_node(cluster: &Cluster) -> Result<Duration> {
    let old = cluster.eventually_settled().await?;
    let expiry = cluster.store.etcd()?.watch_removal(&cluster.key("leader")).await?;
    old.kill().await?;
    cluster.eventually_leader_other_than(old).await?;
    cluster.eventually_writes().await?;
    let expired = expiry.await??;
    let rows = cluster.history()?.rows();
    let first = rows
        .iter()
        .map(|row| row.write.acknowledged)
        .find(|acknowledged| *acknowledged > expired)
        .context("no write after the lock expired")?;
    old.start()?;
    Ok(first - expired)
}

async fn requests(cluster: &Cluster, plan: &Plan) -> Result<f64> {
    let leader = cluster.leader().await?;
    let (span, rounds) = plan.load;
    let mut rates = Vec::new();
    for _ in 0..rounds {
        rates.push(load::requests_per_second(leader.rest, span).await?);
    }
    rates.sort_by(f64::total_cmp);
    let rate = rates[rates.len() / 2];
    print_progress(cluster.agent, &format!("GET /primary: {rate:.0} req/s"));
    Ok(rate)
}

/// Returns the mean resource usage of `nodes` over `span`.
pub(crate) async fn idle(nodes: &[Node], span: Duration) -> Result<Usage> {
    let count = f64::from(u32::try_from(nodes.len())?);
    let times = || nodes.iter().map(processor_times).collect::<Result<Vec<_>>>();
    let before = times()?;
    let began = Instant::now();
    // This sleep is the measurement window, not a wait for a condition.
    sleep(span).await;
    let used: Duration = times()?.iter().zip(&before).map(|(after, before)| spent_between(before, after)).sum();
    let processor = used.as_secs_f64() * 1000.0 / began.elapsed().as_secs_f64() / count;
    let memory = nodes.iter().map(resident_memory).sum::<Result<f64>>()?;
    Ok(Usage { memory: memory / count, processor })
}

/// Returns the agent, its lease guard and its other child processes, excluding PostgreSQL.
fn agent_processes(node: &Node) -> Result<Vec<Pid>> {
    let (server, guards) = (postgres::bin_dir()?, node.guards());
    let is_not_postgres = |pid: Pid| fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|program| !program.starts_with(&server));
    Ok(process::working_in(&node.directory).into_iter().filter(|pid| guards.contains(pid) || is_not_postgres(*pid)).collect())
}

fn resident_memory(node: &Node) -> Result<f64> {
    let mut kibibytes = 0_u32;
    for pid in agent_processes(node)? {
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).context("a process without VmRSS")?;
        kibibytes += line.trim().trim_end_matches(" kB").parse::<u32>()?;
    }
    Ok(f64::from(kibibytes) / 1024.0)
}

/// Reads the CPU clock of each process. Unlike `schedstat` it includes exited threads, and unlike `stat` it is finer than a tick.
fn processor_times(node: &Node) -> Result<BTreeMap<Pid, Duration>> {
    // A process may exit between being listed and being read.
    let spent = |pid: Pid| Some((pid, Duration::from(clock_getcpuclockid(pid).ok()?.now().ok()?)));
    Ok(agent_processes(node)?.into_iter().filter_map(spent).collect())
}

/// Returns the CPU time used between two samples by the processes in `after`.
fn spent_between(before: &BTreeMap<Pid, Duration>, after: &BTreeMap<Pid, Duration>) -> Duration {
    after.iter().map(|(pid, spent)| spent.saturating_sub(before.get(pid).copied().unwrap_or_default())).sum()
}

pub(crate) fn in_millis(durations: &[Duration]) -> String {
    let texts: Vec<String> = durations.iter().map(|duration| duration.as_millis().to_string()).collect();
    format!("{} ms", texts.join(", "))
}

/// Returns the median, or zero if there are no values.
pub(crate) fn median(mut values: Vec<Duration>) -> Duration {
    values.sort();
    values.get(values.len() / 2).copied().unwrap_or_default()
}
