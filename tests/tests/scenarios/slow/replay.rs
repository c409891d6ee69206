//! A promotion that must first replay a backlog.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::{Cluster, Loss, Slow, StoreKind, postgres};
use tokio_postgres::config::TargetSessionAttrs;

use crate::sync::eventually_synchronous;

/// The winner replays for several `ttl`, and then meets a lock that a report holds. Another standby could take the lock all the while.
#[scenario(extended(etcd))]
async fn promotion_replays_its_backlog_and_ends_only_the_blocking_report(store: StoreKind) -> Result<()> {
    let dynamic = json!({"synchronous_mode": true, "postgresql": {"parameters": {"max_standby_streaming_delay": -1}}});
    let cluster = Cluster::builder().store(store).with_slowness().dynamic(&dynamic).start().await?;
    let old = cluster.leader().await?;
    let new = cluster.node(&eventually_synchronous(&cluster, old, 1).await?[0])?;
    old.execute("CREATE TABLE altered (); CREATE TABLE unchanged ()").await?;
    poll::until("the standby has the tables", WAIT_TIMEOUT, async || new.execute("TABLE unchanged").await).await?;
    let report = async |table: &str| {
        let client = postgres::connect(&new.postgres, TargetSessionAttrs::Any, WAIT_TIMEOUT).await?;
        client.batch_execute(&format!("BEGIN; TABLE {table}")).await?;
        anyhow::Ok(client)
    };
    let blocker = report("altered").await?;
    let bystander = report("unchanged").await?;

    new.slow(Slow::Replay)?;
    old.write_wal_backlog().await?;
    old.execute("ALTER TABLE altered ADD n int").await?;
    let check: Value = serde_json::from_str(&cluster.ctl(&["check", "--format", "json"]).await?.stdout)?;
    ensure!(check["failover"]["successor"] == new.name.as_str() && check["failover"]["within_seconds"].is_null(), "{check}");
    old.kill().await?;

    cluster.eventually_leads(new).await?;
    ensure!(!new.read_log().contains("handing over the leader lock"), "the promotion was given up once");
    ensure!(blocker.batch_execute("SELECT 1").await.is_err(), "the blocking report still runs");
    bystander.batch_execute("SELECT 1").await.context("the other report was ended")?;
    cluster.finish(Loss::None).await
}
