//! `make bench`: compares the embedded store with etcd, then Quorate with Patroni from PyPI on the same `patroni.yml` and store, then the
//! request rates of idle agents on each store. `--only stores`, `agents` or `requests` selects one of these parts. `--only switchover` is a
//! shorter version of `agents`. It and the remaining parts run only when selected.
//!
//! The main metric is client-visible: how long writes were unavailable. All traffic is local, and every run is bounded in count and time.
//! The two agents' clusters run one after the other, so that they do not compete for CPU.

mod applications;
mod clients;
mod databases;
mod elections;
mod faults;
mod floor;
mod generated;
mod idle;
mod incidents;
mod load;
mod loaded;
mod measure;
mod overload;
mod requests;
mod slow;
mod store;
mod table;
mod upgrade;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use tests::{Agent, StoreKind};
use tokio::process::Command;

use crate::measure::Plan;
use crate::table::StoreResult;

/// The parts that `--only` can select.
const PARTS: [&str; 15] = [
    "stores",
    "agents",
    "requests",
    "switchover",
    "loaded",
    "clients",
    "incidents",
    "slow",
    "faults",
    "overload",
    "elections",
    "upgrade",
    "idle",
    "idle-init",
    "applications",
];
/// The number of leading `PARTS` that run by default.
const DEFAULT_PARTS: usize = 3;

#[tokio::main]
async fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let Some(options) = parse_options(&arguments) else {
        let stores = StoreKind::EXTERNAL.map(StoreKind::name).join("|");
        eprintln!("usage: bench [--quick] [--only {}] [--store {stores}] [--ttl SECONDS] [--switchovers N]", PARTS.join("|"));
        return ExitCode::from(2);
    };
    match compare(&options).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// The parsed command-line options.
struct Options {
    plan: Plan,
    parts: Vec<&'static str>,
    /// The stores whose request rates are measured.
    stores: Vec<StoreKind>,
    /// The `--ttl` for `quorate init`.
    ttl: Option<Duration>,
    /// The length of the overload run.
    overload: Duration,
    /// The length of a healthy statement that sends nothing.
    silence: Duration,
    /// How often each fault is injected.
    faults: usize,
    /// The store for the election benchmark. Set only in the child process that measures it.
    elections_on: Option<String>,
}

fn parse_options(arguments: &[String]) -> Option<Options> {
    let mut options = Options {
        plan: Plan::FULL,
        parts: PARTS[..DEFAULT_PARTS].to_vec(),
        stores: StoreKind::EXTERNAL.to_vec(),
        ttl: None,
        overload: Duration::from_secs(20 * 60),
        silence: Duration::from_mins(10),
        faults: 6,
        elections_on: None,
    };
    let mut switchovers: Option<usize> = None;
    let mut arguments = arguments.iter().map(String::as_str);
    while let Some(argument) = arguments.next() {
        match argument {
            "--quick" => {
                let (overload, silence) = (Duration::from_mins(2), Duration::from_secs(30));
                options = Options { plan: Plan::QUICK, overload, silence, faults: 2, ..options };
            }
            "--ttl" => options.ttl = Some(Duration::from_secs(arguments.next()?.parse().ok().filter(|ttl| *ttl >= 5)?)),
            "--switchovers" => switchovers = Some(arguments.next()?.parse().ok().filter(|count| *count > 0)?),
            "--only" => {
                let only = arguments.next()?;
                options.parts = PARTS.into_iter().filter(|part| *part == only).collect();
            }
            "--elections-on" => (options.parts, options.elections_on) = (vec!["elections"], Some(arguments.next()?.to_owned())),
            "--store" => {
                let only = arguments.next()?;
                options.stores.retain(|store| store.name().eq_ignore_ascii_case(only));
            }
            _ => return None,
        }
    }
    options.plan.through_poolers = switchovers.unwrap_or(options.plan.through_poolers);
    (!options.parts.is_empty() && !options.stores.is_empty()).then_some(options)
}

async fn compare(options: &Options) -> Result<()> {
    let Options { plan, parts, stores, ttl, overload, silence, faults, elections_on } = options;
    if parts.contains(&"elections") {
        elections::run(elections_on.as_deref()).await?;
    }
    if parts.contains(&"incidents") {
        incidents::compare(&patroni_version().await?).await?;
    }
    if parts.contains(&"slow") {
        slow::compare(&patroni_version().await?).await?;
    }
    if parts.contains(&"overload") {
        generated::enter()?;
        overload::run(*ttl, *overload).await?;
    }
    if parts.contains(&"faults") {
        generated::enter()?;
        faults::run(*faults, *ttl).await?;
    }
    if parts.contains(&"applications") {
        generated::enter()?;
        applications::run(*faults, *ttl, *silence, &patroni_version().await?).await?;
    }
    if parts.contains(&"idle") {
        idle::compare(plan.through_poolers).await?;
    }
    if parts.contains(&"idle-init") {
        generated::enter()?;
        idle::on_generated_files().await?;
    }
    if parts.contains(&"switchover") {
        compare_agents(plan, false).await?;
    }
    if parts.contains(&"loaded") {
        loaded::compare(plan, &patroni_version().await?).await?;
    }
    if parts.contains(&"clients") {
        clients::run(plan).await?;
        databases::run().await?;
    }
    if parts.contains(&"upgrade") {
        upgrade::run(plan).await?;
    }
    if parts.contains(&"stores") {
        compare_stores(plan).await?;
        println!();
    }
    if parts.contains(&"agents") {
        compare_agents(plan, true).await?;
        println!();
    }
    if parts.contains(&"requests") {
        compare_requests(plan, stores).await?;
    }
    Ok(())
}

/// The leader's extra reads per minute and member: it confirms its lock once per loop, six times a minute, averaged over three members.
const CONFIRMATIONS: f64 = 6.0 / 3.0;

async fn compare_requests(plan: &Plan, stores: &[StoreKind]) -> Result<()> {
    let version = patroni_version().await?;
    println!("Idle clusters of Quorate and of {version}: three nodes, ttl 30, loop_wait 10, watched for {} s.\n", plan.watched.as_secs());
    let mut rates = Vec::new();
    for &store in stores {
        match store.lacking() {
            None => rates.push(requests::compare_request_rates(store, plan.watched).await?),
            Some(reason) => println!("{:>10}: not measured: {reason}", store.name()),
        }
    }
    println!();
    print!("{}", table::requests(&rates, &version, CONFIRMATIONS));
    Ok(())
}

/// Returns the name and version that Patroni reports.
async fn patroni_version() -> Result<String> {
    let output = Command::new(Agent::Patroni.daemon()?).arg("--version").output().await?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().replace("patroni", "Patroni"))
}

async fn compare_stores(plan: &Plan) -> Result<()> {
    println!("The embedded store beside etcd: three nodes each, on the disk of the temporary directory, which both wait for.");
    println!("The embedded one encrypts what its nodes say, and each of them waits for the disk twice in a commit, an etcd server once.");
    println!(
        "Rounds: {} s of puts by one client and by {}, {} dead leaders.\n",
        plan.stores.span.as_secs(),
        store::CLIENTS,
        plan.stores.elections
    );
    let embedded = one_store(StoreKind::Raft, plan).await?;
    let etcd = one_store(StoreKind::Etcd, plan).await?;
    print!("{}", table::stores(&embedded, &etcd));
    Ok(())
}

async fn one_store(kind: StoreKind, plan: &Plan) -> Result<StoreResult> {
    let nodes = store::all(kind, &plan.stores).await?;
    Ok(StoreResult { nodes, idle: measure::idle_with(kind, plan).await? })
}

/// With `stressed`, faults and the request rate are measured too.
async fn compare_agents(plan: &Plan, stressed: bool) -> Result<()> {
    let version = patroni_version().await?;
    println!("Quorate beside {version}: three nodes each, ttl 30, loop_wait 10, retry_timeout 10, one etcd, loopback, fsync on.");
    println!("The floor is the same steps by hand, without an agent.");
    let faults = if stressed { format!(", {} dead postmasters, {} dead nodes", plan.postmasters, plan.nodes) } else { String::new() };
    println!("Rounds: 1 start, {} switchovers{faults}; medians.\n", plan.switchovers);
    let ours = measure::all(Agent::Quorate, plan, stressed).await?;
    let theirs = measure::all(Agent::Patroni, plan, stressed).await?;
    let floor = floor::unloaded(plan.switchovers).await?;
    println!();
    print!("{}", table::agents(&ours, &theirs, &floor, &version));
    Ok(())
}
