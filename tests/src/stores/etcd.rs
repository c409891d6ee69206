//! One or three real etcd servers.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use etcd_client::{Client, ConnectOptions, DeleteOptions, EventType, GetOptions, PutOptions};
use serde_json::{Value, json};
use store_servers::etcd::Options;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::server::Server;
use super::{ClientNode, Store};
use crate::node::client;
use crate::poll;
use crate::sandbox::Sandbox;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);

/// The name and password of etcd's root user, which manages other users.
const ROOT: (&str, &str) = ("root", "root-secret");

/// The etcd API version that agents use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Api {
    /// The legacy HTTP API. Its key space is separate from that of v3.
    V2,
    /// The gRPC API.
    V3,
}

/// The etcd servers of one store.
#[derive(Debug)]
pub struct Etcd {
    api: Api,
    endpoints: Vec<SocketAddr>,
    servers: Vec<Server>,
}

impl Etcd {
    /// Starts `count` servers that form one store, and waits until it accepts writes.
    ///
    /// # Errors
    ///
    /// If etcd is not installed or does not start.
    pub async fn start(sandbox: &Sandbox, count: u8, api: Api) -> Result<Self> {
        let more = if api == Api::V2 { vec!["--enable-v2".to_owned()] } else { Vec::new() };
        let options = Options { servers: count, more, ..Options::default() };
        let mut plans = options.plan(sandbox.network(), sandbox.directory())?;
        // Uses distinct directories, because a cluster that migrates between the APIs has both stores in its sandbox.
        for plan in plans.iter_mut().filter(|_| api == Api::V2) {
            plan.name.push_str("-v2");
            plan.directory.set_file_name(&plan.name);
        }
        let (endpoints, servers) = Server::start_all(plans, sandbox)?;
        let store = Self { api, endpoints, servers };
        poll::until("etcd takes writes", poll::WAIT_TIMEOUT, async || store.put("/harness", "up").await).await?;
        Ok(store)
    }

    /// Starts a watch on `key`. The returned task yields the time at which the key is deleted or its lease expires.
    ///
    /// # Errors
    ///
    /// If no server responds.
    pub async fn watch_removal(&self, key: &str) -> Result<JoinHandle<Result<Instant>>> {
        // No request timeout, because the event may take long to arrive.
        let mut client = Client::connect(self.hosts(), None).await?;
        let mut changes = client.watch(key, None).await?;
        Ok(tokio::spawn(async move {
            let _connection = client;
            while let Some(change) = changes.message().await? {
                if change.events().iter().any(|event| event.event_type() == EventType::Delete) {
                    return Ok(Instant::now());
                }
            }
            bail!("the watch ended before the key was removed")
        }))
    }

    /// Enables authentication with two users: `root`, and `user` with full permissions.
    ///
    /// # Errors
    ///
    /// If no server responds.
    pub async fn enable_auth(&self, user: &str, password: &str) -> Result<()> {
        let mut client = self.connect(&self.hosts()).await?;
        client.role_add("root").await?;
        for (user, password) in [ROOT, (user, password)] {
            client.user_add(user, password, None).await?;
            client.user_grant_role(user, "root").await?;
        }
        client.auth_enable().await?;
        Ok(())
    }

    /// Changes a user's password. Requires a previous call to [`Etcd::enable_auth`].
    ///
    /// # Errors
    ///
    /// If no server responds, or there is no such user.
    pub async fn change_password(&self, user: &str, password: &str) -> Result<()> {
        let options = ConnectOptions::new().with_connect_timeout(REQUEST_TIMEOUT).with_timeout(REQUEST_TIMEOUT).with_user(ROOT.0, ROOT.1);
        Client::connect(self.hosts(), Some(options)).await?.user_change_password(user, password).await?;
        Ok(())
    }

    fn hosts(&self) -> Vec<String> {
        self.endpoints.iter().map(ToString::to_string).collect()
    }

    /// Connects a client with connect and request timeouts.
    async fn connect(&self, hosts: &[String]) -> Result<Client> {
        let options = ConnectOptions::new().with_connect_timeout(REQUEST_TIMEOUT).with_timeout(REQUEST_TIMEOUT);
        Ok(Client::connect(hosts, Some(options)).await?)
    }
}

#[async_trait]
impl Store for Etcd {
    fn servers(&self) -> &[Server] {
        &self.servers
    }

    fn endpoints(&self) -> Vec<SocketAddr> {
        self.endpoints.clone()
    }

    async fn prepare_node(&self, node: &ClientNode<'_>) -> Result<(&'static str, Value)> {
        let mut section = json!({"hosts": node.hosts(&self.endpoints)});
        if node.through.is_some() {
            // Otherwise the agent would discover the servers' own addresses and bypass the proxies.
            section["use_proxies"] = json!(true);
        }
        Ok((if self.api == Api::V2 { "etcd" } else { "etcd3" }, section))
    }

    async fn get(&self, key: &str) -> Result<Option<String>> {
        if self.api == Api::V2 {
            let url = format!("http://{}/v2/keys{key}?quorum=true", self.endpoints.first().context("a server")?);
            let response: Value = client()?.get(url).timeout(REQUEST_TIMEOUT).send().await?.json().await?;
            return Ok(response["node"]["value"].as_str().map(str::to_owned));
        }
        let response = self.connect(&self.hosts()).await?.get(key, None).await?;
        Ok(response.kvs().first().map(|entry| String::from_utf8_lossy(entry.value()).into_owned()))
    }

    async fn put(&self, key: &str, value: &str) -> Result<()> {
        let mut client = self.connect(&self.hosts()).await?;
        let before = client.get(key, None).await?;
        let lease = before.kvs().first().map_or(0, etcd_client::KeyValue::lease);
        client.put(key, value, Some(PutOptions::new().with_lease(lease))).await?;
        Ok(())
    }

    async fn keys(&self, prefix: &str) -> Result<BTreeSet<String>> {
        let options = GetOptions::new().with_prefix().with_keys_only();
        let response = self.connect(&self.hosts()).await?.get(prefix, Some(options)).await?;
        Ok(response.kvs().iter().map(|entry| String::from_utf8_lossy(entry.key()).into_owned()).collect())
    }

    async fn delete_all(&self, prefix: &str) -> Result<()> {
        self.connect(&self.hosts()).await?.delete(prefix, Some(DeleteOptions::new().with_prefix())).await?;
        Ok(())
    }

    async fn all_healthy(&self) -> Result<()> {
        for host in self.hosts() {
            let mut client = self.connect(std::slice::from_ref(&host)).await?;
            client.get("/harness", None).await.with_context(|| format!("{host} does not answer"))?;
        }
        Ok(())
    }

    async fn client(&self, nodes: &[usize]) -> Result<super::Client> {
        let hosts: Vec<String> = nodes.iter().map(|node| self.endpoints[*node].to_string()).collect();
        let options = ConnectOptions::new().with_connect_timeout(REQUEST_TIMEOUT);
        Ok(super::Client::etcd(Client::connect(hosts, Some(options)).await?))
    }

    async fn leader(&self) -> Result<usize> {
        for (server, host) in self.hosts().into_iter().enumerate() {
            let status = self.connect(&[host]).await?.status().await?;
            if status.header().is_some_and(|header| header.member_id() == status.leader()) {
                return Ok(server);
            }
        }
        bail!("no server of etcd leads")
    }

    /// Counts v2 API requests and received gRPC messages: one per request, including those through the HTTP gateway, and one per lease
    /// renewal.
    async fn requests(&self) -> Result<u64> {
        let mut sum = 0;
        for host in self.hosts() {
            let metrics = client()?.get(format!("http://{host}/metrics")).timeout(REQUEST_TIMEOUT).send().await?.text().await?;
            let counters = ["grpc_server_msg_received_total{", "etcd_http_received_total{"];
            let received = metrics.lines().filter(|line| counters.iter().any(|counter| line.starts_with(counter)));
            let counts = received.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok());
            sum += counts.sum::<u64>();
        }
        Ok(sum)
    }

    fn etcd(&self) -> Result<&Etcd> {
        Ok(self)
    }
}
