//! Tests of every health check rule.

use dcs_core::model::ServerState;
use serde_json::json;

use super::*;
use crate::node::rest::testing::healthy_replica_facts as replica;

fn primary() -> Facts {
    Facts { role: Role::Primary, streaming: false, received: Lsn::ZERO, replayed: Lsn::ZERO, ..replica() }
}

fn with_sync_role(sync_role: SyncDuty) -> Facts {
    Facts { duty: Some(sync_role), ..replica() }
}

fn check(target: &str, facts: &Facts, is_leader: bool, tags: &Tags) -> bool {
    let (path, query) = target.split_once('?').map_or((target, None), |(path, query)| (path, Some(query)));
    is_healthy(path, &Query::parse(query), Node { facts, is_leader, tags })
}

#[track_caller]
fn assert_checks(facts: &Facts, is_leader: bool, passing: &[&str], failing: &[&str]) {
    for (targets, expected) in [(passing, true), (failing, false)] {
        for target in targets {
            assert_eq!(check(target, facts, is_leader, &Tags::default()), expected, "{target} {facts:?} {is_leader}");
        }
    }
}

/// Returns the results of the leader, primary, standby leader and replica checks, in that order.
fn basic(facts: &Facts, is_leader: bool) -> [bool; 4] {
    let basic = Basic::of(Node { facts, is_leader, tags: &Tags::default() }, None);
    [basic.leader, basic.primary, basic.standby_leader, basic.replica]
}

/// Must hold: R2-1
#[test]
fn paused_node_without_view_is_checked_by_role() {
    for is_leader in [false, true] {
        for standby_cluster in [false, true] {
            let lost = |role| Facts { has_view: false, paused: true, unlocked: true, role, standby_cluster, ..replica() };
            assert_eq!(basic(&lost(Role::Primary), is_leader), [true, true, false, false]);
            assert_eq!(basic(&lost(Role::StandbyLeader), is_leader), [true, false, true, false]);
            assert_eq!(basic(&lost(Role::Replica), is_leader), [false, false, false, true]);
            assert_eq!(basic(&lost(Role::Demoted), is_leader), [false, false, false, false]);
        }
    }
}

/// Must hold: R2-1
#[test]
fn standby_cluster_leader_is_not_a_primary() {
    let of = |role| Facts { standby_cluster: true, role, ..replica() };
    assert_eq!(basic(&of(Role::StandbyLeader), true), [true, false, true, false]);
    assert_eq!(basic(&of(Role::Replica), true), [true, false, true, false]);
    assert_eq!(basic(&of(Role::Primary), true), [true, false, false, false]);
    assert_eq!(basic(&of(Role::Replica), false), [false, false, false, true]);
    assert_eq!(basic(&of(Role::StandbyLeader), false), [false, false, false, false]);
}

#[test]
fn leader_counts_as_primary_in_any_server_state() {
    assert_eq!(basic(&primary(), true), [true, true, false, false]);
    for state in [None, Some(ServerState::Starting), Some(ServerState::Crashed)] {
        assert_eq!(basic(&Facts { state, ..primary() }, true), [true, true, false, false]);
    }
    assert_eq!(basic(&Facts { role: Role::Promoted, ..replica() }, true), [true, true, false, false]);
    assert_eq!(basic(&replica(), true), [true, true, false, true]);
}

#[test]
fn non_leader_passes_at_most_the_replica_check() {
    assert_eq!(basic(&primary(), false), [false, false, false, false]);
    assert_eq!(basic(&replica(), false), [false, false, false, true]);
    let lost = Facts { has_view: false, unlocked: true, ..primary() };
    assert_eq!(basic(&lost, false), [false, false, false, false]);
    assert_eq!(basic(&lost, true), [true, true, false, false]);
    let paused = Facts { paused: true, ..primary() };
    assert_eq!(basic(&paused, false), [false, false, false, false]);
}

#[test]
fn running_replica_serves_reads_unless_noloadbalance() {
    let reads = |facts: &Facts, tags: Value| {
        let Value::Object(tags) = tags else { panic!("tags are an object") };
        Basic::of(Node { facts, is_leader: false, tags: &Tags(tags) }, None).replica
    };
    assert!(reads(&replica(), json!({})));
    assert!(reads(&replica(), json!({"noloadbalance": false})));
    assert!(!reads(&replica(), json!({"noloadbalance": true})));
    for state in [None, Some(ServerState::Starting), Some(ServerState::Stopped)] {
        assert!(!reads(&Facts { state, ..replica() }, json!({})));
    }
    for role in [Role::Primary, Role::StandbyLeader, Role::Demoted, Role::Promoted, Role::Uninitialized] {
        assert!(!reads(&Facts { role, ..replica() }, json!({})));
    }
}

/// Must hold: R2-1, /primary, /leader, /read-only, /health
#[test]
fn leader_passes_only_expected_paths() {
    assert_checks(
        &primary(),
        true,
        &[
            "/",
            "/primary",
            "/master",
            "/read-write",
            "/leader",
            "/foo/primary",
            "/primary/foo",
            "/xleaderx",
            "/read-only",
            "/health",
            "/read-only-sync",
            "/read-only-synchronous",
            "/read-only-quorum",
            "/healthz",
        ],
        &[
            "/standby_leader",
            "/standby-leader",
            "/replica",
            "/sync",
            "/synchronous",
            "/quorum",
            "/async",
            "/asynchronous",
            "/patroni",
            "/cluster",
            "/config",
            "/history",
            "/metrics",
            "/liveness",
            "/readiness",
            "/failsafe",
            "/nosuch",
            "*",
            "",
            "/sync/",
        ],
    );
}

/// Must hold: R2-1, /replica, /async
#[test]
fn async_replica_passes_only_expected_paths() {
    assert_checks(
        &replica(),
        false,
        &["/replica", "/xreplicax", "/read-only", "/async", "/asynchronous", "/health"],
        &[
            "/",
            "/primary",
            "/master",
            "/read-write",
            "/leader",
            "/standby_leader",
            "/standby-leader",
            "/sync",
            "/synchronous",
            "/quorum",
            "/read-only-sync",
            "/read-only-synchronous",
            "/read-only-quorum",
            "/nosuch",
            "/async/",
            "/patroni",
        ],
    );
}

/// Must hold: R2-1, /sync, /read-only-sync
#[test]
fn sync_standby_passes_only_expected_paths() {
    assert_checks(
        &with_sync_role(SyncDuty::Sync),
        false,
        &["/replica", "/read-only", "/sync", "/synchronous", "/read-only-sync", "/read-only-synchronous", "/health"],
        &["/primary", "/leader", "/quorum", "/async", "/asynchronous", "/read-only-quorum"],
    );
}

/// Must hold: R2-1, /quorum, /read-only-quorum
#[test]
fn quorum_standby_passes_only_expected_paths() {
    assert_checks(
        &with_sync_role(SyncDuty::Quorum),
        false,
        &["/replica", "/read-only", "/quorum", "/read-only-quorum", "/health"],
        &["/primary", "/leader", "/sync", "/synchronous", "/async", "/asynchronous", "/read-only-sync"],
    );
}

/// Must hold: R2-1, R2-4, /standby-leader
#[test]
fn standby_leader_passes_only_expected_paths() {
    let facts = Facts { standby_cluster: true, role: Role::StandbyLeader, ..replica() };
    assert_checks(
        &facts,
        true,
        &["/standby_leader", "/standby-leader", "/leader", "/read-only", "/health", "/read-only-sync", "/read-only-quorum"],
        &["/", "/primary", "/master", "/read-write", "/replica", "/sync", "/async", "/quorum"],
    );
}

/// Must hold: R2-1
#[test]
fn sync_async_and_quorum_paths_fail_without_view() {
    let facts = Facts { has_view: false, unlocked: true, ..replica() };
    assert_checks(
        &facts,
        false,
        &["/replica", "/read-only", "/health"],
        &["/async", "/asynchronous", "/sync", "/quorum", "/read-only-sync", "/read-only-quorum", "/primary", "/"],
    );
    let paused = Facts { paused: true, ..primary() };
    let lost = Facts { has_view: false, ..paused };
    assert_checks(&lost, false, &["/", "/primary", "/leader", "/read-only"], &["/read-only-sync", "/standby-leader"]);
}

#[test]
fn health_path_requires_a_responding_server() {
    for (state, expected) in [(Some(ServerState::Running), true), (None, false), (Some(ServerState::Starting), false)] {
        let facts = Facts { state, ..primary() };
        assert_eq!(check("/health", &facts, false, &Tags::default()), expected);
    }
}

/// The limit is given in bytes or with a unit. An invalid value means no limit.
/// Must hold: R2-2
#[test]
fn lag_parameter_excludes_replicas_beyond_the_limit() {
    let behind = |bytes: u64| Facts { leader_position: Lsn(100 << 20), replayed: Lsn((100 << 20) - bytes), ..replica() };
    for (target, bytes, expected) in [
        ("/replica?lag=10MB", 11 << 20, false),
        ("/replica?lag=10MB", 9 << 20, true),
        ("/replica?lag=10MB", 10 << 20, true),
        ("/replica?lag=1024", 1025, false),
        ("/replica?lag=1kB", 1024, true),
        ("/replica?lag=1GB", 90 << 20, true),
        ("/replica?lag=1TB", 90 << 20, true),
        ("/replica?lag=5B", 6, false),
        ("/replica?lag=0", 1, false),
        ("/replica?lag=1M", 90 << 20, true),
        ("/replica?lag=1mb", 90 << 20, true),
        ("/replica?lag=abc", 90 << 20, true),
        ("/replica?lag=", 90 << 20, true),
        ("/replica", 90 << 20, true),
        ("/replica?lag=1&lag=10MB", 9 << 20, false),
        ("/read-only?lag=1", 2, false),
        ("/async?lag=1", 2, false),
    ] {
        assert_eq!(check(target, &behind(bytes), false, &Tags::default()), expected, "{target} {bytes}");
    }
    let unknown = Facts { leader_position: Lsn::ZERO, replayed: Lsn::ZERO, ..replica() };
    assert!(check("/replica?lag=0", &unknown, false, &Tags::default()));
    let unreplayed = Facts { replayed: Lsn::ZERO, ..replica() };
    assert!(!check("/replica?lag=1", &unreplayed, false, &Tags::default()));
}

/// Must hold: R2-3
#[test]
fn query_tags_must_match_except_on_leadership_paths() {
    let Value::Object(tags) = json!({"clonefrom": true, "zone": "A b", "rank": 1, "weight": 1.4, "nothing": null, "no": false}) else {
        panic!("tags are an object")
    };
    let tags = Tags(tags);
    for (query, expected) in [
        ("tag_clonefrom=true", true),
        ("tag_clonefrom=True", false),
        ("tag_zone=A+b", true),
        ("tag_zone=a+b", false),
        ("tag_rank=1", true),
        ("tag_rank=2", false),
        ("tag_weight=1.4", true),
        ("tag_nothing=none", false),
        ("tag_no=false", true),
        ("tag_absent=1", false),
        ("tag_absent=", true),
        ("tag_rank=1&tag_zone=x", false),
        ("replication_state=streaming", true),
    ] {
        for path in ["/replica", "/read-only", "/health", "/async"] {
            assert_eq!(check(&format!("{path}?{query}"), &replica(), false, &tags), expected, "{path}?{query}");
        }
    }
    assert!(check("/sync?tag_rank=1", &with_sync_role(SyncDuty::Sync), false, &tags));
    assert!(!check("/sync?tag_rank=2", &with_sync_role(SyncDuty::Sync), false, &tags));
    assert!(check("/primary?tag_x=1", &primary(), true, &tags));
    assert!(check("/leader?tag_x=1", &primary(), true, &tags));
    assert!(!check("/read-only?tag_x=1", &primary(), true, &tags));
    assert!(!check("/read-only-sync?tag_x=1", &primary(), true, &tags));
}

/// Must hold: R2-8
#[test]
fn liveness_grace_is_one_ttl_on_primary_and_two_elsewhere() {
    let seconds = Duration::from_secs;
    let (next, ttl) = (Moment::from_origin(seconds(100)), seconds(30));
    let live = |paused, primary, now| is_live(paused, primary, next, ttl, Moment::from_origin(seconds(now)));
    assert!(live(false, true, 129) && !live(false, true, 130));
    assert!(live(false, false, 159) && !live(false, false, 160));
    assert!(live(true, true, 100_000) && live(true, false, 100_000));
}

/// Must hold: GET /readiness
#[test]
fn readiness_requires_leadership_or_streaming_within_lag() {
    let tags = Tags::default();
    let ready = |facts: &Facts, is_leader, query: &str| {
        readiness(&Query::parse(Some(query)), Node { facts, is_leader, tags: &tags }, 1_048_576).is_ok()
    };
    assert!(ready(&Facts { state: None, ..primary() }, true, ""));
    assert!(ready(&replica(), false, ""));
    assert!(!ready(&Facts { state: Some(ServerState::Starting), ..replica() }, false, ""));
    assert!(!ready(&Facts { streaming: false, ..replica() }, false, ""));

    let lost = Facts { has_view: false, leader_position: Lsn::ZERO, latest_end: Lsn::ZERO, ..replica() };
    assert!(!ready(&lost, false, ""));
    assert!(ready(&Facts { failsafe: true, ..lost.clone() }, false, ""));
    assert!(ready(&Facts { leader_position: Lsn(1000), latest_end: Lsn(1000), ..lost }, false, ""));

    let behind = Facts { leader_position: Lsn(3_000_000), received: Lsn(2_900_000), replayed: Lsn(1_000_000), ..replica() };
    assert!(!ready(&behind, false, ""));
    assert!(!ready(&behind, false, "mode=apply"));
    assert!(!ready(&behind, false, "lag=nonsense"));
    assert!(ready(&behind, false, "lag=2MB"));
    assert!(ready(&behind, false, "mode=write"));
    assert!(ready(&behind, false, "mode=write&lag=100000"));
    assert!(!ready(&behind, false, "mode=write&lag=99999"));
}
