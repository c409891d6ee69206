//! Changes of leader in mode `on` that involve the standby which is not synchronous.

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::settings::Times;
use tests::{Cluster, Loss, Node, StoreKind};

use super::{FrozenProcess, eventually_synchronous, names};
use crate::store::eventually_has_read_the_store_for;

/// The leader, the synchronous standby and the other one.
async fn roles(cluster: &Cluster) -> Result<[&Node; 3]> {
    let leader = cluster.eventually_settled().await?;
    let listed = eventually_synchronous(cluster, leader, 1).await?;
    let other = cluster.others(leader).find(|node| !listed.contains(&node.name)).context("a second standby")?;
    Ok([leader, cluster.node(&listed[0])?, other])
}

/// A cluster without clients. Their waiting commits would make the leader replace a frozen standby.
async fn idle_cluster(store: StoreKind, times: Times) -> Result<Cluster> {
    Cluster::builder().store(store).times(times).dynamic(&json!({"synchronous_mode": true})).start_with_first_as_leader().await
}

async fn freeze_sender(primary: &Node, standby: &Node) -> Result<FrozenProcess> {
    FrozenProcess::of(&primary.ask(&format!("SELECT pid FROM pg_stat_replication WHERE application_name = '{}'", standby.name)).await?)
}

async fn eventually_has_the_table(node: &Node) -> Result<()> {
    poll::until(&format!("{} has the table", node.name), WAIT_TIMEOUT, async || node.ask("SELECT count(*) FROM late").await.map(drop)).await
}

/// A standby fetches only from a member that it has seen streaming on its own timeline.
async fn eventually_knows_the_timeline_of_all(node: &Node) -> Result<()> {
    poll::until("every member has published the same timeline", WAIT_TIMEOUT, async || {
        let cluster = node.get("/cluster").await?.json()?;
        let members = cluster["members"].as_array().context("no members")?;
        let leader = members.iter().find(|member| member["role"] == "leader").context("no leader")?;
        for member in members {
            ensure!(member["timeline"].is_u64() && member["timeline"] == leader["timeline"], "{cluster}");
            ensure!(member == leader || member["state"] == "streaming", "{cluster}");
        }
        Ok(())
    })
    .await?;
    eventually_has_read_the_store_for(node, 3).await
}

/// Gives only `ahead` the table `late`. The WAL sender of `behind` stays frozen until the result is dropped.
async fn let_one_standby_get_ahead([primary, behind, ahead]: [&Node; 3]) -> Result<FrozenProcess> {
    eventually_knows_the_timeline_of_all(behind).await?;
    let sender = freeze_sender(primary, behind).await?;
    primary.execute("SET synchronous_commit = local; CREATE TABLE late AS SELECT generate_series(1, 1000)").await?;
    eventually_has_the_table(ahead).await?;
    Ok(sender)
}

#[scenario(ci(raft), extended(etcd), versions(etcd))]
async fn winner_fetches_the_wal_of_a_standby_that_is_ahead(store: StoreKind) -> Result<()> {
    let cluster = idle_cluster(store, Times::steady()).await?;
    let nodes @ [old, winner, ahead] = roles(&cluster).await?;
    let postmaster = ahead.postmaster();
    let _sender = let_one_standby_get_ahead(nodes).await?;

    old.kill().await?;

    cluster.eventually_leads(winner).await?;
    ensure!(winner.ask("SELECT count(*) FROM late").await? == "1000");
    ensure!(eventually_synchronous(&cluster, winner, 1).await? == [ahead.name.as_str()]);
    ensure!(ahead.postmaster() == postmaster, "{} was restarted", ahead.name);
    cluster.finish_unchecked();
    Ok(())
}

/// Covered in CI by `source_that_stops_sending_delays_the_promotion_briefly`.
#[scenario(extended(etcd))]
async fn frozen_source_does_not_block_the_winner(store: StoreKind) -> Result<()> {
    let cluster = idle_cluster(store, Times::steady()).await?;
    let nodes @ [old, winner, ahead] = roles(&cluster).await?;
    let _sender = let_one_standby_get_ahead(nodes).await?;

    // This keeps the winner from connecting until the source is frozen.
    let startup = FrozenProcess::of(&winner.ask("SELECT pid FROM pg_stat_activity WHERE backend_type = 'startup'").await?)?;
    old.kill().await?;
    poll::until("the fetch has begun", WAIT_TIMEOUT, async || {
        ensure!(winner.read_log().contains(&format!("fetching WAL from {}", ahead.name)));
        Ok(())
    })
    .await?;
    ahead.signal_postmaster(Signal::SIGSTOP)?;
    drop(startup);

    cluster.eventually_leads(winner).await?;
    winner.execute("CREATE TABLE late ()").await?;
    ensure!(winner.read_log().contains(&format!("could not fetch the WAL of {}", ahead.name)));
    ahead.signal_postmaster(Signal::SIGCONT)?;
    cluster.eventually_follows(ahead, winner).await?;
    cluster.finish_unchecked();
    Ok(())
}

/// The shutdown waits for the frozen standby until `wal_sender_timeout`.
///
/// Covered in CI by `stopping_leader_lists_the_survivor_of_its_standbys`.
#[scenario(extended(etcd), safety)]
async fn stopping_leader_hands_over_past_its_frozen_standby(store: StoreKind) -> Result<()> {
    let cluster = idle_cluster(store, Times::long_ttl()).await?;
    let [old, synchronous, other] = roles(&cluster).await?;
    old.execute("CREATE TABLE late ()").await?;
    let _receiver = FrozenProcess::of(&synchronous.ask("SELECT pid FROM pg_stat_wal_receiver").await?)?;
    synchronous.signal_agent(Signal::SIGSTOP)?;

    old.signal_agent(Signal::SIGTERM)?;

    cluster.eventually_leads(other).await?;
    eventually_has_the_table(other).await?;
    ensure!(old.postmaster().is_some(), "the handover has waited for the end of the shutdown");
    synchronous.signal_agent(Signal::SIGCONT)?;
    cluster.finish_unchecked();
    Ok(())
}

/// Must hold: SAF23
#[scenario(ci(etcd), extended(raft), safety)]
async fn switchover_to_the_asynchronous_standby_loses_no_commit(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).times(Times::steady()).dynamic(&json!({"synchronous_mode": true})).start().await?;
    let [old, _, candidate] = roles(&cluster).await?;

    let response = cluster.switchover(old, &old.name, Some(&candidate.name)).await?;

    ensure!(response.status == 200 || cluster.is_still_switching(&response), "{response:?}");
    cluster.eventually_leads(candidate).await?;
    ensure!(old.read_log().contains(&format!("making {} a synchronous standby", candidate.name)));
    roles(&cluster).await?;
    cluster.finish(Loss::None).await
}

/// Covered in CI by `candidate_that_fails_is_refused_without_an_outage`.
#[scenario(extended(etcd), safety)]
async fn switchover_to_a_stalled_standby_is_refused(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).times(Times::steady()).dynamic(&json!({"synchronous_mode": true})).start().await?;
    let [leader, synchronous, candidate] = roles(&cluster).await?;
    let postmaster = leader.postmaster();
    let sender = freeze_sender(leader, candidate).await?;

    let response = cluster.switchover(leader, &leader.name, Some(&candidate.name)).await?;

    ensure!(response.status == 412 && response.body.contains("has not received new WAL"), "{response:?}");
    ensure!(leader.postmaster() == postmaster && names(leader).await?.contains(&synchronous.name));
    drop(sender);
    cluster.finish(Loss::None).await
}
