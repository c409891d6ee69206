//! `make drills`: runs seeded sequences of routine operations, switchovers and failovers on a production-like cluster. The only injected
//! fault is the loss of the primary's node in a failover, so any other lost row, failover or crash is caused by the agent.
//! [`cutovers`] drills major upgrades and restores, and [`backups`] the recovery from a repository.

mod backups;
mod cutovers;
mod operations;
mod production;
mod verify;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use tests::{Agent, Loss, StoreKind, poll};
use tokio::time::Instant;

use crate::cutovers::Kind;
use crate::operations::Steps;
use crate::production::{Production, Profile};
use crate::verify::Baseline;

const USAGE: &str = "usage: drills [--minutes N] [--runs N] [--seed N] [--store raft|etcd3] [--agent quorate|patroni] \
    [--profile defaults|sample|failovers|upgrades|restores|backups]";

/// The number of operations in the `failovers` profile.
const CHANGES_OF_PRIMARY: usize = 20;

#[derive(Debug)]
struct Options {
    /// The total duration, divided among the profiles of routine operations.
    span: Duration,
    seed: u64,
    store: StoreKind,
    agent: Agent,
    profiles: Vec<Profile>,
    cutovers: Vec<Kind>,
    has_backups: bool,
    /// The number of runs of each kind of cutover, and of the backups. They use consecutive seeds.
    runs: u64,
}

impl Options {
    fn parse(mut arguments: impl Iterator<Item = String>) -> Option<Self> {
        let mut options = Self {
            span: Duration::from_secs(1200),
            seed: fastrand::u64(0..1_000_000),
            store: StoreKind::Raft,
            agent: Agent::Quorate,
            profiles: Profile::ALL.to_vec(),
            cutovers: Kind::ALL.to_vec(),
            has_backups: true,
            runs: 3,
        };
        while let Some(name) = arguments.next() {
            match (name.as_str(), arguments.next()?.as_str()) {
                ("--minutes", minutes) => options.span = Duration::try_from_secs_f64(minutes.parse::<f64>().ok()? * 60.0).ok()?,
                ("--runs", runs) => options.runs = runs.parse().ok()?,
                ("--seed", seed) => options.seed = seed.parse().ok()?,
                ("--store", "raft") => options.store = StoreKind::Raft,
                ("--store", "etcd3") => options.store = StoreKind::Etcd,
                ("--agent", "quorate") => options.agent = Agent::Quorate,
                ("--agent", "patroni") => options.agent = Agent::Patroni,
                ("--profile", name) => {
                    options.profiles.retain(|profile| profile.name() == name);
                    options.cutovers.retain(|kind| kind.name() == name);
                    options.has_backups &= name == backups::PROFILE;
                }
                _ => return None,
            }
        }
        // Patroni has no upgrade, restore or backup operation.
        options.cutovers.retain(|_| options.agent == Agent::Quorate);
        options.has_backups &= options.agent == Agent::Quorate;
        (!options.profiles.is_empty() || !options.cutovers.is_empty() || options.has_backups).then_some(options)
    }

    fn seeds(&self) -> impl Iterator<Item = u64> {
        (self.seed..).take(usize::try_from(self.runs).unwrap_or(usize::MAX))
    }
}

#[tokio::main(worker_threads = 2)]
async fn main() -> ExitCode {
    let Some(options) = Options::parse(std::env::args().skip(1)) else {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    };
    tokio::select! {
        is_clean = all_drills(&options) => if is_clean { ExitCode::SUCCESS } else { ExitCode::FAILURE },
        _ = poll::interrupted() => ExitCode::from(130),
    }
}

async fn all_drills(options: &Options) -> bool {
    let title = |seed: u64, profile: &str| format!("{} on {:?}, SEED={seed} PROFILE={profile}", options.agent.name(), options.store);
    let mut is_clean = true;
    for profile in &options.profiles {
        is_clean &= report(&title(options.seed, profile.name()), drill(options, *profile)).await;
    }
    for kind in &options.cutovers {
        for seed in options.seeds() {
            is_clean &= report(&title(seed, kind.name()), cutovers::drill(*kind, options.store, seed)).await;
        }
    }
    if options.has_backups {
        for seed in options.seeds() {
            // This drill always uses the default store of `quorate init`.
            let title = format!("Quorate on Raft, SEED={seed} PROFILE={}", backups::PROFILE);
            is_clean &= report(&title, backups::drill(seed)).await;
        }
    }
    is_clean
}

async fn report(title: &str, drill: impl Future<Output = Result<String>>) -> bool {
    println!("{title}");
    let outcome = drill.await;
    match &outcome {
        Ok(summary) => println!("clean: {title}: {summary}\n"),
        Err(error) => println!("FAILED: {title}: {error:#}\n"),
    }
    outcome.is_ok()
}

/// Runs one profile. Returns a summary with the numbers of operations and acknowledged rows.
async fn drill(options: &Options, profile: Profile) -> Result<String> {
    let mut site = Production::start(options.agent, options.store, profile).await.context("setup")?;
    let routine = options.profiles.iter().filter(|profile| **profile != Profile::Failovers).count();
    let (began, span) = (Instant::now(), options.span / u32::try_from(routine.max(1))?);
    let should_continue = |count| if profile == Profile::Failovers { count < CHANGES_OF_PRIMARY } else { began.elapsed() < span };
    let mut count = 0;
    for (_, step) in Steps::new(options.seed, profile).enumerate().take_while(|(count, _)| should_continue(*count)) {
        let (baseline, started) = (Baseline::take(&site.cluster).await?, Instant::now());
        let run = async {
            let successor = step.run(&mut site).await?;
            site.settle().await?;
            baseline.compare(&site.cluster, successor, step.operation).await?;
            verify::subscriber(&site).await
        };
        run.await.with_context(|| step.to_string())?;
        let gap = site.cluster.history()?.longest_gap_since(started).as_secs_f64();
        println!("{:5} s  {:50} longest write gap {gap:.1} s", began.elapsed().as_secs(), step.to_string());
        count += 1;
    }
    verify::first_backup(&site).await?;
    let rows = site.cluster.history()?.count();
    site.cluster.finish(Loss::None).await?;
    Ok(format!("{count} operations, {rows} rows"))
}
