//! Replication slots: consumers of permanent slots lose nothing when the primary changes, and the slots of absent members expire.

mod continuity;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::settings::Times;
use tests::{Cluster, Loss, Node, StoreKind, postgres, skip};
use tokio::time::Instant;

use crate::pause::eventually_pause_is;
use crate::store::eventually_has_read_the_store_for;

// Slot management does not depend on the store.

/// Configures the logical slot `ls` that the tests decode from, and frequent status updates from standbys.
fn decoding() -> Value {
    json!({
        "slots": {"ls": {"type": "logical", "database": "postgres", "plugin": "test_decoding"}},
        "postgresql": {"parameters": {"wal_level": "logical", "wal_receiver_status_interval": "1s"}},
    })
}

fn numbers(text: &str) -> BTreeSet<i64> {
    text.split(',').filter_map(|number| number.parse().ok()).collect()
}

/// Returns the row numbers in the `ledger` table.
async fn rows(node: &Node) -> Result<BTreeSet<i64>> {
    Ok(numbers(&node.ask("SELECT string_agg(number::text, ',') FROM ledger").await?))
}

/// Consumes the slot's pending changes. Returns the numbers of the inserted rows.
async fn consume(node: &Node) -> Result<BTreeSet<i64>> {
    let query = r"SELECT string_agg((regexp_match(data, 'ledger: INSERT: number\[bigint\]:(\d+)'))[1], ',')
        FROM pg_logical_slot_get_changes('ls', NULL, NULL)";
    Ok(numbers(&node.ask(query).await?))
}

/// Returns the position of a slot, as text.
async fn slot(node: &Node, name: &str) -> Result<Option<String>> {
    let query = format!("SELECT COALESCE(confirmed_flush_lsn, restart_lsn) FROM pg_replication_slots WHERE slot_name = '{name}'");
    Ok(Some(node.ask(&query).await?).filter(|position| !position.is_empty()))
}

async fn eventually_has(node: &Node, name: &str) -> Result<String> {
    poll::until(&format!("{} has the slot {name}", node.name), WAIT_TIMEOUT, async || slot(node, name).await?.context("no such slot")).await
}

async fn eventually_lacks(node: &Node, name: &str) -> Result<()> {
    poll::until(&format!("{} has no slot {name}", node.name), WAIT_TIMEOUT, async || {
        // A slot that reserves no WAL has no position.
        let count = node.ask(&format!("SELECT count(*) FROM pg_replication_slots WHERE slot_name = '{name}'")).await?;
        ensure!(count == "0", "it has");
        Ok(())
    })
    .await
}

/// Waits until `node` has logged `times` times that its copy of the slot is safe.
async fn eventually_safe(node: &Node, times: usize) -> Result<()> {
    poll::until(&format!("the slot is safe on {}", node.name), WAIT_TIMEOUT, async || {
        let logged = node.read_log().matches("Logical slot ls is safe to be used after a failover").count();
        ensure!(logged >= times, "it was said {logged} times");
        Ok(())
    })
    .await
}

fn copies(node: &Node) -> usize {
    node.read_log().matches("Copying logical slots ['ls'] from the primary").count()
}

/// Waits until every replica's slot needs no WAL from before `built`, and then until it has reached the leader's confirmed position.
/// Returns the rows consumed meanwhile, because a slot's `restart_lsn` advances only while changes are consumed.
async fn eventually_replica_slots_catch_up(cluster: &Cluster, leader: &Node, built: &str) -> Result<BTreeSet<i64>> {
    let mut decoded = BTreeSet::new();
    let needs_none = format!("SELECT restart_lsn >= '{built}' FROM pg_replication_slots WHERE slot_name = 'ls'");
    for replica in cluster.others(leader) {
        poll::until(&format!("the slot on {} needs no older WAL", replica.name), WAIT_TIMEOUT, async || {
            leader.execute("CHECKPOINT").await?;
            decoded.extend(consume(leader).await?);
            ensure!(replica.ask(&needs_none).await? == "t", "it does");
            Ok(())
        })
        .await?;
    }
    let consumed = leader.ask("SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = 'ls'").await?;
    let has_caught_up = format!("SELECT confirmed_flush_lsn >= '{consumed}' FROM pg_replication_slots WHERE slot_name = 'ls'");
    for replica in cluster.others(leader) {
        poll::until(&format!("the slot on {} is at {consumed}", replica.name), WAIT_TIMEOUT, async || {
            ensure!(replica.ask(&has_caught_up).await? == "t", "it is at {:?}", slot(replica, "ls").await?);
            Ok(())
        })
        .await?;
    }
    Ok(decoded)
}

/// Waits for a new row, and checks that every row in the table was decoded or is in `skipped`.
async fn eventually_decoded(cluster: &Cluster, leader: &Node, decoded: &mut BTreeSet<i64>, skipped: &BTreeSet<i64>) -> Result<()> {
    cluster.eventually_writes().await?;
    let written = rows(leader).await?;
    decoded.extend(consume(leader).await?);
    let missing: Vec<_> = written.iter().filter(|number| !decoded.contains(number) && !skipped.contains(number)).collect();
    ensure!(missing.is_empty(), "the consumer has lost {missing:?}");
    Ok(())
}

/// The slot is permanent. The primary changes by a switchover, and then by a failover.
/// Must hold: P14-6
#[scenario(ci(etcd), safety, versions)]
async fn logical_consumer_loses_nothing_across_leader_changes(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).times(Times::steady()).dynamic(&decoding()).start().await?;
    let first = cluster.leader().await?;
    eventually_has(first, "ls").await?;
    // The rows written so far may predate the slot.
    let skipped = rows(first).await?;
    let mut decoded = BTreeSet::new();
    for replica in cluster.others(first) {
        eventually_has(replica, "ls").await?;
        eventually_safe(replica, 1).await?;
        ensure!(copies(replica) == 1, "{} restarted {} times for it", replica.name, copies(replica));
    }
    for node in cluster.nodes() {
        ensure!(node.ask("SHOW hot_standby_feedback").await? == "on", "{} gives no feedback", node.name);
    }
    // A replica has no WAL from before it was cloned, and cannot decode from a slot that needs such WAL.
    let built = first.ask("SELECT pg_current_wal_insert_lsn()").await?;
    let needs_none = format!("SELECT restart_lsn >= '{built}' FROM pg_replication_slots WHERE slot_name = 'ls'");
    poll::until("the slot needs no WAL from before the replicas were built", WAIT_TIMEOUT, async || {
        first.execute("CHECKPOINT").await?;
        decoded.extend(consume(first).await?);
        ensure!(first.ask(&needs_none).await? == "t", "it does");
        Ok(())
    })
    .await?;
    eventually_decoded(&cluster, first, &mut decoded, &skipped).await?;
    decoded.extend(eventually_replica_slots_catch_up(&cluster, first, &built).await?);

    let response = cluster.switchover(first, &first.name, None).await?;
    ensure!(response.status == 200, "{response:?}");

    let second = cluster.eventually_leader_other_than(first).await?;
    eventually_decoded(&cluster, second, &mut decoded, &skipped).await?;
    cluster.eventually_follows(first, second).await?;
    eventually_safe(first, 1).await?;
    decoded.extend(eventually_replica_slots_catch_up(&cluster, second, &built).await?);

    second.kill().await?;

    let last = cluster.eventually_leader_other_than(second).await?;
    let unsafe_slots = "Logical replication slots that might be unsafe to use after promote";
    ensure!(!last.read_log().contains(unsafe_slots), "the slot was not proven on {}", last.name);
    eventually_decoded(&cluster, last, &mut decoded, &skipped).await?;
    second.start()?;
    cluster.eventually_follows(second, last).await?;
    eventually_has(second, "ls").await?;
    eventually_decoded(&cluster, last, &mut decoded, &skipped).await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

#[scenario(extended(etcd))]
async fn permanent_physical_slot_advances_on_replicas(store: StoreKind) -> Result<()> {
    let settings = json!({"slots": {"ps": {"type": "physical"}}});
    let cluster = Cluster::builder().store(store).long_ttl().dynamic(&settings).start().await?;
    let leader = cluster.leader().await?;
    for node in cluster.nodes() {
        eventually_has(node, "ps").await?;
    }
    cluster.eventually_writes().await?;

    leader.execute("SELECT pg_replication_slot_advance('ps', pg_current_wal_flush_lsn())").await?;

    let position = slot(leader, "ps").await?.context("the leader's slot")?;
    for replica in cluster.others(leader) {
        poll::until(&format!("the slot on {} is at {position}", replica.name), WAIT_TIMEOUT, async || {
            let found = slot(replica, "ps").await?;
            ensure!(found.as_deref() == Some(&position), "it is at {found:?}");
            Ok(())
        })
        .await?;
    }
    let response = cluster.switchover(leader, &leader.name, None).await?;
    ensure!(response.status == 200, "{response:?}");
    let new = cluster.eventually_leader_other_than(leader).await?;
    ensure!(slot(new, "ps").await?.as_deref() == Some(&position), "it has moved although nobody has used it");
    // Removing the slot from the configuration drops it on every node.
    cluster.patch_config(&json!({"slots": null})).await?;
    for node in cluster.nodes() {
        eventually_lacks(node, "ps").await?;
    }
    cluster.finish(Loss::None).await
}

/// Must hold: P14-3, SAF21
#[scenario(extended(etcd))]
async fn absent_members_slot_expires_after_member_slots_ttl(store: StoreKind) -> Result<()> {
    let time = Duration::from_secs(20);
    let settings = json!({"member_slots_ttl": format!("{}s", time.as_secs())});
    let cluster = Cluster::builder().store(store).times(Times::steady()).dynamic(&settings).start().await?;
    let leader = cluster.leader().await?;
    let absent = cluster.another(leader)?;
    let other = cluster.others(leader).find(|node| node.name != absent.name).context("a third node")?;
    eventually_has(leader, &absent.name).await?;
    eventually_has(other, &absent.name).await?;
    let present = Instant::now();

    ensure!(absent.stop().await? == Some(0), "the agent did not end well");

    poll::until("the member is gone", WAIT_TIMEOUT, async || {
        let member = cluster.store.get(&cluster.key(&format!("members/{}", absent.name))).await?;
        ensure!(member.is_none(), "it is there");
        Ok(())
    })
    .await?;
    let status: Value = serde_json::from_str(&cluster.store.get(&cluster.key("status")).await?.context("a status")?)?;
    let retained = status.get("retain_slots").and_then(Value::as_array).context("retained slots")?;
    ensure!(retained.contains(&json!(absent.name)), "{status}");
    eventually_has(leader, &absent.name).await?;
    eventually_has(other, &absent.name).await?;
    eventually_lacks(leader, &absent.name).await?;
    // The leader may have last seen the member one `loop_wait` earlier.
    ensure!(present.elapsed() + cluster.times.loop_wait >= time, "it was dropped after {:?}", present.elapsed());
    eventually_lacks(other, &absent.name).await?;
    let line = format!("Replication slot '{}' for absent cluster member is expired after {} sec.", absent.name, time.as_secs());
    ensure!(leader.read_log().contains(&line), "{line:?} is not in the log");

    absent.start()?;
    cluster.eventually_follows(absent, leader).await?;
    eventually_has(other, &absent.name).await?;
    cluster.finish(Loss::None).await
}

/// Must hold: P14-5, SAF21
#[scenario(extended(etcd))]
async fn unknown_slots_are_dropped_unless_ignored(store: StoreKind) -> Result<()> {
    let ignored = json!({"ignore_slots": [{"name": "theirs", "type": "physical"}]});
    let cluster = Cluster::builder().store(store).long_ttl().dynamic(&ignored).start().await?;
    let leader = cluster.leader().await?;
    let make = "SELECT pg_create_physical_replication_slot('theirs'), pg_create_physical_replication_slot('nobodys')";
    for node in cluster.nodes() {
        node.execute(make).await?;
    }
    // An agent checks for unknown slots after it has created a slot.
    cluster.patch_config(&json!({"slots": {"ps": null}})).await?;
    for node in cluster.nodes() {
        eventually_lacks(node, "nobodys").await?;
        ensure!(node.ask("SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'theirs'").await? == "1", "{} dropped it", node.name);
    }

    cluster.patch_config(&json!({"pause": true, "ignore_slots": null})).await?;
    eventually_pause_is(&cluster, true).await?;
    leader.execute("SELECT pg_create_physical_replication_slot('nobodys')").await?;
    eventually_has_read_the_store_for(leader, 3 * cluster.times.loop_wait.as_secs()).await?;
    let both = "SELECT count(*) FROM pg_replication_slots WHERE slot_name IN ('theirs', 'nobodys')";
    ensure!(leader.ask(both).await? == "2", "one was dropped in pause");

    cluster.patch_config(&json!({"pause": null})).await?;
    for name in ["theirs", "nobodys"] {
        eventually_lacks(leader, name).await?;
    }
    cluster.finish(Loss::None).await
}

/// Must hold: case 12, C1-13
#[scenario(extended(etcd))]
async fn wiped_configuration_drops_no_slot(store: StoreKind) -> Result<()> {
    let settings = json!({"slots": {"ps": null}, "ignore_slots": [{"name": "theirs"}]});
    let cluster = Cluster::builder().store(store).long_ttl().dynamic(&settings).start().await?;
    for node in cluster.nodes() {
        eventually_has(node, "ps").await?;
        node.execute("SELECT pg_create_physical_replication_slot('theirs')").await?;
    }
    let names = async |node: &Node| -> Result<BTreeSet<String>> {
        let names = node.ask("SELECT string_agg(slot_name, ',') FROM pg_replication_slots").await?;
        Ok(names.split(',').map(str::to_owned).collect())
    };
    let mut before = Vec::new();
    for node in cluster.nodes() {
        before.push(names(node).await?);
    }

    cluster.store.delete_all(&cluster.key("config")).await?;

    let config = poll::until("the leader has written its configuration back", WAIT_TIMEOUT, async || {
        cluster.store.get(&cluster.key("config")).await?.context("there is none")
    })
    .await?;
    ensure!(serde_json::from_str::<Value>(&config)?.get("slots") == Some(&json!({"ps": null})), "{config}");
    for (node, before) in cluster.nodes().iter().zip(before) {
        eventually_has_read_the_store_for(node, 3 * cluster.times.loop_wait.as_secs()).await?;
        // Checks for a subset, because member slots may not all have existed before.
        let after = names(node).await?;
        ensure!(before.is_subset(&after), "{} had {before:?}, and has {after:?}", node.name);
        ensure!(!node.read_log().contains("Dropped replication slot"), "{} has dropped one", node.name);
    }
    cluster.finish(Loss::None).await
}

/// Must hold: P14-7
#[scenario(extended(etcd))]
async fn native_failover_slot_is_left_to_postgresql(store: StoreKind) -> Result<()> {
    let bin_dir = match postgres::bin_dir_since(17) {
        Ok(bin_dir) => bin_dir,
        Err(lacking) => {
            skip::report(&lacking.to_string());
            return Ok(());
        }
    };
    let settings = json!({"postgresql": {"parameters": {
        "wal_level": "logical",
        "hot_standby_feedback": "on",
        "sync_replication_slots": "on",
    }}});
    let cluster = Cluster::builder().store(store).members(2).long_ttl().postgres_in(&bin_dir).dynamic(&settings).start().await?;
    let first = cluster.leader().await?;
    let second = cluster.another(first)?;
    first.execute("SELECT pg_create_logical_replication_slot('theirs', 'test_decoding', false, false, true)").await?;
    let consume = "SELECT count(*) FROM pg_logical_slot_get_changes('theirs', NULL, NULL)";
    let eventually_synced = async |primary: &Node, standby: &Node| {
        poll::until(&format!("PostgreSQL has brought the slot to {}", standby.name), WAIT_TIMEOUT, async || {
            primary.ask(consume).await?;
            let synced = standby.ask("SELECT synced AND NOT temporary FROM pg_replication_slots WHERE slot_name = 'theirs'").await?;
            ensure!(synced == "t", "{synced:?}");
            Ok(())
        })
        .await
    };
    eventually_synced(first, second).await?;

    let response = cluster.switchover(first, &first.name, Some(&second.name)).await?;
    ensure!(response.status == 200, "{response:?}");
    cluster.eventually_leads(second).await?;
    // Proves that slot management is active: an unknown slot is dropped.
    second.execute("SELECT pg_create_physical_replication_slot('nobodys')").await?;
    cluster.patch_config(&json!({"slots": {"ps": null}})).await?;
    eventually_lacks(second, "nobodys").await?;
    second.ask(consume).await?;
    ensure!(!second.read_log().contains("replication slot 'theirs'"), "the synchronized slot was touched");
    if skip::unless_quorate("Patroni 4.1 keeps the former primary's slot, which PostgreSQL then cannot synchronize")? {
        return cluster.finish(Loss::None).await;
    }
    eventually_synced(second, first).await?;
    ensure!(first.read_log().matches("Dropped replication slot 'theirs'").count() == 1);

    for (managed, expected) in [(true, first.name.as_str()), (false, "")] {
        cluster.patch_config(&json!({"synchronous_mode": true, "manage_synchronized_standby_slots": managed})).await?;
        poll::until(&format!("logical replication waits for '{expected}'"), WAIT_TIMEOUT, async || {
            ensure!(second.ask("SHOW synchronized_standby_slots").await? == expected);
            Ok(())
        })
        .await?;
    }
    cluster.finish(Loss::None).await
}
