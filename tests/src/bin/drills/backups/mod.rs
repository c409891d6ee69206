//! The drill of backups. It takes a cluster from `quorate init` through seeded operations and faults, and then loses every node. A recovery
//! from the repository must return exactly the expected rows.

mod cluster;
mod model;
mod node;
mod plan;
mod run;
mod site;

use anyhow::{Context, Result};
use tokio::time::Instant;

use self::run::Run;
use self::site::Site;

/// The name that `--profile` selects.
pub(crate) const PROFILE: &str = "backups";

/// Runs one drill and returns a summary.
pub(crate) async fn drill(seed: u64) -> Result<String> {
    let site = Site::create()?;
    let outcome = drill_on(&site, seed).await;
    if outcome.is_err() {
        site.print_log_tails();
    }
    outcome
}

async fn drill_on(site: &Site, seed: u64) -> Result<String> {
    let began = Instant::now();
    let announce = |what: &str| println!("{:5} s  {what}", began.elapsed().as_secs());
    let steps = plan::steps(seed);

    announce("setup and first backup");
    let mut run = Run::start(site).await.context("setup")?;
    for step in &steps {
        announce(&step.to_string());
        run.take(*step).await.with_context(|| step.to_string())?;
    }
    announce("loss of every node, and recovery");
    let rows = run.lose_all_and_recover().await.context("recovery")?;
    Ok(format!("{} steps and {rows} recovered rows in {} s", steps.len(), began.elapsed().as_secs()))
}
