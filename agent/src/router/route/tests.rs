use dcs_core::model::{Leader, Lsn, MemberRecord};

use super::*;

const LEASE: Duration = Duration::from_secs(30);

fn member(name: &str, role: &str) -> Member {
    let record = MemberRecord {
        conn_url: Some(format!("postgres://{name}:5432/postgres")),
        role: Some(role.to_owned()),
        state: Some("running".to_owned()),
        ..MemberRecord::default()
    };
    Member { name: name.into(), revision: 1_u64.into(), handle: None, record }
}

/// Returns a view with the members `a`, `b` and `c`. The member named `primary` has published the primary role.
fn view(leader: Option<&str>, primary: &str) -> ClusterView {
    ClusterView {
        leader: leader.map(|name| Leader { name: name.into(), revision: 1_u64.into(), handle: None }),
        members: ["a", "b", "c"].map(|name| member(name, if name == primary { "primary" } else { "replica" })).into(),
        ..ClusterView::default()
    }
}

fn reports(a: AgentStatus, b: AgentStatus) -> Reports {
    [("a".into(), a), ("b".into(), b)].into()
}

const SERVING: AgentStatus = AgentStatus::Report { serving: true, readable: None, hung: false, hold: None };
const STANDBY: AgentStatus = AgentStatus::Report { serving: false, readable: None, hung: false, hold: None };

fn summary(routing: &Routing) -> (&str, bool) {
    (routing.route.as_ref().map_or("", |route| &route.primary.hosts), routing.hold.is_some())
}

#[test]
fn hold_ends_when_primary_accepts_writes_or_lease_expires() {
    let now = Instant::now();
    let requesting = |serving| AgentStatus::Report {
        serving,
        readable: None,
        hung: false,
        hold: Some(Request { id: 1, drain_by: now, until: now + LEASE }),
    };
    let held = Routing::default().next(&view(Some("a"), "a"), &reports(requesting(true), STANDBY), None, now);
    assert_eq!(summary(&held), ("a", true));
    for (case, leader, a, b, later, expected) in [
        ("a stops", Some("a"), requesting(false), STANDBY, 0, ("a", true)),
        ("the lock is free", None, requesting(false), STANDBY, 0, ("a", true)),
        ("b is being promoted", Some("b"), STANDBY, STANDBY, 0, ("b", true)),
        ("b has the lock, and a has not stopped", Some("b"), requesting(true), STANDBY, 0, ("a", true)),
        ("b is the primary, and a still requests a hold", Some("b"), requesting(false), SERVING, 0, ("b", false)),
        ("b serves without the lock", None, STANDBY, SERVING, 0, ("a", true)),
        ("a has restarted", Some("a"), SERVING, STANDBY, 0, ("a", false)),
        ("a is still starting", Some("a"), STANDBY, STANDBY, 0, ("a", true)),
        ("the agent of a is gone", Some("a"), AgentStatus::NoReport, STANDBY, 29, ("a", true)),
        ("the agent of a is gone, and the lease has expired", Some("a"), AgentStatus::NoReport, STANDBY, 30, ("a", false)),
        ("an expired request", Some("a"), requesting(true), STANDBY, 30, ("a", false)),
    ] {
        let next = held.next(&view(leader, "a"), &reports(a, b), None, now + Duration::from_secs(later));
        assert_eq!(summary(&next), expected, "{case}");
    }
}

#[test]
fn only_leader_can_request_hold() {
    let now = Instant::now();
    let requesting = AgentStatus::Report {
        serving: true,
        readable: None,
        hung: false,
        hold: Some(Request { id: 1, drain_by: now, until: now + LEASE }),
    };
    assert_eq!(summary(&Routing::default().next(&view(Some("a"), "a"), &reports(SERVING, requesting), None, now)), ("a", false));
}

#[test]
fn inherited_pause_ends_unless_leader_still_requests_hold() {
    let now = Instant::now();
    let (start, view) = (Routing::at_start(true, now), view(Some("a"), "a"));
    let requesting = AgentStatus::Report {
        serving: false,
        readable: None,
        hung: false,
        hold: Some(Request { id: 1, drain_by: now, until: now + LEASE }),
    };
    assert_eq!(summary(&start.next(&view, &reports(SERVING, STANDBY), None, now)), ("a", false));
    assert_eq!(summary(&start.next(&view, &reports(AgentStatus::Pending, STANDBY), None, now)), ("", true));
    assert_eq!(summary(&start.next(&view, &reports(requesting, STANDBY), None, now + INHERITED_HOLD)), ("", true));
    assert_eq!(
        summary(&start.next(&ClusterView::default(), &Reports::new(), None, now + INHERITED_HOLD)),
        ("", false),
        "without the store"
    );
}

#[test]
fn route_moves_only_to_leader_that_runs_primary() {
    let now = Instant::now();
    let routed = Routing::default().next(&view(Some("a"), "a"), &Reports::new(), None, now);
    assert_eq!(routed.route.as_ref().unwrap().replicas.to_string(), "host=b,c port=5432");
    for (case, view, b, expected) in [
        ("Patroni is promoting", view(Some("b"), "a"), AgentStatus::NoReport, "a"),
        ("Patroni has promoted", view(Some("b"), "b"), AgentStatus::NoReport, "b"),
        ("a restored store names a standby", view(Some("b"), "b"), STANDBY, "a"),
        ("a wiped store", ClusterView::default(), SERVING, "a"),
    ] {
        assert_eq!(summary(&routed.next(&view, &reports(AgentStatus::NoReport, b), None, now)), (expected, false), "{case}");
    }
}

#[test]
fn reads_use_usable_replicas_or_fall_back_to_primary() {
    let mut view = view(Some("a"), "a");
    let hosts = |view: &ClusterView| Routing::default().next(view, &Reports::new(), None, Instant::now()).route.unwrap().replicas.hosts;
    let limited = Routing { needs_one_host: true, ..Routing::default() }.next(&view, &Reports::new(), None, Instant::now());
    assert_eq!(limited.route.unwrap().replicas.hosts, "b");
    view.members[2].record.other.insert(MISSING_WAL.to_owned(), "000000010000000000000003".into());
    assert_eq!(hosts(&view), "b");
    view.members[2].record.other.clear();
    view.members[1].record.tags.0.insert("noloadbalance".to_owned(), true.into());
    assert_eq!(hosts(&view), "c");
    view.members[2].record.state = Some("starting".to_owned());
    assert_eq!(hosts(&view), "a");
}

#[test]
fn replica_is_unrouted_before_stop_and_until_healthy_again() {
    let (start, view) = (Instant::now(), view(Some("a"), "a"));
    let report = |readable, hold| AgentStatus::Report { serving: false, readable: Some(readable), hung: false, hold };
    let mut routing = Routing::default();
    for (second, case, b, hosts, drains) in [
        (0, "no report yet", AgentStatus::Pending, "", 0),
        (0, "b is usable", report(true, None), "b,c", 0),
        (1, "the agent of b is being upgraded", AgentStatus::NoReport, "b,c", 0),
        (1, "the router is reloaded", AgentStatus::Pending, "b,c", 0),
        (2, "b is about to stop", report(true, Some(Request { id: 1, drain_by: start, until: start + LEASE })), "c", 1),
        (9, "the agent of b has exited, and its key is stale", AgentStatus::NoReport, "c", 0),
        (10, "b has restarted", report(true, None), "c", 0),
        (12, "b has stayed usable", report(true, None), "b,c", 0),
        (13, "b lags or hangs", report(false, None), "c", 0),
        (20, "b has recovered", report(true, None), "b,c", 0),
        (21, "the machine of b is frozen", AgentStatus::Unresponsive, "c", 0),
    ] {
        routing = routing.next(&view, &reports(SERVING, b), Some(Reads::default()), start + Duration::from_secs(second));
        let routed = routing.route.as_ref().map_or("", |route| &route.replicas.hosts);
        assert_eq!((routed, routing.drains.len(), &routing.hold), (hosts, drains, &None), "{case}");
    }
}

/// Also checks that an empty store leaves the route unchanged.
#[test]
fn patroni_replica_lag_is_read_from_store() {
    let (now, mut view, reads) = (Instant::now(), view(Some("a"), "a"), Some(Reads { max_lag: Some(100) }));
    view.status.last_lsn = Lsn(1000);
    (view.members[1].record.replay_lsn, view.members[2].record.replay_lsn) = (Some(Lsn(900)), Some(Lsn(899)));
    let routing = Routing::default().next(&view, &Reports::new(), reads, now);
    assert_eq!(routing.route.as_ref().unwrap().replicas.hosts, "b");
    assert_eq!(routing.next(&ClusterView::default(), &Reports::new(), reads, now).route, routing.route);
}

#[test]
fn published_address_cannot_inject_options_or_lines() {
    let address = |host: &str| {
        let mut member = member("a", "primary");
        member.record.conn_url = Some(format!("postgres://{host}:5432/postgres"));
        Address::of(&member).map(|address| address.hosts)
    };
    assert_eq!(address("[fe80::1]").as_deref(), Some("fe80::1"));
    for host in ["a user=postgres", "a\n%include x", "a'", "a,b", "a;b", "", &"a".repeat(254)] {
        assert_eq!(address(host), None, "{host:?}");
    }
}
