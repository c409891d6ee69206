//! The control client and its example on real clusters.

use agent::control::{Changes, Client, ErrorKind, Reason, Reinitialize, Reloaded, Restart, Severity, Step, Switchover};
use agent::{Environment, LocalConfig};
use anyhow::{Context, Result, ensure};
use dcs_core::Deadline;
use dcs_core::registry::{Purpose, StoreConfig};
use nix::sys::signal::Signal;
use serde_json::json;
use tests::agents::{runnable_by_all, workspace_binary};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::{Cluster, Loss, Node, StoreKind, settings, skip};
use tokio::time::timeout;

use crate::store::eventually_has_read_the_store_for;

async fn next_leader(changes: &mut Changes, old: &Node, new: &Node, reason: Reason) -> Result<()> {
    loop {
        if let Some(change) = timeout(WAIT_TIMEOUT, changes.next()).await?.context("the stream has ended")??.leader {
            let expected = (Some(old.name.as_str().into()), new.name.as_str().into(), reason);
            ensure!((change.old.clone(), change.new.clone(), change.reason) == expected, "{change:?}");
            return Ok(());
        }
    }
}

fn ensure_error_kind<T>(outcome: Result<T, agent::control::Error>, kind: ErrorKind) -> Result<()> {
    let error = outcome.err().with_context(|| format!("expected {kind:?}"))?;
    ensure!(error.kind == kind, "expected {kind:?}: {error:?}");
    Ok(())
}

/// Runs every client operation. Each effect is checked once, without polling, because the client must have waited for it.
pub(crate) async fn operate(cluster: &Cluster, reloaded: Reloaded) -> Result<()> {
    let (a, client) = (cluster.leader().await?, Client::from_file(cluster.nodes()[0].file()).await?.with_timeout(WAIT_TIMEOUT));
    let (b, mut changes) = (cluster.another(a)?, client.changes());
    let caught_up = async |node: &Node| {
        poll::until("the standby catches up", WAIT_TIMEOUT, async || {
            let topology = client.topology().await?;
            ensure!(topology.has_caught_up(&node.name, 1 << 20), "{topology:?}");
            Ok(())
        })
        .await
    };
    caught_up(b).await?;
    let report = client.check().await;
    ensure!(report.severity() < Severity::Critical && report.failover.successor.is_some(), "{report:?}");

    ensure!(client.switchover(Switchover::to(&b.name)).await?.new_leader == b.name.as_str());
    b.execute("CREATE TABLE moved ()").await?;
    next_leader(&mut changes, a, b, Reason::Switchover).await?;
    caught_up(a).await?;
    client.failover(&a.name).await?;
    a.execute("CREATE TABLE moved_back ()").await?;
    next_leader(&mut changes, b, a, Reason::ManualFailover).await?;
    caught_up(b).await?;

    let (postmaster, created) = (b.postmaster(), b.data_created_at()?);
    ensure_error_kind(client.restart(&b.name, Restart::default().if_pending()).await, ErrorKind::ConditionsNotMet)?;
    client.restart(&b.name, Restart::default()).await?;
    ensure!(b.postmaster() != postmaster);
    ensure_error_kind(client.reinitialize(&a.name, Reinitialize::default()).await, ErrorKind::IsLeader)?;
    client.reinitialize(&b.name, Reinitialize::default().cancel_running_task()).await?;
    ensure!(b.data_created_at()? > created && b.ask("SELECT count(*) FROM moved_back").await? == "0");

    client.pause().await?;
    ensure!(client.topology().await?.paused);
    ensure_error_kind(client.rolling_restart(Restart::default(), |_| ()).await, ErrorKind::Paused)?;
    client.resume().await?;
    ensure!(client.reload(&b.name).await? == reloaded);

    let base = client.config().await?;
    client.patch_config(&base, &json!({"postgresql": {"parameters": {"max_connections": 61}}})).await?;
    ensure_error_kind(client.patch_config(&base, &json!({"ttl": 60})).await, ErrorKind::Conflict)?;
    let topology = client.topology().await?;
    ensure!(topology.members.iter().all(|member| member.pending_restart), "{topology:?}");
    let mut steps = Vec::new();
    ensure!(client.rolling_restart(Restart::default().if_pending(), |step| steps.push(step)).await? == b.name.as_str());
    ensure!(steps[0] == Step::Restarting(b.name.as_str().into()), "{steps:?}");
    ensure!(a.ask("SHOW max_connections").await? == "61" && b.ask("SHOW max_connections").await? == "61");
    let topology = client.topology().await?;
    ensure!(topology.members.iter().all(|member| !member.pending_restart), "{topology:?}");
    ensure!(topology.member(&a.name).is_some_and(|member| member.streaming), "{topology:?}");
    next_leader(&mut changes, a, b, Reason::Switchover).await
}

#[scenario(extended(etcd, raft))]
async fn client_waits_for_every_operation_to_complete(store: StoreKind) -> Result<()> {
    if skip::unless_quorate("`interop` runs this on Patroni")? {
        return Ok(());
    }
    let secured = json!({"restapi": {"authentication": {"username": "ops", "password": "api-secret"}}});
    let builder = Cluster::builder().store(store).members(2).long_ttl().local(&secured);
    let cluster = if store == StoreKind::Raft { builder.with_witness() } else { builder }.start().await?;
    if store == StoreKind::Raft {
        cluster.eventually_all_vote().await?;
    }
    operate(&cluster, Reloaded::Applied).await?;

    let node = cluster.leader().await?;
    let (client, good) = (Client::from_file(node.file()).await?, node.settings());
    // The REST server detects the last error. The two errors before it would change the published URL.
    let occupied = node.postgres.address.to_string();
    for (patch, cause) in [
        (json!({"postgresql": {"listen": "a:b"}}), "a:b"),
        (json!({"restapi": {"certfile": "/nonexistent.pem"}}), "/nonexistent.pem"),
        (json!({"restapi": {"listen": occupied, "connect_address": occupied}}), &occupied),
        (json!({"restapi": {"listen": occupied}}), &occupied),
    ] {
        node.change_file(|file| settings::merge(file, &patch))?;
        let error = client.reload(&node.name).await.err().context("the reload succeeded")?;
        ensure!(error.kind == ErrorKind::Invalid && error.message.contains(cause), "{error:?}");
        // The client finds the agent through the member key that these cycles publish.
        eventually_has_read_the_store_for(node, 2).await?;
        node.change_file(|file| file.clone_from(&good))?;
        ensure!(client.reload(&node.name).await? == Reloaded::Applied);
    }
    // A manual failover of an asynchronous cluster may lose the last commits.
    cluster.finish(Loss::PRIMARY_CRASH).await
}

/// The tool has one open store, which also runs an election. `dcs-kubernetes` tests the same on its own store.
#[scenario(extended(etcd, raft, consul, zookeeper, etcd_v2))]
async fn fleet_tool_reconfigures_and_fails_over_a_frozen_leader(store: StoreKind) -> Result<()> {
    if skip::unless_quorate("it is about our own crate")? {
        return Ok(());
    }
    let secured = json!({"restapi": {"authentication": {"username": "ops", "password": "api-secret"}}});
    let cluster = Cluster::builder().store(store).members(3).long_ttl().local(&secured).start().await?;
    if store == StoreKind::Raft {
        cluster.eventually_all_vote().await?;
    }
    let leader = cluster.leader().await?;
    let candidate = cluster.another(leader)?;
    let settings = LocalConfig::load(Some(&leader.file()), Environment::of_this_process())?.store()?;
    let mut config = StoreConfig::new(settings.section, settings.options.clone());
    config.namespace.clone_from(&settings.namespace);
    if store == StoreKind::Raft {
        // The section names the leader's own node, which this process must not start.
        config.purpose = Purpose::Tool;
    }
    let opened = agent::builtin_stores().open(config).await?;
    let election = opened.election(format!("{}-tool", settings.scope), "alice").start()?;
    let _leadership = election.campaign().await?;
    let clusters = opened.clusters(Deadline::after(WAIT_TIMEOUT)).await?;
    ensure!(clusters.iter().eq([&settings.scope]), "{clusters:?}");
    ensure_error_kind(Client::builder("typo").shared_store(&opened).open().await?.resume().await, ErrorKind::NoCluster)?;

    let anonymous = Client::builder(&settings.scope).shared_store(&opened).open().await?;
    let client = Client::builder(&settings.scope).shared_store(&opened).credentials("ops", "api-secret").open().await?;
    let base = client.config().await?;
    let invalid = json!({"postgresql": {"parameters": {"datestyle": "nonsense"}}});
    ensure_error_kind(anonymous.patch_config(&base, &invalid).await, ErrorKind::Unauthorized)?;
    ensure_error_kind(client.patch_config(&base, &invalid).await, ErrorKind::Invalid)?;
    let patched = client.patch_config(&base, &json!({"postgresql": {"parameters": {"work_mem": "7MB"}}})).await?;
    ensure!(client.config().await? == patched);
    for node in cluster.nodes() {
        ensure!(node.ask("SHOW work_mem").await? == "7MB", "{} has not applied the patch", node.name);
    }

    candidate.change_file(|file| settings::merge(file, &json!({"tags": {"rack": "r1"}})))?;
    client.reload(&candidate.name).await?;
    let topology = client.topology().await?;
    ensure!(topology.member(&candidate.name).is_some_and(|member| member.tags.0.contains_key("rack")), "{topology:?}");

    leader.signal_agent(Signal::SIGSTOP)?;
    let moved = timeout(WAIT_TIMEOUT, client.failover(&candidate.name)).await.context("the client waits for the frozen agent");
    leader.signal_agent(Signal::SIGCONT)?;
    ensure!(moved??.new_leader == candidate.name.as_str());
    candidate.execute("CREATE TABLE moved ()").await?;
    cluster.eventually_follows(leader, candidate).await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

#[scenario(ci(raft), extended(etcd, other_stores))]
async fn preferred_primary_example_moves_the_primary_back(store: StoreKind) -> Result<()> {
    if skip::unless_quorate("it is about our own crate")? {
        return Ok(());
    }
    let cluster = Cluster::builder().store(store).members(3).long_ttl().start().await?;
    let (preferred, other) = (cluster.leader().await?, cluster.another(cluster.leader().await?)?);
    let example = runnable_by_all(&workspace_binary("examples/preferred_primary")?, &other.directory)?;
    let log = other.directory.join("example.log");
    let _example = other.program(&example).arguments([other.file().into_os_string(), preferred.name.as_str().into()]).spawn(&log)?;
    let printed = async |line: String| {
        poll::until(&line, WAIT_TIMEOUT, async || {
            let text = std::fs::read_to_string(&log)?;
            ensure!(text.contains(&line), "{text}");
            Ok(())
        })
        .await
    };
    // The example reverts this switchover, which also proves that it is watching the cluster.
    cluster.switchover(preferred, &preferred.name, Some(&other.name)).await?;
    printed(format!("{} leads after {}: Switchover", preferred.name, other.name)).await?;
    cluster.eventually_settled().await?;
    std::fs::write(&log, "")?;

    preferred.stop().await?;
    let interim = cluster.eventually_leader_other_than(preferred).await?;
    printed(format!("{} leads after {}: Failover", interim.name, preferred.name)).await?;
    preferred.start()?;
    printed(format!("{} leads after {}: Switchover", preferred.name, interim.name)).await?;
    cluster.eventually_follows(interim, preferred).await?;
    cluster.finish(Loss::None).await
}
