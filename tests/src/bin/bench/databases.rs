//! Measures how the router's drain time grows with the number of databases.

use std::time::Duration;

use anyhow::{Context, Result};
use tests::Agent;
use tests::pooler::Pooler;

use crate::{measure, table};

const ROUNDS: usize = 7;

/// Prints the median drain time that the primary logs, for 100 and for 1,000 idle databases.
pub(crate) async fn run() -> Result<()> {
    let (few, many) = (drain(100).await?, drain(1000).await?);
    let ratio = many.as_secs_f64() / few.as_secs_f64();
    println!("Drain, median of {ROUNDS}: {} ms for 100 databases, {} ms for 1,000", few.as_millis(), many.as_millis());
    println!("  ratio {ratio:.1}, {}", table::verdict(ratio <= 10.0, "≤ 10"));
    Ok(())
}

async fn drain(databases: usize) -> Result<Duration> {
    let cluster = measure::builder(Agent::Quorate).members(1).start().await?;
    let (primary, pooler) = (cluster.leader().await?, Pooler::prepare(&cluster, 1)?);
    pooler.change_router_file(|file| {
        (0..databases).for_each(|number| file["quorate"]["router"]["databases"][format!("tenant{number}")] = "dbname=postgres".into());
    })?;
    pooler.start_both(&cluster).await?;
    let mut drains = Vec::new();
    for round in 1..=ROUNDS {
        primary.send("POST", "/restart", &serde_json::json!({})).await?;
        pooler.eventually_routes_to(primary).await?;
        let log = primary.read_log();
        let millis = log.split("routers drained in ").nth(round).and_then(|rest| rest.split(' ').next()).context("no drain was logged")?;
        drains.push(Duration::from_millis(millis.parse()?));
    }
    cluster.finish_unchecked();
    Ok(measure::median(drains))
}
