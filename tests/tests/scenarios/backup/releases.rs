//! Backup repositories that a release has written.

use anyhow::Result;

use super::generated::{NODES, Shell};
use crate::releases::{self, Release};

/// Recovers a cluster from `repo`, which then takes the new cluster's backups.
async fn recover_every_row(shell: &Shell) -> Result<()> {
    shell.run(&format!("quorate init main {NODES} --from-backup repo --backup-repo repo --reuse-repo --out out; start_all")).await?;
    shell.until("whole 2; last_backup reason | grep first").await?;
    expect_rows_up_to(shell, 3000).await?;
    shell.run("ctl restore main --rehearse").await.map(drop)
}

async fn expect_rows_up_to(shell: &Shell, last: u32) -> Result<()> {
    shell.expect("SELECT count(*), count(DISTINCT n), min(n), max(n) FROM t", &format!("{last}|{last}|1|{last}")).await
}

#[scenario(extended)]
async fn repository_in_the_released_format_recovers_every_row() -> Result<()> {
    let Some(shell) = Shell::open()? else { return Ok(()) };
    for release in releases::WITH_BACKUPS {
        releases::extract(release, "repository", shell.directory())?;
        recover_every_row(&shell).await.map_err(|error| error.context(*release))?;
        shell.run("lose_all; rm -r repo").await?;
    }
    Ok(())
}

/// Tests that run the last release.
mod released {
    use anyhow::ensure;

    use super::*;

    /// Makes the rest of a script use the release's programs.
    const RELEASE: &str = "PATH=$PWD/release:$PATH";

    /// Starts a cluster with the release's programs. Its archive has the rows up to 3000, on two timelines.
    /// The file `time` has a time at which there were 2000.
    async fn start_cluster() -> Result<Option<(Shell, Release)>> {
        let Some(release) = Release::built() else { return Ok(None) };
        let Some(shell) = Shell::open()? else { return Ok(None) };
        shell.run("mkdir release").await?;
        release.install(&shell.directory().join("release"))?;

        shell.run(&format!("{RELEASE}; quorate init main {NODES} --backup-repo repo --out out; start_all")).await?;
        shell.until("whole 2; last_backup reason | grep first").await?;
        shell.run("sql 'CREATE TABLE t AS SELECT generate_series(1, 1000) AS n'").await?;
        // pgBackRest compares whole seconds when it chooses the backup for a time.
        shell.until("[ $(date +%s) -gt $(( $(last_backup ended_ms) / 1000 + 1 )) ]").await?;
        shell.run(&format!("{RELEASE}; ctl switchover --force | grep Successfully")).await?;
        shell.until("whole 2").await?;
        shell.run("sql 'INSERT INTO t SELECT generate_series(1001, 2000)'; sql 'SELECT now()' > time").await?;
        shell.run("sql 'INSERT INTO t SELECT generate_series(2001, 3000)'; archive").await?;
        Ok(Some((shell, release)))
    }

    #[scenario(extended)]
    async fn upgraded_hosts_continue_backups() -> Result<()> {
        let Some((shell, _)) = start_cluster().await? else { return Ok(()) };
        let backup = shell.run("last_backup started_ms").await?;
        for node in ["n1", "n2", "n3"] {
            shell.run(&format!("kill $(cat {node}.pid)")).await?;
            shell.until(&format!("! ps -o stat= -p $(cat {node}.pid) | grep -v Z")).await?;
            shell.run(&format!("start {node} out/{node}/patroni.yml")).await?;
            shell.until(&format!("[ /proc/$(cat {node}.pid)/exe -ef bin/quorate ]; whole 2")).await?;
        }
        shell.run("sql 'INSERT INTO t SELECT generate_series(3001, 4000)'; archive; ctl restore main --rehearse").await?;
        ensure!(shell.run("last_backup started_ms").await? == backup, "the upgrade caused a backup");

        shell.run(r#"ctl restore main --to-time "$(cat time)" --force"#).await?;
        expect_rows_up_to(&shell, 2000).await?;
        shell.until("whole 2; last_backup reason | grep new_data").await.map(drop)
    }

    #[scenario(extended)]
    async fn repository_recovers_every_row() -> Result<()> {
        let Some((shell, release)) = start_cluster().await? else { return Ok(()) };
        shell.run("lose_all").await?;
        release.record("repository", shell.directory(), &["repo"])?;
        recover_every_row(&shell).await
    }
}
