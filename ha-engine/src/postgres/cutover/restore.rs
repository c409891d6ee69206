//! Restores a backup beside the primary's data, and recovers it to a target.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use dcs_core::Deadline;
use dcs_core::model::{Lsn, Timeline};
use jiff::Timestamp;

use super::scratch::Scratch;
use super::survey::{self, QUERY, Survey};
use super::swap::{self, Places};
use super::{Node, Work, tree};
use crate::postgres::client::connection::{Connection, text_array};
use crate::postgres::config::{files, render};
use crate::postgres::datadir::{data_dir, volumes};
use crate::postgres::process::runner::Program;
use crate::postgres::timeline::history;
use crate::postgres::{blocking, shown};
use crate::settings::Credentials;
use crate::settings::operations::fill;
use crate::types::diagnosis::Space;
use crate::types::observation::Monitor;
use crate::types::request::{Assessment, RecoveryTarget};
use crate::types::server::ControlData;

const MIB: u64 = 1 << 20;

impl Node {
    /// Checks that this primary can restore to `target`.
    pub(super) async fn assess_restore(&self, target: &RecoveryTarget, members: &[String], work: Work<'_>) -> Result<Assessment> {
        let method = work.settings.restore_method.as_ref().context(
            "`quorate.restore_method` is not set; set it to a command such as \
             `pgbackrest --stanza=NAME --pg1-path={datadir} --type={type} --target={target} restore`, and reload",
        )?;
        ensure!(self.installed(work).await?.major() >= 13, "PostgreSQL 12 does not report a missed recovery target; restore manually");
        let has_tablespaces = self.on_disk(|places| Ok(!volumes::tablespace_links(&places.data).is_empty())).await?;
        ensure!(
            !has_tablespaces || method.arguments.iter().any(|argument| argument.contains("{tablespaces}")),
            "`quorate.restore_method` would overwrite the live tablespaces; add an option such as `--tablespace-map-all={{tablespaces}}`"
        );
        ensure!(
            target.instant().is_none_or(|time| time <= self.postgres.clock.wall()),
            "the target is in the future, and cannot be reached"
        );
        let (_, end) = self.position().await?;
        let is_ahead = matches!(target, RecoveryTarget::Lsn(text) if text.parse().is_ok_and(|lsn: Lsn| lsn > end));
        ensure!(!is_ahead, "the target is beyond the end of the WAL at {end}, and cannot be reached");
        let mut losses = vec!["everything that was committed after the target, and the contents of unlogged tables".to_owned()];
        losses.extend(survey::lost_slots(&self.postgres, members, true).await?);
        Ok(Assessment { losses, ..Assessment::default() })
    }

    async fn position(&self) -> Result<(Timeline, Lsn)> {
        match self.postgres.ask_monitor(false, Deadline::after(QUERY)).await?.0 {
            Monitor::Primary(primary) => Ok((primary.timeline, primary.lsn)),
            _ => Err(anyhow!("it is not a primary")),
        }
    }

    /// Leaves the recovered data, stopped, where [`Node::install`] finds them. Returns what they contain. The recovery follows the history
    /// of the current timeline, or that of the `past` one.
    pub(crate) async fn restore(&self, id: u64, target: &RecoveryTarget, past: Option<u32>, work: Work<'_>) -> Result<String> {
        let timeline = past.map_or(self.position().await?.0, Timeline);
        let places = self.open_stage(id).await?;
        let summary = tokio::select! {
            recovered = self.recover(&places, target, timeline, work) => recovered?,
            error = until_nearly_full(places.work.clone()) => return Err(error),
        };
        self.on_disk(stage_volumes).await?;
        Ok(summary)
    }

    async fn recover(&self, places: &Places, target: &RecoveryTarget, timeline: Timeline, work: Work<'_>) -> Result<String> {
        let (programs, survey, data) = (self.installed(work).await?, Survey::of(&self.postgres).await?, places.new_data());
        let scratch = Scratch::new(&places.work, &survey.user, &survey.parameters).await?;
        let method = work.settings.restore_method.as_ref().context("`quorate.restore_method` is not set")?;
        self.on_disk(|places| [places.new_data(), tablespaces(places)].iter().try_for_each(|path| tree::create(path))).await?;
        let ((kind, value), datadir, spaces, number) = (target.parts(), shown(&data), shown(&tablespaces(places)), timeline.to_string());
        let arguments =
            fill(method, &[("datadir", &datadir), ("tablespaces", &spaces), ("type", kind), ("target", value), ("timeline", &number)]);
        scratch.run("`quorate.restore_method`", Program::new(&method.program).args(arguments).loud(), work.cancel).await?;
        let written = self.on_disk(isolate).await?;

        let backup = programs.control(&data).await?;
        ensure!(backup.system_id() == programs.control(&places.data).await?.system_id(), "the backup is of another cluster");
        let fetch = written.or(self.postgres.restore_commands().pop());
        let fetch = fetch.context("neither the restore method nor `postgresql.recovery_conf` sets a `restore_command`")?;
        let settings = recovery_settings(target, timeline, &fetch, &places.data);
        tokio::fs::write(data.join("postgresql.auto.conf"), settings).await?;
        tokio::fs::write(data.join("recovery.signal"), "").await?;

        // Without a command, PostgreSQL marks the new timeline's files for the archive and keeps them.
        let started = scratch.start(&programs, &data, if survey.archives { "-c archive_mode=on" } else { "" }, work.cancel).await;
        let mut connection = started.map_err(|error| {
            anyhow!(
                "the target was not reached: {error}. It must lie after the end of the restored backup and before the last commit, with \
                 no gap in the archive"
            )
        })?;
        let rows =
            connection.query("SET timezone = 'UTC'; SET datestyle = ISO; SELECT pg_last_xact_replay_timestamp()", Deadline::after(QUERY));
        let last_commit = rows.await?.first().and_then(|row| row.text(0).map(str::to_owned));
        // PostgreSQL stops at the first commit after a time, even if the backup itself is later.
        if let (Some(time), None) = (target.instant(), &last_commit) {
            ensure!(time.as_second() > checkpoint_time(&backup)?.as_second(), "the target was not reached: the backup is later than it");
        }
        self.renew_roles(&mut connection).await?;
        drop(connection);
        scratch.stop(&programs, &data, work.cancel).await?;

        let timeline = Timeline(programs.identity(&programs.control(&data).await?)?.timeline);
        let lines = history::parse(&tokio::fs::read_to_string(data.join("pg_wal").join(timeline.history_file())).await?);
        let end = lines.last().context("the recovery has begun no timeline")?.lsn;
        let commit = last_commit.map_or_else(|| "no commit after the backup".to_owned(), |time| format!("its last commit at {time}"));
        Ok(format!("the recovery reached the target at {end}, with {commit}, and began timeline {timeline}"))
    }

    /// Gives the agent's users their current passwords. It copies the verifiers, because `pg_hba.conf` depends on their method, and
    /// PgBouncer's user list on their salt.
    async fn renew_roles(&self, connection: &mut Connection) -> Result<()> {
        let (settings, deadline) = (self.postgres.settings(), Deadline::after(QUERY));
        let users = &settings.postgresql.authentication;
        self.postgres.ensure_role(connection, &users.superuser, "SUPERUSER", deadline).await?;
        self.postgres.ensure_replication_roles(connection, deadline).await?;
        let names = [&users.superuser, &users.replication, users.rewind()].map(|user| user.username.clone().unwrap_or_default());
        let sql = format!(
            "SELECT rolname, rolpassword, 'VALID UNTIL ' || quote_literal(to_json(coalesce(rolvaliduntil, 'infinity')) #>> '{{}}') \
             FROM pg_authid WHERE rolname = ANY({})",
            text_array(names)
        );
        for row in survey::query(&self.postgres, None, &sql).await? {
            let [name, verifier, expiry] = [0, 1, 2].map(|column| row.text(column).unwrap_or_default());
            self.postgres.ensure_role(connection, &Credentials::new(name, verifier), expiry, deadline).await?;
        }
        Ok(())
    }
}

fn tablespaces(places: &Places) -> PathBuf {
    places.work.join("tablespaces")
}

/// The content of `postgresql.auto.conf` for a recovery along the history of `timeline`.
fn recovery_settings(target: &RecoveryTarget, timeline: Timeline, fetch: &str, live: &Path) -> String {
    let (kind, value) = target.parts();
    // The primary has the WAL that it has not archived yet.
    let fetch = format!("({fetch}\n) || cp '{}/pg_wal/%f' \"%p\"", shown(live).replace('%', "%%"));
    render::lines(&[
        ("restore_command".to_owned(), fetch),
        (format!("recovery_target_{kind}"), value.to_owned()),
        ("recovery_target_inclusive".to_owned(), (kind != "lsn").to_string()),
        ("recovery_target_timeline".to_owned(), timeline.to_string()),
        ("recovery_target_action".to_owned(), "promote".to_owned()),
    ])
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
        anyhow::bail!("the restored {} is a symbolic link; have the method restore it as a directory", tree::name(link));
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
    Ok(files::last_value(&fs::read(data.join("postgresql.auto.conf")).unwrap_or_default(), "restore_command"))
}

/// Moves the restored WAL and tablespaces to the volumes of the live ones. Blocks.
fn stage_volumes(places: &Places) -> Result<()> {
    for (link, restored) in volumes::tablespace_links(&places.new_data()) {
        let live =
            fs::canonicalize(places.data.join("pg_tblspc").join(tree::name(&link))).ok().filter(|_| restored.starts_with(&places.work));
        let live = live.with_context(|| format!("tablespace {} was dropped after the target; restore manually", tree::name(&link)))?;
        if live.metadata()?.dev() != restored.metadata()?.dev() {
            ensure_room(&live, tree::size(&restored))?;
        }
        swap::stage(&restored, &link, &live)?;
    }
    if let Some((_, live)) = volumes::wal_link(&places.data) {
        ensure_room(&live, tree::size(&places.new_data().join("pg_wal")))?;
    }
    places.stage_wal()?;
    tree::sync(&places.work)
}

/// The space that an operation leaves to the running server.
fn reserve(space: &Space) -> u64 {
    (space.used.saturating_add(space.available) / 20).clamp(64 * MIB, 1024 * MIB)
}

fn ensure_room(directory: &Path, bytes: u64) -> Result<()> {
    let Some(space) = volumes::space(directory) else { return Ok(()) };
    let (free, needed) = (space.available / MIB, (bytes + reserve(&space)) / MIB);
    ensure!(free > needed, "too little space: {} has {free} MiB free, and needs {needed} MiB; enlarge the volume", directory.display());
    Ok(())
}

/// Fails unless the file system of the data directory can hold a second copy of all data. Blocks.
pub(super) fn check_space(places: &Places) -> Result<()> {
    let own = volumes::own_entries(&places.data, data_dir::major_version(&places.data));
    let own = std::collections::BTreeSet::from_iter(own).into_iter().chain([places.data.clone()]);
    ensure_room(&places.data, own.map(|path| tree::size(&path)).sum())
}

/// A backup can be larger than the present data, and a full disk would stop the primary.
async fn until_nearly_full(directory: PathBuf) -> anyhow::Error {
    loop {
        let directory = directory.clone();
        if let Err(error) = blocking(move || ensure_room(&directory, 0)).await {
            return error.context("stopped the restore before it filled the primary's volume");
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
