//! A planned stop of a slow primary holds the writes only briefly, and leaves no consumer behind.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tests::cutovers::eventually_logs;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::postgres::{self, Server};
use tests::{Cluster, Loss, Node, Slow, StoreKind, outside};
use tokio::time::timeout;
use tokio_postgres::Client;
use tokio_postgres::config::TargetSessionAttrs;

/// Applying a row waits while the advisory lock 1 is held.
const SUBSCRIBER: &str = "CREATE TABLE orders (n int PRIMARY KEY); \
    CREATE FUNCTION work() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN new; END $$; \
    CREATE TRIGGER work BEFORE INSERT ON orders FOR EACH ROW EXECUTE FUNCTION work(); ALTER TABLE orders ENABLE ALWAYS TRIGGER work";

async fn pair(store: StoreKind, dynamic: Value) -> Result<Cluster> {
    let logical = json!({"postgresql": {"parameters": {"wal_level": "logical"}}});
    Cluster::builder().store(store).members(2).long_ttl().with_slowness().dynamic(&logical).dynamic(&dynamic).start().await
}

async fn connect(server: &Server) -> Result<Client> {
    postgres::connect(server, TargetSessionAttrs::Any, WAIT_TIMEOUT).await
}

/// Subscribes to `leader` with a slot that is not permanent, and returns a session on the subscriber.
async fn subscribe(cluster: &Cluster, leader: &Node) -> Result<Client> {
    leader.execute("CREATE TABLE orders (n int PRIMARY KEY); CREATE PUBLICATION orders FOR TABLE orders").await?;
    let subscriber = connect(&outside::create(cluster, "subscriber").await?).await?;
    subscriber.batch_execute(SUBSCRIBER).await?;
    let source = outside::conninfo_of_primary(cluster);
    subscriber
        .batch_execute(&format!("CREATE SUBSCRIPTION orders CONNECTION '{source}' PUBLICATION orders WITH (copy_data = false)"))
        .await?;
    leader.execute("INSERT INTO orders VALUES (0)").await?;
    eventually_has_rows(&subscriber, 1).await?;
    Ok(subscriber)
}

/// Commits 100 rows that the subscriber receives, and applies only after [`unblock`].
async fn block_in_transaction(leader: &Node, subscriber: &Client) -> Result<()> {
    subscriber.batch_execute("SELECT pg_advisory_lock(1)").await?;
    leader.execute("INSERT INTO orders SELECT generate_series(1, 100)").await
}

async fn unblock(subscriber: &Client) -> Result<()> {
    Ok(subscriber.batch_execute("SELECT pg_advisory_unlock(1)").await?)
}

async fn eventually_has_rows(subscriber: &Client, expected: i64) -> Result<()> {
    poll::until(&format!("the subscriber has {expected} rows"), WAIT_TIMEOUT, async || {
        let rows: i64 = subscriber.query_one("SELECT count(*) FROM orders", &[]).await?.get(0);
        ensure!(rows == expected, "it has {rows}");
        Ok(())
    })
    .await
}

/// The preparation logs its progress every 10 s.
async fn eventually_has_waited_long(leader: &Node) -> Result<()> {
    poll::until("the leader has waited for the subscriber", WAIT_TIMEOUT, async || {
        ensure!(leader.read_log().matches("preparing to stop PostgreSQL: the consumer of slot orders").count() >= 3);
        Ok(())
    })
    .await
}

/// Covered in CI by `switchover_waits_while_logical_consumer_catches_up`.
#[scenario(extended(etcd), safety)]
async fn switchover_waits_for_a_busy_subscriber(store: StoreKind) -> Result<()> {
    let cluster = pair(store, json!({})).await?;
    let old = cluster.leader().await?;
    let subscriber = subscribe(&cluster, old).await?;
    block_in_transaction(old, &subscriber).await?;

    let catch_up = async {
        eventually_has_waited_long(old).await?;
        old.execute("INSERT INTO orders VALUES (101)").await?;
        unblock(&subscriber).await
    };
    let (finished, ()) = tokio::try_join!(cluster.ctl(&["switchover", "--force"]), catch_up)?;

    ensure!(finished.stdout.contains("Successfully switched over"), "{finished:?}");
    ensure!(finished.stderr.contains("the consumer of slot orders is"), "{finished:?}");
    eventually_has_rows(&subscriber, 102).await?;
    ensure!(cluster.eventually_settled().await?.name != old.name && !old.read_log().contains("terminated the WAL sender"));
    cluster.finish(Loss::None).await
}

/// `before_stop` commits the transaction, so the subscriber falls behind after the last check.
#[scenario(extended(etcd), safety)]
async fn switchover_is_undone_for_a_late_transaction(store: StoreKind) -> Result<()> {
    let cluster = pair(store, json!({})).await?;
    let leader = cluster.leader().await?;
    let subscriber = subscribe(&cluster, leader).await?;
    let psql = postgres::bin_dir()?.join("psql");
    let insert = "INSERT INTO orders SELECT generate_series(1, 100) ON CONFLICT DO NOTHING";
    let hook = format!("{} -X '{}' -c '{insert}'", psql.display(), outside::conninfo(&leader.postgres));
    leader.change_file(|file| file["postgresql"]["before_stop"] = hook.into())?;
    ensure!(leader.send("POST", "/reload?wait=true", &json!({})).await?.status == 200);
    subscriber.batch_execute("SELECT pg_advisory_lock(1)").await?;

    let response = cluster.switchover(leader, &leader.name, None).await?;

    ensure!(response.status != 200, "{response:?}");
    eventually_logs(leader, 0, "has not confirmed the last changes").await?;
    ensure!(cluster.eventually_settled().await?.name == leader.name);
    unblock(&subscriber).await?;
    leader.execute("INSERT INTO orders VALUES (101)").await?;
    eventually_has_rows(&subscriber, 102).await?;
    cluster.finish(Loss::None).await
}

/// What a waiting WAL sender does differs between PostgreSQL's versions.
#[scenario(extended(etcd), safety, versions)]
async fn restart_keeps_the_slot_of_a_busy_subscriber(store: StoreKind) -> Result<()> {
    let cluster = pair(store, json!({})).await?;
    let leader = cluster.leader().await?;
    let subscriber = subscribe(&cluster, leader).await?;
    block_in_transaction(leader, &subscriber).await?;

    ensure!(leader.send("POST", "/restart", &json!({})).await?.status == 200);

    ensure!(leader.read_log().contains("terminated the WAL sender"), "the restart has waited for `wal_sender_timeout`");
    cluster.eventually_settled().await?;
    crate::store::eventually_has_read_the_store_for(leader, 4).await?;
    unblock(&subscriber).await?;
    leader.execute("INSERT INTO orders VALUES (101)").await?;
    eventually_has_rows(&subscriber, 102).await?;
    cluster.finish(Loss::None).await
}

#[scenario(extended(etcd), safety)]
async fn stopping_agent_feeds_its_subscriber_after_the_handover(store: StoreKind) -> Result<()> {
    let parameters = json!({"wal_sender_timeout": 0});
    let cluster = pair(store, json!({"postgresql": {"use_pg_rewind": true, "parameters": parameters}})).await?;
    let old = cluster.leader().await?;
    let subscriber = subscribe(&cluster, old).await?;
    block_in_transaction(old, &subscriber).await?;

    old.signal_agent(nix::sys::signal::Signal::SIGTERM)?;

    let new = cluster.eventually_leader_other_than(old).await?;
    ensure!(old.is_agent_running() && !old.read_log().contains("terminated the WAL sender"));
    unblock(&subscriber).await?;
    eventually_has_rows(&subscriber, 101).await?;
    old.eventually_ended(WAIT_TIMEOUT).await?;
    old.start()?;
    cluster.eventually_follows(old, new).await?;
    cluster.finish(Loss::None).await
}

/// Only the shutdown checkpoint writes the buffers of an unlogged table. The WAL writer is too slow to flush the asynchronous commit.
#[scenario(extended(etcd, raft), safety, versions)]
async fn stopping_agent_hands_over_every_commit_during_its_checkpoint(store: StoreKind) -> Result<()> {
    let parameters = json!({"wal_writer_delay": "10s", "bgwriter_lru_maxpages": 0});
    let cluster = pair(store, json!({"postgresql": {"use_pg_rewind": false, "parameters": parameters}})).await?;
    let old = cluster.leader().await?;
    old.execute("CREATE TABLE orders (n int); CREATE UNLOGGED TABLE staging (t text) WITH (fillfactor = 10)").await?;
    old.execute("INSERT INTO staging SELECT repeat('x', 900) FROM generate_series(1, 700); CHECKPOINT").await?;
    old.slow_by(Slow::Checkpoints, Duration::from_millis(300))?;
    let client = connect(&old.postgres).await?;
    client.batch_execute("SET synchronous_commit = off").await?;

    old.signal_agent(nix::sys::signal::Signal::SIGTERM)?;
    let mut acknowledged = 0;
    while client.batch_execute("INSERT INTO orders VALUES (1)").await.is_ok() {
        acknowledged += 1;
        tokio::time::sleep(Duration::from_millis(5)).await;
    }

    let new = timeout(cluster.times.ttl * 2, cluster.eventually_leader_other_than(old)).await??;
    let rows: u64 = new.ask("SELECT count(*) FROM orders").await?.parse()?;
    ensure!(rows >= acknowledged, "{rows} of {acknowledged} rows");
    ensure!(old.read_log().contains("a successor has flushed every commit"));
    old.eventually_ended(cluster.times.ttl).await?;
    old.full_speed(Slow::Checkpoints)?;
    old.start()?;
    cluster.eventually_follows(old, new).await?;
    cluster.finish(Loss::None).await
}

#[scenario(extended(etcd))]
async fn hung_archiver_blocks_neither_restart_nor_switchover(store: StoreKind) -> Result<()> {
    let parameters = json!({"archive_mode": "on", "archive_command": "while test -e ../hangs; do sleep 0.2; done"});
    let cluster = pair(store, json!({"postgresql": {"parameters": parameters}})).await?;
    let old = cluster.leader().await?;
    old.execute("CREATE UNLOGGED TABLE staging AS SELECT 1").await?;
    std::fs::write(old.directory.join("hangs"), "")?;

    let restart = cluster.ctl(&["restart", "--force", "--role", "primary", &cluster.scope]).await?;
    ensure!(restart.stdout.contains("Success"), "{restart:?}");
    ensure!(old.ask("SELECT count(*) FROM staging").await? == "1" && old.read_log().contains("the archiver makes no progress"));
    cluster.eventually_settled().await?;

    let switchover = cluster.ctl(&["switchover", "--force"]).await?;
    ensure!(switchover.stdout.contains("Successfully switched over"), "{switchover:?}");
    let new = cluster.eventually_leader_other_than(old).await?;
    eventually_logs(old, old.read_log().len(), "the archiver makes no progress").await?;
    cluster.eventually_follows(old, new).await?;
    cluster.finish(Loss::None).await
}
