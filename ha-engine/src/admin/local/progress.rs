//! The progress of a long-running step. The description is computed only when a client requests it.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use super::{output, tree};
use crate::postgres::{blocking, locked};

#[derive(Clone, Debug)]
pub(in crate::admin) enum Activity {
    Text(String),
    /// `pg_upgrade` is running in this scratch directory.
    PgUpgrade(PathBuf),
    /// A standby is linking its files. Contains the number of files created so far.
    Linking(Arc<AtomicUsize>),
    /// The restore method is filling `directory`. `expected` is the size of the current data in bytes, if there is any.
    Restoring {
        directory: PathBuf,
        expected: Option<u64>,
    },
    /// The server with this log file is replaying WAL.
    Recovering(PathBuf),
}

#[derive(Debug, Default)]
pub(crate) struct Progress(Mutex<Option<Activity>>);

impl Progress {
    pub(in crate::admin) fn set(&self, activity: Activity) {
        *locked(&self.0) = Some(activity);
    }

    pub(in crate::admin) fn set_text(&self, text: impl Into<String>) {
        self.set(Activity::Text(text.into()));
    }

    pub(crate) fn clear(&self) {
        *locked(&self.0) = None;
    }

    pub(crate) async fn describe(&self) -> Option<String> {
        let activity = locked(&self.0).clone()?;
        blocking(move || activity.describe()).await
    }
}

impl Activity {
    /// Returns the progress text, for which it may read logs or directory sizes. Blocks.
    fn describe(self) -> Option<String> {
        match self {
            Self::Text(text) => Some(text),
            Self::PgUpgrade(directory) => Some(format!("pg_upgrade: {}", pg_upgrade_step(&directory)?)),
            Self::Linking(files) => Some(format!("linking and unpacking: {} files", files.load(Ordering::Relaxed))),
            Self::Restoring { directory, expected } => {
                let total = expected.map(|bytes| format!(" of about {} MiB", bytes >> 20)).unwrap_or_default();
                Some(format!("restoring the backup: {} MiB{total}", tree::size(&directory) >> 20))
            }
            Self::Recovering(log) => {
                let end = output::tail(&log);
                let file = end.rsplit_once("restored log file \"").and_then(|(_, rest)| rest.split('"').next());
                Some(format!("replaying the WAL{}", file.map(|file| format!(": {file}")).unwrap_or_default()))
            }
        }
    }
}

fn pg_upgrade_step(directory: &Path) -> Option<String> {
    // Before version 15 the logs are in the working directory.
    let run = tree::entries(&directory.join("new/pg_upgrade_output.d")).ok()?.pop();
    let logs = run.map_or_else(|| directory.to_owned(), |run| run.join("log"));
    let log = output::tail(&logs.join("pg_upgrade_internal.log"));
    log.lines().rev().find_map(|line| {
        // A step's name is padded with spaces, and its result is one word.
        let (step, result) = line.split_once("   ")?;
        (!step.is_empty() && !result.trim().contains(' ')).then(|| step.to_owned())
    })
}
