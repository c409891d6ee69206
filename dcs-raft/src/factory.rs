//! Opens the `raft` section, either as a node in this process or as a client of other nodes.

use std::sync::Arc;

use async_trait::async_trait;
use dcs_core::Dcs;
use dcs_core::registry::{Backend, Factory, KeyValueBackend, OpenError, Participant, Purpose, StoreConfig, StoreUrl};
use tokio::sync::Mutex;

use crate::{Config, Node, NodeHandle, RaftStore, RemoteCluster};

/// Opens the section `raft`, or `raft://a:2222,b:2222,c:2222/namespace?self_addr=a:2222&data_dir=DIR&password=TEXT`.
///
/// With `self_addr` the process becomes a node of the store, unless it is opened for a [tool](Purpose::Tool).
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct RaftFactory;

impl RaftFactory {
    /// Creates the factory, for [`Registry::with`](dcs_core::registry::Registry::with).
    pub const fn new() -> Self {
        Self
    }
}

#[async_trait]
impl Factory for RaftFactory {
    fn section(&self) -> &'static str {
        "raft"
    }

    fn options(&self) -> Option<&'static [&'static str]> {
        Some(&[
            "self_addr",
            "bind_addr",
            "partner_addrs",
            "data_dir",
            "password",
            "heartbeat_ms",
            "election_ms",
            "snapshot_entries",
            "append_entries_period",
            "min_timeout",
            "max_timeout",
            "connection_timeout",
            "connection_retry_time",
            "leader_fallback_timeout",
            "tls",
        ])
    }

    fn check(&self, config: &StoreConfig) -> Result<(), OpenError> {
        Config::from_section(&config.options)?;
        Ok(())
    }

    async fn open(&self, config: &StoreConfig) -> Result<Box<dyn Backend>, OpenError> {
        let (section, clock) = (Config::from_section(&config.options)?, &config.clock);
        let (cluster, handle, nodes) = if config.purpose == Purpose::Member && section.self_addr.is_some() {
            let node = Node::start(section, Arc::clone(clock)).await.map_err(OpenError::caused_by)?;
            (node.cluster(), Some(node.handle()), Nodes::Own(node))
        } else {
            let remote = RemoteCluster::new(&section);
            // On a busy host, deriving the key can outlast a request. After a failure, each request tries again and reports the error.
            let _ = remote.prepare().await;
            (remote.cluster(), None, Nodes::Remote(remote))
        };
        let clusters = KeyValueBackend::new(Arc::new(RaftStore::new(cluster, config.timing, Arc::clone(clock))), config);
        Ok(Box::new(RaftBackend { clusters, handle, nodes: Mutex::new(Some(nodes)) }))
    }

    /// Always true: nodes join and leave a running cluster, so different addresses do not imply a different store.
    fn is_same_store(&self, _: &StoreConfig, _: &StoreConfig) -> Result<bool, OpenError> {
        Ok(true)
    }

    fn read_url(&self, url: &StoreUrl) -> Result<StoreConfig, OpenError> {
        Ok(url.config([("partner_addrs", url.addresses(2222).into())]))
    }
}

/// The backend that [`RaftFactory`] opens. [`Store::backend`](dcs_core::registry::Store::backend) returns it.
#[derive(Debug)]
pub struct RaftBackend {
    clusters: KeyValueBackend,
    handle: Option<NodeHandle>,
    /// `None` after the backend is closed.
    nodes: Mutex<Option<Nodes>>,
}

#[derive(Debug)]
enum Nodes {
    Own(Node),
    Remote(RemoteCluster),
}

impl RaftBackend {
    /// The node in this process, or `None` if the process is only a client.
    pub fn node(&self) -> Option<NodeHandle> {
        self.handle.clone()
    }
}

#[async_trait]
impl Backend for RaftBackend {
    fn dcs(&self, participant: &Participant) -> Arc<dyn Dcs> {
        self.clusters.dcs(participant)
    }

    async fn mismatch(&self, _: &StoreConfig) -> Option<String> {
        self.handle.as_ref()?.refusals().await
    }

    async fn reload(&self, config: &StoreConfig) -> Result<(), OpenError> {
        let section = Config::from_section(&config.options)?;
        match &*self.nodes.lock().await {
            Some(Nodes::Own(node)) => node.reload(&section).await.map_err(OpenError::caused_by),
            Some(Nodes::Remote(remote)) => remote.reload(&section).await.map_err(OpenError::caused_by),
            None => Err(OpenError::new("the store is closed")),
        }
    }

    async fn close(&self) {
        if let Some(Nodes::Own(node)) = self.nodes.lock().await.take() {
            node.stop().await;
        }
    }
}
