//! An agent starts next to a primary that a previous agent left running, while the store is down.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::fault::Connection;
use serde_json::{Map, Value, json};

use super::{Agent, Cluster, settings};
use crate::driver::handle::Command;
use crate::settings::{EffectiveSettings, InCode, SettingsError, SettingsSource};

const SECOND: Duration = Duration::from_secs(1);

/// The settings of a node that has kept this dynamic configuration.
#[derive(Debug)]
struct Member(InCode, Map<String, Value>);

impl SettingsSource for Member {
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

/// A cluster whose leader `a` has lost its agent, and the next agent of it, which cannot reach the store.
async fn abandoned(more: Value) -> (Cluster, Agent) {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.of_three().await;
    a.task.abort();
    let mut dynamic = json!({"ttl": 30, "loop_wait": 10, "retry_timeout": 10}).as_object().cloned().unwrap_or_default();
    dynamic.extend(more.as_object().cloned().unwrap_or_default());
    let source = Member(settings("a"), dynamic);
    let effective = source.effective(&source.initial_dynamic()).expect("usable");
    let next = cluster.agent_with(Arc::new(source), effective, "a");
    next.plan.set_connection(Connection::Silent);
    (cluster, next)
}

fn is_writable(cluster: &Cluster) -> bool {
    cluster.world.writable().contains(&"a".to_owned())
}

#[tokio::test(start_paused = true)]
async fn without_word_of_its_lease_the_primary_is_stopped_when_the_store_does_not_answer_in_time() {
    let (cluster, mut agent) = abandoned(json!({})).await;
    let start = tokio::spawn(async move { agent.engine.start().await });
    tokio::time::sleep(SECOND * 9).await;
    assert!(is_writable(&cluster), "the store has its time");
    cluster.until(SECOND * 3, "it has stopped", || !is_writable(&cluster)).await;
    cluster.until(SECOND * 3, "it can be read from", || cluster.world.server("a").running).await;
    assert!(!start.is_finished(), "the agent goes on waiting for the store");
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_the_former_agent_has_left_word_of_is_made_use_of() {
    let (cluster, mut agent) = abandoned(json!({})).await;
    let until = cluster.clock.now() + SECOND * 20;
    *agent.guard.left.lock().expect("free") = Some(until);
    drop(tokio::spawn(async move { agent.engine.start().await }));
    tokio::time::sleep(SECOND * 19).await;
    assert!(is_writable(&cluster));
    cluster.until(SECOND * 2, "it has stopped", || !is_writable(&cluster)).await;
}

#[tokio::test(start_paused = true)]
async fn a_store_that_comes_back_in_time_leaves_the_primary_alone() {
    let (cluster, mut agent) = abandoned(json!({})).await;
    let (plan, starts) = (agent.plan.clone(), cluster.world.server("a").starts);
    let started = tokio::spawn(async move { agent.engine.start().await.map(|()| agent) });
    tokio::time::sleep(SECOND * 5).await;
    plan.set_connection(Connection::Up);
    let agent = started.await.expect("it ends").expect("nothing is in the way");
    let run = tokio::spawn(agent.engine.run());
    tokio::time::sleep(SECOND * 60).await;
    assert!(is_writable(&cluster));
    assert_eq!(cluster.world.server("a").starts, starts, "it was never started again");
    agent.handle.send(Command::Shutdown).await.expect("it runs");
    run.await.expect("it ends");
}

#[tokio::test(start_paused = true)]
async fn in_maintenance_mode_the_primary_goes_on() {
    let (cluster, mut agent) = abandoned(json!({"pause": true})).await;
    drop(tokio::spawn(async move { agent.engine.start().await }));
    tokio::time::sleep(SECOND * 120).await;
    assert!(is_writable(&cluster));
}

#[tokio::test(start_paused = true)]
async fn a_primary_that_was_never_part_of_a_cluster_goes_on() {
    let cluster = Cluster::new();
    cluster.world.change("a", |server| (server.data, server.running, server.primary, server.timeline) = (true, true, true, 1));
    let mut agent = cluster.agent(settings("a"), "a");
    agent.plan.set_connection(Connection::Silent);
    drop(tokio::spawn(async move { agent.engine.start().await }));
    tokio::time::sleep(SECOND * 120).await;
    assert!(is_writable(&cluster));
}

#[tokio::test(start_paused = true)]
async fn an_agent_that_finds_another_one_of_its_node_running_leaves_the_primary_to_it() {
    let (cluster, mut agent) = abandoned(json!({})).await;
    cluster.world.change("a", |server| server.has_namesake = true);
    drop(tokio::spawn(async move { agent.engine.start().await }));
    tokio::time::sleep(SECOND * 120).await;
    assert!(is_writable(&cluster));
}
