//! Registry factories for the `etcd3` and `etcd` sections. The two etcd APIs have separate key spaces.

use std::sync::Arc;

use async_trait::async_trait;
use dcs_core::Dcs;
use dcs_core::registry::{Backend, Factory, KeyValueBackend, OpenError, Participant, StoreConfig, StoreUrl};
use dcs_core::tls::probe::Probe;

use crate::endpoint::Scheme;
use crate::v2::{self, EtcdV2};
use crate::{Config, Etcd};

const OPTIONS: &[&str] = &[
    "host",
    "hosts",
    "port",
    "url",
    "proxy",
    "use_proxies",
    "srv",
    "discovery_srv",
    "srv_domain",
    "srv_suffix",
    "protocol",
    "username",
    "password",
    "cacert",
    "cert",
    "key",
    "version_prefix",
];

/// Opens the section `etcd3`, or `etcd3://host:2379,other:2379/namespace`.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct EtcdFactory;

impl EtcdFactory {
    /// Creates the factory, to be passed to [`Registry::with`](dcs_core::registry::Registry::with).
    pub const fn new() -> Self {
        Self
    }
}

#[async_trait]
impl Factory for EtcdFactory {
    fn section(&self) -> &'static str {
        "etcd3"
    }

    fn options(&self) -> Option<&'static [&'static str]> {
        Some(OPTIONS)
    }

    fn check(&self, config: &StoreConfig) -> Result<(), OpenError> {
        Config::from_section(&config.options)?;
        Ok(())
    }

    async fn open(&self, config: &StoreConfig) -> Result<Box<dyn Backend>, OpenError> {
        let client = Arc::new(Etcd::new(Config::from_section(&config.options)?, config.timing, Arc::clone(&config.clock)));
        Ok(Box::new(EtcdBackend { clusters: KeyValueBackend::new(Arc::clone(&client) as _, config), client }))
    }

    fn is_same_store(&self, former: &StoreConfig, now: &StoreConfig) -> Result<bool, OpenError> {
        Ok(Config::from_section(&former.options)?.shares_servers_with(&Config::from_section(&now.options)?))
    }

    fn read_url(&self, url: &StoreUrl) -> Result<StoreConfig, OpenError> {
        Ok(config_of(url))
    }
}

/// Opens the section `etcd`, or `etcd://host:2379/namespace`: the v2 API.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct EtcdV2Factory;

impl EtcdV2Factory {
    /// Creates the factory, to be passed to [`Registry::with`](dcs_core::registry::Registry::with).
    pub const fn new() -> Self {
        Self
    }
}

#[async_trait]
impl Factory for EtcdV2Factory {
    fn section(&self) -> &'static str {
        "etcd"
    }

    fn options(&self) -> Option<&'static [&'static str]> {
        Some(OPTIONS)
    }

    fn check(&self, config: &StoreConfig) -> Result<(), OpenError> {
        v2::Config::from_section(&config.options)?;
        Ok(())
    }

    async fn open(&self, config: &StoreConfig) -> Result<Box<dyn Backend>, OpenError> {
        let client = Arc::new(EtcdV2::new(v2::Config::from_section(&config.options)?, config.timing, Arc::clone(&config.clock)));
        Ok(Box::new(EtcdBackend { clusters: KeyValueBackend::new(Arc::clone(&client) as _, config), client }))
    }

    fn is_same_store(&self, former: &StoreConfig, now: &StoreConfig) -> Result<bool, OpenError> {
        Ok(v2::Config::from_section(&former.options)?.shares_servers_with(&v2::Config::from_section(&now.options)?))
    }

    fn read_url(&self, url: &StoreUrl) -> Result<StoreConfig, OpenError> {
        Ok(config_of(url))
    }
}

fn config_of(url: &StoreUrl) -> StoreConfig {
    match url.addresses(2379).as_slice() {
        [only] => url.config([("host", only.as_str().into())]),
        all => url.config([("hosts", all.into())]),
    }
}

async fn tls_mismatch(config: &StoreConfig) -> Option<String> {
    let probe = Probe { request: "GET /version HTTP/1.1\r\nHost: etcd\r\n\r\n", response: "HTTP/1.1 200", option: "protocol" };
    let servers = Config::from_section(&config.options).ok()?.endpoints.into_iter();
    probe.mismatch(servers.map(|server| (server.host, server.port, server.scheme == Scheme::Https)).collect()).await
}

#[derive(Debug)]
struct EtcdBackend<C> {
    clusters: KeyValueBackend,
    client: Arc<C>,
}

#[async_trait]
impl Backend for EtcdBackend<Etcd> {
    fn dcs(&self, participant: &Participant) -> Arc<dyn Dcs> {
        self.clusters.dcs(participant)
    }

    async fn mismatch(&self, config: &StoreConfig) -> Option<String> {
        tls_mismatch(config).await
    }

    async fn reload(&self, config: &StoreConfig) -> Result<(), OpenError> {
        self.client.set_access(&Config::from_section(&config.options)?).await.map_err(OpenError::caused_by)
    }
}

#[async_trait]
impl Backend for EtcdBackend<EtcdV2> {
    fn dcs(&self, participant: &Participant) -> Arc<dyn Dcs> {
        self.clusters.dcs(participant)
    }

    async fn mismatch(&self, config: &StoreConfig) -> Option<String> {
        tls_mismatch(config).await
    }

    async fn reload(&self, config: &StoreConfig) -> Result<(), OpenError> {
        self.client.set_access(&v2::Config::from_section(&config.options)?).await.map_err(OpenError::caused_by)
    }
}
