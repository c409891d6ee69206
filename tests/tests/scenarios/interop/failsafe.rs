//! Failsafe mode in a cluster of Quorate and Patroni members.

use std::time::Duration;

use anyhow::Result;
use tests::settings::Times;
use tests::{Agent, Cluster, Loss};

use crate::failsafe::{eventually_failsafe_lists_all, failsafe, survive_store_outage};

/// Must hold: case 93, R6-8
#[scenario(extended)]
async fn patroni_replica_acknowledges_quorate_leader_in_failsafe() -> Result<()> {
    run_outage(1).await
}

/// Must hold: case 93, R6-8
#[scenario(extended)]
async fn quorate_replicas_acknowledge_patroni_leader_in_failsafe() -> Result<()> {
    run_outage(0).await
}

/// Runs a store outage. Patroni runs the node at `patroni_index`, and node 0 leads.
async fn run_outage(patroni_index: u8) -> Result<()> {
    if super::skip_unless_both_agents()? {
        return Ok(());
    }
    let times = Times { loop_wait: Duration::from_secs(2), retry_timeout: Duration::from_secs(5), ..Times::low(Agent::Patroni) };
    let builder = Cluster::builder().agent_of(patroni_index, Agent::Patroni).times(times).dynamic(&failsafe());
    let mut cluster = builder.start_with_first_as_leader().await?;
    cluster.begin_checking().await?;
    eventually_failsafe_lists_all(&cluster).await?;
    survive_store_outage(&cluster).await?;
    cluster.finish(Loss::None).await
}
