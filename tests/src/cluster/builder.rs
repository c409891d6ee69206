//! Configures and starts a test cluster.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use store_servers::Network;

use super::{Cluster, programs, template};
use crate::agents::Agent;
use crate::checker::Pace;
use crate::node::{Addresses, Links, Node, Slowness};
use crate::poll::{self, WAIT_TIMEOUT};
use crate::postgres;
use crate::proxy::Proxy;
use crate::sandbox::Sandbox;
use crate::settings::{self, Local, Times};
use crate::slow::{self, Switches};
use crate::stores::{ClientNode, Server, Store, StoreKind};

/// The name of the witness node, which has no PostgreSQL.
const WITNESS: &str = "witness";

/// The configuration of a test cluster.
#[derive(Clone, Debug)]
pub struct Builder {
    agent: Option<Agent>,
    agent_of: Vec<(u8, Agent)>,
    daemon: Option<PathBuf>,
    postgres: Option<PathBuf>,
    scope: String,
    prefix: &'static str,
    members: u8,
    store: StoreKind,
    store_servers: u8,
    witness: bool,
    times: Option<Times>,
    dynamic: Value,
    local: Value,
    local_of: Vec<(usize, Value)>,
    links: bool,
    volumes: Vec<(u8, &'static str)>,
    private_network: bool,
    keep_if_failed: bool,
    bootstrapped: bool,
    pace: Pace,
    speed: Speed,
    /// Whether a scenario that was written for full speed runs in slow mode, where its long `ttl` would only make everything longer.
    ignores_times: bool,
}

/// How much of slow mode a cluster uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Speed {
    Full,
    /// The scenario switches single kinds of slowness.
    Switchable,
    SlowMode,
}

/// What all nodes of a cluster have in common.
struct Shared<'a> {
    sandbox: &'a Sandbox,
    store: &'a dyn Store,
    daemon: &'a Path,
    bin_dir: &'a Path,
    dynamic: &'a Value,
    times: Times,
    /// The library that slows the nodes down, if the cluster uses it.
    library: Option<PathBuf>,
}

impl Default for Builder {
    fn default() -> Self {
        Self {
            agent: None,
            agent_of: Vec::new(),
            daemon: None,
            postgres: None,
            scope: "demo".to_owned(),
            prefix: "pg",
            members: 3,
            store: StoreKind::default(),
            store_servers: 1,
            witness: false,
            times: None,
            dynamic: json!({}),
            local: json!({}),
            local_of: Vec::new(),
            links: false,
            volumes: Vec::new(),
            private_network: false,
            keep_if_failed: false,
            bootstrapped: false,
            pace: Pace::default(),
            speed: if slow::is_in_scope() { Speed::SlowMode } else { Speed::Full },
            ignores_times: slow::is_in_scope(),
        }
    }
}

impl Builder {
    /// Sets the agent, overriding the one that the environment selects.
    #[must_use]
    pub const fn agent(mut self, agent: Agent) -> Self {
        self.agent = Some(agent);
        self
    }

    /// Overrides the agent for one node, by zero-based index.
    #[must_use]
    pub fn agent_of(mut self, node: u8, agent: Agent) -> Self {
        self.agent_of.push((node, agent));
        self
    }

    /// Runs `program` as the agent on each node, with the configuration file as its argument.
    #[must_use]
    pub fn daemon(mut self, program: &Path) -> Self {
        self.daemon = Some(program.to_owned());
        self
    }

    /// Overrides the directory of the PostgreSQL binaries.
    #[must_use]
    pub fn postgres_in(mut self, directory: &Path) -> Self {
        self.postgres = Some(directory.to_owned());
        self
    }

    /// Sets the cluster name and the prefix of its node names. Two clusters that interact must not share any name.
    #[must_use]
    pub fn named(mut self, scope: &str, prefix: &'static str) -> Self {
        self.scope = scope.to_owned();
        self.prefix = prefix;
        self
    }

    /// Sets the number of nodes, which are named `pg1`, `pg2` and so on.
    #[must_use]
    pub const fn members(mut self, members: u8) -> Self {
        self.members = members;
        self
    }

    /// Sets the kind of store.
    #[must_use]
    pub const fn store(mut self, store: StoreKind) -> Self {
        self.store = store;
        self
    }

    /// Sets the number of servers of an external store. The embedded store always has one node per agent.
    #[must_use]
    pub const fn store_servers(mut self, servers: u8) -> Self {
        self.store_servers = servers;
        self
    }

    /// Adds a witness to the embedded store: a node without PostgreSQL.
    #[must_use]
    pub const fn with_witness(mut self) -> Self {
        self.witness = true;
        self
    }

    /// Overrides the default timings, [`Times::low`].
    #[must_use]
    pub const fn times(mut self, times: Times) -> Self {
        self.times = Some(times);
        self
    }

    /// Uses [`Times::long_ttl`], for scenarios in which no lock should expire.
    #[must_use]
    pub const fn long_ttl(self) -> Self {
        self.times(Times::long_ttl())
    }

    /// Merges `patch` into the dynamic configuration that the cluster is bootstrapped with.
    #[must_use]
    pub fn dynamic(mut self, patch: &Value) -> Self {
        settings::merge(&mut self.dynamic, patch);
        self
    }

    /// Merges `patch` into every node's configuration file.
    #[must_use]
    pub fn local(mut self, patch: &Value) -> Self {
        settings::merge(&mut self.local, patch);
        self
    }

    /// Merges `patch` into the configuration file of one node, by zero-based index.
    #[must_use]
    pub fn local_of(mut self, node: usize, patch: Value) -> Self {
        self.local_of.push((node, patch));
        self
    }

    /// Routes every node's connections through proxies, so that its links can be cut.
    #[must_use]
    pub const fn with_links(mut self) -> Self {
        self.links = true;
        self
    }

    /// Allows [`Node::slow`]. Nothing is slow until the scenario calls that.
    #[must_use]
    pub fn with_slowness(mut self) -> Self {
        self.speed = self.speed.max(Speed::Switchable);
        self
    }

    /// Puts the cluster in slow mode: every kind of work is slow on every node, and [`Builder::start`] adds a backlog. The cluster has
    /// small WAL segments, an archiver and, by default, [`Times::slow_mode`].
    #[must_use]
    pub const fn slow_mode(mut self) -> Self {
        self.speed = Speed::SlowMode;
        self.ignores_times = false;
        self
    }

    /// Puts the data of one node, by zero-based index, on its own small file system. Requires root.
    #[must_use]
    pub fn volume_of(mut self, node: u8, size: &'static str) -> Self {
        self.volumes.push((node, size));
        self
    }

    /// Runs each node and store server in the network namespace that [`namespaces::connect`] created for its host.
    ///
    /// [`namespaces::connect`]: crate::namespaces::connect
    #[must_use]
    pub const fn in_namespaces(mut self) -> Self {
        self.private_network = true;
        self
    }

    /// Keeps the sandbox directory and its logs if the test fails.
    #[must_use]
    pub const fn keep_if_failed(mut self) -> Self {
        self.keep_if_failed = true;
        self
    }

    /// Runs the real `initdb` and `pg_basebackup`. By default the nodes of a started cluster get copies of a template.
    #[must_use]
    pub const fn bootstrapped(mut self) -> Self {
        self.bootstrapped = true;
        self
    }

    /// Sets the request intervals of the background clients.
    #[must_use]
    pub const fn pace(mut self, pace: Pace) -> Self {
        self.pace = pace;
        self
    }

    /// Starts the store and prepares empty nodes, but starts no agent.
    ///
    /// # Errors
    ///
    /// If a prerequisite is not installed.
    pub async fn assemble(self) -> Result<Cluster> {
        let agent = self.chosen_agent()?;
        // Patroni does not accept Quorate's shorter timings.
        let mixed_with_patroni = self.agent_of.iter().any(|(_, agent)| *agent == Agent::Patroni);
        let times = self.chosen_times(if mixed_with_patroni { Agent::Patroni } else { agent });
        let bin_dir = self.postgres.clone().map_or_else(postgres::bin_dir, Ok)?;
        let sandbox = if self.private_network { Sandbox::on(Network::private())? } else { Sandbox::create()? };
        let (daemon, control_tool) = programs(agent, self.daemon.as_deref(), &sandbox)?;
        let store = self.start_store(agent, &sandbox).await?;
        let mut dynamic = settings::dynamic(times);
        let mut library = None;
        if self.speed != Speed::Full {
            library = Some(slow::build_library(&sandbox.make("slow")?).await?);
            settings::merge(&mut dynamic, &settings::keeping_buffers_dirty());
        }
        if self.speed == Speed::SlowMode {
            settings::merge(&mut dynamic, &settings::discarding_archiver());
        }
        settings::merge(&mut dynamic, &self.dynamic);
        let shared = Shared { sandbox: &sandbox, store: &*store, daemon: &daemon, bin_dir: &bin_dir, dynamic: &dynamic, times, library };
        let mut nodes = Vec::new();
        for index in 0..self.members {
            nodes.push(self.node(index, &shared).await?);
        }
        for (index, agent) in &self.agent_of {
            let node = nodes.get(usize::from(*index)).with_context(|| format!("there is no node {index}"))?;
            node.set_agent(&programs(*agent, None, &sandbox)?.0);
        }
        let witness = if self.witness { Some(self.witness(&sandbox, &*store, &daemon)?) } else { None };
        let cluster = Cluster {
            checker: None,
            nodes,
            store,
            witness,
            scope: self.scope,
            times,
            agent,
            pace: self.pace,
            slow_mode: self.speed == Speed::SlowMode,
            control_tool,
            passed: false,
            keep_if_failed: self.keep_if_failed,
            sandbox,
        };
        cluster.resume_slow_mode()?;
        Ok(cluster)
    }

    /// Starts the cluster, and returns once one node leads, all others follow and clients can write.
    ///
    /// # Errors
    ///
    /// If the cluster does not reach that state in time.
    pub async fn start(self) -> Result<Cluster> {
        let mut cluster = self
            .launch(async |cluster| {
                cluster.start_all()?;
                cluster.eventually_settled().await.map(drop)
            })
            .await?;
        cluster.begin_checking().await?;
        cluster.add_backlog().await?;
        Ok(cluster)
    }

    /// Starts the cluster with the first node as leader, but no clients. That node bootstraps the cluster alone or, because the embedded
    /// store needs a majority, takes over by switchover. Slow mode stays suspended until [`Cluster::add_backlog`].
    ///
    /// # Errors
    ///
    /// If the cluster does not reach that state in time.
    pub async fn start_with_first_as_leader(self) -> Result<Cluster> {
        self.launch(start_agents_with_first_as_leader).await
    }

    /// Assembles the cluster and runs `start_agents`, with the template in place if the cluster can use it.
    async fn launch(self, start_agents: impl AsyncFnOnce(&Cluster) -> Result<()>) -> Result<Cluster> {
        let uses_template = self.uses_template()?;
        let cluster = self.assemble().await?;
        cluster.suspend_slow_mode()?;
        if uses_template {
            template::install(cluster.nodes()).await?;
        }
        start_agents(&cluster).await?;
        if uses_template {
            template::uninstall(cluster.nodes())?;
        }
        Ok(cluster)
    }

    fn chosen_agent(&self) -> Result<Agent> {
        self.agent.map_or_else(Agent::from_environment, Ok)
    }

    fn chosen_times(&self, agent: Agent) -> Times {
        match self.times {
            Some(times) if !self.ignores_times => times,
            _ if self.speed == Speed::SlowMode => Times::slow_mode(agent),
            _ => Times::low(agent),
        }
    }

    /// Returns false if the scenario customizes how nodes are provisioned, or involves Patroni.
    fn uses_template(&self) -> Result<bool> {
        if self.bootstrapped || self.chosen_agent()? == Agent::Patroni || !self.agent_of.is_empty() {
            return Ok(false);
        }
        let mut patches = [&self.dynamic, &self.local].into_iter().chain(self.local_of.iter().map(|(_, patch)| patch));
        Ok(patches.all(template::suits))
    }

    async fn start_store(&self, agent: Agent, sandbox: &Sandbox) -> Result<Box<dyn Store>> {
        if self.store == StoreKind::Raft {
            ensure!(agent == Agent::Quorate, "only Quorate has this embedded store; that of {} is another one", agent.name());
        }
        let witness = self.witness.then(|| WITNESS.to_owned());
        let names = (0..self.members).map(|index| self.name_of(index)).chain(witness);
        let directories = names.map(|name| sandbox.make(&name)).collect::<Result<Vec<_>>>()?;
        self.store.start(sandbox, self.store_servers, &directories, self.links).await
    }

    /// Starts the witness node.
    fn witness(&self, sandbox: &Sandbox, store: &dyn Store, daemon: &Path) -> Result<Server> {
        let witness = store.raft()?.witness(self.members.into(), &sandbox.make(WITNESS)?, daemon, sandbox)?;
        witness.start()?;
        Ok(witness)
    }

    fn name_of(&self, index: u8) -> String {
        format!("{}{}", self.prefix, index + 1)
    }

    async fn node(&self, index: u8, shared: &Shared<'_>) -> Result<Node> {
        let Shared { sandbox, store, daemon, bin_dir, dynamic, .. } = *shared;
        let name = self.name_of(index);
        let directory = sandbox.make(&name)?;
        let volume = match self.volumes.iter().find(|(node, _)| *node == index) {
            Some((_, size)) => sandbox.make_volume(&format!("{name}/volume"), size)?,
            None => directory.clone(),
        };
        let addresses = Addresses {
            postgres: sandbox.network().free(1 + index, 5432)?,
            rest: sandbox.network().free(1 + index, 8008)?,
            data_dir: volume.join("data"),
        };
        let nodes: Vec<PathBuf> = (0..self.members).map(|index| sandbox.directory().join(self.name_of(index))).collect();
        let links = if self.links { Some(links(index, sandbox, store, &addresses, &nodes).await?) } else { None };
        let (rest, postgres) = links.as_ref().map_or((addresses.rest, addresses.postgres), |links| {
            let [rest, postgres] = &links.inbound;
            (rest.address(), postgres.address())
        });
        // In namespaces, a proxy would keep connections open that the packet filters should break.
        let needs_jitter_proxies = shared.library.is_some() && !self.links && !self.private_network;
        let jitter_proxies = if needs_jitter_proxies { store_proxies(index, sandbox, store).await? } else { Vec::new() };
        let to_store = links.as_ref().map_or(&jitter_proxies, |links| &links.store);
        let through = (self.links || needs_jitter_proxies).then(|| to_store.iter().map(Proxy::address).collect::<Vec<_>>());
        let client =
            ClientNode { index: index.into(), name: &name, scope: &self.scope, directory: &directory, through: through.as_deref() };
        let section = store.prepare_node(&client).await?;
        let mut settings = settings::local(&Local {
            scope: &self.scope,
            name: &name,
            rest: (addresses.rest, rest),
            postgres: (addresses.postgres, postgres),
            store: (section.0, &section.1),
            directory: &directory,
            data_dir: &addresses.data_dir,
            bin_dir,
            dynamic,
        });
        if self.speed == Speed::SlowMode {
            settings::adapt_to_slow_archiver(&mut settings);
        }
        settings::merge(&mut settings, &self.local);
        for (_, patch) in self.local_of.iter().filter(|(node, _)| *node == usize::from(index)) {
            settings::merge(&mut settings, patch);
        }
        let data_dir = settings.pointer("/postgresql/data_dir").and_then(Value::as_str).map(PathBuf::from);
        let addresses = Addresses { data_dir: data_dir.unwrap_or(addresses.data_dir), ..addresses };
        let mut program = sandbox.program(daemon, &directory, addresses.postgres.ip());
        let Some(library) = &shared.library else { return Node::prepare(&name, daemon, addresses, settings, program, links) };

        let switches = Switches::new(sandbox.make(&format!("slow/{name}"))?, shared.times.ttl);
        program.environment.extend(switches.environment(library));
        to_store.iter().for_each(|proxy| proxy.follow_jitter(switches.jitter()));
        let mut node = Node::prepare(&name, daemon, addresses, settings, program, links)?;
        node.slowness = Some(Slowness { switches, _store_proxies: jitter_proxies });
        Ok(node)
    }
}

async fn start_agents_with_first_as_leader(cluster: &Cluster) -> Result<()> {
    let first = cluster.nodes().first().context("a cluster has nodes")?;
    first.start()?;
    if cluster.store.raft().is_ok() {
        cluster.start_all()?;
        poll::until("the first node leads", WAIT_TIMEOUT, async || {
            let leader = cluster.eventually_settled().await?;
            ensure!(leader.name == first.name || cluster.switchover(leader, &leader.name, Some(&first.name)).await?.status == 200);
            Ok(())
        })
        .await?;
    }
    cluster.eventually_leads(first).await?;
    cluster.start_all()?;
    cluster.eventually_settled().await.map(drop)
}

/// Starts a proxy between one node and each endpoint of an external store.
async fn store_proxies(index: u8, sandbox: &Sandbox, store: &dyn Store) -> Result<Vec<Proxy>> {
    let mut proxies = Vec::new();
    for endpoint in store.endpoints() {
        proxies.push(Proxy::start((sandbox.network().address(151 + index), 0).into(), endpoint).await?);
    }
    Ok(proxies)
}

async fn links(index: u8, sandbox: &Sandbox, store: &dyn Store, addresses: &Addresses, nodes: &[PathBuf]) -> Result<Links> {
    let inbound = (sandbox.network().address(51 + index), 0);
    Ok(Links {
        store: store_proxies(index, sandbox, store).await?,
        inbound: [Proxy::start(inbound.into(), addresses.rest).await?, Proxy::between(inbound.into(), addresses.postgres, nodes).await?],
    })
}
