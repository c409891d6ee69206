//! `quoratectl check` and the control client on a cluster that Patroni runs.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::{Agent, Cluster, yaml};

#[scenario(extended)]
async fn check_reports_on_a_patroni_cluster() -> Result<()> {
    if super::skip_unless_both_agents()? {
        return Ok(());
    }
    let cluster = Cluster::builder().agent(Agent::Patroni).members(2).start().await?;
    let leader = cluster.leader().await?;
    let tool = cluster.control_tool_of(Agent::Quorate)?;
    let report = poll::until("the check passes", WAIT_TIMEOUT, async || {
        let output = cluster.run_with_input(&tool, &leader.file(), &["check", "--format", "json"], &[]).await?.success()?;
        Ok(serde_json::from_str::<Value>(&output)?)
    })
    .await?;
    let codes: Vec<_> = report["findings"].as_array().into_iter().flatten().map(|finding| &finding["code"]).collect();
    ensure!(codes == ["member.patroni"; 2] && report["failover"]["successor"] == cluster.another(leader)?.name.as_str(), "{report}");

    let (mut settings, file) = (leader.settings(), leader.directory.join("citus.yml"));
    settings["citus"] = json!({"group": 0, "database": "app"});
    fs::write(&file, yaml::render(&settings))?;
    let report = cluster.run_with_input(&tool, &file, &["check"], &[]).await?;
    ensure!(report.stdout.contains("migration.blocked"), "{report:?}");
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended)]
async fn control_client_operates_a_patroni_cluster() -> Result<()> {
    if super::skip_unless_both_agents()? {
        return Ok(());
    }
    let cluster = Cluster::builder().agent(Agent::Patroni).members(2).start().await?;
    crate::usage::client::operate(&cluster, agent::control::Reloaded::Scheduled).await?;
    cluster.finish_unchecked();
    Ok(())
}
