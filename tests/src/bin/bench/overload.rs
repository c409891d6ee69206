//! Checks that the timings of `quorate init` hold on a saturated machine: pgbench on a Raft and an etcd cluster, with CPU and disk hogs.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use tests::StoreKind;
use tests::hosts::Hosts;

use crate::generated::Generated;

/// The MiB that the disk hog writes between two fsyncs. It repeatedly overwrites a file of [`FILE_MIB`].
const BURST_MIB: u64 = 64;
const FILE_MIB: u64 = 2048;

pub(crate) async fn run(ttl: Option<Duration>, span: Duration) -> Result<()> {
    let cores = std::thread::available_parallelism()?.get();
    let settings = ttl.map(|ttl| format!(" --ttl {}", ttl.as_secs())).unwrap_or_default();
    println!(
        "{} min of pgbench with fsync on, {} busy threads and a disk hog, on clusters from `quorate init{settings}`.\n",
        span.as_secs() / 60,
        cores * 2
    );
    let hosts = Hosts::start(&Generated::HOSTS).await?;
    let (raft, etcd) = tokio::try_join!(start(&hosts, StoreKind::Raft, ttl), start(&hosts, StoreKind::Etcd, ttl))?;
    let primaries = tokio::try_join!(raft.eventually_healthy(), etcd.eventually_healthy())?;
    let (done, file) = (Arc::new(AtomicBool::new(false)), tempfile::tempfile()?);
    let (for_disk, for_cpu) = (Arc::clone(&done), || Arc::clone(&done));
    let disk = std::thread::spawn(move || hog_disk(&file, &for_disk));
    for done in std::iter::repeat_with(for_cpu).take(cores * 2) {
        std::thread::spawn(move || while !done.load(Ordering::Relaxed) {});
    }
    let (on_raft, on_etcd) = tokio::join!(load(&raft, primaries.0, span), load(&etcd, primaries.1, span));
    done.store(true, Ordering::Relaxed);
    let written = disk.join().unwrap_or(Ok(0))?;
    println!("disk hog: {} MiB/s", written / span.as_secs().max(1));
    let held = [report("Raft", &raft, on_raft?).await?, report("etcd", &etcd, on_etcd?).await?];
    ensure!(held == [true; 2], "a primary was stopped; try a higher TTL");
    hosts.finish().await
}

async fn start(hosts: &Hosts, store: StoreKind, ttl: Option<Duration>) -> Result<Generated<'_>> {
    let cluster = Generated::start(hosts, store, ttl).await?;
    hosts.run(&cluster.client("pgbench --initialize --scale=5", "")).await?;
    Ok(cluster)
}

/// The result of one pgbench run.
struct Outcome {
    primary: u8,
    /// Whether every client ran to the end.
    is_complete: bool,
    output: String,
}

async fn load(cluster: &Generated<'_>, primary: u8, span: Duration) -> Result<Outcome> {
    // A login on the saturated machine can exceed the timeout in the printed connection string.
    let pgbench = cluster.client(&format!("pgbench --client=8 --time={}", span.as_secs()), "connect_timeout=60");
    let output = cluster.hosts.shell()?.arguments([pgbench]).command().kill_on_drop(true).output().await?;
    Ok(Outcome { primary, is_complete: output.status.success(), output: String::from_utf8_lossy(&output.stdout).into_owned() })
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
async fn report(name: &str, cluster: &Generated<'_>, Outcome { primary, is_complete, output }: Outcome) -> Result<bool> {
    let margin = cluster.lowest_margin(primary).await?;
    let tps = output.lines().find_map(|line| line.strip_prefix("tps = ")?.split('.').next()).unwrap_or("?");
    let in_failsafe = cluster.hosts.log(primary).matches("because failsafe mode is enabled").count();
    let verdict = if is_complete { "no failover, no session lost" } else { "THE PRIMARY WAS STOPPED" };
    println!("{name}: {verdict}; {tps} tps; lowest lease margin {margin:.2} s; {in_failsafe} cycles in failsafe mode");
    Ok(is_complete)
}
