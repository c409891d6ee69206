//! Point-in-time restores with pgBackRest.

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tests::settings::Times;
use tests::{Cluster, Node, StoreKind, postgres, skip};

use super::{
    ARCHIVE, EVERYTHING, amcheck, back_up, backrest, beside, builder, eventually_all_have, eventually_cleaned_up, eventually_logs, leave,
    major, notes_of, refused, returns_alone_and_is_reinitialized, shell, start,
};

/// Runs `query` to get a recovery target, commits `note`, and returns the target.
pub(super) async fn mark(primary: &Node, query: &str, note: &str) -> Result<String> {
    let target = primary.ask(query).await?;
    primary.execute(&format!("INSERT INTO notes VALUES ('{note}')")).await.map(|()| target)
}

/// Uses the system's own PostgreSQL and pgBackRest.
#[scenario(ci(raft), safety, slow(raft))]
async fn restore_resets_every_node_to_the_target_time(store: StoreKind) -> Result<()> {
    if crate::backup::lacks_pgbackrest() {
        return Ok(());
    }
    let cluster = start(Cluster::builder().store(store).long_ttl().dynamic(&json!({"synchronous_mode": true})), ARCHIVE).await?;
    let primary = back_up(&cluster).await?;
    let version = major(primary).await?;
    primary.execute("INSERT INTO notes VALUES ('second')").await?;
    let time = mark(primary, "SELECT now()", "third").await?;

    cluster.ctl(&["restore", "demo", "--to-time", &time, "--force"]).await?.success()?;

    eventually_all_have(&cluster, version, "first second").await?;
    amcheck(&cluster).await?;
    for node in cluster.nodes() {
        ensure!(beside(node, "data.former-")?.len() == 1, "{} has not kept its former data", node.name);
    }
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(raft))]
async fn every_target_kind_restores_and_keeps_former_data(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let cluster = start(builder, EVERYTHING).await?;
    let primary = back_up(&cluster).await?;
    let name = r#"it's "$(here)" \ %f"#;
    mark(primary, &format!("SELECT pg_create_restore_point($q${name}$q$)"), "n2").await?;
    let lsn = mark(primary, "SELECT pg_current_wal_insert_lsn()", "n3").await?;
    primary.execute("ALTER ROLE replicator PASSWORD 'rotated since' VALID UNTIL '2020-01-01'").await?;
    let time = mark(primary, "SET timezone = 'Asia/Kolkata'; SELECT now()", "n4").await?;
    primary.execute("ALTER ROLE replicator PASSWORD 'rep-secret' VALID UNTIL '2200-01-01'").await?;
    let login = async || primary.ask("SELECT (rolpassword, rolvaliduntil) FROM pg_authid WHERE rolname = 'replicator'").await;
    let current = login().await?;
    cluster.patch_config(&json!({"postgresql": {"parameters": {"work_mem": "9MB"}}})).await?;
    let config = cluster.ctl(&["show-config"]).await?.success()?;
    // The second target is among the commits that the first restore discards.
    for (option, target, notes) in [("--to-lsn", &*lsn, "first n2"), ("--to-time", &time, "first n2 n3"), ("--to-name", name, "first")] {
        println!("{}", cluster.ctl_with(&primary.file(), &["restore", "demo", option, target], &["y"]).await?.success()?);
        eventually_all_have(&cluster, 15, notes).await?;
        ensure!(login().await? == current);
    }
    ensure!(cluster.ctl(&["show-config"]).await?.success()? == config && primary.ask("SHOW work_mem").await? == "9MB");
    shell(primary, &backrest(primary, "check")).await?;
    shell(primary, "ls ../repository/archive/demo/*/00000004.history").await?;
    ensure!(cluster.switchover(primary, &primary.name, None).await?.status == 200);
    eventually_all_have(&cluster, 15, "first").await?;
    amcheck(&cluster).await?;
    eventually_cleaned_up(&cluster).await?;

    ensure!(cluster.nodes().iter().all(|node| beside(node, "data.former-").is_ok_and(|kept| kept.len() == 3)));
    let oldest = beside(primary, "data.former-")?.into_iter().min().context("none")?;
    let [programs, _] = postgres::bin_dirs_of([15, 18])?;
    let read = format!("echo 'TABLE notes' | {}/postgres --single -D {} postgres", programs.display(), oldest.display());
    ensure!(shell(primary, &read).await?.contains("n4"));
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(etcd))]
async fn refused_or_aborted_restore_changes_nothing(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let cluster = start(builder.members(2), EVERYTHING).await?;
    let primary = back_up(&cluster).await?;
    let (time, postmaster) = (mark(primary, "SELECT now()", "second").await?, primary.postmaster());
    for (option, target, text) in [
        ("--to-time", "2026-12-18 15:04:05", "has no time zone"),
        ("--to-time", "2999-01-01 00:00:00+00", "in the future"),
        ("--to-time", "2001-01-01 00:00:00+00", "unable to find backup"),
        ("--to-lsn", "FF/0", "beyond the end of the WAL"),
        ("--to-name", "unknown", "the target was not reached"),
    ] {
        refused(&cluster.ctl(&["restore", "demo", option, target, "--force"]).await?, text)?;
    }
    refused(&cluster.ctl_with(&primary.file(), &["restore", "demo", "--to-time", &time], &["n"]).await?, "Aborted the restore")?;
    refused(&cluster.ctl(&["restore", "demo", "--to-time", &time]).await?, "still waits for confirmation")?;
    primary.execute("INSERT INTO notes VALUES ('third')").await?;
    ensure!(primary.get("/ui/state").await?.json()?["operation"]["summary"].as_str().is_some_and(|text| text.starts_with("restore to")));
    cluster.ctl(&["restore", "demo", "--abort"]).await?.success()?;
    ensure!(shell(primary, "find ../repository/archive -name '00000002*'").await?.is_empty());

    // A method that ignores the target restores a later backup, and PostgreSQL reports success.
    back_up(&cluster).await?.execute("INSERT INTO notes VALUES ('zero')").await?;
    let latest = backrest(primary, "--pg1-path={datadir} --tablespace-map-all={tablespaces} restore");
    primary.change_file(|file| file["quorate"]["restore_method"] = latest.into())?;
    cluster.ctl(&["reload", "demo", "--force", "--wait"]).await?.success()?;
    refused(&cluster.ctl(&["restore", "demo", "--to-time", &time, "--force"]).await?, "the target was not reached")?;
    eventually_all_have(&cluster, 15, "first second third zero").await?;
    eventually_cleaned_up(&cluster).await?;
    ensure!(primary.postmaster() == postmaster && beside(primary, "data.former-")?.is_empty());
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(etcd))]
async fn restore_is_refused_without_enough_space(store: StoreKind) -> Result<()> {
    if !nix::unistd::Uid::effective().is_root() {
        skip::report("a small file system, which only root can mount");
        return Ok(());
    }
    let Some(builder) = builder(store) else { return Ok(()) };
    // The WAL and the tablespace are on another file system than the data.
    let cluster = start(builder.members(2).volume_of(0, "500m"), EVERYTHING).await?;
    let primary = back_up(&cluster).await?;
    let time = mark(primary, "SELECT now()", "second").await?;
    let restore = ["restore", "demo", "--to-time", &time, "--force"];
    shell(primary, "fallocate -l 400M volume/ballast").await?;
    refused(&cluster.ctl(&restore).await?, "too little space")?;
    shell(primary, "rm volume/ballast").await?;
    let mut method = json!("sh -c 'fallocate -l 440M {datadir}/large; sleep 600' {tablespaces}");
    for fits in [false, true] {
        primary.change_file(|file| std::mem::swap(&mut file["quorate"]["restore_method"], &mut method))?;
        cluster.ctl(&["reload", "demo", "--force", "--wait"]).await?.success()?;
        ensure!(notes_of(primary).await? == "first second");
        let done = cluster.ctl(&restore).await?;
        if fits { drop(done.success()?) } else { refused(&done, "before it filled the primary's volume")? }
    }
    eventually_all_have(&cluster, 15, "first").await?;
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(etcd), slow(etcd))]
async fn member_absent_during_restore_never_leads(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let cluster = start(builder.times(Times::steady()), ARCHIVE).await?;
    let (time, absent) = (mark(back_up(&cluster).await?, "SELECT now()", "second").await?, cluster.node("pg3")?);
    leave(&cluster, absent).await?;
    cluster.ctl(&["restore", "demo", "--to-time", &time, "--force"]).await?.success()?;
    returns_alone_and_is_reinitialized(&cluster, absent).await?;
    eventually_all_have(&cluster, 15, "first").await?;
    cluster.finish_unchecked();
    Ok(())
}

/// Follows the steps of "Losing the only new copy" in the manual.
#[scenario(extended(etcd))]
async fn former_data_serve_after_losing_only_restored_copy(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let cluster = start(builder.members(2).times(Times::steady()), ARCHIVE).await?;
    let (primary, standby) = (back_up(&cluster).await?, cluster.node("pg2")?);
    let time = mark(primary, "SELECT now()", "second").await?;
    let restore = ["restore", "demo", "--to-time", &time, "--force"];
    tokio::select! {
        logged = eventually_logs(primary, 0, "cluster operation: updating the store") => logged?,
        done = cluster.ctl(&restore) => anyhow::bail!("the command has ended first: {done:?}"),
    }
    primary.kill().await?;
    eventually_logs(standby, 0, "stays stopped until").await?;
    refused(&cluster.ctl(&["pause"]).await?, "is in progress")?;
    standby.stop().await?;
    shell(standby, "rm data.cutover").await?;
    cluster.ctl_with(&standby.file(), &["remove", "demo"], &["demo", "Yes I am aware", "pg1"]).await?.success()?;
    standby.start()?;
    eventually_all_have(&cluster, 15, "first second").await?;
    cluster.finish_unchecked();
    Ok(())
}
