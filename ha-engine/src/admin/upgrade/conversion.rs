//! Runs `pg_upgrade --link` and the steps around it. Used by both the rehearsal and the real upgrade.

use std::path::Path;

use anyhow::{Result, bail};

use super::indexes::Baseline;
use crate::admin::local::consumers;
use crate::admin::local::consumers::Slot;
use crate::admin::local::installation::Installation;
use crate::admin::local::output::{explain_pg_upgrade, listing, warnings_of_pg_upgrade};
use crate::admin::local::progress::{Activity, Progress};
use crate::admin::local::scratch;
use crate::admin::local::scratch::Scratch;
use crate::admin::local::server::Server;
use crate::admin::local::survey::Survey;
use crate::admin::local::tree;
use crate::admin::until_cancelled;
use crate::cancel::Cancel;
use crate::postgres::datadir::markers::indexes;
use crate::postgres::{LocalPostgres, blocking, path_text};

/// The old data, and the empty cluster of the new version.
#[derive(Clone, Debug)]
pub(super) struct Conversion {
    pub(super) old: Server,
    pub(super) new: Server,
    pub(super) survey: Survey,
}

/// The messages for the operator about an upgrade.
#[derive(Debug)]
pub(super) struct Report {
    /// The notes, which are the same for the rehearsal and the upgrade unless the schema has changed in between.
    pub(super) notes: Vec<String>,
    /// The warning to repeat when the upgrade has ended.
    pub(super) reminder: Option<String>,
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

    /// Upgrades the old data, creates `slots` in the new data, and writes the list of outdated indexes to the new data directory.
    pub(super) async fn run(&self, slots: &[Slot], baseline: &Baseline, progress: &Progress, cancel: &Cancel) -> Result<Report> {
        progress.set(Activity::PgUpgrade(self.new.scratch.directory.clone()));
        let warnings = self.pg_upgrade(cancel).await?;

        progress.set_text("examining the indexes, and creating any logical slots");
        self.new.start_for_upgrade(cancel).await?;
        let (login, versions) = (self.new.login(), (self.old.programs.version, self.new.programs.version));
        let outdated = until_cancelled(cancel, baseline.outdated(&login, versions)).await??;
        consumers::create(&login, slots).await?;
        self.new.stop(cancel).await?;

        let (data, entries) = (self.new.data.clone(), outdated.entries());
        if !entries.is_empty() {
            blocking(move || indexes::write(&data, entries)).await?;
        }
        Ok(Report { notes: [warnings, outdated.notes()].concat(), reminder: outdated.reminder() })
    }

    /// Runs `pg_upgrade`, and returns its warnings.
    async fn pg_upgrade(&self, cancel: &Cancel) -> Result<Vec<String>> {
        let Self { old, new, survey } = self;
        let directory = new.scratch.directory.clone();
        let jobs = std::thread::available_parallelism().map_or(1, usize::from).min(8);
        // After a rollback, the archive needs the WAL that the old server writes here. `--retain` keeps the report files.
        let program = (old.client(new.programs.program("pg_upgrade")))
            .args(["--link", "--retain", &format!("--jobs={jobs}"), "-s", &path_text(new.scratch.sockets())])
            .args(["-b", &path_text(&old.programs.directory), "-d", &path_text(&old.data), "-o", &old.options(survey.archives)])
            .args(["-B", &path_text(&new.programs.directory), "-D", &path_text(&new.data), "-O", &new.options(false)])
            .args((new.programs.major() >= 15).then_some("--no-sync"));
        // By default, the `pg_ctl` that it runs would time out after a minute of shutdown, regardless of progress.
        let program = scratch::tagged(&directory, program.env("PGCTLTIMEOUT", "86400").in_english());
        let done = scratch::unless_stuck(&[&old.data, &new.data], async { Ok(program.run(cancel, None).await?) }).await?;
        if done.success() {
            let logs = new.data.join("pg_upgrade_output.d");
            let read = move || {
                let warnings = warnings_of_pg_upgrade(&format!("{}\n\n{}", done.stdout, done.stderr), &directory);
                tree::remove(&logs).map(|()| warnings)
            };
            return Ok(blocking(read).await?);
        }
        tracing::error!("pg_upgrade: {}{}", done.stdout, done.stderr);
        bail!("pg_upgrade failed: {}", blocking(move || explain_pg_upgrade(&(done.stdout + &done.stderr), &directory)).await)
    }
}

/// Returns the message that these table `files` have changed, or `None` if the list is empty.
pub(super) fn describe_changes(files: &[String]) -> Option<String> {
    listing("another program, such as an extension or the hook, has written to these table files during the upgrade", files)
}
