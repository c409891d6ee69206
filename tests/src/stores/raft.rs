//! The Raft store embedded in the agents: the addresses of its nodes, and an external client for querying them.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use async_trait::async_trait;
use dcs_core::Deadline;
use dcs_raft::cluster::Keys;
use dcs_raft::command::{Operation, StoredKey, Transaction};
use dcs_raft::message::{Request, Response};
use dcs_raft::status::{NodeRole, Status};
use dcs_raft::{Config, RemoteCluster};
use serde_json::{Value, json};

use super::server::Server;
use super::{Client, ClientNode, Store};
use crate::proxy::Proxy;
use crate::sandbox::Sandbox;
use crate::yaml;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);

/// The password shared by all nodes and clients.
const PASSWORD: &str = "raft-secret";

/// The nodes of one embedded store.
#[derive(Debug)]
pub struct Raft {
    nodes: Vec<NodeAddresses>,
    client: RemoteCluster,
}

/// The addresses of one node.
#[derive(Debug)]
struct NodeAddresses {
    bind: SocketAddr,
    /// The address that peers connect to: the proxy's, if there is one.
    advertised: SocketAddr,
    proxy: Option<Proxy>,
}

impl Raft {
    /// Allocates addresses for the nodes in `directories`, which are the agents' directories. With `proxies`, each node can be partitioned
    /// from all others. Only the proxies are started.
    ///
    /// # Errors
    ///
    /// If no address is free.
    pub async fn plan(sandbox: &Sandbox, directories: &[PathBuf], proxies: bool) -> Result<Self> {
        let mut nodes = Vec::new();
        for host in (1..).take(directories.len()) {
            let bind = sandbox.network().free(host, 2222)?;
            let proxy = if proxies {
                let outside = sandbox.network().address(150 + host);
                Some(Proxy::between((outside, 0).into(), bind, directories).await?)
            } else {
                None
            };
            let advertised = proxy.as_ref().map_or(bind, Proxy::address);
            nodes.push(NodeAddresses { bind, advertised, proxy });
        }
        let client = client_of(nodes.iter().map(|node| node.advertised))?;
        Ok(Self { nodes, client })
    }

    /// Prepares a witness, a node without PostgreSQL, at zero-based index `node`. It is not started.
    ///
    /// # Errors
    ///
    /// If its configuration file cannot be written.
    pub fn witness(&self, node: usize, directory: &Path, daemon: &Path, sandbox: &Sandbox) -> Result<Server> {
        let file = directory.join("raft.yml");
        fs::write(&file, yaml::render(&json!({"raft": self.section(node, &directory.join("raft"))})))?;
        sandbox.account().own(&file)?;
        let host = self.nodes[node].bind.ip();
        let program = sandbox.program(daemon, directory, host).arguments(["raft-controller".into(), file.into_os_string()]);
        Ok(Server::new(&format!("the witness in {}", directory.display()), program))
    }

    /// Returns the `raft` configuration section for the node at this zero-based index, with its data in `directory`.
    #[must_use]
    pub fn section(&self, node: usize, directory: &Path) -> Value {
        let NodeAddresses { bind, advertised, .. } = &self.nodes[node];
        let partners: Vec<String> =
            self.nodes.iter().map(|other| other.advertised.to_string()).filter(|other| *other != advertised.to_string()).collect();
        let mut section = json!({
            "self_addr": advertised.to_string(),
            "partner_addrs": partners,
            "data_dir": directory,
            "password": PASSWORD,
        });
        if bind != advertised {
            section["bind_addr"] = json!(bind.to_string());
        }
        section
    }

    /// Returns the proxies in front of the nodes, if any, in node order.
    pub fn proxies(&self) -> impl Iterator<Item = &Proxy> {
        self.nodes.iter().filter_map(|node| node.proxy.as_ref())
    }

    /// Returns the status of the node at this zero-based index.
    ///
    /// # Errors
    ///
    /// If the node does not respond, or has not joined a cluster yet.
    pub async fn status(&self, node: usize) -> Result<Status> {
        let address = self.nodes[node].bind.to_string().parse()?;
        match self.prepared().await?.request_of(&address, &Request::Status, Deadline::after(REQUEST_TIMEOUT)).await? {
            Response::Status(status) => Ok(*status),
            other => bail!("{address} answers {other:?}"),
        }
    }

    /// Transfers leadership to the node at this zero-based index.
    ///
    /// # Errors
    ///
    /// If that node is not the leader after one attempt.
    pub async fn transfer_leadership(&self, node: usize) -> Result<()> {
        let leader = self.leader().await?;
        if leader != node {
            let to = self.status(node).await?.id;
            let address = self.nodes[leader].bind.to_string().parse()?;
            let response =
                self.prepared().await?.request_of(&address, &Request::Transfer { to: Some(to) }, Deadline::after(REQUEST_TIMEOUT)).await?;
            ensure!(matches!(response, Response::Done), "{response:?}");
        }
        let leader = self.leader().await?;
        ensure!(leader == node, "node {leader} leads");
        Ok(())
    }

    /// Returns the client once it has derived its key from the password. In a debug build on a busy machine, the derivation can exceed the
    /// request timeout.
    async fn prepared(&self) -> Result<&RemoteCluster> {
        self.client.prepare().await?;
        Ok(&self.client)
    }

    async fn stored(&self, key: &str) -> Result<Option<StoredKey>> {
        let Keys { keys, .. } = self.prepared().await?.cluster().read(key, Deadline::after(REQUEST_TIMEOUT)).await?;
        Ok(keys.into_iter().find(|found| found.key == key))
    }

    async fn apply(&self, operation: Operation) -> Result<()> {
        let transaction = Transaction { then: vec![operation], ..Transaction::default() };
        self.prepared().await?.cluster().propose(transaction, Deadline::after(REQUEST_TIMEOUT)).await?;
        Ok(())
    }
}

#[async_trait]
impl Store for Raft {
    fn servers(&self) -> &[Server] {
        &[]
    }

    fn endpoints(&self) -> Vec<SocketAddr> {
        // This store manages its own proxies between the nodes, so the builder must not add any.
        Vec::new()
    }

    async fn prepare_node(&self, node: &ClientNode<'_>) -> Result<(&'static str, Value)> {
        Ok(("raft", self.section(node.index, &node.directory.join("raft"))))
    }

    async fn get(&self, key: &str) -> Result<Option<String>> {
        let found = self.stored(key).await?;
        Ok(found.map(|found| String::from_utf8_lossy(&found.value).into_owned()))
    }

    async fn put(&self, key: &str, value: &str) -> Result<()> {
        let handle = self.stored(key).await?.and_then(|found| found.handle);
        self.apply(Operation::Put { key: key.to_owned(), value: value.as_bytes().to_vec(), handle }).await
    }

    async fn delete_all(&self, prefix: &str) -> Result<()> {
        self.apply(Operation::DeletePrefix { prefix: prefix.to_owned() }).await
    }

    /// Checks that every node is a voter and has all entries that the leader has committed.
    async fn all_healthy(&self) -> Result<()> {
        let leader = self.status(self.leader().await?).await?;
        for peer in &leader.peers {
            let caught_up = peer.match_index >= Some(leader.commit);
            ensure!(peer.voter && caught_up, "{} has {:?} of {} entries", peer.address, peer.match_index, leader.commit);
        }
        ensure!(leader.peers.len() + 1 == self.nodes.len(), "{} nodes of {}", leader.peers.len() + 1, self.nodes.len());
        Ok(())
    }

    async fn client(&self, nodes: &[usize]) -> Result<Client> {
        client_of(nodes.iter().map(|node| self.nodes[*node].advertised)).map(Client::raft)
    }

    /// Returns the index of the node that is leader and has a quorum.
    async fn leader(&self) -> Result<usize> {
        let mut seen = Vec::new();
        for node in 0..self.nodes.len() {
            match self.status(node).await {
                Ok(status) if status.role == NodeRole::Leader && status.has_quorum => return Ok(node),
                Ok(status) => seen.push(format!("{:?} in term {}", status.role, status.term)),
                Err(error) => seen.push(format!("{error:#}")),
            }
        }
        bail!("no node leads the Raft cluster: {}", seen.join("; "))
    }

    fn raft(&self) -> Result<&Raft> {
        Ok(self)
    }
}

fn client_of(nodes: impl Iterator<Item = SocketAddr>) -> Result<RemoteCluster> {
    let nodes: Vec<String> = nodes.map(|node| node.to_string()).collect();
    let section = json!({"partner_addrs": nodes, "password": PASSWORD});
    let config = Config::from_section(section.as_object().context("a section is an object")?)?;
    Ok(RemoteCluster::new(&config))
}
