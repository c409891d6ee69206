//! The factory for the `kubernetes` configuration section.

use std::sync::Arc;

use async_trait::async_trait;
use dcs_core::forks::Forks;
use dcs_core::registry::{Backend, Factory, OpenError, Participant, Purpose, StoreConfig};
use dcs_core::{Clock, Dcs};
use serde_json::{Map, Value};

use crate::{Config, Kubernetes, Who};

/// Opens the section `kubernetes`. It has no URL form.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct KubernetesFactory;

impl KubernetesFactory {
    /// Creates the factory, for [`Registry::with`](dcs_core::registry::Registry::with).
    pub const fn new() -> Self {
        Self
    }
}

#[async_trait]
impl Factory for KubernetesFactory {
    fn section(&self) -> &'static str {
        "kubernetes"
    }

    fn options(&self) -> Option<&'static [&'static str]> {
        Some(&[
            "namespace",
            "labels",
            "scope_label",
            "role_label",
            "leader_label_value",
            "follower_label_value",
            "standby_leader_label_value",
            "tmp_role_label",
            "bootstrap_labels",
            "use_endpoints",
            "pod_ip",
            "ports",
            "cacert",
            "bypass_api_service",
            "retriable_http_codes",
            "context",
        ])
    }

    fn check(&self, config: &StoreConfig) -> Result<(), OpenError> {
        Config::from_section(&options(config))?;
        Ok(())
    }

    async fn open(&self, config: &StoreConfig) -> Result<Box<dyn Backend>, OpenError> {
        let who = if config.purpose == Purpose::Member { Who::Agent } else { Who::ControlTool };
        Ok(Box::new(Open { clusters: Forks::new(Config::from_section(&options(config))?), who, clock: Arc::clone(&config.clock) }))
    }

    fn is_same_store(&self, former: &StoreConfig, now: &StoreConfig) -> Result<bool, OpenError> {
        Ok(Config::from_section(&options(former))?.shares_servers_with(&Config::from_section(&options(now))?))
    }
}

/// Returns the section's options. A top-level `namespace` overrides the section's Kubernetes namespace.
fn options(config: &StoreConfig) -> Map<String, Value> {
    let mut options = config.options.clone();
    options.extend(config.namespace.iter().map(|namespace| ("namespace".to_owned(), namespace.as_str().into())));
    options
}

/// The opened backend. Each participant gets its own client, because a client's watches select a single cluster.
#[derive(Debug)]
struct Open {
    clusters: Forks<Kubernetes, Config>,
    who: Who,
    clock: Arc<dyn Clock>,
}

#[async_trait]
impl Backend for Open {
    fn dcs(&self, participant: &Participant) -> Arc<dyn Dcs> {
        let Participant { scope, name, timing, group, .. } = participant;
        self.clusters.add(|config| Kubernetes::new(config, scope, *group, name.clone(), *timing, Arc::clone(&self.clock), self.who))
    }

    async fn reload(&self, config: &StoreConfig) -> Result<(), OpenError> {
        let config = Config::from_section(&options(config))?;
        for cluster in self.clusters.reconfigure(|_| ()) {
            cluster.set_access(&config).await.map_err(OpenError::caused_by)?;
        }
        self.clusters.reconfigure(|next| *next = config);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn top_level_namespace_overrides_section_namespace() {
        let mut config = StoreConfig::new("kubernetes", Map::from_iter([("namespace".to_owned(), "inner".into())]));
        assert_eq!(options(&config)["namespace"], "inner");
        config.namespace = Some("outer".to_owned());
        assert_eq!(options(&config)["namespace"], "outer");
    }
}
