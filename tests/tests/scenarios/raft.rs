//! Scenarios specific to the embedded Raft store. The Raft leader and the PostgreSQL primary may be different nodes, and stopping an
//! agent also stops a Raft voter.

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::settings::Times;
use tests::{Cluster, Link, Loss, Node, StoreKind, cluster};
use tokio::time::Instant;

use crate::store::eventually_has_read_the_store_for;

fn on_raft() -> cluster::Builder {
    Cluster::builder().store(StoreKind::Raft).times(Times::steady())
}

async fn eventually_raft_leader_other_than(cluster: &Cluster, former: &Node) -> Result<()> {
    poll::until(&format!("a node other than {} leads the Raft cluster", former.name), WAIT_TIMEOUT, async || {
        let leader = cluster.raft_leader().await?;
        ensure!(leader.name != former.name);
        Ok(())
    })
    .await
}

/// Waits until `leader` has kept the lock for longer than the `ttl`, with the voters that are currently up.
async fn eventually_has_led_past_ttl(cluster: &Cluster, leader: &Node) -> Result<()> {
    eventually_has_led_for(cluster, leader, (cluster.times.ttl + cluster.times.loop_wait * 2).as_secs()).await
}

/// Waits until `leader` has kept the lock for `seconds`, with the voters that are currently up.
async fn eventually_has_led_for(cluster: &Cluster, leader: &Node, seconds: u64) -> Result<()> {
    eventually_has_read_the_store_for(leader, seconds).await?;
    let now = cluster.leader().await?;
    ensure!(now.name == leader.name, "{} leads now", now.name);
    Ok(())
}

/// Kills the primary's node, waits for a successor, and restarts the node as its replica.
async fn replace_the_primary(cluster: &Cluster) -> Result<()> {
    let old = cluster.leader().await?;
    let died = Instant::now();
    old.kill().await?;

    let new = cluster.eventually_leader_other_than(old).await?;
    cluster.eventually_writes().await?;
    let gap = cluster.history()?.longest_gap_since(died);
    // Detection, election and promotion take seconds. Waiting for a second lock to expire would exceed this limit.
    let allowed = cluster.times.ttl * 2;
    ensure!(gap < allowed, "no writes for {gap:?}, {allowed:?} were allowed");

    old.start()?;
    cluster.eventually_follows(old, new).await
}

/// One node has both roles, and loses both.
/// Covered in CI by `isolated_raft_leader_demotes_before_another_is_promoted`.
#[scenario(extended, safety)]
async fn killed_primary_and_raft_leader_is_replaced() -> Result<()> {
    let cluster = on_raft().start().await?;
    let both = cluster.leader().await?;
    cluster.transfer_raft_leadership(both).await?;

    replace_the_primary(&cluster).await?;

    eventually_raft_leader_other_than(&cluster, both).await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

/// A replica leads the Raft cluster when the primary dies.
/// Covered in CI by `replica_takes_over_soon_after_lock_expiry`.
#[scenario(extended, safety)]
async fn killed_primary_and_raft_follower_is_replaced() -> Result<()> {
    let cluster = on_raft().start().await?;
    let primary = cluster.leader().await?;
    cluster.transfer_raft_leadership(cluster.another(primary)?).await?;

    replace_the_primary(&cluster).await?;

    cluster.finish(Loss::PRIMARY_CRASH).await
}

#[scenario(ci, safety)]
async fn primary_survives_death_of_the_raft_leader() -> Result<()> {
    let cluster = on_raft().start().await?;
    let primary = cluster.leader().await?;
    let postmaster = primary.postmaster();
    let replica = cluster.another(primary)?;
    cluster.transfer_raft_leadership(replica).await?;

    replica.kill().await?;

    eventually_raft_leader_other_than(&cluster, replica).await?;
    eventually_has_led_past_ttl(&cluster, primary).await?;
    replica.start()?;
    cluster.eventually_follows(replica, primary).await?;
    ensure!(primary.postmaster() == postmaster, "PostgreSQL was restarted");
    cluster.finish(Loss::None).await
}

/// Writes resume when the majority returns.
#[scenario(ci, safety)]
async fn primary_without_majority_steps_down_before_lock_expiry() -> Result<()> {
    let cluster = on_raft().start().await?;
    let primary = cluster.leader().await?;
    let [first, second] = cluster.others(primary).collect::<Vec<_>>()[..] else { anyhow::bail!("three nodes were asked for") };

    first.kill().await?;
    eventually_has_led_past_ttl(&cluster, primary).await?;
    second.kill().await?;
    let lost = Instant::now();
    poll::until("the primary takes no writes", WAIT_TIMEOUT, async || {
        let recovering = primary.ask("SELECT pg_is_in_recovery()").await.unwrap_or_else(|_| "t".to_owned());
        ensure!(recovering == "t");
        Ok(())
    })
    .await?;
    // Uses the send time, because a busy client may process the acknowledgement late.
    let last = cluster.history()?.rows().last().map(|row| row.write.sent);
    let lasted = last.map(|last| last.duration_since(lost)).unwrap_or_default();
    // The last renewal preceded the loss of the majority, so the lock expires less than one `ttl` after the loss.
    ensure!(lasted < cluster.times.ttl, "a write was accepted {lasted:?} after the majority was lost");

    first.start()?;
    cluster.eventually_settled().await?;
    cluster.eventually_writes().await?;
    second.start()?;
    cluster.eventually_settled().await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

/// The isolated node is both the Raft leader and the primary.
#[scenario(ci, safety)]
async fn isolated_raft_leader_demotes_before_another_is_promoted() -> Result<()> {
    let cluster = on_raft().with_links().start().await?;
    let both = cluster.leader().await?;
    cluster.transfer_raft_leadership(both).await?;

    cluster.cut(both, Link::All)?;

    cluster.eventually_leader_other_than(both).await?;
    eventually_raft_leader_other_than(&cluster, both).await?;
    cluster.heal(both)?;
    cluster.eventually_returns(both).await?;
    // Commits acknowledged between the partition and the demotion were not replicated.
    let unreplicated = Loss::UnreplicatedTail(cluster.times.ttl);
    cluster.finish(unreplicated).await
}

/// Covered in CI by `primary_survives_death_of_the_raft_leader`.
#[scenario(extended, safety)]
async fn primary_survives_isolation_of_the_raft_leader() -> Result<()> {
    let cluster = on_raft().with_links().start().await?;
    let primary = cluster.leader().await?;
    let postmaster = primary.postmaster();
    let replica = cluster.another(primary)?;
    cluster.transfer_raft_leadership(replica).await?;

    cluster.cut(replica, Link::All)?;

    eventually_raft_leader_other_than(&cluster, replica).await?;
    eventually_has_led_past_ttl(&cluster, primary).await?;
    cluster.heal(replica)?;
    cluster.eventually_follows(replica, primary).await?;
    ensure!(primary.postmaster() == postmaster, "PostgreSQL was restarted");
    cluster.finish(Loss::None).await
}

#[scenario(ci, safety)]
async fn cluster_recovers_after_simultaneous_agent_shutdown() -> Result<()> {
    let cluster = on_raft().start().await?;

    cluster.nodes().iter().try_for_each(|node| node.signal_agent(Signal::SIGTERM))?;
    for node in cluster.nodes() {
        let status = node.eventually_ended(WAIT_TIMEOUT).await?;
        ensure!(status == Some(0), "the agent of {} ended with status {status:?}", node.name);
        ensure!(node.postmaster().is_none(), "the agent of {} left PostgreSQL running", node.name);
    }
    cluster.start_all()?;

    cluster.eventually_settled().await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

/// All agents are killed at once, and restart within the `ttl`.
#[scenario(ci, safety)]
async fn killing_all_agents_briefly_keeps_the_primary() -> Result<()> {
    let cluster = on_raft().long_ttl().start().await?;
    let primary = cluster.leader().await?;
    let postmaster = primary.postmaster();

    cluster.nodes().iter().try_for_each(|node| node.signal_agent(Signal::SIGKILL))?;
    for node in cluster.nodes() {
        node.eventually_ended(WAIT_TIMEOUT).await?;
    }
    cluster.start_all()?;

    cluster.eventually_leads(primary).await?;
    cluster.eventually_settled().await?;
    ensure!(primary.postmaster() == postmaster, "PostgreSQL was restarted");
    ensure!(primary.timeline().await? == 1);
    cluster.finish(Loss::None).await
}

/// The cluster has two nodes and a witness.
/// Must hold: I1
#[scenario(ci, safety)]
async fn witness_cluster_survives_loss_of_any_member() -> Result<()> {
    let cluster = on_raft().members(2).with_witness().start().await?;
    let primary = cluster.leader().await?;
    let replica = cluster.another(primary)?;
    let witness = cluster.witness.as_ref().context("a witness was asked for")?;
    let shown = cluster.ctl(&["raft", "status"]).await?.success()?;
    let rows = |role: &str| shown.lines().filter(|line| line.split('|').any(|cell| cell.trim() == role)).count();
    ensure!((rows("leader"), rows("follower")) == (1, 2), "{shown}");

    witness.signal(Signal::SIGKILL)?;
    eventually_has_led_past_ttl(&cluster, primary).await?;
    witness.start()?;
    cluster.eventually_all_vote().await?;

    replica.kill().await?;
    eventually_has_led_past_ttl(&cluster, primary).await?;
    replica.start()?;
    cluster.eventually_follows(replica, primary).await?;
    cluster.eventually_all_vote().await?;
    ensure!(primary.timeline().await? == 1);

    replace_the_primary(&cluster).await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

/// Each replica's agent in turn is killed, restarted and frozen while it leads the Raft cluster.
/// Covered in CI by `primary_survives_death_of_the_raft_leader`.
#[scenario(extended, safety)]
async fn replica_agent_faults_change_no_role() -> Result<()> {
    let cluster = on_raft().start().await?;
    let primary = cluster.leader().await?;
    let postmasters: Vec<_> = cluster.nodes().iter().map(Node::postmaster).collect();
    // A leader that cannot renew its lock for this long has stepped down.
    let demotion_seconds = (cluster.times.retry_timeout + cluster.times.loop_wait * 2).as_secs();

    for replica in cluster.others(primary) {
        cluster.transfer_raft_leadership(replica).await?;
        replica.kill_agent().await?;
        eventually_has_led_for(&cluster, primary, demotion_seconds).await?;
        replica.start()?;
        cluster.eventually_all_vote().await?;
        cluster.transfer_raft_leadership(replica).await?;
        replica.signal_agent(Signal::SIGSTOP)?;
        eventually_has_led_for(&cluster, primary, demotion_seconds).await?;
        replica.signal_agent(Signal::SIGCONT)?;
        cluster.eventually_all_vote().await?;
    }
    // The primary's lock outlives the restart of its agent.
    primary.kill_agent().await?;
    primary.start()?;
    cluster.eventually_all_vote().await?;

    ensure!(cluster.eventually_settled().await?.name == primary.name, "another node leads");
    ensure!(primary.timeline().await? == 1, "somebody was promoted");
    let after: Vec<_> = cluster.nodes().iter().map(Node::postmaster).collect();
    ensure!(after == postmasters, "a PostgreSQL was restarted");
    cluster.finish(Loss::None).await
}

/// All nodes share one `raft.data_dir`.
#[scenario(ci, safety)]
async fn first_node_passes_liveness_without_a_majority() -> Result<()> {
    if tests::skip::unless_store_available(StoreKind::Raft)? {
        return Ok(());
    }
    let cluster = on_raft().assemble().await?;
    let shared = cluster.sandbox().make("shared-raft")?;
    for node in cluster.nodes() {
        node.change_file(|file| file["raft"]["data_dir"] = serde_json::json!(shared))?;
    }
    let first = cluster.node("pg1")?;
    first.start()?;
    poll::until("the first node is alive", WAIT_TIMEOUT, async || {
        ensure!(first.get("/liveness").await?.status == 200);
        Ok(())
    })
    .await?;
    ensure!(first.get("/readiness").await?.status == 503 && first.get("/primary").await?.status == 503);
    cluster.others(first).try_for_each(Node::start)?;
    cluster.eventually_settled().await?;
    // The node's member key still exists after the restart. The agent must not mistake its own early responses for another agent's.
    cluster.kill_all().await?;
    first.start()?;
    poll::until("the first node is alive again", WAIT_TIMEOUT, async || Ok(first.get("/liveness").await.map(drop)?)).await?;
    cluster.others(first).try_for_each(Node::start)?;
    cluster.eventually_settled().await?;
    cluster.finish_unchecked();
    Ok(())
}
