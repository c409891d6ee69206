//! Consul as the store: one server, or three servers plus a Consul agent that clients connect to.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use serde_json::{Value, json};
use store_servers::consul::Options;

use super::server::Server;
use super::{ClientNode, Store};
use crate::node::client;
use crate::poll;
use crate::sandbox::Sandbox;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);

/// The Consul servers of one store.
#[derive(Debug)]
pub struct Consul {
    servers: Vec<Server>,
    /// The client-mode agent of a three-server store. No fault is injected into it.
    _agent: Option<Server>,
    /// The address that clients connect to: that of the agent, or of the only server.
    endpoint: SocketAddr,
}

impl Consul {
    /// Starts `count` servers that form one store, and waits until sessions can be created.
    ///
    /// # Errors
    ///
    /// If Consul is not installed or does not start.
    pub async fn start(sandbox: &Sandbox, count: u8) -> Result<Self> {
        let options = Options { servers: count, agent: count > 1, ..Options::default() };
        let plans = options.plan(sandbox.network(), sandbox.directory())?;
        let endpoint = plans.last().context("a plan")?.address;
        let (_, mut servers) = Server::start_all(plans, sandbox)?;
        poll::until("Consul takes sessions", poll::WAIT_TIMEOUT, async || {
            for server in &servers {
                let log = fs::read_to_string(server.log())?;
                ensure!(log.contains("Synced node info"), "{} is not there", server.log().display());
            }
            Ok(())
        })
        .await?;
        let agent = if options.agent { servers.pop() } else { None };
        Ok(Self { servers, _agent: agent, endpoint })
    }

    async fn http_get(&self, path: &str) -> Result<reqwest::Response> {
        Ok(client()?.get(format!("http://{}/v1/{path}", self.endpoint)).timeout(REQUEST_TIMEOUT).send().await?)
    }
}

#[async_trait]
impl Store for Consul {
    fn servers(&self) -> &[Server] {
        &self.servers
    }

    fn endpoints(&self) -> Vec<SocketAddr> {
        vec![self.endpoint]
    }

    async fn prepare_node(&self, node: &ClientNode<'_>) -> Result<(&'static str, Value)> {
        Ok(("consul", json!({"host": node.hosts(&[self.endpoint]).first()})))
    }

    async fn get(&self, key: &str) -> Result<Option<String>> {
        let response = self.http_get(&format!("kv{key}?raw&consistent")).await?;
        if response.status() == reqwest::StatusCode::NOT_FOUND {
            return Ok(None);
        }
        Ok(Some(response.error_for_status()?.text().await?))
    }

    async fn keys(&self, prefix: &str) -> Result<BTreeSet<String>> {
        let names: Vec<String> = self.http_get(&format!("kv{prefix}?keys&consistent")).await?.error_for_status()?.json().await?;
        Ok(names.into_iter().map(|name| format!("/{name}")).collect())
    }

    async fn all_healthy(&self) -> Result<()> {
        let health: Value = self.http_get("operator/autopilot/health").await?.json().await?;
        let servers = health["Servers"].as_array().map(Vec::as_slice).unwrap_or_default();
        let voters = servers.iter().filter(|server| server["Healthy"] == true && server["Voter"] == true).count();
        ensure!(voters == self.servers.len(), "{voters} healthy voters: {health}");
        Ok(())
    }

    /// Counts HTTP requests, excluding those for the metrics. Blocking queries are counted when they complete.
    async fn requests(&self) -> Result<u64> {
        let metrics = self.http_get("agent/metrics?format=prometheus").await?.error_for_status()?.text().await?;
        let counts = metrics.lines().filter_map(|line| line.strip_prefix("consul_http_")?.split_once("_count "));
        Ok(counts.filter(|(path, _)| !path.contains("agent_metrics")).filter_map(|(_, count)| count.parse::<u64>().ok()).sum())
    }
}
