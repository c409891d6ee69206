//! One node's part of a major upgrade.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use dcs_core::Deadline;
use dcs_core::model::{Lsn, Timeline};
use tokio::time::Instant;

use super::installation::Installation;
use super::scratch::{self, Scratch};
use super::survey::{self, Survey};
use super::{Node, Work, bundle, swap, tree};
use crate::cancel::Cancel;
use crate::postgres::datadir::wal;
use crate::postgres::preflight::{LIBRARIES, why_unusable};
use crate::postgres::process::runner::Program;
use crate::postgres::{PROGRAM, blocking, shown};
use crate::types::observation::Monitor;
use crate::types::operation::{Digest, Identity};
use crate::types::request::Assessment;

/// The time limit of `quorate.upgrade_hook`. Clients are held meanwhile.
const HOOK: Duration = Duration::from_secs(60);

/// How long a standby may replay nothing before it counts as behind.
const REPLAY_STALL: Duration = Duration::from_secs(3);

/// What the hold takes besides `pg_upgrade` and the transfer of its files.
const STOP_AND_START: Duration = Duration::from_secs(2);

/// PgBouncer's default `query_wait_timeout`, in seconds.
const QUERY_WAIT_TIMEOUT: u64 = 120;

/// The time limit of `ANALYZE` in one database.
const ANALYZE: Duration = Duration::from_secs(24 * 60 * 60);

impl Node {
    /// Checks this node in the rehearsal's directory. The primary, which gets `members`, also rehearses.
    pub(super) async fn assess_upgrade(&self, to: u32, members: Option<&[String]>, work: Work<'_>) -> Result<Assessment> {
        let old = self.installed(work).await?;
        ensure!(to > old.major(), "it runs PostgreSQL {}, and {to} is no later major version", old.major());
        let (new, survey) = (self.find(to, work).await?, Survey::of(&self.postgres).await?);
        self.on_disk(move |places| places.check_tablespaces(to)).await?;
        let scratch = Scratch::new(&self.places().await.rehearsal, &survey.user, &survey.parameters).await?;
        let data = scratch.directory.join("new");
        initdb(&scratch, &new, &survey, &data, work.cancel).await?;
        let libraries = survey::everywhere(&self.postgres, LIBRARIES).await?;
        let tried = self.postgres.try_version(new.directory.join("postgres"), new.version, &data, &libraries).await;
        let ignored =
            tried.map_err(|error| anyhow!("PostgreSQL {to} would fail: {error}; install what is missing, or remove the setting"))?;
        let mut found = match members {
            Some(members) => survey::assess_upgrade(&self.postgres, (old.major(), to), members).await?,
            None => survey::assess_standby(&self.postgres).await?,
        };
        found.losses.extend(survey::listing(&format!("these parameters, which PostgreSQL {to} does not accept"), &ignored));
        if members.is_some() {
            self.assess_archive(&survey, &mut found, work).await;
        }
        if members.is_some() && found.problems.is_empty() {
            self.rehearse(&scratch, [&old, &new], &survey, &mut found, work.cancel).await.context("the rehearsal on the schema failed")?;
        }
        Ok(found)
    }

    async fn assess_archive(&self, survey: &Survey, found: &mut Assessment, work: Work<'_>) {
        let has_archive = survey.archives || !self.postgres.restore_commands().is_empty();
        found.notes.extend(has_archive.then(|| "take a new backup afterwards: the existing ones hold the old version".to_owned()));
        match work.settings.upgrade_hook.clone() {
            Some(hook) => {
                let unusable = blocking(move || why_unusable(&hook.program)).await;
                found.problems.extend(unusable.map(|error| format!("`quorate.upgrade_hook` cannot run: {error}")));
            }
            None if has_archive => found.problems.push(
                "the new version reuses WAL file names, so it needs its own archive; set `quorate.upgrade_hook` to a command that \
                 switches the archive, such as `pgbackrest --stanza=NAME --no-online stanza-upgrade`, and reload"
                    .to_owned(),
            ),
            None => {}
        }
    }

    /// Upgrades a copy of the schema. `pg_upgrade --check` would miss, for example, a view on a removed catalog column.
    async fn rehearse(
        &self,
        scratch: &Scratch,
        [old, new]: [&Installation; 2],
        survey: &Survey,
        found: &mut Assessment,
        cancel: &Cancel,
    ) -> Result<()> {
        let (copy, login) = (scratch.directory.join("copy"), self.postgres.superuser_handover().await);
        let options =
            "--schema-only --no-tablespaces --no-subscriptions --no-role-passwords --no-password --no-sync --lock-wait-timeout=60s";
        let dump = old.program("pg_dumpall").args(options.split(' ')).args(["--file=schema.sql", "--dbname", &login.connstring]);
        scratch.run("pg_dumpall", login.give_to(dump), cancel).await?;
        initdb(scratch, old, survey, &copy, cancel).await?;
        drop(scratch.start(old, &copy, "-c fsync=off", cancel).await?);
        let load = scratch.client(old.program("psql")).args(["-Xq", "--file=schema.sql", "--output=/dev/null", "postgres"]);
        let complaints = scratch.run("psql", load, cancel).await?.stderr;
        // The dump creates the first role again.
        if let Some(error) = complaints.lines().find(|line| line.contains("ERROR:") && !line.ends_with("already exists")) {
            found.notes.push(format!("the rehearsal's copy of the schema is incomplete: {}", scratch::errors_in(error)));
        }
        scratch.stop(old, &copy, cancel).await?;
        let began = Instant::now();
        pg_upgrade(scratch, [old, new], &copy, cancel).await?;
        let seconds = (began.elapsed().mul_f64(1.2) + STOP_AND_START).as_secs() + 1;
        found.estimated_hold_seconds = Some(seconds);
        if seconds > QUERY_WAIT_TIMEOUT / 2 {
            found.notes.push(format!("PgBouncer disconnects held clients after `query_wait_timeout`, by default {QUERY_WAIT_TIMEOUT} s"));
        }
        let script = tokio::fs::read_to_string(scratch.directory.join("update_extensions.sql")).await.unwrap_or_default();
        let outdated = script.lines().filter_map(|line| Some(line.strip_prefix("ALTER EXTENSION ")?.strip_suffix(" UPDATE;")?.to_owned()));
        let outdated = Vec::from_iter(outdated.collect::<std::collections::BTreeSet<_>>());
        found.notes.extend(survey::listing("afterwards, run ALTER EXTENSION ... UPDATE for", &outdated));
        Ok(())
    }

    /// Creates the empty cluster of version `to` while the primary still serves.
    pub(crate) async fn prepare_conversion(&self, id: u64, to: u32, work: Work<'_>) -> Result<Conversion> {
        let places = self.open_stage(id).await?;
        let (old, new, survey) = (self.installed(work).await?, self.find(to, work).await?, Survey::of(&self.postgres).await?);
        let scratch = Scratch::new(&places.work, &survey.user, &survey.parameters).await?;
        initdb(&scratch, &new, &survey, &places.new_data(), work.cancel).await?;
        self.on_disk(|places| tree::sync(&places.work)).await?;
        Ok(Conversion { scratch, old, new, archives: survey.archives })
    }

    /// Records that the old data are about to be disabled, and that the tablespaces get files of the new version.
    async fn begin_linking(&self, from: u32, to: u32) -> Result<()> {
        let (disabling, volumes) =
            self.on_disk(move |places| places.check_tablespaces(to).and(Ok((places.disabling()?, places.volumes())))).await?;
        self.change_stage(|stage| (stage.moves, stage.volumes, stage.versions) = (vec![disabling], volumes, Some((from, to)))).await
    }

    /// Runs `pg_upgrade --link` on the stopped primary, and packs the result for the standbys.
    pub(crate) async fn convert(&self, conversion: &Conversion, cancel: &Cancel) -> Result<Digest> {
        let Conversion { scratch, old, new, archives } = conversion;
        if let Some(file) = self.on_disk(|places| Ok(wal::ready(&places.data)?)).await?.first().filter(|_| *archives) {
            bail!("{file} was not archived before the shutdown; repair `archive_command`");
        }
        self.begin_linking(old.major(), new.major()).await?;
        pg_upgrade(scratch, [old, new], &self.places().await.data, cancel).await?;
        self.on_disk(|places| {
            let digest = bundle::pack(&places.data, &places.new_data(), &places.bundle())?;
            places.stage_wal().and(Ok(digest))
        })
        .await
    }

    /// Waits while this standby replays towards the primary's `shutdown` checkpoint.
    pub(crate) async fn await_replay(&self, shutdown: &Identity, cancel: &Cancel) {
        let (mut reached, mut stall) = (Lsn::ZERO, Deadline::after(REPLAY_STALL));
        while !stall.has_passed() && !cancel.is_cancelled() {
            match self.postgres.ask_monitor(false, stall).await {
                Ok((Monitor::Standby(standby), _)) if standby.replayed.0 > shutdown.checkpoint => return,
                Ok((Monitor::Standby(standby), _)) if standby.replayed > reached => {
                    (reached, stall) = (standby.replayed, Deadline::after(REPLAY_STALL));
                }
                _ => {}
            }
            tokio::time::sleep(Duration::from_millis(25)).await;
        }
    }

    /// Fails unless this standby has stopped exactly where the primary has. Any other would be corrupted by linking, without an error.
    pub(crate) async fn verify_stop(&self, shutdown: &Identity, work: Work<'_>) -> Result<()> {
        let own = self.stopped_at(work).await?;
        let (found, wanted) = (Lsn(own.checkpoint), Lsn(shutdown.checkpoint));
        ensure!(
            own == *shutdown,
            "it did not stop at the primary's shutdown checkpoint {wanted}, but at {found} on timeline {}",
            own.timeline
        );
        Ok(())
    }

    /// Builds the new version from the received bundle and this standby's own table files.
    pub(crate) async fn link(&self, shutdown: &Identity, to: u32, digest: Digest, work: Work<'_>) -> Result<()> {
        self.verify_stop(shutdown, work).await?;
        self.begin_linking(shutdown.major, to).await?;
        self.on_disk(move |places| {
            swap::apply(&[places.disabling()?])?;
            bundle::unpack(&places.data, &places.new_data(), &places.bundle(), &digest)?;
            tree::remove(&places.bundle())?;
            places.stage_wal()
        })
        .await
    }

    /// Has the hook switch the archive to the installed data. Fails if the old timelines would still stop the standbys.
    pub(crate) async fn switch_archive(&self, from: u32, to: u32, work: Work<'_>) -> Result<()> {
        self.change_stage(|stage| stage.hook_ran = true).await?;
        self.run_hook(from, to, work).await?;
        let history = Timeline(2).history_file();
        for command in self.postgres.restore_commands() {
            let found = self.postgres.fetch_from_archive(&command, &history, work.cancel, PROGRAM).await?;
            ensure!(found.is_none(), "`restore_command` still finds the old {history}; `quorate.upgrade_hook` must switch the archive");
        }
        Ok(())
    }

    pub(crate) async fn run_hook(&self, from: u32, to: u32, work: Work<'_>) -> Result<()> {
        let Some(hook) = &work.settings.upgrade_hook else { return Ok(()) };
        let program =
            Program::new(&hook.program).args(&hook.arguments).loud().env("PGDATA", std::path::absolute(self.postgres.data_dir())?);
        let program = program.env("QUORATE_OLD_VERSION", from.to_string()).env("QUORATE_NEW_VERSION", to.to_string());
        let directory = self.places().await.work;
        let run = scratch::run(&directory, "`quorate.upgrade_hook`", program, work.cancel);
        Deadline::after(HOOK).bound("`quorate.upgrade_hook`", run).await?.map(drop)
    }

    /// Collects statistics on the new primary. Before version 18 it has none, so a coarse pass comes first.
    pub(crate) async fn analyze(&self, major: u32) -> Result<()> {
        let databases = survey::databases(&self.postgres).await?;
        for target in (major < 18).then_some("1").into_iter().chain(["DEFAULT"]) {
            for database in &databases {
                let mut connection = survey::connect(&self.postgres, Some(database)).await?;
                // Separately, so that each table has its own transaction.
                for sql in [&format!("SET synchronous_commit = local; SET default_statistics_target = {target}"), "ANALYZE"] {
                    connection.query(sql, Deadline::after(ANALYZE)).await?;
                }
            }
        }
        Ok(())
    }
}

/// What the primary has prepared for `pg_upgrade`.
#[derive(Debug)]
pub(crate) struct Conversion {
    scratch: Scratch,
    old: Installation,
    new: Installation,
    archives: bool,
}

async fn initdb(scratch: &Scratch, programs: &Installation, survey: &Survey, data: &Path, cancel: &Cancel) -> Result<()> {
    scratch.run("initdb", programs.program("initdb").args(survey.initdb_options(programs.major())).arg(data), cancel).await.map(drop)
}

/// Upgrades `data` into the directory `new` of `scratch`.
async fn pg_upgrade(scratch: &Scratch, [old, new]: [&Installation; 2], data: &Path, cancel: &Cancel) -> Result<()> {
    let (target, options) = (scratch.directory.join("new"), scratch.options());
    let jobs = std::thread::available_parallelism().map_or(1, usize::from).min(8);
    let program = (scratch.client(new.program("pg_upgrade")))
        .args(["--link", &format!("--jobs={jobs}"), "-o", &options, "-O", &options, "-s", &shown(scratch.sockets())])
        .args(["-b", &shown(&old.directory), "-B", &shown(&new.directory), "-d", &shown(data), "-D", &shown(&target)])
        .args((new.major() >= 15).then_some("--no-sync"));
    let done = scratch::tagged(&scratch.directory, program).run(cancel, None).await?;
    if done.success() {
        return Ok(());
    }
    tracing::error!("pg_upgrade: {}{}", done.stdout, done.stderr);
    let directory = scratch.directory.clone();
    bail!("pg_upgrade failed: {}", blocking(move || explain(&(done.stdout + &done.stderr), &directory)).await)
}

/// The cause of a failure, from the `output` of `pg_upgrade` and the report or log in `directory` that it names. Blocks.
fn explain(output: &str, directory: &Path) -> String {
    let last = output.rsplit(" ok\n").next().unwrap_or_default();
    let named = |extension: &str| {
        let name = last.split(['"', '\n']).map(str::trim).find(|name| name.ends_with(extension))?;
        Some(scratch::tail(&directory.join(name)))
    };
    let is_cause = |line: &&str| ["from TOC entry", "ERROR:", "FATAL:", "error:"].iter().any(|mark| line.contains(mark));
    let logged = named(".log").map(|log| log.lines().filter(is_cause).collect::<Vec<_>>().join("; ")).filter(|text| !text.is_empty());
    let said: Vec<&str> = last.lines().filter(|line| !line.ends_with(".txt") && !line.starts_with("Failure")).collect();
    let report = named(".txt").map(|report| format!(" {}", scratch::abridged(&report))).unwrap_or_default();
    scratch::abridged(&logged.unwrap_or_else(|| said.join(" "))) + &report
}
