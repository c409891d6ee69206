//! Files that cannot be read or written must not block the loop.

use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::fault::Connection;
use dcs_core::model::Revision;
use serde_json::{Map, Value, json};

use super::{Cluster, Node, is_leader, settings};
use crate::settings::{EffectiveSettings, InCode, SettingsError, SettingsSource};

/// Configuration files that report a change on every reload. A reload blocks while the test holds the sender.
#[derive(Debug)]
struct ChangingFiles(InCode, Mutex<mpsc::Receiver<()>>);

impl ChangingFiles {
    fn new(files: InCode) -> (Self, mpsc::Sender<()>) {
        let (hang, ended) = mpsc::channel();
        (Self(files, Mutex::new(ended)), hang)
    }
}

impl SettingsSource for ChangingFiles {
    fn effective(&self, dynamic: &Map<String, Value>) -> Result<Arc<EffectiveSettings>, SettingsError> {
        self.0.effective(dynamic)
    }

    fn reload_local(&self) -> Result<bool, SettingsError> {
        // Nothing is ever sent.
        let _ = self.1.lock().expect("the mutex is not poisoned").recv();
        Ok(true)
    }

    fn initial_dynamic(&self) -> Map<String, Value> {
        self.0.initial_dynamic()
    }

    fn has_dynamic_cache(&self) -> bool {
        self.0.has_dynamic_cache()
    }

    fn store_dynamic_cache(&self, dynamic: &Map<String, Value>) -> Result<(), SettingsError> {
        self.0.store_dynamic_cache(dynamic)
    }
}

/// Writes a configuration that is identified by `number`.
async fn configure(node: &Node, number: i64) {
    let document = json!({"ttl": 30, "loop_wait": 10, "retry_timeout": 10, "maximum_lag_on_failover": number});
    let document = document.as_object().cloned().expect("an object");
    node.handle.dcs().set_config(&document, None, Deadline::after(Duration::from_secs(5))).await.expect("written");
    node.handle.wake();
}

#[tokio::test(start_paused = true)]
async fn leader_keeps_lock_while_applying_settings_blocks() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.three_nodes().await;
    let applied = || cluster.world.server("a").applied;
    configure(&a, 1).await;
    cluster.until(Duration::from_secs(5), "the settings are applied", || applied().ends_with(&[1])).await;

    cluster.world.change("a", |server| server.writes_block = true);
    configure(&a, 2).await;
    for _ in 0..90 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(is_leader(&a) && cluster.world.writable() == ["a"]);
    }
    configure(&a, 3).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert!(applied().ends_with(&[1]) && is_leader(&a));

    cluster.world.change("a", |server| server.writes_block = false);
    let took = cluster.until(Duration::from_secs(30), "the newest settings are applied", || applied().ends_with(&[1, 2, 3])).await;
    assert!(took < Duration::from_secs(1), "the end of the previous reload wakes the loop: {took:?}");
}

/// If the loop waited for the files, the lock would expire and the server would be stopped.
#[tokio::test(start_paused = true)]
async fn leader_keeps_lock_while_reading_configuration_hangs() {
    let cluster = Cluster::new();
    let files = settings("a");
    let effective = files.settings();
    let (source, hang) = ChangingFiles::new(files);
    let node = cluster.run(cluster.agent_with(Arc::new(source), effective, "a")).await;
    cluster.until(Duration::from_secs(30), "a leads", || is_leader(&node)).await;
    let handle = node.handle.clone();
    let reload = tokio::spawn(async move { handle.reload().await });
    for _ in 0..900 {
        // Virtual time does not pass by itself while a thread is busy.
        tokio::time::advance(Duration::from_millis(100)).await;
        assert!(is_leader(&node) && cluster.world.writable() == ["a"]);
    }
    assert!(!reload.is_finished());
    drop(hang);
    reload.await.expect("no panic").expect("the engine runs");
}

/// The agent cannot read the parameters of a server that it has just adopted. It must retry without waiting for another change.
#[tokio::test(start_paused = true)]
async fn settings_are_retried_until_adopted_server_accepts_them() {
    let cluster = Cluster::new();
    let former = cluster.node("a").await;
    cluster.until(Duration::from_secs(30), "a leads", || is_leader(&former)).await;
    tokio::time::sleep(Duration::from_secs(11)).await;
    former.task.abort();
    cluster.world.change("a", |server| server.parameters_unreadable = true);

    let a = cluster.node("a").await;
    cluster.until(Duration::from_secs(30), "a leads again", || is_leader(&a)).await;
    configure(&a, 7).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    let applied = || cluster.world.server("a").applied;
    assert!(!applied().contains(&7));
    cluster.world.change("a", |server| server.parameters_unreadable = false);
    cluster.until(Duration::from_secs(11), "the settings are applied", || applied().ends_with(&[7])).await;
}

/// `systemctl reload` waits for this.
///
/// Must hold: P22-4
#[tokio::test(start_paused = true)]
async fn reload_returns_after_settings_are_applied() {
    let cluster = Cluster::new();
    let a = cluster.node("a").await;
    cluster.until(Duration::from_secs(30), "a leads", || is_leader(&a)).await;
    tokio::time::sleep(Duration::from_secs(11)).await;
    let before = cluster.world.server("a").applied.len();
    a.handle.reload().await.expect("the engine runs");
    assert_eq!(cluster.world.server("a").applied.len(), before + 1);
}

#[tokio::test(start_paused = true)]
async fn standby_with_blocked_disk_stays_member_and_follows_later() {
    let cluster = Cluster::new();
    let [a, _b, c] = cluster.three_nodes().await;
    cluster.world.change("b", |server| (server.writes_block, server.lsn) = (true, 900));
    a.task.abort();
    cluster.world.change("a", |server| server.running = false);
    cluster.until(Duration::from_secs(60), "c leads", || is_leader(&c)).await;
    tokio::time::sleep(Duration::from_secs(90)).await;
    let view = c.handle.dcs().load(Deadline::after(Duration::from_secs(5))).await.expect("loaded");
    assert!(view.member(&"b".into()).is_some(), "the member key would expire if the loop hung");
    let follows_c = || cluster.world.server("b").following.as_deref() == Some("c");
    assert!(!follows_c());
    cluster.world.change("b", |server| server.writes_block = false);
    cluster.until(Duration::from_secs(30), "b follows c", follows_c).await;
}

/// Timings that are not numbers keep their previous values, and timings that are too low are raised. The stored document is not changed.
///
/// Must hold: C1-9, C1-11
#[tokio::test(start_paused = true)]
async fn invalid_timings_are_ignored_and_low_ones_are_raised() {
    let cluster = Cluster::new();
    let node = cluster.node("a").await;
    cluster.until(Duration::from_secs(30), "a leads", || is_leader(&node)).await;
    let in_force = || {
        let global = &node.handle.snapshot().settings.global;
        (global.ttl.as_secs(), global.loop_wait.as_secs(), global.retry_timeout.as_secs(), global.maximum_lag_on_failover)
    };
    for (document, expected) in [
        (json!({"ttl": 10, "loop_wait": 0, "retry_timeout": 1, "maximum_lag_on_failover": 1}), (20, 1, 3, 1)),
        (json!({"ttl": "abc", "maximum_lag_on_failover": 2}), (20, 1, 3, 2)),
        // Reverting the mistake writes the previous document again.
        (json!({"ttl": 10, "loop_wait": 0, "retry_timeout": 1, "maximum_lag_on_failover": 1}), (20, 1, 3, 1)),
    ] {
        let document = document.as_object().cloned().expect("an object");
        node.handle.dcs().set_config(&document, None, Deadline::after(Duration::from_secs(5))).await.expect("written");
        node.handle.wake();
        cluster.until(Duration::from_secs(30), "the valid values are in force", || in_force() == expected).await;
        let view = node.handle.dcs().load(Deadline::after(Duration::from_secs(5))).await.expect("loaded");
        assert_eq!(view.config.and_then(|config| config.data), Some(document));
    }
}

#[tokio::test(start_paused = true)]
async fn maintenance_mode_survives_reload_with_invalid_timings() {
    let cluster = Cluster::new();
    let files = settings("a");
    let effective = files.settings();
    let (source, _) = ChangingFiles::new(files);
    let node = cluster.run(cluster.agent_with(Arc::new(source), effective, "a")).await;
    cluster.until(Duration::from_secs(30), "a leads", || is_leader(&node)).await;
    let document = json!({"ttl": "abc", "pause": true}).as_object().cloned().expect("an object");
    node.handle.dcs().set_config(&document, None, Deadline::after(Duration::from_secs(5))).await.expect("written");
    node.handle.wake();
    cluster.until(Duration::from_secs(30), "a is paused", || node.handle.snapshot().is_paused()).await;
    node.handle.reload().await.expect("the engine runs");
    tokio::time::sleep(Duration::from_secs(11)).await;
    assert!(node.handle.snapshot().is_paused());
}

#[tokio::test(start_paused = true)]
async fn restart_waits_for_earlier_settings_changes() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.three_nodes().await;
    cluster.world.change("a", |server| server.writes_block = true);
    for number in [1, 2] {
        configure(&a, number).await;
        tokio::time::sleep(Duration::from_secs(12)).await;
    }
    let restart = async {
        a.handle.restart(Default::default()).await.expect("the engine runs");
        cluster.world.server("a").applied
    };
    let thaw = async {
        tokio::time::sleep(Duration::from_secs(5)).await;
        cluster.world.change("a", |server| server.writes_block = false);
    };
    let (applied, ()) = tokio::join!(restart, thaw);
    assert!(applied.ends_with(&[1, 2]), "{applied:?}");
}

/// Stores `document`, and returns its revision.
async fn store_config(node: &Node, document: Value) -> Revision {
    let document = document.as_object().cloned().expect("an object");
    let written = node.handle.dcs().set_config(&document, None, Deadline::after(Duration::from_secs(5))).await.expect("written");
    node.handle.wake();
    let dcs_core::Write::Applied(revision) = written else { panic!("the write has no condition") };
    revision
}

#[tokio::test(start_paused = true)]
async fn rejected_configuration_is_not_reported_as_applied() {
    let cluster = Cluster::new();
    let node = cluster.node("a").await;
    cluster.until(Duration::from_secs(30), "a leads", || is_leader(&node)).await;
    let rejected = store_config(&node, json!({"ttl": "abc"})).await;
    cluster.until(Duration::from_secs(30), "a reports the rejection", || node.handle.unapplied_config().is_some()).await;
    assert_eq!(node.handle.unapplied_config(), Some(crate::UnappliedConfig { revision: rejected.clone(), is_rejected: true }));
    assert_ne!(node.handle.applied_config(), Some(rejected));

    let corrected = Some(store_config(&node, json!({"ttl": 40})).await);
    cluster.until(Duration::from_secs(30), "a applies the correction", || node.handle.applied_config() == corrected).await;
    assert_eq!(node.handle.unapplied_config(), None);
}

#[tokio::test(start_paused = true)]
async fn configuration_is_reported_as_deferred_during_an_operation() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.three_nodes().await;
    b.handle.gate.send_modify(|gate| gate.is_wanted = true);
    let revision = store_config(&a, json!({"ttl": 40})).await;
    cluster.until(Duration::from_secs(30), "b reports the deferral", || b.handle.unapplied_config().is_some()).await;
    assert_eq!(b.handle.unapplied_config(), Some(crate::UnappliedConfig { revision: revision.clone(), is_rejected: false }));
    assert_ne!(b.handle.applied_config().as_ref(), Some(&revision));

    b.handle.gate.send_modify(|gate| gate.is_wanted = false);
    cluster.until(Duration::from_secs(30), "b applies the configuration", || b.handle.applied_config().as_ref() == Some(&revision)).await;
    assert_eq!(b.handle.unapplied_config(), None);
}

#[tokio::test(start_paused = true)]
async fn member_key_counts_as_published_only_after_its_write() {
    let cluster = Cluster::new();
    let [_a, b, _c] = cluster.three_nodes().await;
    let is_published_within =
        async |seconds| tokio::time::timeout(Duration::from_secs(seconds), b.handle.publish_member_key()).await.is_ok();
    assert!(is_published_within(1).await);
    b.plan.set_connection(Connection::Silent);
    assert!(!is_published_within(15).await);
    b.plan.set_connection(Connection::Up);
    assert!(is_published_within(30).await);
}
