//! `--store`: converts the URL of an external store into its configuration section and files.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use dcs_core::registry::{Registry, StoreConfig};
use ha_engine::settings::values;

use super::Files;
use crate::install::cluster::Store;
use crate::install::directory;

/// Parses `url`, and adds its secrets and the TLS files that it names to `shared`.
pub(super) fn read(url: &str, registry: &Registry, shared: &mut Files) -> Result<Store> {
    let config = registry.read_url(url).context("cannot use --store")?;
    ensure!(config.section != "raft", "embedded Raft needs no URL\n\nhint: omit --store");
    ensure!(config.section != "kubernetes", "the Kubernetes store needs pods\n\nhint: install the Helm chart");
    registry.check(&config).context("cannot use --store")?;
    let StoreConfig { section, options, namespace, .. } = config;
    let mut store = Store { section, namespace, options, secrets: BTreeMap::new(), files: Vec::new() };
    for option in ["password", "token", "key_password"] {
        if let Some(secret) = store.options.shift_remove(option).map(|secret| values::text(&secret)) {
            ensure!(!secret.trim().is_empty() && !secret.contains(char::is_control), "the `{option}` of --store must be one line of text");
            let file = format!("store.{option}");
            shared.insert(file.clone(), secret + "\n");
            store.secrets.insert(option.to_owned(), file);
        }
    }
    for (option, file) in [("cacert", "store-ca.crt"), ("cert", "store.crt"), ("key", "store.key")] {
        if let Some(path) = store.options.get_mut(option) {
            shared.insert(file.to_owned(), directory::read(&values::text(path)).with_context(|| format!("the `{option}` of --store"))?);
            store.files.push(file.to_owned());
            *path = file.into();
        }
    }
    // The URL of a Consul agent or a ZooKeeper ensemble supplies these options as strings, but validation requires booleans.
    for option in ["use_ssl", "verify", "register_service"] {
        if let Some(switch) = store.options.get(option).and_then(values::bool_word) {
            store.options.insert(option.to_owned(), switch.into());
        }
    }
    Ok(store)
}
