//! An upgrade verifies the data before it reports success, and keeps every copy.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::settings::Times;
use tests::{Cluster, Node, StoreKind, postgres, skip};

use super::upgrade::{inodes, switch_over};
use super::{
    PLAIN, UPGRADE, VOLUMES, amcheck, beside, builder, builder_for, eventually_all_have, eventually_logs, eventually_parked,
    eventually_returns, reconfigure, refused, shell, start,
};

const CHECK: [&str; 5] = ["upgrade-postgres", "demo", "--to", "18", "--check"];

/// A login trigger and a background worker try to write, during an upgrade that rolls back and during one that succeeds.
#[scenario(extended(etcd), safety)]
async fn triggers_and_workers_cannot_write_during_upgrade(store: StoreKind) -> Result<()> {
    let Some(builder) = builder_for(store, [17, 18]) else { return Ok(()) };
    let builder = builder.members(2).dynamic(&json!({"postgresql": {"parameters": {"shared_preload_libraries": "quorate_ticker"}}}));
    let cluster = start(builder.local(&json!({"quorate": {"upgrade_hook": "false"}})), PLAIN).await?;
    let primary = cluster.leader().await?;
    let writers = "CREATE TABLE events (id serial PRIMARY KEY); \
        CREATE FUNCTION tick() RETURNS void LANGUAGE sql AS 'INSERT INTO public.events DEFAULT VALUES'; \
        CREATE FUNCTION on_login() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN \
        IF current_setting('port') = '50432' THEN PERFORM public.tick(); END IF; END $$; \
        CREATE EVENT TRIGGER audit ON login EXECUTE FUNCTION on_login(); ALTER DATABASE postgres SET event_triggers = on";
    primary.execute(writers).await?;
    eventually_returns(&primary.postgres, "SELECT count(*) > 5 FROM events", "t").await?;
    let before = inodes(&cluster).await?;

    refused(&cluster.ctl(&UPGRADE).await?, "The cluster's data are unchanged")?;
    amcheck(&cluster).await?;
    reconfigure(&cluster, primary, &json!({"quorate": {"upgrade_hook": null}})).await?;
    cluster.ctl(&UPGRADE).await?.success()?;

    primary.execute("CREATE OR REPLACE FUNCTION tick() RETURNS void LANGUAGE sql AS 'SELECT'").await?;
    poll::until("both nodes have the same events", WAIT_TIMEOUT, async || {
        let events = "SELECT md5(string_agg(id::text, ' ' ORDER BY id)) FROM events";
        ensure!(cluster.another(primary)?.ask(events).await? == primary.ask(events).await?, "they differ");
        Ok(())
    })
    .await?;
    ensure!(inodes(&cluster).await? == before);
    amcheck(&cluster).await?;
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(raft), safety)]
async fn modified_linked_file_causes_rollback_to_standby(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let cluster = start(builder.times(Times::steady()), VOLUMES).await?;
    let primary = cluster.leader().await?;
    let file = primary.ask("SELECT pg_relation_filenode('notes')").await?;
    let overwrite = format!("for f in $PGDATA/pg_tblspc/*/PG_18_*/*/{file}; do dd if=/dev/zero of=$f bs=8k count=1 conv=notrunc; done");
    reconfigure(&cluster, primary, &json!({"quorate": {"upgrade_hook": format!("sh -c 'test $QUORATE_NEW_VERSION = 15 || {overwrite}'")}}))
        .await?;

    let done = cluster.ctl(&UPGRADE).await?;

    refused(&done, &format!("/{file}")).and(refused(&done, "the data of pg1 may be damaged"))?;
    ensure!(!done.stderr.contains("unchanged"), "{done:?}");
    eventually_parked(&cluster, primary).await?;
    cluster.ctl(&["reinit", "demo", &primary.name, "--force", "--wait"]).await?.success()?;
    eventually_all_have(&cluster, 15, "first").await?;
    amcheck(&cluster).await?;
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(etcd), safety)]
async fn next_command_reports_damage_missed_by_interrupted_command(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let cluster = start(builder.members(1), PLAIN).await?;
    let primary = cluster.leader().await?;
    let file = primary.ask("SELECT pg_relation_filepath('notes')").await?;
    let hook = format!("sh -c 'test $QUORATE_NEW_VERSION = 15 || touch $PGDATA/{file}'");
    reconfigure(&cluster, primary, &json!({"quorate": {"upgrade_hook": hook}})).await?;
    tokio::select! {
        biased;
        logged = eventually_logs(primary, 0, "cluster operation: running pg_upgrade") => logged?,
        done = cluster.ctl(&UPGRADE) => anyhow::bail!("the command has ended first: {done:?}"),
    }
    eventually_logs(primary, 0, "no standby can take over").await?;
    reconfigure(&cluster, primary, &json!({"quorate": {"upgrade_hook": null}})).await?;

    refused(&cluster.ctl(&UPGRADE).await?, "the data of pg1 may be damaged")?;

    eventually_all_have(&cluster, 15, "first").await?;
    cluster.ctl(&UPGRADE).await?.success()?;
    cluster.finish_unchecked();
    Ok(())
}

/// The primary's agent is killed during the upgrade, so it verifies the old data only after the command has ended.
#[scenario(extended(etcd), safety)]
async fn next_command_reports_damage_found_after_the_rollback(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let cluster = start(builder.members(2).times(Times::steady()), PLAIN).await?;
    let primary = cluster.leader().await?;
    let file = primary.ask("SELECT pg_relation_filepath('notes')").await?;
    let marker = primary.data_dir.with_file_name("changed");
    let hook = format!("sh -c 'test $QUORATE_NEW_VERSION = 15 || (touch $PGDATA/{file} {}; sleep 600)'", marker.display());
    reconfigure(&cluster, primary, &json!({"quorate": {"upgrade_hook": hook}})).await?;
    let agent_failure = async {
        eventually_logs(primary, 0, "cluster operation: running pg_upgrade").await?;
        poll::until("the hook has changed the file", WAIT_TIMEOUT, async || Ok(marker.metadata().map(drop)?)).await?;
        primary.kill_agent().await
    };
    let (done, ()) = tokio::try_join!(cluster.ctl(&UPGRADE), agent_failure)?;
    refused(&done, "did not happen")?;
    primary.start()?;
    eventually_parked(&cluster, primary).await?;

    refused(&cluster.ctl(&UPGRADE).await?, "the data of pg1 may be damaged")?;

    cluster.ctl(&["reinit", "demo", &primary.name, "--force", "--wait"]).await?.success()?;
    eventually_all_have(&cluster, 15, "first").await?;
    cluster.finish_unchecked();
    Ok(())
}

async fn turn_checksums(cluster: &Cluster, node: &Node, option: &str) -> Result<()> {
    node.stop().await?;
    let [programs, _] = postgres::bin_dirs_of([15, 18])?;
    shell(node, &format!("{}/pg_checksums --no-sync {option} data", programs.display())).await?;
    node.start()?;
    cluster.eventually_settled().await.map(drop)
}

/// A member without data checksums must not receive files from a member with them.
#[scenario(extended(etcd), safety)]
async fn checksum_mismatch_blocks_upgrade_and_rewind(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let cluster = start(builder.members(2).times(Times::steady()), PLAIN).await?;
    let (primary, standby) = (cluster.node("pg1")?, cluster.node("pg2")?);
    ensure!(!cluster.ctl(&["check"]).await?.stdout.contains("format.differs"));
    turn_checksums(&cluster, standby, "--disable").await?;
    let postmaster = primary.postmaster();

    ensure!(cluster.ctl(&["check"]).await?.stdout.contains("format.differs"));
    refused(&cluster.ctl(&CHECK).await?, "Data page checksum version")?;
    refused(&cluster.ctl(&UPGRADE).await?, "Data page checksum version")?;
    ensure!(primary.postmaster() == postmaster);

    // The member without checksums diverges as a primary, and would need a rewind from the member with checksums.
    crate::sync::eventually_synchronous(&cluster, primary, 1).await?;
    switch_over(&cluster).await?;
    primary.kill().await?;
    standby.execute("SET synchronous_commit = local; INSERT INTO notes VALUES ('unacknowledged')").await?;
    standby.kill().await?;
    primary.start()?;
    poll::until("an operator promotes the other member", WAIT_TIMEOUT, async || {
        cluster.ctl(&["failover", "demo", "--candidate", &primary.name, "--force"]).await?;
        ensure!(primary.ask("SELECT pg_is_in_recovery()").await? == "f", "it is a standby");
        Ok(())
    })
    .await?;
    let offset = standby.read_log().len();
    standby.start()?;
    eventually_logs(standby, offset, "cannot rewind, because this node's pages would be unreadable").await?;
    cluster.ctl(&["reinit", "demo", &standby.name, "--force", "--wait"]).await?.success()?;
    eventually_all_have(&cluster, 15, "first").await?;
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(etcd))]
async fn rehearsal_uses_node_configuration_and_fails_on_errors(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let initdb = json!({"bootstrap": {"initdb": [{"wal-segsize": "64"}, {"encoding": "UTF8"}, {"locale": "C.UTF-8"}]}});
    let cluster = start(builder.members(1).local(&initdb), PLAIN).await?;
    let primary = cluster.leader().await?;
    let odd = r#"it's "odd" dbname=x"#;
    primary.execute(r#"CREATE DATABASE "it's ""odd"" dbname=x""#).await?;
    let orphan = "CREATE ROLE admin SUPERUSER; SET ROLE admin; CREATE EXTENSION amcheck; RESET ROLE; \
        REASSIGN OWNED BY admin TO postgres; DROP OWNED BY admin; DROP ROLE admin";
    postgres::execute_in(&primary.postgres, odd, orphan).await?;
    refused(&cluster.ctl(&CHECK).await?, "does not exist")?;

    postgres::execute_in(&primary.postgres, odd, "DROP EXTENSION amcheck; CREATE EXTENSION citext VERSION '1.4'").await?;
    let report = cluster.ctl(&CHECK).await?.success()?;
    ensure!(report.contains("citext") && ["  copying the", "  pg_upgrade: "].iter().any(|progress| report.contains(progress)), "{report}");
    cluster.ctl(&UPGRADE).await?.success()?;
    eventually_all_have(&cluster, 18, "first").await?;
    cluster.finish_unchecked();
    Ok(())
}

/// A reporting query on the only standby holds a lock that blocks WAL replay.
#[scenario(extended(etcd), safety, slow(etcd))]
async fn standby_with_blocked_replay_upgrades_without_cloning(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let cluster =
        start(builder.members(2).dynamic(&json!({"postgresql": {"parameters": {"max_standby_streaming_delay": -1}}})), PLAIN).await?;
    let (primary, reporting) = (cluster.node("pg1")?, cluster.node("pg2")?);
    eventually_all_have(&cluster, 15, "first").await?;
    let before = inodes(&cluster).await?;
    let report = postgres::connect(&reporting.postgres, tokio_postgres::config::TargetSessionAttrs::Any, WAIT_TIMEOUT).await?;
    report.batch_execute("BEGIN; TABLE notes").await?;
    primary.execute("BEGIN; LOCK notes; INSERT INTO notes VALUES ('second'); COMMIT").await?;
    eventually_returns(&reporting.postgres, "SELECT count(*) FROM pg_locks WHERE NOT granted", "1").await?;

    let output = cluster.ctl(&UPGRADE).await?.success()?;

    eventually_all_have(&cluster, 18, "first second").await?;
    ensure!(inodes(&cluster).await? == before && !output.contains("is cloned"), "{output}");
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(etcd), safety)]
async fn standby_keeps_old_data_until_clone_completes(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let cluster = start(builder.members(2), PLAIN).await?;
    let (primary, delayed) = (cluster.node("pg1")?, cluster.node("pg2")?);
    let gate = delayed.directory.join("may-clone");
    let method = json!({"command": format!("sh -c 'until test -e {}; do sleep 0.1; done; false'", gate.display()), "no_params": true});
    let settings =
        json!({"recovery_conf": {"recovery_min_apply_delay": "1h"}, "create_replica_methods": ["wait", "basebackup"], "wait": method});
    reconfigure(&cluster, delayed, &json!({"postgresql": settings})).await?;
    eventually_returns(&delayed.postgres, "SHOW recovery_min_apply_delay", "1h").await?;
    primary.execute("INSERT INTO notes VALUES ('second')").await?;
    let during_the_clone = async {
        poll::until("the clone has begun", WAIT_TIMEOUT * 2, async || {
            (delayed.status().await?["state"] == "creating replica").then_some(()).context("it has not")
        })
        .await?;
        let former = beside(delayed, "data.former-")?;
        ensure!(former.len() == 1 && former[0].join("global/pg_control").exists(), "{former:?}");
        anyhow::Ok(std::fs::write(&gate, "")?)
    };

    tokio::try_join!(cluster.ctl(&UPGRADE), during_the_clone)?.0.success()?;

    eventually_all_have(&cluster, 18, "first second").await?;
    poll::until("the old data are removed", WAIT_TIMEOUT, async || {
        beside(delayed, "data.former-")?.is_empty().then_some(()).context("not yet")
    })
    .await?;
    cluster.finish_unchecked();
    Ok(())
}

/// Runs one of Debian's tools on the clusters below the node's directory.
async fn debian(node: &Node, command: &str) -> Result<String> {
    shell(node, &format!("PG_CLUSTER_CONF_ROOT=$PWD/etc PATH=/usr/bin:/bin {command}")).await
}

#[scenario(extended(etcd), safety)]
async fn pg_dropcluster_of_old_version_spares_upgraded_data(store: StoreKind) -> Result<()> {
    if !Path::new("/usr/bin/pg_dropcluster").exists() {
        skip::report("Debian's pg_dropcluster, which is not installed");
        return Ok(());
    }
    let Some(builder) = builder(store) else { return Ok(()) };
    let cluster = start(builder.members(1), PLAIN).await?;
    let node = cluster.leader().await?;
    // The node uses the first cluster's configuration files, and the second cluster only names its data directory. No real cluster on this
    // machine may have these names: if `pg_dropcluster` does not find a cluster, it removes the files of that name in /etc/postgresql.
    node.stop().await?;
    let adopt = "mkdir -p etc/15/quorate-used etc/15/quorate-unused && mv data/pg*.conf data/postgresql.conf data/postgresql.base.conf etc/15/quorate-used && \
        echo manual > etc/15/quorate-used/start.conf && \
        echo \"data_directory = '$PWD/data'\" | tee -a etc/15/quorate-used/postgresql.base.conf > etc/15/quorate-unused/postgresql.conf";
    shell(node, adopt).await?;
    // An unrelated cluster of the old version stays as it is.
    shell(node, "mkdir other etc/15/quorate-other && echo \"data_directory = '$PWD/other'\" > etc/15/quorate-other/postgresql.conf")
        .await?;
    node.change_file(|file| file["postgresql"]["config_dir"] = json!(node.directory.join("etc/15/quorate-used")))?;
    node.start()?;
    cluster.eventually_settled().await?;
    ensure!(!cluster.ctl(&["check"]).await?.stdout.contains("debian.stale_cluster"));

    let output = cluster.ctl(&UPGRADE).await?.success()?;

    let report = cluster.ctl(&["check"]).await?.stdout;
    ensure!(output.contains("pg_dropcluster 15 quorate-used") && report.matches("debian.stale_cluster").count() == 1, "{output}{report}");
    ensure!(node.directory.join("etc/15/quorate-other/postgresql.conf").exists() && !output.contains("quorate-other"), "{output}");
    let commands = output.split('`').find(|part| part.starts_with("mkdir")).context("there are no commands")?;
    node.stop().await?;
    shell(node, &commands.replace("AGENT_FILE", &node.file().display().to_string())).await?;
    for name in ["quorate-used", "quorate-unused"] {
        ensure!(debian(node, &format!("pg_dropcluster --stop 15 {name}")).await.is_err());
    }
    node.start()?;
    eventually_all_have(&cluster, 18, "first").await?;
    ensure!(!cluster.ctl(&["check"]).await?.stdout.contains("debian.stale_cluster"));
    cluster.finish_unchecked();
    Ok(())
}

/// `ANALYZE` fails on one table, and still processes the others.
#[scenario(extended(raft))]
async fn upgrade_to_19_keeps_lock_capacity_and_large_objects(store: StoreKind) -> Result<()> {
    let Some(builder) = builder_for(store, [15, 19]) else { return Ok(()) };
    let cluster = start(builder.dynamic(&json!({"postgresql": {"parameters": {"autovacuum": "off"}}})), PLAIN).await?;
    let primary = cluster.leader().await?;
    let schema = "CREATE TABLE plain AS SELECT generate_series(1, 1000) n; SELECT lo_from_bytea(7000, 'content'); \
        CREATE FUNCTION helper(text) RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT lower($1)'; \
        CREATE FUNCTION folded(text) RETURNS text IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN helper($1); END'; \
        CREATE TABLE indexed AS SELECT 'A'::text n; CREATE INDEX ON indexed (folded(n)); CREATE TABLE later AS TABLE plain";
    primary.execute(schema).await?;

    let output = cluster.ctl(&["upgrade-postgres", "demo", "--to", "19", "--force"]).await?.success()?;

    ensure!(output.contains("ANALYZE has failed for: public.indexed in postgres") && !output.contains("is cloned"), "{output}");
    eventually_all_have(&cluster, 19, "first").await?;
    let primary = switch_over(&cluster).await?;
    ensure!(primary.ask("SELECT count(*) FROM pg_stats WHERE tablename IN ('plain', 'later')").await? == "2");
    ensure!(primary.ask("SELECT (current_setting('max_locks_per_transaction'), encode(lo_get(7000), 'escape'))").await? == "(128,content)");
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(etcd))]
async fn damaged_marker_blocks_only_the_agent_upgrade(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).members(1).start().await?;
    let node = cluster.leader().await?;
    let marker = node.data_dir.with_extension("cutover");
    std::fs::write(&marker, r#"{"format": 1, "appl"#)?;
    let upgrade = ["upgrade-agent", "demo", "--force"];

    refused(&cluster.ctl(&upgrade).await?, "is damaged")?;

    ensure!(node.is_agent_running());
    std::fs::write(&marker, r#"{"format": 1, "applied": 0, "parked": false}"#)?;
    cluster.ctl(&upgrade).await?.success()?;
    cluster.finish_unchecked();
    Ok(())
}
