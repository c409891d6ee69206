use serde_json::{Value, json};

use super::*;
use crate::ctl::testing::view;

const SYSTEM_ID: &str = "7710433467121207389";
const STOPPED: &str = r#"{"pause":true,"quorate":{"stopped":{"leader":"a","timeline":2,"standbys":["b","c"],"was_paused":false}}}"#;

fn status(state: &str, role: &str) -> Value {
    json!({"state": state, "role": role, "timeline": (state == "running").then_some(2), "database_system_identifier": SYSTEM_ID})
}

fn observed(keys: &[(&str, &str)], statuses: [Value; 3]) -> Observed {
    let common = [("initialize", SYSTEM_ID), ("members/a", "{}"), ("members/b", "{}"), ("members/c", "{}")];
    let statuses =
        ["a", "b", "c"].map(str::to_owned).into_iter().zip(statuses.map(|status| serde_json::from_value(status).unwrap())).collect();
    Observed { view: view(&[&common, keys].concat()), statuses, operation: None }
}

fn running(keys: &[(&str, &str)]) -> Observed {
    let standby = status("running", "replica");
    observed(&[&[("leader", "a")], keys].concat(), [status("running", "primary"), standby.clone(), standby])
}

/// Returns a stopped cluster after a reboot of every host.
fn stopped(keys: &[(&str, &str)]) -> Observed {
    let standby = status("stopped", "replica");
    observed(&[&[("config", STOPPED)], keys].concat(), [status("stopped", "demoted"), standby.clone(), standby])
}

impl Observed {
    fn with(mut self, name: &str, status: Value) -> Self {
        self.statuses.insert(name.to_owned(), serde_json::from_value(status).unwrap());
        self
    }

    fn without(mut self, name: &str) -> Self {
        self.statuses.remove(name);
        self
    }
}

fn record() -> StopRecord {
    stopped(&[]).record().unwrap()
}

#[test]
fn first_and_repeated_stops_plan_the_same_record() {
    let stopping = json!({"state": "stopping", "role": "primary", "quorate": {"task": "stop"}});
    let half_started = running(&[("config", STOPPED)]).with("b", status("stopped", "replica"));
    for cluster in [running(&[]), running(&[("config", STOPPED)]).with("a", stopping), stopped(&[]), half_started] {
        assert_eq!(cluster.plan_stop(), Ok(record()));
    }
}

#[test]
fn stop_records_maintenance_mode_and_omits_stopped_standbys() {
    let cluster = running(&[("config", r#"{"pause":true}"#)]).with("c", status("stopped", "replica"));
    assert_eq!(cluster.plan_stop(), Ok(StopRecord { standbys: ["b".to_owned()].into(), was_paused: true, ..record() }));
}

#[test]
fn stop_is_refused_unless_cluster_is_idle_and_healthy() {
    let cloning = json!({"state": "creating replica", "quorate": {"task": "reinitialize"}});
    for (cluster, reason) in [
        (Observed { operation: Some("upgrade".to_owned()), ..running(&[]) }, "the upgrade is in progress"),
        (running(&[("failover", r#"{"leader":"a","member":"b"}"#)]), "is pending"),
        (running(&[]).without("c"), "the agent of c does not respond"),
        (running(&[]).with("c", cloning), "c is busy"),
        (running(&[]).with("a", status("stopped", "primary")), "no running leader"),
        (running(&[]).with("b", status("running", "primary")), "b runs as a primary"),
    ] {
        let message = cluster.plan_stop().unwrap_err().message;
        assert!(message.contains(reason), "{message}");
    }
}

#[test]
fn unchanged_cluster_may_start() {
    let history = [("history", r#"[[1, 100, "no recovery target specified"]]"#)];
    let not_rebooted = stopped(&[]).with("a", status("stopped", "primary"));
    for cluster in [stopped(&history), not_rebooted, stopped(&[]).without("c"), running(&[("config", STOPPED)])] {
        assert_eq!(cluster.check_start(&record()), Ok(()));
    }
}

#[test]
fn start_is_refused_after_any_sign_of_another_primary() {
    let history = r#"[[1, 100, "no recovery target specified"], [2, 200, "no recovery target specified"]]"#;
    let foreign = json!({"state": "stopped", "role": "demoted", "database_system_identifier": "7710433467121200000"});
    for (cluster, reason) in [
        (stopped(&[("leader", "b")]), "b has replaced a"),
        (stopped(&[]).with("b", status("running", "primary")), "b runs as a primary"),
        (stopped(&[]).with("b", status("starting", "demoted")), "b runs as a primary"),
        (stopped(&[]).with("b", status("stopped", "demoted")), "b is no longer a standby"),
        (stopped(&[]).with("b", json!({"state": "running", "role": "replica", "timeline": 3})), "b is on a newer timeline"),
        (stopped(&[("history", history)]).without("b"), "a promotion has ended timeline 2"),
        (stopped(&[("failover", r#"{"member":"b"}"#)]), "is pending"),
        (stopped(&[]).with("a", status("stopped", "replica")), "a has become a standby"),
        (stopped(&[]).with("a", status("stopped", "uninitialized")), "does not have the cluster's data"),
        (stopped(&[]).with("a", foreign), "does not have the cluster's data"),
    ] {
        let message = cluster.check_start(&record()).unwrap_err().message;
        assert!(message.contains(reason), "{message}");
    }
}

#[test]
fn only_stopped_standbys_are_started() {
    let names = |cluster: Observed| Vec::from_iter(cluster.standbys_to_start(&record()).iter().map(|member| member.name.to_string()));
    assert_eq!(names(stopped(&[])), ["b", "c"]);
    for other in [status("stopped", "demoted"), status("running", "replica")] {
        assert_eq!(names(stopped(&[]).with("b", other)), ["c"]);
    }
}

#[test]
fn stop_completes_once_servers_are_down_and_lock_is_free() {
    assert_eq!(stopped(&[]).all_have_stopped(), Ok(()));
    for cluster in [stopped(&[("leader", "a")]), stopped(&[]).without("b"), stopped(&[]).with("b", status("stop failed", "replica"))] {
        cluster.all_have_stopped().unwrap_err();
    }
}
