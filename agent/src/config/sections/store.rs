//! Selects the store and reads its section.

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use dcs_core::registry::Registry;
use serde_json::{Map, Value};

use crate::config::error::{KeyError, KeyPlace};
use crate::config::section::Section;
use crate::config::tree::{Places, join};

/// The names of the store sections, in order of precedence.
pub(crate) const STORES: [&str; 7] = ["consul", "etcd", "etcd3", "exhibitor", "kubernetes", "raft", "zookeeper"];

/// The store's section, and the settings common to all stores.
#[derive(Clone)]
pub struct StoreSettings {
    /// The name of the section.
    pub section: &'static str,
    /// The content of the section.
    pub options: Map<String, Value>,
    /// The prefix of all clusters; `service` by default.
    pub namespace: Option<String>,
    /// The name of the cluster.
    pub scope: String,
    /// The name of this member; empty for `quoratectl`.
    pub name: String,
    /// The other store sections that are configured but not used.
    pub ignored: Vec<&'static str>,
    places: Places,
    stores: Stores,
}

/// The store registry of a configuration. The wrapper keeps the types that hold it unwind safe; a registry is never changed in place.
#[derive(Clone)]
pub(crate) struct Stores(Arc<AssertUnwindSafe<Registry>>);

impl Stores {
    pub(crate) fn new(registry: Registry) -> Self {
        Self(Arc::new(AssertUnwindSafe(registry)))
    }

    /// Returns the name of every store section, in order of precedence: first Patroni's, whether built in or not, then the others.
    pub(crate) fn sections(&self) -> Vec<&'static str> {
        STORES.into_iter().chain(self.0.sections().into_iter().filter(|section| !STORES.contains(section))).collect()
    }
}

impl fmt::Debug for StoreSettings {
    /// Prints only the option names, because the values contain credentials.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreSettings")
            .field("section", &self.section)
            .field("options", &self.options.keys().collect::<Vec<_>>())
            .field("namespace", &self.namespace)
            .field("scope", &self.scope)
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

impl StoreSettings {
    /// Finds the store in the effective tree. `name` may be missing for `quoratectl`.
    pub(crate) fn read(root: &Section<'_>, places: &Places, stores: &Stores, needs_name: bool) -> Result<Self, KeyError> {
        let present: Vec<&'static str> = stores.sections().into_iter().filter(|section| root.map().contains_key(*section)).collect();
        let Some((&section, ignored)) = present.split_first() else {
            return Err(KeyError {
                key: String::new(),
                place: places.first_source().map_or(KeyPlace::Unknown, KeyPlace::Local),
                problem: format!(
                    "Can not find suitable configuration of distributed configuration store\nAvailable \
                     implementations: {}",
                    stores.0.sections().join(", ")
                ),
                hint: Some(
                    "for etcd, add a section `etcd3:` with `hosts: HOST:2379,HOST:2379`; for Consul, `consul:` with `host: HOST:8500`; for \
                     ZooKeeper, `zookeeper:` with `hosts: HOST:2181,HOST:2181`; for Kubernetes, `kubernetes:` with `labels`; without an \
                     external store, `raft:` with `self_addr: HOST:2222` and `partner_addrs: [HOST:2222, HOST:2222]`"
                        .to_owned(),
                ),
            });
        };
        Ok(Self {
            section,
            options: root.section(section)?.map(|section| section.map().clone()).unwrap_or_default(),
            namespace: root.text("namespace")?,
            scope: root.required_text("scope")?,
            name: if needs_name { root.required_text("name")? } else { root.text("name")?.unwrap_or_default() },
            ignored: ignored.to_vec(),
            places: places.clone(),
            stores: stores.clone(),
        })
    }

    /// Reads only the `raft` section, for commands that address Raft nodes rather than a cluster.
    pub(crate) fn read_raft(root: &Section<'_>, places: &Places, stores: &Stores) -> Result<Self, KeyError> {
        let Some(options) = root.section("raft")? else {
            return Err(KeyError {
                key: "raft".to_owned(),
                place: places.first_source().map_or(KeyPlace::Unknown, KeyPlace::Local),
                problem: "the `raft` section is missing: no Raft nodes are configured".to_owned(),
                hint: Some(
                    "add it with `self_addr` and `partner_addrs`, or set `PATRONI_RAFT_SELF_ADDR` and `PATRONI_RAFT_PARTNER_ADDRS`"
                        .to_owned(),
                ),
            });
        };
        Ok(Self {
            section: "raft",
            options: options.map().clone(),
            namespace: None,
            scope: String::new(),
            name: String::new(),
            ignored: Vec::new(),
            places: places.clone(),
            stores: stores.clone(),
        })
    }

    /// Returns the registry that opens this store.
    pub(crate) fn registry(&self) -> &Registry {
        &self.stores.0
    }

    /// Whether the store is one of Patroni's, and a file or a variable sets `key` in its section.
    pub(crate) fn is_set_in_patroni_section(&self, key: &str) -> bool {
        STORES.contains(&self.section) && self.places.contains(&join(self.section, key))
    }

    /// Returns an error about `key` in the store's section, or about the whole section if `key` is empty.
    pub fn error(&self, key: &str, problem: impl Into<String>) -> KeyError {
        let key = if key.is_empty() { self.section.to_owned() } else { join(self.section, key) };
        let place = self.places.nearest(&key).map_or(KeyPlace::Unknown, |place| KeyPlace::Local(place.clone()));
        KeyError { key, place, problem: problem.into(), hint: None }
    }
}
