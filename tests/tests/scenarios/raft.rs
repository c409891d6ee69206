//! What only clusters live through whose agents are the store: who leads the store and who leads PostgreSQL are two questions, and whoever
//! stops an agent stops a voter with it.

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use tests::poll::{self, PATIENCE};
use tests::settings::Times;
use tests::{Cluster, Link, Loss, Node, StoreKind, cluster};
use tokio::time::Instant;

use crate::store::eventually_has_read_the_store_for;

fn on_raft() -> cluster::Builder {
    Cluster::builder().store(StoreKind::Raft).times(Times::steady())
}

async fn eventually_raft_is_led_by_another_than(cluster: &Cluster, former: &Node) -> Result<()> {
    poll::until(&format!("a node other than {} leads the Raft cluster", former.name), PATIENCE, async || {
        let leader = cluster.raft_leader().await?;
        ensure!(leader.name != former.name);
        Ok(())
    })
    .await
}

/// Waits until the agent has led for longer than its lock lives, with what the store has now.
async fn eventually_has_led_on(cluster: &Cluster, leader: &Node) -> Result<()> {
    eventually_has_led_for(cluster, leader, (cluster.times.ttl + cluster.times.loop_wait * 2).as_secs()).await
}

/// Waits until the agent has led for so many seconds, with what the store has now.
async fn eventually_has_led_for(cluster: &Cluster, leader: &Node, seconds: u64) -> Result<()> {
    eventually_has_read_the_store_for(leader, seconds).await?;
    let now = cluster.leader().await?;
    ensure!(now.name == leader.name, "{} leads now", now.name);
    Ok(())
}

/// Kills the primary's node, waits for its successor, and returns the old one to it.
async fn replace_the_primary(cluster: &Cluster) -> Result<()> {
    let old = cluster.leader().await?;
    let died = Instant::now();
    old.kill().await?;

    let new = cluster.eventually_leader_other_than(old).await?;
    cluster.eventually_writes().await?;
    let gap = cluster.history()?.longest_gap_since(died);
    // Detection, poll and promotion take seconds. Whoever had to wait for the end of another lock would take longer than this.
    let allowed = cluster.times.ttl * 2;
    ensure!(gap < allowed, "no writes for {gap:?}, {allowed:?} were allowed");

    old.start()?;
    cluster.eventually_follows(old, new).await
}

/// Covered in CI by `a_node_that_leads_both_and_is_cut_off_steps_down_before_another_is_promoted`.
#[scenario(extended, safety)]
async fn a_node_that_leads_both_the_store_and_postgresql_is_replaced_in_both_when_it_dies() -> Result<()> {
    let cluster = on_raft().start().await?;
    let both = cluster.leader().await?;
    cluster.let_lead_raft(both).await?;

    replace_the_primary(&cluster).await?;

    eventually_raft_is_led_by_another_than(&cluster, both).await?;
    cluster.finish(Loss::SUDDEN_DEATH).await
}

/// Covered in CI by `when_the_primary_node_dies_a_replica_takes_over_soon_after_the_lock_expires`.
#[scenario(extended, safety)]
async fn a_primary_that_only_follows_in_the_store_is_replaced_when_it_dies() -> Result<()> {
    let cluster = on_raft().start().await?;
    let primary = cluster.leader().await?;
    cluster.let_lead_raft(cluster.another(primary)?).await?;

    replace_the_primary(&cluster).await?;

    cluster.finish(Loss::SUDDEN_DEATH).await
}

#[scenario(ci, safety)]
async fn a_primary_goes_on_when_the_replica_that_leads_the_store_dies() -> Result<()> {
    let cluster = on_raft().start().await?;
    let primary = cluster.leader().await?;
    let postmaster = primary.postmaster();
    let replica = cluster.another(primary)?;
    cluster.let_lead_raft(replica).await?;

    replica.kill().await?;

    eventually_raft_is_led_by_another_than(&cluster, replica).await?;
    eventually_has_led_on(&cluster, primary).await?;
    replica.start()?;
    cluster.eventually_follows(replica, primary).await?;
    ensure!(primary.postmaster() == postmaster, "PostgreSQL was restarted");
    cluster.finish(Loss::None).await
}

#[scenario(ci, safety)]
async fn a_primary_without_a_majority_steps_down_before_its_lock_can_expire_and_leads_again_with_it() -> Result<()> {
    let cluster = on_raft().start().await?;
    let primary = cluster.leader().await?;
    let [first, second] = cluster.others(primary).collect::<Vec<_>>()[..] else { anyhow::bail!("three nodes were asked for") };

    first.kill().await?;
    eventually_has_led_on(&cluster, primary).await?;
    second.kill().await?;
    let lost = Instant::now();
    poll::until("the primary takes no writes", PATIENCE, async || {
        let recovering = primary.ask("SELECT pg_is_in_recovery()").await.unwrap_or_else(|_| "t".to_owned());
        ensure!(recovering == "t");
        Ok(())
    })
    .await?;
    // When it was sent: a busy client may learn of its acknowledgement late.
    let last = cluster.history()?.rows().last().map(|row| row.write.sent);
    let lasted = last.map(|last| last.duration_since(lost)).unwrap_or_default();
    // The last renewal came before the loss, so the lock's life had begun before it.
    ensure!(lasted < cluster.times.ttl, "a write was accepted {lasted:?} after the majority was lost");

    first.start()?;
    cluster.eventually_settled().await?;
    cluster.eventually_writes().await?;
    second.start()?;
    cluster.eventually_settled().await?;
    cluster.finish(Loss::SUDDEN_DEATH).await
}

#[scenario(ci, safety)]
async fn a_node_that_leads_both_and_is_cut_off_steps_down_before_another_is_promoted() -> Result<()> {
    let cluster = on_raft().with_links().start().await?;
    let both = cluster.leader().await?;
    cluster.let_lead_raft(both).await?;

    cluster.cut(both, Link::All)?;

    cluster.eventually_leader_other_than(both).await?;
    eventually_raft_is_led_by_another_than(&cluster, both).await?;
    cluster.heal(both)?;
    cluster.eventually_returns(both).await?;
    // What it acknowledged between the cut and stepping down went nowhere else.
    let unreplicated = Loss::UnreplicatedTail(cluster.times.ttl);
    cluster.finish(unreplicated).await
}

/// Covered in CI by `a_primary_goes_on_when_the_replica_that_leads_the_store_dies`.
#[scenario(extended, safety)]
async fn a_primary_goes_on_when_the_replica_that_leads_the_store_is_cut_off() -> Result<()> {
    let cluster = on_raft().with_links().start().await?;
    let primary = cluster.leader().await?;
    let postmaster = primary.postmaster();
    let replica = cluster.another(primary)?;
    cluster.let_lead_raft(replica).await?;

    cluster.cut(replica, Link::All)?;

    eventually_raft_is_led_by_another_than(&cluster, replica).await?;
    eventually_has_led_on(&cluster, primary).await?;
    cluster.heal(replica)?;
    cluster.eventually_follows(replica, primary).await?;
    ensure!(primary.postmaster() == postmaster, "PostgreSQL was restarted");
    cluster.finish(Loss::None).await
}

#[scenario(ci, safety)]
async fn agents_that_are_all_told_to_end_at_once_come_back() -> Result<()> {
    let cluster = on_raft().start().await?;

    cluster.nodes().iter().try_for_each(|node| node.signal_agent(Signal::SIGTERM))?;
    for node in cluster.nodes() {
        let status = node.eventually_ended(PATIENCE).await?;
        ensure!(status == Some(0), "the agent of {} ended with status {status:?}", node.name);
        ensure!(node.postmaster().is_none(), "the agent of {} left PostgreSQL running", node.name);
    }
    cluster.start_all()?;

    cluster.eventually_settled().await?;
    cluster.finish(Loss::SUDDEN_DEATH).await
}

#[scenario(ci, safety)]
async fn agents_that_are_all_killed_at_once_and_return_within_the_ttl_leave_their_primary_alone() -> Result<()> {
    let cluster = on_raft().unhurried().start().await?;
    let primary = cluster.leader().await?;
    let postmaster = primary.postmaster();

    cluster.nodes().iter().try_for_each(|node| node.signal_agent(Signal::SIGKILL))?;
    for node in cluster.nodes() {
        node.eventually_ended(PATIENCE).await?;
    }
    cluster.start_all()?;

    cluster.eventually_leads(primary).await?;
    cluster.eventually_settled().await?;
    ensure!(primary.postmaster() == postmaster, "PostgreSQL was restarted");
    ensure!(primary.timeline().await? == 1);
    cluster.finish(Loss::None).await
}

/// Must hold: I1
#[scenario(ci, safety)]
async fn two_nodes_and_a_witness_survive_the_loss_of_each() -> Result<()> {
    let cluster = on_raft().members(2).with_witness().start().await?;
    let primary = cluster.leader().await?;
    let replica = cluster.another(primary)?;
    let witness = cluster.witness.as_ref().context("a witness was asked for")?;
    let shown = cluster.ctl(&["raft", "status"]).await?.success()?;
    let rows = |role: &str| shown.lines().filter(|line| line.split('|').any(|cell| cell.trim() == role)).count();
    ensure!((rows("leader"), rows("follower")) == (1, 2), "{shown}");

    witness.signal(Signal::SIGKILL)?;
    eventually_has_led_on(&cluster, primary).await?;
    witness.start()?;
    cluster.eventually_all_vote().await?;

    replica.kill().await?;
    eventually_has_led_on(&cluster, primary).await?;
    replica.start()?;
    cluster.eventually_follows(replica, primary).await?;
    cluster.eventually_all_vote().await?;
    ensure!(primary.timeline().await? == 1);

    replace_the_primary(&cluster).await?;
    cluster.finish(Loss::SUDDEN_DEATH).await
}

/// Covered in CI by `a_primary_goes_on_when_the_replica_that_leads_the_store_dies`.
#[scenario(extended, safety)]
async fn the_agent_of_each_replica_dies_hangs_and_restarts_in_turn_and_every_role_stays() -> Result<()> {
    let cluster = on_raft().start().await?;
    let primary = cluster.leader().await?;
    let postmasters: Vec<_> = cluster.nodes().iter().map(Node::postmaster).collect();
    // Who could not renew the lock for as long as this has given up.
    let patience = (cluster.times.retry_timeout + cluster.times.loop_wait * 2).as_secs();

    for replica in cluster.others(primary) {
        cluster.let_lead_raft(replica).await?;
        replica.kill_agent().await?;
        eventually_has_led_for(&cluster, primary, patience).await?;
        replica.start()?;
        cluster.eventually_all_vote().await?;
        cluster.let_lead_raft(replica).await?;
        replica.signal_agent(Signal::SIGSTOP)?;
        eventually_has_led_for(&cluster, primary, patience).await?;
        replica.signal_agent(Signal::SIGCONT)?;
        cluster.eventually_all_vote().await?;
    }
    // Its lock outlives the restart of its agent.
    primary.kill_agent().await?;
    primary.start()?;
    cluster.eventually_all_vote().await?;

    ensure!(cluster.eventually_settled().await?.name == primary.name, "another node leads");
    ensure!(primary.timeline().await? == 1, "somebody was promoted");
    let after: Vec<_> = cluster.nodes().iter().map(Node::postmaster).collect();
    ensure!(after == postmasters, "a PostgreSQL was restarted");
    cluster.finish(Loss::None).await
}

#[scenario(ci, safety)]
async fn the_first_node_is_alive_before_a_majority_exists_and_all_share_a_directory() -> Result<()> {
    if tests::skip::unless_there(StoreKind::Raft)? {
        return Ok(());
    }
    let cluster = on_raft().assemble().await?;
    let shared = cluster.sandbox().make("shared-raft")?;
    for node in cluster.nodes() {
        node.change_file(|file| file["raft"]["data_dir"] = serde_json::json!(shared))?;
    }
    let first = cluster.node("pg1")?;
    first.start()?;
    poll::until("the first node is alive", PATIENCE, async || {
        ensure!(first.get("/liveness").await?.status == 200);
        Ok(())
    })
    .await?;
    ensure!(first.get("/readiness").await?.status == 503 && first.get("/primary").await?.status == 503);
    cluster.others(first).try_for_each(Node::start)?;
    cluster.eventually_settled().await?;
    // Its member key is still there, and it must not take its own early answers for another agent's.
    cluster.kill_all().await?;
    first.start()?;
    poll::until("the first node is alive again", PATIENCE, async || Ok(first.get("/liveness").await.map(drop)?)).await?;
    cluster.others(first).try_for_each(Node::start)?;
    cluster.eventually_settled().await?;
    cluster.finish_unchecked();
    Ok(())
}
