//! Runs the conformance suite against real Consul: a single server, and three servers behind a client agent.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use dcs_consul::{Config, Consul};
use dcs_core::conformance::{AsyncRevoke, KeyValueOutside, Need, Outside, Profile, Who};
use dcs_core::keys::ClusterPath;
use dcs_core::{BoxError, Clock, Entry, Timing};
use serde_json::json;
use store_servers::Servers;
use store_servers::conformance::{Client, Subject, TIMING, Tier};
use store_servers::consul::{Options, consul, leader_finder};
use store_servers::silencer::Watch;

fn main() {
    store_servers::conformance::main([
        (Tier::Ci, Box::new(Deployment { name: "Consul", options: Options::default() })),
        (Tier::Extended, Box::new(Deployment { name: "three Consul", options: Options::three() })),
    ])
}

struct Deployment {
    name: &'static str,
    options: Options,
}

impl Deployment {
    /// The address that clients connect to: the client agent, which is listed after the servers, or the only server.
    fn endpoint(&self, servers: &Servers) -> SocketAddr {
        servers.plan(servers.len() - 1).address
    }
}

/// Generous timeouts, because the servers sync every write to disk and hold a new election when a busy machine delays them.
const SLOW_TIMING: Timing = Timing { ttl: Duration::from_secs(8), retry_timeout: Duration::from_secs(7), ..TIMING };

fn config(endpoint: SocketAddr) -> Result<Config, BoxError> {
    Ok(Config::from_section(json!({"host": endpoint.to_string()}).as_object().ok_or("it is an object")?)?)
}

#[async_trait]
impl Subject for Deployment {
    fn name(&self) -> &'static str {
        self.name
    }

    fn missing(&self) -> Option<String> {
        consul().err().map(|error| error.to_string())
    }

    fn timing(&self) -> Timing {
        SLOW_TIMING
    }

    fn profile(&self) -> Profile {
        // All writes in a Consul transaction share one index, but this backend never writes two keys in one transaction.
        Profile { largest_config: 512 << 10, too_large: Some(1 << 20), ..Profile::default() }
    }

    fn servers(&self) -> usize {
        self.options.servers.into()
    }

    fn lacks(&self, need: Need) -> Option<String> {
        // The trial allows three requests, including the status write. Here a renewal takes two: one for the session, one for the key.
        (need == Need::RequestCount)
            .then(|| "a leader's cycle needs three requests here before it writes anything; tests/specific counts them".to_owned())
    }

    fn watch(&self) -> Result<Watch, &'static str> {
        Ok(Watch::Http("&wait="))
    }

    async fn start(&self) -> Result<Servers, BoxError> {
        Ok(self.options.start().await?)
    }

    async fn serves(&self, servers: &Servers, index: usize) {
        store_servers::consul::serves(servers, index).await;
    }

    async fn client(
        &self,
        servers: &Servers,
        through: Option<&[SocketAddr]>,
        who: &Who,
        clock: Arc<dyn Clock>,
    ) -> Result<Client, BoxError> {
        let endpoint = through.and_then(|links| links.first().copied()).unwrap_or_else(|| self.endpoint(servers));
        let path = ClusterPath::new(None, &who.scope);
        let (_, dcs) = dcs_consul::open(config(endpoint)?, who.timing, clock, path, &who.scope, who.name.as_str().into());
        // The agent does not reveal which server it uses. Every server forwards to the leader, so losing the leader is the worst case.
        Ok(Client { dcs, server_in_use: Box::new(leader_finder(servers)) })
    }

    async fn outside(&self, servers: &Servers, scope: &str, clock: Arc<dyn Clock>) -> Result<Arc<dyn Outside>, BoxError> {
        let endpoint = self.endpoint(servers);
        let store = Arc::new(Consul::new(config(endpoint)?, SLOW_TIMING, clock));
        Ok(Arc::new(KeyValueOutside { store, path: ClusterPath::new(None, scope), revoke: Revoke(endpoint) }))
    }
}

/// Destroys sessions through this endpoint.
struct Revoke(SocketAddr);

#[async_trait]
impl AsyncRevoke for Revoke {
    async fn revoke(&self, entry: &Entry) -> Result<(), BoxError> {
        let session = entry.handle.as_ref().ok_or("the key is bound to nothing")?.as_str();
        let url = format!("http://{}/v1/session/destroy/{session}", self.0);
        reqwest::Client::new().put(url).send().await?.error_for_status()?;
        Ok(())
    }
}
