//! A store that uses the host's `kube::Client`.

use std::sync::Arc;

use dcs_core::registry::{Participant, Registry};
use dcs_core::{Deadline, InitializeWrite, Timing};
use dcs_kubernetes::KubernetesFactory;
use dcs_kubernetes::kube::config::{KubeConfigOptions, Kubeconfig};
use dcs_kubernetes::kube::{Client, Config};
use serde_json::{Value, json};
use store_servers::Servers;
use store_servers::apiserver::{ADMIN, kubeconfig_for};

use crate::support::TIMING;
use crate::{Fixture, Outcome};

/// The section names no kubeconfig, so every request has to go through the client.
pub(super) async fn host_client_serves_elections_tools_and_the_cluster_list(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_config_maps(Arc::clone(&servers)).await?;
    let kubeconfig: Kubeconfig = serde_json::from_value(kubeconfig_for(servers.plan(0), servers.addresses()[0], &json!({"token": ADMIN})))?;
    let options = KubeConfigOptions { context: Some(kubeconfig.contexts[0].name.clone()), ..KubeConfigOptions::default() };
    let mut config = Config::from_custom_kubeconfig(kubeconfig, &options).await?;
    config.default_retry = false;
    let registry = Registry::new().with(KubernetesFactory::with_client(Client::try_from(config)?));
    let store = registry.open_section("kubernetes", Value::Object(fixture.section())).await?;

    // Without a working watch, `bob` would notice the free lock only after `loop_wait`.
    let timing = Timing::from_ttl(TIMING.ttl * 60);
    let alice = store.election("reports", "alice").timing(timing).start()?;
    let bob = store.election("reports", "bob").timing(timing).start()?;
    let leadership = alice.campaign().await?;
    assert!(bob.try_campaign().await?.is_none());
    let (next, resigned) = tokio::join!(tokio::time::timeout(TIMING.ttl * 3, bob.campaign()), leadership.resign());
    resigned?;
    assert_eq!(next??.fencing_token(), Some(2));

    let soon = || Deadline::after(TIMING.retry_timeout);
    for scope in ["orders", "users"] {
        let tool = store.dcs(&Participant::new(scope, "", TIMING));
        assert!(tool.initialize(InitializeWrite::CreateOnly, "7", soon()).await?.is_applied());
        assert!(!tool.initialize(InitializeWrite::CreateOnly, "8", soon()).await?.is_applied());
    }
    assert_eq!(Vec::from_iter(store.clusters(soon()).await?), ["orders", "users"]);
    Ok(())
}
