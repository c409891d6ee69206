//! The primary's share of a restore: running the checks, and moving the recovered data to the node's volumes.

mod lost_cluster;
pub(super) mod recovery;
mod rehearsal;
pub(super) mod replayed_tablespaces;
pub(super) mod source;

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use dcs_core::Deadline;
use dcs_core::model::{Lsn, Timeline};

use self::recovery::choice::{Choice, Source};
use self::recovery::{Purpose, Recovery};
use super::local::login::{Login, QUERY_TIMEOUT};
use super::local::output::listing;
use super::local::room::ensure_room;
use super::local::scratch::Scratch;
use super::local::server::Server;
use super::local::survey;
use super::local::survey::Survey;
use super::local::swap;
use super::local::swap::Places;
use super::local::{consumers, tree};
use super::until_cancelled;
use crate::admin::Node;
use crate::admin::disk::Work;
use crate::postgres::blocking;
use crate::postgres::client::connection::{Connection, text_array};
use crate::postgres::datadir::volumes;
use crate::settings::{CommandLine, Credentials, Repository};
use crate::types::observation::Monitor;
use crate::types::operation::Restored;
use crate::types::operation::request::{Assessment, RecoveryTarget};

impl Node {
    pub(super) async fn check_restore_method(&self, work: Work<'_>) -> Result<()> {
        ensure!(self.installed(work).await?.major() >= 13, "PostgreSQL 12 does not report a missed recovery target; restore manually");
        if own_repository(work).is_some() {
            return Ok(());
        }
        let method = restore_method(work)?;
        let has_tablespaces = self.on_disk(|places| Ok(!volumes::tablespace_links(&places.data).is_empty())).await?;
        ensure!(
            !has_tablespaces || method.arguments.iter().any(|argument| argument.contains("{tablespaces}")),
            "`quorate.restore_method` would overwrite the live tablespaces; add an option such as `--tablespace-map-all={{tablespaces}}`"
        );
        Ok(())
    }

    /// Checks that this primary can restore to `target`.
    pub(super) async fn assess_restore(&self, target: &RecoveryTarget, members: &[String], work: Work<'_>) -> Result<Assessment> {
        self.check_restore_method(work).await?;
        ensure!(
            target.instant().is_none_or(|time| time <= self.postgres.clock.wall()),
            "the target is in the future, and cannot be reached"
        );
        let (_, end) = self.position().await?;
        let is_ahead = matches!(target, RecoveryTarget::Lsn(text) if text.parse().is_ok_and(|lsn: Lsn| lsn > end));
        ensure!(!is_ahead, "the target is beyond the end of the WAL at {end}, and cannot be reached");
        if let Some(repository) = own_repository(work) {
            until_cancelled(work.cancel, self.ensure_version_at(repository, target)).await??;
        }
        let mut losses = vec!["everything that was committed after the target, and the contents of unlogged tables".to_owned()];
        let login = Login::of(&self.postgres);
        losses.extend(survey::lost_physical_slots(&login, members).await?);
        let slots = consumers::slots(&mut login.connect(None).await?).await?;
        losses.extend(listing("these logical slots, whose consumers get an error and need a new copy", &consumers::names(&slots)));
        losses.extend(listing("the positions of these subscriptions, which are disabled", &login.names(consumers::SUBSCRIPTIONS).await?));
        Ok(Assessment { losses, ..Assessment::default() })
    }

    pub(super) async fn position(&self) -> Result<(Timeline, Lsn)> {
        match self.postgres.query_monitor(false, Deadline::after(QUERY_TIMEOUT)).await?.0 {
            Monitor::Primary(primary) => Ok((primary.timeline, primary.lsn)),
            _ => Err(anyhow!("it is not a primary")),
        }
    }

    pub(crate) async fn restore(&self, id: u64, target: &RecoveryTarget, later: Option<Restored>, work: Work<'_>) -> Result<Vec<String>> {
        if later.is_none() && target.instant().is_some() {
            // PostgreSQL reaches a target time only when it replays a later commit, so create one. The WAL switch flushes it.
            let mut connection = Login::of(&self.postgres).connect(None).await?;
            for sql in ["SET synchronous_commit = local; SELECT txid_current()", "SELECT pg_switch_wal()"] {
                connection.query(sql, Deadline::after(QUERY_TIMEOUT)).await?;
            }
        }
        let places = self.open_stage(id).await?;
        let timeline = later.map(|restored| Timeline(restored.former_timeline));
        let mut recovery = self.prepare_recovery(&places, target, timeline, work).await?;
        recovery.end = later.and_then(|restored| restored.former_end_lsn).map(Lsn);
        let recovered = abort_if_disk_fills(&places, recovery.run()).await;
        self.note_damage(recovery.choice().into_iter().flat_map(Choice::damaged_labels));
        let mut notes = [recovered?.notes(), recovery.notes_on_backup()].concat();
        let login = recovery.server.login();
        self.renew_roles(&mut login.connect(None).await?).await?;
        notes.extend(consumers::disable_subscriptions(&login).await?);
        self.progress.set_text("writing the recovered data to disk");
        recovery.server.stop(work.cancel).await?;

        let returning = self.on_disk(dropped_tablespace_paths).await?;
        self.change_stage(|stage| stage.volumes.extend(returning.clone())).await?;
        self.on_disk(stage_volumes).await?;
        let returning: Vec<String> = returning.iter().map(|place| place.display().to_string()).collect();
        notes.extend(listing("dropped tablespaces come back here; each standby needs the same path or a `tablespace-mapping`", &returning));
        Ok(notes)
    }

    /// Prepares a recovery of this primary's backup to `target`, on the `former` timeline or else the current one.
    async fn prepare_recovery<'a>(
        &'a self,
        places: &'a Places,
        target: &'a RecoveryTarget,
        former: Option<Timeline>,
        work: Work<'a>,
    ) -> Result<Recovery<'a>> {
        let source = match own_repository(work) {
            Some(repository) => Source::Catalogue(until_cancelled(work.cancel, self.choose_own(repository, target, former)).await??.into()),
            None => Source::Method(restore_method(work)?),
        };
        let survey = Survey::of(&self.postgres).await?;
        let scratch = Scratch::new(&places.work, &survey.user).await?;
        Ok(Recovery {
            purpose: Purpose::Restore,
            postgres: &self.postgres,
            progress: &self.progress,
            work,
            places,
            server: Server::configure(&self.postgres, &scratch, &self.installed(work).await?, &places.new_data()).await?,
            archives: survey.archives,
            source,
            target: Some(target),
            timeline: Some(former.unwrap_or(self.position().await?.0)),
            end: None,
        })
    }

    /// Disables the subscriptions of the running primary, whose data is from an earlier point in time. Returns a note about them.
    pub(crate) async fn disable_subscriptions(&self) -> Option<String> {
        let disabled = consumers::disable_subscriptions(&Login::of(&self.postgres)).await;
        disabled.unwrap_or_else(|error| Some(format!("disable all subscriptions yourself, because they would skip changes: {error:#}")))
    }

    pub(crate) async fn final_record(&self) -> Option<Lsn> {
        self.postgres.shutdown_position_if_clean().await.map(|position| position.final_lsn)
    }

    /// Gives the configured users their current passwords. The verifiers are copied as they are, because `pg_hba.conf` depends on their
    /// method, and PgBouncer's user list depends on their salt.
    async fn renew_roles(&self, connection: &mut Connection) -> Result<()> {
        let (settings, deadline) = (self.postgres.settings(), Deadline::after(QUERY_TIMEOUT));
        let users = &settings.postgresql.authentication;
        self.postgres.ensure_role(connection, &users.superuser, "SUPERUSER", deadline).await?;
        self.postgres.ensure_replication_roles(connection, deadline).await?;
        let bootstrap_superuser = self.postgres.bootstrap_superuser();
        let names = [&bootstrap_superuser, &users.superuser, &users.replication, users.rewind()]
            .map(|user| user.username.clone().unwrap_or_default());
        let sql = format!(
            "SELECT rolname, rolpassword, 'VALID UNTIL ' || quote_literal(to_json(coalesce(rolvaliduntil, 'infinity')) #>> '{{}}') \
             FROM pg_authid WHERE rolname = ANY({})",
            text_array(names)
        );
        for row in Login::of(&self.postgres).query(None, &sql).await? {
            let [name, verifier, expiry] = [0, 1, 2].map(|column| row.text(column).unwrap_or_default());
            self.postgres.ensure_role(connection, &Credentials::new(name, verifier), expiry, deadline).await?;
        }
        Ok(())
    }
}

/// Returns the repository from which the agent chooses the backup, unless `quorate.restore_method` is set.
pub(super) fn own_repository(work: Work<'_>) -> Option<&Repository> {
    work.settings.repository.as_ref().filter(|_| work.settings.restore_method.is_none())
}

fn restore_method(work: Work<'_>) -> Result<&CommandLine> {
    work.settings.restore_method.as_ref().context(
        "`quorate.restore_method` is not set; run `quorate init --backup-repo`, or set it to a command such as \
         `pgbackrest --stanza=NAME --pg1-path={datadir} --type={type} --target={target} restore`, and reload",
    )
}

/// Returns the directory that the tablespace `link`, currently in `restored`, will have after the cutover. Blocks.
fn destination(places: &Places, link: &Path, restored: &Path) -> PathBuf {
    if !restored.starts_with(&places.work) {
        // The recovery has replayed the tablespace's creation, so it is already at its original path.
        return restored.to_owned();
    }
    // The former path of a dropped tablespace is not recorded anywhere.
    let oid = tree::name(link);
    fs::canonicalize(places.data.join("pg_tblspc").join(oid)).unwrap_or_else(|_| places.returned_tablespaces().join(oid))
}

/// Returns the destinations of the restored tablespaces that the current data does not have. Blocks.
fn dropped_tablespace_paths(places: &Places) -> Result<Vec<PathBuf>> {
    let live = places.volumes();
    let all = volumes::tablespace_links(&places.new_data()).into_iter().map(|(link, restored)| destination(places, &link, &restored));
    Ok(all.filter(|place| !live.contains(place)).collect())
}

/// Moves the restored WAL and tablespaces to their volumes. Blocks.
fn stage_volumes(places: &Places) -> Result<()> {
    for (link, restored) in volumes::tablespace_links(&places.new_data()) {
        let volume = destination(places, &link, &restored);
        if volume == restored {
            places.stage_in_place(&volume)?;
            continue;
        }
        tree::create(&volume)?;
        if volume.metadata()?.dev() != restored.metadata()?.dev() {
            ensure_room(&volume, tree::size(&restored))?;
        }
        swap::stage(&restored, &link, &volume)?;
    }
    if let Some((_, live)) = volumes::wal_link(&places.data) {
        ensure_room(&live, tree::size(&places.new_data().join("pg_wal")))?;
    }
    places.stage_wal()?;
    tree::sync(&places.work)
}

/// Fails unless the file system of the data directory can hold a second copy of all data. Blocks.
pub(super) fn check_space(places: &Places) -> Result<()> {
    let alternative = "or see \"Restore without room for a copy\" in the manual";
    ensure_room(&places.data, places.size()).map_err(|error| anyhow!("{error}, {alternative}"))
}

/// Runs `recovery`, and aborts it before it fills the disk. A backup can exceed the current data, and a full disk would stop the primary.
pub(super) async fn abort_if_disk_fills<T>(places: &Places, recovery: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        recovered = recovery => recovered,
        error = until_nearly_full(places.work.clone()) => Err(error),
    }
}

async fn until_nearly_full(directory: PathBuf) -> anyhow::Error {
    loop {
        let directory = directory.clone();
        if let Err(error) = blocking(move || ensure_room(&directory, 0)).await {
            return error.context("stopped the restore before it filled the primary's volume");
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
