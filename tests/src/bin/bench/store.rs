//! Benchmarks the stores without agents. Each has three nodes that sync their writes to the same disk.
//!
//! The embedded store runs as three witnesses, so that both stores are three separate processes with clients on the network. An agent that
//! hosts a node avoids that network hop, but not the one from its node to the leader.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::sandbox::Sandbox;
use tests::stores::{Client, Server, Store, StoreKind};
use tests::{Agent, agents};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

const NODES: u8 = 3;

/// The number of concurrent clients in the throughput benchmark.
pub(crate) const CLIENTS: usize = 16;

/// The value size in bytes, about that of a member key.
const VALUE_SIZE: usize = 400;

/// The duration and number of rounds of the store benchmark.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    /// The duration of the single-client phase, and of the concurrent phase.
    pub(crate) span: Duration,
    /// The number of times the leader is killed.
    pub(crate) elections: usize,
}

/// The results for one store.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Measured {
    /// The median put latency of a single client, without concurrent writers.
    pub(crate) median: Duration,
    /// The 99th percentile of that latency.
    pub(crate) p99: Duration,
    /// Puts per second, summed over all clients.
    pub(crate) throughput: f64,
    /// The median time from killing the leader to the next acknowledged put.
    pub(crate) election: Duration,
}

/// A running three-node store.
struct Nodes {
    store: Box<dyn Store>,
    witnesses: Vec<Server>,
    _sandbox: Sandbox,
}

impl Nodes {
    async fn start(kind: StoreKind) -> Result<Self> {
        let sandbox = Sandbox::create()?;
        let mut witnesses = Vec::new();
        let directories = (1..=NODES).map(|node| sandbox.make(&format!("node{node}"))).collect::<Result<Vec<_>>>()?;
        let store = kind.start(&sandbox, NODES, &directories, false).await?;
        if let Ok(raft) = store.raft() {
            let daemon = agents::runnable_by_all(&Agent::Quorate.daemon()?, &sandbox.make("bin")?)?;
            for (node, directory) in directories.iter().enumerate() {
                let witness = raft.witness(node, directory, &daemon, &sandbox)?;
                witness.start()?;
                witnesses.push(witness);
            }
        }
        let nodes = Self { store, witnesses, _sandbox: sandbox };
        nodes.store.eventually_all_healthy().await?;
        Ok(nodes)
    }

    /// Returns the process of one node.
    fn server(&self, node: usize) -> Result<&Server> {
        self.witnesses.get(node).or_else(|| self.store.servers().get(node)).with_context(|| format!("there is no node {node}"))
    }
}

/// Starts three nodes of this store, and runs all measurements.
pub(crate) async fn all(kind: StoreKind, plan: &Plan) -> Result<Measured> {
    let nodes = Nodes::start(kind).await?;
    let everywhere: Vec<usize> = (0..usize::from(NODES)).collect();
    let alone = connected(&*nodes.store, &everywhere).await?;
    let mut alone = put_latencies(alone, "/bench/alone".to_owned(), Instant::now() + plan.span).await?;
    alone.sort();
    ensure!(!alone.is_empty(), "nothing was written");
    let (median, p99) = (alone[alone.len() / 2], alone[alone.len() * 99 / 100]);

    let mut ready = Vec::new();
    for _ in 0..CLIENTS {
        ready.push(connected(&*nodes.store, &everywhere).await?);
    }
    let began = Instant::now();
    let mut clients = JoinSet::new();
    for (number, client) in ready.into_iter().enumerate() {
        clients.spawn(put_latencies(client, format!("/bench/{number}"), began + plan.span));
    }
    let mut count = 0_u32;
    while let Some(written) = clients.join_next().await {
        count += u32::try_from(written??.len())?;
    }
    let throughput = f64::from(count) / began.elapsed().as_secs_f64();

    let mut elections = Vec::new();
    for _ in 0..plan.elections {
        elections.push(kill_leader(&nodes).await?);
    }
    elections.sort();
    let election = *elections.get(elections.len() / 2).context("no election was held")?;
    Ok(Measured { median, p99, throughput, election })
}

/// Returns a client that is already connected to `nodes`. Connecting can take longer than a thousand puts.
async fn connected(store: &dyn Store, nodes: &[usize]) -> Result<Client> {
    let mut client = store.client(nodes).await?;
    client.put("/bench/connected", "yes").await?;
    Ok(client)
}

/// Puts `key` repeatedly until `until`, and returns the latency of each put.
async fn put_latencies(mut client: Client, key: String, until: Instant) -> Result<Vec<Duration>> {
    let value = "x".repeat(VALUE_SIZE);
    let mut latencies = Vec::new();
    while Instant::now() < until {
        let began = Instant::now();
        client.put(&key, &value).await?;
        latencies.push(began.elapsed());
    }
    Ok(latencies)
}

/// Kills the leader, and returns the time until a put succeeds on a surviving node.
async fn kill_leader(nodes: &Nodes) -> Result<Duration> {
    nodes.store.eventually_all_healthy().await?;
    let leader = poll::until("somebody leads the store", WAIT_TIMEOUT, async || nodes.store.leader().await).await?;
    let survivor = (leader + 1) % usize::from(NODES);
    let mut client = connected(&*nodes.store, &[survivor]).await?;

    let died = Instant::now();
    nodes.server(leader)?.signal(Signal::SIGKILL)?;
    loop {
        // A put in flight to the old leader may never get a response. Waiting for it would measure the client's timeout.
        let put = timeout(Duration::from_millis(100), client.put("/bench/after", "it is led")).await;
        if matches!(put, Ok(Ok(()))) {
            break;
        }
        ensure!(died.elapsed() < WAIT_TIMEOUT, "nobody leads after {WAIT_TIMEOUT:?}");
    }
    let lasted = died.elapsed();
    nodes.server(leader)?.start()?;
    Ok(lasted)
}
