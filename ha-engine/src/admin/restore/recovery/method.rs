//! Runs the restore method, and checks the restored files before a server starts on them.

use std::fs;

use anyhow::{Context as _, Result, bail, ensure};
use jiff::Timestamp;

use super::choice::Source;
use super::{Purpose, Recovery};
use crate::admin::local::progress::Activity;
use crate::admin::local::swap::Places;
use crate::admin::local::{consumers, tree};
use crate::postgres::config::{files, render};
use crate::postgres::datadir::{data_dir, volumes};
use crate::postgres::process::runner::Program;
use crate::postgres::{blocking, path_text};
use crate::settings::operation::fill;
use crate::types::operation::request::RecoveryTarget;
use crate::types::server::ControlData;

/// An exit status of `restore_command` that makes PostgreSQL abort a recovery. A status up to 125 only ends the recovery normally.
pub(super) const ARCHIVE_ERROR: i32 = 255;

/// The parameters with which a new cluster would write to the former cluster's archive, or wait for its standbys.
const NOT_INHERITED: [&str; 4] = ["archive_mode", "archive_command", "archive_library", "synchronous_standby_names"];

/// A backup that has been restored but not yet recovered.
#[derive(Debug)]
pub(in crate::admin) struct Backup {
    pub(in crate::admin) control: ControlData,
    /// The `restore_command` for the backup's recovery.
    pub(super) fetch: String,
    /// The lines of the backup's `postgresql.auto.conf` that stay in effect. Empty for a running cluster, which keeps its own file.
    pub(super) altered: Vec<u8>,
}

impl Backup {
    /// Returns the time of the backup's checkpoint.
    pub(in crate::admin) fn start_time(&self) -> Result<Timestamp> {
        let words: Vec<&str> = self.control.value("Time of latest checkpoint").unwrap_or_default().split_whitespace().collect();
        Timestamp::strptime("%a %b %d %H:%M:%S %Y %z", words.join(" ") + " +0000").context("cannot read the time of the backup")
    }
}

impl Recovery<'_> {
    pub(in crate::admin) async fn run_method(&self) -> Result<()> {
        let method = match &self.source {
            Source::Method(method) => method,
            Source::Catalogue(choice) => return self.restore_chosen(choice).await,
        };
        let places = self.places.clone();
        let prepare = move || {
            [places.new_data(), places.restored_tablespaces()].iter().try_for_each(|path| tree::create(path)).and(Ok(places.size()))
        };
        let present_size = blocking(prepare).await?;
        let expected = (self.purpose != Purpose::NewCluster).then_some(present_size);
        self.progress.set(Activity::Restoring { directory: self.places.work.clone(), expected });
        let (kind, value) = self.target.map(RecoveryTarget::parts).unwrap_or_default();
        let datadir = path_text(&self.server.data);
        let tablespaces = path_text(&self.places.restored_tablespaces());
        let timeline = self.timeline_text();
        let values = [("datadir", &*datadir), ("tablespaces", &tablespaces), ("type", kind), ("target", value), ("timeline", &timeline)];
        let program = Program::new(&method.program).args(fill(method, &values)).logging_output();
        self.server.scratch.run(self.method_name(), program, self.work.cancel).await.map(drop)
    }

    fn method_name(&self) -> &'static str {
        if self.purpose == Purpose::NewCluster { "`quorate.recovery.method`" } else { "`quorate.restore_method`" }
    }

    pub(in crate::admin) async fn inspect_backup(&self) -> Result<Backup> {
        let (places, method, is_new_cluster) = (self.places.clone(), self.method_name(), self.purpose == Purpose::NewCluster);
        let installed = self.server.programs.major();
        let auto_conf = blocking(move || {
            let data = places.new_data();
            ensure!(!data.is_symlink() && !data_dir::lacks_control_file(&data), "{method} has left no cluster in {{datadir}}");
            if is_new_cluster {
                check_version(&places, installed)?;
            } else {
                protect_live_data(&places)?;
            }
            isolate(&places)
        })
        .await?;

        let control = self.server.programs.control(&self.server.data).await?;
        let fetch = self.restore_command(files::last_value(&auto_conf, "restore_command")).await?;
        if is_new_cluster {
            // The backup of a server with a separate configuration directory has only the agent's copies of those files.
            self.postgres.restore_backups().await;
            return Ok(Backup { control, fetch, altered: render::without_recovery_and(&auto_conf, &NOT_INHERITED) });
        }
        let live = self.server.programs.control(&self.places.data).await?;
        ensure!(control.system_id() == live.system_id(), "the backup is of another cluster");
        Ok(Backup { control, fetch, altered: Vec::new() })
    }

    /// Returns the `restore_command` for the recovery: the one that the method has `written`, or else the node's own.
    async fn restore_command(&self, written: Option<String>) -> Result<String> {
        if let Some(choice) = self.choice() {
            return Ok(self.fetch_command(choice));
        }
        if self.purpose == Purpose::NewCluster {
            let command = written.context("`quorate.recovery.method` has set no `restore_command` in postgresql.auto.conf")?;
            // Only status 1 means that the file is missing. An outage of the repository must not be mistaken for the end of the archive.
            return Ok(format!("({command}\n); status=$?; [ $status -le 1 ] && exit $status; exit {ARCHIVE_ERROR}"));
        }
        let live = path_text(&self.places.data).replace('%', "%%");
        let command = match (written, self.postgres.restore_commands().pop()) {
            (Some(written), own) if Some(&written) != own.as_ref() => written,
            (_, Some(own)) => {
                // The command's relative paths start at the node's data directory. The link provides a destination that needs no quoting.
                let link = self.server.scratch.sockets().join("data");
                let destination = format!("{}/%p", path_text(&link).replace('%', "%%"));
                let data = self.server.data.clone();
                blocking(move || tree::relink(&link, &data)).await?;
                let parts: Vec<String> = own.split("%%").map(|part| part.replace("%p", &destination)).collect();
                format!("cd '{live}' || exit\n{}", parts.join("%%"))
            }
            _ => bail!("neither the restore method nor `postgresql.recovery_conf` sets a `restore_command`"),
        };
        if self.purpose == Purpose::Rehearsal {
            return Ok(command);
        }
        // Fall back to the primary's `pg_wal` for WAL that is not archived yet.
        Ok(format!("({command}\n) || cp '{live}/pg_wal/%f' \"%p\" 2>/dev/null"))
    }
}

/// Fails unless the restored backup is of the `installed` major version. Blocks.
fn check_version(places: &Places, installed: u32) -> Result<()> {
    let restored = data_dir::major_version(&places.new_data()).context("the backup has no PG_VERSION")? / 10_000;
    ensure!(restored == installed, "the backup is of PostgreSQL {restored}, not {installed}; set `postgresql.bin_dir` on every node");
    Ok(())
}

/// Fails if recovering the restored data could write to a file of the running cluster. Blocks.
fn protect_live_data(places: &Places) -> Result<()> {
    let data = places.new_data();
    ensure!(data_dir::major_version(&data) == data_dir::major_version(&places.data), "the backup is of another major version");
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
    Ok(())
}

/// Removes the files that tie the restored data to its source server. Returns the content of `postgresql.auto.conf`. Blocks.
fn isolate(places: &Places) -> Result<Vec<u8>> {
    let data = places.new_data();
    if let Some(link) = tree::entries(&data)?.iter().find(|path| tree::is_data_entry(path) && path.is_symlink()) {
        bail!("the restored {} is a symbolic link; have the method restore it as a directory", tree::name(link));
    }
    ["tablespace_map", "standby.signal", "postmaster.pid"].iter().try_for_each(|file| tree::remove(&data.join(file)))?;
    // A file system snapshot includes the replication slots.
    consumers::remove_slots(&data)?;
    Ok(fs::read(data.join("postgresql.auto.conf")).unwrap_or_default())
}
