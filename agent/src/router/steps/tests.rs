use tokio::time::Instant;

use super::*;

const HOSTS: [&str; 3] = ["old", "new", "replica"];

fn address(host: &str) -> Address {
    Address { hosts: host.to_owned(), port: 5432 }
}

fn server(database: &str, host: &str, is_obsolete: bool) -> Server {
    let number = HOSTS.iter().position(|known| *known == host).unwrap();
    Server { id: String::new(), database: database.to_owned(), peer: format!("127.0.0.{number}:5432").parse().unwrap(), is_obsolete }
}

/// Builds a state and passes it to `check`. The entry `name` points to `host`, and should point to the primary `new` or to `replica`.
/// `facts` is a space-separated list of the conditions that hold.
fn with_state<T>(name: &str, host: &str, facts: &str, check: impl FnOnce(Wanted<'_>, &Observed, &Pauses, &Progress) -> T) -> T {
    let has = |fact: &str| facts.split(' ').any(|word| word == fact);
    let name_if = |fact: &str| has(fact).then(|| name.to_owned()).into_iter().collect();
    let entry = |name: &str, read_only| Database { name: name.to_owned(), options: String::new(), read_only };
    let entries: Entries = [entry(name, has("read-only")), entry("ro", true)].into_iter().collect();
    let mut routing = Routing::at_start(has("hold"), Instant::now());
    routing.route = Some(Route { leader: "new".into(), primary: address("new"), replicas: address("replica") });
    routing.standbys.extend(has("demoted").then(|| address("old")));
    routing.hung.extend(has("hung").then(|| address("old")));
    let pool = |host, paused| Pool { address: Some(address(host)), paused, ..Pool::default() };
    let pools = [
        ("app", pool(host, false)),
        (name, pool(host, has("paused"))),
        ("ro", pool(if has("readers-move") { "old" } else { "replica" }, true)),
        ("foreign", pool("elsewhere", true)),
        ("marker", Pool { limit: entries.checksum + u32::from(has("changed")), ..Pool::default() }),
    ];
    let servers = [("busy", server("app", host, false)), ("stranded", server("app", "old", true)), ("dirty", server("app", host, true))];
    let probes = [("silent", Liveness::Unresponsive), ("stopped", Liveness::Stopped), ("accepting", Liveness::Accepting)];
    let foreign = server("foreign", "old", true);
    let seen = Observed {
        pools: pools.into_iter().map(|(name, pool)| (name.to_owned(), pool)).collect(),
        probes: probes.into_iter().filter(|(fact, _)| has(fact)).map(|(_, liveness)| (foreign.peer, liveness)).collect(),
        servers: servers.into_iter().filter(|(fact, _)| has(fact)).map(|(_, server)| server).chain([foreign]).collect(),
        names: HOSTS.map(|host| (host.to_owned(), vec![server("", host, false).peer.ip()])).into(),
        reload_affects_all: has("tls"),
    };
    let pauses = Pauses { pgbouncer: None, paused: name_if("ours"), moved: name_if("moved"), limit: None };
    let progress = Progress {
        ignored: name_if("ignored"),
        cannot_pause: has("global"),
        has_dropped: has("dropped"),
        has_new_certificates: has("renewed"),
    };
    check(Wanted { entries: &entries, marker: "marker", routing: &routing }, &seen, &pauses, &progress)
}

/// A router may die after any step, so each row is also a state in which its successor starts.
#[test]
fn next_step_leads_to_wanted_state_from_every_state() {
    for name in ["app", Database::ANY] {
        let app = || BTreeSet::from([name.to_owned()]);
        let pause = || Step::Pause { names: app(), abandon: BTreeSet::new() };
        let drop = || Step::Drop(vec![server("app", "old", true)]);
        for (host, facts, expected) in [
            ("new", "busy tls", Step::Done),
            ("new", "busy changed", pause()),
            ("new", "busy changed ours paused", Step::Reload),
            ("new", "busy renewed", pause()),
            ("new", "busy renewed ours paused", Step::Reload),
            // A switchover.
            ("new", "hold busy", pause()),
            ("new", "hold busy ours", Step::Forget(app())),
            ("new", "hold ours paused", Step::Done),
            ("old", "ours paused", Step::Reload),
            ("new", "ours paused", Step::Resume(app())),
            ("new", "ours", Step::Forget(app())),
            // A client is still reading a result from the old primary.
            ("new", "stranded ours paused moved demoted", Step::Resume(app())),
            ("new", "stranded ours paused moved stopped", Step::Resume(app())),
            ("new", "stranded accepting", Step::Done),
            // The lease ends while a transaction is open.
            ("new", "busy ours paused", Step::Resume(app())),
            // A failover.
            ("old", "busy", Step::Pause { names: app(), abandon: app() }),
            ("old", "busy ours paused", Step::MarkMoved(app())),
            ("old", "busy ours paused moved", Step::Reload),
            ("new", "stranded ours paused moved", Step::AwaitProbe),
            ("new", "stranded ours paused moved silent", drop()),
            ("new", "stranded ours paused moved accepting", drop()),
            ("new", "stranded ours paused moved silent dropped", Step::Resume(app())),
            ("new", "dirty ours paused moved silent", Step::Resume(app())),
            // The operator's pauses.
            ("new", "paused", Step::Done),
            ("old", "busy paused", Step::Reload),
            ("old", "global", Step::Reload),
            ("new", "hold global", Step::Done),
            // PgBouncer does not read the file.
            ("old", "dirty ours paused moved ignored silent", Step::Resume(app())),
            ("old", "busy ignored", Step::Done),
            // The replicas change.
            ("replica", "read-only hold busy", Step::Done),
            ("old", "read-only busy", pause()),
            ("replica", "read-only stranded ours paused", Step::Resume(app())),
            ("replica", "read-only stranded accepting", Step::Done),
            ("replica", "read-only stranded silent", drop()),
            ("replica", "read-only stranded ours paused hung", drop()),
            ("replica", "read-only dirty ours paused hung", Step::Resume(app())),
            ("new", "busy readers-move", Step::Reload),
            ("new", "busy readers-move tls", pause()),
        ] {
            assert_eq!(with_state(name, host, facts, next), expected, "{name} on {host}: {facts}");
        }
    }
}

#[test]
fn server_is_drained_when_no_routed_connection_uses_it() {
    for (host, facts, stopping, expected) in [
        ("new", "hold busy", "new", false),
        ("new", "hold stranded", "new", true),
        ("replica", "read-only stranded", "old", false),
        ("replica", "read-only dirty", "old", true),
    ] {
        assert_eq!(with_state("app", host, facts, |wanted, seen, _, _| wanted.is_drained(seen, &address(stopping))), expected, "{facts}");
    }
}
