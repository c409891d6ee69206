//! The checks of an upgrade or a restore see what the real cluster has: its indexes, counters, programs and prepared transactions.

use std::os::unix::fs::{PermissionsExt as _, symlink};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tests::cutovers::Extras;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::searches::{self, BUILTIN, ICU, LIBC, findings, follow, misses};
use tests::{Cluster, StoreKind, postgres};

use super::upgrade::switch_over;
use super::{
    ARCHIVE, PLAIN, amcheck, back_up, backrest, builder_for, eventually_all_have, eventually_returns, reconfigure, refused, shell, start,
};

const OUTDATED: &str = "index.outdated";

const INDIRECT: &str = "CREATE EXTENSION unaccent; CREATE EXTENSION ltree; CREATE DOMAIN document AS tsvector; \
    CREATE FUNCTION strip(text) RETURNS text IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN public.unaccent($1); END'; \
    CREATE FUNCTION key(text) RETURNS text IMMUTABLE LANGUAGE sql RETURN lower(public.strip($1)); \
    CREATE FUNCTION harmless(text) RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT md5($1)'; \
    CREATE TABLE t (s varchar(50), language oid, words document, path ltree, code char(3)) PARTITION BY LIST (code); \
    CREATE TABLE t1 PARTITION OF t DEFAULT; CREATE INDEX ON t USING gist (path); CREATE INDEX nested ON t1 (key(s)); \
    CREATE INDEX by_language ON t1 USING gin ((to_tsvector('simple', s) || to_tsvector(language::regconfig, s))); \
    CREATE INDEX of_domain ON t1 USING gin (words); CREATE INDEX ON t1 (harmless(s)); CREATE INDEX ON t (code, lower(s)); \
    CREATE MATERIALIZED VIEW summary AS SELECT to_tsvector('english', s) AS words FROM t; CREATE INDEX of_view ON summary USING gin (words)";

async fn upgrade(cluster: &Cluster, to: &str, option: &str) -> Result<tests::process::Finished> {
    cluster.ctl(&["upgrade-postgres", "demo", "--to", to, option]).await
}

/// Waits until `check` reports these indexes, each given as `NAME in the database DATABASE`. Returns their fixes.
async fn eventually_outdated(cluster: &Cluster, expected: &[String]) -> Result<Vec<String>> {
    poll::until("check reports the outdated indexes", WAIT_TIMEOUT, async || {
        let found = findings(cluster, OUTDATED).await?;
        let is_reported = |name: &String| found.iter().any(|(cause, _)| cause.contains(&format!("{name} may")));
        ensure!(found.len() == expected.len() && expected.iter().all(is_reported), "{found:#?}");
        Ok(found.into_iter().map(|(_, fix)| fix).collect())
    })
    .await
}

#[scenario(extended(etcd), safety)]
async fn outdated_indexes_are_reported_until_they_are_rebuilt(store: StoreKind) -> Result<()> {
    let Some(builder) = builder_for(store, [17, 18]) else { return Ok(()) };
    let cluster = start(builder.members(2), PLAIN).await?;
    let primary = &cluster.leader().await?.postgres;
    let databases = [
        ("libc", LIBC, "stems normal unaccented stored_stems"),
        ("icu", ICU, "stems normal unaccented stored_stems trigrams words"),
        ("builtin", BUILTIN, "stems normal unaccented stored_stems trigrams words folded hashed"),
    ];
    let mut expected = Vec::new();
    for (database, provider, outdated) in databases {
        searches::create(primary, database, provider).await?;
        ensure!(misses(primary, database).await?.is_empty());
        expected.extend(outdated.split(' ').map(|index| format!("public.{index} in the database {database}")));
    }
    postgres::execute_in(primary, "icu", "CREATE TABLE tags (tag varchar(50)); CREATE INDEX ON tags USING gin (tag gin_trgm_ops)").await?;
    expected.push("public.tags_tag_idx in the database icu".to_owned());
    // Bytes that are no UTF-8 must not fail the upgrade.
    postgres::execute(primary, "CREATE DATABASE bytes TEMPLATE template0 ENCODING 'SQL_ASCII' LOCALE 'C'").await?;
    let bytes = r"CREATE TABLE t (s text); DO $$ BEGIN EXECUTE format('CREATE INDEX %I ON t (s) WHERE s <> %1$L', E'\344'); END $$";
    postgres::execute_in(primary, "bytes", bytes).await?;

    // A template with indirect uses of the same rules, and with indexes that merely resemble them.
    postgres::execute(primary, &format!("CREATE DATABASE tenant TEMPLATE template0 IS_TEMPLATE true {LIBC}")).await?;
    postgres::execute_in(primary, "tenant", INDIRECT).await?;
    expected.extend(
        ["nested", "by_language", "of_domain", "of_view", "t1_path_idx"].map(|index| format!("public.{index} in the database tenant")),
    );

    let checked = upgrade(&cluster, "18", "--check").await?.success()?;
    ensure!(expected.iter().all(|name| checked.contains(&name.replace("the database ", ""))), "{checked}");
    ensure!(checked.contains("pg_upgrade warns: Your installation contains relations") && !checked.contains("public.sorted"), "{checked}");
    ensure!(checked.contains("public.stored_stems in libc (first compute its stored column again)"), "{checked}");
    ensure!(findings(&cluster, OUTDATED).await?.is_empty(), "the rehearsal has left a list");
    let upgraded = upgrade(&cluster, "18", "--force").await?.success()?;
    ensure!(upgraded.contains(&format!("`quoratectl check` reports each of the {} ", expected.len())), "{upgraded}");

    // The agent has rebuilt nothing, and has named every index that fails.
    for (database, _, outdated) in databases {
        let missed = misses(primary, database).await?;
        ensure!(
            !missed.is_empty() && missed.iter().all(|index| outdated.split(' ').any(|named| named == index)),
            "{missed:?} in {database}"
        );
    }
    let primary = &switch_over(&cluster).await?.postgres;
    postgres::execute_in(primary, "icu", "ALTER INDEX words RENAME TO \"Two Words\"; DROP INDEX normal").await?;
    // This gives the index another OID, and keeps its file.
    postgres::execute_in(primary, "icu", "ALTER TABLE tags ALTER tag TYPE varchar(100)").await?;
    expected.retain(|name| !["public.words in the database icu", "public.normal in the database icu"].contains(&name.as_str()));
    expected.push("public.\"Two Words\" in the database icu".to_owned());
    let fixes = eventually_outdated(&cluster, &expected).await?;

    let by_application = "in the database tenant, compute the values of words in public.t1 again, and then run `REINDEX";
    ensure!(fixes.iter().any(|fix| fix.starts_with(by_application)), "{fixes:#?}");
    for fix in &fixes {
        follow(primary, fix).await?;
    }
    eventually_outdated(&cluster, &[]).await?;
    for (database, ..) in databases {
        let missed = misses(primary, database).await?;
        ensure!(missed.is_empty(), "{missed:?} in {database}");
    }
    amcheck(&cluster).await?;
    cluster.finish_unchecked();
    Ok(())
}

/// An operating system upgrade is simulated by a change of the recorded versions.
#[scenario(extended(etcd))]
async fn changed_collations_are_reported_and_survive_two_upgrades(store: StoreKind) -> Result<()> {
    let (Some(builder), Ok([newest])) = (builder_for(store, [17, 18]), postgres::bin_dirs_of([19])) else { return Ok(()) };
    let cluster = start(builder.members(1).local(&json!({"quorate": {"bin_dirs": {"19": newest}}})), PLAIN).await?;
    let primary = &cluster.leader().await?.postgres;
    postgres::execute(primary, &format!("CREATE DATABASE shop TEMPLATE template0 {ICU}")).await?;
    postgres::execute(primary, "CREATE TABLE names (id int PRIMARY KEY, name text COLLATE unicode UNIQUE, code text UNIQUE)").await?;
    ensure!(findings(&cluster, "collation.mismatch").await?.is_empty());

    let older = "UPDATE pg_collation SET collversion = '1.0' WHERE collname = 'unicode'";
    postgres::execute(primary, &format!("{older}; UPDATE pg_database SET datcollversion = '1.0' WHERE datname = 'shop'")).await?;
    let mismatches = async |count: usize| {
        poll::until("check reports the mismatches", WAIT_TIMEOUT, async || {
            let found = findings(&cluster, "collation.mismatch").await?;
            ensure!(found.len() == count && found.iter().all(|(cause, _)| cause.contains("had version 1.0")), "{found:#?}");
            Ok(found)
        })
        .await
    };
    for (_, fix) in mismatches(2).await? {
        follow(primary, &fix).await?;
    }
    mismatches(0).await?;

    // `pg_upgrade` forgets this mismatch, and the second upgrade knows of it only from the list of the first.
    postgres::execute(primary, older).await?;
    let expected = ["public.names_name_key in the database postgres".to_owned()];
    for version in ["18", "19"] {
        let output = upgrade(&cluster, version, "--force").await?.success()?;
        ensure!(output.contains("another version of a collation") && output.contains(": public.names_name_key in postgres\n"), "{output}");
        eventually_outdated(&cluster, &expected).await?;
    }
    postgres::execute(primary, older).await?;
    ensure!(mismatches(1).await?[0].1.starts_with("first follow the fix of each index.outdated"));
    postgres::execute(primary, "REINDEX TABLE names").await?;
    eventually_outdated(&cluster, &[]).await?;

    shell(cluster.leader().await?, "truncate -s 20 data/quorate.indexes").await?;
    poll::until("check reports the damaged list", WAIT_TIMEOUT, async || {
        let found = findings(&cluster, OUTDATED).await?;
        found.iter().any(|(cause, _)| cause.contains("is unreadable")).then_some(()).with_context(|| format!("{found:?}"))
    })
    .await?;
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(etcd))]
async fn rehearsal_has_the_real_counters_and_programs_and_writes_nothing(store: StoreKind) -> Result<()> {
    let (Some(builder), Ok([new])) = (builder_for(store, [15, 19]), postgres::bin_dirs_of([19])) else { return Ok(()) };
    let cluster = start(builder.members(2), Extras { old_history: true, ..ARCHIVE }).await?;
    let primary = cluster.leader().await?;
    let standby = cluster.another(primary)?;
    let multixacts = "DO $$ BEGIN PERFORM FROM notes FOR SHARE; BEGIN UPDATE notes SET note = note; EXCEPTION WHEN OTHERS THEN END; END $$";
    primary.execute(multixacts).await?;
    ensure!(primary.ask("SELECT txid_current() > 2 ^ 31 AND mxid_age('1') < 0").await? == "t");
    let hook = format!("sh -c 'touch {}/hook-ran; {}'", primary.directory.display(), backrest(primary, "--no-online stanza-upgrade"));
    reconfigure(&cluster, primary, &json!({"quorate": {"upgrade_hook": hook}})).await?;
    let stanzas = "cd ../repository && find . -maxdepth 3 | sort && cat */demo/*.info";
    let before = shell(primary, stanzas).await?;

    // The standby lacks the new version's client programs, and has a pgBackRest that is too old for it.
    let partial = cluster.sandbox().make("partial")?;
    for name in ["postgres", "initdb", "pg_ctl", "pg_controldata", "pg_rewind", "pg_waldump"] {
        symlink(new.join(name), partial.join(name))?;
    }
    let old_tool = partial.join("pgbackrest");
    let script = "#!/bin/sh\ncase $* in *.rehearsal/new*) exit 46 ;; *) exit 103 ;; esac\n";
    std::fs::write(&old_tool, script)?;
    std::fs::set_permissions(&old_tool, std::fs::Permissions::from_mode(0o755))?;
    let settings = json!({"bin_dirs": {"19": partial}, "backup_command": format!("{} backup", old_tool.display())});
    reconfigure(&cluster, standby, &json!({"quorate": settings})).await?;
    let done = upgrade(&cluster, "19", "--check").await?;
    refused(&done, &format!("{}: {}/pg_basebackup is missing", standby.name, partial.display()))?;
    refused(&done, &format!("{}: {} does not support PostgreSQL 19", standby.name, old_tool.display()))?;
    reconfigure(&cluster, standby, &json!({"quorate": {"bin_dirs": {"19": new}, "backup_command": null}})).await?;

    let checked = upgrade(&cluster, "19", "--check").await?.success()?;

    ensure!(!checked.contains("verify that") && !checked.contains("pg_upgrade warns"), "{checked}");
    ensure!(shell(primary, stanzas).await? == before && !primary.directory.join("hook-ran").exists());
    upgrade(&cluster, "19", "--force").await?.success()?;
    ensure!(primary.directory.join("hook-ran").exists());
    eventually_all_have(&cluster, 19, "first").await?;
    amcheck(&cluster).await?;
    cluster.finish_unchecked();
    Ok(())
}

/// The archiver takes a second for each file.
#[scenario(extended(etcd))]
async fn backlog_is_refused_only_while_it_grows(store: StoreKind) -> Result<()> {
    let Some(builder) = builder_for(store, [15, 18]) else { return Ok(()) };
    let parameters = json!({"archive_mode": "on", "archive_command": "test -e ../fast || sleep 1"});
    let local = json!({"bootstrap": {"initdb": [{"wal-segsize": "1"}]}, "quorate": {"upgrade_hook": "true"}});
    let cluster = start(builder.members(1).dynamic(&json!({"postgresql": {"parameters": parameters}})).local(&local), PLAIN).await?;
    let primary = cluster.leader().await?;
    let postmaster = primary.postmaster();
    let keep_backlog = async {
        let mut pace = tokio::time::interval(std::time::Duration::from_millis(250));
        loop {
            pace.tick().await;
            primary.execute("SELECT txid_current(); SELECT pg_switch_wal()").await?;
        }
    };
    let ready = "SELECT count(*) > 60 FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'";
    let check = async {
        poll::until("a backlog has grown", WAIT_TIMEOUT * 3, async || (primary.ask(ready).await? == "t").then_some(()).context("not yet"))
            .await?;
        upgrade(&cluster, "18", "--check").await
    };
    let done = tokio::select! { done = check => done?, failed = keep_backlog => return failed };
    refused(&done, "WAL files that does not shrink")?;

    let checked = upgrade(&cluster, "18", "--check").await?.success()?;

    ensure!(checked.contains("the upgrade waits for it before it holds the clients") && primary.postmaster() == postmaster, "{checked}");
    shell(primary, "touch fast").await?;
    upgrade(&cluster, "18", "--force").await?.success()?;
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(etcd), safety)]
async fn restore_reads_the_logs_time_zone_and_names_prepared_transactions(store: StoreKind) -> Result<()> {
    let Some(builder) = builder_for(store, [15, 18]) else { return Ok(()) };
    let parameters = json!({"max_prepared_transactions": 5, "log_timezone": "Asia/Kolkata"});
    let cluster = start(builder.members(1).dynamic(&json!({"postgresql": {"parameters": parameters}})), ARCHIVE).await?;
    let primary = back_up(&cluster).await?;
    primary.execute("BEGIN; INSERT INTO notes VALUES ('paid'); PREPARE TRANSACTION 'it''s 17'").await?;
    primary.execute("CREATE DATABASE latin TEMPLATE template0 ENCODING 'LATIN1' LOCALE 'C'").await?;
    postgres::execute_in(&primary.postgres, "latin", "BEGIN; PREPARE TRANSACTION 'ä1'").await?;
    let local = primary.ask("SELECT clock_timestamp() AT TIME ZONE 'Asia/Kolkata'").await?;
    primary.execute("COMMIT PREPARED 'it''s 17'").await?;
    primary.execute("BEGIN; PREPARE TRANSACTION 'young'").await?;
    let young = findings(&cluster, "transaction.prepared").await?;
    ensure!(young.is_empty() || primary.ask("SELECT now() > min(prepared) + '1 min' FROM pg_prepared_xacts").await? == "t", "{young:?}");
    let restore = async |zone: &str| cluster.ctl(&["restore", "demo", "--to-time", &format!("{local} {zone}"), "--force"]).await;

    refused(&restore("CST").await?, "`log_timezone` (Asia/Kolkata) does not use it; give an offset")?;
    let planned = cluster.ctl(&["restart", "demo", "--scheduled", "2099-01-01 12:00 IST", "--force"]).await?;
    ensure!(planned.stderr.contains("is 2099-01-01 06:30:00 UTC, ") && planned.stderr.contains(" h from now"), "{planned:?}");
    cluster.ctl(&["flush", "demo", "restart", "--force"]).await?.success()?;
    let journal = cluster.ctl(&["why", "--since", "2020-01-01 12:00 IST"]).await?;
    ensure!(journal.code == Some(0) && journal.stderr.contains("since 2020-01-01 06:30:00 UTC, "), "{journal:?}");
    let request = json!({"kind": "restore", "target": {"time": format!("{local} IST")}});
    let through_api = primary.send("POST", "/operation/check", &request).await?;
    ensure!(through_api.status == 200 && through_api.json()?["problems"] == json!([]), "{}", through_api.body);
    let output = restore("IST").await?.success()?;

    let first = output.lines().next().unwrap_or_default();
    ensure!(first.starts_with("The target is 20") && first.contains(" UTC, ") && first.ends_with(" s ago"), "{output}");
    ensure!(output.contains("ROLLBACK PREPARED: 'it''s 17' in postgres, E'\\xe41' in latin\n"), "{output}");
    let found = findings(&cluster, "transaction.prepared").await?;
    let [(_, fix), (_, in_latin)] = &found[..] else { anyhow::bail!("{found:?}") };
    eventually_all_have(&cluster, 15, "first").await?;
    primary.execute(fix.split('`').nth(1).context("the fix has no command")?).await?;
    postgres::execute_in(&primary.postgres, "latin", in_latin.split('`').nth(3).context("the fix has no rollback")?).await?;
    eventually_all_have(&cluster, 15, "first paid").await?;
    poll::until("check reports none", WAIT_TIMEOUT, async || {
        findings(&cluster, "transaction.prepared").await?.is_empty().then_some(()).context("it reports one")
    })
    .await?;
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(etcd))]
async fn conflict_slot_stays_on_the_primary_and_leaves_a_standby(store: StoreKind) -> Result<()> {
    const SLOT: &str = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'pg_conflict_detection'";
    let Some(builder) = builder_for(store, [19, 19]) else { return Ok(()) };
    let dynamic = json!({"postgresql": {"parameters": {"wal_level": "logical"}}, "ignore_slots": [{"name": "kept"}]});
    let cluster = start(builder.members(2).dynamic(&dynamic), PLAIN).await?;
    let former = cluster.leader().await?;
    former
        .execute("CREATE SUBSCRIPTION s CONNECTION 'dbname=none' PUBLICATION p WITH (connect = false, retain_dead_tuples = true)")
        .await?;
    eventually_returns(&former.postgres, SLOT, "1").await?;
    // The agent looks for unknown slots after a start. The cycle that drops this one has seen PostgreSQL's too.
    former.execute("SELECT pg_create_physical_replication_slot(name) FROM unnest('{kept, unknown}'::name[]) name").await?;
    cluster.ctl(&["restart", "demo", &former.name, "--force"]).await?.success()?;
    eventually_returns(&former.postgres, &SLOT.replace("pg_conflict_detection", "unknown"), "0").await?;
    ensure!(!former.read_log().contains("replication slot 'pg_conflict_detection'") && former.ask(SLOT).await? == "1");

    let primary = switch_over(&cluster).await?;

    eventually_returns(&primary.postgres, SLOT, "1").await?;
    ensure!(former.ask(SLOT).await? == "0", "the standby's copy would hold back vacuum");
    ensure!(former.ask(&SLOT.replace("pg_conflict_detection", "kept")).await? == "1", "another slot is gone");
    cluster.finish_unchecked();
    Ok(())
}
