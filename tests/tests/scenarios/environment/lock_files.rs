//! Lock files whose PID another process has received after a power failure, and a deleted record of the lease guard.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::settings::Times;
use tests::{Cluster, Loss, StoreKind, shared_memory, skip};

use crate::rejoin::{UNREPLICATED, diverge};

/// `postmaster.pid` blocks the crash recovery, and the socket's lock file blocks the start after the rewind.
/// Covered in CI by `lock_file_is_removed_only_if_no_server_can_own_it`.
#[scenario(extended(etcd))]
async fn former_primary_rejoins_although_its_pid_is_reused(store: StoreKind) -> Result<()> {
    if skip::unless_quorate("Patroni leaves the lock file of the socket")? {
        return Ok(());
    }
    let cluster = Cluster::builder().store(store).with_links().start().await?;
    let old = diverge(&cluster).await?;
    let created = old.data_created_at()?;
    let mut others = Vec::new();
    for lock_file in [old.data_dir.join("postmaster.pid"), old.directory.join(format!(".s.PGSQL.{}.lock", old.postgres.address.port()))] {
        let other = old.program(Path::new("sleep")).arguments(["600"]).spawn(&old.directory.join("sleep.log"))?;
        let text = fs::read_to_string(&lock_file)?;
        let (_, rest) = text.split_once('\n').context("the lock file is empty")?;
        fs::write(&lock_file, format!("{}\n{rest}", other.id().context("sleep has exited")?))?;
        others.push(other);
    }

    old.start()?;

    cluster.eventually_returns(old).await?;
    ensure!(old.data_created_at()? == created, "{} was cloned instead of rewound", old.name);
    ensure!(!old.read_log().contains("already exists"), "PostgreSQL has met a lock file");
    for mut other in others {
        ensure!(other.try_wait()?.is_none(), "the other process was terminated");
        other.kill().await?;
    }
    cluster.finish(UNREPLICATED).await
}

/// A guard with a deleted record could not be relieved, and stopped the primary of the next agent.
#[scenario(extended(etcd), safety)]
async fn lease_guard_gets_a_new_record_after_remove_ipc(store: StoreKind) -> Result<()> {
    if skip::unless_quorate("Patroni has no lease guard")? {
        return Ok(());
    }
    let cluster = Cluster::builder().store(store).members(2).times(Times::steady()).start().await?;
    let leader = cluster.leader().await?;
    let (postmaster, mut guards) = (leader.postmaster(), leader.guards());
    let mut eventually_has_one_new_guard = async || {
        let replaced = poll::until("a new guard is the only one", WAIT_TIMEOUT, async || {
            let now = leader.guards();
            ensure!(now.len() == 1 && now != guards, "{guards:?}, {now:?}");
            Ok(now)
        });
        guards = replaced.await?;
        anyhow::Ok(())
    };

    shared_memory::release_records_below(&leader.directory);

    eventually_has_one_new_guard().await?;
    leader.kill_agent().await?;
    leader.start()?;
    eventually_has_one_new_guard().await?;
    cluster.eventually_leads(leader).await?;
    ensure!(leader.postmaster() == postmaster, "PostgreSQL was stopped");
    leader.signal_agent(Signal::SIGSTOP)?;
    cluster.eventually_leader_other_than(leader).await?;
    ensure!(leader.postmaster().is_none(), "the guard has not stopped the primary");
    leader.signal_agent(Signal::SIGCONT)?;
    cluster.eventually_returns(leader).await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}
