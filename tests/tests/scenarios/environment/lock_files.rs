//! Lock files whose PID another process has received after a power failure.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use tests::{Cluster, StoreKind, skip};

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
