//! `quoratectl upgrade-postgres` and `quoratectl restore`.

mod adopted;
mod kills;
mod released;
mod restore;
mod upgrade;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tests::cluster::Builder;
use tests::poll::{self, PATIENCE};
use tests::process::Finished;
use tests::{Cluster, Node, StoreKind, pgbackrest, postgres, settings, skip};

const UPGRADE: [&str; 5] = ["upgrade-postgres", "demo", "--to", "18", "--force"];

/// Three nodes of PostgreSQL 15 in synchronous mode, which know where 18 is. `None` if the test cannot run.
fn builder(store: StoreKind) -> Option<Builder> {
    let [old, new] = postgres::bin_dirs_of([15, 18]).inspect_err(|error| skip::report(&error.to_string())).ok()?;
    let builder = Cluster::builder().store(store).unhurried().postgres_in(&old).dynamic(&json!({"synchronous_mode": true}));
    Some(builder.local(&json!({"quorate": {"bin_dirs": {"18": new}}})))
}

/// What the nodes have besides their data directories.
#[derive(Clone, Copy)]
struct Extras {
    /// A tablespace and a WAL directory, at another path on each node.
    volumes: bool,
    /// An archive and a restore method with pgBackRest.
    archive: bool,
}

const PLAIN: Extras = Extras { volumes: false, archive: false };
const VOLUMES: Extras = Extras { volumes: true, ..PLAIN };
const ARCHIVE: Extras = Extras { archive: true, ..PLAIN };
const EVERYTHING: Extras = Extras { volumes: true, archive: true };

/// Debian's stable pgBackRest does not know PostgreSQL 18, so a node that can be upgraded gets a newer one.
fn backrest(node: &Node, arguments: &str) -> String {
    let command = pgbackrest::command(node, arguments);
    if node.settings()["quorate"]["bin_dirs"].is_null() {
        return command;
    }
    format!("{}/pgbackrest/bin/{command}", store_servers::directory().display())
}

async fn shell(node: &Node, script: &str) -> Result<String> {
    node.program(Path::new("/bin/sh")).arguments(["-c", script]).run().await?.success()
}

/// Starts the cluster, led by its first node, with a table `notes`.
async fn start(builder: Builder, extras: Extras) -> Result<Cluster> {
    let cluster = builder.assemble().await?;
    let space = |node: &Node| node.directory.join("space").display().to_string();
    let first = &cluster.nodes()[0];
    for node in cluster.nodes() {
        let mut patch = json!({});
        if extras.volumes {
            let wal = json!({"waldir": node.directory.join("wal")});
            let mappings = cluster.others(node).map(|other| json!({"tablespace-mapping": format!("{}={}", space(other), space(node))}));
            patch["postgresql"]["basebackup"] = mappings.chain([wal.clone(), json!({"checkpoint": "fast"})]).collect();
            patch["bootstrap"]["initdb"] = json!([{"encoding": "UTF8"}, {"locale": "C.UTF-8"}, "data-checksums", wal]);
        }
        if extras.archive {
            pgbackrest::configure(node, &cluster.sandbox().make("repository")?)?;
            let restore = "--pg1-path={datadir} --tablespace-map-all={tablespaces} --type={type} --target={target} restore";
            patch["quorate"] =
                json!({"restore_method": backrest(node, restore), "upgrade_hook": backrest(node, "--no-online stanza-upgrade")});
            patch["postgresql"]["parameters"] = json!({"archive_mode": "on", "archive_command": backrest(node, "archive-push %p")});
            patch["postgresql"]["recovery_conf"] = json!({"restore_command": backrest(node, "archive-get %f %p")});
        }
        // The standbys must be cloned with the tablespace: on one machine, its creation would replay into the primary's directory.
        let mut script = format!("psql \"$0\" -c 'CREATE EXTENSION amcheck' && mkdir {}", space(node));
        script.extend(extras.volumes.then(|| format!(" && psql \"$0\" -c \"CREATE TABLESPACE space LOCATION '{}'\"", space(node))));
        script.extend(extras.archive.then(|| format!(" && {}", backrest(node, "stanza-create"))));
        patch["bootstrap"]["post_bootstrap"] = format!("sh -c '{}'", script.replace('\'', r"'\''")).into();
        if node.name != first.name {
            patch["bootstrap"] = Value::Null;
        }
        node.change_file(|file| settings::merge(file, &patch))?;
    }
    cluster.start_all()?;
    cluster.eventually_settled().await?;
    poll::until("a standby is synchronous", PATIENCE, async || {
        let members = first.get("/cluster").await?.body;
        ensure!(members.contains("sync_standby") || members.contains("quorum_standby"), "{members}");
        Ok(())
    })
    .await?;
    let place = if extras.volumes { "TABLESPACE space" } else { "" };
    first.execute(&format!("CREATE TABLE notes (note text PRIMARY KEY) {place}; INSERT INTO notes VALUES ('first')")).await?;
    Ok(cluster)
}

/// Waits until every running node has exactly these `notes`, on the major `version`.
async fn eventually_all_have(cluster: &Cluster, version: u32, notes: &str) -> Result<()> {
    cluster.eventually_settled().await?;
    for node in cluster.nodes().iter().filter(|node| node.is_agent_running()) {
        poll::until(&format!("{} has {notes} on version {version}", node.name), PATIENCE, async || {
            let found = (major(node).await?, notes_of(node).await?);
            ensure!(found == (version, notes.to_owned()), "{found:?}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

async fn notes_of(node: &Node) -> Result<String> {
    node.ask("SELECT string_agg(note, ' ' ORDER BY note) FROM notes").await
}

async fn major(node: &Node) -> Result<u32> {
    Ok(node.ask("SHOW server_version_num").await?.parse::<u32>()? / 10_000)
}

async fn amcheck(cluster: &Cluster) -> Result<()> {
    for node in cluster.nodes() {
        // Version 13 has no `pg_amcheck`.
        let programs = postgres::bin_dir_since(major(node).await?.max(14))?;
        let program = node.program(&programs.join("pg_amcheck"));
        let done = program.arguments(["--heapallindexed", &postgres::conninfo(node.postgres.address)]).run().await?;
        done.success().with_context(|| format!("pg_amcheck on {}", node.name))?;
    }
    Ok(())
}

/// Fails unless the command has failed with `text`.
fn refused(done: &Finished, text: &str) -> Result<()> {
    ensure!(done.code == Some(1) && (done.stdout.contains(text) || done.stderr.contains(text)), "expected {text:?}: {done:?}");
    Ok(())
}

/// The entries beside the data directory whose names begin with `prefix`.
fn beside(node: &Node, prefix: &str) -> Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(node.data_dir.with_file_name(""))?.flatten();
    Ok(entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix)).map(|entry| entry.path()).collect())
}

/// Waits until no node has temporary files, or two versions in its tablespace.
async fn eventually_tidy(cluster: &Cluster) -> Result<()> {
    poll::until("the nodes have cleaned up", PATIENCE, async || {
        for node in cluster.nodes() {
            let mut left = [beside(node, "data.operation")?, beside(node, "data.rehearsal")?].concat();
            left.extend(
                ["wal/quorate.new", "wal/quorate.former"].map(|name| node.directory.join(name)).into_iter().filter(|it| it.exists()),
            );
            left.extend(std::fs::read_dir(node.directory.join("space")).into_iter().flatten().flatten().skip(1).map(|entry| entry.path()));
            ensure!(left.is_empty(), "{left:?}");
        }
        Ok(())
    })
    .await
}

/// Waits until the agent logs `text` after the first `offset` bytes of its log.
async fn eventually_logs(node: &Node, mut offset: usize, text: &str) -> Result<()> {
    use std::io::{Read as _, Seek as _};
    poll::every(Duration::from_millis(2), &format!("{} logs {text:?}", node.name), PATIENCE * 2, async || {
        let (mut log, mut rest) = (std::fs::File::open(node.log())?, Vec::new());
        log.seek(std::io::SeekFrom::Start(offset as u64))?;
        offset += log.read_to_end(&mut rest)?.saturating_sub(text.len());
        ensure!(String::from_utf8_lossy(&rest).contains(text), "it has not");
        Ok(())
    })
    .await
}

/// Waits until `node` keeps its former data stopped.
async fn eventually_parked(cluster: &Cluster, node: &Node) -> Result<()> {
    poll::until(&format!("{} is parked", node.name), PATIENCE, async || {
        let list = cluster.ctl(&["list"]).await?.success()?;
        ensure!(list.contains(&format!("last upgrade or restore: {}", node.name)) && node.postmaster().is_none(), "{list}");
        Ok(())
    })
    .await
}

/// Starts `absent` as the only agent, and checks that it does not lead. It then rejoins by `reinit`.
async fn returns_alone_and_is_reinitialized(cluster: &Cluster, absent: &Node) -> Result<()> {
    // Without `/sync` and a lag limit, only the cutover keeps it out.
    cluster.patch_config(&json!({"synchronous_mode": false, "maximum_lag_on_failover": 1_i64 << 40})).await?;
    let leader = cluster.leader().await?;
    for node in cluster.others(leader).filter(|node| node.is_agent_running()).chain([leader]) {
        node.stop().await?;
    }
    absent.start()?;
    eventually_parked(cluster, absent).await?;
    for _ in 0..3 {
        eventually_logs(absent, absent.read_log().len(), "stays stopped until").await?;
    }
    ensure!(absent.send("POST", "/restart", &json!({})).await?.status != 200 && absent.postmaster().is_none());
    ensure!(cluster.store.get(&cluster.key("leader")).await?.is_none());
    cluster.start_all()?;
    cluster.leader().await?;
    cluster.ctl(&["reinit", "demo", &absent.name, "--force", "--wait"]).await?.success().map(drop)
}

/// Stops the agent of `node`, and waits until its member key has expired.
async fn leave(cluster: &Cluster, node: &Node) -> Result<()> {
    node.stop().await?;
    poll::until("its member key expires", PATIENCE, async || {
        ensure!(cluster.store.get(&cluster.key(&format!("members/{}", node.name))).await?.is_none(), "it exists");
        Ok(())
    })
    .await
}
