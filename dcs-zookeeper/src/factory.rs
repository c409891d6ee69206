//! Factories for the `zookeeper` and `exhibitor` sections. Both open the same store and differ only in the source of the server list.

use std::sync::Arc;

use async_trait::async_trait;
use dcs_core::Dcs;
use dcs_core::options::OptionError;
use dcs_core::registry::{Backend, Factory, KeyValueBackend, OpenError, Participant, StoreConfig, StoreUrl};
use dcs_core::tls::probe::Probe;
use serde_json::{Map, Value};

use crate::config::Source;
use crate::{Config, ZooKeeper};

/// Opens the section `zookeeper`, or `zookeeper://host:2181,other:2181/namespace`.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct ZooKeeperFactory;

impl ZooKeeperFactory {
    /// Creates the factory, for [`Registry::with`](dcs_core::registry::Registry::with).
    pub const fn new() -> Self {
        Self
    }
}

#[async_trait]
impl Factory for ZooKeeperFactory {
    fn section(&self) -> &'static str {
        "zookeeper"
    }

    fn options(&self) -> Option<&'static [&'static str]> {
        Some(&["hosts", "use_ssl", "cacert", "cert", "key", "key_password", "verify", "set_acls", "auth_data", "exhibitor"])
    }

    fn check(&self, config: &StoreConfig) -> Result<(), OpenError> {
        Config::from_section(&config.options)?;
        Ok(())
    }

    async fn open(&self, config: &StoreConfig) -> Result<Box<dyn Backend>, OpenError> {
        open(config, Config::from_section)
    }

    fn is_same_store(&self, former: &StoreConfig, now: &StoreConfig) -> Result<bool, OpenError> {
        Ok(Config::from_section(&former.options)?.shares_servers_with(&Config::from_section(&now.options)?))
    }

    fn read_url(&self, url: &StoreUrl) -> Result<StoreConfig, OpenError> {
        Ok(url.config([("hosts", url.addresses(2181).into())]))
    }
}

/// Opens the section `exhibitor`, or `exhibitor://host:8181/namespace`.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct ExhibitorFactory;

impl ExhibitorFactory {
    /// Creates the factory, for [`Registry::with`](dcs_core::registry::Registry::with).
    pub const fn new() -> Self {
        Self
    }
}

#[async_trait]
impl Factory for ExhibitorFactory {
    fn section(&self) -> &'static str {
        "exhibitor"
    }

    fn options(&self) -> Option<&'static [&'static str]> {
        Some(&["hosts", "port", "poll_interval", "use_ssl", "cacert", "cert", "key", "key_password", "verify", "set_acls", "auth_data"])
    }

    fn check(&self, config: &StoreConfig) -> Result<(), OpenError> {
        Config::from_exhibitor_section(&config.options)?;
        Ok(())
    }

    async fn open(&self, config: &StoreConfig) -> Result<Box<dyn Backend>, OpenError> {
        open(config, Config::from_exhibitor_section)
    }

    fn is_same_store(&self, former: &StoreConfig, now: &StoreConfig) -> Result<bool, OpenError> {
        Ok(Config::from_exhibitor_section(&former.options)?.shares_servers_with(&Config::from_exhibitor_section(&now.options)?))
    }

    fn read_url(&self, url: &StoreUrl) -> Result<StoreConfig, OpenError> {
        let port = url.hosts.iter().find_map(|(_, port)| *port).unwrap_or(8181);
        if url.hosts.iter().any(|(_, other)| other.is_some_and(|other| other != port)) {
            return Err(OpenError::new("all hosts of an `exhibitor` URL must have the same port"));
        }
        Ok(url.config([("hosts", url.hosts.iter().map(|(host, _)| host.as_str()).collect()), ("port", port.into())]))
    }
}

/// The parser for the `zookeeper` or the `exhibitor` section.
type Read = fn(&Map<String, Value>) -> Result<Config, OptionError>;

fn open(config: &StoreConfig, read: Read) -> Result<Box<dyn Backend>, OpenError> {
    let client = Arc::new(ZooKeeper::new(read(&config.options)?, config.timing, Arc::clone(&config.clock)));
    Ok(Box::new(Open { clusters: KeyValueBackend::new(Arc::clone(&client) as _, config), client, read }))
}

#[derive(Debug)]
struct Open {
    clusters: KeyValueBackend,
    client: Arc<ZooKeeper>,
    read: Read,
}

#[async_trait]
impl Backend for Open {
    fn dcs(&self, participant: &Participant) -> Arc<dyn Dcs> {
        self.clusters.dcs(participant)
    }

    async fn mismatch(&self, config: &StoreConfig) -> Option<String> {
        let Config { source: Source::Hosts(hosts), access, .. } = (self.read)(&config.options).ok()? else { return None };
        let probe = Probe { request: "srvr", response: "Zookeeper version", option: "use_ssl" };
        probe.mismatch(hosts.into_iter().map(|host| (host.name, host.port, access.tls.is_some())).collect()).await
    }

    async fn reload(&self, config: &StoreConfig) -> Result<(), OpenError> {
        self.client.set_access(&(self.read)(&config.options)?).await.map_err(OpenError::caused_by)
    }
}
