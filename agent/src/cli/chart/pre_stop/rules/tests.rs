use std::collections::BTreeMap;

use dcs_core::codec::{RawValue, decode_view};
use dcs_core::keys::ClusterPath;
use dcs_core::model::Revision;
use serde_json::{Value, json};

use super::*;

const GRACE_PERIOD: Duration = Duration::from_secs(150);

/// A rolling update that has deleted the pod of the leader `demo-1`. `demo-0` is synchronous, and only `demo-2` is updated.
struct Update {
    keys: BTreeMap<String, Value>,
    pods: Vec<Pod>,
}

/// A description, and the change to [`Update::new`] that it describes.
type Case = (&'static str, fn(&mut Update));

impl Update {
    fn new() -> Self {
        let mut keys = BTreeMap::from([
            ("leader".to_owned(), json!("demo-1")),
            ("config".to_owned(), json!({"synchronous_mode": true, "failsafe_mode": true})),
            ("sync".to_owned(), json!({"leader": "demo-1", "sync_standby": "demo-0"})),
            ("failsafe".to_owned(), json!({"demo-0": "url", "demo-1": "url", "demo-2": "url"})),
            ("status".to_owned(), json!({"optime": 900_000_000})),
        ]);
        let mut pods = Vec::new();
        for (name, priority) in [("demo-0", 1000), ("demo-1", 999), ("demo-2", 1998)] {
            keys.insert(format!("members/{name}"), json!({"state": "running", "timeline": 1, "tags": {"sync_priority": priority}}));
            let deletion = (name == "demo-1").then_some(GRACE_PERIOD);
            pods.push(Pod { name: name.into(), is_ready: true, deletion, is_surplus: false });
        }
        Self { keys, pods }
    }

    fn key(&mut self, key: &str) -> &mut Value {
        self.keys.entry(key.to_owned()).or_default()
    }

    fn scale_to(&mut self, replicas: usize) {
        self.pods.iter_mut().skip(replicas).for_each(|pod| pod.is_surplus = true);
    }

    fn awaited(&self) -> Option<String> {
        let (path, revision) = (ClusterPath::new(None, "demo"), Revision::from(1_u64));
        let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let stored: Vec<_> = self.keys.iter().map(|(key, value)| (format!("{}{key}", path.prefix()), text(value))).collect();
        let view = decode_view(stored.iter().map(|(key, value)| {
            (path.parse(key).expect("a key of the cluster"), RawValue { bytes: value.as_bytes(), revision: &revision, handle: None })
        }));
        let cfg = super::super::dynamic_configuration(&view).expect("a valid configuration");
        Shutdown { me: &"demo-1".into(), scope: "demo", grace_period: GRACE_PERIOD, view: &view, cfg: &cfg, pods: &self.pods }.awaited()
    }
}

#[test]
fn leader_waits_for_the_best_remaining_pod() {
    let cases: [Case; 6] = [
        ("demo-2 to become synchronous", |_| {}),
        ("demo-2 to become synchronous", |update| update.key("config")["synchronous_mode"] = json!("quorum")),
        ("demo-2 to become synchronous", |update| {
            update.pods[2].is_ready = false;
            update.key("members/demo-2")["replication_state"] = json!("streaming");
        }),
        ("demo-2 to enter the failsafe list", |update| {
            update.key("config")["synchronous_mode"] = json!(false);
            *update.key("failsafe") = json!({"demo-0": "url", "demo-1": "url"});
        }),
        ("demo-2 to stop", |update| {
            update.scale_to(1);
            update.key("sync")["sync_standby"] = json!("demo-2");
        }),
        ("demo-0 to become synchronous", |update| {
            update.pods[2].deletion = Some(GRACE_PERIOD);
            update.key("members/demo-2")["state"] = json!("stopped");
            update.key("sync")["sync_standby"] = Value::Null;
        }),
    ];
    for (number, (expected, change)) in cases.into_iter().enumerate() {
        let mut update = Update::new();
        change(&mut update);
        assert_eq!(update.awaited().as_deref(), Some(expected), "case {number}");
    }
}

#[test]
fn other_situations_do_not_delay_a_deletion() {
    let cases: [Case; 14] = [
        ("this member is a standby", |update| *update.key("leader") = json!("demo-0")),
        ("the successor is synchronous", |update| update.key("sync")["sync_standby"] = json!("demo-2")),
        ("replication is asynchronous", |update| update.key("config")["synchronous_mode"] = json!("off")),
        ("it is a standby cluster", |update| update.key("config")["standby_cluster"] = json!({"host": "a"})),
        ("the cluster is in maintenance mode", |update| update.key("config")["pause"] = json!(true)),
        ("the cluster is scaled to zero", |update| update.scale_to(0)),
        ("all pods are deleted", |update| update.pods.iter_mut().for_each(|pod| pod.deletion = Some(GRACE_PERIOD))),
        ("the updated pod is not ready", |update| update.pods[2].is_ready = false),
        ("the updated pod is tagged nosync", |update| update.key("members/demo-2")["tags"]["nosync"] = json!(true)),
        ("the updated pod is tagged nofailover", |update| update.key("members/demo-2")["tags"]["nofailover"] = json!(true)),
        ("a pod of a dead node is deleted", |update| {
            update.pods[2].is_ready = false;
            update.pods[2].deletion = Some(GRACE_PERIOD);
        }),
        ("a probe has failed", |update| update.pods[1].deletion = None),
        ("the grace period is short", |update| update.pods[1].deletion = Some(Duration::from_secs(60))),
        ("PostgreSQL is down", |update| update.key("members/demo-1")["state"] = json!("stopped")),
    ];
    for (situation, change) in cases {
        let mut update = Update::new();
        change(&mut update);
        assert_eq!(update.awaited(), None, "{situation}");
    }
}
