//! A restore verifies its result before the cutover, and can be reverted.

use anyhow::{Result, ensure};
use serde_json::json;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::{Cluster, Node, StoreKind, postgres};

use super::restore::mark;
use super::{
    ARCHIVE, EVERYTHING, PLAIN, back_up, backrest, builder, eventually_all_have, eventually_cleaned_up, eventually_logs, reconfigure,
    refused, shell, start,
};

async fn restore(cluster: &Cluster, time: &str) -> Result<String> {
    cluster.ctl(&["restore", "demo", "--to-time", time, "--force"]).await?.success()
}

async fn switch_segments(primary: &Node, count: u8) -> Result<()> {
    for _ in 0..count {
        primary.execute("CHECKPOINT").await?;
        primary.execute("SELECT pg_switch_wal()").await?;
    }
    Ok(())
}

#[scenario(extended(etcd), safety)]
async fn restore_recovers_dropped_database_and_tablespaces(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let cluster = start(builder.members(1).dynamic(&json!({"postgresql": {"parameters": {"autovacuum": "off"}}})), EVERYTHING).await?;
    let primary = cluster.leader().await?;
    primary.execute("CREATE DATABASE shop").await?;
    back_up(&cluster).await?;
    postgres::execute_in(&primary.postgres, "shop", "CREATE TABLE orders AS SELECT 1 AS n").await?;
    // The last commit is some segments before the target.
    switch_segments(primary, 3).await?;
    let time = primary.ask("SELECT now()").await?;
    primary.execute("DROP DATABASE shop").await?;
    restore(&cluster, &time).await?;
    ensure!(postgres::ask_in(&primary.postgres, "shop", "TABLE orders").await? == "1");

    // The backup has the first tablespace, and the recovery creates the second.
    shell(primary, "mkdir later").await?;
    primary.execute("ALTER TABLE notes SET TABLESPACE pg_default").await?;
    back_up(&cluster).await?.execute(&format!("CREATE TABLESPACE later LOCATION '{}/later'", primary.directory.display())).await?;
    let time = primary.ask("SELECT now()").await?;
    for name in ["space", "later"] {
        primary.execute(&format!("DROP TABLESPACE {name}")).await?;
    }
    let output = restore(&cluster, &time).await?;
    ensure!(output.contains("data.tablespaces/") && output.contains("/later"), "{output}");
    primary.execute("ALTER TABLE notes SET TABLESPACE space; ALTER INDEX notes_pkey SET TABLESPACE later").await?;
    eventually_all_have(&cluster, 15, "first").await?;
    cluster.finish_unchecked();
    Ok(())
}

/// Creates the tablespace `later` with a table after a backup, and drops both. Returns a time at which they existed, and the
/// tablespace's version directory.
async fn create_and_drop_tablespace(cluster: &Cluster) -> Result<(String, String)> {
    let primary = back_up(cluster).await?;
    shell(primary, "mkdir later").await?;
    primary.execute(&format!("CREATE TABLESPACE later LOCATION '{}/later'", primary.directory.display())).await?;
    primary.execute("CREATE TABLE orders TABLESPACE later AS SELECT 1 AS n").await?;
    let directory = shell(primary, "printf %s \"$PWD\"/later/PG_*").await?;
    switch_segments(primary, 2).await?;
    let time = mark(primary, "SELECT now()", "second").await?;
    primary.execute("DROP TABLE orders").await?;
    primary.execute("DROP TABLESPACE later").await?;
    Ok((time, directory))
}

/// PostgreSQL replays `CREATE TABLESPACE` at the original path, which another cluster has taken since.
#[scenario(extended(etcd), safety)]
async fn foreign_tablespace_is_neither_removed_nor_adopted(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let cluster = start(builder.members(1), ARCHIVE).await?;
    let primary = cluster.leader().await?;
    let (time, directory) = create_and_drop_tablespace(&cluster).await?;
    shell(primary, &format!("mkdir -p {directory}/90000 && printf theirs > {directory}/90000/90001")).await?;

    // The first recovery fails at the end of the WAL, and the second reaches its target.
    for [option, target] in [["--to-name", "unknown"], ["--to-time", &time]] {
        let done = cluster.ctl(&["restore", "demo", option, target, "--force"]).await?;
        eventually_cleaned_up(&cluster).await?;
        ensure!(shell(primary, &format!("cat {directory}/90000/90001")).await? == "theirs");
        refused(&done, &format!("has written to {directory}"))?;
    }
    eventually_all_have(&cluster, 15, "first second").await?;

    // The other cluster takes the path while a restore waits for its confirmation.
    shell(primary, &format!("mv {directory} elsewhere")).await?;
    refused(&cluster.ctl(&["restore", "demo", "--to-time", &time]).await?, "still waits for confirmation")?;
    shell(primary, &format!("cp -r elsewhere {directory}")).await?;
    cluster.ctl(&["restore", "demo", "--abort"]).await?.success()?;
    eventually_cleaned_up(&cluster).await?;
    ensure!(shell(primary, &format!("cat {directory}/90000/90001")).await? == "theirs");

    shell(primary, &format!("rm -r {directory}")).await?;
    restore(&cluster, &time).await?;
    ensure!(primary.ask("TABLE orders").await? == "1");
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(etcd), safety)]
async fn interrupted_recovery_leaves_no_stale_files(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let cluster = start(builder.members(1), ARCHIVE).await?;
    let primary = cluster.leader().await?;
    let (time, directory) = create_and_drop_tablespace(&cluster).await?;
    // The recovery stalls once it has created the tablespace.
    let home = primary.directory.display();
    let stall = format!("while [ -e {directory} ] && [ -e {home}/stall ]; do sleep 0.1; done");
    shell(primary, &format!("touch stall; echo '{stall}; {}' > fetch", backrest(primary, "archive-get $1 $PWD/$2"))).await?;
    let method = format!("--pg1-path={{datadir}} '--recovery-option=restore_command=sh {home}/fetch %f %p' restore");
    reconfigure(&cluster, primary, &json!({"quorate": {"restore_method": backrest(primary, &method)}})).await?;
    let leave_a_file = async || shell(primary, &format!("touch {directory}/interrupted")).await;
    tokio::select! {
        left = poll::until("the recovery creates the tablespace", WAIT_TIMEOUT, leave_a_file) => drop(left?),
        done = restore(&cluster, &time) => anyhow::bail!("the command has ended first: {done:?}"),
    }
    primary.kill_agent().await?;
    shell(primary, "rm stall").await?;
    primary.start()?;
    cluster.eventually_settled().await?;

    restore(&cluster, &time).await?;

    ensure!(primary.ask("TABLE orders").await? == "1");
    let files = shell(primary, &format!("ls {directory}")).await?;
    ensure!(!files.contains("interrupted"), "the restored tablespace has {files}");
    cluster.finish_unchecked();
    Ok(())
}

/// The archive is failing during the first restore. It later receives the discarded WAL, which the second restore needs.
#[scenario(extended(raft), safety)]
async fn restore_to_wrong_time_can_be_reverted(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let cluster = start(builder, ARCHIVE).await?;
    let primary = back_up(&cluster).await?;
    let archive = format!("test ! -e ../full && {}", backrest(primary, "archive-push %p"));
    reconfigure(&cluster, primary, &json!({"postgresql": {"parameters": {"archive_command": archive}}})).await?;
    shell(primary, "touch full").await?;
    primary.execute("INSERT INTO notes VALUES ('n2')").await?;
    switch_segments(primary, 2).await?;
    let early = mark(primary, "SELECT now()", "n3").await?;
    // The last commit happens while the restore waits for confirmation.
    refused(&cluster.ctl(&["restore", "demo", "--to-time", &early]).await?, "still waits for confirmation")?;
    primary.execute("INSERT INTO notes VALUES ('n4')").await?;
    let last = primary.ask("SET timezone = 'Europe/Berlin'; SELECT to_char(now(), 'YYYY-MM-DD HH24:MI:SS.US TZ')").await?;
    restore(&cluster, &early).await?;
    eventually_all_have(&cluster, 15, "first n2").await?;

    shell(primary, "rm full").await?;
    poll::until("the archiver has caught up", WAIT_TIMEOUT * 2, async || {
        shell(primary, "! ls data/pg_wal/archive_status | grep ready").await
    })
    .await?;
    // Only the archive has that WAL now.
    shell(primary, "rm -f data/pg_wal/00000001*").await?;
    restore(&cluster, &last).await?;
    eventually_all_have(&cluster, 15, "first n2 n3 n4").await?;
    cluster.finish_unchecked();
    Ok(())
}

/// A failed recovery reports its actual error, without the credentials in it.
#[scenario(extended(etcd))]
async fn recovery_uses_node_settings_and_reports_redacted_errors(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let local = json!({
        "bootstrap": {"initdb": [{"wal-segsize": "64"}]},
        "postgresql": {
            "parameters": {"archive_mode": "on", "archive_command": "mkdir -p ../archive && cp %p ../archive/%f"},
            "recovery_conf": {"restore_command": "cp ../archive/%f %p"},
        },
    });
    let cluster = start(builder.members(1).local(&local), PLAIN).await?;
    let primary = cluster.leader().await?;
    let [programs, _] = postgres::bin_dirs_of([15, 18])?;
    let login =
        format!("host={} port={} user=replicator password=rep-secret", primary.postgres.address.ip(), primary.postgres.address.port());
    shell(primary, &format!("{}/pg_basebackup -d '{login}' -D backup -X none -c fast", programs.display())).await?;
    primary.execute("INSERT INTO notes VALUES ('second')").await?;
    let time = mark(primary, "SELECT now()", "third").await?;
    switch_segments(primary, 6).await?;
    let copy = format!("cp -a {}/backup/. {{datadir}}", primary.directory.display());
    let leak = r#"sh -c 'echo "ERROR: cannot list $0" >&2; exit 1' https://backup:Sesame4711@repository.invalid {datadir}"#;
    for (method, error) in [(leak, "cannot list https://***@"), (&format!("sh -c '{copy}; rm -r {{datadir}}/pg_xact'"), "pg_xact")] {
        reconfigure(&cluster, primary, &json!({"quorate": {"restore_method": method}})).await?;
        let done = cluster.ctl(&["restore", "demo", "--to-time", &time, "--force"]).await?;
        refused(&done, error)?;
        let published =
            [done.stderr, primary.get("/journal").await?.body, cluster.store.get(&cluster.key("operation")).await?.unwrap_or_default()];
        ensure!(published.iter().all(|text| !text.contains("Sesame4711") && !text.contains("was not reached")), "{published:?}");
    }

    reconfigure(&cluster, primary, &json!({"quorate": {"restore_method": copy}})).await?;
    restore(&cluster, &time).await?;
    eventually_all_have(&cluster, 15, "first second").await?;
    cluster.finish_unchecked();
    Ok(())
}

/// `quoratectl` is killed before the first restore finishes. The same command must then perform a new restore.
#[scenario(extended(etcd), safety)]
async fn repeated_restore_runs_again_after_unobserved_completion(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let cluster = start(builder.members(2), ARCHIVE).await?;
    let primary = back_up(&cluster).await?;
    let time = mark(primary, "SELECT now()", "second").await?;
    tokio::select! {
        biased;
        logged = eventually_logs(primary, 0, "cluster operation: updating the store") => logged?,
        done = restore(&cluster, &time) => anyhow::bail!("the command has ended first: {done:?}"),
    }
    eventually_all_have(&cluster, 15, "first").await?;
    poll::until("every member has finished", WAIT_TIMEOUT, async || {
        let members = primary.send("POST", "/operation/status", &json!({})).await?.json()?["members"].take();
        ensure!(members == json!({"pg1": "finished", "pg2": "finished"}), "{members}");
        Ok(())
    })
    .await?;
    primary.execute("INSERT INTO notes VALUES ('third')").await?;

    let output = restore(&cluster, &time).await?;

    ensure!(output.contains("the same restore finished earlier, at 20"), "{output}");
    eventually_all_have(&cluster, 15, "first").await?;
    cluster.finish_unchecked();
    Ok(())
}
