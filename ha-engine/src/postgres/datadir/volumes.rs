//! The cluster's files outside the data directory: a linked WAL directory and tablespaces. All functions block.
//!
//! Such a directory may hold unrelated files, so only PostgreSQL's own entries are ever deleted there. Those entries outlive an interrupted
//! base backup, but the links to them do not. The file `<data_dir>.volumes` therefore lists the directories. The entries of a complete
//! cluster are deleted only while the data directory links to them: a missing data directory may have been moved, and may still need them.

use std::ffi::OsStr;
use std::ops::RangeInclusive;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};
use std::{fs, io};

use super::layout::{self, LOST_AND_FOUND};
use super::markers::Marker;
use crate::types::diagnosis::Space;

/// The maximum time, in seconds, between the start of a base backup and its creation of a directory.
const MAX_BACKUP_SECONDS: u64 = 24 * 60 * 60;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Wal,
    Tablespace,
}

/// One line of `<data_dir>.volumes`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Volume {
    kind: Kind,
    /// The range of creation times that identifies this cluster's entries, in nanoseconds since the epoch.
    created: RangeInclusive<u128>,
    /// The device of the data directory.
    device: u64,
    /// The cluster's major version, such as 170000, or 0 before a base backup.
    major: u32,
    path: PathBuf,
}

impl Volume {
    fn line(&self) -> Option<String> {
        let kind = if self.kind == Kind::Wal { "wal" } else { "tablespace" };
        let path = self.path.to_str().filter(|path| !path.contains('\n'))?;
        Some(format!("{kind} {} {} {} {} {path}\n", self.created.start(), self.created.end(), self.device, self.major))
    }

    fn parse(line: &str) -> Option<Self> {
        let mut fields = line.splitn(6, ' ');
        let kind = match fields.next()? {
            "wal" => Kind::Wal,
            "tablespace" => Kind::Tablespace,
            _ => return None,
        };
        let (created, device) = (fields.next()?.parse().ok()?..=fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
        Some(Self {
            kind,
            created,
            device,
            major: fields.next()?.parse().ok()?,
            path: fields.next().map(PathBuf::from).filter(|path| path.is_absolute())?,
        })
    }

    /// Returns the entries that this node's cluster has left on the volume.
    fn leftovers(&self) -> Vec<PathBuf> {
        let is_ours = |path: &Path| created(path).is_some_and(|at| self.created.contains(&at));
        match self.kind {
            Kind::Wal if is_ours(&self.path.join("archive_status")) => entries(&self.path, is_wal),
            Kind::Wal => Vec::new(),
            Kind::Tablespace if self.major > 0 => {
                version_directories(&self.path, Some(self.major)).into_iter().filter(|path| is_ours(path)).collect()
            }
            Kind::Tablespace => entries(&self.path, |name| name.starts_with("PG_")).into_iter().filter(|path| is_ours(path)).collect(),
        }
    }
}

fn nanoseconds(time: SystemTime) -> u128 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos()
}

/// Returns the creation time of `path` in nanoseconds since the epoch, or `None` if the file system does not record it.
pub(crate) fn created(path: &Path) -> Option<u128> {
    fs::symlink_metadata(path).and_then(|metadata| metadata.created()).ok().map(nanoseconds)
}

/// Returns the device that holds `data_dir`, or would hold it.
fn device(data_dir: &Path) -> u64 {
    data_dir.ancestors().find_map(|path| fs::metadata(path).ok()).map_or(0, |metadata| metadata.dev())
}

/// Returns the volumes of other data directories next to or within this one, such as a copy that an operator has renamed to keep it.
fn used_by_neighbours(data_dir: &Path) -> Vec<PathBuf> {
    let real = fs::canonicalize(data_dir).unwrap_or_else(|_| data_dir.to_owned());
    let places = [data_dir.parent(), real.parent(), Some(data_dir)].into_iter().flatten();
    let neighbours = places.flat_map(|place| entries(place, |_| true)).filter(|path| fs::canonicalize(path).is_ok_and(|path| path != real));
    neighbours.flat_map(|path| wal_link(&path).into_iter().chain(tablespace_links(&path))).map(|(_, target)| target).collect()
}

/// Returns the entries on the listed volumes that belong to an interrupted base backup, or to the cluster that is still in `data_dir`.
pub(crate) fn leftovers(data_dir: &Path) -> Vec<PathBuf> {
    let mut volumes = listed(data_dir);
    if !volumes.is_empty() {
        let (device, used) = (device(data_dir), used_by_neighbours(data_dir));
        let linked = directories(data_dir);
        volumes.retain(|volume| volume.major == 0 || linked.contains(&volume.path));
        volumes.retain(|volume| volume.device == device && fs::canonicalize(&volume.path).is_ok_and(|path| !used.contains(&path)));
    }
    volumes.iter().flat_map(Volume::leftovers).collect()
}

fn entries(directory: &Path, wanted: impl Fn(&str) -> bool) -> Vec<PathBuf> {
    let found = fs::read_dir(directory).into_iter().flatten().flatten();
    found.filter(|entry| wanted(&entry.file_name().to_string_lossy())).map(|entry| entry.path()).collect()
}

/// Whether PostgreSQL creates an entry of this name in a WAL directory.
fn is_wal(name: &str) -> bool {
    let digits = name.bytes().take_while(u8::is_ascii_hexdigit).count();
    let fixed = ["archive_status", "summaries", "RECOVERYXLOG", "RECOVERYHISTORY"];
    digits == 24 || (digits == 8 && name.contains(".history")) || fixed.contains(&name) || name.starts_with("xlogtemp.")
}

/// Returns the cluster's subdirectories of a tablespace. Other major versions can share the location.
pub(crate) fn version_directories(tablespace: &Path, major: Option<u32>) -> Vec<PathBuf> {
    major.map(|major| entries(tablespace, |name| name.starts_with(&format!("PG_{}_", major / 10_000)))).unwrap_or_default()
}

fn listed(data_dir: &Path) -> Vec<Volume> {
    Marker::Volumes.read(data_dir).unwrap_or_default().lines().filter_map(Volume::parse).collect()
}

fn write_list(data_dir: &Path, volumes: &[Volume]) {
    if listed(data_dir) == volumes {
        return;
    }
    let text: String = volumes.iter().filter_map(Volume::line).collect();
    let written = if volumes.is_empty() { forget(data_dir) } else { Marker::Volumes.write(data_dir, &text) };
    if let Err(error) = written {
        tracing::warn!("cannot write {error}; files that a lost data directory leaves on other volumes must be removed manually");
    }
}

/// Records the volumes that the data directory links to in `<data_dir>.volumes`.
pub(crate) fn record(data_dir: &Path) {
    let Some(major) = super::version::major_version(data_dir) else { return };
    let volume = |kind, path: &Path, anchor: &Path| {
        // Without a creation time, the line only records the location of the WAL directory.
        let at = created(anchor).unwrap_or_default();
        Volume { kind, created: at..=at, device: device(data_dir), major, path: path.to_owned() }
    };
    let mut volumes = Vec::from_iter(wal_link(data_dir).map(|(_, path)| volume(Kind::Wal, &path, &path.join("archive_status"))));
    for (_, path) in tablespace_links(data_dir) {
        volumes.extend(version_directories(&path, Some(major)).iter().map(|anchor| volume(Kind::Tablespace, &path, anchor)));
    }
    // The links of an incomplete base backup do not show everything that it has written.
    if data_dir.join("global/pg_control").exists() {
        write_list(data_dir, &volumes);
    }
}

/// The directories that were empty when a base backup began.
#[derive(Debug)]
pub(crate) struct Claim(Vec<Volume>);

impl Claim {
    /// Records the `targets` that are empty, so that the next agent can remove the files that an interrupted backup has written there.
    pub(crate) fn new(data_dir: &Path, targets: &[(Kind, PathBuf)]) -> Self {
        // File times lag the clock by a tick.
        let (now, second) = (nanoseconds(SystemTime::now()), 1_000_000_000);
        let (created, device) = (now.saturating_sub(second)..=now + u128::from(MAX_BACKUP_SECONDS) * second, device(data_dir));
        let empty = targets.iter().filter(|(_, path)| entries(path, |name| name != LOST_AND_FOUND).is_empty());
        let claim = Self(
            empty.map(|(kind, path)| Volume { kind: *kind, created: created.clone(), device, major: 0, path: path.clone() }).collect(),
        );
        claim.write(data_dir);
        claim
    }

    fn write(&self, data_dir: &Path) {
        let others = listed(data_dir).into_iter().filter(|volume| self.0.iter().all(|own| own.path != volume.path));
        write_list(data_dir, &others.chain(self.0.iter().cloned()).collect::<Vec<_>>());
    }

    /// Releases the directories after a failed backup, and removes the tablespace files that `pg_basebackup` leaves behind. This needs
    /// neither the volume list nor creation times.
    pub(crate) fn undo(mut self, data_dir: &Path) -> io::Result<()> {
        for volume in &mut self.0 {
            volume.created = *volume.created.start()..=nanoseconds(SystemTime::now());
        }
        self.write(data_dir);
        let written = |volume: &Volume| {
            let found = entries(&volume.path, |name| name.starts_with("PG_")).into_iter();
            found.filter(|path| created(path).is_none_or(|at| volume.created.contains(&at))).collect::<Vec<_>>()
        };
        self.0.iter().flat_map(written).try_for_each(|path| layout::remove(&path))
    }
}

/// Removes the volume list.
pub(super) fn forget(data_dir: &Path) -> io::Result<()> {
    Marker::Volumes.remove(data_dir)
}

/// Returns the cluster's entries on its linked and its listed volumes.
pub(crate) fn own_entries(data_dir: &Path, major: Option<u32>) -> Vec<PathBuf> {
    let wal = wal_link(data_dir).into_iter().flat_map(|(_, path)| entries(&path, is_wal));
    let tablespaces = tablespace_links(data_dir).into_iter().flat_map(|(_, path)| version_directories(&path, major));
    wal.chain(tablespaces).chain(leftovers(data_dir)).collect()
}

/// Deletes the cluster's entries on its volumes, but not the volume directories themselves.
///
/// # Errors
///
/// An entry could not be deleted.
pub(crate) fn clear(data_dir: &Path, major: Option<u32>) -> io::Result<()> {
    let mut own = own_entries(data_dir, major);
    // Delete `archive_status` last: after an interruption, it identifies the remaining files of the WAL directory.
    own.sort_by_key(|path| path.file_name() == Some(OsStr::new("archive_status")));
    for directory in own.iter().filter_map(|path| path.parent()).collect::<std::collections::BTreeSet<_>>() {
        tracing::info!("Removing this node's WAL or tablespace files from {}", directory.display());
    }
    own.iter().try_for_each(|path| layout::remove(path))
}

/// Returns an entry that would block a base backup: a non-empty `lost+found` in the data directory or in `targets`, or an entry in
/// `targets` that is not this node's. `pg_basebackup` needs empty directories.
pub(crate) fn blocking_entry(data_dir: &Path, targets: &[(Kind, PathBuf)]) -> Option<PathBuf> {
    // The only way to find out whether an unreadable directory is empty is to try to remove it.
    let all: Vec<PathBuf> = targets.iter().map(|(_, path)| path.clone()).chain([data_dir.to_owned()]).collect();
    let removed = remove_empty_lost_and_found(&all);
    let non_empty = all.iter().map(|path| path.join(LOST_AND_FOUND)).find(|path| path.exists());
    restore_lost_and_found(&removed);
    if non_empty.is_some() {
        return non_empty;
    }
    let real =
        |path: PathBuf| path.parent().and_then(|parent| Some(fs::canonicalize(parent).ok()?.join(path.file_name()?))).unwrap_or(path);
    let own: std::collections::BTreeSet<_> = own_entries(data_dir, super::version::major_version(data_dir)).into_iter().map(real).collect();
    let inside = fs::canonicalize(data_dir).unwrap_or_else(|_| data_dir.to_owned());
    let found = targets.iter().flat_map(|(_, path)| entries(path, |name| name != LOST_AND_FOUND)).map(real);
    found.into_iter().find(|path| !own.contains(path) && !path.starts_with(&inside))
}

/// Whether a linked directory holds anything that is not the cluster's.
pub(super) fn is_shared(data_dir: &Path, directory: &Path) -> bool {
    let own = own_entries(data_dir, super::version::major_version(data_dir));
    entries(directory, |name| name != LOST_AND_FOUND).iter().any(|path| !own.contains(path))
}

/// Returns the WAL directory of the current or the previous cluster, if it is outside the data directory.
pub(crate) fn wal_directory(data_dir: &Path) -> Option<PathBuf> {
    let listed = || listed(data_dir).into_iter().rev().find(|volume| volume.kind == Kind::Wal).map(|volume| volume.path);
    let inside = fs::canonicalize(data_dir).unwrap_or_else(|_| data_dir.to_owned());
    wal_link(data_dir).map(|(_, path)| path).or_else(listed).filter(|path| path.is_dir() && !path.starts_with(&inside))
}

/// Returns the data directory and the directories that it links to.
pub(crate) fn directories(data_dir: &Path) -> Vec<PathBuf> {
    wal_link(data_dir).into_iter().chain(tablespace_links(data_dir)).map(|(_, path)| path).chain([data_dir.to_owned()]).collect()
}

/// Returns the used and available space on the file system of `directory`, if known. Some network file systems report no blocks at all.
pub(crate) fn space(directory: &Path) -> Option<Space> {
    let volume = nix::sys::statvfs::statvfs(directory).ok().filter(|volume| volume.blocks() > 0)?;
    let bytes = |blocks| u64::try_from(u128::from(blocks) * u128::from(volume.fragment_size())).unwrap_or(u64::MAX);
    let (used, available) = (bytes(volume.blocks().saturating_sub(volume.blocks_free())), bytes(volume.blocks_available()));
    Some(Space { path: directory.to_owned(), used, available })
}

/// Removes `lost+found` from `directories` if it is empty, and returns the paths for [`restore_lost_and_found`]. `initdb` and
/// `pg_basebackup` refuse a directory that has one, and `pg_rewind` fails if it cannot read it.
pub(crate) fn remove_empty_lost_and_found(directories: &[PathBuf]) -> Vec<PathBuf> {
    directories.iter().map(|directory| directory.join(LOST_AND_FOUND)).filter(|path| fs::remove_dir(path).is_ok()).collect()
}

/// Recreates the `lost+found` directories. The new ones are readable, so this node can be the source of a base backup or a rewind.
pub(crate) fn restore_lost_and_found(paths: &[PathBuf]) {
    for path in paths {
        // Ignore errors: the directory may have been copied from the source, and fsck creates a missing one.
        let _ = fs::DirBuilder::new().mode(0o700).create(path);
    }
}

/// Returns the link and its target if `pg_wal` is a symbolic link.
pub(crate) fn wal_link(data_dir: &Path) -> Option<(PathBuf, PathBuf)> {
    link_target(data_dir.join("pg_wal"))
}

/// Returns the tablespace links and their targets, sorted.
pub(crate) fn tablespace_links(data_dir: &Path) -> Vec<(PathBuf, PathBuf)> {
    let Ok(entries) = fs::read_dir(data_dir.join("pg_tblspc")) else { return Vec::new() };
    let mut links: Vec<_> = entries
        .filter_map(Result::ok)
        .filter(|entry| entry.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit))
        .filter_map(|entry| link_target(entry.path()))
        .collect();
    links.sort();
    links
}

fn link_target(link: PathBuf) -> Option<(PathBuf, PathBuf)> {
    let is_link = fs::symlink_metadata(&link).is_ok_and(|metadata| metadata.is_symlink());
    let target = is_link.then(|| fs::canonicalize(&link).ok()).flatten()?;
    Some((link, target))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_list_in_the_released_format_is_read() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("data.volumes"), "wal 5 5 2049 150000 /mnt/wal\ntablespace 6 7 2049 0 /mnt/a b\n").unwrap();
        let volume = |kind, created, major, path: &str| Volume { kind, created, device: 2049, major, path: path.into() };
        let expected = [volume(Kind::Wal, 5..=5, 150_000, "/mnt/wal"), volume(Kind::Tablespace, 6..=7, 0, "/mnt/a b")];
        assert_eq!(listed(&root.path().join("data")), expected);
    }

    #[test]
    fn recorded_volume_lists_in_the_released_format_are_read_whole() {
        for release in ["cd500ab", "92eb7f6d", "88f66b62"] {
            let node = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../tests/tests/fixtures/{release}/upgrade/pg1"));
            let rewritten: String = listed(&node.join("data")).iter().filter_map(Volume::line).collect();
            assert_eq!(rewritten, fs::read_to_string(node.join("data.volumes")).unwrap(), "{release}");
        }
    }
}
