//! Migrates a cluster from Patroni to Quorate and back while clients write, following `docs/how-to/migrate.md`.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::{Agent, Cluster, Loss, Node, StoreKind};
use tokio::time::Instant;

use super::report_figure;
use crate::pause::eventually_pause_is;

/// The documented procedure.
const RECIPE: &str = include_str!("../../../../docs/how-to/migrate.md");

/// The cluster state that must not depend on which agent runs the cluster.
#[derive(Debug, PartialEq)]
struct Identity {
    /// The system identifier in the store and on the primary.
    system: [String; 2],
    config: Value,
    keys: BTreeSet<String>,
}

impl Identity {
    async fn of(cluster: &Cluster) -> Result<Self> {
        let store = &cluster.store;
        let get = async |key: &str| store.get(&cluster.key(key)).await?.with_context(|| format!("there is no key {key}"));
        let found = cluster.leader().await?.ask("SELECT system_identifier FROM pg_control_system()").await?;
        // Ignores the `failover` key: both agents create it at their first failover or switchover, and never delete it.
        let keys = store.keys(&cluster.key("")).await?.into_iter().filter(|key| *key != cluster.key("failover"));
        Ok(Self { system: [get("initialize").await?, found], config: serde_json::from_str(&get("config").await?)?, keys: keys.collect() })
    }
}

/// Checks that the recipe contains `command`. Returns its arguments, with the recipe's node names replaced according to `names`.
fn step(command: &str, names: &[(&str, &str)]) -> Result<Vec<String>> {
    let (tool, arguments) = command.split_once(' ').context("a tool and its arguments")?;
    ensure!(RECIPE.contains(&format!("\n{tool} {arguments}\n")), "the recipe does not say `{command}`");
    let renamed = |word: &str| names.iter().find(|(from, _)| *from == word).map_or(word, |(_, to)| to).to_owned();
    Ok(arguments.split(' ').map(renamed).collect())
}

/// Runs a command of the recipe with the control tool of `agent`.
async fn control(cluster: &Cluster, agent: Agent, command: &str, names: &[(&str, &str)]) -> Result<String> {
    let arguments = step(command, names)?;
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let file = cluster.nodes().first().context("a node")?.file();
    cluster.run_with_input(&cluster.control_tool_of(agent)?, &file, &arguments, &[]).await?.success()
}

/// Stops the agent of `node`, and starts `agent` with the same configuration file and data directory.
async fn change_agent(cluster: &Cluster, node: &Node, agent: Agent) -> Result<()> {
    let status = node.stop().await?;
    ensure!(status == Some(0), "the agent of {} ended with status {status:?}", node.name);
    cluster.switch_agent(node, agent)?;
    node.start()
}

/// Must hold: E5
#[scenario(extended(etcd, consul))]
async fn rolling_migration_from_patroni_and_back_loses_nothing(store: StoreKind) -> Result<()> {
    if super::skip_unless_both_agents()? {
        return Ok(());
    }
    let cluster = Cluster::builder().store(store).agent(Agent::Patroni).long_ttl().start().await?;
    // The timeline history is first written after a promotion.
    let old = cluster.leader().await?;
    ensure!(cluster.switchover(old, &old.name, None).await?.status == 200);
    cluster.eventually_settled().await?;
    let before = poll::until("the history of timelines is written", WAIT_TIMEOUT, async || {
        let found = Identity::of(&cluster).await?;
        ensure!(found.keys.contains(&cluster.key("history")), "{found:?}");
        Ok(found)
    })
    .await?;

    let mut timeline = 2;
    for (agent, tool) in [(Agent::Quorate, "quoratectl"), (Agent::Patroni, "patronictl")] {
        let old = cluster.eventually_settled().await?;
        let (postmaster, began) = (old.postmaster(), Instant::now());
        for replica in cluster.others(old) {
            change_agent(&cluster, replica, agent).await?;
            cluster.eventually_follows(replica, old).await?;
        }
        ensure!(old.postmaster() == postmaster, "the primary was restarted when replicas changed their agents");
        let undisturbed = cluster.history()?.longest_gap_since(began);

        let new = cluster.another(old)?;
        let began = Instant::now();
        let names = [("node1", &*old.name), ("node2", &*new.name)];
        let command = format!("{tool} switchover --leader node1 --candidate node2 --force");
        let output = control(&cluster, agent, &command, &names).await?;
        ensure!(output.contains(&format!("Successfully switched over to \"{}\"", new.name)), "{output}");
        cluster.eventually_leads(new).await?;
        cluster.eventually_writes().await?;
        let gap = cluster.history()?.longest_gap_since(began);
        timeline += 1;

        change_agent(&cluster, old, agent).await?;
        cluster.eventually_follows(old, new).await?;
        ensure!(new.timeline().await? == timeline, "more than one promotion for one move of the primary");
        // A switchover that waited for the lock to expire would exceed this limit.
        ensure!(gap + cluster.times.loop_wait * 2 < cluster.times.ttl, "no writes for {gap:?} when the primary moved");
        poll::until("the cluster is the same as before", WAIT_TIMEOUT, async || {
            let now = Identity::of(&cluster).await?;
            ensure!(now == before, "{now:?} instead of {before:?}");
            Ok(())
        })
        .await?;
        report_figure(&format!(
            "{}, agents become {}: no writes for {} ms when the primary moves, {} ms at most before",
            store.name(),
            agent.name(),
            gap.as_millis(),
            undisturbed.as_millis()
        ))?;
    }
    let rows = cluster.history()?.count();
    cluster.finish(Loss::None).await?;
    report_figure(&format!("{}: {rows} rows acknowledged, none lost", store.name()))
}

#[scenario(extended(etcd, consul))]
async fn migration_in_pause_restarts_no_postgresql(store: StoreKind) -> Result<()> {
    if super::skip_unless_both_agents()? {
        return Ok(());
    }
    let cluster = Cluster::builder().store(store).agent(Agent::Patroni).long_ttl().start().await?;
    let leader = cluster.leader().await?;
    let postmasters: Vec<_> = cluster.nodes().iter().map(Node::postmaster).collect();

    let mut former = Agent::Patroni;
    for agent in [Agent::Quorate, Agent::Patroni] {
        let began = Instant::now();
        control(&cluster, former, &format!("{} pause --wait", tool_name(former)), &[]).await?;
        eventually_pause_is(&cluster, true).await?;
        for node in cluster.nodes() {
            change_agent(&cluster, node, agent).await?;
        }
        eventually_all_adopted(&cluster, leader).await?;
        control(&cluster, agent, &format!("{} resume --wait", tool_name(agent)), &[]).await?;
        ensure!(cluster.eventually_settled().await?.name == leader.name, "another node leads");
        report_figure(&format!(
            "{}, agents become {} in maintenance mode: no writes for {} ms at most",
            store.name(),
            agent.name(),
            cluster.history()?.longest_gap_since(began).as_millis()
        ))?;
        former = agent;
    }
    let after: Vec<_> = cluster.nodes().iter().map(Node::postmaster).collect();
    ensure!(after == postmasters, "a PostgreSQL was restarted");
    ensure!(leader.timeline().await? == 1, "somebody was promoted");
    cluster.finish(Loss::None).await
}

const fn tool_name(agent: Agent) -> &'static str {
    match agent {
        Agent::Quorate => "quoratectl",
        Agent::Patroni => "patronictl",
    }
}

/// Waits until every new agent has adopted its running PostgreSQL, and has published that in the store.
async fn eventually_all_adopted(cluster: &Cluster, leader: &Node) -> Result<()> {
    poll::until("all agents have found their PostgreSQL", WAIT_TIMEOUT + Duration::from_secs(30), async || {
        let members = leader.get("/cluster").await?.json()?;
        for member in members["members"].as_array().context("members")? {
            let expected = if member["name"] == json!(leader.name) { ("leader", "running") } else { ("replica", "streaming") };
            ensure!((member["role"].as_str(), member["state"].as_str()) == (Some(expected.0), Some(expected.1)), "{members}");
        }
        for node in cluster.nodes() {
            ensure!(node.status().await?["pause"] == true, "{} does not know of the pause", node.name);
        }
        Ok(())
    })
    .await
}
