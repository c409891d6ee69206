//! The factory for the `kubernetes` configuration section.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use dcs_core::forks::Forks;
use dcs_core::registry::{Backend, Factory, OpenError, Participant, Purpose, StoreConfig};
use dcs_core::{Clock, Dcs, Deadline, Error, Timing};
use serde_json::{Map, Value};

use crate::host_client::HostClient;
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

    /// A factory whose stores send every request through the host's `client`, and so share its connections and credentials. The options
    /// `context`, `cacert` and `bypass_api_service` then have no effect. The namespace is still that of the section.
    ///
    /// Build the client with `default_retry` off. Otherwise it repeats a write after a 503 or 504 response, and a conditional write that
    /// was applied can be reported as refused.
    pub fn with_client(client: kube::Client) -> impl Factory {
        WithClient(HostClient::new(client))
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
        open(config, None)
    }

    fn is_same_store(&self, former: &StoreConfig, now: &StoreConfig) -> Result<bool, OpenError> {
        Ok(Config::from_section(&options(former))?.shares_servers_with(&Config::from_section(&options(now))?))
    }
}

/// [`KubernetesFactory`] with the host's client.
struct WithClient(HostClient);

#[async_trait]
impl Factory for WithClient {
    fn section(&self) -> &'static str {
        KubernetesFactory.section()
    }

    fn options(&self) -> Option<&'static [&'static str]> {
        KubernetesFactory.options()
    }

    fn check(&self, config: &StoreConfig) -> Result<(), OpenError> {
        KubernetesFactory.check(config)
    }

    async fn open(&self, config: &StoreConfig) -> Result<Box<dyn Backend>, OpenError> {
        open(config, Some(self.0.clone()))
    }

    fn is_same_store(&self, _: &StoreConfig, _: &StoreConfig) -> Result<bool, OpenError> {
        Ok(true)
    }
}

fn open(config: &StoreConfig, host_client: Option<HostClient>) -> Result<Box<dyn Backend>, OpenError> {
    let who = if config.purpose == Purpose::Member { Who::Agent } else { Who::ControlTool };
    let clusters = Forks::new(read(config, host_client.clone())?);
    Ok(Box::new(Open { clusters, host_client, who, clock: Arc::clone(&config.clock) }))
}

fn read(config: &StoreConfig, host_client: Option<HostClient>) -> Result<Config, OpenError> {
    let config = Config::from_section(&options(config))?;
    Ok(match host_client {
        Some(client) => config.with_host_client(client),
        None => config,
    })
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
    host_client: Option<HostClient>,
    who: Who,
    clock: Arc<dyn Clock>,
}

impl Open {
    fn cluster(&self, participant: &Participant) -> Arc<Kubernetes> {
        let Participant { scope, name, timing, group, .. } = participant;
        let who = if participant.is_tool() { Who::ControlTool } else { self.who };
        self.clusters.add(|config| Kubernetes::new(config, scope, *group, name.clone(), *timing, Arc::clone(&self.clock), who))
    }
}

#[async_trait]
impl Backend for Open {
    fn dcs(&self, participant: &Participant) -> Arc<dyn Dcs> {
        self.cluster(participant)
    }

    async fn clusters(&self, _: Option<&str>, deadline: Deadline) -> Result<BTreeSet<String>, Error> {
        self.cluster(&Participant::new("any", "", Timing::default())).list_scopes(deadline).await
    }

    async fn reload(&self, config: &StoreConfig) -> Result<(), OpenError> {
        let config = read(config, self.host_client.clone())?;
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
