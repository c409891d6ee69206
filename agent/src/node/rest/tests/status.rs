//! Tests of the health checks, `/patroni`, `/cluster`, `/history`, `/liveness`, `/readiness`, `/metrics` and `/failsafe`.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::codec::parse_schedule;
use dcs_core::fault::Connection;
use dcs_core::model::{
    Leader, Lsn, Member, MemberRecord, PendingRestart, Revision, Role, ServerState, Status, SyncRecord, SyncState, SystemId, Timeline,
};
use dcs_core::{Dcs as _, Moment};
use futures::future::join_all;
use ha_engine::decide::observation::{DataDir, Monitor, Postmaster, ServerObservation};
use ha_engine::decide::restart::ScheduledRestart;
use serde_json::{Value, json};

use crate::node::rest::cache::STATUS_TIMEOUT;
use crate::node::rest::routes::ACTIONS;
use crate::node::rest::testing::postgres::{disconnected_standby, primary, standby};
use crate::node::rest::testing::{Node, deadline};
use crate::telemetry::LogHandle;

impl Node {
    /// Makes `b` the leader in the engine's view.
    fn set_leader_in_view(&self) {
        self.change(|snapshot| {
            let view = Arc::make_mut(snapshot.view.as_mut().unwrap());
            view.leader = Some(Leader { name: "b".into(), revision: Revision::from(1_u64), handle: None });
        });
    }

    /// Returns the body of `GET /patroni` without Quorate's version, which changes with every release.
    async fn status(&self) -> Value {
        let mut status = self.get("/patroni").await.json();
        assert_eq!(status["quorate"]["version"].take(), env!("CARGO_PKG_VERSION"));
        status
    }

    async fn code(&self, target: &str) -> u16 {
        self.get(target).await.status
    }
}

/// Must hold: R2-1
#[tokio::test]
async fn health_check_code_is_the_same_for_all_methods() {
    let node = Node::start().await;
    node.set_leader_in_view();
    for (target, code) in [("/", 503), ("/primary", 503), ("/replica", 200), ("/health", 200), ("/async", 200), ("/x", 503)] {
        for method in ["GET", "HEAD", "OPTIONS"] {
            let response = node.send(method, target, None).await;
            assert_eq!(response.status, code, "{method} {target}");
            assert_eq!(response.body.is_empty(), method != "GET", "{method} {target}");
        }
    }
    for target in ["/patroni", "/cluster", "/config", "/history", "/metrics", "/liveness", "/readiness", "/failsafe"] {
        for method in ["HEAD", "OPTIONS"] {
            assert_eq!(node.send(method, target, None).await.status, 503, "{method} {target}");
        }
    }
}

#[tokio::test]
async fn health_check_body_is_the_status_whatever_the_code() {
    let node = Node::start().await;
    node.set_leader_in_view();
    let primary = node.get("/primary").await;
    let replica = node.get("/replica").await;
    assert_eq!((primary.status, replica.status), (503, 200));
    assert_eq!(primary.json(), replica.json());
    assert_eq!(primary.json(), node.get("/patroni").await.json());
    assert_eq!(replica.header("content-type"), Some("application/json"));
}

/// Must hold: R2-5
#[tokio::test]
async fn primary_check_passes_only_while_lease_is_valid() {
    let node = Node::start().await;
    node.postgres.change(|local| local.role = Role::Primary);
    node.postgres.set_status(Some(primary(2000)));
    node.set_leader_in_view();
    assert_eq!(node.code("/primary").await, 503);
    node.lead();
    for target in ["/", "/primary", "/master", "/read-write", "/leader", "/read-only"] {
        assert_eq!(node.code(target).await, 200, "{target}");
    }
    node.clock.advance(Duration::from_millis(29_999));
    assert_eq!(node.code("/primary").await, 200);
    node.clock.advance(Duration::from_millis(1));
    for method in ["GET", "HEAD", "OPTIONS"] {
        assert_eq!(node.send(method, "/primary", None).await.status, 503);
    }
}

/// Must hold: R2-6
#[tokio::test]
async fn paused_primary_passes_primary_check_without_store() {
    let node = Node::start().await;
    node.configure(&json!({"pause": true}));
    node.postgres.change(|local| local.role = Role::Primary);
    node.postgres.set_status(Some(primary(2000)));
    node.set_leader_in_view();
    assert_eq!(node.code("/primary").await, 503);
    node.clock.advance(Duration::from_secs(30));
    for method in ["GET", "OPTIONS"] {
        assert_eq!(node.send(method, "/primary", None).await.status, 200);
    }
    let status = node.get("/patroni").await.json();
    assert_eq!((&status["pause"], &status["cluster_unlocked"]), (&json!(true), &json!(true)));
}

/// Releasing the lock drops the view, so in maintenance mode the result of `/primary` depends on the role until the next cycle.
#[tokio::test]
async fn restart_as_standby_invalidates_cached_primary_report() {
    let node = Node::start().await;
    node.configure(&json!({"pause": true}));
    node.change(|snapshot| snapshot.view = None);
    node.postgres.change(|local| local.role = Role::Primary);
    node.postgres.set_status(Some(primary(2000)));
    assert_eq!(node.code("/primary").await, 200);

    node.postgres.set_status(None);
    node.postgres.change(|local| (local.state, local.role) = (ServerState::Starting, Role::Replica));
    for method in ["OPTIONS", "GET"] {
        assert_eq!(node.send(method, "/primary", None).await.status, 503);
    }
}

#[tokio::test]
async fn promoted_standby_fails_replica_check_immediately() {
    let node = Node::start().await;
    assert_eq!(node.code("/replica").await, 200);
    node.postgres.set_status(Some(primary(2000)));
    node.postgres.change(|local| local.role = Role::Primary);
    assert_eq!(node.code("/replica").await, 503);
}

#[tokio::test]
async fn standby_holding_the_lock_is_leader_but_not_primary() {
    let node = Node::start().await;
    node.set_leader_in_view();
    node.lead();
    for (path, status) in [("/leader", 200), ("/", 503), ("/primary", 503), ("/master", 503), ("/read-write", 503)] {
        assert_eq!((node.get(path).await.status, node.send("OPTIONS", path, None).await.status), (status, status), "{path}");
    }
}

#[tokio::test]
async fn hung_server_does_not_block_leadership_checks() {
    let node = Node::start().await;
    node.set_leader_in_view();
    node.lead();
    node.postgres.change(|local| local.role = Role::Primary);
    node.postgres.hang();
    assert_eq!(node.send("OPTIONS", "/primary", None).await.status, 200);
    assert_eq!(node.postgres.queries(), 0, "the check did not query the server");
    let response = node.get("/primary").await;
    assert_eq!((response.status, &response.json()["state"]), (200, &json!("unknown")));
}

#[tokio::test]
async fn one_query_per_second_serves_all_health_checks() {
    let node = Node::start().await;
    for _ in 0..20 {
        node.get("/replica").await;
    }
    assert_eq!(node.postgres.queries(), 1);
    node.postgres.set_status(Some(standby(3000)));
    node.clock.advance(Duration::from_millis(999));
    assert_eq!(node.get("/replica").await.json()["xlog"]["replayed_location"], 1000);
    node.clock.advance(Duration::from_millis(1));
    assert_eq!(node.get("/replica").await.json()["xlog"]["replayed_location"], 3000);
    assert_eq!(node.postgres.queries(), 2);
}

#[tokio::test]
async fn status_request_returns_freshly_read_positions() {
    let node = Node::start().await;
    assert_eq!(node.get("/patroni").await.json()["xlog"]["received_location"], 1000);
    node.postgres.set_status(Some(standby(1001)));
    assert_eq!(node.get("/patroni").await.json()["xlog"]["received_location"], 1001);
}

/// In a synchronous mode, a restarted standby reports position 0 until it has replayed its local WAL. A candidate would take an earlier
/// position as proof that no later commit was acknowledged.
/// Must hold: X26, X27
#[tokio::test]
async fn restarted_standby_withholds_position_until_wal_is_replayed() {
    let node = Node::start().await;
    let mut server = disconnected_standby(1000);
    let Monitor::Standby(standby) = &mut server.monitor else { panic!("the server is a standby") };
    standby.replays_own_log = true;
    node.postgres.set_status(Some(server));
    for (mode, reported) in [("off", 1000), ("quorum", 0)] {
        node.configure(&json!({"synchronous_mode": mode}));
        let xlog = node.status().await["xlog"].clone();
        assert_eq!((&xlog["received_location"], &xlog["replayed_location"]), (&json!(reported), &json!(reported)), "{mode}");
    }
    node.postgres.set_status(Some(disconnected_standby(1000)));
    assert_eq!(node.status().await["xlog"]["replayed_location"], 1000);
    node.change(|snapshot| snapshot.sync_applies = false);
    assert_eq!(node.status().await["xlog"]["replayed_location"], 0, "a standby that has lost acknowledged WAL reports no position");
}

#[tokio::test]
async fn concurrent_status_requests_share_a_query() {
    let node = Node::start().await;
    // Make the query slow enough that all requests arrive while it runs.
    node.postgres.set_query_duration(Duration::from_millis(200));
    let responses = join_all((0..50).map(|_| node.get("/patroni"))).await;
    assert!(responses.iter().all(|response| response.json()["xlog"]["received_location"] == 1000));
    assert!(node.postgres.queries() < 25, "{}", node.postgres.queries());
}

#[tokio::test]
async fn non_streaming_standby_queries_its_timeline_for_status() {
    let node = Node::start().await;
    node.set_leader_in_view();
    assert_eq!(node.get("/patroni").await.json()["timeline"], 2);
    assert_eq!(node.postgres.timeline_queries(), 0);
    node.postgres.set_status(Some(disconnected_standby(1000)));
    for queries in 1..3 {
        let status = node.get("/patroni").await.json();
        assert_eq!((&status["timeline"], &status["xlog"]["received_location"]), (&json!(3), &json!(1000)));
        assert_eq!(node.postgres.timeline_queries(), queries);
    }
    // While the cached timeline equals the leader's, it cannot have changed, so it is not queried again.
    node.change(|snapshot| {
        let record = MemberRecord { timeline: Some(Timeline(3)), ..MemberRecord::default() };
        let leader = Member { name: "b".into(), revision: Revision::from(1_u64), handle: None, record };
        Arc::make_mut(snapshot.view.as_mut().unwrap()).members = vec![leader];
    });
    assert_eq!(node.get("/patroni").await.json()["timeline"], 3);
    assert_eq!(node.postgres.timeline_queries(), 2);
}

#[tokio::test]
async fn status_request_retries_a_failed_query() {
    let node = Node::start().await;
    node.postgres.set_status(None);
    let later = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        node.postgres.set_status(Some(standby(1000)));
    };
    let (response, ()) = tokio::join!(node.get("/patroni"), later);
    assert_eq!(response.json()["xlog"]["received_location"], 1000);
}

#[tokio::test]
async fn status_request_responds_in_time_when_server_hangs() {
    let node = Node::start().await;
    node.postgres.hang();
    let started = tokio::time::Instant::now();
    let responses = join_all((0..5).map(|_| node.get("/patroni"))).await;
    // Peers time out after two seconds. A busy machine may add some delay, but less than serving the requests sequentially would.
    assert!(STATUS_TIMEOUT < Duration::from_secs(2) && started.elapsed() < STATUS_TIMEOUT * 2, "{:?}", started.elapsed());
    assert!(responses.iter().all(|response| response.json()["state"] == "unknown"));
}

/// Must hold: R2-2
#[tokio::test]
async fn lag_is_measured_from_last_loaded_leader_position() {
    let node = Node::start().await;
    node.set_leader_in_view();
    node.change(|snapshot| {
        let view = Arc::make_mut(snapshot.view.as_mut().unwrap());
        view.status = Status { last_lsn: Lsn(12 << 20), ..Status::default() };
    });
    node.postgres.set_status(Some(standby(1 << 20)));
    assert_eq!(node.code("/replica?lag=10MB").await, 503);
    assert_eq!(node.code("/replica?lag=11MB").await, 200);
    assert_eq!(node.code("/replica?lag=1M").await, 200);
    assert_eq!(node.code("/replica?lag=100MB&tag_zone=north").await, 200);
    assert_eq!(node.code("/replica?tag_zone=south").await, 503);
}

/// Must hold: R2-7
#[tokio::test]
async fn sync_key_determines_synchronous_standbys() {
    let node = Node::start().await;
    node.set_leader_in_view();
    node.change(|snapshot| {
        let view = Arc::make_mut(snapshot.view.as_mut().unwrap());
        let record = SyncRecord { leader: Some("b".into()), standbys: vec!["A".into()], quorum: 0 };
        view.sync = SyncState { record, ..SyncState::default() };
    });
    for (mode, sync, quorum, field) in [("on", 200, 503, "sync_standby"), ("quorum", 503, 200, "quorum_standby"), ("off", 503, 503, "none")]
    {
        node.configure(&json!({"synchronous_mode": mode}));
        assert_eq!((node.code("/sync").await, node.code("/quorum").await), (sync, quorum), "{mode}");
        let status = node.get("/patroni").await.json();
        for name in ["sync_standby", "quorum_standby"] {
            assert_eq!(status.get(name).is_some(), name == field, "{mode} {name}");
        }
    }
}

/// Must hold: R3-1, GET /patroni
#[tokio::test]
async fn replica_status_matches_snapshot() {
    let node = Node::start().await;
    node.set_leader_in_view();
    insta::assert_json_snapshot!(node.status().await);
}

/// Must hold: R3-1, GET /patroni
#[tokio::test]
async fn primary_status_includes_optional_fields() {
    let node = Node::start().await;
    node.postgres.change(|local| {
        local.role = Role::Primary;
        let change = PendingRestart { old_value: "100".to_owned(), new_value: "200".to_owned() };
        local.pending_restart = BTreeMap::from([("max_connections".to_owned(), change)]);
    });
    node.postgres.set_status(Some(primary(67_171_424)));
    node.configure(&json!({"pause": true}));
    let server = ServerObservation {
        state: ServerState::Running,
        role: Role::Primary,
        since: Moment::ZERO,
        postmaster: Postmaster::None,
        data_dir: DataDir::Empty,
        unfinished: false,
        copied: false,
        system_id: SystemId::parse("7000000000000000001"),
        monitor: Monitor::NotAsked,
        slots: None,
        major_version: Some(150_000),
        pending_restart: BTreeMap::new(),
    };
    node.change(|snapshot| {
        snapshot.server = Some(Arc::new(server));
        snapshot.scheduled_restart = Some(ScheduledRestart {
            at: parse_schedule("2030-05-06T07:08:09+02:00").unwrap(),
            postmaster_started_at: Some(1),
            filters: json!({"restart_pending": true}).as_object().unwrap().clone(),
        });
    });
    insta::assert_json_snapshot!(node.status().await);
}

/// Must hold: R3-1, R3-2
#[tokio::test]
async fn stopped_server_status_has_no_positions() {
    let node = Node::start().await;
    node.postgres.change(|local| {
        local.state = ServerState::Stopped;
        local.role = Role::Demoted;
    });
    node.change(|snapshot| snapshot.tags.0.clear());
    insta::assert_json_snapshot!(node.status().await);
    assert_eq!(node.postgres.queries(), 0);
}

/// Must hold: X10
#[tokio::test]
async fn status_reports_promotion_after_failed_stop() {
    let node = Node::start().await;
    let reported = async || {
        crate::client::peers::read_status(&serde_json::from_value(node.status().await).unwrap())
            .map(|it| (it.in_recovery, it.tags.0.get("promoting").cloned()))
    };
    assert_eq!(reported().await, Some((true, None)));
    node.postgres.change(|local| (local.state, local.role) = (ServerState::StopFailed, Role::Promoted));
    assert_eq!(reported().await, Some((true, Some(json!(true)))));
    assert_eq!(node.code("/replica").await, 503);
    node.postgres.set_status(Some(primary(2000)));
    node.postgres.change(|local| local.role = Role::Primary);
    assert_eq!(reported().await, Some((false, None)));
    assert_eq!(node.code("/primary").await, 503);
}

/// Other agents must see a `nofailover` tag set at run time, so that they skip this node. Load balancers filter on configured tags only.
#[tokio::test]
async fn runtime_tag_appears_in_status_but_not_in_tag_checks() {
    let node = Node::start().await;
    node.set_leader_in_view();
    let tag_check = "/replica?tag_nofailover=true";
    assert_eq!((node.status().await["tags"].get("nofailover"), node.code(tag_check).await), (None, 503));
    node.change(|snapshot| drop(snapshot.tags.0.insert("nofailover".to_owned(), json!(true))));
    let tags = &node.status().await["tags"];
    assert_eq!((&tags["nofailover"], &tags["zone"]), (&json!(true), &json!("north")));
    assert_eq!(node.code(tag_check).await, 503, "a health check matches only the configured tags");
    assert_eq!(node.code("/replica").await, 200);
}

#[tokio::test]
async fn status_reports_unusable_required_watchdog() {
    let node = Node::start().await;
    assert_eq!(node.status().await.get("watchdog_failed"), None);
    node.change(|snapshot| snapshot.watchdog_failed = true);
    assert_eq!(node.status().await["watchdog_failed"], json!(true));
}

/// Must hold: R2-4
#[tokio::test]
async fn standby_cluster_status_uses_the_local_role() {
    let node = Node::start().await;
    node.configure(&json!({"standby_cluster": {"host": "elsewhere"}}));
    node.postgres.change(|local| local.role = Role::StandbyLeader);
    node.set_leader_in_view();
    node.lead();
    assert_eq!(node.get("/patroni").await.json()["role"], "standby_leader");
    for (target, code) in [("/", 503), ("/standby-leader", 200), ("/leader", 200), ("/read-only", 200), ("/replica", 503)] {
        assert_eq!(node.code(target).await, code, "{target}");
    }
}

/// Must hold: R2-8, GET /liveness
#[tokio::test]
async fn liveness_fails_when_ha_loop_is_overdue() {
    let node = Node::start().await;
    assert_eq!(node.get("/liveness").await.status_and_body(), (200, ""));
    node.clock.advance(Duration::from_secs(41));
    assert_eq!(node.code("/liveness").await, 200);
    node.postgres.change(|local| local.role = Role::Primary);
    assert_eq!(node.code("/liveness").await, 503);
    node.configure(&json!({"pause": true}));
    assert_eq!(node.code("/liveness").await, 200);
}

/// Must hold: GET /readiness
#[tokio::test]
async fn readiness_fails_when_replica_lags() {
    let node = Node::start().await;
    node.set_leader_in_view();
    assert_eq!(node.get("/readiness").await.status_and_body(), (200, ""));
    node.change(|snapshot| {
        Arc::make_mut(snapshot.view.as_mut().unwrap()).status = Status { last_lsn: Lsn(3 << 20), ..Status::default() };
    });
    assert_eq!(node.code("/readiness").await, 503);
    assert_eq!(node.code("/readiness?lag=3MB").await, 200);
    node.lead();
    assert_eq!(node.code("/readiness").await, 200);
}

/// Must hold: GET /patroni
#[tokio::test]
async fn status_reports_log_backlog_and_lost_records() {
    let node = Node::start().await;
    assert_eq!(node.get("/patroni").await.json().get("logger_queue_size"), None);
    node.server.show_log_queue(LogHandle::stuck(3, 7));
    let status = node.get("/patroni").await.json();
    assert_eq!((&status["logger_queue_size"], &status["logger_records_lost"]), (&json!(3), &json!(7)));
}

/// Must hold: R4-1, GET /metrics, patroni_version, patroni_postgres_running, patroni_postmaster_start_time, patroni_primary
/// Must hold: patroni_xlog_location, patroni_standby_leader, patroni_replica, patroni_sync_standby, patroni_quorum_standby
/// Must hold: patroni_xlog_received_location, patroni_xlog_replayed_location, patroni_xlog_replayed_timestamp
/// Must hold: patroni_xlog_paused, patroni_postgres_streaming, patroni_postgres_in_archive_recovery
/// Must hold: patroni_postgres_server_version, patroni_cluster_unlocked, patroni_failsafe_mode_is_active
/// Must hold: patroni_postgres_timeline, patroni_dcs_last_seen, patroni_pending_restart, patroni_is_paused
/// Must hold: patroni_postgres_state, quorate_cycle_seconds, quorate_lock_renewal_seconds, quorate_takeover_seconds
#[tokio::test]
async fn replica_and_stopped_server_metrics_match_snapshots() {
    let node = Node::start().await;
    node.set_leader_in_view();
    let running = node.get("/metrics").await;
    assert_eq!((running.status, running.header("content-type")), (200, Some("text/plain")));
    insta::assert_snapshot!("metrics_of_a_replica", running.body);
    node.postgres.change(|local| local.state = ServerState::Stopped);
    insta::assert_snapshot!("metrics_of_a_stopped_server", node.get("/metrics").await.body);
}

/// Must hold: R4-1
#[tokio::test]
async fn every_metric_is_typed_and_listed_in_parity_ledger() {
    let page = Node::start().await.get("/metrics").await.body;
    let mut types = BTreeMap::new();
    for line in page.lines() {
        if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' ')) {
            assert_eq!(types.insert(name, kind), None, "{line}");
        } else if !line.starts_with("# ") {
            let (series, value) = line.rsplit_once(' ').expect("a value");
            let (name, labels) = series.split_once('{').expect("labels");
            assert!(value.parse::<f64>().is_ok() && labels.starts_with("scope=\"batman\",name=\"a\"") && labels.ends_with('}'), "{line}");
            let of_histogram = ["_bucket", "_sum", "_count"].iter().find_map(|part| name.strip_suffix(part));
            let of_histogram = of_histogram.is_some_and(|name| types.get(name) == Some(&"histogram"));
            assert!(of_histogram || matches!(types.get(name), Some(&"gauge" | &"counter")), "{line}");
        }
    }
    // The ledger lists, for every request and metric, the tests that compare it with Patroni.
    let ledger = include_str!("../../../../../tests/ledger/parity-rest.md");
    let requests = ACTIONS.map(|(method, segment, _)| format!("{method} /{segment}"));
    for row in types.into_keys().map(str::to_owned).chain(requests) {
        assert!(ledger.contains(&format!("\n| {row} | ")), "{row}");
    }
}

/// Must hold: GET /cluster
#[tokio::test]
async fn cluster_is_read_from_store_on_every_request() {
    let node = Node::start().await;
    let empty = json!({"members": [], "scope": "batman"});
    assert_eq!(node.get("/cluster").await.json(), empty);
    let b = node.publish("b").await;
    node.publish("a").await;
    b.attempt_to_acquire_leader(deadline()).await.unwrap();
    let cluster = node.get("/cluster/of/whatever").await.json();
    insta::assert_json_snapshot!(cluster);
}

/// Must hold: GET /history
#[tokio::test]
async fn history_omits_reserved_timeline() {
    let node = Node::start().await;
    let line = json!([1, 67_171_424, "no recovery target specified"]);
    node.dcs.set_history(&json!([[0, 0, "timeline 4 is reserved by b"], line]), deadline()).await.unwrap();
    node.cycle().await;
    assert_eq!(node.get("/history").await.json(), json!([line]));
}

#[tokio::test]
async fn history_uses_engine_view_until_it_expires() {
    let node = Node::start().await;
    assert_eq!(node.get("/history").await.json(), json!([]));
    let lines = json!([[1, 67_171_424, "no recovery target specified", "2030-01-01T00:00:00+00:00", "a"]]);
    node.dcs.set_history(&lines, deadline()).await.unwrap();
    assert_eq!(node.get("/history").await.json(), json!([]));
    node.clock.advance(Duration::from_secs(30));
    assert_eq!(node.get("/history").await.json(), lines);
}

/// Must hold: GET /failsafe
#[tokio::test]
async fn failsafe_get_returns_last_loaded_members() {
    let node = Node::start().await;
    assert_eq!(node.code("/failsafe").await, 502);
    let members = json!({"a": "http://a:8008/patroni"});
    // The members are also returned while the store is unavailable.
    node.change(|snapshot| (snapshot.view, snapshot.failsafe.map) = (None, Some(members.clone())));
    assert_eq!(node.get("/failsafe").await.json(), members);
    node.change(|snapshot| snapshot.failsafe.map = Some(json!([1])));
    assert_eq!(node.code("/failsafe").await, 502);
    node.change(|snapshot| (snapshot.failsafe.map, snapshot.dcs_last_seen) = (None, 0));
    assert_eq!(node.get("/failsafe").await.status_and_body(), (200, "{}"));
}

/// Must hold: POST /failsafe
#[tokio::test]
async fn failsafe_request_is_acknowledged_as_in_patroni() {
    const CALL: &str = r#"{"name": "b", "conn_url": "postgres://b:5432/postgres", "api_url": "http://b:8008/patroni", "slots": {"b": 7}}"#;
    let node = Node::start().await;
    assert_eq!(node.send("POST", "/failsafe", Some(CALL)).await.status, 502, "failsafe mode is off");
    node.configure(&json!({"failsafe_mode": true}));
    for (body, status) in [(None, 411), (Some("{}"), 400), (Some("no"), 400), (Some(r#"{"name": "b", "conn_url": "x"}"#), 400)] {
        assert_eq!(node.send("POST", "/failsafe", body).await.status, status, "{body:?}");
    }
    let is_active = async || node.get("/patroni").await.json().get("failsafe_mode_is_active").cloned();
    assert_eq!(is_active().await, None);

    node.postgres.change(|local| (local.state, local.role) = (ServerState::Running, Role::Primary));
    assert_eq!(node.send("POST", "/failsafe", Some(CALL)).await.status_and_body(), (500, "Running as a leader"));
    assert_eq!(is_active().await, None, "a rejected request does not activate failsafe mode");

    node.postgres.change(|local| (local.state, local.role) = (ServerState::Running, Role::Replica));
    let head = format!("POST /failsafe HTTP/1.0\r\ncontent-length: {}\r\nx-quorate-recipient", CALL.len());
    assert!(node.raw(&format!("{head}: c\r\n\r\n{CALL}")).await.ends_with("Another member has this address"));
    assert_eq!(is_active().await, None);
    assert!(node.raw(&format!("{head}: a\r\n\r\n{CALL}")).await.ends_with("Accepted"));
    let accepted = node.send("POST", "/failsafe", Some(CALL)).await;
    assert_eq!((accepted.status_and_body(), accepted.header("lsn")), ((200, "Accepted"), None));
    assert_eq!(is_active().await, Some(json!(true)));
    assert!(node.get("/metrics").await.body.contains("patroni_failsafe_mode_is_active{scope=\"batman\",name=\"a\"} 1"));
    node.change(|snapshot| snapshot.last_wal_lsn = Some(Lsn(67_109_120)));
    assert_eq!(node.send("POST", "/failsafe", Some(CALL)).await.header("lsn"), Some("67109120"));

    node.clock.advance(Duration::from_secs(30));
    assert_eq!(is_active().await, None, "an acknowledgement expires after ttl");
}

/// Must hold: R7-1
#[tokio::test]
async fn store_outage_returns_503_without_blocking_health_checks() {
    let node = Node::start().await;
    node.set_leader_in_view();
    node.configure(&json!({"retry_timeout": 3}));
    node.clock.advance(Duration::from_secs(30));
    node.plan.set_connection(Connection::Cut);
    let requests = [
        ("GET", "/cluster", None),
        ("GET", "/history", None),
        ("GET", "/config", None),
        ("PATCH", "/config", Some(r#"{"ttl": 20}"#)),
        ("PUT", "/config", Some(r#"{"ttl": 20}"#)),
        ("POST", "/switchover", Some(r#"{"leader": "b"}"#)),
        ("POST", "/failover", Some(r#"{"candidate": "b"}"#)),
        ("DELETE", "/switchover", None),
        ("POST", "/restart", None),
    ];
    let (started, finished) = (tokio::time::Instant::now(), Cell::new(false));
    let slow = async {
        let responses = join_all(requests.map(|(method, target, body)| node.send(method, target, body))).await;
        finished.set(true);
        responses
    };
    let quick = async {
        assert_eq!(node.code("/replica").await, 200);
        assert_eq!(node.code("/async").await, 503);
        assert_eq!(node.get("/patroni").await.json()["cluster_unlocked"], true);
        assert!(!finished.get(), "health checks do not wait for the store");
    };
    let (responses, ()) = tokio::join!(slow, quick);
    assert!(started.elapsed() < Duration::from_secs(6), "no request retries after `retry_timeout`");
    for (response, (method, target, _)) in responses.iter().zip(requests) {
        assert_eq!(response.status, 503, "{method} {target}");
        assert!(response.body.contains("memory"), "{method} {target}: {}", response.body);
    }
}
