//! A test cluster: its store, nodes and background clients, with the waits, faults and checks that scenarios use.

mod builder;
mod rollback;
mod slow_mode;
mod template;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::agents::{self, Agent};
use crate::checker::{self, Checker, Pace, Target};
use crate::history::{History, Loss};
use crate::node::{self, Node, Response};
use crate::poll::{self, WAIT_TIMEOUT};
use crate::postgres::SUPERUSER;
use crate::process::{self, Finished};
use crate::proxy::Condition;
use crate::sandbox::Sandbox;
use crate::settings::{self, Times};
use crate::stores::{ClientNode, Server, Store, StoreKind};

pub use builder::Builder;

/// The network links of a node that a fault can affect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Link {
    /// The node's connections to the store.
    Store,
    /// Inbound connections from other nodes to its REST API and PostgreSQL. Outbound connections to peers are not affected, because a node
    /// that is cut off from the store has no use for them.
    Peers,
    /// Both store and peer links.
    All,
}

/// A running cluster and all resources that belong to it.
///
/// Fields are dropped in declaration order: clients, nodes, store, and finally the sandbox, which kills any remaining process.
#[derive(Debug)]
pub struct Cluster {
    checker: Option<Checker>,
    nodes: Vec<Node>,
    /// The store.
    pub store: Box<dyn Store>,
    /// The embedded store's witness node, if the builder requested one.
    pub witness: Option<Server>,
    /// The cluster's name.
    pub scope: String,
    /// The timings that the cluster was built with.
    pub times: Times,
    /// The agent that runs the cluster.
    pub agent: Agent,
    pace: Pace,
    slow_mode: bool,
    control_tool: PathBuf,
    passed: bool,
    keep_if_failed: bool,
    sandbox: Sandbox,
}

impl Cluster {
    /// Returns a [`Builder`] for a cluster that defaults to three nodes and short timings.
    #[must_use]
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// Returns the cluster's sandbox.
    #[must_use]
    pub const fn sandbox(&self) -> &Sandbox {
        &self.sandbox
    }

    // ---- nodes and roles

    /// Returns all nodes, ordered by name.
    #[must_use]
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Returns the node called `name`.
    ///
    /// # Errors
    ///
    /// If there is no such node.
    pub fn node(&self, name: &str) -> Result<&Node> {
        self.nodes.iter().find(|node| node.name == name).with_context(|| format!("there is no node {name}"))
    }

    /// Returns all nodes except `node`.
    pub fn others<'a>(&'a self, node: &'a Node) -> impl Iterator<Item = &'a Node> {
        self.nodes.iter().filter(|other| other.name != node.name)
    }

    /// Returns the first node other than `node`.
    ///
    /// # Errors
    ///
    /// If the cluster has only one node.
    pub fn another<'a>(&'a self, node: &'a Node) -> Result<&'a Node> {
        self.others(node).next().context("the cluster has one node only")
    }

    /// Waits until there is a leader, and returns it.
    ///
    /// # Errors
    ///
    /// If no leader appears before the timeout.
    pub async fn leader(&self) -> Result<&Node> {
        poll::until("there is one leader", WAIT_TIMEOUT, async || self.leader_now(None).await).await
    }

    /// Waits until a node other than `former` is the leader, and returns it.
    ///
    /// # Errors
    ///
    /// If no other leader appears before the timeout.
    pub async fn eventually_leader_other_than(&self, former: &Node) -> Result<&Node> {
        let what = format!("there is one leader, and it is not {}", former.name);
        poll::until(&what, WAIT_TIMEOUT, async || self.leader_now(Some(former)).await).await
    }

    /// Waits until `node` is the leader.
    ///
    /// # Errors
    ///
    /// If `node` is not the leader before the timeout.
    pub async fn eventually_leads(&self, node: &Node) -> Result<()> {
        poll::until(&format!("{} leads", node.name), WAIT_TIMEOUT, async || {
            let leader = self.leader_now(None).await?;
            ensure!(leader.name == node.name, "{} leads", leader.name);
            Ok(())
        })
        .await
    }

    /// Returns the only node whose `/primary` is 200, provided that its PostgreSQL is out of recovery.
    async fn leader_now(&self, former: Option<&Node>) -> Result<&Node> {
        let mut found: Option<&Node> = None;
        let mut seen = Vec::new();
        for node in &self.nodes {
            let response = node.get("/primary").await;
            seen.push(match &response {
                Ok(response) => format!("{}: {} {}", node.name, response.status, role_and_state(&response.body)),
                Err(error) => format!("{}: {}", node.name, error.root_cause()),
            });
            if response.is_ok_and(|response| response.status == 200) {
                ensure!(found.is_none(), "two nodes answer as primary");
                found = Some(node);
            }
        }
        let seen = seen.join("; ");
        let Some(leader) = found else { bail!("nobody answers as primary ({seen})") };
        if let Some(former) = former {
            ensure!(leader.name != former.name, "still {} ({seen})", former.name);
        }
        let recovering = leader.ask("SELECT pg_is_in_recovery()").await?;
        ensure!(recovering == "f", "{} has the lock but is in recovery ({seen})", leader.name);
        Ok(leader)
    }

    /// Waits until `node` streams from `leader` on the leader's timeline.
    ///
    /// # Errors
    ///
    /// If `node` does not stream before the timeout.
    pub async fn eventually_follows(&self, node: &Node, leader: &Node) -> Result<()> {
        let what = format!("{} follows {}", node.name, leader.name);
        poll::until(&what, WAIT_TIMEOUT, async || self.follows_now(node, leader).await).await
    }

    /// Waits until `node` follows the current leader, and returns that leader. With a short TTL, the leader may have changed again on a
    /// busy machine.
    ///
    /// # Errors
    ///
    /// If `node` does not stream before the timeout.
    pub async fn eventually_returns(&self, node: &Node) -> Result<&Node> {
        poll::until(&format!("{} follows the leader", node.name), WAIT_TIMEOUT, async || {
            let leader = self.leader_now(Some(node)).await?;
            self.follows_now(node, leader).await?;
            Ok(leader)
        })
        .await
    }

    async fn follows_now(&self, node: &Node, leader: &Node) -> Result<()> {
        let replica = node.get("/replica").await?;
        ensure!(replica.status == 200, "{} answers {} {}", node.name, replica.status, role_and_state(&replica.body));
        let query = format!("SELECT state FROM pg_stat_replication WHERE application_name = '{}'", node.name);
        let state = leader.ask(&query).await?;
        ensure!(state == "streaming", "{} sees {} as {state:?}", leader.name, node.name);
        let (leader_timeline, node_timeline) = (leader.timeline().await?, node.timeline().await?);
        ensure!(leader_timeline == node_timeline, "{} is on timeline {leader_timeline}, {} on {node_timeline}", leader.name, node.name);
        Ok(())
    }

    /// Waits until there is one leader and every other node with a running agent follows it. Returns the leader.
    ///
    /// # Errors
    ///
    /// If the cluster does not settle before the timeout.
    pub async fn eventually_settled(&self) -> Result<&Node> {
        self.settled_within(WAIT_TIMEOUT * 2).await
    }

    /// Like [`Cluster::eventually_settled`], with an explicit time limit.
    ///
    /// # Errors
    ///
    /// If the cluster does not settle within `limit`.
    pub async fn settled_within(&self, limit: Duration) -> Result<&Node> {
        poll::until("one node leads and the others follow", limit, async || {
            let leader = self.leader_now(None).await?;
            for node in self.others(leader).filter(|node| node.is_agent_running()) {
                self.follows_now(node, leader).await?;
            }
            Ok(leader)
        })
        .await
    }

    // ---- operations and faults

    /// Starts every agent that is not running.
    ///
    /// # Errors
    ///
    /// If an agent cannot be started.
    pub fn start_all(&self) -> Result<()> {
        self.nodes.iter().filter(|node| !node.is_agent_running()).try_for_each(Node::start)
    }

    /// Gives a stopped node another member name.
    ///
    /// # Errors
    ///
    /// If there is no such node, or its file cannot be written.
    pub fn rename(&mut self, old: &str, new: &str) -> Result<&Node> {
        let node = self.nodes.iter_mut().find(|node| node.name == old).with_context(|| format!("there is no node {old}"))?;
        new.clone_into(&mut node.name);
        node.change_file(|settings| settings["name"] = new.into())?;
        Ok(node)
    }

    /// Switches `node` to another agent from its next start. The configuration file and data are unchanged.
    ///
    /// # Errors
    ///
    /// If that agent is not installed.
    pub fn switch_agent(&self, node: &Node, agent: Agent) -> Result<()> {
        node.set_agent(&programs(agent, None, &self.sandbox)?.0);
        Ok(())
    }

    /// Returns the path of an agent's control tool, for [`Cluster::run_with_input`].
    ///
    /// # Errors
    ///
    /// If that agent is not installed.
    pub fn control_tool_of(&self, agent: Agent) -> Result<PathBuf> {
        Ok(programs(agent, None, &self.sandbox)?.1)
    }

    /// Kills all nodes at once, to simulate a power loss. An external store keeps running.
    ///
    /// # Errors
    ///
    /// If a process survives.
    pub async fn kill_all(&self) -> Result<()> {
        let processes: Vec<_> = self.nodes.iter().flat_map(|node| process::working_in(&node.directory)).collect();
        process::signal_all(&processes, Signal::SIGKILL);
        for node in &self.nodes {
            node.kill().await?;
        }
        Ok(())
    }

    /// Waits until the embedded store has a leader, and returns that agent's node.
    ///
    /// # Errors
    ///
    /// If no leader is elected before the timeout, or the store is not the embedded one.
    pub async fn raft_leader(&self) -> Result<&Node> {
        let raft = self.store.raft()?;
        let leader = poll::until("a node leads the Raft cluster", WAIT_TIMEOUT, async || raft.leader().await).await?;
        self.nodes.get(leader).context("the Raft leader is no node of the cluster")
    }

    /// Transfers leadership of the embedded store to the agent of `node`.
    ///
    /// # Errors
    ///
    /// If the transfer does not complete before the timeout, or the store is not the embedded one.
    pub async fn transfer_raft_leadership(&self, node: &Node) -> Result<()> {
        let raft = self.store.raft()?;
        let index = self.nodes.iter().position(|other| other.name == node.name).context("a node of this cluster")?;
        poll::until(&format!("{} leads the Raft cluster", node.name), WAIT_TIMEOUT, async || raft.transfer_leadership(index).await).await
    }

    /// Waits until all nodes of the embedded store, including the witness, are voters that have caught up with its leader.
    ///
    /// # Errors
    ///
    /// If a node does not catch up before the timeout, or the store is not the embedded one.
    pub async fn eventually_all_vote(&self) -> Result<()> {
        let raft = self.store.raft()?;
        poll::until("all nodes of the Raft cluster are up to date", WAIT_TIMEOUT, async || raft.all_healthy().await).await
    }

    /// Sends a switchover request to `via`, and returns the response.
    ///
    /// # Errors
    ///
    /// If `via` does not respond.
    pub async fn switchover(&self, via: &Node, leader: &str, candidate: Option<&str>) -> Result<Response> {
        via.send("POST", "/switchover", &json!({"leader": leader, "candidate": candidate})).await
    }

    /// Creates the checker's tables and starts its clients. [`Builder::start`] already does this.
    ///
    /// # Errors
    ///
    /// If the tables cannot be created, or the clients cannot write.
    pub async fn begin_checking(&mut self) -> Result<()> {
        self.leader().await?.execute(checker::TABLES).await?;
        self.start_checker().await
    }

    /// Starts the checker's clients when [`checker::TABLES`] already exist. No agent needs to be running.
    ///
    /// # Errors
    ///
    /// If the clients cannot write before the timeout.
    pub async fn start_checker(&mut self) -> Result<()> {
        let targets: Vec<Target> =
            self.nodes.iter().map(|node| Target { name: node.name.clone(), postgres: node.postgres.clone(), rest: node.rest }).collect();
        self.checker = Some(Checker::start(&targets, self.pace));
        self.eventually_writes().await
    }

    /// Waits until another row is acknowledged.
    ///
    /// # Errors
    ///
    /// If no row is acknowledged before the timeout.
    pub async fn eventually_writes(&self) -> Result<()> {
        let before = self.history()?.count();
        poll::until("clients can write", WAIT_TIMEOUT, async || {
            ensure!(self.history()?.count() > before, "{before} rows as before");
            Ok(())
        })
        .await
    }

    /// Returns the history that the clients have recorded.
    ///
    /// # Errors
    ///
    /// If the checker was not started.
    pub fn history(&self) -> Result<&History> {
        Ok(self.checker.as_ref().context("nobody checks this cluster: `begin_checking` was not called")?.history())
    }

    /// Cuts a link of `node`. Connections on the link hang instead of being refused.
    ///
    /// # Errors
    ///
    /// If the cluster was built without [`Builder::with_links`].
    pub fn cut(&self, node: &Node, link: Link) -> Result<()> {
        self.set_links(node, link, Condition::Cut)
    }

    /// Adds `delay` to all traffic on a link of `node`.
    ///
    /// # Errors
    ///
    /// If the cluster was built without [`Builder::with_links`].
    pub fn slow_down(&self, node: &Node, link: Link, delay: Duration) -> Result<()> {
        self.set_links(node, link, Condition::Slow(delay))
    }

    /// Restores all links of a node.
    ///
    /// # Errors
    ///
    /// If the cluster was built without [`Builder::with_links`].
    pub fn heal(&self, node: &Node) -> Result<()> {
        self.set_links(node, Link::All, Condition::Healthy)
    }

    fn set_links(&self, node: &Node, link: Link, condition: Condition) -> Result<()> {
        let links = node.links.as_ref().context("this cluster was built without links to cut")?;
        if link != Link::Peers {
            links.store.iter().for_each(|proxy| proxy.set(condition));
            if let Ok(raft) = self.store.raft() {
                for (other, proxy) in self.nodes.iter().zip(raft.proxies()) {
                    if other.name == node.name {
                        proxy.set(condition);
                    } else {
                        proxy.set_for(&node.directory, condition);
                    }
                }
            }
        }
        if link != Link::Store {
            links.inbound.iter().for_each(|proxy| proxy.set(condition));
        }
        Ok(())
    }

    /// Merges `patch` into the dynamic configuration through the leader's REST API.
    ///
    /// # Errors
    ///
    /// If there is no leader, or it rejects the request.
    pub async fn patch_config(&self, patch: &Value) -> Result<()> {
        let response = self.leader().await?.send("PATCH", "/config", patch).await?;
        ensure!(response.status == 200, "PATCH /config: {} {}", response.status, response.body);
        Ok(())
    }

    /// Starts a second store of another kind, points every node's configuration file at it, and returns the previous store. The agents use
    /// the new store only after a restart.
    ///
    /// # Errors
    ///
    /// If a prerequisite is not installed.
    pub async fn configure_new_store(&mut self, kind: StoreKind) -> Result<Box<dyn Store>> {
        let directories: Vec<PathBuf> = self.nodes.iter().map(|node| node.directory.clone()).collect();
        let store = kind.start(&self.sandbox, 1, &directories, false).await?;
        for (index, node) in self.nodes.iter().enumerate() {
            let client = ClientNode { index, name: &node.name, scope: &self.scope, directory: &node.directory, through: None };
            let (section, options) = store.prepare_node(&client).await?;
            node.change_file(|settings| settings::replace_store_section(settings, section, options))?;
        }
        Ok(std::mem::replace(&mut self.store, store))
    }

    /// Runs the control tool with the configuration of the first node.
    ///
    /// # Errors
    ///
    /// If the tool cannot be started.
    pub async fn ctl(&self, arguments: &[&str]) -> Result<Finished> {
        let node = self.nodes.first().context("a cluster has nodes")?;
        let program = node.program(&self.control_tool).arguments(["-c".into(), node.file().into_os_string()]);
        program.arguments(arguments).run().await
    }

    /// Runs the control tool with the configuration `file`, and answers its prompts with `answers`, one per line.
    ///
    /// # Errors
    ///
    /// If the tool cannot be started.
    pub async fn ctl_with(&self, file: &Path, arguments: &[&str], answers: &[&str]) -> Result<Finished> {
        self.run_with_input(&self.control_tool, file, arguments, answers).await
    }

    /// Runs `tool` with the configuration `file`, and answers its prompts with `answers`, one per line.
    ///
    /// # Errors
    ///
    /// If the tool cannot be started.
    pub async fn run_with_input(&self, tool: &Path, file: &Path, arguments: &[&str], answers: &[&str]) -> Result<Finished> {
        let node = self.nodes.first().context("a cluster has nodes")?;
        let script = r#"answers=$1; shift; printf '%s' "$answers" | "$@""#;
        let answers: String = answers.iter().map(|answer| format!("{answer}\n")).collect();
        let mut program = node.program(Path::new("/bin/sh")).arguments(["-c", script, "sh", &answers]);
        // The `query` command needs the password.
        program.environment.push(("PGPASSWORD".to_owned(), SUPERUSER.1.to_owned()));
        let program = program.arguments([tool.as_os_str().to_owned(), "-c".into(), file.as_os_str().to_owned()]);
        program.arguments(arguments).run().await
    }

    /// Returns the full path of one of the cluster's keys in the store, such as `leader`.
    #[must_use]
    pub fn key(&self, name: &str) -> String {
        format!("/service/{}/{name}", self.scope)
    }

    // ---- final checks

    /// Checks the history so far without stopping the clients: there were never two primaries, and the leader has lost no acknowledged row
    /// beyond what `loss` allows. Returns the number of lost rows.
    ///
    /// # Errors
    ///
    /// If a check fails.
    pub async fn check_so_far(&self, loss: Loss) -> Result<usize> {
        let history = self.history()?;
        history.assert_never_two_primaries()?;
        // Takes a snapshot first, because rows acknowledged later may be absent from the query result.
        let acknowledged = history.rows_so_far();
        let present = self.leader_rows().await?;
        acknowledged.assert_no_acknowledged_row_missing(&present, loss)?;
        Ok(acknowledged.missing(&present))
    }

    async fn leader_rows(&self) -> Result<BTreeSet<i64>> {
        // Retries, because an earlier failed store operation may still make the leader step down.
        poll::until("the leader tells its rows", WAIT_TIMEOUT, async || rows_of(self.leader_now(None).await?).await).await
    }

    /// Waits until the cluster settles, then runs the final checks: there were never two primaries, no node has lost an acknowledged row
    /// beyond what `loss` allows, and no agent panicked.
    ///
    /// # Errors
    ///
    /// If a check fails.
    pub async fn finish(mut self, loss: Loss) -> Result<()> {
        self.eventually_settled().await?;
        // Only a new write proves that the cluster currently accepts writes.
        self.eventually_writes().await?;
        self.checker.as_mut().context("nobody checked this cluster")?.stop().await;
        let history = self.history()?;
        history.assert_never_two_primaries()?;
        let expected = self.leader_rows().await?;
        history.assert_no_acknowledged_row_missing(&expected, loss)?;
        for node in self.nodes.iter().filter(|node| node.is_agent_running()) {
            poll::until(&format!("{} has the rows that the leader has", node.name), WAIT_TIMEOUT, async || {
                let rows = rows_of(node).await?;
                ensure!(rows == expected, "these differ: {:?}", rows.symmetric_difference(&expected).take(5).collect::<Vec<_>>());
                Ok(())
            })
            .await?;
        }
        for node in &self.nodes {
            let log = node.read_log();
            if let Some(line) = log.lines().find(|line| line.contains("panicked at")) {
                bail!("the agent of {} panicked: {line}", node.name);
            }
        }
        self.passed = true;
        Ok(())
    }

    /// Runs the final checks for a scenario in which an agent was frozen or dead for longer than the lock's TTL while its PostgreSQL was on
    /// `timeline`. Without a watchdog or lease guard that server cannot be fenced, so it may accept writes that are
    /// later lost. There must still never be two valid leases, and no row acknowledged on a later timeline may be lost.
    ///
    /// # Errors
    ///
    /// If a check fails.
    pub async fn finish_with_unfenced_primary(mut self, timeline: u32) -> Result<()> {
        self.eventually_settled().await?;
        self.eventually_writes().await?;
        self.checker.as_mut().context("nobody checked this cluster")?.stop().await;
        let history = self.history()?;
        history.assert_never_two_leases()?;
        let present = self.leader_rows().await?;
        let missing: Vec<i64> = history.acknowledged_after(timeline).difference(&present).copied().take(5).collect();
        ensure!(missing.is_empty(), "rows that the new leader acknowledged are gone: {missing:?}");
        self.passed = true;
        Ok(())
    }

    /// Marks the scenario as passed without the final checks, for scenarios that make all their own assertions.
    pub fn finish_unchecked(mut self) {
        self.passed = true;
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if self.passed {
            return;
        }
        if self.keep_if_failed {
            self.sandbox.keep();
            return;
        }
        let agents = self.nodes.iter().map(Node::log);
        let witness = self.witness.iter().map(|witness| witness.log().to_owned());
        for log in agents.chain(self.store.logs()).chain(witness) {
            let lines = if log.ends_with("agent.log") { 80 } else { 5 };
            node::report_tail(&log, lines);
        }
    }
}

async fn rows_of(node: &Node) -> Result<BTreeSet<i64>> {
    let numbers = node.ask("SELECT string_agg(number::text, ' ') FROM ledger").await?;
    numbers.split_whitespace().map(|number| number.parse().context("a number")).collect()
}

/// Extracts the role and state from a health check's JSON body, for error messages.
fn role_and_state(body: &str) -> String {
    let status: Value = serde_json::from_str(body).unwrap_or_default();
    let field = |name: &str| status.get(name).and_then(Value::as_str).unwrap_or("?").to_owned();
    format!("{} {}", field("role"), field("state"))
}

/// Returns an agent's daemon and control tool, at paths that the unprivileged user can execute.
fn programs(agent: Agent, daemon: Option<&Path>, sandbox: &Sandbox) -> Result<(PathBuf, PathBuf)> {
    let daemon = daemon.map_or_else(|| agent.daemon(), |program| Ok(program.to_owned()))?;
    let directory = sandbox.make("bin")?;
    Ok((agents::runnable_by_all(&daemon, &directory)?, agents::runnable_by_all(&agent.control_tool()?, &directory)?))
}
