//! Failsafe mode with the word of the other agent.

use std::time::Duration;

use anyhow::Result;
use tests::settings::Times;
use tests::{Agent, Cluster, Loss};

use crate::failsafe::{eventually_mapped, failsafe, outlives_the_store};

/// Must hold: case 93, R6-8
#[scenario(extended)]
async fn a_leader_outlives_the_store_with_the_word_of_a_replica_that_patroni_runs() -> Result<()> {
    outlives(1).await
}

/// Must hold: case 93, R6-8
#[scenario(extended)]
async fn a_leader_that_patroni_runs_outlives_the_store_with_our_word() -> Result<()> {
    outlives(0).await
}

/// The first node leads.
async fn outlives(of_patroni: u8) -> Result<()> {
    if super::is_impossible()? {
        return Ok(());
    }
    let times = Times { loop_wait: Duration::from_secs(2), retry_timeout: Duration::from_secs(5), ..Times::low(Agent::Patroni) };
    let builder = Cluster::builder().agent_of(of_patroni, Agent::Patroni).times(times).dynamic(&failsafe());
    let mut cluster = builder.start_led_by_the_first().await?;
    cluster.begin_checking().await?;
    eventually_mapped(&cluster).await?;
    outlives_the_store(&cluster).await?;
    cluster.finish(Loss::None).await
}
