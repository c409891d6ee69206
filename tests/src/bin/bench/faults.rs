//! Clusters from `quorate init` under faults: how soon a dead primary is replaced, and whether a live one survives a stalled store.

use std::time::Duration;

use anyhow::{Result, ensure};
use futures::future::select_ok;
use tests::StoreKind;
use tests::hosts::Hosts;
use tests::poll::{self, WAIT_TIMEOUT};
use tokio::time::{Instant, sleep};

use crate::generated::Generated;
use crate::table;

const TARGET: Duration = Duration::from_secs(11);
const DISK_STALL: Duration = Duration::from_secs(5);
/// Longer than `ttl`.
const FREEZE: Duration = Duration::from_secs(15);
/// How long a session continues after a fault. A lease that the fault has broken expires within this time.
const AFTERMATH: Duration = Duration::from_secs(8);

pub(crate) async fn run(rounds: usize, ttl: Option<Duration>) -> Result<()> {
    println!("Clusters from `quorate init` on three hosts each, with fsync on. etcd has three hosts of its own.\n");
    let hosts = Hosts::new(&Generated::HOSTS)?;
    for host in Generated::HOSTS {
        // `fsfreeze` acts on a whole file system, so each host needs its own.
        let disk = hosts.disk(host).display().to_string();
        hosts.run(&format!("truncate -s 2G {disk}.img; mkfs.ext4 -q {disk}.img; mount -o loop {disk}.img {disk}")).await?;
        hosts.power_on(host).await?;
    }
    let (raft, etcd) = tokio::try_join!(measure(&hosts, StoreKind::Raft, rounds, ttl), measure(&hosts, StoreKind::Etcd, rounds, ttl))?;
    ensure!(raft && etcd, "a primary was stopped");
    hosts.finish().await
}

/// Prints the results for one store. Returns whether the primary survived every stall.
async fn measure(hosts: &Hosts, store: StoreKind, rounds: usize, ttl: Option<Duration>) -> Result<bool> {
    let cluster = Generated::start(hosts, store, ttl).await?;
    hosts.run(&cluster.client("psql -c 'CREATE TABLE t ()'", "")).await?;
    let mut outages = Vec::new();
    let mut stalls = 0;
    let mut freezes = 0;
    for round in 0..rounds {
        stalls += usize::from(survives(&cluster, stall_all_disks(&cluster)).await?);
        let leader = non_primary_store_leader(&cluster).await?;
        freezes += usize::from(survives(&cluster, freeze(hosts, leader)).await?);
        outages.push(power_loss(&cluster, round).await?);
    }
    let name = store.name();
    let seconds = Vec::from_iter(outages.iter().map(|outage| format!("{:.1}", outage.as_secs_f64()))).join(", ");
    let verdict = table::verdict(outages.iter().all(|outage| *outage <= TARGET), &format!("≤ {} s", TARGET.as_secs()));
    println!("{name}: another node commits {seconds} s after a power loss  {verdict}");
    println!("{name}: every disk stalls for {} s, and the primary survives {stalls} of {rounds}", DISK_STALL.as_secs());
    println!("{name}: the store's leader freezes for {} s, and the primary survives {freezes} of {rounds}", FREEZE.as_secs());
    Ok(stalls == rounds && freezes == rounds)
}

/// Returns the time from the primary's power loss to a commit on another node. On Raft, the primary's host also leads the store in every
/// other round.
async fn power_loss(cluster: &Generated<'_>, round: usize) -> Result<Duration> {
    let hosts = cluster.hosts;
    let primary = cluster.eventually_healthy().await?;
    let others = Vec::from_iter(cluster.nodes.into_iter().filter(|&host| host != primary));
    if cluster.store_nodes == cluster.nodes {
        let leader = if round.is_multiple_of(2) { primary } else { others[0] };
        hosts.until(&cluster.control_tool(&format!("raft transfer n{leader}"))).await?;
    }
    // The fault may come at any point of the HA loop's cycle.
    sleep(Duration::from_millis(fastrand::u64(2000..4000))).await;
    let began = Instant::now();
    hosts.power_off(primary).await?;
    let commit_on = async |host: &u8| {
        let insert = cluster.client("psql -c 'INSERT INTO t DEFAULT VALUES'", &format!("host={} port=5432", hosts.address(*host)));
        poll::until("a commit", WAIT_TIMEOUT, async || hosts.run(&insert).await).await.map(|_| *host)
    };
    let (winner, _) = select_ok(others.iter().map(|host| Box::pin(commit_on(host)))).await?;
    let outage = began.elapsed();
    if outage > TARGET {
        let log = hosts.log(winner);
        let tail = Vec::from_iter(log.lines().skip(log.lines().count().saturating_sub(30))).join("\n");
        eprintln!("{}: host {winner} committed after {outage:.1?}\n{tail}", cluster.name);
    }
    hosts.power_on(primary).await?;
    Ok(outage)
}

/// Whether one session commits from before the fault until well after it.
async fn survives(cluster: &Generated<'_>, fault: impl Future<Output = Result<()>>) -> Result<bool> {
    cluster.eventually_healthy().await?;
    let stop = format!("{}.stop", cluster.name);
    let statements = format!("until [ -e {stop} ]; do echo 'INSERT INTO t DEFAULT VALUES;'; sleep 0.2; done");
    let script = format!("rm -f {stop}; {statements} | ({})", cluster.client("psql -q -v ON_ERROR_STOP=1", ""));
    let inject = async {
        sleep(Duration::from_millis(fastrand::u64(1000..3000))).await;
        let outcome = fault.await;
        sleep(AFTERMATH).await;
        cluster.hosts.run(&format!("touch {stop}")).await.and(outcome)
    };
    let (session, injected) = tokio::join!(cluster.hosts.run(&script), inject);
    injected.map(|()| session.is_ok())
}

async fn stall_all_disks(cluster: &Generated<'_>) -> Result<()> {
    let mut all = [cluster.nodes, cluster.store_nodes].concat();
    all.sort_unstable();
    all.dedup();
    let stall = |host: u8| {
        let disk = cluster.hosts.disk(host).display().to_string();
        format!("(fsfreeze -f {disk}; trap 'fsfreeze -u {disk}' EXIT; sleep {}) & pids+=($!)\n", DISK_STALL.as_secs())
    };
    let script = String::from_iter(all.into_iter().map(stall)) + r#"for pid in "${pids[@]}"; do wait $pid; done"#;
    cluster.hosts.run(&script).await.map(drop)
}

/// Returns the host that leads the store. On Raft, leadership is first moved to a synchronous standby's host, which is the worst case
/// apart from the primary's.
async fn non_primary_store_leader(cluster: &Generated<'_>) -> Result<u8> {
    let hosts = cluster.hosts;
    cluster.eventually_healthy().await?;
    if cluster.store_nodes == cluster.nodes {
        let standby = hosts.until(&cluster.control_tool(r"list | grep -oP '^\| n\K\d+(?= .* Quorum Standby )' | sed -n 1p")).await?;
        hosts.until(&cluster.control_tool(&format!("raft transfer n{standby}"))).await?;
        return Ok(standby.parse()?);
    }
    let leads = |host: u8| format!("if curl -s http://$H{host}:2379/metrics | grep -q '^etcd_server_is_leader 1'; then echo {host}; fi\n");
    Ok(hosts.until(&format!("({}) | grep .", String::from_iter(cluster.store_nodes.map(leads)))).await?.parse()?)
}

/// Suspends every process of a host for [`FREEZE`].
async fn freeze(hosts: &Hosts, host: u8) -> Result<()> {
    hosts.run_on(host, &format!("kill -STOP -1; sleep {}; kill -CONT -1", FREEZE.as_secs())).await.map(drop)
}
