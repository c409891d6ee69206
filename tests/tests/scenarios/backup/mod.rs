//! Clusters with a backup tool: replicas restored from the repository instead of cloned from the primary, and new clusters
//! bootstrapped by point-in-time recovery.

pub(crate) mod archive;
mod catalogue;
mod generated;
mod releases;
mod schedule;

use std::path::Path;

use anyhow::{Result, bail, ensure};
use serde_json::{Value, json};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::{Cluster, Loss, Node, StoreKind, pgbackrest, settings, skip};

// Backup handling does not depend on the store.

pub(crate) fn lacks_pgbackrest() -> bool {
    let lacks = store_servers::on_the_path("pgbackrest").is_none();
    if lacks {
        skip::report("pgBackRest is not installed (hint: `apt-get install pgbackrest`)");
    }
    lacks
}

/// Settings that make `node` archive its WAL, and restore from the repository if the repository has a backup.
fn with_backups(node: &Node) -> Value {
    json!({
        "bootstrap": {"post_bootstrap": format!("sh -c '{}'", pgbackrest::command(node, "stanza-create"))},
        "postgresql": {
            "parameters": {"archive_mode": "on", "archive_command": pgbackrest::command(node, "archive-push \"%p\"")},
            "recovery_conf": {"restore_command": pgbackrest::command(node, "archive-get %f \"%p\"")},
            "create_replica_methods": ["pgbackrest", "basebackup"],
            "pgbackrest": {"command": pgbackrest::command(node, "--delta restore"), "keep_data": true, "no_params": true, "no_leader": true},
        },
    })
}

/// Returns a cluster that is not started yet, and its repository.
async fn two_nodes_with_backups(store: StoreKind) -> Result<(Cluster, std::path::PathBuf)> {
    let cluster = Cluster::builder().store(store).members(2).long_ttl().assemble().await?;
    let repository = cluster.sandbox().make("repository")?;
    for node in cluster.nodes() {
        pgbackrest::configure(node, &repository)?;
        node.change_file(|settings| settings::merge(settings, &with_backups(node)))?;
    }
    Ok((cluster, repository))
}

/// Must hold: P9-7, P10-4, G1, G2, G3
#[scenario(extended(etcd))]
async fn pgbackrest_restores_a_replica_and_a_new_cluster(store: StoreKind) -> Result<()> {
    if lacks_pgbackrest() {
        return Ok(());
    }
    let (mut cluster, repository) = two_nodes_with_backups(store).await?;
    let [first, second] = cluster.nodes() else { bail!("two nodes were asked for") };
    first.start()?;
    cluster.leader().await?;
    first.execute("CREATE TABLE story AS SELECT 'before the backup' AS line").await?;
    pgbackrest::run(first, "backup").await?;
    first.execute("INSERT INTO story VALUES ('after the backup')").await?;
    // Sent separately: statements sent together form one transaction, which would be uncommitted at the restore point.
    first.execute("SELECT pg_create_restore_point('good')").await?;
    first.execute("INSERT INTO story VALUES ('a mistake'); SELECT pg_switch_wal()").await?;

    second.start()?;
    cluster.eventually_follows(second, first).await?;
    ensure!(second.read_log().contains("replica has been created using pgbackrest"), "{} was copied in another way", second.name);

    // The recovery settings that pgBackRest leaves must not survive a promotion, or the next restart would begin a new timeline.
    let response = cluster.switchover(first, &first.name, Some(&second.name)).await?;
    ensure!(response.status == 200, "{response:?}");
    cluster.eventually_leads(second).await?;
    let response = second.send("POST", "/restart", &json!({})).await?;
    ensure!(response.status == 200, "{response:?}");
    cluster.eventually_leads(second).await?;
    ensure!(second.timeline().await? == 2, "the restart has changed the timeline");
    second.execute("SELECT pg_switch_wal()").await?;

    restore_to_a_point(store, &repository, target_set_by_pgbackrest).await?;
    restore_to_a_point(store, &repository, target_set_by_agent).await?;
    restore_without_a_leader(&cluster, first, second).await?;
    cluster.begin_checking().await?;
    cluster.finish(Loss::None).await
}

/// Restores with a custom bootstrap method, as in `docs/how-to/restore.md`, with a target before the latest backup.
#[scenario(extended(etcd), slow(etcd))]
async fn in_place_recovery_keeps_configuration_and_reclones_replica(store: StoreKind) -> Result<()> {
    if lacks_pgbackrest() || skip::unless_quorate("Patroni's replica never starts")? {
        return Ok(());
    }
    let (mut cluster, repository) = two_nodes_with_backups(store).await?;
    let [first, second] = cluster.nodes() else { bail!("two nodes were asked for") };
    first.start()?;
    cluster.leader().await?;
    // The first leader publishes the configuration after it has become primary.
    poll::until("the configuration can be changed", WAIT_TIMEOUT, async || cluster.patch_config(&json!({"synchronous_mode": true})).await)
        .await?;
    first.execute("CREATE TABLE story ()").await?;
    pgbackrest::run(first, "--compress-type=lz4 backup").await?;
    first.execute("SELECT pg_create_restore_point('good')").await?;
    let backup = std::fs::read_dir(repository.join("backup/demo"))?.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
    let set = backup.filter(|label| label.ends_with('F')).collect::<String>();
    first.execute("DROP TABLE story").await?;
    pgbackrest::run(first, "--compress-type=lz4 --type=incr backup").await?;

    let saved: Value = serde_saphyr::from_str(&cluster.ctl(&["show-config"]).await?.success()?)?;
    first.stop().await?;
    std::fs::rename(&first.data_dir, first.directory.join("before"))?;
    cluster.ctl_with(&first.file(), &["remove", &cluster.scope], &[&cluster.scope, "Yes I am aware"]).await?.success()?;
    let mut method = target_set_by_pgbackrest(first);
    method["command"] = format!("{} --set={set}", method["command"].as_str().unwrap_or_default()).into();
    first.change_file(|file| settings::merge(file, &json!({"bootstrap": {"method": "pgbackrest", "pgbackrest": method, "dcs": saved}})))?;
    first.start()?;
    cluster.leader().await?;
    second.start()?;

    cluster.eventually_follows(second, first).await?;
    second.execute("TABLE story").await?;
    ensure!(second.read_log().contains("which is not in the history of") && second.read_log().contains("created using basebackup"));
    ensure!(first.get("/config").await?.json()?["synchronous_mode"] == true);
    cluster.begin_checking().await?;
    cluster.finish(Loss::None).await
}

/// With `no_leader`, a node that has lost its data is restored even while the cluster has no leader.
async fn restore_without_a_leader(cluster: &Cluster, replica: &Node, leader: &Node) -> Result<()> {
    replica.stop().await?;
    leader.stop().await?;
    std::fs::remove_dir_all(&replica.data_dir)?;
    replica.change_file(|settings| settings::merge(settings, &json!({"tags": {"nofailover": true}})))?;
    replica.start()?;
    poll::until("the backup and the archive are restored", WAIT_TIMEOUT, async || {
        let lines = replica.ask("SELECT count(*) FROM story").await?;
        ensure!(lines == "3", "{lines} lines");
        Ok(())
    })
    .await?;
    leader.start()?;
    cluster.eventually_settled().await.map(drop)
}

/// A bootstrap method in which pgBackRest sets the recovery target.
fn target_set_by_pgbackrest(node: &Node) -> Value {
    let restore = "--type=name --target=good --target-action=promote restore";
    json!({"command": pgbackrest::command(node, restore), "no_params": true, "keep_existing_recovery_conf": true})
}

/// A bootstrap method in which the agent sets the recovery target.
fn target_set_by_agent(node: &Node) -> Value {
    json!({
        "command": pgbackrest::command(node, "restore"),
        "no_params": true,
        "recovery_conf": {
            "restore_command": pgbackrest::command(node, "archive-get %f \"%p\""),
            "recovery_target_name": "good",
            "recovery_target_timeline": "latest",
            "recovery_target_action": "promote",
        },
    })
}

/// Bootstraps a second cluster from the repository, and checks that it has exactly the rows up to the restore point.
async fn restore_to_a_point(store: StoreKind, repository: &Path, method: fn(&Node) -> Value) -> Result<()> {
    let mut cluster = Cluster::builder().store(store).named("restored", "re").members(2).long_ttl().assemble().await?;
    for node in cluster.nodes() {
        pgbackrest::configure(node, repository)?;
        let script = node.directory.join("post_bootstrap");
        let statements = "-c 'CREATE EXTENSION pg_stat_statements' -c 'SELECT extname FROM pg_extension'";
        std::fs::write(&script, format!("psql -X {statements} \"$1 dbname=template1\" >{}/extensions", node.directory.display()))?;
        let bootstrap = json!({"method": "pgbackrest", "pgbackrest": method(node), "post_bootstrap": format!("sh {}", script.display())});
        node.change_file(|settings| settings::merge(settings, &json!({"bootstrap": bootstrap})))?;
    }
    cluster.start_all()?;
    let leader = cluster.eventually_settled().await?;
    let lines = leader.ask("SELECT string_agg(line, ', ' ORDER BY line DESC) FROM story").await?;
    ensure!(lines == "before the backup, after the backup", "{lines}");
    let extensions = std::fs::read_to_string(leader.directory.join("extensions"))?;
    ensure!(extensions.contains("pg_stat_statements"), "in template1: {extensions}");
    ensure!(!leader.data_dir.join("recovery.signal").exists(), "the next start would be a recovery again");
    cluster.begin_checking().await?;
    cluster.finish(Loss::None).await
}
