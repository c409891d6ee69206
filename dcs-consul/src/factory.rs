//! The registry factory for the `consul` configuration section.

use std::sync::Arc;

use async_trait::async_trait;
use dcs_core::Dcs;
use dcs_core::registry::{Backend, Factory, KeyValueBackend, OpenError, Participant, Purpose, StoreConfig, StoreUrl};

use crate::registered::register;
use crate::{Config, Consul};

/// Opens the section `consul`, or `consul://host:8500/namespace`.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct ConsulFactory;

impl ConsulFactory {
    /// Creates the factory, to be passed to [`Registry::with`](dcs_core::registry::Registry::with).
    pub const fn new() -> Self {
        Self
    }
}

#[async_trait]
impl Factory for ConsulFactory {
    fn section(&self) -> &'static str {
        "consul"
    }

    fn options(&self) -> Option<&'static [&'static str]> {
        Some(&[
            "host",
            "url",
            "port",
            "scheme",
            "token",
            "verify",
            "cacert",
            "cert",
            "key",
            "dc",
            "consistency",
            "checks",
            "register_service",
            "service_tags",
            "service_check_interval",
            "service_check_tls_server_name",
        ])
    }

    fn check(&self, config: &StoreConfig) -> Result<(), OpenError> {
        Config::from_section(&config.options)?;
        Ok(())
    }

    async fn open(&self, config: &StoreConfig) -> Result<Box<dyn Backend>, OpenError> {
        let client = Arc::new(Consul::new(Config::from_section(&config.options)?, config.timing, Arc::clone(&config.clock)));
        Ok(Box::new(ConsulBackend { clusters: KeyValueBackend::new(Arc::clone(&client) as _, config), client, purpose: config.purpose }))
    }

    fn is_same_store(&self, former: &StoreConfig, now: &StoreConfig) -> Result<bool, OpenError> {
        Ok(Config::from_section(&former.options)?.shares_servers_with(&Config::from_section(&now.options)?))
    }

    fn read_url(&self, url: &StoreUrl) -> Result<StoreConfig, OpenError> {
        match url.addresses(8500).as_slice() {
            [only] => Ok(url.config([("host", only.as_str().into())])),
            _ => Err(OpenError::new("a `consul` URL takes one host, usually the local Consul agent")),
        }
    }
}

#[derive(Debug)]
struct ConsulBackend {
    clusters: KeyValueBackend,
    client: Arc<Consul>,
    purpose: Purpose,
}

#[async_trait]
impl Backend for ConsulBackend {
    fn dcs(&self, participant: &Participant) -> Arc<dyn Dcs> {
        match self.purpose {
            Purpose::Member if !participant.is_tool() => register(&self.client, self.clusters.adapter(participant), &participant.scope),
            _ => self.clusters.dcs(participant),
        }
    }

    async fn reload(&self, config: &StoreConfig) -> Result<(), OpenError> {
        self.client.set_access(&Config::from_section(&config.options)?).await.map_err(OpenError::caused_by)
    }
}
