//! An agent starts next to a primary that a previous agent left running, while the store is down.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::fault::Connection;
use serde_json::{Map, Value, json};

use super::{Agent, Cluster, settings};
use crate::driver::handle::Command;
use crate::settings::{EffectiveSettings, InCode, SettingsError, SettingsSource};

const SECOND: Duration = Duration::from_secs(1);

/// The settings of a node with a cached dynamic configuration.
#[derive(Debug)]
struct CachedSettings(InCode, Map<String, Value>);

impl SettingsSource for CachedSettings {
    fn effective(&self, dynamic: &Map<String, Value>) -> Result<Arc<EffectiveSettings>, SettingsError> {
        self.0.effective(dynamic)
    }

    fn reload_local(&self) -> Result<bool, SettingsError> {
        Ok(false)
    }

    fn initial_dynamic(&self) -> Map<String, Value> {
        self.1.clone()
    }

    fn has_dynamic_cache(&self) -> bool {
        true
    }

    fn store_dynamic_cache(&self, _: &Map<String, Value>) -> Result<(), SettingsError> {
        Ok(())
    }
}

/// Returns a cluster whose leader `a` has lost its agent, and a new agent for `a` that cannot reach the store.
async fn abandoned(overrides: Value) -> (Cluster, Agent) {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.three_nodes().await;
    a.task.abort();
    let mut dynamic = json!({"ttl": 30, "loop_wait": 10, "retry_timeout": 10}).as_object().cloned().unwrap_or_default();
    dynamic.extend(overrides.as_object().cloned().unwrap_or_default());
    let source = CachedSettings(settings("a"), dynamic);
    let effective = source.effective(&source.initial_dynamic()).expect("usable");
    let next = cluster.agent_with(Arc::new(source), effective, "a");
    next.plan.set_connection(Connection::Silent);
    (cluster, next)
}

fn is_writable(cluster: &Cluster) -> bool {
    cluster.world.writable().contains(&"a".to_owned())
}

#[tokio::test(start_paused = true)]
async fn primary_with_unknown_lease_stops_after_store_timeout() {
    let (cluster, mut agent) = abandoned(json!({})).await;
    let start = tokio::spawn(async move { agent.engine.start().await });
    tokio::time::sleep(SECOND * 9).await;
    assert!(is_writable(&cluster), "the store has not timed out yet");
    cluster.until(SECOND * 3, "a has stopped", || !is_writable(&cluster)).await;
    cluster.until(SECOND * 3, "a runs read-only", || cluster.world.server("a").running).await;
    assert!(!start.is_finished(), "the agent keeps waiting for the store");
}

#[tokio::test(start_paused = true)]
async fn primary_runs_until_previous_agents_lease_ends() {
    let (cluster, mut agent) = abandoned(json!({})).await;
    let until = cluster.clock.now() + SECOND * 20;
    *agent.guard.previous_deadline.lock().expect("the mutex is not poisoned") = Some(until);
    drop(tokio::spawn(async move { agent.engine.start().await }));
    tokio::time::sleep(SECOND * 19).await;
    assert!(is_writable(&cluster));
    cluster.until(SECOND * 2, "a has stopped", || !is_writable(&cluster)).await;
}

#[tokio::test(start_paused = true)]
async fn primary_keeps_running_if_store_returns_in_time() {
    let (cluster, mut agent) = abandoned(json!({})).await;
    let (plan, starts) = (agent.plan.clone(), cluster.world.server("a").starts);
    let started = tokio::spawn(async move { agent.engine.start().await.map(|()| agent) });
    tokio::time::sleep(SECOND * 5).await;
    plan.set_connection(Connection::Up);
    let agent = started.await.expect("the start completes").expect("the engine starts");
    let run = tokio::spawn(agent.engine.run());
    tokio::time::sleep(SECOND * 60).await;
    assert!(is_writable(&cluster));
    assert_eq!(cluster.world.server("a").starts, starts, "a was not restarted");
    agent.handle.send(Command::Shutdown).await.expect("the engine runs");
    run.await.expect("the engine exits");
}

#[tokio::test(start_paused = true)]
async fn primary_keeps_running_in_maintenance_mode() {
    let (cluster, mut agent) = abandoned(json!({"pause": true})).await;
    drop(tokio::spawn(async move { agent.engine.start().await }));
    tokio::time::sleep(SECOND * 120).await;
    assert!(is_writable(&cluster));
}

#[tokio::test(start_paused = true)]
async fn primary_that_never_joined_cluster_keeps_running() {
    let cluster = Cluster::new();
    cluster.world.change("a", |server| (server.has_data, server.running, server.primary, server.timeline) = (true, true, true, 1));
    let mut agent = cluster.agent(settings("a"), "a");
    agent.plan.set_connection(Connection::Silent);
    drop(tokio::spawn(async move { agent.engine.start().await }));
    tokio::time::sleep(SECOND * 120).await;
    assert!(is_writable(&cluster));
}

#[tokio::test(start_paused = true)]
async fn duplicate_agent_leaves_primary_running() {
    let (cluster, mut agent) = abandoned(json!({})).await;
    cluster.world.change("a", |server| server.has_duplicate_agent = true);
    drop(tokio::spawn(async move { agent.engine.start().await }));
    tokio::time::sleep(SECOND * 120).await;
    assert!(is_writable(&cluster));
}
