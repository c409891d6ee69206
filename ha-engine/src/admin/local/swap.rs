//! Exchanges a node's data for new data by renames, which can be repeated or reversed after a crash. All functions block.
//!
//! ```text
//!   DATA.operation/new ─► DATA ─► DATA.operation/old, or DATA.former-TIME
//!   VOLUME/quorate.new/* ─► VOLUME/* ─► VOLUME/quorate.former/*
//! ```

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};

use super::tree;
use super::tree::entries;
use crate::postgres::datadir::layout::{sibling_path, without_trailing_slash};
use crate::postgres::datadir::markers::operation::{Move, Outcome, Stage};
use crate::postgres::datadir::{data_dir, volumes, wal};

const NEW: &str = "quorate.new";
const FORMER: &str = "quorate.former";

/// The subdirectory of the former data that receives its files from other volumes.
const FORMER_VOLUMES: &str = "quorate.volumes";

/// The directories of an operation, which are on the same file system as the data.
#[derive(Clone, Debug)]
pub(in crate::admin) struct Places {
    /// The data directory, with symbolic links resolved.
    pub(in crate::admin) data: PathBuf,
    pub(in crate::admin) work: PathBuf,
    pub(in crate::admin) rehearsal: PathBuf,
}

impl Places {
    /// Derives the paths from `data_dir`. Also works while the data directory is renamed.
    pub(in crate::admin) fn of(data_dir: &Path) -> Self {
        let mut data = without_trailing_slash(&std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_owned()));
        for _ in 0..40 {
            let Ok(target) = fs::read_link(&data) else { break };
            data = without_trailing_slash(&data.with_file_name("").join(target));
        }
        let data = data.parent().and_then(|parent| Some(fs::canonicalize(parent).ok()?.join(data.file_name()?))).unwrap_or(data);
        Self { work: sibling_path(&data, "operation"), rehearsal: sibling_path(&data, "rehearsal"), data }
    }

    pub(in crate::admin) fn new_data(&self) -> PathBuf {
        self.work.join("new")
    }

    pub(in crate::admin) fn old_data(&self) -> PathBuf {
        self.work.join("old")
    }

    pub(in crate::admin) fn bundle(&self) -> PathBuf {
        self.work.join("bundle")
    }

    /// Returns the path of the file that records the state of the table files before `pg_upgrade`.
    pub(in crate::admin) fn snapshot(&self) -> PathBuf {
        self.work.join("tables")
    }

    pub(in crate::admin) fn restored_tablespaces(&self) -> PathBuf {
        self.work.join("tablespaces")
    }

    /// Returns the directory in which a restore puts the tablespaces that have been dropped since its target.
    pub(in crate::admin) fn returned_tablespaces(&self) -> PathBuf {
        sibling_path(&self.data, "tablespaces")
    }

    /// Returns the directories with the databases of the old version `major`. Works after any number of an upgrade's renames.
    pub(in crate::admin) fn old_tables(&self, volumes: &[PathBuf], major: u32) -> Vec<PathBuf> {
        let data = if self.old_data().exists() { self.old_data() } else { self.data.clone() };
        let parents = volumes.iter().flat_map(|volume| [volume.clone(), volume.join(FORMER)]);
        parents.flat_map(|parent| volumes::version_directories(&parent, Some(major * 10_000))).chain([data.join("base")]).collect()
    }

    /// Returns the size of the current data on all volumes, in bytes.
    pub(in crate::admin) fn size(&self) -> u64 {
        let elsewhere = BTreeSet::from_iter(volumes::own_entries(&self.data, data_dir::major_version(&self.data)));
        elsewhere.iter().chain([&self.data]).map(|path| tree::size(path)).sum()
    }

    /// Returns the path at which the operation `id` keeps the former data.
    pub(in crate::admin) fn former(&self, id: u64) -> PathBuf {
        let time = jiff::Timestamp::from_second(i64::try_from(id).unwrap_or_default()).unwrap_or_default();
        sibling_path(&self.data, &time.strftime("former-%Y%m%dT%H%M%SZ").to_string())
    }

    pub(in crate::admin) fn volumes(&self) -> Vec<PathBuf> {
        links(&self.data).into_iter().map(|(_, volume)| volume).collect()
    }

    /// Returns the tablespaces outside the work directory that only the new data has.
    pub(in crate::admin) fn returning_volumes(&self) -> Vec<PathBuf> {
        let live = self.volumes();
        let linked = volumes::tablespace_links(&self.new_data()).into_iter().map(|(_, volume)| volume);
        linked.filter(|volume| !live.contains(volume) && !volume.starts_with(&self.work)).collect()
    }

    /// Returns the volumes of both the current and the new data.
    pub(in crate::admin) fn all_volumes(&self) -> BTreeSet<PathBuf> {
        self.volumes().into_iter().chain(self.returning_volumes()).collect()
    }

    /// Fails if the directory layout cannot be exchanged by renames. Creates the rehearsal's directory.
    pub(in crate::admin) fn check(&self) -> Result<()> {
        let shown = self.data.display();
        // pg_upgrade and pg_ctl pass paths through a shell.
        let is_plain = self.data.to_str().is_some_and(|path| !path.contains(['\'', '"', '$', '`', '\\', '\n']));
        ensure!(is_plain, "the path {shown} has a quote, a dollar sign or a backslash; rename the directory");
        tree::create(&self.rehearsal).with_context(|| format!("the agent's user must be able to write to the parent of {shown}"))?;
        let linked = fs::hard_link(self.data.join("PG_VERSION"), self.rehearsal.join("link"));
        ensure!(linked.is_ok(), "{shown} is a mount point, or its file system has no hard links; move the data to a subdirectory");
        let device = self.data.metadata()?.dev();
        for entry in entries(&self.data)? {
            let is_mount = entry.symlink_metadata().is_ok_and(|found| found.is_dir() && found.dev() != device);
            ensure!(!is_mount, "{} is a mount point; mount it elsewhere, and link to it", entry.display());
            let is_foreign_link = tree::is_data_entry(&entry) && entry.is_symlink() && tree::name(&entry) != "pg_wal";
            ensure!(!is_foreign_link, "{} is a symbolic link; move its files into the data directory", entry.display());
        }
        for place in entries(&self.data.join("pg_tblspc"))?.into_iter().chain(self.volumes()) {
            let is_inside = fs::canonicalize(&place).is_ok_and(|place| place.starts_with(&self.data));
            ensure!(!is_inside, "{} is a tablespace or a linked WAL directory inside the data directory; move it out", place.display());
        }
        Ok(())
    }

    /// Fails if there are leftovers of an operation whose marker was lost. They may be the only copy of the data.
    pub(in crate::admin) fn check_leftovers(&self) -> Result<()> {
        for path in self.volumes().iter().map(|volume| volume.join(FORMER)).chain([self.old_data()]) {
            ensure!(!path.exists(), "{} is left from an earlier operation; remove it if you do not need it", path.display());
        }
        Ok(())
    }

    /// Fails if a tablespace already has files of version `major`, because a rollback would remove them.
    pub(in crate::admin) fn check_tablespaces(&self, major: u32) -> Result<()> {
        let found = self.volumes().iter().find_map(|volume| volumes::version_directories(volume, Some(major * 10_000)).pop());
        found.map_or(Ok(()), |path| Err(anyhow::anyhow!("{} is in the way of PostgreSQL {major}; move it away", path.display())))
    }

    /// Moves the WAL of the new data to the volume of the current WAL.
    pub(in crate::admin) fn stage_wal(&self) -> Result<()> {
        let Some((_, volume)) = volumes::wal_link(&self.data) else { return Ok(()) };
        let wal = self.new_data().join("pg_wal");
        stage(&wal, &wal, &volume)
    }

    /// Stages the new data's files on `volume` for the exchange. The current data must not use that volume.
    pub(in crate::admin) fn stage_in_place(&self, volume: &Path) -> Result<()> {
        ensure!(!self.volumes().iter().any(|live| live == volume), "the recovery has written to the live tablespace {}", volume.display());
        tree::create(&volume.join(NEW))?;
        for directory in volumes::version_directories(volume, data_dir::major_version(&self.new_data())) {
            fs::rename(&directory, volume.join(NEW).join(tree::name(&directory)))?;
        }
        Ok(())
    }

    /// Queues the stopped server's unarchived WAL for the archiver of the restored data. Without that WAL, no older backup could be
    /// recovered to the new timeline, and the restore could not be reverted.
    pub(in crate::admin) fn hand_over_unarchived_wal(&self) -> Result<()> {
        let staged = volumes::wal_link(&self.data).map_or_else(|| self.new_data().join("pg_wal"), |(_, volume)| volume.join(NEW));
        for name in wal::ready(&self.data)?.intersection(&wal::files(&self.data)?) {
            let status = |suffix: &str| staged.join(format!("archive_status/{name}.{suffix}"));
            [staged.join(name), status("done")].iter().try_for_each(|path| tree::remove(path))?;
            // Copy the file, because both servers would recycle a hard link.
            let live = self.data.join("pg_wal");
            fs::copy(live.join(name), staged.join(name)).with_context(|| format!("cannot copy the unarchived WAL file {name}"))?;
            wal::mark(&self.data, name, wal::Status::Ready)?;
            fs::copy(live.join(format!("archive_status/{name}.ready")), status("ready"))?;
        }
        Ok(())
    }

    /// Plans the renames that move the current data to `former`, and the new data, if any, into its place.
    pub(in crate::admin) fn exchange(&self, former: &Path) -> Result<Vec<Move>> {
        let mut moves = Vec::new();
        let own: BTreeSet<PathBuf> = volumes::own_entries(&self.data, data_dir::major_version(&self.data)).into_iter().collect();
        for volume in self.all_volumes() {
            tree::create(&volume.join(FORMER))?;
            for entry in own.iter().filter(|entry| entry.parent() == Some(&volume)) {
                moves.push(plan_move(entry, volume.join(FORMER).join(tree::name(entry)))?);
            }
            for entry in entries(&volume.join(NEW))? {
                moves.push(plan_move(&entry, volume.join(tree::name(&entry)))?);
            }
        }
        moves.push(plan_move(&self.data, former.to_owned())?);
        if self.new_data().exists() {
            moves.push(plan_move(&self.new_data(), self.data.clone())?);
        }
        Ok(moves)
    }

    /// Plans the rename that prevents a start on the current data. `pg_upgrade --link` performs the same rename.
    pub(in crate::admin) fn plan_disable(&self) -> Result<Move> {
        plan_move(&self.data.join("global/pg_control"), self.data.join("global/pg_control.old"))
    }

    /// Removes the leftovers of a stage that has no pending renames. Also moves former data off the volumes, because a base backup needs
    /// them to be empty.
    pub(in crate::admin) fn clean_up(&self, stage: &Stage) -> Result<()> {
        let is_committed = stage.outcome == Outcome::Committed;
        if let Some(former) = stage.former.as_ref().filter(|_| is_committed) {
            move_off_volumes(former, &stage.volumes)?;
        }
        for volume in &stage.volumes {
            [volume.join(NEW), sibling_path(&volume.join(NEW), "partial")].iter().try_for_each(|path| tree::remove(path))?;
            match stage.versions {
                Some(_) if is_committed => tree::remove(&volume.join(FORMER))?,
                Some((_, new)) => {
                    volumes::version_directories(volume, Some(new * 10_000)).iter().try_for_each(|path| tree::remove(path))?
                }
                None => {}
            }
            // This removes only an empty directory.
            let _ = fs::remove_dir(volume.join(FORMER));
            if !is_committed && volume.parent() == Some(&self.returned_tablespaces()) {
                let _ = fs::remove_dir(volume).and_then(|()| fs::remove_dir(self.returned_tablespaces()));
            }
        }
        ensure!(is_committed || !self.old_data().exists(), "{} still has the old data", self.work.display());
        Ok(tree::remove(&self.work)?)
    }
}

fn links(data: &Path) -> Vec<(PathBuf, PathBuf)> {
    volumes::wal_link(data).into_iter().chain(volumes::tablespace_links(data)).collect()
}

/// Moves `directory` of the new data to `volume`, ready for the exchange, and points the new data's `link` to that volume.
pub(in crate::admin) fn stage(directory: &Path, link: &Path, volume: &Path) -> Result<()> {
    ensure!(!volume.join(NEW).exists(), "{} holds both WAL and a tablespace, or has a leftover `{NEW}`", volume.display());
    tree::transfer(directory, &volume.join(NEW))?;
    tree::relink(link, volume)
}

fn move_off_volumes(former: &Path, volumes: &[PathBuf]) -> Result<()> {
    for (link, volume) in links(former).iter().filter(|(_, volume)| volumes.contains(volume)) {
        let place = Path::new(FORMER_VOLUMES).join(tree::name(link));
        tree::create(&former.join(FORMER_VOLUMES))?;
        tree::transfer(&volume.join(FORMER), &former.join(&place))?;
        tree::relink(link, &Path::new(if link.parent() == Some(former) { "" } else { ".." }).join(place))?;
    }
    Ok(())
}

fn plan_move(from: &Path, to: PathBuf) -> Result<Move> {
    let inode = from.symlink_metadata().with_context(|| format!("cannot find {}", from.display()))?.ino();
    Ok(Move { from: from.to_owned(), to, inode })
}

/// Performs the renames that have not happened yet.
pub(in crate::admin) fn apply(moves: &[Move]) -> Result<()> {
    rename(moves.iter().map(|planned| (&*planned.from, &*planned.to, planned.inode)))
}

/// Reverses the renames that have happened.
pub(in crate::admin) fn reverse(moves: &[Move]) -> Result<()> {
    rename(moves.iter().rev().map(|planned| (&*planned.to, &*planned.from, planned.inode)))
}

fn rename<'a>(moves: impl Iterator<Item = (&'a Path, &'a Path, u64)>) -> Result<()> {
    let mut parents = BTreeSet::new();
    for (from, to, inode) in moves {
        let is_at = |path: &Path| path.symlink_metadata().is_ok_and(|found| found.ino() == inode);
        if is_at(from) {
            fs::rename(from, to).with_context(|| format!("cannot rename {} to {}", from.display(), to.display()))?;
        }
        ensure!(is_at(to), "neither {} nor {} is the file that the operation has recorded", from.display(), to.display());
        parents.extend(from.parent().into_iter().chain(to.parent()));
    }
    Ok(parents.into_iter().filter(|parent| parent.exists()).try_for_each(|parent| File::open(parent)?.sync_all())?)
}
