//! Builds the configuration of a node in code, without a file.

use std::path::Path;

use dcs_core::Timing;
use dcs_core::registry::StoreConfig;
use serde_json::{Map, Value, json};

use super::{Tls, path, texts};
use crate::config::{ConfigError, KeyError, KeyPlace, LocalConfig, node, review, stores, validate::validate_built_node};

/// Whether commits wait for standbys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Replication {
    /// Commits do not wait, so a failover can lose the latest ones.
    Asynchronous,
    /// Commits wait for a standby as long as one is available.
    Synchronous,
    /// Commits wait for a standby, and block while none is available.
    StrictSynchronous,
    /// Commits wait for any one of the standbys.
    Quorum,
}

/// A builder for the settings of a node, from [`LocalConfig::builder`]. Settings described as initial apply when the cluster is created;
/// [`Client::patch_config`](crate::control::Client::patch_config) changes them later.
#[derive(Debug)]
#[must_use = "call `build` to get the configuration"]
pub struct NodeBuilder(LocalConfig);

impl LocalConfig {
    /// Starts to build the configuration of the member `name` of the cluster `scope`. It needs at least
    /// [`postgres`](NodeBuilder::postgres), [`rest_api`](NodeBuilder::rest_api), the superuser, the replication user and a store.
    pub fn builder(scope: &str, name: &str) -> NodeBuilder {
        let node = NodeBuilder(Self::empty()).set(&["scope"], scope).set(&["name"], name);
        // With checksums and `pg_rewind`, a former primary can rejoin without a new base backup.
        node.set(&["bootstrap", "initdb"], json!(["data-checksums"])).set(&["bootstrap", "dcs", "postgresql", "use_pg_rewind"], true)
    }
}

impl NodeBuilder {
    fn set(self, path: &[&str], value: impl Into<Value>) -> Self {
        Self(self.0.with_setting(path, value))
    }

    fn user(self, path: &[&str], username: &str, password: &str) -> Self {
        self.set(path, json!({"username": username, "password": password}))
    }

    /// Sets the store. This is not needed with [`AgentBuilder::store`](crate::AgentBuilder::store).
    pub fn store(self, store: impl Into<StoreConfig>) -> Self {
        Self(self.0.with_store(store))
    }

    /// Sets the `host:port` at which other nodes and clients reach PostgreSQL, and its data directory.
    pub fn postgres(self, address: impl ToString, data_dir: impl AsRef<Path>) -> Self {
        self.set(&["postgresql", "connect_address"], address.to_string()).set(&["postgresql", "data_dir"], path(data_dir.as_ref()))
    }

    /// Sets PostgreSQL's listen address, such as `0.0.0.0:5432`. The default is the address of [`postgres`](Self::postgres).
    pub fn postgres_listen(self, address: impl ToString) -> Self {
        self.set(&["postgresql", "listen"], address.to_string())
    }

    /// Sets the `host:port` at which other nodes and clients reach the REST API.
    pub fn rest_api(self, address: impl ToString) -> Self {
        self.set(&["restapi", "connect_address"], address.to_string())
    }

    /// Sets the REST API's listen address, such as `0.0.0.0:8008`. The default is the address of [`rest_api`](Self::rest_api).
    pub fn rest_listen(self, address: impl ToString) -> Self {
        self.set(&["restapi", "listen"], address.to_string())
    }

    fn with_default_listen_address(self, section: &str) -> Self {
        let listen = self.0.value(&format!("{section}.listen"));
        match self.0.value(&format!("{section}.connect_address")).cloned() {
            Some(address) if listen.is_none() => self.set(&[section, "listen"], address),
            _ => self,
        }
    }

    /// Sets the directory of `initdb` and `postgres`. The default is to search `PATH`.
    pub fn bin_dir(self, directory: impl AsRef<Path>) -> Self {
        self.set(&["postgresql", "bin_dir"], path(directory.as_ref()))
    }

    /// Sets the password file that the agent writes. Nodes that share a user account need one each.
    pub fn pgpass(self, file: impl AsRef<Path>) -> Self {
        self.set(&["postgresql", "pgpass"], path(file.as_ref()))
    }

    /// Sets PostgreSQL's superuser.
    pub fn superuser(self, username: &str, password: &str) -> Self {
        self.user(&["postgresql", "authentication", "superuser"], username, password)
    }

    /// Sets the user that standbys connect as.
    pub fn replication_user(self, username: &str, password: &str) -> Self {
        self.user(&["postgresql", "authentication", "replication"], username, password)
    }

    /// Sets the lines of `pg_hba.conf`. They must admit the superuser and the replication user from every node.
    pub fn pg_hba(self, lines: impl IntoIterator<Item = impl ToString>) -> Self {
        self.set(&["postgresql", "pg_hba"], texts(lines))
    }

    /// Sets a PostgreSQL parameter. A parameter that all members must share, such as `max_connections`, is an initial setting.
    pub fn parameter(self, name: &str, value: impl Into<Value>) -> Self {
        let is_shared = ha_engine::settings::cluster_wide::find(name).is_some();
        self.set(&["bootstrap", "dcs", "postgresql", "parameters", name][if is_shared { 0 } else { 2 }..], value)
    }

    /// Sets a tag, such as `nofailover`.
    pub fn tag(self, name: &str, value: impl Into<Value>) -> Self {
        self.set(&["tags", name], value)
    }

    /// Sets the site of this node.
    pub fn site(self, site: &str) -> Self {
        self.set(&["site"], site)
    }

    /// Sets the credentials that modifying REST requests need.
    pub fn rest_credentials(self, username: &str, password: &str) -> Self {
        self.user(&["restapi", "authentication"], username, password)
    }

    /// Serves the REST API with the identity of `tls`, and verifies the other members with its CA.
    pub fn rest_tls(self, tls: &Tls) -> Self {
        // If `tls` has no identity, this invalid value makes `build` fail instead of serving plain HTTP.
        let node = self.set(&["restapi", "certfile"], json!([]));
        tls.keys(["cafile", "certfile", "keyfile"]).fold(node, |node, (key, file)| node.set(&["restapi", key], file))
    }

    /// Sets the initial replication mode. The default is asynchronous.
    pub fn replication(self, mode: Replication) -> Self {
        let synchronous = if mode == Replication::Quorum { json!("quorum") } else { json!(mode != Replication::Asynchronous) };
        let node = self.set(&["bootstrap", "dcs", "synchronous_mode"], synchronous);
        node.set(&["bootstrap", "dcs", "synchronous_mode_strict"], mode == Replication::StrictSynchronous)
    }

    /// Sets the initial timing, in whole seconds. A `ttl` below 20 seconds selects the fast profile.
    pub fn timing(self, Timing { ttl, loop_wait, retry_timeout }: Timing) -> Self {
        let node = self.set(&["bootstrap", "dcs", "quorate", "low_ttl"], ttl.as_secs() < 20);
        let times = [("ttl", ttl), ("loop_wait", loop_wait), ("retry_timeout", retry_timeout)];
        times.into_iter().fold(node, |node, (key, time)| node.set(&["bootstrap", "dcs", key], time.as_secs()))
    }

    /// Checks the settings by the rules of `--validate-config`, without reading a file or contacting a server. It also accepts loopback
    /// addresses and a node without a store. [`validate`](crate::config::validate()) inspects the host as well.
    ///
    /// # Errors
    ///
    /// A setting is missing or unusable. The error names its key in `patroni.yml`.
    pub fn build(self) -> Result<LocalConfig, ConfigError> {
        let local = self.with_default_listen_address("postgresql").with_default_listen_address("restapi").0;
        let (settings, _) = node::effective(&local, &Map::new())?;
        let initial = settings.bootstrap.map(|bootstrap| bootstrap.dcs).unwrap_or_default();
        if let Some(mistake) = review::mistakes(&initial).into_iter().find(|mistake| mistake.is_invalid) {
            return Err(KeyError { key: "bootstrap.dcs".to_owned(), place: KeyPlace::Unknown, problem: mistake.text, hint: None }.into());
        }
        if let Ok(store) = local.store() {
            stores::check(&store)?;
        }
        let findings = validate_built_node(&local);
        if let Some(first) = findings.first() {
            // Each finding begins with its key.
            let key = first.split(' ').next().unwrap_or_default().trim_matches('`').to_owned();
            return Err(KeyError { key, place: KeyPlace::Unknown, problem: findings.join("\n"), hint: None }.into());
        }
        Ok(local)
    }
}
