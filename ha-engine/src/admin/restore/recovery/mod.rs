//! Restores a backup in the work directory, recovers it to a target with a private server, and verifies the result.
//!
//! PostgreSQL replays everything up to the first commit after a target time. That can include `DROP DATABASE` or `DROP TABLESPACE`, which
//! remove their files before they commit. The recovery is then repeated, and ends with the last transaction before the time.

pub(in crate::admin) mod choice;
mod chosen_backup;
mod completeness;
mod method;

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::Path;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use dcs_core::Deadline;
use dcs_core::model::{HistoryLine, Lsn, Timeline};

use self::choice::{Choice, Source, Unreachable};
use self::method::{ARCHIVE_ERROR, Backup};
use super::replayed_tablespaces;
use crate::admin::disk::Work;
use crate::admin::local::login::{Login, QUERY_TIMEOUT, text};
use crate::admin::local::output::{errors_in, listing, long_listing};
use crate::admin::local::progress::{Activity, Progress};
use crate::admin::local::server::Server;
use crate::admin::local::swap::Places;
use crate::admin::local::{scratch, tree};
use crate::postgres::config::render;
use crate::postgres::datadir::wal::Segments;
use crate::postgres::monitor::diagnosis::prepared_transactions;
use crate::postgres::process::archive_commands::wal_command;
use crate::postgres::process::runner::Program;
use crate::postgres::timeline::lineage::Lineage;
use crate::postgres::timeline::{history, waldump};
use crate::postgres::{LocalPostgres, blocking, locked};
use crate::types::diagnosis::PreparedTransaction;
use crate::types::operation::request::RecoveryTarget;
use crate::types::wal::is_segment;

const FETCHED: &str = "pg_wal/RECOVERYXLOG";

/// PostgreSQL's errors for a target after the end of the WAL, and for one before the end of the backup.
const ENDED_EARLY: &str = "recovery ended before configured recovery target was reached";
const STOPPED_EARLY: &str = "requested recovery stop point is before consistent recovery point";

const TOO_MANY_PREPARED: &str = "maximum number of prepared transactions reached";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The recovered data replaces the running cluster's data.
    Restore,
    /// The recovered data is deleted afterwards. It must come from the repository alone.
    Rehearsal,
    /// The cluster is lost, so there is no live data to compare with or to protect.
    NewCluster,
}

#[derive(Debug)]
pub(super) struct Recovery<'a> {
    pub(super) purpose: Purpose,
    pub(super) postgres: &'a LocalPostgres,
    pub(super) progress: &'a Progress,
    pub(super) work: Work<'a>,
    pub(super) places: &'a Places,
    pub(super) server: Server,
    pub(super) archives: bool,
    pub(super) source: Source<'a>,
    /// The recovery target. Without a target, the recovery runs to the end of the archive.
    pub(super) target: Option<&'a RecoveryTarget>,
    /// The timeline whose history the recovery follows. `None` stands for the archive's latest timeline.
    pub(super) timeline: Option<Timeline>,
    /// The last record of that timeline, if a restore has abandoned it.
    pub(super) end: Option<Lsn>,
}

/// The point at which a recovery stops.
#[derive(Clone, Copy, Debug)]
enum Stop {
    AtTarget,
    AfterRecord(Lsn),
    /// Before the first record that begins at or after this position.
    Before(Lsn),
    AtEndOfBackup,
}

/// The facts from the server log of a recovery.
#[derive(Debug, Default)]
struct Replayed {
    end_of_backup: Option<Lsn>,
    last_commit: Option<String>,
    last_record: Option<Lsn>,
    /// The segments that came from the archive.
    segments: Vec<String>,
}

/// The result of a verified recovery.
#[derive(Debug)]
pub(super) struct Recovered {
    /// The new timeline, which begins at `end`.
    timeline: Timeline,
    end: Lsn,
    replayed: Replayed,
    /// The descriptions of the databases and tablespaces that cannot be used.
    unusable: Vec<String>,
    /// The transactions that were prepared at the target, and still are.
    prepared: Vec<PreparedTransaction>,
    /// If set, the new cluster's data lacks commits, and the recovery must be repeated along this timeline.
    pub(super) timeline_at_target: Option<Timeline>,
}

/// A database or a tablespace that is in the catalogs but cannot be used.
#[derive(Debug)]
struct Unusable {
    database: Option<u32>,
    description: String,
}

impl Recovery<'_> {
    /// Restores and recovers the backup, and leaves the server running on the verified data.
    pub(super) async fn run(&self) -> Result<Recovered> {
        self.run_method().await?;
        self.complete(self.inspect_backup().await?).await
    }

    pub(super) fn choice(&self) -> Option<&Choice> {
        match &self.source {
            Source::Catalogue(choice) => Some(choice),
            Source::Method(_) => None,
        }
    }

    /// Like `run`, for a backup that has already been restored.
    pub(super) async fn complete(&self, backup: Backup) -> Result<Recovered> {
        let mut stop = Stop::AtTarget;
        if let (Some(choice), None) = (self.choice(), self.target) {
            self.refuse_gap(choice).await?;
            stop = choice.switch_point.map_or(stop, Stop::Before);
        }
        let (mut replayed, mut unusable) = self.replay(&backup, stop).await?;
        let has_target_time = self.target.is_some_and(|target| target.instant().is_some());
        let mut timeline_at_target = None;
        if has_target_time && self.purpose == Purpose::NewCluster {
            timeline_at_target = self.timeline_at_target(&backup, &replayed).await?;
        }
        if !unusable.is_empty() && has_target_time {
            self.progress.set_text("the recovery has replayed a DROP; looking for the last transaction before it");
            let stop = self.last_transaction(&backup, &replayed).await?;
            self.discard().await?;
            self.run_method().await?;
            let backup = self.inspect_backup().await?;
            let last_commit = replayed.last_commit;
            (replayed, unusable) = self.replay(&backup, stop).await?;
            ensure!(replayed.last_commit == last_commit, "the second recovery has ended with another commit than the first");
        }
        match (self.choice(), self.target) {
            (_, Some(_)) => {}
            (Some(choice), None) => Self::ensure_all_replayed(choice, &replayed)?,
            (None, None) => self.ensure_no_gap(&backup, &replayed).await?,
        }
        if self.purpose != Purpose::NewCluster {
            self.ensure_already_unusable(&unusable).await?;
        }
        let (timeline, lines) = self.history().await?;
        let end = lines.last().context("the recovery has begun no timeline")?.lsn;
        let unusable = unusable.into_iter().map(|unusable| unusable.description).collect();
        let prepared = prepared_transactions(&mut self.server.login().connect(None).await?, "true", Deadline::after(QUERY_TIMEOUT)).await?;
        Ok(Recovered { timeline, end, replayed, unusable, prepared, timeline_at_target })
    }

    async fn replay(&self, backup: &Backup, stop: Stop) -> Result<(Replayed, Vec<Unusable>)> {
        let verified = async {
            let recovered = self.recover(backup, stop).await;
            // Verify even after a failure, because a failed recovery may also have written to the tablespaces.
            let places = self.places.clone();
            blocking(move || replayed_tablespaces::verify(&places)).await?;
            let replayed = recovered?;
            self.progress.set_text("verifying the databases");
            anyhow::Ok((replayed, self.find_unusable().await?))
        };
        let outcome = verified.await;
        if outcome.is_err() {
            self.discard().await?;
        }
        outcome
    }

    async fn recover(&self, backup: &Backup, stop: Stop) -> Result<Replayed> {
        let mut started = self.start(backup, stop).await;
        if started.as_ref().is_err_and(|error| error.to_string().contains(ENDED_EARLY))
            && let Some(end) = self.end_that_reaches_target().await?
        {
            started = self.start(backup, Stop::AfterRecord(end)).await;
        }
        match started {
            Ok(()) => {}
            Err(error) if error.to_string().contains(ENDED_EARLY) => return Err(self.explain_early_end(&error).await?),
            Err(error) if error.to_string().contains(STOPPED_EARLY) => {
                bail!(Unreachable(format!("the target was not reached: {error}. Restore an earlier backup")))
            }
            Err(error) => bail!("the recovery failed: {error}"),
        }
        let replayed = self.read_log().await?;
        // PostgreSQL stops at the first commit after the target time, even if the backup itself is later than that time.
        if let (Some(time), None) = (self.target.and_then(RecoveryTarget::instant), &replayed.last_commit) {
            let is_after_backup = time.as_second() > backup.start_time()?.as_second();
            ensure!(is_after_backup, "the target was not reached: the backup is later than it");
        }
        Ok(replayed)
    }

    /// For a replay that found no commit after the target time, returns its last record if it has every commit before that time.
    async fn end_that_reaches_target(&self) -> Result<Option<Lsn>> {
        // A timeline that a restore has abandoned receives no more commits. Reaching its end proves that the archive is complete.
        if self.end.is_some() {
            return Ok(self.end);
        }
        let (Some(choice), Some(time)) = (self.choice(), self.target.and_then(RecoveryTarget::instant)) else { return Ok(None) };
        let replayed = self.read_log().await?;
        self.prove_time(choice, &replayed, time).await?;
        Ok(replayed.last_record)
    }

    async fn read_log(&self) -> Result<Replayed> {
        let log = self.server.log();
        blocking(move || Replayed::read(&log)).await
    }

    async fn explain_early_end(&self, error: &anyhow::Error) -> Result<anyhow::Error> {
        let reached = self.read_log().await?.last_commit();
        Ok(match self.purpose {
            Purpose::Restore => {
                anyhow!("the target was not reached: {error}. It must follow the restored backup, with no gap in the archive")
            }
            Purpose::Rehearsal => {
                anyhow!("the archive has a gap or is behind: its replay ended with {reached}. Repair the archiver, and take a backup")
            }
            Purpose::NewCluster => anyhow!("the archive ends before the target, with {reached}; omit the time, or choose an earlier one"),
        })
    }

    async fn start(&self, backup: &Backup, stop: Stop) -> Result<()> {
        let lsn = |lsn: Lsn, is_inclusive| Some(("recovery_target_lsn".to_owned(), lsn.to_string(), is_inclusive));
        let target = match stop {
            Stop::AtTarget => {
                let parts = self.target.map(RecoveryTarget::parts);
                parts.map(|(kind, value)| (format!("recovery_target_{kind}"), value.to_owned(), kind != "lsn"))
            }
            Stop::AfterRecord(position) => lsn(position, true),
            Stop::Before(position) => lsn(position, false),
            Stop::AtEndOfBackup => Some(("recovery_target".to_owned(), "immediate".to_owned(), true)),
        };
        let always = [
            ("restore_command", backup.fetch.clone()),
            ("recovery_target_timeline", self.timeline_text()),
            ("recovery_target_action", "promote".to_owned()),
            ("recovery_min_apply_delay", "0".to_owned()),
            ("timezone", "UTC".to_owned()),
        ];
        let mut settings = Vec::from(always.map(|(name, value)| (name.to_owned(), value)));
        if let Some((name, value, is_inclusive)) = target {
            settings.extend([("recovery_target_inclusive".to_owned(), is_inclusive.to_string()), (name, value)]);
        }
        let auto_conf = self.server.data.join("postgresql.auto.conf");
        tokio::fs::write(&auto_conf, [&backup.altered[..], b"\n", render::lines(&settings).as_bytes()].concat()).await?;
        tokio::fs::write(self.server.data.join("recovery.signal"), "").await?;
        self.progress.set(Activity::Recovering(self.server.log()));
        let start = self.start_raising_prepared_limit();
        match self.choice() {
            Some(choice) => self.with_used_timelines(choice, start).await?,
            None => start.await?,
        }
        Ok(tokio::fs::write(&auto_conf, &backup.altered).await?)
    }

    /// Starts the server, and raises `max_prepared_transactions` if the WAL is from a time with a higher value. The replay records that
    /// value in the control file.
    async fn start_raising_prepared_limit(&self) -> Result<()> {
        let mut options = self.server.options(self.archives);
        let mut raised_to = 0;
        // Restored data must start under the running cluster's limit.
        let may_raise = self.purpose != Purpose::Restore;
        loop {
            let error = match self.server.start(&options, self.work.cancel).await {
                Err(error) if may_raise && error.to_string().contains(TOO_MANY_PREPARED) => error,
                outcome => return outcome,
            };
            let control = self.server.programs.control(&self.server.data).await?;
            let needed: u32 = control.value("max_prepared_xacts setting").and_then(|value| value.parse().ok()).unwrap_or_default();
            if needed <= raised_to {
                return Err(error);
            }
            raised_to = needed;
            options += &format!("-c max_prepared_transactions={needed} ");
        }
    }

    fn timeline_text(&self) -> String {
        let restored = self.choice().filter(|choice| choice.lacks_history).and_then(|choice| locked(&choice.outcome).restored.clone());
        // PostgreSQL rejects a numeric target timeline whose history file is missing.
        if restored.is_some_and(|backup| Some(Timeline(backup.timeline)) == self.timeline) {
            return "current".to_owned();
        }
        self.timeline.map_or("latest".to_owned(), |timeline| timeline.to_string())
    }

    async fn find_unusable(&self) -> Result<Vec<Unusable>> {
        let login = self.server.login();
        let mut found = Vec::new();
        for row in login.query(None, "SELECT oid, datname FROM pg_database WHERE datallowconn OR datconnlimit = -2").await? {
            let name = text(&row, 1);
            if let Err(error) = login.connect(Some(&name)).await {
                let reason = error.to_string();
                let reason = reason.split_once(": ").map_or(&*reason, |(_, reason)| reason);
                found.push(Unusable { database: row.value(0), description: format!("the database {name} ({reason})") });
            }
        }
        let lacking = "SELECT spcname FROM pg_tablespace WHERE oid >= 16384 AND oid::text NOT IN (SELECT pg_ls_dir('pg_tblspc'))";
        for name in login.names(lacking).await? {
            found.push(Unusable { database: None, description: format!("the tablespace {name} (its directory is gone)") });
        }
        Ok(found)
    }

    /// Fails unless each `unusable` object is also unusable in the running cluster, so that the restore loses nothing.
    async fn ensure_already_unusable(&self, unusable: &[Unusable]) -> Result<()> {
        let login = Login::of(self.postgres);
        for Unusable { database, description } in unusable {
            let present = login.names(&format!("SELECT datname FROM pg_database WHERE oid = {}", database.unwrap_or_default())).await?;
            let fails_now = match present.first() {
                Some(name) => login.connect(Some(name)).await.is_err(),
                None => false,
            };
            ensure!(fails_now, "{description} is unusable at the target; if it was being dropped, choose an earlier target");
        }
        Ok(())
    }

    /// Returns the timeline that the running server has begun, and its history.
    async fn history(&self) -> Result<(Timeline, Vec<HistoryLine>)> {
        let current = self.server.login().names("SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)").await?;
        let timeline = Timeline(u32::from_str_radix(&current.concat(), 16)?);
        let file = tokio::fs::read_to_string(self.server.data.join("pg_wal").join(timeline.history_file())).await?;
        Ok((timeline, history::parse(&file)))
    }

    /// Returns the timelines that the recovery has followed, and the position at which it ended.
    async fn recovered_lineage(&self) -> Result<(Lineage, Lsn)> {
        let (_, mut lines) = self.history().await?;
        let last = lines.pop().context("the recovery has begun no timeline")?;
        Ok((Lineage::new(Timeline(last.timeline), &lines), last.lsn))
    }

    /// Searches the replayed WAL backwards for the last record that commits, aborts or prepares a transaction.
    async fn last_transaction(&self, backup: &Backup, replayed: &Replayed) -> Result<Stop> {
        let (lineage, end_of_replay) = self.recovered_lineage().await?;
        let segments = Segments::of(&backup.control).context("the control file has no segment size")?;
        let end_of_backup = replayed.end_of_backup.context("the server has not logged the end of the backup")?;
        let directory = self.places.work.join("wal");
        tokio::fs::create_dir_all(&directory).await?;
        // After a WAL switch, the replay ends at the start of a segment that the archive may not have.
        let last = segments.number(Lsn(end_of_replay.0.saturating_sub(1)));
        for number in (segments.number(end_of_backup)..=last).rev() {
            // `pg_waldump` reads a single timeline, and accepts any ID for it. A record can continue in the next segment.
            self.fetch(backup, &lineage.file(segments, number), &directory.join(segments.name(1, number))).await?;
            let _ = tokio::fs::remove_file(directory.join(segments.name(1, number + 2))).await;
            let start = segments.start(number).max(end_of_backup);
            let end = segments.start(number + 2).min(end_of_replay);
            let range = ["-r", "Transaction", "-t", "1", "-s", &start.to_string(), "-e", &end.to_string()].map(str::to_owned);
            if let Some(lsn) = self.last_in_dump(range, &directory).await? {
                // Stop before the next record: PostgreSQL does not log the time of a commit if it stops right after that commit.
                return Ok(Stop::Before(Lsn(lsn.0 + 1)));
            }
        }
        Ok(Stop::AtEndOfBackup)
    }

    async fn fetch(&self, backup: &Backup, name: &str, destination: &Path) -> Result<()> {
        ensure!(self.try_fetch(backup, name).await?, "`restore_command` cannot fetch {name}");
        Ok(tokio::fs::rename(self.server.data.join(FETCHED), destination).await?)
    }

    /// Copies `name` to [`FETCHED`]. Returns whether the archive has it.
    async fn try_fetch(&self, backup: &Backup, name: &str) -> Result<bool> {
        let command = scratch::tagged(&self.places.work, wal_command(&backup.fetch, &self.server.data, FETCHED, name));
        let done = command.in_directory(&self.server.data).run(self.work.cancel, None).await?;
        ensure!(done.code() != ARCHIVE_ERROR, "cannot read the archive: {}", errors_in(&format!("{}\n{}", done.stdout, done.stderr)));
        Ok(done.success())
    }

    /// Returns the position of the last transaction record in `range`. `pg_waldump` fails on a range in which no record begins, so its
    /// errors are ignored. The caller verifies the result.
    async fn last_in_dump(&self, range: [String; 8], directory: &Path) -> Result<Option<Lsn>> {
        // Filter in the shell, because the list of a segment's commits can exceed the agent's limit on a program's output.
        let dump = Program::new("/bin/sh").args(["-c", r#""$@" | grep -E 'desc: (COMMIT|ABORT|PREPARE)' | tail -n 1"#, "sh"]);
        let dump = dump.arg(self.server.programs.directory.join("pg_waldump")).args(range).arg("-p").arg(directory).in_english();
        let done = self.server.scratch.run("pg_waldump", dump, self.work.cancel).await?;
        Ok(waldump::parse_record(&done.stdout).map(|record| record.lsn))
    }

    /// Removes the recovered data, including the tablespaces that the replay has created outside the work directory. Data that was restored
    /// from a catalogue is kept, so that the next attempt downloads only the changed files.
    pub(super) async fn discard(&self) -> Result<()> {
        self.discard_log().await?;
        if self.choice().is_some() {
            return Ok(());
        }
        let places = self.places.clone();
        let remove = move || {
            replayed_tablespaces::remove(&places, &[])?;
            [places.new_data(), places.restored_tablespaces()].iter().try_for_each(|path| tree::remove(path))
        };
        blocking(remove).await.context("cannot remove the recovered data")
    }

    /// Stops the last replay, and removes its log and the WAL that it has fetched.
    pub(super) async fn discard_log(&self) -> Result<()> {
        scratch::kill_leftovers(&self.places.work, None).await?;
        let paths = [self.places.work.join("wal"), self.places.work.join("pgbackrest"), self.server.log()];
        blocking(move || paths.iter().try_for_each(|path| tree::remove(path))).await.context("cannot remove the replay's files")
    }

    /// Returns notes about the backup that the agent has chosen, and about any damage that it has found.
    pub(super) fn notes_on_backup(&self) -> Vec<String> {
        let Some(choice) = self.choice() else { return Vec::new() };
        choice.damage().into_iter().chain(choice.restored_label().map(|label| format!("restored the backup {label}"))).collect()
    }
}

impl Recovered {
    /// Returns the notes for the operator.
    pub(super) fn notes(&self) -> Vec<String> {
        let Self { timeline, end, .. } = self;
        let summary = format!("the recovery reached the target at {end}, with {}, and began timeline {timeline}", self.last_commit());
        [summary].into_iter().chain(self.unusable_note()).chain(self.prepared_note()).collect()
    }

    /// Lists the prepared transactions that return. Only the transaction manager knows their outcome, and it has probably forgotten them.
    fn prepared_note(&self) -> Option<String> {
        let names = Vec::from_iter(self.prepared.iter().map(|it| format!("{} in {}", it.literal, it.database)));
        let what = "these prepared transactions come back, and keep their locks until you run COMMIT PREPARED or ROLLBACK PREPARED";
        long_listing(what, &names)
    }

    pub(super) fn last_commit(&self) -> String {
        self.replayed.last_commit()
    }

    pub(super) fn unusable_note(&self) -> Option<String> {
        listing("these are unusable now, and also at the target", &self.unusable)
    }
}

impl Replayed {
    fn last_commit(&self) -> String {
        self.last_commit.as_ref().map_or("no commit after the backup".to_owned(), |time| format!("its last commit at {time}"))
    }

    /// Parses the server log of a recovery. Blocks.
    fn read(log: &Path) -> Result<Self> {
        let mut found = Self::default();
        for line in BufReader::new(fs::File::open(log)?).split(b'\n') {
            let line = String::from_utf8_lossy(&line?).into_owned();
            if let Some((_, lsn)) = line.split_once("consistent recovery state reached at ") {
                found.end_of_backup = found.end_of_backup.or(lsn.trim().parse().ok());
            }
            if let Some((_, time)) = line.split_once("last completed transaction was at log time ") {
                found.last_commit = Some(time.trim().to_owned());
            }
            if let Some((_, rest)) = line.split_once("redo done at ") {
                found.last_record = rest.split_whitespace().next().and_then(|lsn| lsn.parse().ok());
            }
            if let Some((_, rest)) = line.split_once("restored log file \"") {
                found.segments.extend(rest.split('"').next().filter(|name| is_segment(name)).map(str::to_owned));
            }
        }
        Ok(found)
    }
}
