//! Whether the fast profile holds on a saturated machine: pgbench on a Raft and an etcd cluster, beside CPU and disk hogs.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use tests::settings::Times;
use tests::{Agent, Cluster, StoreKind, pgbench};

use crate::incidents::FAST;
use crate::measure;

/// The disk hog writes so many MiB between two calls of fsync, over and over in a file of [`FILE_MIB`].
const BURST_MIB: u64 = 64;
const FILE_MIB: u64 = 2048;

pub(crate) async fn run(ttl: Duration, span: Duration) -> Result<()> {
    let times = Times { ttl, retry_timeout: Duration::from_secs(ttl.as_secs().saturating_sub(1) / 2), ..FAST };
    let cores = std::thread::available_parallelism()?.get();
    println!(
        "{} min of pgbench with fsync on, {} busy threads and a disk hog, at ttl {}.\n",
        span.as_secs() / 60,
        cores * 2,
        ttl.as_secs()
    );
    let (raft, etcd) = tokio::try_join!(start(StoreKind::Raft, times), start(StoreKind::Etcd, times))?;
    let (done, file) = (Arc::new(AtomicBool::new(false)), tempfile::tempfile()?);
    let (for_disk, for_cpu) = (Arc::clone(&done), || Arc::clone(&done));
    let disk = std::thread::spawn(move || hog_disk(&file, &for_disk));
    for done in std::iter::repeat_with(for_cpu).take(cores * 2) {
        std::thread::spawn(move || while !done.load(Ordering::Relaxed) {});
    }
    let (on_raft, on_etcd) = tokio::join!(load(&raft, span), load(&etcd, span));
    done.store(true, Ordering::Relaxed);
    let written = disk.join().unwrap_or(Ok(0))?;
    println!("disk hog: {} MiB/s", written / span.as_secs().max(1));
    let held = [report("Raft", raft, on_raft?).await?, report("etcd", etcd, on_etcd?).await?];
    ensure!(held == [true; 2], "a primary was stopped; try a higher TTL");
    Ok(())
}

async fn start(store: StoreKind, times: Times) -> Result<Cluster> {
    let builder = Cluster::builder().agent(Agent::Quorate).store(store).times(times).dynamic(&measure::fsync_on()).keep_if_failed();
    let cluster = builder.bootstrapped().start_led_by_the_first().await?;
    pgbench::initialize(&cluster, cluster.node("pg1")?, 5).await?;
    Ok(cluster)
}

/// Runs pgbench against the first node. Returns whether every client ran to the end, and its output.
async fn load(cluster: &Cluster, span: Duration) -> Result<(bool, String)> {
    let program = pgbench::program(cluster, cluster.node("pg1")?.postgres.address, &["--client=8", &format!("--time={}", span.as_secs())])?;
    let output = program.command().kill_on_drop(true).output().await?;
    Ok((output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned()))
}

/// Returns how many MiB were written.
fn hog_disk(file: &File, done: &AtomicBool) -> std::io::Result<u64> {
    let (block, mut written) = (vec![1; 1 << 20], 0);
    while !done.load(Ordering::Relaxed) {
        file.write_all_at(&block, (written % FILE_MIB) << 20)?;
        written += 1;
        if written % BURST_MIB == 0 {
            file.sync_all()?;
        }
    }
    Ok(written)
}

/// Prints the result for one store, and returns whether its primary ran throughout.
async fn report(name: &str, cluster: Cluster, (held, output): (bool, String)) -> Result<bool> {
    let metrics = cluster.node("pg1")?.get("/metrics").await?.body;
    let margin =
        metrics.lines().find_map(|line| line.strip_prefix("quorate_lease_margin_min_seconds{")?.rsplit(' ').next()?.parse::<f64>().ok());
    let tps = output.lines().find_map(|line| line.strip_prefix("tps = ")?.split('.').next()).unwrap_or("?");
    let verdict = if held { "no failover, no session lost" } else { "THE PRIMARY WAS STOPPED" };
    println!("{name}: {verdict}; {tps} tps; lowest lease margin {:.2} s", margin.unwrap_or_default());
    if held {
        cluster.finish_unchecked();
    }
    Ok(held)
}
