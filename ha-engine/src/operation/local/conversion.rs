//! One run of `pg_upgrade --link` with everything around it. The rehearsal and the upgrade itself share this.

use std::path::Path;

use anyhow::{Result, bail};

use super::consumers::{self, Slot};
use super::installation::Installation;
use super::output::{explain_pg_upgrade, listing};
use super::progress::{Activity, Progress};
use super::scratch::{self, Scratch};
use super::server::Server;
use super::survey::Survey;
use crate::cancel::Cancel;
use crate::postgres::{LocalPostgres, blocking, shown};

/// The old data, and the empty cluster of the new version.
#[derive(Clone, Debug)]
pub(super) struct Conversion {
    pub(super) old: Server,
    pub(super) new: Server,
    pub(super) survey: Survey,
}

impl Conversion {
    /// Creates the new cluster in the scratch `directory`.
    pub(super) async fn prepare(
        postgres: &LocalPostgres,
        [old, new]: [&Installation; 2],
        old_data: &Path,
        directory: &Path,
        cancel: &Cancel,
    ) -> Result<Self> {
        let survey = Survey::of(postgres).await?;
        let scratch = Scratch::new(directory, &survey.user).await?;
        let old = Server::configure(postgres, &scratch, old, old_data).await?;
        let new = Server::configure(postgres, &scratch, new, &directory.join("new")).await?;
        let conversion = Self { old, new, survey };
        conversion.initdb(&conversion.new, cancel).await?;
        Ok(conversion)
    }

    pub(super) async fn initdb(&self, server: &Server, cancel: &Cancel) -> Result<()> {
        let initdb = server.programs.program("initdb").args(self.survey.initdb_options(server.programs.major())).arg(&server.data);
        server.scratch.run("initdb", initdb, cancel).await.map(drop)
    }

    /// Upgrades the old data, and creates `slots` in the new ones.
    pub(super) async fn run(&self, slots: &[Slot], progress: &Progress, cancel: &Cancel) -> Result<()> {
        progress.set(Activity::PgUpgrade(self.new.scratch.directory.clone()));
        self.pg_upgrade(cancel).await?;
        if slots.is_empty() {
            return Ok(());
        }
        progress.say("creating the logical slots");
        self.new.start_for_upgrade(cancel).await?;
        consumers::create(&self.new.login(), slots).await?;
        self.new.stop(cancel).await
    }

    async fn pg_upgrade(&self, cancel: &Cancel) -> Result<()> {
        let Self { old, new, survey } = self;
        let directory = new.scratch.directory.clone();
        let jobs = std::thread::available_parallelism().map_or(1, usize::from).min(8);
        // After a rollback, the archive needs the WAL that the old server writes here.
        let program = (old.client(new.programs.program("pg_upgrade")))
            .args(["--link", &format!("--jobs={jobs}"), "-s", &shown(new.scratch.sockets())])
            .args(["-b", &shown(&old.programs.directory), "-d", &shown(&old.data), "-o", &old.options(survey.archives)])
            .args(["-B", &shown(&new.programs.directory), "-D", &shown(&new.data), "-O", &new.options(false)])
            .args((new.programs.major() >= 15).then_some("--no-sync"));
        // Its `pg_ctl` would give up on a shutdown after a minute, whatever the progress.
        let program = scratch::tagged(&directory, program.env("PGCTLTIMEOUT", "86400"));
        let done = scratch::unless_stuck(&[&old.data, &new.data], async { Ok(program.run(cancel, None).await?) }).await?;
        if done.success() {
            return Ok(());
        }
        tracing::error!("pg_upgrade: {}{}", done.stdout, done.stderr);
        bail!("pg_upgrade failed: {}", blocking(move || explain_pg_upgrade(&(done.stdout + &done.stderr), &directory)).await)
    }
}

/// Says that these table `files` have changed, if there are any.
pub(super) fn describe_changes(files: &[String]) -> Option<String> {
    listing("another program, such as an extension or the hook, has written to these table files during the upgrade", files)
}
