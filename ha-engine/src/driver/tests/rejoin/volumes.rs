//! A node whose volume disappears while its agent runs.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use serde_json::{Map, Value};

use crate::driver::tests::{Cluster, is_leader, settings};
use crate::settings::{EffectiveSettings, InCode, Membership, SettingsError, SettingsSource};

#[derive(Debug)]
struct VolumeSettings(InCode, Mutex<Membership>);

#[async_trait]
impl SettingsSource for VolumeSettings {
    fn effective(&self, dynamic: &Map<String, Value>) -> Result<Arc<EffectiveSettings>, SettingsError> {
        self.0.effective(dynamic)
    }

    fn reload_local(&self) -> Result<bool, SettingsError> {
        Ok(false)
    }

    fn initial_dynamic(&self) -> Map<String, Value> {
        self.0.initial_dynamic()
    }

    fn has_dynamic_cache(&self) -> bool {
        false
    }

    async fn membership(&self) -> Membership {
        self.1.lock().expect("the mutex is not poisoned").clone()
    }

    fn store_dynamic_cache(&self, _: &Map<String, Value>) -> Result<(), SettingsError> {
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn node_is_cloned_only_once_its_volume_is_back() {
    let cluster = Cluster::new();
    let a = cluster.node("a").await;
    cluster.until(Duration::from_secs(30), "a leads", || is_leader(&a)).await;
    let host = Arc::new(VolumeSettings(settings("b"), Mutex::new(Membership::VolumeMissing("/data is not mounted".to_owned()))));
    let b = cluster.run(cluster.agent_with(Arc::clone(&host) as _, host.0.settings(), "b")).await;

    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(b.handle.snapshot().message.contains("/data is not mounted"), "{}", b.handle.snapshot().message);
    assert_eq!(
        b.handle.reinitialize(false, false).await.expect("the engine runs").map(|refusal| refusal.to_string()).as_deref(),
        Some("/data is not mounted")
    );
    assert!(!cluster.world.server("b").has_data);

    *host.1.lock().expect("the mutex is not poisoned") = Membership::Recorded("/etc/node.member".into());
    cluster.until(Duration::from_secs(30), "b follows", || cluster.world.server("b").following.as_deref() == Some("a")).await;
}
