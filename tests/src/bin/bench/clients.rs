//! Switchovers as applications see them: pgbench without retries, through two PgBouncers in transaction mode, with TLS.
//!
//! A hold is the longest time in which no transaction completed on one PgBouncer, from the start of one switchover to the start of the
//! next. It includes any stall while the standbys rejoin.

use std::fs;
use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use serde_json::json;
use tests::cluster::Builder;
use tests::pgbench::{self, Load};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::pooler::Pooler;
use tests::tls::ServerKeys;
use tests::{Agent, Cluster, Node};
use tokio::time::timeout;
use tokio_postgres::Client;

use crate::floor::Servers;
use crate::measure::{self, Plan};
use crate::table;

const POOLERS: u8 = 2;
const CLIENTS_PER_POOLER: usize = 8;
/// The pgbench options for the read-only clients of each PgBouncer.
const READERS: [&str; 3] = ["--select-only", "--client=4", "--rate=200"];
const SCALE: u32 = 10;

/// Maximum number of manual switchovers. The floor needs only a median.
const FLOOR_ROUNDS: usize = 15;

/// The combined results of all PgBouncers' clients in one run.
struct ClientResults {
    switchovers: usize,
    acknowledged: usize,
    reads: usize,
    failed: usize,
    /// The rows of `pgbench_history`: one for each committed transaction.
    rows: usize,
    /// One hold per switchover and PgBouncer.
    holds: Vec<Duration>,
    /// The output of each pgbench that aborted.
    aborted: Vec<String>,
}

impl ClientResults {
    fn median_hold(&self) -> Duration {
        measure::median(self.holds.clone())
    }

    fn is_clean(&self) -> bool {
        self.failed == 0 && self.aborted.is_empty() && self.rows == self.acknowledged
    }

    fn print(&self, name: &str) {
        let Self { switchovers, acknowledged, reads, failed, rows, holds, aborted } = self;
        let (lost, longest) = (acknowledged.saturating_sub(*rows), holds.iter().max().copied().unwrap_or_default());
        println!("{name}: {switchovers} switchovers, {failed} failed transactions, {lost} lost rows");
        println!("  {acknowledged} transactions acknowledged, {rows} rows, {reads} reads");
        println!("  hold: median {} ms, longest {} ms", self.median_hold().as_millis(), longest.as_millis());
        for output in aborted {
            println!("  pgbench aborted:\n{output}");
        }
    }
}

/// Runs the benchmark and prints the results. A client error or a lost row fails the run, but a missed target does not.
pub(crate) async fn run(plan: &Plan) -> Result<()> {
    println!("pgbench at scale {SCALE} without retries, {CLIENTS_PER_POOLER} clients on each of {POOLERS} PgBouncers in transaction mode.");
    println!("TLS on both sides of PgBouncer. Each also has readers: {}.", READERS.join(" "));
    println!("Three nodes, ttl 30, loop_wait 1, one etcd, loopback, fsync on. The floors are asynchronous.\n");
    let (mut modes, keys) = (Vec::new(), ServerKeys::create()?);
    for (mode, synchronous) in [("asynchronous", false), ("synchronous", true)] {
        let results = with_routers(&keys, synchronous, plan.through_poolers).await?;
        results.print(mode);
        modes.push((mode, results));
    }
    let manual = manual(&keys, plan.through_poolers.min(FLOOR_ROUNDS)).await?;
    manual.print("floor, by hand under the same load");

    let holds: Vec<_> = modes.iter().map(|(mode, results)| (*mode, results.median_hold())).collect();
    print!("\n{}", table::holds(&holds, manual.median_hold()));
    for (mode, results) in &modes {
        ensure!(results.is_clean(), "clients saw errors or lost rows in {mode} mode");
    }
    ensure!(manual.is_clean(), "clients saw errors or lost rows in the switchovers by hand");
    Ok(())
}

/// A short `loop_wait` keeps the time between two switchovers short.
fn builder(keys: &ServerKeys) -> Builder {
    measure::builder(Agent::Quorate).long_ttl().dynamic(&pgbench::settings(SCALE)).dynamic(&keys.dynamic())
}

fn poolers(cluster: &Cluster, keys: &ServerKeys) -> Result<Vec<Pooler>> {
    let with_tls = |pooler: Pooler| pooler.add_settings(&keys.for_pgbouncer()).map(|()| pooler);
    (1..=POOLERS).map(|number| with_tls(Pooler::prepare(cluster, number)?)).collect()
}

async fn with_routers(keys: &ServerKeys, synchronous: bool, switchovers: usize) -> Result<ClientResults> {
    let cluster = measure::with_tables(builder(keys).dynamic(&json!({"synchronous_mode": synchronous})), SCALE).await?;
    let poolers = poolers(&cluster, keys)?;
    try_join_all(poolers.iter().map(|pooler| pooler.start_both(&cluster))).await?;
    let mut clients = Clients::start(&cluster, &poolers).await?;
    let mut leader = eventually_has_candidate(&cluster, synchronous).await?;
    while clients.begin_round(switchovers) {
        measure::request_switchover(&cluster, leader).await?;
        clients.eventually_progress().await?;
        let old = leader;
        leader = eventually_has_candidate(&cluster, synchronous).await?;
        ensure!(leader.name != old.name, "{} still leads after the switchover", old.name);
    }
    let results = clients.finish(leader).await?;
    if results.is_clean() {
        cluster.finish_unchecked();
    } else {
        // The cluster prints the logs of its agents when it is dropped.
        for pooler in &poolers {
            eprintln!("---- the router in {}\n{}", pooler.directory.display(), pooler.router_log());
        }
    }
    Ok(results)
}

/// Waits until both standbys stream and, in synchronous mode, one of them is synchronous. Returns the leader.
pub(crate) async fn eventually_has_candidate(cluster: &Cluster, synchronous: bool) -> Result<&Node> {
    let leader = cluster.eventually_settled().await?;
    if synchronous {
        poll::until("a standby is synchronous", WAIT_TIMEOUT, async || {
            ensure!(leader.ask("SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'sync'").await? != "0", "none is");
            Ok(())
        })
        .await?;
    }
    Ok(leader)
}

/// Switches over manually with CHECKPOINT, PAUSE, stop, promote, RELOAD and RESUME, on plain servers and over console sessions that are
/// already open. The readers are routed to the primary, which avoids a second reload.
async fn manual(keys: &ServerKeys, switchovers: usize) -> Result<ClientResults> {
    let mut servers = Servers::with_tables(builder(keys), SCALE).await?;
    let poolers = poolers(&servers.cluster, keys)?;
    write_routes(&poolers, servers.primary())?;
    let mut consoles = Vec::new();
    for pooler in &poolers {
        pooler.start_pgbouncer().await?;
        consoles.push(pooler.connect("pgbouncer").await?);
    }
    let mut clients = Clients::start(&servers.cluster, &poolers).await?;
    while clients.begin_round(switchovers) {
        servers.primary().execute("CHECKPOINT").await?;
        on_all(&consoles, "PAUSE").await?;
        servers.stop_and_promote().await?;
        write_routes(&poolers, servers.primary())?;
        on_all(&consoles, "RELOAD").await?;
        on_all(&consoles, "RESUME").await?;
        clients.eventually_progress().await?;
        servers.rejoin().await?;
    }
    let results = clients.finish(servers.primary()).await?;
    servers.cluster.finish_unchecked();
    Ok(results)
}

pub(crate) fn write_routes(poolers: &[Pooler], primary: &Node) -> Result<()> {
    let address = primary.postgres.address;
    let route = format!("host={} port={} dbname=postgres", address.ip(), address.port());
    for pooler in poolers {
        fs::write(&pooler.include, format!("[databases]\npostgres = {route}\nreadonly = {route}\n"))?;
    }
    Ok(())
}

pub(crate) async fn on_all(consoles: &[Client], command: &str) -> Result<()> {
    timeout(WAIT_TIMEOUT, try_join_all(consoles.iter().map(|console| console.simple_query(command)))).await??;
    Ok(())
}

/// A read-write and a read-only pgbench on each PgBouncer, and the start time of each switchover.
struct Clients {
    loads: Vec<Load>,
    readers: Vec<Load>,
    starts: Vec<SystemTime>,
}

impl Clients {
    async fn start(cluster: &Cluster, poolers: &[Pooler]) -> Result<Self> {
        let loads = try_join_all(poolers.iter().map(|pooler| Load::start(cluster, pooler.address, CLIENTS_PER_POOLER))).await?;
        let readers = try_join_all(poolers.iter().map(|pooler| Load::start_on(cluster, pooler.address, "readonly", &READERS))).await?;
        Ok(Self { loads, readers, starts: Vec::new() })
    }

    /// Records the start of a switchover. Returns false instead after `rounds` of them, or when a pgbench has exited.
    fn begin_round(&mut self, rounds: usize) -> bool {
        let begins = self.starts.len() < rounds && self.loads.iter().all(Load::is_running);
        if begins {
            self.starts.push(SystemTime::now());
        }
        begins
    }

    async fn eventually_progress(&self) -> Result<()> {
        try_join_all(self.loads.iter().chain(&self.readers).map(Load::eventually_progresses)).await?;
        Ok(())
    }

    async fn finish(self, primary: &Node) -> Result<ClientResults> {
        let Self { loads, readers, starts } = self;
        let reads = try_join_all(readers.into_iter().map(Load::finish)).await?;
        let outcomes = try_join_all(loads.into_iter().map(Load::finish)).await?;
        Ok(ClientResults {
            switchovers: starts.len(),
            acknowledged: outcomes.iter().map(|outcome| outcome.completed.len()).sum(),
            reads: reads.iter().map(|outcome| outcome.completed.len()).sum(),
            failed: outcomes.iter().chain(&reads).map(|outcome| outcome.failed).sum(),
            rows: primary.ask("SELECT count(*) FROM pgbench_history").await?.parse()?,
            holds: outcomes.iter().flat_map(|outcome| outcome.holds(&starts)).collect(),
            aborted: outcomes.into_iter().chain(reads).filter_map(|outcome| outcome.aborted).collect(),
        })
    }
}
