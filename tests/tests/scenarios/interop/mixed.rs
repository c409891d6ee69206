//! Clusters in which both agents run nodes, through everything that happens to a cluster; and what Patroni says to it.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tests::poll::{self, PATIENCE};
use tests::{Agent, Cluster, Link, Loss, Node, StoreKind};

use super::log::complaints;
use crate::pause::eventually_routine;
use crate::sync::eventually_synchronous;

on! { etcd, Etcd,
    a_mixed_cluster_goes_through_everything_and_patroni_complains_of_nothing_that_it_does_not_among_its_own,
}
on! { consul, Consul,
    a_mixed_cluster_goes_through_everything_and_patroni_complains_of_nothing_that_it_does_not_among_its_own,
}

/// Must hold: R3-3, R6-6
async fn a_mixed_cluster_goes_through_everything_and_patroni_complains_of_nothing_that_it_does_not_among_its_own(
    store: StoreKind,
) -> Result<()> {
    if super::is_impossible()? {
        return Ok(());
    }
    let mut usual = BTreeMap::from([complaint_of_an_early_follower(store).await?]);
    usual.extend(life_of(store, [Agent::Patroni; 3]).await?);
    let mut new = life_of(store, [Agent::Patroni, Agent::Quorate, Agent::Patroni]).await?;
    new.extend(life_of(store, [Agent::Quorate, Agent::Patroni, Agent::Quorate]).await?);
    new.retain(|complaint, _| !usual.contains_key(complaint));
    ensure!(new.is_empty(), "Patroni complains of what it does not complain of among its own: {new:#?}\n\nusual: {usual:#?}");
    Ok(())
}

/// What Patroni says, among its own, when a replica streams from it before its promotion is done: it still advances the slots of others,
/// as replicas do, and finds one in use. Our replicas follow so soon that it needs no slow link for that.
async fn complaint_of_an_early_follower(store: StoreKind) -> Result<(String, String)> {
    let builder = Cluster::builder().store(store).agent(Agent::Patroni).unhurried().with_links();
    // Slots that are behind when the lock is won, and a replica that does not rest between two attempts.
    let dynamic = json!({"loop_wait": 5, "postgresql": {"parameters": {"wal_retrieve_retry_interval": "50ms"}}});
    let cluster = builder.dynamic(&dynamic).start().await?;
    for _ in 0..5 {
        let leader = cluster.eventually_settled().await?;
        let next = cluster.another(leader)?;
        cluster.eventually_writes().await?;
        // It hears of the last positions of the slots only together with the free lock.
        cluster.cut(next, Link::Store)?;
        let hears_late = poll::until("the lock is free", PATIENCE, async || {
            ensure!(cluster.store.get(&cluster.key("leader")).await?.is_none());
            cluster.slow_down(next, Link::Store, Duration::from_millis(400))
        });
        tokio::try_join!(cluster.switchover(leader, &leader.name, Some(&next.name)), hears_late)?;
        cluster.eventually_leads(next).await?;
        cluster.heal(next)?;
        if let Some(complaint) = complaints(next).into_iter().find(|(complaint, _)| complaint.contains("ObjectInUse")) {
            super::tell(&format!("among Patronis alone, on {store:?}: {}", complaint.1))?;
            cluster.finish_unchecked();
            return Ok(complaint);
        }
    }
    anyhow::bail!("among its own Patroni has never complained of a slot in use")
}

/// A cluster with these agents lives through everything; returns what Patroni complained of.
///
/// No leader is taken away before everybody is done with the last change: a Patroni that still has to compare its timeline would find
/// nobody to ask, whichever agent led.
async fn life_of(store: StoreKind, [first, second, third]: [Agent; 3]) -> Result<BTreeMap<String, String>> {
    let builder = Cluster::builder().store(store).agent(first).agent_of(1, second).agent_of(2, third);
    let mut cluster = builder.start_led_by_the_first().await?;
    cluster.begin_checking().await?;
    let [one, two, three] = cluster.nodes() else { anyhow::bail!("three nodes were asked for") };

    // Each of them leads once, by a switchover, at a time, by a failover.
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
            let able = eventually_synchronous(&cluster, leader, standbys).await?;
            let next = cluster.node(able.first().context("a standby")?)?;
            cluster.eventually_writes().await?;
            switch_over(&cluster, leader, next).await?;
        }
    }

    // Somebody dies as the leader, in quorum mode: nothing that was acknowledged is lost.
    for _ in 0..2 {
        let leader = cluster.eventually_settled().await?;
        eventually_synchronous(&cluster, leader, 2).await?;
        eventually_routine(&cluster, leader).await?;
        leader.kill().await?;
        let new = cluster.eventually_leader_other_than(leader).await?;
        cluster.eventually_writes().await?;
        leader.start()?;
        cluster.eventually_follows(leader, new).await?;
    }
    let agents = [(one, first), (two, second), (three, third)];
    let of_patroni = agents.into_iter().filter(|(_, agent)| *agent == Agent::Patroni);
    let found = of_patroni.flat_map(|(node, _)| complaints(node)).collect();
    cluster.finish(Loss::None).await?;
    Ok(found)
}

async fn switch_over(cluster: &Cluster, from: &Node, to: &Node) -> Result<()> {
    eventually_routine(cluster, from).await?;
    let answer = cluster.switchover(to, &from.name, Some(&to.name)).await?;
    ensure!((answer.status, answer.body) == (200, format!("Successfully switched over to \"{}\"", to.name)));
    cluster.eventually_leads(to).await?;
    cluster.eventually_settled().await?;
    Ok(())
}

/// A moment that is near, as requests have it.
async fn soon(node: &Node) -> Result<String> {
    node.ask("SELECT to_char(now() AT TIME ZONE 'UTC' + interval '15 s', 'YYYY-MM-DD\"T\"HH24:MI:SS+00:00')").await
}

async fn switch_over_later(cluster: &Cluster, from: &Node, to: &Node) -> Result<()> {
    let body = json!({"leader": from.name, "candidate": to.name, "scheduled_at": soon(from).await?});
    let answer = to.send("POST", "/switchover", &body).await?;
    ensure!((answer.status, answer.body.as_str()) == (202, "Switchover scheduled"), "{answer:?}");
    cluster.eventually_leads(to).await?;
    cluster.eventually_settled().await?;
    Ok(())
}

async fn fail_over(cluster: &Cluster, from: &Node, to: &Node) -> Result<()> {
    eventually_routine(cluster, from).await?;
    let answer = from.send("POST", "/failover", &json!({"candidate": to.name})).await?;
    ensure!((answer.status, answer.body) == (200, format!("Successfully failed over to \"{}\"", to.name)));
    cluster.eventually_leads(to).await?;
    cluster.eventually_settled().await?;
    Ok(())
}

async fn restart_later(node: &Node) -> Result<()> {
    let before = node.postmaster();
    let answer = node.send("POST", "/restart", &json!({"schedule": soon(node).await?})).await?;
    ensure!((answer.status, answer.body.as_str()) == (202, "Restart scheduled"), "{answer:?}");
    poll::until(&format!("{} is restarted at its time", node.name), PATIENCE, async || {
        let now = node.postmaster();
        ensure!(now.is_some() && now != before, "{now:?}");
        Ok(())
    })
    .await
}

async fn reinitialize(cluster: &Cluster, replica: &Node) -> Result<()> {
    let born = replica.data_born()?;
    let answer = replica.send("POST", "/reinitialize", &json!({})).await?;
    ensure!((answer.status, answer.body.as_str()) == (200, "reinitialize started"), "{answer:?}");
    poll::until(&format!("{} has a new copy", replica.name), PATIENCE, async || {
        ensure!(replica.data_born()? != born, "the old data is still there");
        Ok(())
    })
    .await?;
    cluster.eventually_settled().await.map(drop)
}

async fn pause_and_resume(cluster: &Cluster) -> Result<()> {
    for pause in [json!(true), Value::Null] {
        cluster.patch_config(&json!({"pause": pause})).await?;
        for node in cluster.nodes() {
            poll::until(&format!("{} knows that pause is {pause}", node.name), PATIENCE, async || {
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
