//! Cluster setup and checks for major upgrades and restores, shared by the scenarios and the drills. Each error reports its cause.

use std::io::{Read as _, Seek as _};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::cluster::Builder;
use crate::poll::{self, WAIT_TIMEOUT};
use crate::{Cluster, Node, pgbackrest, postgres, settings};

/// What the nodes have beyond a new data directory.
#[derive(Clone, Copy, Debug)]
pub struct Extras {
    /// A tablespace and a WAL directory, at a different path on each node.
    pub volumes: bool,
    /// An archive and a restore method with pgBackRest.
    pub archive: bool,
    /// Transaction and multixact IDs above 2^31.
    pub old_history: bool,
}

/// Runs `initdb` with the arguments after the first two, and advances the counters in two jumps, each to the first ID of a file.
const OLD_HISTORY: &str = r#"set -e
PATH=$0:$PATH data=$1; shift
initdb --no-sync -U postgres "$@" "$data"
for file in 1400 2800; do
  id=$((file << 20))
  pg_resetwal -x $id -m $id,$id "$data"
  truncate -s 256K "$data/pg_xact/$(printf %04X $file)"
  for size in 65536 32768; do truncate -s 256K "$data/pg_multixact/offsets/$(printf %04X $((id / size)))"; done
  for database in template0 template1 postgres; do echo 'VACUUM FREEZE' | postgres --single -F -D "$data" $database; done
done"#;

/// Returns a pgBackRest command line. Debian stable's version does not support PostgreSQL 18, so upgradable nodes use a newer one.
#[must_use]
pub fn backrest(node: &Node, arguments: &str) -> String {
    let command = pgbackrest::command(node, arguments);
    if node.settings()["quorate"]["bin_dirs"].is_null() {
        return command;
    }
    format!("{}/pgbackrest/bin/{command}", store_servers::directory().display())
}

/// Runs `script` in the node's directory.
pub async fn shell(node: &Node, script: &str) -> Result<String> {
    node.program(Path::new("/bin/sh")).arguments(["-c", script]).run().await?.success()
}

/// Starts the cluster in a synchronous mode, led by its first node, with a table `notes`.
pub async fn start(builder: Builder, extras: Extras) -> Result<Cluster> {
    let cluster = builder.assemble().await?;
    cluster.suspend_slow_mode()?;
    for node in cluster.nodes() {
        let patch = settings_of(&cluster, node, extras)?;
        node.change_file(|file| settings::merge(file, &patch))?;
    }
    cluster.start_all()?;
    let first = cluster.eventually_settled().await?;
    poll::until("a standby is synchronous", WAIT_TIMEOUT, async || {
        let members = first.get("/cluster").await?.body;
        ensure!(cluster.nodes().len() == 1 || members.contains("sync_standby") || members.contains("quorum_standby"), "{members}");
        Ok(())
    })
    .await?;
    let place = if extras.volumes { "TABLESPACE space" } else { "" };
    first.execute(&format!("CREATE TABLE notes (note text PRIMARY KEY) {place}; INSERT INTO notes VALUES ('first')")).await?;
    cluster.add_backlog().await?;
    Ok(cluster)
}

fn settings_of(cluster: &Cluster, node: &Node, extras: Extras) -> Result<Value> {
    let space = |node: &Node| node.directory.join("space").display().to_string();
    let mut patch = json!({});
    if extras.volumes {
        let wal = json!({"waldir": node.directory.join("wal")});
        let mappings = cluster.others(node).map(|other| json!({"tablespace-mapping": format!("{}={}", space(other), space(node))}));
        patch["postgresql"]["basebackup"] = mappings.chain([wal.clone(), json!({"checkpoint": "fast"})]).collect();
        let initdb = node.settings()["bootstrap"]["initdb"].as_array().cloned().unwrap_or_default();
        patch["bootstrap"]["initdb"] = initdb.into_iter().chain([wal]).collect();
    }
    if extras.archive {
        pgbackrest::configure(node, &cluster.sandbox().make("repository")?)?;
        let restore = "--pg1-path={datadir} --tablespace-map-all={tablespaces} --type={type} --target={target} restore";
        patch["quorate"] = json!({"restore_method": backrest(node, restore), "upgrade_hook": backrest(node, "--no-online stanza-upgrade")});
        patch["postgresql"]["parameters"] = json!({"archive_mode": "on", "archive_command": backrest(node, "archive-push %p")});
        patch["postgresql"]["recovery_conf"] = json!({"restore_command": backrest(node, "archive-get %f %p")});
    }
    // The standbys must be cloned with the tablespace: on one machine, its creation would replay into the primary's directory.
    let mut script = format!("psql \"$0\" -c 'CREATE EXTENSION amcheck' && mkdir {}", space(node));
    script.extend(extras.volumes.then(|| format!(" && psql \"$0\" -c \"CREATE TABLESPACE space LOCATION '{}'\"", space(node))));
    script.extend(extras.archive.then(|| format!(" && {}", backrest(node, "stanza-create"))));
    patch["bootstrap"]["post_bootstrap"] = format!("sh -c '{}'", script.replace('\'', r"'\''")).into();
    if extras.old_history {
        let settings = node.settings();
        let options =
            patch["bootstrap"]["initdb"].as_array().or(settings["bootstrap"]["initdb"].as_array()).context("no initdb options")?;
        let [programs, data] = ["bin_dir", "data_dir"].map(|key| settings["postgresql"][key].as_str().unwrap_or_default().to_owned());
        let options = Vec::from_iter(options.iter().filter_map(initdb_argument)).join(" ");
        let command = format!("sh -c '{}' {programs} {data} {options}", OLD_HISTORY.replace('\'', r"'\''"));
        settings::merge(&mut patch, &json!({"bootstrap": {"method": "old", "old": {"command": command, "no_params": true}}}));
    }
    if node.name != cluster.nodes()[0].name {
        patch["bootstrap"] = Value::Null;
    }
    Ok(patch)
}

/// An entry of `bootstrap.initdb` as an argument.
fn initdb_argument(entry: &Value) -> Option<String> {
    let Some((name, value)) = entry.as_object().and_then(|option| option.iter().next()) else {
        return Some(format!("--{}", entry.as_str()?));
    };
    Some(format!("--{name}={}", value.as_str()?))
}

/// Takes a backup, waits for the next second, and returns the primary. pgBackRest compares times in seconds.
pub async fn back_up(cluster: &Cluster) -> Result<&Node> {
    let primary = cluster.leader().await?;
    shell(primary, &backrest(primary, "--compress-type=none backup")).await?;
    let end = primary.ask("SELECT now() + interval '1 s'").await?;
    poll::until("the next second", WAIT_TIMEOUT, async || {
        (primary.ask(&format!("SELECT now() > '{end}'")).await? == "t").then_some(primary).context("not yet")
    })
    .await
}

/// Returns the major version of the running server.
pub async fn major(node: &Node) -> Result<u32> {
    Ok(node.ask("SHOW server_version_num").await?.parse::<u32>()? / 10_000)
}

/// Runs `pg_amcheck --heapallindexed` on every node, in each database that has the extension.
pub async fn amcheck(cluster: &Cluster) -> Result<()> {
    for node in cluster.nodes() {
        // Version 13 has no `pg_amcheck`.
        let programs = postgres::bin_dir_since(major(node).await?.max(14))?;
        let program = node.program(&programs.join("pg_amcheck"));
        let login = postgres::conninfo(node.postgres.address);
        // The `amcheck` extension of version 13 checks only indexes.
        let only_indexes = (major(node).await? == 13).then_some("--index=*");
        let done = program.arguments(["--heapallindexed", "--all", "--maintenance-db", &login]).arguments(only_indexes).run().await?;
        done.success().with_context(|| format!("pg_amcheck on {}", node.name))?;
    }
    Ok(())
}

/// Waits until the agent logs `text` after the first `offset` bytes of its log.
pub async fn eventually_logs(node: &Node, mut offset: usize, text: &str) -> Result<()> {
    poll::every(Duration::from_millis(2), &format!("{} logs {text:?}", node.name), WAIT_TIMEOUT * 2, async || {
        let (mut log, mut rest) = (std::fs::File::open(node.log())?, Vec::new());
        log.seek(std::io::SeekFrom::Start(offset as u64))?;
        offset += log.read_to_end(&mut rest)?.saturating_sub(text.len());
        ensure!(String::from_utf8_lossy(&rest).contains(text), "it has not");
        Ok(())
    })
    .await
}
