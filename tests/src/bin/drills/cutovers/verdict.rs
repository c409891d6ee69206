//! Verifies a cutover by inspecting only the data.
//!
//! Every node must have the same row checksums and a clean `pg_amcheck --heapallindexed`, after the operation and again after a failover.
//! Each subscriber must have every row, or have stopped with a report.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::postgres::{self, Server};
use tests::{Cluster, cutovers, searches};

use super::awkward::{Awkward, DATABASES, SEARCH};
use crate::verify::eventually_returns;

/// Lists the tables to compare. It omits unlogged tables, which a standby cannot read, and the checker's, which keep changing.
const TABLES: &str = "SELECT string_agg(oid::regclass::text, ' ') FROM pg_class WHERE relkind IN ('r', 'm') AND relpersistence = 'p' \
    AND (relnamespace = 'public'::regnamespace AND relname NOT IN ('ledger', 'probes') OR relname = 'pg_largeobject')";

/// The tables that receive writes during a drill.
const BUSY: [&str; 6] = ["postgres.stock", "postgres.ticks", "postgres.ticking", "app.logins", "app.changes", "search.articles"];

/// The row count and checksum of each table.
pub(super) type Checksums = BTreeMap<String, String>;

fn checksum_of(rows: &str) -> String {
    format!("SELECT count(*) || ' ' || md5(coalesce(string_agg(md5(t::text), '' ORDER BY md5(t::text)), '')) FROM {rows} t")
}

pub(super) async fn checksums(server: &Server) -> Result<Checksums> {
    let mut found = Checksums::new();
    for database in DATABASES {
        for table in postgres::ask_in(server, database, TABLES).await?.split(' ') {
            found.insert(format!("{database}.{table}"), postgres::ask_in(server, database, &checksum_of(table)).await?);
        }
    }
    Ok(found)
}

/// Returns a checksum query over the checker's rows, up to the latest one on `server`.
pub(super) async fn ledger_so_far(server: &Server) -> Result<String> {
    let last = postgres::ask(server, "SELECT max(number) FROM ledger").await?;
    Ok(checksum_of(&format!("(SELECT number FROM ledger WHERE number <= {last})")))
}

/// Checks that every node has the leader's rows and valid indexes, and that the tables without writes match `expected`.
pub(super) async fn every_node_is_sound(cluster: &Cluster, expected: &Checksums) -> Result<()> {
    let leader = &cluster.eventually_settled().await?.postgres;
    cluster.eventually_writes().await?;
    let ledger = ledger_so_far(leader).await?;
    for node in cluster.nodes() {
        poll::every(Duration::from_millis(500), &format!("{} has the leader's rows", node.name), WAIT_TIMEOUT, async || {
            let (own, theirs) = (checksums(&node.postgres).await?, checksums(leader).await?);
            ensure!(own == theirs, "{own:?} instead of {theirs:?}");
            ensure!(postgres::ask(&node.postgres, &ledger).await? == postgres::ask(leader, &ledger).await?, "the ledgers differ");
            let missed = searches::misses(&node.postgres, SEARCH).await?;
            ensure!(missed.is_empty(), "these indexes miss rows: {missed:?}");
            Ok(())
        })
        .await?;
    }
    let found = checksums(leader).await?;
    for (table, checksum) in expected.iter().filter(|(table, _)| !BUSY.contains(&table.as_str())) {
        ensure!(found.get(table) == Some(checksum), "{table} is {:?} instead of {checksum}", found.get(table));
    }
    amcheck(cluster).await
}

/// Runs the commands that `quoratectl check` gives for outdated indexes, and no others. Returns their number.
pub(super) async fn rebuild_outdated_indexes(cluster: &Cluster) -> Result<usize> {
    let outdated = poll::until("check has examined the leader's databases", WAIT_TIMEOUT, async || {
        let report = cluster.leader().await?.get("/diagnostics?fresh=true").await?.body;
        ensure!(!report.contains("not checked: the libraries,") && !report.contains("not checked: its access rules"), "{report}");
        searches::findings(cluster, "index.outdated").await
    })
    .await?;
    for (_, fix) in &outdated {
        searches::follow(&cluster.leader().await?.postgres, fix).await?;
    }
    Ok(outdated.len())
}

/// Runs `pg_amcheck`. It retries only after a server restart, because a rejoined standby restarts once more to copy the logical slot.
pub(super) async fn amcheck(cluster: &Cluster) -> Result<()> {
    const RESTART: [&str; 3] =
        ["terminating connection due to administrator command", "the database system is", "No such file or directory (os"];
    poll::until("pg_amcheck runs to its end", WAIT_TIMEOUT, async || {
        cluster.eventually_settled().await?;
        match cutovers::amcheck(cluster).await {
            Err(error) if RESTART.iter().any(|text| format!("{error:#}").contains(text)) => Err(error),
            verdict => Ok(verdict),
        }
    })
    .await?
}

/// Checks that each of the two subscribers either has every change or has visibly stopped. Returns the state of both.
pub(super) async fn no_consumer_skips(site: &Awkward) -> Result<String> {
    let primary = &site.cluster.leader().await?.postgres;
    let is_subscribed = postgres::ask(primary, "SELECT subenabled FROM pg_subscription").await? == "t";
    if is_subscribed {
        poll::until("the cluster has the publisher's rows", WAIT_TIMEOUT, async || {
            let stock = checksum_of("stock");
            ensure!(postgres::ask(primary, &stock).await? == postgres::ask(&site.partner, &stock).await?, "they differ");
            Ok(())
        })
        .await?;
    }
    let ledger = ledger_so_far(primary).await?;
    let has_slot = postgres::ask(primary, "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'outbound'").await? == "1";
    if has_slot {
        eventually_returns(&site.partner, "the subscriber has the cluster's rows", &ledger, &postgres::ask(primary, &ledger).await?)
            .await?;
    } else {
        let report = site.cluster.ctl(&["check"]).await?.stdout;
        ensure!(report.contains("slot.missing"), "nothing reports the lost slot: {report}");
    }
    let state = |is_running| if is_running { "continues" } else { "has stopped" };
    Ok(format!("the subscription {}, the subscriber {}", state(is_subscribed), state(has_slot)))
}
