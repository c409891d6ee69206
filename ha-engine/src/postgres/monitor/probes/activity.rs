//! Signs of progress that need no answer from the server. Everything here blocks.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;

use super::storage::Device;
use crate::health::Stage;
use crate::postgres::process::postmaster::{PidFile, is_of_kind};
use crate::postgres::process::processes;

/// Auxiliary processes are the oldest children of the postmaster, so only these are searched for them.
const OLDEST: usize = 24;
/// So many of the newest children are searched for one that is busy.
const NEWEST: usize = 200;

/// One reading. The fields are those of [`Probes`](crate::health::Probes).
#[derive(Clone, Debug, Default)]
pub(super) struct Activity {
    pub(super) stage: Stage,
    pub(super) children: u64,
    pub(super) work: u64,
    pub(super) device: u64,
    pub(super) busy: bool,
}

impl Activity {
    /// `busy` costs one read per backend and matters only from the second round of a silent query, so it needs `with_busy`.
    pub(super) fn read(postmaster: i32, data_dir: &Path, device: &Device, with_busy: bool) -> Self {
        let stage = match PidFile::read(data_dir).and_then(|file| file.status).as_deref() {
            Some("starting") => Stage::Starting,
            Some("stopping") => Stage::Stopping,
            _ => Stage::Ready,
        };
        let kinds: &[&str] = match stage {
            Stage::Stopping => &["startup", "checkpointer", "archiver", "walsender"],
            _ => &["startup", "checkpointer"],
        };
        let children = processes::child_pids(postmaster);
        let is_worker = |pid: &i32| processes::title(*pid).is_some_and(|title| is_of_kind(&title, kinds));
        let workers: Vec<Usage> = children.iter().copied().take(OLDEST).filter(is_worker).filter_map(Usage::of).collect();
        // A long fsync moves no counter.
        let in_progress = workers.iter().any(|worker| worker.busy).then(|| fastrand::u64(..));
        Self {
            stage,
            children: hash(&children),
            work: hash(&(workers, in_progress)),
            device: device.completed_writes(),
            busy: with_busy && children.iter().rev().take(NEWEST).any(|pid| stat(*pid).is_some_and(|(busy, _)| busy)),
        }
    }
}

/// What one process has used so far. Its children do not count: a hung `restore_command` may be a loop that starts many.
#[derive(Hash)]
struct Usage {
    busy: bool,
    ticks: u64,
    bytes: u64,
}

impl Usage {
    fn of(pid: i32) -> Option<Self> {
        let (busy, ticks) = stat(pid)?;
        Some(Self { busy, ticks, bytes: processes::bytes_moved(pid).unwrap_or_default() })
    }
}

/// Whether a process is runnable or waits for the disk, and its CPU time in clock ticks.
fn stat(pid: i32) -> Option<(bool, u64)> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let fields: Vec<&str> = text.get(text.rfind(')')? + 1..)?.split_ascii_whitespace().collect();
    let ticks = |index: usize| fields.get(index)?.parse::<u64>().ok();
    Some((matches!(*fields.first()?, "R" | "D"), ticks(11)?.wrapping_add(ticks(12)?)))
}

fn hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
