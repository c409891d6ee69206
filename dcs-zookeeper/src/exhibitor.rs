//! Discovers the ZooKeeper servers through Exhibitor.
//!
//! `GET http://HOST:PORT/exhibitor/v1/cluster/list` on any Exhibitor host returns `{"servers": ["a", "b"], "port": 2181}`. The next poll
//! queries the returned hosts first, and falls back to the configured hosts if none of them responds.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dcs_core::answer;
use serde::Deserialize;
use tokio::time::Instant;

use crate::config::ExhibitorConfig;
use crate::error::Failure;
use crate::host::Host;

/// The timeout for a request to one Exhibitor host.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(3100);
/// The maximum response size, which exceeds any real server list.
const MAX_RESPONSE_SIZE: usize = 1 << 20;

/// A client for Exhibitor that caches the server list.
#[derive(Clone, Debug)]
pub(crate) struct Exhibitor(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    config: ExhibitorConfig,
    known: Mutex<ServerCache>,
}

#[derive(Debug, Default)]
struct ServerCache {
    servers: Vec<Host>,
    /// When the next poll is due.
    due: Option<Instant>,
    /// Whether a background poll is in flight.
    polling: bool,
}

/// The body of Exhibitor's response.
#[derive(Debug, Deserialize)]
struct List {
    servers: Vec<String>,
    port: u16,
}

impl Exhibitor {
    pub(crate) fn new(config: ExhibitorConfig) -> Self {
        Self(Arc::new(Inner { config, known: Mutex::default() }))
    }

    fn known(&self) -> MutexGuard<'_, ServerCache> {
        self.0.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the cached servers, or queries Exhibitor if there are none yet.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub(crate) async fn servers(&self) -> Result<Vec<Host>, Failure> {
        let known = self.known().servers.clone();
        if !known.is_empty() {
            return Ok(known);
        }
        self.fetch().await
    }

    /// Queries Exhibitor in the background, if a poll is due and none is running.
    pub(crate) fn refresh(&self) {
        {
            let mut known = self.known();
            let due = known.due.is_none_or(|due| due <= Instant::now());
            if known.polling || !due || known.servers.is_empty() {
                return;
            }
            known.polling = true;
        }
        let exhibitor = self.clone();
        tokio::spawn(async move {
            if let Err(failure) = exhibitor.fetch().await {
                tracing::info!("{failure}; keeping the previous server list");
            }
            let mut known = exhibitor.known();
            known.polling = false;
            // A failed poll also waits a full interval before the next attempt.
            known.due = Some(Instant::now() + exhibitor.0.config.poll_interval);
        });
    }

    async fn fetch(&self) -> Result<Vec<Host>, Failure> {
        let ExhibitorConfig { hosts, port, poll_interval } = &self.0.config;
        let mut named: Vec<String> = self.known().servers.iter().map(|host| host.name.clone()).collect();
        let mut configured = hosts.clone();
        fastrand::shuffle(&mut named);
        fastrand::shuffle(&mut configured);
        configured.retain(|host| !named.contains(host));
        let client =
            reqwest::Client::builder().timeout(REQUEST_TIMEOUT).no_proxy().dns_resolver(dcs_core::names::HttpResolver::default()).build();
        let client = client.map_err(|error| Failure::NoHosts(format!("waiting on exhibitor: {error}")))?;
        let mut problem = "no host".to_owned();
        for host in named.into_iter().chain(configured) {
            let host = match Host::new(&host, *port) {
                Ok(host) => host,
                Err(wrong) => {
                    problem = wrong;
                    continue;
                }
            };
            match list(&client, &host).await {
                Ok(servers) => {
                    self.store_servers(&servers, *poll_interval);
                    return Ok(servers);
                }
                Err(wrong) => problem = format!("{host}: {wrong}"),
            }
        }
        Err(Failure::NoHosts(format!("waiting on exhibitor: {problem}")))
    }

    fn store_servers(&self, servers: &[Host], interval: Duration) {
        let mut known = self.known();
        known.due = Some(Instant::now() + interval);
        if known.servers != servers {
            tracing::info!(?servers, before = ?known.servers, "received the ZooKeeper server list from Exhibitor");
            known.servers = servers.to_vec();
        }
    }
}

async fn list(client: &reqwest::Client, host: &Host) -> Result<Vec<Host>, String> {
    let url = format!("http://{host}/exhibitor/v1/cluster/list");
    let chain = |error: reqwest::Error| dcs_core::chain(&error);
    let mut response = client.get(url).send().await.and_then(reqwest::Response::error_for_status).map_err(chain)?;
    let mut body = Vec::new();
    while let Some(piece) = response.chunk().await.map_err(chain)? {
        answer::extend(&mut body, &piece, MAX_RESPONSE_SIZE).map_err(|error| error.to_string())?;
    }
    let List { mut servers, port } =
        serde_json::from_slice(&body).map_err(|error| format!("its response is not a server list: {error}"))?;
    servers.sort();
    servers.dedup();
    if servers.is_empty() || port == 0 {
        return Err("it names no server".to_owned());
    }
    servers.iter().map(|name| Host::new(name, port)).collect()
}
