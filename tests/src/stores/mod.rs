//! The stores that a test cluster can use: external servers, or the Raft store embedded in the agents.

mod client;
mod consul;
mod etcd;
mod kubernetes;
mod raft;
mod server;
mod zookeeper;

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::poll;
use crate::sandbox::Sandbox;

pub use client::Client;
pub use consul::Consul;
pub use etcd::{Api, Etcd};
pub use kubernetes::{Kubernetes, Objects};
pub use raft::Raft;
pub use server::Server;
pub use zookeeper::ZooKeeper;

/// The kind of store that a cluster uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StoreKind {
    /// etcd, through the v3 API.
    #[default]
    Etcd,
    /// etcd, through the legacy v2 API.
    EtcdV2,
    /// The Raft store embedded in the agents.
    Raft,
    /// Consul servers.
    Consul,
    /// ZooKeeper servers.
    ZooKeeper,
    /// Kubernetes, with the state in Endpoints.
    Kubernetes,
    /// Kubernetes, with the state in ConfigMaps.
    ConfigMaps,
}

impl StoreKind {
    /// The stores that run on external servers.
    pub const EXTERNAL: [Self; 6] = [Self::Etcd, Self::EtcdV2, Self::Consul, Self::ZooKeeper, Self::Kubernetes, Self::ConfigMaps];

    /// Returns the display name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Etcd => "etcd",
            Self::EtcdV2 => "etcd v2",
            Self::Raft => "embedded",
            Self::Consul => "Consul",
            Self::ZooKeeper => "ZooKeeper",
            Self::Kubernetes => "Kubernetes Endpoints",
            Self::ConfigMaps => "Kubernetes ConfigMaps",
        }
    }

    /// Returns the missing prerequisite for this store's servers, with a hint, or `None` if all are installed.
    #[must_use]
    pub fn lacking(self) -> Option<String> {
        let found = match self {
            Self::ZooKeeper => return store_servers::zookeeper::missing(),
            Self::Kubernetes | Self::ConfigMaps => return store_servers::apiserver::missing(),
            Self::Etcd | Self::EtcdV2 => store_servers::etcd::Version::default().program().map(drop),
            Self::Consul => store_servers::consul::consul().map(drop),
            Self::Raft => Ok(()),
        };
        found.err().map(|error| format!("{error:#}"))
    }

    /// Starts a store of this kind for the nodes in `directories`, and waits until it accepts writes. The embedded store has no servers to
    /// start, and becomes available once the agents run.
    ///
    /// # Errors
    ///
    /// If a prerequisite is not installed.
    pub async fn start(self, sandbox: &Sandbox, servers: u8, directories: &[PathBuf], links: bool) -> Result<Box<dyn Store>> {
        Ok(match self {
            Self::Etcd => Box::new(Etcd::start(sandbox, servers, Api::V3).await?),
            Self::EtcdV2 => Box::new(Etcd::start(sandbox, servers, Api::V2).await?),
            Self::Consul => Box::new(Consul::start(sandbox, servers).await?),
            Self::ZooKeeper => Box::new(ZooKeeper::start(sandbox, servers).await?),
            Self::Kubernetes => Box::new(Kubernetes::start(sandbox, servers, Objects::Endpoints).await?),
            Self::ConfigMaps => Box::new(Kubernetes::start(sandbox, servers, Objects::ConfigMaps).await?),
            Self::Raft => Box::new(Raft::plan(sandbox, directories, links).await?),
        })
    }
}

/// A cluster node, as a client of the store.
#[derive(Clone, Copy, Debug)]
pub struct ClientNode<'a> {
    /// The node's zero-based index.
    pub index: usize,
    /// The node's name.
    pub name: &'a str,
    /// The name of the node's cluster.
    pub scope: &'a str,
    /// The node's working directory.
    pub directory: &'a Path,
    /// Proxy addresses that the node must use instead of the store's own endpoints.
    pub through: Option<&'a [SocketAddr]>,
}

impl ClientNode<'_> {
    /// Returns the addresses at which this node reaches the store.
    fn hosts(&self, endpoints: &[SocketAddr]) -> Vec<String> {
        self.through.unwrap_or(endpoints).iter().map(ToString::to_string).collect()
    }
}

/// The harness's direct access to a cluster's store.
#[async_trait]
pub trait Store: fmt::Debug + Send + Sync {
    /// Returns the store's servers, which can be killed and frozen. The embedded store has none.
    fn servers(&self) -> &[Server];

    /// Returns the addresses that agents connect to.
    fn endpoints(&self) -> Vec<SocketAddr>;

    /// Creates the resources that a node needs to use the store, and returns the store section of its configuration file.
    ///
    /// # Errors
    ///
    /// If a resource cannot be created.
    async fn prepare_node(&self, node: &ClientNode<'_>) -> Result<(&'static str, Value)>;

    /// Returns the value of `key`, if it exists.
    ///
    /// # Errors
    ///
    /// If the store does not respond.
    async fn get(&self, key: &str) -> Result<Option<String>>;

    /// Writes `key` as an external client. A key that is attached to a lease stays attached.
    ///
    /// # Errors
    ///
    /// If the store does not respond.
    async fn put(&self, key: &str, _value: &str) -> Result<()> {
        bail!("no scenario has written {key} into this store from outside yet");
    }

    /// Returns the names of all keys under `prefix`.
    ///
    /// # Errors
    ///
    /// If the store does not respond.
    async fn keys(&self, prefix: &str) -> Result<BTreeSet<String>> {
        bail!("no scenario has listed what is below {prefix} in this store yet");
    }

    /// Deletes every key under `prefix`.
    ///
    /// # Errors
    ///
    /// If the store does not respond.
    async fn delete_all(&self, prefix: &str) -> Result<()> {
        bail!("no scenario has emptied {prefix} in this store from outside yet");
    }

    /// Checks that every server is a healthy member of the store.
    ///
    /// # Errors
    ///
    /// If a server is unhealthy or unreachable.
    async fn all_healthy(&self) -> Result<()>;

    /// Creates a client that connects only to the store nodes with these zero-based indexes.
    ///
    /// # Errors
    ///
    /// If the client cannot be created.
    async fn client(&self, _nodes: &[usize]) -> Result<Client> {
        bail!("this store is not measured");
    }

    /// Returns the zero-based index of the store's leader.
    ///
    /// # Errors
    ///
    /// If the store currently has no leader.
    async fn leader(&self) -> Result<usize> {
        bail!("this store does not say who leads it");
    }

    /// Returns the number of client requests that the servers have received since they started.
    ///
    /// # Errors
    ///
    /// If the store does not report this number.
    async fn requests(&self) -> Result<u64> {
        bail!("this store does not count its requests");
    }

    /// Returns this store as [`Etcd`].
    ///
    /// # Errors
    ///
    /// If the store is not etcd.
    fn etcd(&self) -> Result<&Etcd> {
        bail!("the store of this cluster is not etcd");
    }

    /// Returns this store as [`Raft`].
    ///
    /// # Errors
    ///
    /// If the store is not the embedded one.
    fn raft(&self) -> Result<&Raft> {
        bail!("the store of this cluster is not its agents");
    }
}

impl dyn Store {
    /// Returns the paths of the servers' logs. The embedded store writes to the agents' logs instead.
    #[must_use]
    pub fn logs(&self) -> Vec<PathBuf> {
        self.servers().iter().map(|server| server.log().to_owned()).collect()
    }

    /// Restarts a server that was killed.
    ///
    /// # Errors
    ///
    /// If the server cannot be started.
    pub async fn restart_killed(&self, server: usize) -> Result<()> {
        self.server(server)?.restart_killed().await
    }

    /// Sends a signal to one server.
    ///
    /// # Errors
    ///
    /// If the server is not running.
    pub fn signal(&self, server: usize, signal: Signal) -> Result<()> {
        self.server(server)?.signal(signal)
    }

    /// Sends a signal to all servers. `SIGSTOP` makes the store unresponsive, and `SIGCONT` resumes it.
    ///
    /// # Errors
    ///
    /// If a server is not running.
    pub fn signal_all(&self, signal: Signal) -> Result<()> {
        self.servers().iter().try_for_each(|server| server.signal(signal))
    }

    /// Waits until every server is a healthy member of the store.
    ///
    /// # Errors
    ///
    /// If a server is still unhealthy at the timeout.
    pub async fn eventually_all_healthy(&self) -> Result<()> {
        poll::until("all servers of the store are there", poll::WAIT_TIMEOUT, async || self.all_healthy().await).await
    }

    fn server(&self, server: usize) -> Result<&Server> {
        self.servers().get(server).with_context(|| format!("the store has no server {server}"))
    }
}
