//! The page on connecting applications, with real drivers and pools. `make bench ONLY=applications` measures the same events.

use std::time::Duration;

use anyhow::{Result, ensure};
use tests::applications::{self, Application, Driver, Route, Site};
use tests::hosts::Hosts;
use tests::manual::Page;
use tests::skip;

use crate::tools::{installed_server, unless_installed};
use crate::usage::start_hosts;

/// Three times the `tcp_user_timeout` that follows from the default `ttl`.
const SILENCE: Duration = Duration::from_secs(15);

async fn site() -> Result<Option<Site>> {
    if let Err(lacks) = applications::ensure_installed() {
        skip::report(&format!("{lacks:#}"));
        return Ok(None);
    }
    let Some(hosts) = start_hosts(&Site::HOSTS).await? else { return Ok(None) };
    Site::create(hosts, "").await.map(Some)
}

async fn switch_over_and_lose_primary(site: &mut Site, applications: &[Application]) -> Result<()> {
    site.start(applications).await?;
    for (application, impact) in site.switch_over().await? {
        ensure!(application.route != Route::Router || impact.failures.is_empty(), "{application}: {:#?}", impact.failures);
    }
    site.lose_primary().await?;
    site.stop().await.map(drop)
}

/// Without the manual's settings, a worker waits for 15 minutes after the power loss, and the waits of this test time out.
#[scenario(extended)]
async fn every_driver_survives_a_switchover_and_a_power_loss() -> Result<()> {
    let Some(newest) = installed_server("pgbouncer-newest/bin/pgbouncer", "pgbouncer-newest") else { return Ok(()) };
    let Some(mut site) = site().await? else { return Ok(()) };
    let recommended = Application::recommended();
    site.ensure_silence_is_tolerated(&recommended, SILENCE).await?;
    switch_over_and_lose_primary(&mut site, &recommended).await?;

    site.eventually_healthy().await?;
    site.upgrade_pgbouncer(&newest).await?;
    switch_over_and_lose_primary(&mut site, &recommended).await?;

    // These find the primary with the generated URLs, although they cannot detect its loss.
    site.start(&[Driver::Jdbc, Driver::Asyncpg].map(|driver| Application { driver, route: Route::Direct })).await?;
    site.switch_over().await?;
    site.stop().await?;
    site.hosts.finish().await
}

#[scenario(extended)]
async fn bulk_load_and_dump_survive_a_peer_that_does_not_read() -> Result<()> {
    let Some(site) = site().await? else { return Ok(()) };
    let hosts = &site.hosts;
    let mut page = Page::open("how-to/connect.md")?;
    let (load, dump) = (page.take("Bulk loads and dumps")?.text, page.take("Bulk loads and dumps")?.text);
    site.sql("CREATE TABLE items (id int PRIMARY KEY, note text)").await?;
    // The rows exceed the buffers of both sockets. The first one waits for another transaction, so the server stops reading.
    hosts.run("cd main; seq -f \"%.0f,$(printf %01000d 0)\" 40000 > items.csv; mkfifo blocker").await?;
    let blocker = "psql -Xqw \"$DATABASE_URL\" -c BEGIN -c 'INSERT INTO items VALUES (1)' -f blocker";
    hosts.run(&Site::as_client(Route::Direct, &format!("{blocker} > /dev/null 2>&1 &"))).await?;
    let sessions = |condition: &str| {
        let query = format!("SELECT 1 FROM pg_stat_activity WHERE {condition}");
        Site::as_client(Route::Direct, &format!("psql -XAtw \"$DATABASE_URL\" -c \"{query}\" | grep 1"))
    };
    hosts.until(&sessions("state = 'idle in transaction' AND backend_xid IS NOT NULL")).await?;

    let pooled = load.replace("BULK_DATABASE_CONNINFO", "DATABASE_CONNINFO");
    let output = hosts.run(&Site::as_client(Route::Direct, &format!("if {{ {pooled} }} 2>&1; then false; fi"))).await?;
    ensure!(output.contains("connection to server was lost"), "the pool's settings did not end the load: {output}");

    // The file with a router has the same string, which leads to the nodes.
    let bulk = |command: &str| Site::as_client(Route::Router, &format!("export PGAPPNAME=bulk; {command}"));
    let has_waited = |event: &str| {
        let seconds = SILENCE.as_secs();
        sessions(&format!("application_name = 'bulk' AND wait_event = '{event}' AND now() - query_start > '{seconds} s'"))
    };
    let release_lock = async {
        hosts.until(&has_waited("transactionid")).await?;
        hosts.run("echo ROLLBACK > main/blocker").await
    };
    let load = bulk(&load);
    tokio::try_join!(hosts.run(&load), release_lock)?;
    ensure!(site.sql("SELECT count(*) FROM items").await? == "40000");

    let stalled = bulk(&format!("set -o pipefail; {} | {{ cat blocker; grep -c 00000000; }}", dump.trim().trim_end_matches("> shop.sql")));
    let resume_reader = async {
        hosts.until(&has_waited("ClientWrite")).await?;
        hosts.run(": > main/blocker").await
    };
    let (rows, _) = tokio::try_join!(hosts.run(&stalled), resume_reader)?;
    ensure!(rows == "40000", "the dump has {rows} rows");
    site.hosts.finish().await
}

/// Logs in from `host` through the router and directly, and returns which of the two work.
async fn admitted(hosts: &Hosts, host: u8) -> Result<String> {
    let directory = hosts.run("realpath main").await?;
    let logins = r#"for route in DATABASE_CONNINFO BULK_DATABASE_CONNINFO; do psql -XAtw "${!route}" -c "SELECT 'yes'" || echo no; done"#;
    Ok(hosts.run_on(host, &format!("cd {directory}; . ./shop.env; {logins}")).await?.replace('\n', " "))
}

#[scenario(extended)]
async fn router_admits_a_new_network_and_a_thousand_clients() -> Result<()> {
    if unless_installed(&[("pgbouncer", "pgbouncer")]) {
        return Ok(());
    }
    let Some(hosts) = start_hosts(&[1, 8, 9, 50, 51]).await? else { return Ok(()) };
    // The usual limit of open files.
    hosts
        .run_on(8, "mkdir /etc/systemd/system/pgbouncer.service.d; cd $_; printf '[Service]\\nLimitNOFILE=1024:4096\\n' > 00.conf")
        .await?;
    // The package's process still runs as another user, as on RHEL. A new router replaces it, so its limit does not matter.
    let packaged = "[Service]\nType=simple\nUser=nobody\nLimitNOFILE=1024:4096\nExecStart=\nExecStart=/bin/sleep infinity\n";
    let drop_in = "/etc/systemd/system/pgbouncer.service.d/packaged.conf";
    let start = format!("install -D -m 644 /dev/stdin {drop_in} <<< '{packaged}'; systemctl start pgbouncer");
    hosts.run_on(9, &format!("{start}; rm {drop_in}; systemctl daemon-reload")).await?;
    hosts.init(&hosts.shell()?, "main --node n1=$H1 --router r1=$H8 --router r2=$H9 --database shop --client-network $H51").await?;
    // Like containers, the hosts share their name and their boot ID. A switchover must wait for both routers.
    hosts.until("[ $(quoratectl -c main/quoratectl.yml check | grep -c '^Router ') = 2 ]").await?;
    ensure!(admitted(&hosts, 50).await? == "no no" && admitted(&hosts, 51).await? == "yes yes");

    // The router of an earlier release runs with that limit, and is only reloaded.
    let pid = hosts.run_on(8, "systemctl show --value --property=MainPID pgbouncer").await?;
    hosts.run_on(8, &format!("setpriv --reuid postgres --regid postgres --clear-groups prlimit --pid {pid} --nofile=1024:")).await?;
    hosts.run("quoratectl -c main/quoratectl.yml edit-config --force -s ttl=20").await?;
    let connection = hosts.init(&hosts.shell()?, "main --client-network $H50").await?;
    ensure!(connection.contains("tcp_user_timeout=5000"), "{connection}");
    hosts.run("grep 'DATABASE_URL.*tcp_user_timeout=10000' main/shop.env; quorate deploy main | grep 'Nothing to do'").await?;
    ensure!(admitted(&hosts, 50).await? == "yes yes" && admitted(&hosts, 51).await? == "yes yes");

    let directory = hosts.run("realpath main").await?;
    let pgbench = "pgbench --no-vacuum --file ../select.sql --client 1000 --transactions 3 \"$DATABASE_CONNINFO\"";
    hosts.run_on(50, &format!("cd {directory}; . ./shop.env; ulimit -n 4096; echo 'SELECT 1' > ../select.sql; {pgbench}")).await?;
    // Both the running process and the next one have enough files.
    hosts.run_on(8, &format!("grep -E 'open files +[0-9]{{4,}} ' /proc/{pid}/limits | grep -v ' 1024 '")).await?;
    hosts.run_on(8, "systemctl show --value --property=LimitNOFILESoft pgbouncer | grep -x 65536").await?;
    hosts.finish().await
}
