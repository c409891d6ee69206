//! The WAL archive across changes of primary, and standbys that depend on it.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use tests::cluster::Builder;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::settings::{self, Times};
use tests::{Agent, Cluster, Loss, Node, StoreKind, pgbackrest, skip};

use super::lacks_pgbackrest;
use crate::store::eventually_has_read_the_store_for;
use crate::usage::check::{eventually_finds, eventually_no_findings};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Tool {
    /// `test ! -f … && cp`, without a `restore_command`.
    Copy,
    CopyAndRestore,
    PgBackRest,
}

/// While this file exists, the node's `archive_command` fails.
fn outage(node: &Node) -> PathBuf {
    node.directory.join("outage")
}

/// Starts a cluster with 1 MB WAL segments and little WAL retention. Returns the cluster and the archive directory.
async fn archiving(store: StoreKind, members: u8, tool: Tool, dynamic: &Value) -> Result<(Cluster, PathBuf)> {
    let (mut cluster, archive) = assemble(Cluster::builder().store(store).members(members).dynamic(dynamic), tool).await?;
    cluster.start_all()?;
    cluster.eventually_settled().await?;
    cluster.begin_checking().await?;
    Ok((cluster, archive))
}

async fn assemble(builder: Builder, tool: Tool) -> Result<(Cluster, PathBuf)> {
    let little = json!({"member_slots_ttl": 0, "postgresql": {"parameters": {"wal_keep_size": "16MB", "archive_mode": "on"}}});
    let cluster = builder.times(Times::steady()).dynamic(&little).assemble().await?;
    let archive = cluster.sandbox().make("archive")?;
    for node in cluster.nodes() {
        let file = format!("{}/%f", archive.display());
        let mut local = json!({"postgresql": {"basebackup": {"checkpoint": "fast"}}});
        let (push, get) = match tool {
            Tool::PgBackRest => {
                pgbackrest::configure(node, &archive)?;
                local["bootstrap"]["post_bootstrap"] = format!("sh -c '{}'", pgbackrest::command(node, "stanza-create")).into();
                (pgbackrest::command(node, "archive-push %p"), pgbackrest::command(node, "archive-get %f %p"))
            }
            _ => (format!("test ! -f {file} && cp %p {file}"), format!("test -f {file} && cp {file} %p")),
        };
        local["postgresql"]["parameters"]["archive_command"] = format!("test ! -e {} && {push}", outage(node).display()).into();
        if tool != Tool::Copy {
            local["postgresql"]["recovery_conf"]["restore_command"] = get.into();
        }
        node.change_file(|file| {
            settings::merge(file, &local);
            file["bootstrap"]["initdb"].as_array_mut().into_iter().for_each(|options| options.push(json!({"wal-segsize": "1"})));
        })?;
    }
    Ok((cluster, archive))
}

/// Completes `count` segments, and returns their names.
async fn write_segments(primary: &Node, count: usize) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for _ in 0..count {
        primary.execute("SELECT pg_logical_emit_message(false, 'filler', '')").await?;
        names.push(primary.ask("SELECT pg_walfile_name(pg_switch_wal())").await?);
    }
    Ok(names)
}

/// Runs a checkpoint on both servers, so that they remove the WAL that is not retained.
async fn recycle_wal(primary: &Node, standby: &Node) -> Result<()> {
    primary.execute("CHECKPOINT").await?;
    let end = primary.ask("SELECT pg_current_wal_flush_lsn()").await?;
    eventually_true(standby, &format!("SELECT pg_last_wal_replay_lsn() >= '{end}'")).await?;
    eventually_has_read_the_store_for(standby, 2).await?;
    standby.execute("CHECKPOINT").await
}

async fn eventually_true(node: &Node, query: &str) -> Result<()> {
    poll::until(&format!("on {}: {query}", node.name), WAIT_TIMEOUT, async || {
        ensure!(node.ask(query).await? == "t", "it is not so");
        Ok(())
    })
    .await
}

async fn eventually_keeps_wal(node: &Node, keeps: bool) -> Result<()> {
    eventually_true(node, &format!("SELECT count(*) = {} FROM pg_replication_slots WHERE slot_name = 'quorate_archive'", u8::from(keeps)))
        .await
}

/// The names of the archived segments. pgBackRest appends a checksum.
fn archived(directory: &Path) -> BTreeSet<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let name = |entry: &fs::DirEntry| entry.file_name().to_str().and_then(|name| Some(name.split('-').next()?.to_owned()));
    entries.flat_map(|entry| archived(&entry.path()).into_iter().chain(name(&entry))).collect()
}

async fn eventually_archived(archive: &Path, names: &[String]) -> Result<()> {
    poll::until("the archive has the segments", WAIT_TIMEOUT, async || {
        let found = archived(archive);
        let missing: Vec<_> = names.iter().filter(|name| !found.contains(*name)).collect();
        ensure!(missing.is_empty(), "it lacks {missing:?}");
        Ok(())
    })
    .await
}

async fn switch_over(cluster: &Cluster, leader: &Node, candidate: &Node) -> Result<()> {
    let response = cluster.switchover(leader, &leader.name, Some(&candidate.name)).await?;
    ensure!(response.status == 200, "{response:?}");
    cluster.eventually_leads(candidate).await?;
    cluster.eventually_settled().await.map(drop)
}

pub(crate) async fn metric(node: &Node, name: &str) -> Result<String> {
    let page = node.get("/metrics").await?.body;
    let sample = page.lines().find(|line| line.starts_with(&format!("{name}{{"))).with_context(|| format!("no sample of {name}"))?;
    Ok(sample.rsplit(' ').next().unwrap_or_default().to_owned())
}

/// Covered in CI by `new_primary_archives_predecessors_backlog_with_pgbackrest`.
/// Must hold: quorate_archive_pending_files
#[scenario(extended(etcd), safety)]
async fn new_primary_archives_predecessors_backlog_with_cp(store: StoreKind) -> Result<()> {
    hand_over(store, Tool::Copy).await
}

#[scenario(ci(etcd), safety)]
async fn new_primary_archives_predecessors_backlog_with_pgbackrest(store: StoreKind) -> Result<()> {
    if lacks_pgbackrest() { Ok(()) } else { hand_over(store, Tool::PgBackRest).await }
}

async fn hand_over(store: StoreKind, tool: Tool) -> Result<()> {
    if skip::unless_quorate("Patroni leaves a gap")? {
        return Ok(());
    }
    let (cluster, archive) = archiving(store, 2, tool, &json!({})).await?;
    let old = cluster.leader().await?;
    let new = cluster.another(old)?;
    eventually_keeps_wal(new, true).await?;
    eventually_archived(&archive, &write_segments(old, 1).await?).await?;
    fs::write(outage(old), "")?;
    // More than `wal_keep_size`.
    let backlog = write_segments(old, 20).await?;
    recycle_wal(old, new).await?;
    // The primary archives one segment more than it has published.
    let first = old.data_dir.join("pg_wal").join(&backlog[0]);
    match tool {
        Tool::PgBackRest => pgbackrest::run(old, &format!("archive-push {}", first.display())).await?,
        _ => old.execute(&format!("COPY (SELECT) TO PROGRAM 'cp {} {}'", first.display(), archive.display())).await?,
    }
    fs::write(outage(new), "")?;

    old.kill().await?;

    // An archive outage neither delays the promotion nor makes a segment look already archived.
    cluster.eventually_leads(new).await?;
    if tool == Tool::Copy {
        eventually_finds(&cluster, "archive.pending", Some(new)).await?;
        ensure!(metric(new, "quorate_archive_pending_files").await?.parse::<usize>()? >= backlog.len());
    } else {
        eventually_true(new, &format!("SELECT count(*) = 1 FROM pg_ls_archive_statusdir() WHERE name = '{}.ready'", backlog[19])).await?;
    }
    fs::remove_file(outage(new))?;
    eventually_archived(&archive, &write_segments(new, 1).await?).await?;
    eventually_archived(&archive, &backlog).await?;
    eventually_keeps_wal(new, false).await?;

    fs::remove_file(outage(old))?;
    old.start()?;
    cluster.eventually_follows(old, new).await?;
    // The agent marks its pinned segments as ready one at a time.
    let pinned = old.data_dir.with_extension("unarchived");
    poll::until("the former primary has no pinned WAL", WAIT_TIMEOUT, async || {
        ensure!(!pinned.exists(), "{} exists", pinned.display());
        Ok(())
    })
    .await?;
    eventually_true(old, "SELECT count(*) = 0 FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'").await?;
    switch_over(&cluster, new, old).await?;
    eventually_archived(&archive, &write_segments(old, 1).await?).await?;
    eventually_keeps_wal(old, false).await?;
    ensure!(old.ask("SELECT failed_count FROM pg_stat_archiver").await? == "0", "a duplicate has reached the archiver");

    // Simulates a node that is promoted before it has cleared the `.ready` files of archived segments.
    let duplicate = old.ask("SELECT max(name) FROM pg_ls_waldir() WHERE name ~ '^00000002.{16}$'").await?;
    let duplicate = archived(&archive).into_iter().rfind(|name| name.len() == 24 && *name <= duplicate).context("an archived segment")?;
    let status = old.data_dir.join("pg_wal/archive_status").join(&duplicate);
    fs::rename(status.with_extension("done"), status.with_extension("ready"))?;
    eventually_archived(&archive, &write_segments(old, 2).await?).await?;
    eventually_no_findings(&cluster).await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

#[scenario(extended(etcd))]
async fn planned_stop_archives_each_file_once_sequentially(store: StoreKind) -> Result<()> {
    if skip::unless_quorate("it waits for our own slot")? {
        return Ok(());
    }
    let (cluster, archive) = archiving(store, 2, Tool::Copy, &json!({})).await?;
    let calls = archive.join("calls");
    for node in cluster.nodes() {
        let (archive, calls) = (archive.display(), calls.display());
        let command = format!("echo %f >> {calls} && mkdir ../busy && sleep 0.5 && cp %p {archive}/%f && rmdir ../busy");
        node.change_file(|file| file["postgresql"]["parameters"]["archive_command"] = command.into())?;
        node.send("POST", "/reload", &json!({})).await?;
        eventually_true(node, "SELECT current_setting('archive_command') LIKE 'echo%'").await?;
    }
    let first = cluster.leader().await?;
    let second = cluster.another(first)?;
    eventually_keeps_wal(second, true).await?;
    let mut names = write_segments(first, 4).await?;
    switch_over(&cluster, first, second).await?;
    eventually_keeps_wal(second, false).await?;
    eventually_keeps_wal(first, true).await?;
    names.extend(write_segments(second, 4).await?);
    second.stop().await?;
    cluster.eventually_leads(first).await?;
    eventually_keeps_wal(first, false).await?;
    names.extend(write_segments(first, 1).await?);
    eventually_archived(&archive, &names).await?;
    let calls = fs::read_to_string(calls)?;
    ensure!(calls.lines().count() == calls.lines().collect::<BTreeSet<_>>().len(), "{calls}");
    second.start()?;
    cluster.finish(Loss::None).await
}

/// The archive is down across a switchover, and the former primary has the only copy of its unarchived WAL.
#[scenario(extended(etcd))]
async fn former_primary_retains_unarchived_wal_through_outage(store: StoreKind) -> Result<()> {
    if skip::unless_quorate("Patroni loses that WAL")? {
        return Ok(());
    }
    let (cluster, archive) = archiving(store, 2, Tool::CopyAndRestore, &json!({"quorate": {"archive_keep_size": "4MB"}})).await?;
    let old = cluster.leader().await?;
    let new = cluster.another(old)?;
    eventually_keeps_wal(new, true).await?;
    cluster.nodes().iter().try_for_each(|node| fs::write(outage(node), ""))?;
    let backlog = write_segments(old, 24).await?;
    let content = fs::read(old.data_dir.join("pg_wal").join(&backlog[0]))?;
    recycle_wal(old, new).await?;
    switch_over(&cluster, old, new).await?;
    for _ in 0..2 {
        write_segments(new, 24).await?;
        recycle_wal(new, old).await?;
    }
    eventually_finds(&cluster, "archive.gap", Some(new)).await?;

    cluster.nodes().iter().try_for_each(|node| fs::remove_file(outage(node)))?;
    eventually_archived(&archive, &write_segments(new, 1).await?).await?;
    // A new agent starts without a backoff.
    old.kill_agent().await?;
    old.start()?;
    eventually_archived(&archive, &backlog).await?;
    eventually_true(old, "SELECT current_setting('wal_recycle') = 'on'").await?;
    ensure!(fs::read(archive.join(&backlog[0]))? == content && !old.data_dir.with_extension("unarchived").exists());
    cluster.finish(Loss::None).await
}

/// Must hold: quorate_archive_gap
#[scenario(extended(etcd))]
async fn archive_gap_is_critical_until_next_backup(store: StoreKind) -> Result<()> {
    if lacks_pgbackrest() || skip::unless_quorate("Patroni does not notice the gap")? {
        return Ok(());
    }
    let (cluster, archive) = archiving(store, 2, Tool::PgBackRest, &json!({"quorate": {"archive_keep_size": "4MB"}})).await?;
    let old = cluster.leader().await?;
    let new = cluster.another(old)?;
    eventually_keeps_wal(new, true).await?;
    fs::write(outage(old), "")?;
    let backlog = write_segments(old, 24).await?;
    recycle_wal(old, new).await?;
    ensure!(!new.data_dir.join("pg_wal").join(&backlog[0]).exists(), "the standby keeps more than the limit");

    old.kill().await?;

    let report = eventually_finds(&cluster, "archive.gap", Some(new)).await?;
    ensure!(report.to_string().contains("take a new backup") && metric(new, "quorate_archive_gap").await? == "1", "{report}");
    eventually_archived(&archive, &backlog[20..]).await?;
    // The finding persists across an agent restart, the clone of a replica and a switchover.
    new.stop().await?;
    new.start()?;
    cluster.eventually_leads(new).await?;
    fs::remove_dir_all(&old.data_dir)?;
    fs::remove_file(outage(old))?;
    old.start()?;
    cluster.eventually_follows(old, new).await?;
    eventually_keeps_wal(old, true).await?;
    switch_over(&cluster, new, old).await?;
    eventually_finds(&cluster, "archive.gap", Some(old)).await?;

    pgbackrest::run(old, "backup").await?;

    eventually_no_findings(&cluster).await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

#[scenario(extended(etcd))]
async fn failover_from_patroni_closes_or_reports_archive_gap(store: StoreKind) -> Result<()> {
    if lacks_pgbackrest() || skip::unless_quorate("this test has both agents")? || skip::unless_patroni_installed() {
        return Ok(());
    }
    for (tool, unarchived) in [(Tool::PgBackRest, 2), (Tool::CopyAndRestore, 2), (Tool::CopyAndRestore, 0)] {
        let (mut cluster, archive) = assemble(Cluster::builder().store(store).members(2).agent_of(0, Agent::Patroni), tool).await?;
        cluster.nodes()[0].start()?;
        cluster.eventually_leads(&cluster.nodes()[0]).await?;
        cluster.nodes()[1].start()?;
        cluster.eventually_settled().await?;
        cluster.begin_checking().await?;
        let (old, new) = (&cluster.nodes()[0], &cluster.nodes()[1]);
        eventually_archived(&archive, &write_segments(old, 1).await?).await?;
        fs::write(outage(old), "")?;
        let backlog = write_segments(old, unarchived).await?;
        recycle_wal(old, new).await?;

        old.kill().await?;

        cluster.eventually_leads(new).await?;
        eventually_archived(&archive, &write_segments(new, 1).await?).await?;
        if tool == Tool::PgBackRest {
            eventually_archived(&archive, &backlog).await?;
        } else if unarchived > 0 {
            eventually_finds(&cluster, "archive.gap", Some(new)).await?;
            ensure!(!archived(&archive).contains(&backlog[0]), "this duplicate would block the archiver under Patroni");
            for name in &backlog {
                new.execute(&format!("COPY (SELECT) TO PROGRAM 'cp pg_wal/{name} {}'", archive.display())).await?;
            }
        }
        eventually_has_read_the_store_for(new, 3).await?;
        poll::until("no gap is reported", WAIT_TIMEOUT, async || {
            ensure!(metric(new, "quorate_archive_gap").await? == "0");
            Ok(())
        })
        .await?;
        ensure!(new.read_log().contains("take a new backup") == (tool != Tool::PgBackRest && unarchived > 0), "{tool:?} {unarchived}");
        cluster.finish(Loss::PRIMARY_CRASH).await?;
    }
    Ok(())
}

/// Standbys follow their leader's timeline even if the archive has the history file of a later, unrelated timeline.
#[scenario(ci(etcd), safety)]
async fn standby_ignores_foreign_history_file_in_archive(store: StoreKind) -> Result<()> {
    if skip::unless_quorate("Patroni's standbys follow the archive")? {
        return Ok(());
    }
    let (cluster, archive) = archiving(store, 3, Tool::CopyAndRestore, &json!({})).await?;
    let first = cluster.leader().await?;
    let [second, third] = cluster.others(first).collect::<Vec<_>>()[..] else { bail!("three nodes were asked for") };
    let target = async |node: &Node| node.ask("SHOW recovery_target_timeline").await;
    // The history files of the cluster's own promotions change nothing.
    let postmaster = third.postmaster();
    switch_over(&cluster, first, second).await?;
    ensure!(third.postmaster() == postmaster && target(first).await? == "latest" && target(third).await? == "latest");

    // Simulates a restore test whose timeline branches after the end of one standby's WAL, and before the end of the other's.
    third.stop().await?;
    write_segments(second, 1).await?;
    let branch = second.ask("SELECT pg_current_wal_flush_lsn()").await?;
    write_segments(second, 1).await?;
    recycle_wal(second, first).await?;
    let history = fs::read_to_string(second.data_dir.join("pg_wal/00000002.history"))?;
    fs::write(archive.join("00000003.history"), format!("{history}2\t{branch}\tno recovery target specified\n"))?;
    third.start()?;
    let response = first.send("POST", "/restart", &json!({})).await?;
    ensure!(response.status == 200, "{response:?}");
    cluster.eventually_settled().await?;
    let postmasters = [first.postmaster(), third.postmaster()];
    eventually_has_read_the_store_for(third, 3).await?;
    ensure!(target(first).await? == "2" && target(third).await? == "2" && postmasters == [first.postmaster(), third.postmaster()]);

    // The other standbys must not depend on the archive for the new history file.
    fs::write(outage(first), "")?;
    switch_over(&cluster, second, first).await?;
    ensure!(first.timeline().await? == 4 && target(second).await? == "latest" && target(third).await? == "latest");
    fs::remove_file(outage(first))?;
    cluster.finish(Loss::None).await
}

#[scenario(extended(etcd))]
async fn rewind_uses_restore_command_from_recovery_conf(store: StoreKind) -> Result<()> {
    if skip::unless_quorate("Patroni finds no restore_command on a former primary")? {
        return Ok(());
    }
    let (cluster, archive) = archiving(store, 2, Tool::CopyAndRestore, &json!({"maximum_lag_on_failover": 1 << 30})).await?;
    let old = cluster.leader().await?;
    let new = cluster.another(old)?;
    old.execute("CHECKPOINT").await?;
    let segments = write_segments(old, 20).await?;
    eventually_archived(&archive, &segments).await?;
    new.stop().await?;
    fs::write(outage(old), "")?;
    eventually_true(old, "SELECT count(*) = 0 FROM pg_replication_slots").await?;
    old.execute("CHECKPOINT").await?;
    ensure!(!old.data_dir.join("pg_wal").join(&segments[0]).exists(), "the last common checkpoint is still in pg_wal");
    let created = old.data_created_at()?;
    old.kill().await?;
    new.start()?;
    cluster.eventually_leads(new).await?;

    old.start()?;

    cluster.eventually_follows(old, new).await?;
    ensure!(old.data_created_at()? == created && old.read_log().contains("pg_rewind exit code=0"));
    // The standby was down on purpose, so any number of rows may be lost.
    cluster.finish(Loss::UnreplicatedTail(WAIT_TIMEOUT)).await
}

#[scenario(ci(etcd), safety)]
async fn diverged_standby_with_restore_command_is_rewound(store: StoreKind) -> Result<()> {
    let (cluster, _) = archiving(store, 3, Tool::CopyAndRestore, &json!({"maximum_lag_on_failover": 1 << 30})).await?;
    let old = cluster.leader().await?;
    let [new, ahead] = cluster.others(old).collect::<Vec<_>>()[..] else { bail!("three nodes were asked for") };
    ahead.change_file(|file| file["tags"] = json!({"nofailover": true}))?;
    ahead.send("POST", "/reload", &json!({})).await?;
    fs::write(outage(old), "")?;
    new.stop().await?;
    write_segments(old, 1).await?;
    recycle_wal(old, ahead).await?;
    let created = ahead.data_created_at()?;
    old.kill().await?;

    new.start()?;

    cluster.eventually_leads(new).await?;
    poll::until("pg_rewind has ended", WAIT_TIMEOUT, async || {
        ensure!(ahead.read_log().contains("pg_rewind exit code="));
        Ok(())
    })
    .await?;
    ensure!(ahead.read_log().contains("pg_rewind exit code=0"), "the rewind has failed");
    cluster.eventually_follows(ahead, new).await?;
    ensure!(ahead.data_created_at()? == created);
    // The standby was down on purpose, so any number of rows may be lost.
    cluster.finish(Loss::UnreplicatedTail(WAIT_TIMEOUT)).await
}

/// Stops the `standbys`, and makes the primary remove the WAL that they need.
async fn leave_behind(primary: &Node, standbys: &[&Node]) -> Result<()> {
    for standby in standbys {
        standby.stop().await?;
    }
    eventually_true(primary, "SELECT count(*) = 0 FROM pg_replication_slots").await?;
    write_segments(primary, 20).await?;
    eventually_true(primary, "SELECT count(*) = 0 FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'").await?;
    primary.execute("CHECKPOINT").await
}

/// Both standbys fail the load balancer's health checks. They are reinitialized only once `reinit_on_missing_wal` is set.
/// Must hold: quorate_missing_wal
#[scenario(extended(etcd))]
async fn standbys_missing_wal_are_reinitialized_sequentially(store: StoreKind) -> Result<()> {
    if skip::unless_quorate("Patroni does not recognize this state")? {
        return Ok(());
    }
    let (cluster, _) = archiving(store, 3, Tool::Copy, &json!({})).await?;
    let leader = cluster.leader().await?;
    let standbys: Vec<&Node> = cluster.others(leader).collect();
    let created = || standbys.iter().map(|node| node.data_created_at()).collect::<Result<Vec<_>>>();
    let before = created()?;
    leave_behind(leader, &standbys).await?;

    cluster.start_all()?;

    for node in &standbys {
        let report = eventually_finds(&cluster, "replication.missing_wal", Some(node)).await?;
        ensure!(report.to_string().contains(&format!("quoratectl reinit {} {}", cluster.scope, node.name)), "{report}");
        let codes = [node.get("/replica").await?.status, node.get("/read-only").await?.status, node.get("/health").await?.status];
        ensure!(codes == [503, 503, 200] && metric(node, "quorate_missing_wal").await? == "1", "{codes:?}");
    }
    ensure!(!eventually_finds(&cluster, "replication.missing_wal", None).await?.to_string().contains("let it catch up"));
    eventually_has_read_the_store_for(standbys[1], cluster.times.ttl.as_secs() + 7).await?;
    ensure!(created()? == before, "a standby was reinitialized without the setting");

    cluster.patch_config(&json!({"quorate": {"reinit_on_missing_wal": true}})).await?;

    poll::until("both are reinitialized", WAIT_TIMEOUT, async || {
        ensure!(created()?.iter().zip(&before).all(|(now, before)| now != before));
        Ok(())
    })
    .await?;
    cluster.eventually_settled().await?;
    // The log lines begin with the time.
    let time = |node: &Node, text: &str| node.read_log().lines().rfind(|line| line.contains(text)).map(|line| line[..23].to_owned());
    let mut spans: Vec<_> = standbys.iter().map(|node| (time(node, "because WAL is missing"), time(node, "bootstrapped from"))).collect();
    spans.sort();
    ensure!(spans[0].1.is_some() && spans[0].1 < spans[1].0, "they were reinitialized at the same time: {spans:?}");
    cluster.finish(Loss::None).await
}

#[scenario(extended(etcd))]
async fn lagging_standby_keeps_its_data_and_clients(store: StoreKind) -> Result<()> {
    if skip::unless_quorate("it is about our own setting")? {
        return Ok(());
    }
    let dynamic = json!({"quorate": {"reinit_on_missing_wal": true}, "postgresql": {"parameters": {"log_replication_commands": "on"}}});
    let (cluster, _) = archiving(store, 2, Tool::Copy, &dynamic).await?;
    let leader = cluster.leader().await?;
    let standby = cluster.another(leader)?;
    let created = standby.data_created_at()?;
    // While replay is paused, PostgreSQL starts no new WAL receiver. The agent leaves replay paused only in maintenance mode.
    cluster.patch_config(&json!({"pause": true})).await?;
    crate::pause::eventually_pause_is(&cluster, true).await?;
    standby.execute("SELECT pg_wal_replay_pause()").await?;
    let receiver = standby.ask("SELECT pid FROM pg_stat_wal_receiver").await?;
    standby.execute(&format!("COPY (SELECT WHERE false) TO PROGRAM 'kill {receiver}'")).await?;

    eventually_has_read_the_store_for(standby, 15).await?;

    ensure!(standby.get("/replica").await?.status == 200 && standby.data_created_at()? == created);
    ensure!(!standby.read_log().contains("a check of the WAL has failed") && !standby.read_log().contains("cannot catch up"));
    ensure!(leader.read_log().contains("START_REPLICATION PHYSICAL"), "the standby has not asked");
    cluster.patch_config(&json!({"pause": null})).await?;
    cluster.finish(Loss::None).await
}

#[scenario(extended(etcd))]
async fn clone_missing_wal_is_retried_with_next_method(store: StoreKind) -> Result<()> {
    if skip::unless_quorate("Patroni keeps such a clone")? {
        return Ok(());
    }
    let (cluster, _) = archiving(store, 2, Tool::Copy, &json!({})).await?;
    let leader = cluster.leader().await?;
    let standby = cluster.another(leader)?;
    leave_behind(leader, &[standby]).await?;
    let snapshot = standby.directory.join("snapshot");
    fs::rename(&standby.data_dir, &snapshot)?;
    let restore = json!({"command": format!("cp -aT {} {}", snapshot.display(), standby.data_dir.display()), "no_params": true});
    let methods = json!({"postgresql": {"create_replica_methods": ["snapshot", "basebackup"], "snapshot": restore}});
    standby.change_file(|file| settings::merge(file, &methods))?;

    standby.start()?;

    cluster.eventually_follows(standby, leader).await?;
    ensure!(standby.read_log().matches("replica has been created using snapshot").count() == 1);
    cluster.finish(Loss::None).await
}
