//! Restarting PostgreSQL on request, and settings that require a restart.

use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::{Agent, Cluster, Loss, Node, StoreKind};

async fn eventually_pending(node: &Node, pending: bool) -> Result<()> {
    poll::until(&format!("pending restart of {} is {pending}", node.name), WAIT_TIMEOUT, async || {
        let status: Value = node.status().await?;
        ensure!(status["pending_restart"].as_bool().unwrap_or(false) == pending, "{status}");
        Ok(())
    })
    .await
}

async fn restart(node: &Node) -> Result<()> {
    let response = node.send("POST", "/restart", &json!({"restart_pending": true})).await?;
    ensure!((response.status, response.body.as_str()) == (200, "restarted successfully"), "{}: {response:?}", node.name);
    Ok(())
}

#[scenario(extended(etcd, raft), slow(etcd))]
async fn restart_stays_pending_until_each_member_restarts(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).long_ttl().start().await?;
    let leader = cluster.leader().await?;

    cluster.patch_config(&json!({"postgresql": {"parameters": {"max_connections": 60}}})).await?;
    for node in cluster.nodes() {
        eventually_pending(node, true).await?;
    }
    let reason: Value = leader.status().await?;
    let reason = &reason["pending_restart_reason"]["max_connections"];
    ensure!(reason["old_value"] == "50" && reason["new_value"] == "60", "{reason}");
    ensure!(leader.ask("SHOW max_connections").await? == "50");

    // A standby must not have a lower `max_connections` than its primary. The primary is restarted first.
    restart(leader).await?;
    eventually_pending(leader, false).await?;
    for replica in cluster.others(leader) {
        poll::until(&format!("{} was restarted", replica.name), WAIT_TIMEOUT, async || {
            // The replica may refuse the restart until the new value has reached its control file.
            if replica.ask("SHOW max_connections").await? != "60" {
                restart(replica).await?;
            }
            ensure!(replica.ask("SHOW max_connections").await? == "60");
            Ok(())
        })
        .await?;
        eventually_pending(replica, false).await?;
    }
    ensure!(cluster.eventually_settled().await?.name == leader.name, "a restart cost the leader its place");
    ensure!(leader.timeline().await? == 1);
    cluster.finish(Loss::None).await
}

#[scenario(extended)]
async fn reported_pending_restart_is_accepted_immediately() -> Result<()> {
    // With this `loop_wait`, no cycle runs between the status report and the restart request.
    let slow = json!({"ttl": 60, "loop_wait": 20, "retry_timeout": 10});
    let cluster = Cluster::builder().members(1).dynamic(&slow).start().await?;
    let leader = cluster.leader().await?;
    cluster.patch_config(&json!({"postgresql": {"parameters": {"max_connections": 60}}})).await?;
    eventually_pending(leader, true).await?;

    let response = leader.send("POST", "/restart", &json!({"restart_pending": true})).await?;

    ensure!(response.status == 200, "{response:?}");
    ensure!(leader.ask("SHOW max_connections").await? == "60");
    cluster.finish(Loss::None).await
}

/// Must hold: R5-3
#[scenario(extended(etcd, raft))]
async fn reloadable_setting_applies_everywhere_without_restart(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).long_ttl().start().await?;
    let postmasters: Vec<_> = cluster.nodes().iter().map(Node::postmaster).collect();

    cluster.patch_config(&json!({"postgresql": {"parameters": {"work_mem": "9MB"}}})).await?;

    for (node, postmaster) in cluster.nodes().iter().zip(postmasters) {
        poll::until(&format!("{} has the setting", node.name), WAIT_TIMEOUT, async || {
            let found = node.ask("SHOW work_mem").await?;
            ensure!(found == "9MB", "work_mem is {found}");
            Ok(())
        })
        .await?;
        ensure!(node.postmaster() == postmaster, "{} was restarted", node.name);
        eventually_pending(node, false).await?;
    }
    cluster.finish(Loss::None).await
}

/// Must hold: R6-5
#[scenario(extended(etcd, raft))]
async fn restart_with_unmet_conditions_is_refused(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).members(2).long_ttl().start().await?;
    let leader = cluster.leader().await?;
    let postmaster = leader.postmaster();

    for body in [json!({"role": "replica"}), json!({"restart_pending": true}), json!({"postgres_version": "10.0"})] {
        let response = leader.send("POST", "/restart", &body).await?;
        ensure!((response.status, response.body.as_str()) == (503, "restart conditions are not satisfied"), "{body}: {response:?}");
    }
    ensure!(leader.postmaster() == postmaster, "PostgreSQL was restarted");
    cluster.finish(Loss::None).await
}

#[scenario(extended(etcd, raft), slow(raft))]
async fn restarting_all_members_keeps_the_leader(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).long_ttl().start().await?;
    let leader = cluster.leader().await?;
    let postmasters: Vec<_> = cluster.nodes().iter().map(Node::postmaster).collect();

    let output = cluster.ctl(&["restart", &cluster.scope, "--force"]).await?.success()?;

    for (node, postmaster) in cluster.nodes().iter().zip(postmasters) {
        ensure!(output.contains(&format!("Success: restart on member {}", node.name)), "{output}");
        ensure!(node.postmaster() != postmaster, "{} was not restarted", node.name);
    }
    ensure!(cluster.eventually_settled().await?.name == leader.name, "a restart cost the leader its place");
    cluster.finish(Loss::None).await
}

#[scenario(extended)]
async fn restart_under_nohup_survives_sighup() -> Result<()> {
    let cluster = Cluster::builder().members(2).long_ttl().start().await?;
    let node = cluster.leader().await?;
    let (tool, file) = (cluster.control_tool_of(Agent::Quorate)?, node.file());
    let restart = format!("{} -c {} restart {} --force", tool.display(), file.display(), cluster.scope);
    // Ignores `SIGHUP` as `nohup` does, but before the first signal can arrive.
    let script = format!("trap '' HUP; {restart} & while kill -HUP $!; do sleep 0.05; done; wait $!");

    let output = node.program(Path::new("/bin/sh")).arguments(["-c", &script]).run().await?.success()?;

    ensure!(output.matches("Success: restart on member").count() == 2, "{output}");
    cluster.finish(Loss::None).await
}
