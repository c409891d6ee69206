//! The router with TLS, read-only clients, several PgBouncer processes, the `*` database, slow clients and invalid settings.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;
use tests::cluster::Builder;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::pooler::Pooler;
use tests::settings::{self, Times};
use tests::tls::ServerKeys;
use tests::{Cluster, Loss, Node, StoreKind, process};
use tokio::time::timeout;

use super::{Clients, eventually_logs, lacks_pgbouncer, switch_over};
use crate::usage::check::{eventually_finds, eventually_no_findings};

fn two_nodes(store: StoreKind, drain_timeout: u64) -> Builder {
    let dynamic = json!({"quorate": {"drain_timeout": drain_timeout, "hold_timeout": 90}});
    Cluster::builder().store(store).members(2).times(Times::steady()).dynamic(&dynamic)
}

fn configure(pooler: &Pooler, router: &serde_json::Value) -> Result<()> {
    pooler.change_router_file(|file| settings::merge(file, &json!({"quorate": {"router": router}})))
}

async fn eventually_reads_from(pooler: &Pooler, node: &Node) -> Result<()> {
    poll::until(&format!("reads go to {}", node.name), WAIT_TIMEOUT, async || {
        let (databases, host) = (pooler.console("SHOW DATABASES").await?, node.postgres.address.ip().to_string());
        ensure!(databases.iter().any(|row| row["name"] == "readonly" && row["host"] == host && row["paused"] == "0"), "{databases:?}");
        Ok(())
    })
    .await
}

#[scenario(ci(etcd), safety)]
async fn planned_operations_over_tls_fail_no_client(store: StoreKind) -> Result<()> {
    if lacks_pgbouncer() {
        return Ok(());
    }
    let keys = ServerKeys::create()?;
    let cluster = two_nodes(store, 30).dynamic(&keys.dynamic()).start().await?;
    let (old, pooler) = (cluster.leader().await?, Pooler::prepare(&cluster, 1)?);
    old.execute("CREATE TABLE routed (id serial)").await?;
    pooler.add_settings(&keys.for_pgbouncer())?;
    let (address, (user, password)) = (pooler.address, tests::postgres::SUPERUSER);
    let console = format!("host={} port={} user={user} password={password} sslmode=require", address.ip(), address.port());
    configure(&pooler, &json!({"console": console}))?;
    pooler.start_both(&cluster).await?;
    let mut clients = Clients::start(std::slice::from_ref(&pooler)).await?;
    clients.add(&pooler, "readonly", "SELECT").await?;
    eventually_reads_from(&pooler, cluster.another(old)?).await?;

    cluster.ctl(&["upgrade-agent", &cluster.scope, "--force"]).await?.success()?;
    let new = switch_over(&cluster, old).await?;
    for operation in ["/restart", "/reinitialize", "stop"] {
        eventually_reads_from(&pooler, old).await?;
        clients.eventually_progress().await?;
        if operation == "stop" {
            old.stop().await?;
            old.start()?;
        } else {
            let response = old.send("POST", operation, &json!({})).await?;
            ensure!(response.status == 200, "{response:?}");
        }
        let drains = 2 + usize::from(operation != "/restart") + usize::from(operation == "stop");
        poll::until("the standby has drained", WAIT_TIMEOUT, async || {
            ensure!(old.read_log().matches("all connected routers drained").count() >= drains, "not for {operation}");
            Ok(())
        })
        .await?;
        cluster.eventually_follows(old, new).await?;
    }
    clients.eventually_progress().await?;
    clients.finish().await?;
    cluster.finish(Loss::None).await
}

/// A lagging replica gets no new clients, but keeps its open sessions.
/// Covered in CI by `reads_use_usable_replicas_or_fall_back_to_primary`.
#[scenario(extended(etcd), safety)]
async fn only_a_frozen_replica_loses_existing_clients(store: StoreKind) -> Result<()> {
    if lacks_pgbouncer() {
        return Ok(());
    }
    let cluster = two_nodes(store, 5).start().await?;
    let (leader, pooler) = (cluster.leader().await?, Pooler::prepare(&cluster, 1)?);
    let replica = cluster.another(leader)?;
    configure(&pooler, &json!({"max_replica_lag": "1MB", "replica_databases": {"readonly": "dbname=postgres pool_size=1"}}))?;
    pooler.start_both(&cluster).await?;
    eventually_reads_from(&pooler, replica).await?;
    let session = pooler.connect("readonly").await?;
    session.batch_execute("BEGIN; SELECT").await?;
    let delay = |time: Option<&str>| json!({"postgresql": {"recovery_conf": {"recovery_min_apply_delay": time}}});
    cluster.patch_config(&delay(Some("1h"))).await?;
    poll::until("replay is delayed", WAIT_TIMEOUT, async || {
        leader.execute("SELECT txid_current()").await?;
        ensure!(replica.ask("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'RecoveryApplyDelay'").await? == "1", "it is not");
        Ok(())
    })
    .await?;
    leader.execute("SELECT pg_logical_emit_message(true, 'filler', repeat('x', 1 << 20)) FROM generate_series(1, 4)").await?;
    eventually_reads_from(&pooler, leader).await?;
    // A lag of 4 MB under a limit of 6 MB neither removes a replica from the route nor adds it back.
    let stays = async |readable: bool| {
        let seen = json!({"serving": false, "hold": null, "readable": readable});
        let report =
            replica.send("POST", "/router", &json!({"name": "other", "reads": {"max_lag": 6 << 20}, "seen": seen})).await?.json()?;
        ensure!(report["readable"] == readable, "{report}");
        Ok(())
    };
    poll::until("the replica knows its whole lag", WAIT_TIMEOUT, async || {
        ensure!(replica.get("/replica?lag=4MB").await?.status == 503);
        Ok(())
    })
    .await?;
    tokio::try_join!(stays(true), stays(false))?;
    cluster.patch_config(&delay(None)).await?;
    eventually_reads_from(&pooler, replica).await?;
    session.batch_execute("SELECT").await?;

    // Freezes only PostgreSQL, so the replica's agent reports the hang.
    let frozen = process::working_in(&replica.data_dir);
    process::signal_all(&frozen, Signal::SIGSTOP);
    poll::until("the route has changed", WAIT_TIMEOUT, async || {
        let read = async { anyhow::Ok(pooler.connect("readonly").await?.batch_execute("SELECT").await?) };
        timeout(Duration::from_millis(500), read).await?
    })
    .await?;
    let newcomer = pooler.connect("readonly").await?;
    ensure!(timeout(WAIT_TIMEOUT, session.batch_execute("COMMIT")).await?.is_err(), "a frozen server has responded");
    timeout(WAIT_TIMEOUT, newcomer.batch_execute("SELECT")).await??;
    process::signal_all(&frozen, Signal::SIGCONT);
    eventually_reads_from(&pooler, replica).await?;

    // Freezes the replica's agent as well.
    newcomer.batch_execute("BEGIN; SELECT").await?;
    let frozen = process::working_in(&replica.directory);
    process::signal_all(&frozen, Signal::SIGSTOP);
    ensure!(timeout(WAIT_TIMEOUT, newcomer.batch_execute("COMMIT")).await?.is_err(), "a frozen server has responded");
    timeout(WAIT_TIMEOUT, pooler.connect("readonly").await?.batch_execute("SELECT")).await??;
    process::signal_all(&frozen, Signal::SIGCONT);
    eventually_reads_from(&pooler, replica).await?;
    cluster.finish(Loss::None).await
}

#[scenario(ci(etcd), safety)]
async fn slow_copy_fails_no_other_client(store: StoreKind) -> Result<()> {
    if lacks_pgbouncer() {
        return Ok(());
    }
    let cluster = two_nodes(store, 5).start().await?;
    let (old, pooler) = (cluster.leader().await?, Pooler::start(&cluster, 1).await?);
    let (exporter, other) = (pooler.connect("postgres").await?, pooler.connect("postgres").await?);
    exporter.batch_execute("BEGIN").await?;
    let _unread = exporter.copy_out("COPY (SELECT repeat('x', 1000), generate_series(1, 1000000)) TO STDOUT").await?;
    pooler.eventually_routes_to(switch_over(&cluster, old).await?).await?;
    other.batch_execute("CREATE TABLE routed ()").await?;
    let (servers, host) = (pooler.console("SHOW SERVERS").await?, old.postgres.address.ip().to_string());
    ensure!(servers.iter().any(|server| server["addr"] == host), "the export has ended: {servers:?}");
    cluster.finish(Loss::None).await
}

#[scenario(ci(etcd), safety)]
async fn rejected_options_are_withdrawn_and_router_faults_reported(store: StoreKind) -> Result<()> {
    if lacks_pgbouncer() {
        return Ok(());
    }
    let cluster = two_nodes(store, 30).start().await?;
    let (old, pooler) = (cluster.leader().await?, Pooler::start(&cluster, 1).await?);
    ensure!(eventually_no_findings(&cluster).await?["routers"].as_array().map(Vec::len) == Some(1));
    configure(&pooler, &json!({"databases": {"postgres": "option_of_the_future=1"}}))?;
    pooler.signal_router(Signal::SIGHUP)?;
    eventually_logs(&pooler, "rejected the new options of postgres").await?;
    eventually_finds(&cluster, "router.failing", None).await?;
    let new = switch_over(&cluster, old).await?;
    pooler.eventually_routes_to(new).await?;

    pooler.kill_pgbouncer().await?;
    pooler.kill_router().await?;
    pooler.add_settings("pool_mode = session\nserver_login_retry = 15")?;
    pooler.start_router()?;
    eventually_logs(&pooler, "PgBouncer is not running").await?;
    pooler.start_pgbouncer().await?;
    eventually_finds(&cluster, "router.session_mode", None).await?;
    let report = eventually_finds(&cluster, "router.login_retry", None).await?;
    ensure!(report["routers"][0]["writes"] == json!([new.name]), "{report}");

    // The operator's database entry shadows the router's.
    let address = old.postgres.address;
    pooler.add_settings(&format!("[databases]\npostgres = host={} port={}", address.ip(), address.port()))?;
    pooler.kill_pgbouncer().await?;
    poll::until("PgBouncer has a working file", WAIT_TIMEOUT, async || {
        ensure!(!fs::read_to_string(&pooler.include)?.contains("future"), "it has not");
        Ok(())
    })
    .await?;
    pooler.start_pgbouncer().await?;
    eventually_finds(&cluster, "router.misrouted", None).await?;
    pooler.kill_router().await?;
    eventually_finds(&cluster, "router.lost", None).await?;
    cluster.finish(Loss::None).await
}

/// Two PgBouncer processes share 500 database entries and the `*` entry.
#[scenario(ci(etcd), safety)]
async fn hold_covers_multiple_processes_and_wildcard_databases(store: StoreKind) -> Result<()> {
    if lacks_pgbouncer() {
        return Ok(());
    }
    let cluster = two_nodes(store, 30).start().await?;
    let (old, poolers) = (cluster.leader().await?, [Pooler::prepare(&cluster, 1)?, Pooler::prepare(&cluster, 2)?]);
    old.execute("CREATE TABLE routed (id serial)").await?;
    let [first, second] = &poolers;
    fs::write(&second.include, format!("%include {}\n", first.include.display()))?;
    let mut databases = json!({"*": "dbname=postgres"});
    (0..500).for_each(|number| databases[format!("tenant{number}")] = "dbname=postgres".into());
    configure(first, &json!({"console": [first.section()["console"], second.section()["console"]], "databases": databases}))?;
    second.start_pgbouncer().await?;
    first.start_both(&cluster).await?;
    second.eventually_routes_to(old).await?;
    let mut clients = Clients::start(&poolers).await?;
    for (pooler, database) in [(first, "unlisted"), (second, "unlisted"), (second, "tenant499")] {
        clients.add(pooler, database, Clients::WRITE).await?;
    }
    clients.eventually_progress().await?;
    let new = switch_over(&cluster, old).await?;
    clients.eventually_progress().await?;
    let committed = clients.finish().await?;
    ensure!(new.ask("SELECT count(*) FROM routed").await? == committed.to_string(), "{committed} transactions were acknowledged");

    // In a failover, the connections of a database without an entry are dropped too.
    let session = first.connect("unlisted").await?;
    session.batch_execute("BEGIN; SELECT").await?;
    process::signal_all(&process::working_in(&new.directory), Signal::SIGSTOP);
    ensure!(timeout(WAIT_TIMEOUT, session.batch_execute("COMMIT")).await?.is_err(), "a frozen server has committed");
    first.connect("unlisted").await?.batch_execute(Clients::WRITE).await?;
    new.kill().await?;
    new.start()?;
    cluster.eventually_follows(new, old).await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}
