//! What the agent does with the content of the repository: choosing, verifying and expiring backups.

use anyhow::{Result, ensure};

use super::generated::{NODES, ONE_NODE, Shell};

/// Succeeds once the time differs from the end of the last backup, which the catalogue has in whole seconds.
const AFTER_BACKUP: &str = "[ $(date +%s) -gt $(( $(last_backup ended_ms) / 1000 + 1 )) ]";

const LABELS: &str = "ctl backup --list -f json | jq -r '.backups[].label'";

#[scenario(ci)]
async fn backup_and_recovery() -> Result<()> {
    let Some(shell) = Shell::open()? else { return Ok(()) };
    shell.start_one_node().await?;
    shell.run("sql 'CREATE TABLE t AS SELECT generate_series(1, 1000) AS n'; archive").await?;
    let listed = shell.run("ctl backup --list").await?;
    ensure!(listed.contains("| full |") && listed.contains("Restorable: 2"), "{listed}");

    shell.run(&format!("lose_all; quorate init main {ONE_NODE} --from-backup repo --out out; start_all")).await?;
    shell.until("sql 'SELECT 1'").await?;
    shell.expect("SELECT sum(n) FROM t", "500500").await
}

/// Takes a full backup without the agent.
const FULL_BACKUP: &str = "PGPASSFILE=out/pgpass pgbackrest --config=$PWD/out/n1/pgbackrest.conf --stanza=main --pg1-socket-path=$PWD/out/n1 \
                           --pg1-user=postgres --type=full backup";

#[scenario(extended)]
async fn backups_expire_only_after_a_confirmation() -> Result<()> {
    let Some(shell) = Shell::open()? else { return Ok(()) };
    shell.start_one_node().await?;
    shell.run("ctl edit-config --force -s quorate.backup_retention_days=30 -s quorate.backup_processes=3").await?;
    shell.until("grep process-max=3 out/n1/pgbackrest.conf").await?;
    shell.run(&format!("{FULL_BACKUP}; {FULL_BACKUP}; ctl backup main")).await?;
    age_backups(&shell, &[25, 20, 10])?;
    let all = shell.run(LABELS).await?;

    // A new primary has the cluster's retention.
    shell.run(&format!("quorate init main {NODES} --out out; for n in n2 n3; do start $n out/$n/patroni.yml; done")).await?;
    shell.until("whole 2; ctl switchover --force | grep Successfully").await?;
    shell.until("whole 2").await?;
    shell.run("ctl backup main; ctl backup main --expire --force | grep 'Nothing to do'").await?;

    for (days, cause) in [("null", "missing or invalid"), ("seven", "missing or invalid"), ("15", "was 30 days and is now 15")] {
        shell.run(&format!("ctl edit-config --force -s quorate.backup_retention_days={days}; ctl reload main --wait --force")).await?;
        shell.until(&format!("finding backup.retention | grep '{cause}'")).await?;
        shell.run("ctl backup main").await?;
    }
    let oldest = all.lines().next().unwrap_or_default();
    shell.refused("echo n | ctl backup main --expire", oldest).await?;
    ensure!(shell.run(LABELS).await?.starts_with(&all));

    // Keys that may not delete cause a finding, and no further backup.
    shell.run(&format!("chmod -R a-w repo/backup/main/{oldest}")).await?;
    shell.refused("ctl backup main --expire --force", "the expiry has failed").await?;
    shell.run("finding backup.expiry; ! finding backup.failed").await?;
    shell.run("chmod -R u+w repo; ctl backup main").await?;
    shell.until(&format!("whole 2; [ ! -e repo/backup/main/{oldest} ]")).await?;
    ensure!(shell.run(LABELS).await?.lines().next() == all.lines().nth(1), "the backup before the window must stay");
    shell.run("ctl restore main --rehearse").await.map(drop)
}

/// The backup after the restore never succeeds, so the newest one is on the abandoned timeline.
#[scenario(extended)]
async fn abandoned_backup_is_never_chosen() -> Result<()> {
    let Some(shell) = Shell::open()? else { return Ok(()) };
    shell.start_one_node().await?;
    shell.until(AFTER_BACKUP).await?;
    let history = r#"
        sql 'CREATE TABLE t AS SELECT 1 AS n'; early=$(sql 'SELECT now()'); sql 'INSERT INTO t VALUES (2)'; ctl backup main
        echo 'quorate: {backup_command: "false"}' > out/n1/patroni.local.yml; ctl reload main --wait --force
        ctl restore main --to-time "$early" --force
        sql 'INSERT INTO t VALUES (4)'; middle=$(sql 'SELECT now()'); sql 'INSERT INTO t VALUES (8)'
        ctl backup --list | grep 'other timeline'; ctl restore main --rehearse
        ctl restore main --to-time "$middle" --force; sql 'INSERT INTO t VALUES (16)'"#;
    shell.run(history).await?;
    // No commit follows this time. The checkpoint proves that none is missing.
    shell.run("sql 'SELECT now()' > time; later=$(( $(date +%s) + 2 )); echo $later > later").await?;
    shell.until("[ $(date +%s) -ge $(cat later) ]").await?;
    shell.run("sql \"SELECT pg_create_restore_point('p')\"; sql CHECKPOINT; archive; lose_all").await?;

    // A later time is not proven, and the same directory takes a corrected one.
    let recover = format!("quorate init main {ONE_NODE} --from-backup repo --out out --to-time");
    shell.run(&format!("{recover} '2099-01-01 00:00:00+00'; start_all")).await?;
    shell.until("finding recovery.failed | grep 'not reached'").await?;
    shell.run(&format!("{recover} \"$(cat time)\"; kill -HUP $(cat n1.pid)")).await?;
    shell.until("sql 'SELECT 1'").await?;
    shell.expect("SELECT sum(n) FROM t", "21").await
}

#[scenario(extended)]
async fn encrypted_recovery_falls_back_from_a_damaged_backup() -> Result<()> {
    let Some(shell) = Shell::open()? else { return Ok(()) };
    shell.run(&format!("quorate init main {ONE_NODE} --backup-repo repo --encrypt --out out | grep out/backup.key; start_all")).await?;
    shell.until("last_backup reason | grep first").await?;
    shell.run("sql 'CREATE TABLE t AS SELECT generate_series(1, 1000) AS n'; ctl backup main; sql 'INSERT INTO t VALUES (1)'").await?;
    shell.run("cp out/backup.key key; ! grep -rlF -e \"$(cat key)\" -e db-system-id repo n1.log out/cluster.json").await?;
    shell
        .run("for file in repo/backup/main/$(last_backup label)/bundle/*; do head -c $(stat -c %s $file) /dev/zero > x; mv x $file; done")
        .await?;
    shell.run("archive; lose_all").await?;

    let recover = format!("quorate init main {ONE_NODE} --from-backup repo --out out");
    shell.run(&format!("{recover}; start_all")).await?;
    shell.until("finding recovery.failed | grep 'encryption key'").await?;
    shell.run(&format!("{recover} --from-key key --backup-repo repo --reuse-repo; kill -HUP $(cat n1.pid)")).await?;
    shell.until("last_backup reason | grep first").await?;
    shell.expect("SELECT sum(n) FROM t", "500501").await?;
    shell.run("grep 'is damaged' n1.log; ctl restore main --rehearse").await.map(drop)
}

#[scenario(extended)]
async fn wal_is_discarded_only_on_request_and_leaves_a_reported_gap() -> Result<()> {
    const WAITING: &str = "$(ls out/n1/data/pg_wal/archive_status | grep -c ready)";
    const FILL: &str = "sql 'INSERT INTO t VALUES (1)'; sql 'SELECT pg_switch_wal()'";
    let Some(shell) = Shell::open()? else { return Ok(()) };
    shell.start_one_node().await?;
    shell
        .run("sql 'CREATE TABLE t (n int)'; archive; quorate discard-wal out/n1/patroni.yml --force | grep 'nothing was discarded'")
        .await?;
    shell.run(&format!("chmod 000 repo; {FILL}; {FILL}")).await?;
    shell.until("finding archiver.failing; finding backup.repository").await?;
    shell.refused("echo n | quorate discard-wal out/n1/patroni.yml", "nothing was discarded").await?;
    shell.run(&format!("[ {WAITING} = 2 ]; ! finding archive.gap")).await?;

    shell.run(&format!("quorate discard-wal out/n1/patroni.yml --force; {FILL}")).await?;
    shell.until(&format!("[ {WAITING} = 0 ]; finding archive.gap")).await?;
    shell.run("chmod 750 repo; ctl backup main").await?;
    shell.until("[ ! -e out/n1/data/pg_stat_tmp/discard-wal ]; finding failover.none; ! finding archive.gap").await?;
    shell.run("ctl restore main --rehearse").await.map(drop)
}

/// pgBackRest's client then waits for a result that never comes, and the archiver would sleep for a minute after three failures.
#[scenario(extended)]
async fn lost_archive_worker_fails_no_backup() -> Result<()> {
    // The client starts its worker under its own name. While the directory `lose` exists, one worker exits without a result.
    const WRAPPER: &str = r#"
        mkdir own; printf '%s\n' '#!/bin/bash' "[[ \$* = *archive-push:async* ]] && rmdir $PWD/lose && exit" \
          "exec -a \$0 $(command -v pgbackrest) \"\$@\"" > own/pgbackrest
        chmod +x own/pgbackrest; PATH=$PWD/own:$PATH"#;
    let Some(shell) = Shell::open()? else { return Ok(()) };
    shell.run(&format!("{WRAPPER}; quorate init main {ONE_NODE} --backup-repo repo --out out; start_all")).await?;
    shell.until("last_backup reason | grep first").await?;
    shell.run("archive; mkdir lose; ctl backup main; [ ! -e lose ]").await.map(drop)
}

/// No commit and no checkpoint follows the time in the former version's archive, but the upgrade's shutdown does.
#[scenario(extended)]
async fn time_just_before_an_upgrade_is_reachable() -> Result<()> {
    let Some(shell) = Shell::open()? else { return Ok(()) };
    if !shell.use_newest_pgbackrest()? {
        return Ok(());
    }
    let [old, new] = tests::postgres::bin_dirs_of([15, 18])?.map(|directory| directory.display().to_string());
    let init = format!("quorate init main {ONE_NODE} --bin-dir {old} --out out");
    shell
        .run(&format!("{init} --backup-repo repo; echo 'quorate: {{bin_dirs: {{18: {new}}}}}' > out/n1/patroni.local.yml; start_all"))
        .await?;
    shell.until(&format!("last_backup reason | grep first; {AFTER_BACKUP}")).await?;
    shell.run("sql 'CREATE TABLE t AS SELECT 1 AS n'; sql 'SELECT now()' > time; ctl upgrade-postgres main --to 18 --force").await?;
    shell.until("last_backup reason | grep new_data").await?;
    shell.run("sql 'INSERT INTO t VALUES (2)'; ctl backup --list | grep -c Restorable | grep 2").await?;
    shell.run(&format!("archive; lose_all; {init} --from-backup repo --to-time \"$(cat time)\"; start_all")).await?;
    shell.until("sql 'SELECT 1'").await?;
    shell.expect("SELECT sum(n), current_setting('server_version_num')::int / 10000 FROM t", "1|15").await
}

/// Moves the recorded times of the oldest backups into the past, each by its `days`.
fn age_backups(shell: &Shell, days: &[i64]) -> Result<()> {
    let path = shell.directory().join("repo/backup/main/backup.info");
    let mut days = days.iter();
    let mut sections: Vec<(String, Vec<(String, String)>)> = Vec::new();
    for line in std::fs::read_to_string(&path)?.lines().filter(|line| !line.starts_with("backrest-checksum")) {
        if let Some(name) = line.strip_prefix('[') {
            sections.push((name.trim_end_matches(']').to_owned(), Vec::new()));
        } else if let (Some((key, value)), Some((section, entries))) = (line.split_once('='), sections.last_mut()) {
            let age = if section == "backup:current" { days.next() } else { None };
            entries.push((key.to_owned(), age.map_or_else(|| Ok(value.to_owned()), |days| aged(value, *days))?));
        }
    }
    sections.retain(|(_, entries)| !entries.is_empty());

    // pgBackRest's checksum is that of the file's content as JSON.
    let (mut text, mut objects) = (String::new(), Vec::new());
    for (name, entries) in &sections {
        text += &format!("[{name}]\n");
        text.extend(entries.iter().map(|(key, value)| format!("{key}={value}\n")));
        objects
            .push(format!("\"{name}\":{{{}}}", Vec::from_iter(entries.iter().map(|(key, value)| format!("\"{key}\":{value}"))).join(",")));
    }
    let json = shell.directory().join("backup.json");
    std::fs::write(&json, format!("{{{}}}", objects.join(",")))?;
    let digest = String::from_utf8(std::process::Command::new("sha1sum").arg(json).output()?.stdout)?;
    text += &format!("[backrest]\nbackrest-checksum=\"{}\"\n", digest.split(' ').next().unwrap_or_default());
    std::fs::write(path.with_added_extension("copy"), &text)?;
    Ok(std::fs::write(path, text)?)
}

fn aged(backup: &str, days: i64) -> Result<String> {
    let mut backup: serde_json::Value = serde_json::from_str(backup)?;
    for key in ["backup-timestamp-start", "backup-timestamp-stop"] {
        backup[key] = (backup[key].as_i64().unwrap_or_default() - days * 24 * 60 * 60).into();
    }
    Ok(backup.to_string())
}
