//! Measures how long clients are held during a major upgrade from PostgreSQL 15 to 18, compared with the same steps run manually.

use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use serde_json::json;
use tests::cluster::Builder;
use tests::pgbench::{self, Load};
use tests::pooler::Pooler;
use tests::{Agent, Cluster, Node, postgres};

use crate::clients::{eventually_has_candidate, on_all, write_routes};
use crate::floor::Servers;
use crate::measure::{self, Plan};
use crate::table;

const LOAD: [&str; 2] = ["--client=4", "--rate=100"];

/// Runs the benchmark and prints the results. A client error or a lost row fails the run, but a missed target does not.
pub(crate) async fn run(plan: &Plan) -> Result<()> {
    let (scales, rounds) = plan.loaded;
    let [old, new] = postgres::bin_dirs_of([15, 18])?;
    println!("Upgrades from PostgreSQL 15 to 18 under `pgbench {}` through PgBouncer; medians of {rounds}.", LOAD.join(" "));
    println!("Three nodes in synchronous mode, ttl 30, loop_wait 10, one etcd, loopback, fsync on.");
    println!("The floor is the same steps by hand. It copies the new files locally, and resumes when the standbys stream.");
    for &scale in scales {
        let builder = measure::builder(Agent::Quorate).postgres_in(&old).dynamic(&pgbench::settings(scale));
        // The floor's new control file records the default `max_connections`, and a standby does not start with a lower value.
        let builder = builder.dynamic(&json!({"postgresql": {"parameters": {"max_connections": 100}}}));
        let (mut ours, mut floor) = (Vec::new(), Vec::new());
        for _ in 0..rounds {
            ours.push(with_agents(builder.clone(), scale, &new).await?);
            floor.push(manual(builder.clone(), scale, [&old, &new]).await?);
        }
        println!("\nscale {scale}: Quorate {}; floor {}", measure::in_millis(&ours), measure::in_millis(&floor));
        print!("{}", table::holds(&[(&format!("scale {scale}"), measure::median(ours))], measure::median(floor)));
    }
    Ok(())
}

async fn with_agents(builder: Builder, scale: u32, new: &Path) -> Result<Duration> {
    let builder = builder.dynamic(&json!({"synchronous_mode": true})).local(&json!({"quorate": {"bin_dirs": {"18": new}}}));
    let cluster = measure::with_tables(builder, scale).await?;
    eventually_has_candidate(&cluster, true).await?;
    let pooler = Pooler::start(&cluster, 1).await?;
    let load = Load::start_on(&cluster, pooler.address, "postgres", &LOAD).await?;
    cluster.ctl(&["upgrade-postgres", "demo", "--to", "18", "--force"]).await?.success()?;
    hold_of(load, cluster).await
}

async fn manual(builder: Builder, scale: u32, [old, new]: [&Path; 2]) -> Result<Duration> {
    let mut servers = Servers::with_tables(builder, scale).await?;
    let poolers = [Pooler::prepare(&servers.cluster, 1)?];
    write_routes(&poolers, servers.primary())?;
    poolers[0].start_pgbouncer().await?;
    let consoles = [poolers[0].connect("pgbouncer").await?];
    let load = Load::start_on(&servers.cluster, poolers[0].address, "postgres", &LOAD).await?;
    servers.initdb(new, &new_data(servers.primary())).await?;
    for node in servers.cluster.nodes() {
        node.change_file(|file| file["postgresql"]["bin_dir"] = json!(new))?;
        node.execute("CHECKPOINT").await?;
    }
    nix::unistd::sync();

    on_all(&consoles, "PAUSE").await?;
    servers.stop(&[0]).await?;
    servers.stop(&[1, 2]).await?;
    let primary = servers.primary();
    let upgrade = primary.program(&new.join("pg_upgrade")).arguments(["--link", "--jobs=2", "--no-sync", "-U", postgres::SUPERUSER.0]);
    let places =
        [("-b", old), ("-d", &primary.data_dir), ("-D", &new_data(primary))].map(|(option, path)| format!("{option}{}", path.display()));
    upgrade.arguments(places).run().await?.success()?;
    let places = |node: &Node| [node.data_dir.clone(), new_data(node)];
    let pairs = servers.cluster.others(primary).map(|standby| (places(primary), places(standby)));
    let linked = try_join_all(pairs.map(|(primary, standby)| tokio::task::spawn_blocking(move || link(&primary, &standby)))).await?;
    linked.into_iter().collect::<Result<()>>()?;
    for node in servers.cluster.nodes() {
        fs::rename(&node.data_dir, node.directory.join("old"))?;
        fs::rename(new_data(node), &node.data_dir)?;
    }
    nix::unistd::sync();
    servers.start_primary().await?;
    servers.rejoin().await?;
    on_all(&consoles, "RESUME").await?;
    hold_of(load, servers.cluster).await
}

fn new_data(node: &Node) -> PathBuf {
    node.directory.join("new")
}

/// Gives a standby's `new` directory a link wherever the primary has one, and a copy of the other files, as `rsync --hard-links` does.
fn link([source, upgraded]: &[PathBuf; 2], [old, new]: &[PathBuf; 2]) -> Result<()> {
    let sources: HashMap<_, _> = walk(source)?.into_iter().map(|(path, file)| (file.ino(), old.join(path))).collect();
    for (path, file) in walk(upgraded)? {
        let target = new.join(&path);
        match sources.get(&file.ino()).filter(|own| own.exists()) {
            Some(own) => fs::hard_link(own, &target)?,
            None if file.is_dir() => fs::create_dir(&target).and_then(|()| fs::set_permissions(&target, file.permissions()))?,
            None => drop(fs::copy(upgraded.join(path), &target)?),
        }
        chown(target, Some(file.uid()), Some(file.gid()))?;
    }
    Ok(())
}

/// Returns the relative paths under `root` with their metadata, parents first.
fn walk(root: &Path) -> Result<Vec<(PathBuf, fs::Metadata)>> {
    let (mut open, mut found) = (vec![PathBuf::new()], Vec::new());
    while let Some(path) = open.pop() {
        let file = root.join(&path).metadata()?;
        if file.is_dir() {
            open.extend(fs::read_dir(root.join(&path))?.flatten().map(|entry| path.join(entry.file_name())));
        }
        found.push((path, file));
    }
    Ok(found)
}

/// Ends the run, and returns the longest time in which no transaction completed.
async fn hold_of(load: Load, cluster: Cluster) -> Result<Duration> {
    load.eventually_progresses().await?;
    let outcome = load.finish().await?;
    ensure!(outcome.failed == 0 && outcome.aborted.is_none(), "clients saw errors: {:?}", outcome.aborted);
    let rows = cluster.nodes()[0].ask("SELECT count(*) FROM pgbench_history WHERE version() LIKE 'PostgreSQL 18%'").await?;
    ensure!(rows == outcome.completed.len().to_string(), "PostgreSQL 18 has {rows} rows of {}", outcome.completed.len());
    cluster.finish_unchecked();
    Ok(outcome.holds(&[SystemTime::UNIX_EPOCH])[0])
}
