//! `quorate.member_file`: the record that this node has been a member, and on which volumes.
//!
//! An unmounted volume looks like a new host, so the record is kept beside the configuration. It is empty until the node joins a cluster.
//! `quorate init` writes the empty file and the agent overwrites it in place. The directory therefore need not be writable, and installing
//! a new member's files resets the record.
//!
//! A reinitialization removes the data directory, and a Raft recovery moves the Raft directory away. An empty directory alone therefore
//! does not prove that a volume is missing. The record holds each directory's mount point, and the marker file `DIRECTORY.member`
//! distinguishes the original volume from a blank one.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dcs_core::model::ClusterView;
use ha_engine::settings::Membership;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::beside;
use super::mounts::Mounts;
use crate::config::VolumeSettings;

const FORMAT: u32 = 1;
const MARKER: &str = "member";

/// The maximum size of a record, in bytes.
const MAX_RECORD: u64 = 64 << 10;

/// How often a waiting agent checks for its volumes.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How often a waiting agent logs the reason.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Deserialize, Serialize)]
struct Record {
    format: u32,
    directories: Vec<Recorded>,
}

/// A directory as it was recorded while the node was a member.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct Recorded {
    path: PathBuf,
    mount_point: PathBuf,
    /// Whether the marker was created. False if the agent may not write to the parent directory.
    has_marker: bool,
}

/// The current state of a recorded directory.
#[derive(Clone, Debug)]
struct Observed {
    is_empty: bool,
    has_marker: bool,
    mount_point: PathBuf,
}

/// Returns a description of the missing volume, or `None` if all are present. Does no I/O.
fn missing_volume(directories: &[(Recorded, Observed)], mounts: &Mounts) -> Option<String> {
    for (recorded, observed) in directories {
        let path = recorded.path.display();
        // The directory that a mount normally hides may hold an old copy of the data.
        let is_below_mount_point = recorded.mount_point.starts_with(&observed.mount_point);
        if mounts.is_unmounted(&recorded.mount_point) && (observed.is_empty || is_below_mount_point) {
            return Some(format!("{}, the volume of {path}, is not mounted", recorded.mount_point.display()));
        }
        if observed.is_empty && recorded.has_marker && !observed.has_marker {
            return Some(format!("{path} is missing or empty, and the marker {} is gone", beside(&recorded.path, MARKER).display()));
        }
    }
    // If both directories are empty, they may be blank volumes. A reinitialization or a Raft recovery empties only one.
    let [(data, first), (raft, second)] = directories else { return None };
    (first.is_empty && second.is_empty).then(|| format!("{} and {} are missing or empty", data.path.display(), raft.path.display()))
}

/// Compares the record with the volumes.
pub(crate) async fn membership(settings: &VolumeSettings) -> Membership {
    let Some(file) = settings.member_file.clone() else { return Membership::Unrecorded };
    let directories = settings.directories.clone();
    let inspected = spawn_blocking(move || inspect(&file, &directories, &Mounts::read())).await;
    inspected.unwrap_or_else(|error| Membership::VolumeMissing(format!("the volumes could not be inspected: {error}")))
}

/// Compares the record in `file` with the current state of `directories`. Blocks.
fn inspect(file: &Path, directories: &[PathBuf], mounts: &Mounts) -> Membership {
    let Some(recorded) = read(file, directories) else { return Membership::Unrecorded };
    let observed = Vec::from_iter(recorded.into_iter().map(|recorded| (recorded.clone(), observe(&recorded.path, mounts))));
    let Some(cause) = missing_volume(&observed, mounts) else { return Membership::Recorded(file.to_owned()) };
    Membership::VolumeMissing(format!(
        "{cause}, but this node has been a member. Mount the volume, and the agent continues. If you have moved the data, or the \
         volume is lost permanently, empty {}; if no member has data, that creates an empty database",
        file.display()
    ))
}

/// Returns the records of `directories` in `file`, or `None` for a new node. Blocks.
fn read(file: &Path, directories: &[PathBuf]) -> Option<Vec<Recorded>> {
    let text = match fs::metadata(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        Ok(metadata) if metadata.len() == 0 => return None,
        Ok(metadata) if metadata.is_file() && metadata.len() <= MAX_RECORD => fs::read_to_string(file).ok(),
        _ => None,
    };
    // An editor may leave a byte order mark and a line ending in a file that the operator has emptied.
    let text = text.as_deref().map(|text| text.trim_start_matches('\u{feff}').trim());
    if text == Some("") {
        return None;
    }
    let record = text.and_then(|text| serde_json::from_str::<Record>(text).ok());
    let Some(mut record) = record.filter(|record| record.format == FORMAT) else {
        // A damaged record still shows that the node has been a member.
        return Some(directories.iter().map(|path| Recorded { path: path.clone(), mount_point: "/".into(), has_marker: true }).collect());
    };
    // The operator may have configured a different directory since the record was written.
    record.directories.retain(|recorded| directories.contains(&recorded.path));
    Some(record.directories)
}

/// Reads the current state of `directory`. Blocks.
fn observe(directory: &Path, mounts: &Mounts) -> Observed {
    let is_content = |entry: fs::DirEntry| entry.file_name() != "lost+found" && !entry.file_name().as_encoded_bytes().starts_with(b".");
    let is_empty = match fs::read_dir(directory) {
        Ok(entries) => !entries.flatten().any(is_content),
        // An empty mount point often belongs to root, and is then unreadable.
        Err(_) => true,
    };
    Observed { is_empty, has_marker: beside(directory, MARKER).exists(), mount_point: mounts.mount_point_of(directory) }
}

/// Returns once no recorded volume is missing. Calls `on_waiting` if it has to wait.
pub(crate) async fn await_volumes(settings: &VolumeSettings, on_waiting: fn()) {
    let mut logged_at: Option<Instant> = None;
    while let Membership::VolumeMissing(reason) = membership(settings).await {
        if logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            tracing::error!("waiting for a volume: {reason}");
            logged_at = Some(Instant::now());
            on_waiting();
        }
        sleep(RETRY_INTERVAL).await;
    }
    if logged_at.is_some() {
        tracing::info!("no volume is missing any more: starting");
    }
}

/// Whether `view` shows a cluster that may have accepted commits. A node counts as a member even before it is cloned, because the nodes
/// without data could otherwise bootstrap another cluster. Without a leader, the keys may belong to a lost cluster that the operator will
/// remove.
pub(crate) fn shows_live_cluster(view: &ClusterView) -> bool {
    view.system_id().is_some() && !view.is_unlocked()
}

/// Records the current volumes, unless a recorded one is missing. If the write fails, logs the error and returns false.
pub(crate) async fn ensure_recorded(settings: &VolumeSettings) -> bool {
    let Some(file) = settings.member_file.clone() else { return true };
    let (path, directories) = (file.clone(), settings.directories.clone());
    let recorded = spawn_blocking(move || record(&path, &directories, &Mounts::read())).await;
    let Err(error) = recorded.unwrap_or_else(|error| Err(error.into())) else { return true };
    tracing::warn!(
        "cannot write {}: {error}; without its volumes, this node could start an empty database. Let the agent's user write to that \
         file, or change `quorate.member_file`, and reload",
        file.display()
    );
    false
}

/// Creates the markers and writes the record, unless a recorded volume is missing. Blocks.
fn record(file: &Path, directories: &[PathBuf], mounts: &Mounts) -> io::Result<()> {
    if matches!(inspect(file, directories, mounts), Membership::VolumeMissing(_)) {
        return Ok(());
    }
    let describe =
        |path: &PathBuf| Recorded { path: path.clone(), has_marker: create_marker(path).is_ok(), mount_point: mounts.mount_point_of(path) };
    let text = serde_json::to_string(&Record { format: FORMAT, directories: directories.iter().map(describe).collect() })? + "\n";
    if fs::metadata(file).is_ok_and(|metadata| !metadata.is_file()) {
        return Err(io::Error::other("it is not a regular file"));
    }
    if fs::read(file).is_ok_and(|present| present == text.as_bytes()) {
        return Ok(());
    }
    overwrite(file, &text)
}

/// Creates the marker file of `directory` if it does not exist. Blocks.
fn create_marker(directory: &Path) -> io::Result<()> {
    let marker = beside(directory, MARKER);
    if marker.exists() {
        return Ok(());
    }
    marker.parent().map_or(Ok(()), fs::create_dir_all)?;
    overwrite(&marker, "")
}

/// Overwrites a file in place. It truncates after the write, so that a crash never leaves an empty record. Blocks.
fn overwrite(path: &Path, text: &str) -> io::Result<()> {
    let is_new = !path.exists();
    let mut file = File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    file.write_all(text.as_bytes())?;
    file.set_len(text.len() as u64)?;
    file.sync_all()?;
    path.parent().filter(|_| is_new).map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

/// Whether `quorate init` wrote the node's `configuration`. Blocks.
pub(crate) fn is_generated(configuration: &Path) -> bool {
    let text = fs::read_to_string(configuration).unwrap_or_default();
    text.lines().any(|line| line.starts_with("# The node ") && line.ends_with(". Relative paths start at this file."))
}

/// Whether one of `directories` is on a volume that can be missing while `configuration` is present. Blocks.
pub(crate) fn has_separate_volume(configuration: &Path, directories: &[PathBuf]) -> bool {
    let mounts = Mounts::read();
    let own = mounts.mount_point_of(configuration);
    directories.iter().any(|directory| !own.starts_with(mounts.mount_point_of(directory)))
}

#[cfg(test)]
mod tests;
