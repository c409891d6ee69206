//! Operations on an adopted Debian server, whose configuration is outside its data directory. The cluster has TLS and default timings.

use anyhow::{Result, ensure};
use serde_json::json;
use tests::{postgres, skip};

use crate::usage::site::Site;

#[scenario(extended)]
async fn adopted_server_is_restored_and_upgraded_repeatedly() -> Result<()> {
    let found = postgres::bin_dirs_of([13, 14, 17, 18]);
    let Ok(programs) = found.inspect_err(|error| skip::report(&error.to_string())) else { return Ok(()) };
    let Some(mut site) = Site::open(&[])? else { return Ok(()) };
    let root = site.sandbox.directory().display();
    let settings = json!({
        "postgresql": {"recovery_conf": {"restore_command": format!("cp {root}/archive/%f %p")}},
        "quorate": {
            "bin_dirs": {"14": programs[1], "17": programs[2], "18": programs[3]},
            "restore_method": format!("cp -a {root}/backup/. {{datadir}}"),
            "upgrade_hook": format!("sh -c 'cd {root}; mv archive archive.$QUORATE_OLD_VERSION; mkdir archive'"),
        },
    });
    site.shell.environment.extend([("OLD".to_owned(), programs[0].display().to_string()), ("SETTINGS".to_owned(), settings.to_string())]);
    site.run(
        r#"$OLD/initdb -N --auth-local peer --auth-host scram-sha-256 old; mkdir -p etc/conf.d archive
           mv old/{postgresql,pg_hba,pg_ident}.conf etc
           printf "%s = '%s'\n" data_directory $PWD/old external_pid_file $PWD/old.pid unix_socket_directories $PWD \
             hba_file $PWD/etc/pg_hba.conf ident_file $PWD/etc/pg_ident.conf wal_level logical \
             archive_mode on archive_command "cp %p $PWD/archive/%f" include_dir conf.d >> etc/postgresql.conf
           echo "shop.currency = 'EUR'" > etc/conf.d/shop.conf
           $OLD/pg_ctl start -D old -l old.log -o --config-file=$PWD/etc/postgresql.conf
           $OLD/pg_basebackup -h $PWD -D backup -c fast
           quorate init main --node n1=$H1 --node n2=$H2 --witness w=$H3 --adopt "host=$PWD dbname=postgres" --out out
           psql -h $PWD -f out/adopt.sql postgres; $OLD/pg_ctl stop -D old
           for n in n1 n2; do echo "$SETTINGS" > out/$n/z.yml; start $n out/$n; done; start w raft-controller out/w/witness.yml"#,
    )
    .await?;
    site.until("whole 1").await?;
    site.run(r#"sql 'CREATE TABLE t AS SELECT 13 AS n'; sql "SELECT pg_create_restore_point('before')"; sql 'DROP TABLE t'"#).await?;
    site.run("ctl restore main --to-name before --force").await?;
    for version in [14, 17, 18] {
        site.until("whole 1").await?;
        let output = site.run(&format!("ctl upgrade-postgres main --to {version} --force")).await?;
        ensure!(!output.contains("is cloned"), "{output}");
        site.run(r#"sql "INSERT INTO t SELECT current_setting('server_version_num')::int / 10000""#).await?;
        if version == 17 {
            // The configuration files still name version 13. In the last upgrade, the adopted server is the standby.
            site.run("ctl reload main --force --wait; ctl restart main --rolling --force").await?;
            consume_a_logical_slot(&site).await?;
        }
    }
    site.until("grep -F 'INSERT: n[integer]:18' changes; whole 1").await?;
    // On a standby, any cleanup of the catalogs would invalidate the slot.
    site.run("kill $(cat consumer.pid)").await?;
    site.until(r#"sql "SELECT pg_drop_replication_slot('feed')""#).await?;
    site.run("ctl switchover --force | grep Successfully").await?;
    site.until("whole 1").await?;
    let found = site.run(r#"sql "SELECT array_agg(n ORDER BY n), current_setting('shop.currency') FROM t""#).await?;
    ensure!(found == "{13,14,17,18}|EUR", "{found}");
    Ok(())
}

/// Appends the changes of a new slot to the file `changes`. The agents ignore the slot, so only `pg_upgrade` can preserve it.
async fn consume_a_logical_slot(site: &Site) -> Result<()> {
    site.run(
        r#"ctl edit-config --force -s 'ignore_slots=[{name: feed}]'; ctl reload main --force --wait
           sql "SELECT pg_create_logical_replication_slot('feed', 'test_decoding')"
           pg_recvlogical -d "$DSN" --slot feed --start --file changes > consumer.log 2>&1 & echo $! > consumer.pid"#,
    )
    .await?;
    site.until(r#"sql "SELECT active FROM pg_replication_slots WHERE slot_name = 'feed'" | grep t"#).await.map(drop)
}
