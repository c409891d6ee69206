//! Clients that connect through HAProxy, through PgBouncer, or with a multi-host connection string.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use tests::manual::Page;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::pooler::Pooler;
use tests::process::{self, Program};
use tests::settings::Times;
use tests::{Agent, Cluster, Loss, Node, StoreKind, agents, postgres};
use tokio::time::timeout;

use super::{Route, eventually_routes_follow, login, program, project_file, substitute, unless_installed, with_nodes_of, write};

/// The host number of the proxies.
const PROXIES: u8 = 90;

/// Must hold: D2, D3, J1, J2
#[scenario(extended(etcd))]
async fn haproxy_pgbouncer_and_libpq_follow_the_leader(store: StoreKind) -> Result<()> {
    let programs =
        [("haproxy", "haproxy"), ("pgbouncer", "pgbouncer"), ("etcdctl", "etcd-client"), ("jq", "jq"), ("pgbench", "postgresql")];
    if unless_installed(&programs) {
        return Ok(());
    }
    let mut cluster = Cluster::builder().store(store).times(Times::steady()).assemble().await?;
    let mut routes = several_hosts(&cluster);
    let ports = haproxy_ports(&cluster)?;
    routes.extend(haproxy(&cluster, ports)?);
    routes.push(haproxy_from_the_store(&cluster).await?);
    routes.push(pgbouncer(&cluster)?);
    cluster.start_all()?;
    cluster.eventually_settled().await?;
    cluster.begin_checking().await?;
    let first = cluster.leader().await?;
    eventually_routes_follow(&cluster, &routes, first).await?;
    let [writes, ..] = ports;
    start_pgbench(&cluster, writes)?;
    eventually_under_load(first).await?;

    let second = cluster.another(first)?;
    let response = cluster.switchover(first, &first.name, Some(&second.name)).await?;
    ensure!(response.status == 200, "{response:?}");
    eventually_routes_follow(&cluster, &routes, second).await?;
    eventually_under_load(second).await?;

    freeze_during_a_query(&cluster, second, writes).await?;
    let third = cluster.eventually_leader_other_than(second).await?;
    eventually_routes_follow(&cluster, &routes, third).await?;
    eventually_under_load(third).await?;
    ensure!(third.ask(SUMS_AGREE).await? == "t", "there are transactions by half");

    second.start()?;
    cluster.eventually_follows(second, third).await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

/// Freezes the leader's node while a client waits on a query through HAProxy, and checks that HAProxy ends that session, as nothing else
/// can. Then kills the node.
async fn freeze_during_a_query(cluster: &Cluster, leader: &Node, writes: SocketAddr) -> Result<()> {
    let psql = Program::new(&postgres::bin_dir()?.join("psql"), cluster.sandbox().directory(), cluster.sandbox().account());
    let through = format!("host={} port={} {}", writes.ip(), writes.port(), login());
    let waiting = psql.arguments(["-XAtqc", "SELECT pg_sleep(1000)", &through]);
    let mut session = waiting.spawn(&cluster.sandbox().directory().join("session.log"))?;
    poll::until("the client waits", WAIT_TIMEOUT, async || {
        let waits = leader.ask("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'").await?;
        ensure!(waits == "1", "{waits} do");
        Ok(())
    })
    .await?;
    process::signal_all(&process::working_in(&leader.directory), Signal::SIGSTOP);
    let ended = timeout(WAIT_TIMEOUT, session.wait()).await??;
    ensure!(!ended.success(), "a query without an answer has succeeded");
    leader.kill().await
}

// ---- routes

/// Routes that give libpq the hosts and ports of all nodes.
fn several_hosts(cluster: &Cluster) -> Vec<Route> {
    let join = |part: fn(&Node) -> String| cluster.nodes().iter().map(part).collect::<Vec<_>>().join(",");
    let hosts = join(|node| node.postgres.address.ip().to_string());
    let ports = join(|node| node.postgres.address.port().to_string());
    let route = |name, sessions| Route {
        name,
        connection: format!("host={hosts} port={ports} {} target_session_attrs={sessions}", login()),
        to_leader: sessions == "read-write",
    };
    let (user, password) = postgres::SUPERUSER;
    let addresses = join(|node| node.postgres.address.to_string());
    let uri = format!("postgresql://{user}:{password}@{addresses}/postgres?connect_timeout=2&target_session_attrs=read-write");
    vec![
        Route { name: "libpq with a URI", connection: uri, to_leader: true },
        route("libpq for writing", "read-write"),
        route("libpq for reading", "standby"),
    ]
}

/// HAProxy's ports: one for writes, one for reads, and two for the health checks of legacy configurations.
fn haproxy_ports(cluster: &Cluster) -> Result<[SocketAddr; 4]> {
    let port = |usual| cluster.sandbox().network().free(PROXIES, usual);
    Ok([port(5000)?, port(5001)?, port(5002)?, port(5003)?])
}

fn through(name: &'static str, proxy: SocketAddr, to_leader: bool) -> Route {
    Route { name, connection: format!("host={} port={} {}", proxy.ip(), proxy.port(), login()), to_leader }
}

/// Starts HAProxy with the documented configuration, plus two legacy backends. Their health checks use another path or method, and they
/// do not close sessions.
fn haproxy(cluster: &Cluster, ports: [SocketAddr; 4]) -> Result<Vec<Route>> {
    let [writes, reads, master, root] = ports.map(|port| port.to_string());
    let documented = Page::open("how-to/connect.md")?.take_example("global\n")?;
    let without_tls = ("    default-server check-ssl verify required ca-file /etc/haproxy/ca.crt\n", "");
    let documented = substitute(documented, &[("*:5000", &writes), ("*:5001", &reads), without_tls])?;
    let mut text = with_nodes_of(cluster, &documented);
    let servers: String = cluster
        .nodes()
        .iter()
        .map(|node| format!("server {} {} check port {}\n", node.name, node.postgres.address, node.rest.port()))
        .collect();
    for (name, port, check) in [("master", &master, "GET /master"), ("root", &root, "OPTIONS /")] {
        text += &format!(
            "frontend {name}_rw\nbind {port}\ndefault_backend {name}_nodes\n\
             backend {name}_nodes\noption httpchk {check}\nhttp-check expect status 200\n{servers}"
        );
    }
    let directory = cluster.sandbox().make("haproxy")?;
    let file = directory.join("haproxy.cfg");
    write(cluster, &file, &text)?;
    program(cluster, "haproxy", &directory)?.arguments(["-db".into(), "-f".into(), file]).spawn(&directory.join("log"))?;
    let [writes, reads, master, root] = ports;
    Ok(vec![
        through("HAProxy by OPTIONS /primary", writes, true),
        through("HAProxy by OPTIONS /replica", reads, false),
        through("HAProxy by GET /master", master, true),
        through("HAProxy by OPTIONS /", root, true),
    ])
}

/// Starts HAProxy with a configuration that is rendered from the store, and rendered again whenever the members change.
async fn haproxy_from_the_store(cluster: &Cluster) -> Result<Route> {
    let port = cluster.sandbox().network().free(PROXIES, 5010)?;
    let directory = cluster.sandbox().make("rendered")?;
    let [file, pid, script] = ["haproxy.cfg", "pid", "follow"].map(|name| directory.join(name));
    let endpoints: Vec<String> = cluster.store.endpoints().iter().map(ToString::to_string).collect();
    let text = substitute(
        project_file("examples/routing/haproxy-from-etcd.sh")?,
        &[
            ("10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379", &endpoints.join(",")),
            ("/etc/haproxy/haproxy.cfg", &file.display().to_string()),
            ("*:5000", &port.to_string()),
            ("systemctl reload haproxy", &format!("kill -USR2 $(cat {})", pid.display())),
        ],
    )?;
    write(cluster, &script, &text)?;
    // A placeholder without servers, until the store lists a member.
    write(cluster, &file, &format!("defaults\ntimeout connect 4s\ntimeout client 4s\ntimeout server 4s\nlisten nobody\nbind {port}\n"))?;
    let haproxy = program(cluster, "haproxy", &directory)?.arguments(["-W".into(), "-f".into(), file, "-p".into(), pid.clone()]);
    haproxy.spawn(&directory.join("log"))?;
    poll::until("HAProxy says which process it is", WAIT_TIMEOUT, async || Ok(std::fs::metadata(&pid)?)).await?;
    program(cluster, "sh", &directory)?.arguments([script]).spawn(&directory.join("follow.log"))?;
    Ok(through("HAProxy with what the store knows", port, true))
}

/// Starts PgBouncer and its router with the documented configuration files.
fn pgbouncer(cluster: &Cluster) -> Result<Route> {
    let pooler = Pooler::prepare(cluster, 1)?;
    let (port, directory) = (pooler.address, &pooler.directory);
    let place = directory.display().to_string();
    let number = port.port().to_string();
    let both = [("/var/lib/quorate-router", place.as_str()), ("/run/postgresql", &place), ("6432", &number)];
    let mut page = Page::open("how-to/pgbouncer.md")?;
    let ini = substitute(page.take_example("%include")?, &both)?;
    let ini = substitute(ini, &[("/etc/pgbouncer", &place), ("listen_addr = *", &format!("listen_addr = {}", port.ip()))])?;
    write(cluster, &directory.join("pgbouncer.ini"), &ini)?;
    write(cluster, &directory.join("databases.ini"), "")?;
    let endpoints: Vec<String> = cluster.store.endpoints().iter().map(ToString::to_string).collect();
    let scope = format!("scope: {}", cluster.scope);
    let here = [("10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379", &*endpoints.join(",")), ("scope: main", &scope), (" app:", " postgres:")];
    write(cluster, &directory.join("router.yml"), &substitute(substitute(page.take_example("scope:")?, &both)?, &here)?)?;
    let quorate = agents::runnable_by_all(&Agent::Quorate.daemon()?, &cluster.sandbox().make("bin")?)?;
    Program::new(&quorate, directory, cluster.sandbox().account())
        .arguments(["router", "router.yml"])
        .spawn(&directory.join("router.log"))?;
    program(cluster, "pgbouncer", directory)?.arguments(["pgbouncer.ini"]).spawn(&directory.join("log"))?;
    Ok(through("PgBouncer", port, true))
}

// ---- load

/// Checks that pgbench's balances are consistent, so that no transaction was applied partially.
const SUMS_AGREE: &str = "SELECT accounts = branches AND branches = deltas FROM (SELECT (SELECT sum(abalance) FROM pgbench_accounts) AS accounts, \
     (SELECT sum(bbalance) FROM pgbench_branches) AS branches, (SELECT sum(delta) FROM pgbench_history) AS deltas) AS sums";

/// Starts pgbench through HAProxy in a loop, because it exits when it loses its connections.
fn start_pgbench(cluster: &Cluster, writes: SocketAddr) -> Result<()> {
    let here = format!("host={} port={} {}", writes.ip(), writes.port(), login());
    // A low transaction rate tests as much as a saturated machine would.
    let text = format!("pgbench -i '{here}'; until pgbench -n -c 8 -T 600 --rate=40 --max-tries=10 '{here}'; do sleep 1; done");
    let directory = cluster.sandbox().make("pgbench")?;
    program(cluster, "sh", &directory)?.arguments(["-ec", &text]).spawn(&directory.join("log"))?;
    Ok(())
}

/// Waits until pgbench writes to this leader.
async fn eventually_under_load(leader: &Node) -> Result<()> {
    let mut before = None;
    poll::until(&format!("pgbench writes to {}", leader.name), WAIT_TIMEOUT, async || {
        let count: u64 = leader.ask("SELECT count(*) FROM pgbench_history").await?.parse()?;
        let before = *before.get_or_insert(count);
        ensure!(count > before, "{count} transactions as before");
        Ok(())
    })
    .await
}
