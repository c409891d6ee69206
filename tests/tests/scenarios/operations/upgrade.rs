//! Major upgrades from PostgreSQL 15 to 18.

use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use agent::control::{Client, ErrorKind, OperationRequest, Phase};
use anyhow::{Result, ensure};
use serde_json::json;
use tests::pgbench::{self, Load};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::pooler::Pooler;
use tests::settings::Times;
use tests::{Agent, Cluster, Node, StoreKind, skip};

use super::{
    ARCHIVE, EVERYTHING, PLAIN, UPGRADE, VOLUMES, amcheck, backrest, beside, builder, eventually_all_have, eventually_cleaned_up,
    eventually_parked, leave, major, refused, returns_alone_and_is_reinitialized, shell, start,
};
use crate::sync::eventually_synchronous;

/// Returns the inode of a table's file on each node. Only a clone changes the inode.
pub(super) async fn inodes(cluster: &Cluster) -> Result<Vec<u64>> {
    let path = cluster.leader().await?.ask("SELECT pg_relation_filepath('notes')").await?;
    cluster.nodes().iter().map(|node| Ok(node.data_dir.join(&path).metadata()?.ino())).collect()
}

pub(super) async fn switch_over(cluster: &Cluster) -> Result<&Node> {
    let former = cluster.leader().await?;
    let response = cluster.switchover(former, &former.name, None).await?;
    ensure!(response.status == 200 || cluster.is_still_switching(&response), "{}", response.body);
    cluster.eventually_leader_other_than(former).await?;
    let leader = cluster.eventually_settled().await?;
    eventually_synchronous(cluster, leader, 1).await.map(|_| leader)
}

/// Runs `work` under pgbench's reads and writes through a router. No transaction may fail or be lost.
async fn under_load(cluster: &Cluster, work: impl Future<Output = Result<()>>) -> Result<()> {
    pgbench::initialize(cluster, cluster.leader().await?, 1).await?;
    cluster.leader().await?.execute("CREATE UNLOGGED TABLE cache AS SELECT 1 AS n").await?;
    let pooler = Pooler::start(cluster, 1).await?;
    let writes = Load::start_on(cluster, pooler.address, "postgres", &["--client=3", "--rate=50"]).await?;
    let reads = Load::start_on(cluster, pooler.address, "readonly", &["--select-only", "--rate=50"]).await?;
    work.await?;
    writes.eventually_progresses().await?;
    let (writes, reads) = (writes.finish().await?, reads.finish().await?);
    for outcome in [&writes, &reads] {
        ensure!(outcome.failed == 0 && outcome.aborted.is_none(), "{:?}\n{}", outcome.aborted, pooler.router_log());
    }
    let rows = cluster.leader().await?.ask("SELECT count(*) FROM pgbench_history, cache").await?;
    ensure!(rows == writes.completed.len().to_string(), "{rows} rows of {}", writes.completed.len());
    Ok(())
}

/// A failover works on the new version afterwards.
#[scenario(ci(raft), extended(etcd))]
async fn upgrade_under_pgbench_fails_no_transaction(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    // The hold must outlast its own lease.
    let cluster = start(builder.times(Times::steady()).dynamic(&json!({"quorate": {"hold_timeout": 1}})), VOLUMES).await?;
    let primary = switch_over(&cluster).await?;
    primary.execute("ALTER SYSTEM SET lock_timeout = '77s'").await?;
    cluster.patch_config(&json!({"slots": {"permanent": {"type": "physical"}}})).await?;
    let before = (inodes(&cluster).await?, cluster.ctl(&["show-config"]).await?.success()?);
    under_load(&cluster, async { cluster.ctl(&UPGRADE).await?.success().map(|output| println!("{output}")) }).await?;
    ensure!((inodes(&cluster).await?, cluster.ctl(&["show-config"]).await?.success()?) == before);
    ensure!(primary.ask("SELECT current_setting('lock_timeout') FROM pg_replication_slots WHERE slot_name = 'permanent'").await? == "77s");
    ensure!(primary.ask("SELECT n_live_tup FROM pg_stat_user_tables WHERE relname = 'notes'").await? == "1");

    primary.execute("INSERT INTO notes VALUES ('second')").await?;
    primary.kill().await?;
    let successor = cluster.eventually_leader_other_than(primary).await?;
    ensure!(successor.ask("SELECT count(*) FROM cache").await? == "0");
    // The former primary's configuration file still names the binaries of version 15.
    primary.start()?;
    eventually_all_have(&cluster, 18, "first second").await?;
    amcheck(&cluster).await?;
    eventually_cleaned_up(&cluster).await?;
    ensure!(cluster.ctl(&UPGRADE).await?.success()?.contains("already runs PostgreSQL 18"));
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(etcd))]
async fn preflight_refuses_incompatible_cluster_and_changes_nothing(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let parameters = json!({"wal_level": "logical", "vacuum_defer_cleanup_age": 5});
    let dynamic = json!({"postgresql": {"parameters": parameters}, "ignore_slots": [{"name": "feed"}]});
    let cluster = start(builder.members(2).dynamic(&dynamic), PLAIN).await?;
    let (primary, standby) = (cluster.node("pg1")?, cluster.node("pg2")?);
    let check = async |to| cluster.ctl(&["upgrade-postgres", "demo", "--to", to, "--check"]).await;
    let postmasters = (primary.postmaster(), standby.postmaster());
    primary.execute("SELECT pg_create_logical_replication_slot('feed', 'pgoutput')").await?;
    let report = check("18").await?.success()?;
    ensure!(["Estimated hold", "feed", "vacuum_defer_cleanup_age", "amcheck"].iter().all(|text| report.contains(text)), "{report}");
    refused(&check("14").await?, "no later major version")?;
    refused(&check("99").await?, "quorate.bin_dirs")?;
    refused(&cluster.ctl(&["upgrade-postgres", "demo", "--to", "18", "--keep", "pg1"]).await?, "needs a streaming standby")?;
    standby.execute("ALTER SYSTEM SET old_snapshot_threshold = 10").await?;
    primary.execute("CREATE TABLE handlers (handler regproc)").await?;
    let found = check("18").await?;
    refused(&found, "old_snapshot_threshold").and(refused(&found, "public.handlers.handler"))?;
    ensure!(cluster.store.get(&cluster.key("operation")).await?.is_none());

    standby.execute("ALTER SYSTEM RESET ALL").await?;
    primary.execute("DROP TABLE handlers; CREATE VIEW watch AS SELECT checkpoints_timed FROM pg_stat_bgwriter").await?;
    refused(&cluster.ctl(&UPGRADE).await?, "checkpoints_timed")?;
    ensure!(primary.send("POST", "/operation/files", &json!({"token": "guess", "offset": 0})).await?.status == 403);
    ensure!((primary.postmaster(), standby.postmaster()) == postmasters);
    ensure!(beside(primary, "data.")?.is_empty() && beside(standby, "data.")?.is_empty());
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(etcd))]
async fn failure_during_hold_rolls_back_to_old_version(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let cluster = start(builder.local(&json!({"quorate": {"upgrade_hook": "false"}})), VOLUMES).await?;
    let primary = cluster.leader().await?;
    under_load(&cluster, async {
        // Without a reply to the confirmation prompt, the operation keeps waiting.
        refused(&cluster.ctl(&UPGRADE[..4]).await?, "still waits for confirmation")?;
        ensure!(cluster.ctl(&["list"]).await?.success()?.contains("Operation: upgrade to PostgreSQL 18: waiting for confirmation"));
        refused(&cluster.ctl(&["restore", "demo", "--to-name", "x"]).await?, "already in progress")?;
        primary.execute("CREATE VIEW watch AS SELECT checkpoints_timed FROM pg_stat_bgwriter").await?;
        refused(&cluster.ctl(&UPGRADE).await?, "pg_upgrade failed")?;
        primary.execute("DROP VIEW watch").await?;
        refused(&cluster.ctl(&UPGRADE).await?, "`quorate.upgrade_hook` exited with code 1")
    })
    .await?;
    eventually_all_have(&cluster, 15, "first").await?;
    amcheck(&cluster).await?;
    eventually_cleaned_up(&cluster).await?;
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(etcd))]
async fn slow_steps_cause_no_failover_and_no_clone(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    // The shutdown and the hook each outlast `ttl`.
    let archiver = "! grep -q ^stopping postmaster.pid || ! mkdir ../was-slow || sleep 20";
    let slow =
        json!({"postgresql": {"parameters": {"archive_mode": "on", "archive_command": archiver}}, "quorate": {"upgrade_hook": "sleep 20"}});
    let cluster = start(builder.times(Times::steady()).local(&slow), PLAIN).await?;
    let primary = cluster.leader().await?;
    let mark = primary.directory.join("was-slow");
    ensure!(!mark.exists());
    under_load(&cluster, async {
        let before = inodes(&cluster).await?;
        let output = cluster.ctl(&UPGRADE).await?.success()?;
        ensure!(mark.exists() && inodes(&cluster).await? == before && cluster.leader().await?.name == primary.name, "{output}");
        Ok(())
    })
    .await?;
    eventually_all_have(&cluster, 18, "first").await?;
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(etcd))]
async fn standby_takes_over_if_primary_cannot_roll_back(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let hook = "sh -c 'test $QUORATE_NEW_VERSION = 15 || ! chmod a-w .'";
    let cluster = start(builder.members(2).times(Times::steady()).local(&json!({"quorate": {"upgrade_hook": hook}})), PLAIN).await?;
    let primary = cluster.leader().await?;
    let repair = async {
        cluster.eventually_leader_other_than(primary).await?;
        shell(primary, "chmod u+w data.operation").await
    };
    refused(&tokio::try_join!(cluster.ctl(&UPGRADE), repair)?.0, "`quorate.upgrade_hook` exited with code 1")?;
    eventually_all_have(&cluster, 15, "first").await?;
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(raft, kubernetes))]
async fn lagging_standby_is_cloned_after_upgrade(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let cluster = start(builder.dynamic(&json!({"synchronous_mode_strict": true})), VOLUMES).await?;
    let delayed = cluster.node("pg3")?;
    delayed.change_file(|file| file["postgresql"]["recovery_conf"] = json!({"recovery_min_apply_delay": "1h"}))?;
    cluster.ctl(&["reload", "demo", "--force", "--wait"]).await?.success()?;
    poll::until("pg3 is delayed", WAIT_TIMEOUT, async || {
        ensure!(delayed.ask("SHOW recovery_min_apply_delay").await? == "1h", "it is not");
        Ok(())
    })
    .await?;
    let primary = cluster.leader().await?;
    primary.execute("INSERT INTO notes VALUES ('second')").await?;
    poll::until("only pg3 reports that it delays a commit", WAIT_TIMEOUT, async || {
        for node in cluster.nodes() {
            let diagnostics = node.get("/diagnostics").await?.json()?;
            ensure!((diagnostics["is_delaying_replay"] == true) == (node.name == delayed.name), "{diagnostics}");
        }
        Ok(())
    })
    .await?;
    // If the clone copies one of these commits, it waits for that before it streams.
    let commits = async {
        let mut pace = tokio::time::interval(Duration::from_millis(5));
        loop {
            pace.tick().await;
            let _ = primary.execute("SET synchronous_commit = local; SELECT txid_current()").await;
        }
    };
    let output = tokio::select! { done = cluster.ctl(&UPGRADE) => done?.success()?, never = commits => never };
    ensure!(output.contains("delayed by 1h"), "{output}");
    ensure!(output.contains("pg3 is cloned: it did not stop at") && !output.contains("pg2 is cloned"), "{output}");
    ensure!(delayed.ask("SHOW recovery_min_apply_delay").await? == "1h");
    ensure!(major(delayed).await? == 18 && super::notes_of(delayed).await? == "first second");
    let streams = delayed.ask("SELECT count(*) FROM pg_stat_wal_receiver").await? == "1";
    ensure!(streams || output.contains("pg3 receives no WAL until"), "{output}");
    // It must catch up without another clone.
    delayed.change_file(|file| file["postgresql"]["recovery_conf"] = json!({}))?;
    cluster.ctl(&["reload", "demo", "--force", "--wait"]).await?.success()?;
    eventually_all_have(&cluster, 18, "first second").await?;
    amcheck(&cluster).await?;
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(raft), slow(raft))]
async fn go_back_promotes_the_kept_standby(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let cluster = start(builder, EVERYTHING).await?;
    let primary = switch_over(&cluster).await?;
    let kept = cluster.another(primary)?;
    cluster.ctl(&[&UPGRADE[..], &["--keep", &kept.name]].concat()).await?.success()?;
    primary.execute("INSERT INTO notes VALUES ('lost')").await?;
    kept.stop().await?;
    kept.start()?;
    eventually_parked(&cluster, kept).await?;
    ensure!(major(primary).await? == 18);
    ensure!(primary.ask(&format!("SELECT count(*) FROM pg_replication_slots WHERE slot_name = '{}'", kept.name)).await? == "0");
    cluster.ctl(&["restart", "demo", "--rolling", "--force"]).await?.success()?;
    refused(&cluster.ctl(&["upgrade-postgres", "demo", "--abort"]).await?, "`--go-back` returns to")?;

    super::eventually_logs(kept, kept.read_log().len(), "stays stopped until").await?;
    println!("{}", cluster.ctl(&["upgrade-postgres", "demo", "--go-back", "--force"]).await?.success()?);
    eventually_all_have(&cluster, 15, "first").await?;
    ensure!(cluster.leader().await?.name == kept.name && beside(primary, "data.former-")?.len() == 1);
    shell(kept, &backrest(kept, "check")).await?;
    amcheck(&cluster).await?;
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(etcd))]
async fn member_absent_during_upgrade_never_leads(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let cluster = start(builder.times(Times::steady()), PLAIN).await?;
    let absent = cluster.node("pg3")?;
    leave(&cluster, absent).await?;
    ensure!(cluster.ctl(&UPGRADE).await?.success()?.contains("pg3 takes no part"));
    returns_alone_and_is_reinitialized(&cluster, absent).await?;
    eventually_all_have(&cluster, 18, "first").await?;
    // Simulates a replacement host, which has only the old configuration file.
    absent.stop().await?;
    shell(absent, "rm -r data data.cutover").await?;
    absent.start()?;
    eventually_all_have(&cluster, 18, "first").await?;
    cluster.finish_unchecked();
    Ok(())
}

/// `upgrade_hook` must switch the archive, and a backup of the old version is not used to create a standby.
#[scenario(extended(etcd))]
async fn upgrade_requires_new_archive_and_rejects_old_backups(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let cluster = start(builder.members(2), ARCHIVE).await?;
    let primary = switch_over(&cluster).await?;
    let standby = cluster.another(primary)?;
    shell(primary, &backrest(primary, "--compress-type=none backup")).await?;
    let mut hook = json!(null);
    for is_missing in [true, false] {
        primary.change_file(|file| std::mem::swap(&mut file["quorate"]["upgrade_hook"], &mut hook))?;
        cluster.ctl(&["reload", "demo", "--force", "--wait"]).await?.success()?;
        let done = cluster.ctl(&UPGRADE).await?;
        if is_missing { refused(&done, "needs its own archive")? } else { drop(done.success()?) }
    }
    shell(primary, &backrest(primary, "check")).await?;
    let set = shell(primary, "ls ../repository/backup/demo | grep F$").await?;
    let restore_old = backrest(standby, &format!("--set={} restore", set.trim()));
    standby.change_file(|file| {
        file["postgresql"]["create_replica_methods"] = json!(["old", "basebackup"]);
        file["postgresql"]["old"] = json!({"command": restore_old, "no_params": true});
    })?;
    cluster.ctl(&["reload", "demo", "--force", "--wait"]).await?.success()?;
    cluster.ctl(&["reinit", "demo", &standby.name, "--force", "--wait"]).await?.success()?;
    eventually_all_have(&cluster, 18, "first").await?;
    ensure!(standby.read_log().contains("the backup is of PostgreSQL 15"));
    eventually_synchronous(&cluster, primary, 1).await?;
    switch_over(&cluster).await?;
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(etcd))]
async fn upgrade_is_refused_with_a_patroni_member(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store).filter(|_| !skip::unless_patroni_installed()) else { return Ok(()) };
    let cluster = start(builder.members(2).agent_of(1, Agent::Patroni), PLAIN).await?;
    refused(&cluster.ctl(&UPGRADE).await?, "pg2 runs Patroni")?;
    ensure!(cluster.store.get(&cluster.key("operation")).await?.is_none());
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(etcd_v2, consul, zookeeper))]
async fn typed_client_completes_an_upgrade(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let cluster = start(builder.members(2).dynamic(&json!({"synchronous_mode": "quorum"})), PLAIN).await?;
    let client = Client::from_file(cluster.node("pg1")?.file()).await?;
    let prepared = client.prepare_operation(&OperationRequest::upgrade(18, None)).await?;
    ensure!(prepared.phase == Phase::Ready && prepared.assessment.estimated_hold_seconds.is_some());
    let mut phases = Vec::new();
    let done = client.complete_operation(&prepared, |operation| phases.push(operation.phase)).await?;
    ensure!(phases.contains(&Phase::Converting) && done.held_ms.is_some(), "{phases:?} {done:?}");
    ensure!(client.abort_operation(&done).await.is_err_and(|error| error.kind == ErrorKind::Conflict));
    eventually_all_have(&cluster, 18, "first").await?;
    cluster.finish_unchecked();
    Ok(())
}
