//! Backups and recoveries of clusters that `quorate init` has written, with TLS and pgBackRest.

use anyhow::{Result, ensure};

use super::lacks_pgbackrest;
use crate::tools::installed_server;
use crate::usage::site::Site;

const NODES: &str = "--node n1=$H1 --node n2=$H2 --node n3=$H3";
const ONE_NODE: &str = "--node n1=$H1";

/// Shell functions besides those of [`Site`].
const FUNCTIONS: &str = r#"
start_all() { for file in out/n?/patroni.yml; do start $(basename $(dirname $file)) $file; done; }
leader() { ctl list -f json | jq -er '.[] | select(.Role == "Leader" and .State == "running") | .Member'; }
last_backup() { ctl check -f json | jq -er ".last_backup.$1"; }
finding() { ctl check -f json | jq -er ".findings[] | select(.code == \"$1\") | .cause"; }
power_off() {
  local server=$(head -n 1 out/$1/data/postmaster.pid 2> /dev/null)
  for pid in $(cat $1.pid) $(pgrep -P $(cat $1.pid)) $server ${server:+$(pgrep -P $server)}; do kill -KILL $pid 2> /dev/null || true; done
  tail --pid=$(cat $1.pid) -f /dev/null
}
lose_all() { for file in out/n?/patroni.yml; do power_off $(basename $(dirname $file)); done; rm -rf out; }
archive() {
  local file=$(sql "SELECT pg_walfile_name(pg_switch_wal() - 1)")
  until [ "$(sql "SELECT last_archived_wal >= '$file' FROM pg_stat_archiver")" = t ]; do sleep 0.2; done
  echo $file
}
"#;

/// Starts an S3 server with TLS at `localhost:8333`, with the bucket `backups`.
const S3_SERVER: &str = r#"
mkdir s3
openssl req -x509 -days 1 -nodes -newkey rsa:2048 -subj /CN=localhost -addext subjectAltName=DNS:localhost -out s3.crt -keyout s3.key
echo '{"identities": [{"name": "a", "actions": ["Admin"], "credentials": [{"accessKey": "id", "secretKey": "s3-secret"}]}]}' > s3.json
printf '[default]\naws_access_key_id = id\naws_secret_access_key = s3-secret\n' > keys
sed s/s3-secret/wrong/ keys > wrong-keys
# `weed server` has sockets with fixed names in /tmp, which concurrent tests would share.
"$WEED" master -ip=127.0.0.1 -mdir=s3 -peers=none -telemetry=false -volumeSizeLimitMB=256 >> s3.out 2>&1 &
"$WEED" volume -ip=127.0.0.1 -master=127.0.0.1:9333 -dir=s3 -max=20 -minFreeSpace=0 >> s3.out 2>&1 &
"$WEED" filer -ip=127.0.0.1 -master=127.0.0.1:9333 -defaultStoreDir=s3 -localSocket=filer.sock \
  -s3 -s3.config=s3.json -s3.cert.file=s3.crt -s3.key.file=s3.key -s3.localSocket=s3.sock >> s3.out 2>&1 &
echo $! > s3.pid
"#;

/// The repository on that server, as an argument in the shell's syntax.
fn url(keys: &str) -> String {
    format!("'s3://backups/db?endpoint=localhost:8333&cacert=s3.crt&credentials={keys}'")
}

struct Shell(Site);

impl Shell {
    fn open() -> Result<Option<Self>> {
        if lacks_pgbackrest() {
            return Ok(None);
        }
        let Some(site) = Site::open(&[])? else { return Ok(None) };
        std::fs::write(site.sandbox.directory().join("functions"), FUNCTIONS)?;
        Ok(Some(Self(site)))
    }

    async fn open_with_s3() -> Result<Option<Self>> {
        let Some(weed) = installed_server("seaweedfs/bin/weed", "seaweedfs") else { return Ok(None) };
        let Some(shell) = Self::open()? else { return Ok(None) };
        let weed = weed.display();
        shell.run(&format!("WEED={weed}{S3_SERVER}")).await?;
        shell
            .until(&format!("echo 's3.bucket.create -name backups' | timeout 10 {weed} shell -master 127.0.0.1:9333 | grep created"))
            .await?;
        shell.until("curl -s --cacert s3.crt https://localhost:8333 | grep AccessDenied").await?;
        Ok(Some(shell))
    }

    async fn run(&self, script: &str) -> Result<String> {
        self.0.run(&format!(". ./functions; {script}")).await
    }

    async fn until(&self, script: &str) -> Result<String> {
        self.0.until(&format!(". ./functions; {script}")).await
    }

    /// Runs a command that must fail, and print `expected`.
    async fn refused(&self, command: &str, expected: &str) -> Result<()> {
        let output = self.run(&format!("if {command} 2>&1; then false; fi")).await?;
        ensure!(output.contains(expected), "{command}: {output}");
        Ok(())
    }

    async fn expect(&self, query: &str, expected: &str) -> Result<()> {
        let found = self.run(&format!("sql \"{query}\"")).await?;
        ensure!(found == expected, "{query}: {found}");
        Ok(())
    }

    /// One node with its first backup in `repo`.
    async fn start_one_node(&self) -> Result<()> {
        self.run(&format!("quorate init main {ONE_NODE} --backup-repo repo --out out; start_all")).await?;
        self.until("last_backup reason | grep first").await.map(drop)
    }
}

/// `repository` is an argument in the shell's syntax.
async fn tell_the_story(shell: &Shell, repository: &str) -> Result<()> {
    shell.run(&format!("quorate init main {NODES} --backup-repo {repository} --out out; start_all")).await?;
    shell.until("whole 2; last_backup reason | grep first").await?;
    shell.run("sql 'CREATE TABLE t AS SELECT generate_series(1, 1000) AS n'").await?;

    let former = shell.run("leader").await?;
    shell.run(&format!("power_off {former}")).await?;
    shell.until(&format!("leader | grep -v {former}; sql 'SELECT 1'; last_backup member | grep {former}")).await?;
    shell.run(&format!("start {former} out/{former}/patroni.yml; sql 'INSERT INTO t SELECT generate_series(1001, 2000)'")).await?;
    shell.run("ctl edit-config --force -s 'quorate.backup_schedule=* * * * *'").await?;
    shell.until("last_backup reason | grep schedule; [ $(last_backup member) = $(leader) ]").await?;
    shell.run("ctl edit-config --force -s 'quorate.backup_schedule=0 0 29 2 *'").await?;
    shell.until("whole 2").await?;

    shell.run("ctl backup main | grep Success; sql 'INSERT INTO t SELECT generate_series(2001, 3000)'").await?;
    // pgBackRest compares whole seconds when it chooses the backup for a time.
    shell.until("[ $(date +%s) -gt $(( $(last_backup ended_ms) / 1000 + 1 )) ]").await?;
    shell.run(r#"time=$(sql 'SELECT now()'); sql 'DROP TABLE t'; ctl restore main --to-time "$time" --force"#).await?;
    shell.expect("SELECT count(*) FROM t", "3000").await?;
    shell.until("whole 2; last_backup reason | grep new_data").await?;

    shell.run("sql 'INSERT INTO t SELECT generate_series(3001, 4000)'").await?;
    let report = shell.run("ctl restore main --rehearse; [ ! -e out/$(leader)/data.operation ]").await?;
    ensure!(["the restore took", "its last commit at", "Success"].iter().all(|words| report.contains(words)), "{report}");

    // No backup has these changes. The second one is needed to replay the prepared transaction.
    shell.run("ctl edit-config --force -p work_mem=7MB -p max_prepared_transactions=5; ctl reload main --wait --force").await?;
    shell.run("ctl restart main --rolling --force").await?;
    shell.until("sql 'SHOW work_mem' | grep 7MB; sql 'SHOW max_prepared_transactions' | grep 5; whole 2").await?;
    shell.run("sql 'INSERT INTO t SELECT generate_series(4001, 5000)'; sql \"BEGIN; DELETE FROM t; PREPARE TRANSACTION 'open'\"").await?;
    shell.run("ctl show-config > before.yml; archive; lose_all").await?;

    let recover = format!("quorate init main {NODES} --from-backup {repository} --backup-repo {repository} --out out");
    shell.refused(&recover, "--reuse-repo").await?;
    shell.run(&format!("{recover} --reuse-repo; start_all")).await?;
    shell.until("whole 2; last_backup reason | grep first").await?;
    let wasted_clones = shell.run("grep 'promoted during online backup' n?.log || true").await?;
    ensure!(wasted_clones.is_empty(), "{wasted_clones}");
    shell.expect("SELECT count(*), sum(n), (SELECT gid FROM pg_prepared_xacts) FROM t", "5000|12502500|open").await?;
    shell.run("ctl show-config | diff - before.yml; sql 'SHOW work_mem' | grep 7MB; ctl restore main --rehearse").await.map(drop)
}

#[scenario(extended)]
async fn cluster_survives_a_drop_and_the_loss_of_all_hosts_with_a_directory() -> Result<()> {
    let Some(shell) = Shell::open()? else { return Ok(()) };
    tell_the_story(&shell, "repo").await
}

#[scenario(extended)]
async fn cluster_survives_a_drop_and_the_loss_of_all_hosts_with_s3() -> Result<()> {
    let Some(shell) = Shell::open_with_s3().await? else { return Ok(()) };
    tell_the_story(&shell, &url("keys")).await?;

    shell.run(&format!("quorate init main --backup-repo {} --out out", url("wrong-keys"))).await?;
    shell.refused("ctl backup main", "403").await?;
    shell.run(&format!("quorate init main --backup-repo {} --out out > printed; ctl backup main", url("keys"))).await?;
    let leaks =
        shell.run("ctl show-config > shown; grep -l s3-secret printed shown n?.log out/cluster.json out/n?/patroni.yml || true").await?;
    ensure!(leaks.is_empty(), "{leaks}");

    shell.run(&format!("lose_all; quorate init main {ONE_NODE} --from-backup {} --out out; start_all", url("wrong-keys"))).await?;
    shell.until("finding recovery.failed | grep 403; [ ! -e out/n1/data/PG_VERSION ]").await.map(drop)
}

/// Each call of pgBackRest would wait longer for the frozen server than the test waits for a whole step.
#[scenario(extended)]
async fn frozen_repository_blocks_no_failover_and_loses_no_wal() -> Result<()> {
    let Some(shell) = Shell::open_with_s3().await? else { return Ok(()) };
    shell.run(&format!("quorate init main {NODES} --backup-repo {} --out out; start_all", url("keys"))).await?;
    shell.until("whole 2; last_backup reason | grep first").await?;
    shell.run("kill -STOP $(cat s3.pid); sql 'CREATE TABLE t AS SELECT 1 AS n'; sql 'SELECT pg_switch_wal()'").await?;

    let all_stream = "[ $(ctl list | grep -c streaming) = 2 ]; ctl list | grep 'Sync Standby'";
    let former = shell.run("leader").await?;
    shell.run(&format!("power_off {former}")).await?;
    shell.until("sql 'INSERT INTO t VALUES (2)'").await?;
    shell.run(&format!("start {former} out/{former}/patroni.yml")).await?;
    shell.until(all_stream).await?;
    shell.run("ctl switchover --force | grep Successfully").await?;
    shell.until(all_stream).await?;
    shell.run("ctl restart main $(leader) --force | grep Success").await?;
    shell.until("sql 'INSERT INTO t VALUES (3)'; finding archiver.failing").await?;

    shell.run("kill -CONT $(cat s3.pid)").await?;
    // The nodes remember the outage for a while, and the archiver then pauses for up to a minute.
    shell.until("! find out/n?/data/pg_stat_tmp -name 'repository-probe-*' -newermt '-20 seconds' | grep .").await?;
    shell.until("whole 2").await?;
    shell.run("ctl restore main --rehearse").await?;
    shell.run("last_backup reason | grep first").await.map(drop)
}

/// The latest timeline branches off before the target, and has its first commit after it.
#[scenario(extended)]
async fn recovery_reaches_commits_that_a_restore_discarded() -> Result<()> {
    let Some(shell) = Shell::open()? else { return Ok(()) };
    shell.start_one_node().await?;
    shell.until("[ $(date +%s) -gt $(( $(last_backup ended_ms) / 1000 + 1 )) ]").await?;
    let history = r#"
        sql 'CREATE TABLE t AS SELECT 1 AS n'; early=$(sql 'SELECT now()')
        sql 'INSERT INTO t VALUES (2)'; sql 'SELECT now()' > time; sql 'INSERT INTO t VALUES (4)'
        ctl restore main --to-time "$early" --force; sql 'INSERT INTO t VALUES (8)'; archive; lose_all"#;
    shell.run(history).await?;

    // Another copy takes the new repository after `init` has checked it.
    let recover = format!("quorate init main {ONE_NODE} --from-backup repo --to-time \"$(cat time)\" --backup-repo new --out out");
    shell.run(&format!("{recover}; cp -a repo new; start_all")).await?;
    shell.until("finding recovery.failed | grep 'already has backups of main'").await?;
    shell.run("diff -r repo new; rm -r new; power_off n1; start_all").await?;
    shell.until("last_backup reason | grep first; finding recovery.leftover").await?;
    shell.expect("SELECT sum(n) FROM t", "3").await?;
    shell.run("ctl restore main --rehearse").await.map(drop)
}

/// The copy has a time before a `DROP DATABASE`, and the original's own settings name the repository.
#[scenario(extended)]
async fn copy_of_a_live_cluster_writes_nothing_to_its_repository() -> Result<()> {
    let Some(shell) = Shell::open()? else { return Ok(()) };
    shell.start_one_node().await?;
    let prepare = r#"
        sql "ALTER SYSTEM SET archive_command = '$(sql 'SHOW archive_command')'"; sql "ALTER SYSTEM SET archive_mode = on"
        sql "ALTER SYSTEM SET temp_buffers = '9MB'"
        ctl edit-config --force -s 'slots.feed={type: logical, database: postgres, plugin: pgoutput}' -p wal_level=logical
        ctl reload main --wait --force; ctl restart main --force
        sql 'CREATE DATABASE shop'; sql 'CREATE TABLE orders AS SELECT 7' dbname=shop
        sql "CREATE SUBSCRIPTION s CONNECTION 'host=/nonexistent' PUBLICATION p WITH (connect = false)"; sql 'ALTER SUBSCRIPTION s ENABLE'
        ctl backup main"#;
    shell.run(prepare).await?;
    shell.until("[ $(date +%s) -gt $(( $(last_backup ended_ms) / 1000 + 1 )) ]").await?;
    shell.run("sql 'INSERT INTO orders VALUES (8)' dbname=shop; sql 'SELECT now()' > time; sql 'DROP DATABASE shop'; archive").await?;

    let copy = "quorate init copy --node c1=$H2 --from-backup $PWD/../repo --to-time \"$(cat ../time)\" --out out";
    let in_copy = |script: &str| format!("mkdir -p copy; cd copy; DSN=\"$DSN host=$H2\"; {script}");
    shell.refused(&format!("({})", in_copy(copy)), "--from-cluster: main").await?;
    shell.run(&in_copy(&format!("{copy} --from-cluster main; start ../c1 out/c1/patroni.yml"))).await?;
    shell.until(&in_copy("sql 'SELECT count(*) FROM orders' dbname=shop | grep 2; finding slot.missing; finding backup.none")).await?;
    let state = "SELECT current_setting('archive_mode'), current_setting('temp_buffers'), bool_or(subenabled) FROM pg_subscription";
    ensure!(shell.run(&in_copy(&format!("sql 'SELECT pg_switch_wal()' > /dev/null; sql \"{state}\""))).await? == "off|9MB|f");
    ensure!(shell.run("find repo -name '00000002*'").await?.is_empty());
    shell.run("ctl restore main --rehearse").await.map(drop)
}

#[scenario(extended)]
async fn gap_in_the_archive_fails_the_rehearsal_and_the_recovery() -> Result<()> {
    let Some(shell) = Shell::open()? else { return Ok(()) };
    shell.start_one_node().await?;
    shell.run("mkdir space; sql \"CREATE TABLESPACE space LOCATION '$PWD/space'\"; sql 'CREATE TABLE t (n int) TABLESPACE space'").await?;
    shell.run("ctl backup main; sql 'INSERT INTO t VALUES (1)'; archive").await?;
    let lost = shell.run("sql 'INSERT INTO t VALUES (2)'; archive").await?;
    shell.run(&format!("sql 'INSERT INTO t VALUES (3)'; archive; mkdir aside; mv repo/archive/main/*/*/{lost}-* aside")).await?;
    shell.refused("ctl restore main --rehearse", "the archive has a gap or is behind").await?;
    shell.run("[ ! -e out/n1/data.operation ]; sql 'SELECT count(*) FROM t' | grep 3").await?;

    // A repository that has vanished is not created again.
    shell.run("mv repo unmounted").await?;
    shell.refused("ctl backup main", "backup.info").await?;
    shell.run("[ ! -e repo/backup/main/backup.info ]; rm -rf repo; mv unmounted repo; lose_all; rm -r space/*").await?;

    shell.refused(&format!("quorate init main {ONE_NODE} --backup-repo repo --out out"), "another cluster named `main`").await?;
    shell.run(&format!("quorate init main {ONE_NODE} --from-backup repo --out out; start_all")).await?;
    shell.until(&format!("finding recovery.failed | grep 'lacks {lost}'")).await?;
    ensure!(shell.run("ls space; ls out/n1/data 2> /dev/null || true").await?.is_empty());

    shell.run(&format!("mv aside/* repo/archive/main/*/{}/; power_off n1; start_all", &lost[..16])).await?;
    shell.until("sql 'SELECT count(*) FROM t' | grep 3").await?;
    // The section stays in the file, and has no further effect.
    shell.run("sql 'INSERT INTO t VALUES (4)'; power_off n1; start_all").await?;
    shell.until("sql 'SELECT count(*) FROM t' | grep 4").await.map(drop)
}

/// The primary is lost before it has archived a segment that the standbys no longer have.
#[scenario(extended)]
async fn backup_follows_a_gap_that_a_failover_left() -> Result<()> {
    let Some(shell) = Shell::open()? else { return Ok(()) };
    shell.run(&format!("quorate init main {NODES} --backup-repo repo --out out; start_all")).await?;
    shell.until("whole 2; last_backup reason | grep first").await?;
    shell.run("sql 'CREATE TABLE t (n int)'; archive; chmod -w repo/archive/main/*/*").await?;
    let fill_segment = "sql 'INSERT INTO t VALUES (1)'; sql 'SELECT pg_walfile_name(pg_switch_wal() - 1)'";
    let lost = shell.run(fill_segment).await?;
    // The promotion must not need the lost segment.
    shell.run(&format!("{fill_segment}; sql 'INSERT INTO t VALUES (1)'; sql CHECKPOINT")).await?;
    let position = shell.run("sql 'SELECT pg_current_wal_flush_lsn()'").await?;
    shell.until(&format!("sql \"SELECT count(*) FROM pg_stat_replication WHERE replay_lsn >= '{position}'\" | grep 2")).await?;

    let former = shell.run("leader").await?;
    let remove = format!("rm -f out/n?/data/pg_wal/{lost} out/n?/data/pg_wal/archive_status/{lost}.*");
    shell.run(&format!("power_off {former}; {remove}; chmod -R u+w repo")).await?;
    shell.until("last_backup reason | grep archive_gap; ! finding archive.gap").await?;
    shell.expect("SELECT count(*) FROM t", "3").await?;
    shell.run("ctl restore main --rehearse").await.map(drop)
}

/// pgBackRest itself reports only a timeout of the archiver, as it does for a full repository.
#[scenario(extended)]
async fn unwritable_repository_is_named_as_the_cause() -> Result<()> {
    let Some(shell) = Shell::open()? else { return Ok(()) };
    shell.start_one_node().await?;
    shell.run("echo archive-timeout=2 >> out/n1/pgbackrest.conf; chmod -w repo/archive/main/*/*").await?;
    shell.refused("ctl backup main", "Permission denied").await?;
    shell.run("sql 'CREATE TABLE t ()'; finding backup.failed; last_backup reason | grep first").await?;
    shell.run("chmod -R u+w repo; ctl restore main --rehearse").await.map(drop)
}
