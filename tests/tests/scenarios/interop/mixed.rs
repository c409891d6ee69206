//! Clusters of Quorate and Patroni members go through every operation, and Patroni's log is checked for unexpected warnings.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::{Agent, Cluster, Loss, Node, StoreKind};

use super::log;
use crate::pause::eventually_idle;
use crate::sync::eventually_synchronous;

/// Must hold: R3-3, R6-6
#[scenario(extended(etcd, consul))]
async fn mixed_cluster_lifecycle_causes_only_expected_patroni_warnings(store: StoreKind) -> Result<()> {
    if super::skip_unless_both_agents()? {
        return Ok(());
    }
    let mut warnings = run_lifecycle(store, [Agent::Patroni, Agent::Quorate, Agent::Patroni]).await?;
    warnings.extend(run_lifecycle(store, [Agent::Quorate, Agent::Patroni, Agent::Quorate]).await?);
    for pattern in warnings.iter().filter_map(|warning| log::expected_as(warning)).collect::<BTreeSet<_>>() {
        super::report_figure(&format!("{}, expected in Patroni's log: {pattern}", store.name()))?;
    }
    ensure!(!warnings.is_empty(), "killing a leader causes warnings, but none was recognized in Patroni's log");
    warnings.retain(|warning| log::expected_as(warning).is_none());
    ensure!(warnings.is_empty(), "Patroni logged warnings that are not in expected-warnings.txt: {warnings:#?}");
    Ok(())
}

/// Takes a cluster with these agents through every operation. Returns the warnings that Patroni logged.
///
/// A leader is removed only after all members have processed the previous change. Otherwise a Patroni member that still has to compare
/// its timeline would find no leader to query, regardless of which agent led.
async fn run_lifecycle(store: StoreKind, [first, second, third]: [Agent; 3]) -> Result<BTreeSet<String>> {
    let builder = Cluster::builder().store(store).agent(first).agent_of(1, second).agent_of(2, third);
    let mut cluster = builder.start_with_first_as_leader().await?;
    cluster.begin_checking().await?;
    let [one, two, three] = cluster.nodes() else { anyhow::bail!("three nodes were asked for") };

    // Each node leads once: after a switchover, a scheduled switchover and a manual failover.
    switch_over(&cluster, one, two).await?;
    switch_over_later(&cluster, two, three).await?;
    fail_over(&cluster, three, one).await?;

    restart_later(one).await?;
    restart_later(two).await?;
    cluster.eventually_settled().await?;
    for replica in [two, three] {
        reinitialize(&cluster, replica).await?;
    }
    pause_and_resume(&cluster).await?;

    for (mode, standbys) in [(json!(true), 1), (json!("quorum"), 2)] {
        cluster.patch_config(&json!({"synchronous_mode": mode})).await?;
        for _ in 0..2 {
            let leader = cluster.eventually_settled().await?;
            let candidates = eventually_synchronous(&cluster, leader, standbys).await?;
            let next = cluster.node(candidates.first().context("a standby")?)?;
            cluster.eventually_writes().await?;
            switch_over(&cluster, leader, next).await?;
        }
    }

    // Kills the leader in quorum mode. No acknowledged commit may be lost.
    for _ in 0..2 {
        let leader = cluster.eventually_settled().await?;
        eventually_synchronous(&cluster, leader, 2).await?;
        eventually_idle(&cluster, leader).await?;
        leader.kill().await?;
        let new = cluster.eventually_leader_other_than(leader).await?;
        cluster.eventually_writes().await?;
        leader.start()?;
        cluster.eventually_follows(leader, new).await?;
    }
    let agents = [(one, first), (two, second), (three, third)];
    let of_patroni = agents.into_iter().filter(|(_, agent)| *agent == Agent::Patroni);
    let found = of_patroni.flat_map(|(node, _)| log::warnings(&node.read_log())).collect();
    cluster.finish(Loss::None).await?;
    Ok(found)
}

async fn switch_over(cluster: &Cluster, from: &Node, to: &Node) -> Result<()> {
    eventually_idle(cluster, from).await?;
    let response = cluster.switchover(to, &from.name, Some(&to.name)).await?;
    ensure!((response.status, response.body) == (200, format!("Successfully switched over to \"{}\"", to.name)));
    cluster.eventually_leads(to).await?;
    cluster.eventually_settled().await?;
    Ok(())
}

/// A time 15 s from now, in the format of scheduled requests.
async fn soon(node: &Node) -> Result<String> {
    node.ask("SELECT to_char(now() AT TIME ZONE 'UTC' + interval '15 s', 'YYYY-MM-DD\"T\"HH24:MI:SS+00:00')").await
}

async fn switch_over_later(cluster: &Cluster, from: &Node, to: &Node) -> Result<()> {
    let body = json!({"leader": from.name, "candidate": to.name, "scheduled_at": soon(from).await?});
    let response = to.send("POST", "/switchover", &body).await?;
    ensure!((response.status, response.body.as_str()) == (202, "Switchover scheduled"), "{response:?}");
    cluster.eventually_leads(to).await?;
    cluster.eventually_settled().await?;
    Ok(())
}

async fn fail_over(cluster: &Cluster, from: &Node, to: &Node) -> Result<()> {
    eventually_idle(cluster, from).await?;
    let response = from.send("POST", "/failover", &json!({"candidate": to.name})).await?;
    ensure!((response.status, response.body) == (200, format!("Successfully failed over to \"{}\"", to.name)));
    cluster.eventually_leads(to).await?;
    cluster.eventually_settled().await?;
    Ok(())
}

async fn restart_later(node: &Node) -> Result<()> {
    let before = node.postmaster();
    let response = node.send("POST", "/restart", &json!({"schedule": soon(node).await?})).await?;
    ensure!((response.status, response.body.as_str()) == (202, "Restart scheduled"), "{response:?}");
    poll::until(&format!("{} is restarted at its time", node.name), WAIT_TIMEOUT, async || {
        let now = node.postmaster();
        ensure!(now.is_some() && now != before, "{now:?}");
        Ok(())
    })
    .await
}

async fn reinitialize(cluster: &Cluster, replica: &Node) -> Result<()> {
    let created = replica.data_created_at()?;
    let response = replica.send("POST", "/reinitialize", &json!({})).await?;
    ensure!((response.status, response.body.as_str()) == (200, "reinitialize started"), "{response:?}");
    poll::until(&format!("{} has a new copy", replica.name), WAIT_TIMEOUT, async || {
        ensure!(replica.data_created_at()? != created, "the old data is still there");
        Ok(())
    })
    .await?;
    cluster.eventually_settled().await.map(drop)
}

async fn pause_and_resume(cluster: &Cluster) -> Result<()> {
    for pause in [json!(true), Value::Null] {
        cluster.patch_config(&json!({"pause": pause})).await?;
        for node in cluster.nodes() {
            poll::until(&format!("{} knows that pause is {pause}", node.name), WAIT_TIMEOUT, async || {
                let status = node.status().await?;
                ensure!(status["pause"] == pause, "{status}");
                Ok(())
            })
            .await?;
        }
        cluster.eventually_settled().await?;
    }
    Ok(())
}
