//! `quoratectl upgrade-postgres` and `quoratectl restore`.

mod adopted;
mod catch_up;
mod kills;
mod rehearsal;
mod released;
mod replication;
mod restore;
mod upgrade;
mod verified_restores;
mod verified_upgrades;

use std::path::PathBuf;

use anyhow::{Result, ensure};
use serde_json::json;
use tests::cluster::Builder;
use tests::cutovers::{Extras, amcheck, back_up, backrest, eventually_logs, major, shell, start};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::process::Finished;
use tests::{Cluster, Node, StoreKind, postgres, skip};

const UPGRADE: [&str; 5] = ["upgrade-postgres", "demo", "--to", "18", "--force"];

/// Three PostgreSQL 15 nodes in synchronous mode, with the path of version 18 configured. `None` if the test cannot run.
fn builder(store: StoreKind) -> Option<Builder> {
    builder_for(store, [15, 18])
}

fn builder_for(store: StoreKind, versions: [u32; 2]) -> Option<Builder> {
    let [old, new] = postgres::bin_dirs_of(versions).inspect_err(|error| skip::report(&error.to_string())).ok()?;
    let builder = Cluster::builder().store(store).long_ttl().postgres_in(&old).dynamic(&json!({"synchronous_mode": true}));
    Some(builder.local(&json!({"quorate": {"bin_dirs": {(versions[1].to_string()): new}}})))
}

/// Waits until `query` returns `expected` on `server`.
async fn eventually_returns(server: &postgres::Server, query: &str, expected: &str) -> Result<()> {
    poll::until(&format!("{query} returns {expected}"), WAIT_TIMEOUT, async || {
        let found = postgres::ask(server, query).await?;
        ensure!(found == expected, "it returns {found}");
        Ok(())
    })
    .await
}

/// Merges `patch` into the configuration file of `node`, and reloads the agents.
async fn reconfigure(cluster: &Cluster, node: &Node, patch: &serde_json::Value) -> Result<()> {
    node.change_file(|file| tests::settings::merge(file, patch))?;
    cluster.ctl(&["reload", "demo", "--force", "--wait"]).await?.success().map(drop)
}

const PLAIN: Extras = Extras { volumes: false, archive: false, old_history: false };
const VOLUMES: Extras = Extras { volumes: true, ..PLAIN };
const ARCHIVE: Extras = Extras { archive: true, ..PLAIN };
const EVERYTHING: Extras = Extras { volumes: true, ..ARCHIVE };

/// Waits until every running node has exactly these `notes`, on the major `version`.
async fn eventually_all_have(cluster: &Cluster, version: u32, notes: &str) -> Result<()> {
    cluster.eventually_settled().await?;
    for node in cluster.nodes().iter().filter(|node| node.is_agent_running()) {
        poll::until(&format!("{} has {notes} on version {version}", node.name), WAIT_TIMEOUT, async || {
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

/// Checks that the command exited with code 1 and printed `text`.
fn refused(done: &Finished, text: &str) -> Result<()> {
    ensure!(done.code == Some(1) && (done.stdout.contains(text) || done.stderr.contains(text)), "expected {text:?}: {done:?}");
    Ok(())
}

/// Returns the siblings of the data directory whose names begin with `prefix`.
fn beside(node: &Node, prefix: &str) -> Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(node.data_dir.with_file_name(""))?.flatten();
    Ok(entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix)).map(|entry| entry.path()).collect())
}

/// Waits until no node has temporary files, or directories of two versions in its tablespace.
async fn eventually_cleaned_up(cluster: &Cluster) -> Result<()> {
    poll::until("the nodes have cleaned up", WAIT_TIMEOUT, async || {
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

/// Waits until `node` is parked: it still has the data from before the operation, and keeps PostgreSQL stopped.
async fn eventually_parked(cluster: &Cluster, node: &Node) -> Result<()> {
    poll::until(&format!("{} is parked", node.name), WAIT_TIMEOUT, async || {
        let list = cluster.ctl(&["list"]).await?.success()?;
        ensure!(list.contains(&format!("last upgrade or restore: {}", node.name)) && node.postmaster().is_none(), "{list}");
        Ok(())
    })
    .await
}

/// Starts `absent` as the only agent, and checks that it does not become leader. Then makes it rejoin with `reinit`.
async fn returns_alone_and_is_reinitialized(cluster: &Cluster, absent: &Node) -> Result<()> {
    // Without `/sync` and a lag limit, only the cutover prevents its promotion.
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
    poll::until("its member key expires", WAIT_TIMEOUT, async || {
        ensure!(cluster.store.get(&cluster.key(&format!("members/{}", node.name))).await?.is_none(), "it exists");
        Ok(())
    })
    .await
}
