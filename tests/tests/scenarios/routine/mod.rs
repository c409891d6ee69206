//! Ordinary events that resemble an incident cause no crash, no failover and no loss.

mod consumers;
mod election;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tests::incidents::eventually_has_status;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::settings::Times;
use tests::{Cluster, Loss, Node, StoreKind, postgres, process, skip};

use crate::availability::eventually_has_health;
use crate::store::eventually_has_read_the_store_for;

const HANG_TIMEOUT: u64 = 4;
/// A command that blocks while the file `slow` exists in the node's directory.
const SLOW_COMMAND: &str = "while test -e ../slow; do sleep 0.2; done";

async fn pair(store: StoreKind, dynamic: Value) -> Result<Cluster> {
    let builder = Cluster::builder().store(store).members(2).long_ttl();
    builder.dynamic(&json!({"quorate": {"hang_timeout": HANG_TIMEOUT}})).dynamic(&dynamic).start().await
}

/// Checks that `node` reports `finding`, and is still only degraded after twice the `hang_timeout`.
async fn stays_degraded(node: &Node, finding: &str) -> Result<()> {
    eventually_has_health(node, "degraded", finding).await?;
    eventually_has_read_the_store_for(node, HANG_TIMEOUT * 2).await?;
    ensure!(!node.read_log().contains("health: failed"));
    eventually_has_health(node, "degraded", finding).await
}

async fn restart(node: &Node) -> Result<()> {
    let response = node.send("POST", "/restart", &json!({})).await?;
    ensure!(response.status == 200 && node.ask("SELECT pg_is_in_recovery()").await? == "f" && node.timeline().await? == 1, "{response:?}");
    Ok(())
}

#[scenario(ci(etcd), safety)]
async fn restart_waits_for_session_standby_and_archiver(store: StoreKind) -> Result<()> {
    // The WAL sender must outlast the wait for the session, however slow the machine is.
    let parameters = json!({"archive_mode": "on", "archive_command": SLOW_COMMAND, "wal_sender_timeout": 0});
    let cluster = pair(store, json!({"postgresql": {"parameters": parameters}})).await?;
    let leader = cluster.leader().await?;
    leader.execute("CREATE UNLOGGED TABLE staging AS SELECT generate_series(1, 1000)").await?;
    std::fs::write(leader.directory.join("slow"), "")?;
    leader.busy_backend(Duration::from_secs(600)).await?;
    let (session, receiver) = (leader.server_processes("COPY"), cluster.another(leader)?.server_processes("walreceiver"));
    process::signal_all(&[&session[..], &receiver].concat(), Signal::SIGSTOP);

    let release_in_turn = async {
        for (awaited, processes) in [("waiting for a session", &session), ("waiting for a WAL sender", &receiver)] {
            stays_degraded(leader, awaited).await?;
            process::signal_all(processes, Signal::SIGCONT);
        }
        stays_degraded(leader, "waiting for the archiver").await?;
        Ok(std::fs::remove_file(leader.directory.join("slow"))?)
    };
    tokio::try_join!(restart(leader), release_in_turn)?;

    ensure!(leader.ask("SELECT count(*) FROM staging").await? == "1000");
    cluster.finish(Loss::None).await
}

#[scenario(ci(etcd), safety)]
async fn restarted_agents_leave_servers_with_slow_logins_running(store: StoreKind) -> Result<()> {
    let cluster = pair(store, json!({"ttl": 120})).await?;
    let postmasters = || cluster.nodes().iter().map(Node::postmaster).collect::<Vec<_>>();
    let set = |node: &Node, text: &str| {
        std::fs::write(node.data_dir.join("postgresql.auto.conf"), text)?;
        node.signal_postmaster(Signal::SIGHUP)
    };
    let cycles = |node: &Node| node.read_log().matches("no action. I am").count();
    let (before, mut earlier_cycles) = (postmasters(), Vec::new());

    for node in cluster.nodes() {
        node.kill_agent().await?;
        earlier_cycles.push(cycles(node));
        set(node, "post_auth_delay = 4\n")?;
        node.start()?;
    }
    for (node, earlier) in cluster.nodes().iter().zip(earlier_cycles) {
        poll::until(&format!("{} has completed a cycle", node.name), WAIT_TIMEOUT, async || {
            ensure!(cycles(node) > earlier || postmasters() != before);
            Ok(())
        })
        .await?;
    }
    ensure!(postmasters() == before, "an agent stopped PostgreSQL");

    cluster.nodes().iter().try_for_each(|node| set(node, ""))?;
    cluster.eventually_settled().await?;
    ensure!(postmasters() == before, "an agent restarted PostgreSQL");
    cluster.finish(Loss::None).await
}

#[scenario(ci(etcd), safety)]
async fn restart_with_hung_shutdown_keeps_the_primary(store: StoreKind) -> Result<()> {
    let cluster = pair(store, json!({})).await?;
    let leader = cluster.leader().await?;
    process::signal_all(&leader.server_processes("background"), Signal::SIGSTOP);

    restart(leader).await?;

    ensure!(leader.read_log().contains("stopping it immediately"));
    cluster.finish(Loss::None).await
}

#[scenario(ci(etcd), safety)]
async fn exiting_agent_holds_lock_while_awaiting_a_session(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).members(2).times(Times::steady()).start().await?;
    let old = cluster.leader().await?;
    let new = cluster.another(old)?;
    old.busy_backend(Duration::from_secs(600)).await?;
    let session = old.server_processes("COPY");
    process::signal_all(&session, Signal::SIGSTOP);

    old.signal_agent(Signal::SIGTERM)?;

    eventually_has_read_the_store_for(new, cluster.times.ttl.as_secs() + HANG_TIMEOUT * 2).await?;
    poll::until("the log names the session", WAIT_TIMEOUT, async || old.read_log().find("waiting for a session").context("it does not"))
        .await?;
    ensure!(new.get("/replica").await?.status == 200);
    process::signal_all(&session, Signal::SIGCONT);
    old.eventually_ended(WAIT_TIMEOUT).await?;
    ensure!(!old.read_log().contains("immediate shutdown"));
    cluster.finish(Loss::None).await
}

#[scenario(ci(etcd), safety)]
async fn promotion_waits_for_restore_command(store: StoreKind) -> Result<()> {
    let cluster = pair(store, json!({"postgresql": {"recovery_conf": {"restore_command": format!("{SLOW_COMMAND}; exit 1")}}})).await?;
    let old = cluster.leader().await?;
    let new = cluster.another(old)?;
    std::fs::write(new.directory.join("slow"), "")?;

    old.stop().await?;

    stays_degraded(new, "the promotion is slow: waiting for an external command").await?;
    std::fs::remove_file(new.directory.join("slow"))?;
    cluster.finish(Loss::None).await
}

#[scenario(ci(etcd), safety)]
async fn committing_primary_survives_frozen_agent_connections(store: StoreKind) -> Result<()> {
    let cluster = pair(store, json!({})).await?;
    let leader = cluster.leader().await?;
    let agents = leader.ask("SELECT string_agg(pid::text, ' ') FROM pg_stat_activity WHERE application_name LIKE 'Patroni%'").await?;
    let mut frozen = agents.split(' ').map(|pid| pid.parse().map(nix::unistd::Pid::from_raw)).collect::<Result<Vec<_>, _>>()?;
    frozen.extend(leader.postmaster());

    process::signal_all(&frozen, Signal::SIGSTOP);

    stays_degraded(leader, "queries are slow").await?;
    process::signal_all(&frozen, Signal::SIGCONT);
    ensure!(leader.postmaster() == frozen.pop());
    cluster.finish(Loss::None).await
}

#[scenario(ci(etcd), safety)]
async fn standby_with_temporary_slot_becomes_synchronous(store: StoreKind) -> Result<()> {
    let postgresql = json!({"use_slots": false, "parameters": {"wal_receiver_create_temp_slot": "on"}});
    let cluster = pair(store, json!({"synchronous_mode": true, "postgresql": postgresql})).await?;
    let leader = cluster.leader().await?;

    eventually_has_status(cluster.another(leader)?, "/sync", 200).await?;

    ensure!(leader.ask("SELECT count(*) FROM pg_replication_slots WHERE temporary").await? == "1");
    cluster.finish(Loss::None).await
}

#[scenario(ci(etcd), safety)]
async fn former_primary_keeps_unsynchronized_failover_slot(store: StoreKind) -> Result<()> {
    let Ok(bin_dir) = postgres::bin_dir_since(17).inspect_err(|lacking| skip::report(&lacking.to_string())) else { return Ok(()) };
    let logical = json!({"postgresql": {"parameters": {"wal_level": "logical"}}});
    let cluster = Cluster::builder().store(store).members(2).long_ttl().postgres_in(&bin_dir).dynamic(&logical).start().await?;
    let old = cluster.leader().await?;
    old.execute("SELECT pg_create_logical_replication_slot('theirs', 'test_decoding', failover => true)").await?;

    cluster.switchover(old, &old.name, None).await?;

    cluster.eventually_returns(old).await?;
    eventually_has_read_the_store_for(old, 3 * cluster.times.loop_wait.as_secs()).await?;
    ensure!(old.ask("SELECT count(*) FROM pg_replication_slots WHERE failover").await? == "1");
    cluster.finish(Loss::None).await
}

#[scenario(ci(etcd), safety)]
async fn crash_cleanup_spares_other_programs_in_data_directory(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).members(1).long_ttl().start().await?;
    let node = cluster.leader().await?;
    let mut backup =
        node.program("/bin/sh".as_ref()).arguments(["-c", "cd data && exec sleep 600"]).spawn(&node.directory.join("backup.log"))?;
    let orphan = node.busy_backend(Duration::from_secs(60)).await?;

    node.signal_postmaster(Signal::SIGKILL)?;

    cluster.leader().await?;
    ensure!(!orphan.await? && backup.try_wait()?.is_none());
    cluster.finish(Loss::None).await
}

#[scenario(ci(etcd), safety)]
async fn copied_leader_data_starts_a_new_synchronous_cluster(store: StoreKind) -> Result<()> {
    let cluster = pair(store, json!({"synchronous_mode": true})).await?;
    let old = cluster.leader().await?;
    let new = cluster.another(old)?;
    eventually_has_status(new, "/sync", 200).await?;
    old.stop().await?;
    old.start()?;
    poll::until("the marker has the new timeline and the other member", WAIT_TIMEOUT, async || {
        let marker: Value = serde_json::from_str(&std::fs::read_to_string(new.data_dir.join("quorate.store"))?)?;
        ensure!(marker["timeline"] == 2 && marker["members"][&old.name].is_string(), "{marker}");
        Ok(())
    })
    .await?;
    cluster.eventually_follows(old, new).await?;
    old.stop().await?;
    new.stop().await?;
    cluster.store.delete_all(&cluster.key("")).await?;
    new.program("/bin/sh".as_ref()).arguments(["-c", "mv data backup && cp -a backup data"]).run().await?.success()?;

    new.start()?;

    cluster.finish(Loss::None).await
}

/// Covered in CI by `bootstrap_waits_for_members_with_data_and_raft_partners`.
#[scenario(extended(raft), safety)]
async fn empty_nodes_wait_for_unregistered_raft_partner(store: StoreKind) -> Result<()> {
    let trusting = json!({"postgresql": {"pg_hba": ["local all all trust", "host all,replication all 127.0.0.0/8 trust"]}});
    let mut cluster = Cluster::builder().store(store).long_ttl().local(&trusting).assemble().await?;
    let first = cluster.node("pg1")?;
    let initdb = first.program(&postgres::bin_dir()?.join("initdb"));
    initdb.arguments(["-N", "-U", "postgres", "data"]).run().await?.success()?;
    // An agent reads this file before it registers, and waits up to 10 s for a named pipe.
    let marker = first.data_dir.join("quorate.store");
    nix::unistd::mkfifo(&marker, nix::sys::stat::Mode::from_bits_truncate(0o644))?;

    first.start()?;
    let raft = first.settings()["raft"]["self_addr"].as_str().context("an address")?.to_owned();
    poll::until("its Raft node listens", WAIT_TIMEOUT, async || Ok(tokio::net::TcpStream::connect(&raft).await?)).await?;

    cluster.start_all()?;

    let waits = |node: &&Node| node.read_log().contains("a Raft partner has not registered");
    poll::until("an empty node waits", WAIT_TIMEOUT, async || cluster.others(first).find(waits).context("none has logged it")).await?;
    std::fs::write(&marker, "")?;
    cluster.eventually_leads(first).await?;
    first.execute("CREATE ROLE replicator REPLICATION LOGIN; CREATE ROLE rewinder SUPERUSER LOGIN").await?;
    cluster.begin_checking().await?;
    cluster.finish(Loss::None).await
}
