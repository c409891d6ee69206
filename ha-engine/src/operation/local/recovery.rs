//! Restores a backup in the work directory, recovers it to a target with a private server, and verifies the result.
//!
//! PostgreSQL replays everything up to the first commit after a target time. That can include `DROP DATABASE` or `DROP TABLESPACE`, which
//! remove their files before they commit. The recovery is then repeated, and ends with the last transaction before the time.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use dcs_core::model::{HistoryLine, Lsn, Timeline};
use jiff::Timestamp;

use super::login::{Login, text};
use super::output::listing;
use super::progress::{Activity, Progress};
use super::server::Server;
use super::swap::Places;
use super::{Work, consumers, replayed_tablespaces, scratch, tree};
use crate::postgres::config::{files, render};
use crate::postgres::datadir::wal::Segments;
use crate::postgres::datadir::{data_dir, volumes};
use crate::postgres::process::archive_commands::wal_command;
use crate::postgres::process::runner::Program;
use crate::postgres::timeline::lineage::Lineage;
use crate::postgres::timeline::{history, waldump};
use crate::postgres::{LocalPostgres, blocking, shown};
use crate::settings::operation::fill;
use crate::types::operation::request::RecoveryTarget;
use crate::types::server::ControlData;

/// PostgreSQL's errors for a target after the end of the WAL, and for one before the end of the backup.
const ENDED_EARLY: &str = "recovery ended before configured recovery target was reached";
const STOPPED_EARLY: &str = "requested recovery stop point is before consistent recovery point";

#[derive(Debug)]
pub(super) struct Recovery<'a> {
    pub(super) postgres: &'a LocalPostgres,
    pub(super) progress: &'a Progress,
    pub(super) work: Work<'a>,
    pub(super) places: &'a Places,
    pub(super) server: Server,
    pub(super) archives: bool,
    pub(super) target: &'a RecoveryTarget,
    /// The recovery follows its history.
    pub(super) timeline: Timeline,
    /// The last record of that timeline, if a restore has left it.
    pub(super) end: Option<Lsn>,
}

/// Where a recovery stops.
#[derive(Clone, Copy, Debug)]
enum Stop {
    AtTarget,
    AfterRecord(Lsn),
    /// At the first record that begins there or later.
    Before(Lsn),
    AtEndOfBackup,
}

/// What the restore method has left.
#[derive(Debug)]
struct Backup {
    control: ControlData,
    /// The `restore_command` of its recovery.
    fetch: String,
}

/// What a recovery has logged.
#[derive(Debug, Default)]
struct Replayed {
    end_of_backup: Option<Lsn>,
    last_commit: Option<String>,
}

/// A database or a tablespace that the catalogs have, and that cannot be used.
#[derive(Debug)]
struct Unusable {
    database: Option<u32>,
    description: String,
}

impl Recovery<'_> {
    /// Leaves the server running on the verified data. Returns the notes for the operator.
    pub(super) async fn run(&self) -> Result<Vec<String>> {
        let backup = self.restore_backup().await?;
        let (mut replayed, mut unusable) = self.replay(&backup, Stop::AtTarget).await?;
        if !unusable.is_empty() && self.target.instant().is_some() {
            self.progress.say("the recovery has replayed a DROP; looking for the last transaction before it");
            let stop = self.last_transaction(&backup, &replayed).await?;
            self.discard().await?;
            let backup = self.restore_backup().await?;
            let last_commit = replayed.last_commit;
            (replayed, unusable) = self.replay(&backup, stop).await?;
            ensure!(replayed.last_commit == last_commit, "the second recovery has ended with another commit than the first");
        }
        let tolerated = self.unusable_in_the_cluster_too(unusable).await?;
        let (timeline, lines) = self.history().await?;
        let end = lines.last().context("the recovery has begun no timeline")?.lsn;
        let commit = replayed.last_commit.map_or("no commit after the backup".to_owned(), |time| format!("its last commit at {time}"));
        let summary = format!("the recovery reached the target at {end}, with {commit}, and began timeline {timeline}");
        Ok([Some(summary), listing("these are unusable now, and also at the target", &tolerated)].into_iter().flatten().collect())
    }

    async fn restore_backup(&self) -> Result<Backup> {
        let method = self.work.settings.restore_method.as_ref().context("`quorate.restore_method` is not set")?;
        let places = self.places.clone();
        let prepare = move || {
            [places.new_data(), places.restored_tablespaces()].iter().try_for_each(|path| tree::create(path)).and(Ok(places.size()))
        };
        let expected = blocking(prepare).await?;
        self.progress.set(Activity::Restoring { directory: self.places.work.clone(), expected });
        let (kind, value) = self.target.parts();
        let datadir = shown(&self.server.data);
        let tablespaces = shown(&self.places.restored_tablespaces());
        let timeline = self.timeline.to_string();
        let values = [("datadir", &*datadir), ("tablespaces", &tablespaces), ("type", kind), ("target", value), ("timeline", &timeline)];
        let program = Program::new(&method.program).args(fill(method, &values)).loud();
        self.server.scratch.run("`quorate.restore_method`", program, self.work.cancel).await?;
        let places = self.places.clone();
        let written = blocking(move || isolate(&places)).await?;

        let control = self.server.programs.control(&self.server.data).await?;
        ensure!(
            control.system_id() == self.server.programs.control(&self.places.data).await?.system_id(),
            "the backup is of another cluster"
        );
        Ok(Backup { control, fetch: self.restore_command(written).await? })
    }

    /// The command that the method has `written`, or else the node's own.
    async fn restore_command(&self, written: Option<String>) -> Result<String> {
        let live = shown(&self.places.data).replace('%', "%%");
        let command = match (written, self.postgres.restore_commands().pop()) {
            (Some(written), own) if Some(&written) != own.as_ref() => written,
            (_, Some(own)) => {
                // Its relative paths start at the node's data directory. The link has a path that needs no quotes.
                let link = self.server.scratch.sockets().join("data");
                let destination = format!("{}/%p", shown(&link).replace('%', "%%"));
                let data = self.server.data.clone();
                blocking(move || tree::relink(&link, &data)).await?;
                let parts: Vec<String> = own.split("%%").map(|part| part.replace("%p", &destination)).collect();
                format!("cd '{live}' || exit\n{}", parts.join("%%"))
            }
            _ => bail!("neither the restore method nor `postgresql.recovery_conf` sets a `restore_command`"),
        };
        // The primary has the WAL that it has not archived yet.
        Ok(format!("({command}\n) || cp '{live}/pg_wal/%f' \"%p\" 2>/dev/null"))
    }

    async fn replay(&self, backup: &Backup, stop: Stop) -> Result<(Replayed, Vec<Unusable>)> {
        let verified = async {
            let recovered = self.recover(backup, stop).await;
            // A failed recovery has written there too.
            let places = self.places.clone();
            blocking(move || replayed_tablespaces::verify(&places)).await?;
            let replayed = recovered?;
            self.progress.say("verifying the databases");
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
        // A timeline that a restore has left has no commit after its last one. Its end shows that the archive is complete.
        if let (Err(error), Some(end)) = (&started, self.end)
            && error.to_string().contains(ENDED_EARLY)
        {
            started = self.start(backup, Stop::AfterRecord(end)).await;
        }
        match started {
            Ok(()) => {}
            Err(error) if error.to_string().contains(ENDED_EARLY) => {
                bail!("the target was not reached: {error}. It must follow the restored backup, with no gap in the archive")
            }
            Err(error) if error.to_string().contains(STOPPED_EARLY) => {
                bail!("the target was not reached: {error}. Restore an earlier backup")
            }
            Err(error) => bail!("the recovery failed: {error}"),
        }
        let log = self.server.log();
        let replayed = blocking(move || Replayed::read(&log)).await?;
        // PostgreSQL stops at the first commit after a time, even if the backup itself is later.
        if let (Some(time), None) = (self.target.instant(), &replayed.last_commit) {
            let is_after_backup = time.as_second() > checkpoint_time(&backup.control)?.as_second();
            ensure!(is_after_backup, "the target was not reached: the backup is later than it");
        }
        Ok(replayed)
    }

    async fn start(&self, backup: &Backup, stop: Stop) -> Result<()> {
        let (kind, value) = self.target.parts();
        let (name, value, is_inclusive) = match stop {
            Stop::AtTarget => (format!("recovery_target_{kind}"), value.to_owned(), kind != "lsn"),
            Stop::AfterRecord(lsn) => ("recovery_target_lsn".to_owned(), lsn.to_string(), true),
            Stop::Before(lsn) => ("recovery_target_lsn".to_owned(), lsn.to_string(), false),
            Stop::AtEndOfBackup => ("recovery_target".to_owned(), "immediate".to_owned(), true),
        };
        let others = [
            ("restore_command", backup.fetch.clone()),
            ("recovery_target_inclusive", is_inclusive.to_string()),
            ("recovery_target_timeline", self.timeline.to_string()),
            ("recovery_target_action", "promote".to_owned()),
            ("recovery_min_apply_delay", "0".to_owned()),
            ("timezone", "UTC".to_owned()),
        ];
        let settings: Vec<_> = others.into_iter().map(|(name, value)| (name.to_owned(), value)).chain([(name, value)]).collect();
        tokio::fs::write(self.server.data.join("postgresql.auto.conf"), render::lines(&settings)).await?;
        tokio::fs::write(self.server.data.join("recovery.signal"), "").await?;
        self.progress.set(Activity::Recovering(self.server.log()));
        self.server.start(&self.server.options(self.archives), self.work.cancel).await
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

    /// Fails unless the restore loses nothing by them. Returns their descriptions.
    async fn unusable_in_the_cluster_too(&self, unusable: Vec<Unusable>) -> Result<Vec<String>> {
        let login = Login::of(self.postgres);
        for Unusable { database, description } in &unusable {
            let present = login.names(&format!("SELECT datname FROM pg_database WHERE oid = {}", database.unwrap_or_default())).await?;
            let fails_now = match present.first() {
                Some(name) => login.connect(Some(name)).await.is_err(),
                None => false,
            };
            ensure!(fails_now, "{description} is unusable at the target; if it was being dropped, choose an earlier target");
        }
        Ok(unusable.into_iter().map(|unusable| unusable.description).collect())
    }

    /// The timeline that the running server has begun, and its history.
    async fn history(&self) -> Result<(Timeline, Vec<HistoryLine>)> {
        let current = self.server.login().names("SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)").await?;
        let timeline = Timeline(u32::from_str_radix(&current.concat(), 16)?);
        let file = tokio::fs::read_to_string(self.server.data.join("pg_wal").join(timeline.history_file())).await?;
        Ok((timeline, history::parse(&file)))
    }

    /// Reads the replayed WAL backwards, for the last record that commits, aborts or prepares a transaction.
    async fn last_transaction(&self, backup: &Backup, replayed: &Replayed) -> Result<Stop> {
        let (_, mut lines) = self.history().await?;
        let last = lines.pop().context("the recovery has begun no timeline")?;
        let lineage = Lineage::new(Timeline(last.timeline), &lines);
        let segments = Segments::of(&backup.control).context("the control file has no segment size")?;
        let end_of_backup = replayed.end_of_backup.context("the server has not logged the end of the backup")?;
        let directory = self.places.work.join("wal");
        tokio::fs::create_dir_all(&directory).await?;
        for number in (segments.number(end_of_backup)..=segments.number(last.lsn)).rev() {
            // `pg_waldump` reads one timeline, and accepts any number for it. A record can continue in the next segment.
            self.fetch(backup, &lineage.file(segments, number), &directory.join(segments.name(1, number))).await?;
            let _ = tokio::fs::remove_file(directory.join(segments.name(1, number + 2))).await;
            let start = segments.start(number).max(end_of_backup);
            let end = segments.start(number + 2).min(last.lsn);
            let range = ["-r", "Transaction", "-t", "1", "-s", &start.to_string(), "-e", &end.to_string()].map(str::to_owned);
            if let Some(lsn) = self.last_in_dump(range, &directory).await? {
                // PostgreSQL would not log the time of a commit after which it stops.
                return Ok(Stop::Before(Lsn(lsn.0 + 1)));
            }
        }
        Ok(Stop::AtEndOfBackup)
    }

    async fn fetch(&self, backup: &Backup, name: &str, destination: &Path) -> Result<()> {
        const FETCHED: &str = "pg_wal/RECOVERYXLOG";
        let done = scratch::tagged(&self.places.work, wal_command(&backup.fetch, &self.server.data, FETCHED, name));
        ensure!(done.in_directory(&self.server.data).run(self.work.cancel, None).await?.success(), "`restore_command` cannot fetch {name}");
        Ok(tokio::fs::rename(self.server.data.join(FETCHED), destination).await?)
    }

    /// A range in which no record begins is an error to `pg_waldump`. The caller verifies the result, so errors are ignored.
    async fn last_in_dump(&self, range: [String; 8], directory: &Path) -> Result<Option<Lsn>> {
        // A segment can have more commits than the agent keeps of a program's output.
        let dump = Program::new("/bin/sh").args(["-c", r#""$@" | grep -E 'desc: (COMMIT|ABORT|PREPARE)' | tail -n 1"#, "sh"]);
        let dump = dump.arg(self.server.programs.directory.join("pg_waldump")).args(range).arg("-p").arg(directory).in_english();
        let done = self.server.scratch.run("pg_waldump", dump, self.work.cancel).await?;
        Ok(waldump::parse_record(&done.stdout).map(|record| record.lsn))
    }

    /// Removes the recovered data, also from the tablespaces that the replay has created outside the work directory.
    async fn discard(&self) -> Result<()> {
        scratch::sweep(&self.places.work, None).await?;
        let places = self.places.clone();
        let inside = [places.new_data(), places.restored_tablespaces(), places.work.join("wal"), self.server.log()];
        let remove = move || {
            replayed_tablespaces::remove(&places, &[])?;
            inside.iter().try_for_each(|path| tree::remove(path))
        };
        blocking(remove).await.context("cannot remove the recovered data")
    }
}

impl Replayed {
    /// Blocks.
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
        }
        Ok(found)
    }
}

fn checkpoint_time(control: &ControlData) -> Result<Timestamp> {
    let words: Vec<&str> = control.value("Time of latest checkpoint").unwrap_or_default().split_whitespace().collect();
    Timestamp::strptime("%a %b %d %H:%M:%S %Y %z", words.join(" ") + " +0000").context("cannot read the time of the backup")
}

/// Makes sure that a recovery of the restored data writes to no live file. Returns the `restore_command` that the method has set. Blocks.
fn isolate(places: &Places) -> Result<Option<String>> {
    let data = places.new_data();
    ensure!(!data.is_symlink() && !data_dir::lacks_control_file(&data), "`quorate.restore_method` has left no cluster in {{datadir}}");
    ensure!(data_dir::major_version(&data) == data_dir::major_version(&places.data), "the backup is of another major version");
    if let Some(link) = tree::entries(&data)?.iter().find(|path| tree::is_of_postgresql(path) && path.is_symlink()) {
        bail!("the restored {} is a symbolic link; have the method restore it as a directory", tree::name(link));
    }
    for link in tree::entries(&data.join("pg_tblspc"))? {
        let is_mapped = fs::canonicalize(&link).is_ok_and(|place| place.starts_with(&places.work));
        ensure!(is_mapped, "the restore method must link tablespace {} to a directory in {{tablespaces}}", tree::name(&link));
    }
    // The replay of CREATE TABLESPACE would use the live directory.
    for (link, volume) in volumes::tablespace_links(&places.data) {
        let is_restored = data.join("pg_tblspc").join(tree::name(&link)).exists();
        ensure!(
            is_restored,
            "the backup lacks the tablespace in {}, and a recovery could overwrite it; restore manually",
            volume.display()
        );
    }
    ["tablespace_map", "standby.signal", "postmaster.pid"].iter().try_for_each(|file| tree::remove(&data.join(file)))?;
    // A file system snapshot has them.
    consumers::remove_slots(&data)?;
    Ok(files::last_value(&fs::read(data.join("postgresql.auto.conf")).unwrap_or_default(), "restore_command"))
}
