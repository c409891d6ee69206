//! Sessions that block WAL replay during a promotion.

use std::time::Duration;

use ha_engine::Cancel;
use ha_engine::ports::PromoteOutcome;
use ha_engine::ports::postgres::*;
use tokio_postgres::Client;

use crate::lab::{Lab, Node, eventually, soon};

const SNAPSHOT: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1";
const REPLAY_WAITS: &str = "SELECT wait_event_type = 'Lock' OR wait_event ~ '^(RecoveryConflict|Buffer)' \
    FROM pg_stat_activity WHERE backend_type = 'startup'";

/// Starts a primary with the tables `t` and `other`, and a standby whose replay waits for queries without a limit.
async fn pair(lab: &Lab) -> (Node, Node) {
    let primary = lab.primary("pg1").await;
    primary.query("CREATE DATABASE elsewhere").await;
    primary
        .query("CREATE TABLE t WITH (autovacuum_enabled = off) AS SELECT generate_series(1, 100) AS n; CREATE TABLE other AS TABLE t")
        .await;
    let mut standby = lab.standby("pg2", &primary).await;
    let unlimited = [("max_standby_streaming_delay", "-1"), ("max_standby_archive_delay", "-1"), ("hot_standby_feedback", "off")];
    let unlimited = unlimited.map(|(name, value)| (name.to_owned(), value.to_owned()));
    standby.reconfigure(|settings| settings.postgresql.parameters.extend(unlimited)).await;
    standby.eventually_has("SHOW max_standby_streaming_delay", "-1").await;
    standby.eventually_catches_up_with(&primary).await;
    (primary, standby)
}

async fn session(node: &Node, database: &str, sql: &str) -> Client {
    let config = format!("host=127.0.0.1 port={} user=postgres password=super-secret dbname={database}", node.port);
    let (client, connection) = tokio_postgres::connect(&config, tokio_postgres::NoTls).await.expect("the session connects");
    drop(tokio::spawn(connection));
    client.batch_execute(sql).await.expect(sql);
    client
}

/// Runs `sql` on the primary and promotes the standby. Asserts that `blocker` is terminated and that `bystanders` survive.
async fn assert_promotion_ends_only_blocker(primary: &Node, standby: &Node, sql: &str, blocker: Client, bystanders: &[Client]) {
    assert!(!standby.postgres.end_replay_conflict(soon()).await, "replay waits for no session yet");
    primary.query(sql).await;
    primary.query("CREATE TABLE later ()").await;
    standby.eventually_has(REPLAY_WAITS, "t").await;
    assert_eq!(standby.postgres.promote(Duration::from_millis(100), &Cancel::never()).await, PromoteOutcome::Requested);
    eventually("the promotion ends", async || {
        standby.postgres.end_replay_conflict(soon()).await;
        match standby.query("SELECT pg_is_in_recovery()").await.as_str() {
            "f" => Ok(()),
            _ => Err(standby.query(REPLAY_WAITS).await),
        }
    })
    .await;
    assert!(blocker.batch_execute("SELECT 1").await.is_err());
    for (number, bystander) in bystanders.iter().enumerate() {
        bystander.batch_execute("SELECT 1").await.unwrap_or_else(|error| panic!("bystander {number}: {error:?}"));
    }
}

async fn snapshot(lab: Lab) {
    let (primary, standby) = pair(&lab).await;
    let older = session(&standby, "elsewhere", SNAPSHOT).await;
    primary.query("INSERT INTO other VALUES (0)").await;
    standby.eventually_has("SELECT count(*) FROM other", "101").await;
    let blocker = session(&standby, "postgres", SNAPSHOT).await;
    primary.query("DELETE FROM t WHERE n > 50").await;
    standby.eventually_has("SELECT count(*) FROM t", "50").await;
    let newer = session(&standby, "postgres", SNAPSHOT).await;
    assert_promotion_ends_only_blocker(&primary, &standby, "VACUUM t", blocker, &[older, newer]).await;
}

async fn lock(lab: Lab) {
    let (primary, standby) = pair(&lab).await;
    let bystander = session(&standby, "postgres", "BEGIN; TABLE other").await;
    let blocker = session(&standby, "postgres", "BEGIN; TABLE t").await;
    assert_promotion_ends_only_blocker(&primary, &standby, "ALTER TABLE t ADD m int", blocker, &[bystander]).await;
}

async fn buffer_pin(lab: Lab) {
    let (primary, standby) = pair(&lab).await;
    primary.query("DELETE FROM t WHERE n > 50").await;
    standby.eventually_has("SELECT count(*) FROM t", "50").await;
    let cursor = |table: &str| format!("BEGIN; DECLARE c CURSOR FOR TABLE {table}; FETCH c");
    let on_another_table = session(&standby, "postgres", &cursor("other")).await;
    let between_queries = session(&standby, "postgres", "BEGIN; TABLE t").await;
    let blocker = session(&standby, "postgres", &cursor("t")).await;
    assert_promotion_ends_only_blocker(&primary, &standby, "VACUUM t", blocker, &[on_another_table, between_queries]).await;
}

crate::lab_tests! {
    snapshot_conflict_spares_newer_snapshots_and_other_databases => snapshot;
    lock_conflict_spares_readers_of_other_tables => lock;
    buffer_pin_conflict_spares_sessions_without_the_pin => buffer_pin;
}
