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

/// Members a, b and c, of which `primary` has published that role.
fn view(leader: Option<&str>, primary: &str) -> ClusterView {
    ClusterView {
        leader: leader.map(|name| Leader { name: name.into(), revision: 1_u64.into(), handle: None }),
        members: ["a", "b", "c"].map(|name| member(name, if name == primary { "primary" } else { "replica" })).into(),
        ..ClusterView::default()
    }
}

fn reports(a: Heard, b: Heard) -> Reports {
    [("a".into(), a), ("b".into(), b)].into()
}

const SERVING: Heard = Heard::Report { serving: true, readable: None, hung: false, hold: None };
const STANDBY: Heard = Heard::Report { serving: false, readable: None, hung: false, hold: None };

fn summary(routing: &Routing) -> (&str, bool) {
    (routing.route.as_ref().map_or("", |route| &route.primary.hosts), routing.hold.is_some())
}

#[test]
fn a_hold_ends_when_a_primary_accepts_writes_or_its_lease_expires() {
    let now = Instant::now();
    let asking =
        |serving| Heard::Report { serving, readable: None, hung: false, hold: Some(Request { id: 1, drain_by: now, until: now + LEASE }) };
    let held = Routing::default().next(&view(Some("a"), "a"), &reports(asking(true), STANDBY), None, now);
    assert_eq!(summary(&held), ("a", true));
    for (case, leader, a, b, later, expected) in [
        ("a stops", Some("a"), asking(false), STANDBY, 0, ("a", true)),
        ("the lock is free", None, asking(false), STANDBY, 0, ("a", true)),
        ("b is being promoted", Some("b"), STANDBY, STANDBY, 0, ("b", true)),
        ("b has the lock, and a has not stopped", Some("b"), asking(true), STANDBY, 0, ("a", true)),
        ("b is the primary, and a still asks", Some("b"), asking(false), SERVING, 0, ("b", false)),
        ("b serves without the lock", None, STANDBY, SERVING, 0, ("a", true)),
        ("a has restarted", Some("a"), SERVING, STANDBY, 0, ("a", false)),
        ("a is still starting", Some("a"), STANDBY, STANDBY, 0, ("a", true)),
        ("the agent of a is gone", Some("a"), Heard::Nothing, STANDBY, 29, ("a", true)),
        ("the same at the deadline", Some("a"), Heard::Nothing, STANDBY, 30, ("a", false)),
        ("an expired request", Some("a"), asking(true), STANDBY, 30, ("a", false)),
    ] {
        let next = held.next(&view(leader, "a"), &reports(a, b), None, now + Duration::from_secs(later));
        assert_eq!(summary(&next), expected, "{case}");
    }
}

#[test]
fn only_the_leader_can_request_a_hold() {
    let now = Instant::now();
    let asking =
        Heard::Report { serving: true, readable: None, hung: false, hold: Some(Request { id: 1, drain_by: now, until: now + LEASE }) };
    assert_eq!(summary(&Routing::default().next(&view(Some("a"), "a"), &reports(SERVING, asking), None, now)), ("a", false));
}

#[test]
fn an_inherited_pause_ends_at_once_unless_the_leader_still_asks() {
    let now = Instant::now();
    let (start, view) = (Routing::at_start(true, now), view(Some("a"), "a"));
    let asking =
        Heard::Report { serving: false, readable: None, hung: false, hold: Some(Request { id: 1, drain_by: now, until: now + LEASE }) };
    assert_eq!(summary(&start.next(&view, &reports(SERVING, STANDBY), None, now)), ("a", false));
    assert_eq!(summary(&start.next(&view, &reports(Heard::NotYet, STANDBY), None, now)), ("", true));
    assert_eq!(summary(&start.next(&view, &reports(asking, STANDBY), None, now + INHERITED)), ("", true));
    assert_eq!(summary(&start.next(&ClusterView::default(), &Reports::new(), None, now + INHERITED)), ("", false), "without the store");
}

#[test]
fn the_route_follows_the_lock_only_to_a_primary() {
    let now = Instant::now();
    let routed = Routing::default().next(&view(Some("a"), "a"), &Reports::new(), None, now);
    assert_eq!(routed.route.as_ref().unwrap().replicas.to_string(), "host=b,c port=5432");
    for (case, view, b, expected) in [
        ("Patroni is promoting", view(Some("b"), "a"), Heard::Nothing, "a"),
        ("Patroni has promoted", view(Some("b"), "b"), Heard::Nothing, "b"),
        ("a restored store names a standby", view(Some("b"), "b"), STANDBY, "a"),
        ("a wiped store", ClusterView::default(), SERVING, "a"),
    ] {
        assert_eq!(summary(&routed.next(&view, &reports(Heard::Nothing, b), None, now)), (expected, false), "{case}");
    }
}

#[test]
fn reads_go_to_usable_replicas_or_else_to_the_primary() {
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
fn a_replica_leaves_the_route_before_it_stops_and_returns_when_it_is_fit() {
    let (start, view) = (Instant::now(), view(Some("a"), "a"));
    let report = |readable, hold| Heard::Report { serving: false, readable: Some(readable), hung: false, hold };
    let mut routing = Routing::default();
    for (second, case, b, hosts, drains) in [
        (0, "no report yet", Heard::NotYet, "", 0),
        (0, "fit", report(true, None), "b,c", 0),
        (1, "its agent is upgraded", Heard::Nothing, "b,c", 0),
        (1, "the router is reloaded", Heard::NotYet, "b,c", 0),
        (2, "it will stop", report(true, Some(Request { id: 1, drain_by: start, until: start + LEASE })), "c", 1),
        (9, "its agent has exited, and its key is stale", Heard::Nothing, "c", 0),
        (10, "it is back", report(true, None), "c", 0),
        (12, "it has stayed fit", report(true, None), "b,c", 0),
        (13, "it lags or hangs", report(false, None), "c", 0),
        (20, "it has recovered", report(true, None), "b,c", 0),
        (21, "its machine is frozen", Heard::Silence, "c", 0),
    ] {
        routing = routing.next(&view, &reports(SERVING, b), Some(Reads::default()), start + Duration::from_secs(second));
        let routed = routing.route.as_ref().map_or("", |route| &route.replicas.hosts);
        assert_eq!((routed, routing.drains.len(), &routing.hold), (hosts, drains, &None), "{case}");
    }
}

#[test]
fn the_lag_of_a_patroni_replica_comes_from_the_store_and_an_empty_store_changes_nothing() {
    let (now, mut view, reads) = (Instant::now(), view(Some("a"), "a"), Some(Reads { max_lag: Some(100) }));
    view.status.last_lsn = Lsn(1000);
    (view.members[1].record.replay_lsn, view.members[2].record.replay_lsn) = (Some(Lsn(900)), Some(Lsn(899)));
    let routing = Routing::default().next(&view, &Reports::new(), reads, now);
    assert_eq!(routing.route.as_ref().unwrap().replicas.hosts, "b");
    assert_eq!(routing.next(&ClusterView::default(), &Reports::new(), reads, now).route, routing.route);
}

#[test]
fn an_address_from_the_store_cannot_add_options_or_lines() {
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
