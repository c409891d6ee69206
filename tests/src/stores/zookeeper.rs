//! One or three ZooKeeper servers as the store.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use dcs_core::{BootClock, Deadline, KeyValueStore, Timing};
use serde_json::{Value, json};
use store_servers::zookeeper::Options;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::server::Server;
use super::{ClientNode, Store};
use crate::poll;
use crate::sandbox::Sandbox;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// The ZooKeeper servers of one store.
#[derive(Debug)]
pub struct ZooKeeper {
    endpoints: Vec<SocketAddr>,
    servers: Vec<Server>,
}

impl ZooKeeper {
    /// Starts `count` servers that form one ensemble, and waits until all are ready.
    ///
    /// # Errors
    ///
    /// If ZooKeeper is not installed or does not start.
    pub async fn start(sandbox: &Sandbox, count: u8) -> Result<Self> {
        let options = Options { servers: count, ..Options::default() };
        let (endpoints, servers) = Server::start_all(options.plan(sandbox.network(), sandbox.directory())?, sandbox)?;
        let store = Self { endpoints, servers };
        poll::until("ZooKeeper serves", poll::WAIT_TIMEOUT, async || store.all_healthy().await).await?;
        Ok(store)
    }

    /// Returns each server's output for the `srvr` command.
    async fn all_server_stats(&self) -> Result<Vec<String>> {
        let mut stats = Vec::new();
        for server in &self.endpoints {
            let response = timeout(REQUEST_TIMEOUT, server_stats(*server)).await.with_context(|| format!("{server} does not answer"))?;
            stats.push(response.with_context(|| format!("{server} does not answer"))?);
        }
        Ok(stats)
    }
}

async fn server_stats(server: SocketAddr) -> Result<String> {
    let mut connection = TcpStream::connect(server).await?;
    connection.write_all(b"srvr").await?;
    let mut response = String::new();
    connection.read_to_string(&mut response).await?;
    Ok(response)
}

#[async_trait]
impl Store for ZooKeeper {
    fn servers(&self) -> &[Server] {
        &self.servers
    }

    fn endpoints(&self) -> Vec<SocketAddr> {
        self.endpoints.clone()
    }

    async fn prepare_node(&self, node: &ClientNode<'_>) -> Result<(&'static str, Value)> {
        Ok(("zookeeper", json!({"hosts": node.hosts(&self.endpoints)})))
    }

    async fn get(&self, key: &str) -> Result<Option<String>> {
        let hosts: Vec<String> = self.endpoints.iter().map(ToString::to_string).collect();
        let section = json!({"hosts": hosts});
        let config = dcs_zookeeper::Config::from_section(section.as_object().context("a section is an object")?)?;
        let timing = Timing { ttl: REQUEST_TIMEOUT, loop_wait: REQUEST_TIMEOUT, retry_timeout: REQUEST_TIMEOUT };
        let store = dcs_zookeeper::ZooKeeper::new(config, timing, Arc::new(BootClock));
        let found = store.get(key, Deadline::after(REQUEST_TIMEOUT)).await?;
        Ok(found.map(|found| String::from_utf8_lossy(&found.value).into_owned()))
    }

    async fn all_healthy(&self) -> Result<()> {
        for stats in self.all_server_stats().await? {
            ensure!(stats.contains("\nMode: "), "a server does not serve: {stats}");
        }
        Ok(())
    }

    /// Counts received packets, including session heartbeats.
    async fn requests(&self) -> Result<u64> {
        let mut sum = 0;
        for stats in self.all_server_stats().await? {
            let count = stats.lines().find_map(|line| line.strip_prefix("Received: ")).context("a server does not count")?;
            sum += count.trim().parse::<u64>()?;
        }
        Ok(sum)
    }
}
