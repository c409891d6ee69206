//! Reads the control file: cached `pg_controldata` output, and a fast direct read of the cluster state.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use dcs_core::{Deadline, chain};

use super::control_data;
use crate::cancel::Cancel;
use crate::postgres::locked;
use crate::postgres::process::runner::Program;
use crate::types::server::ControlData;

/// The minimum age of a control file whose data is cached. A newer file could change again within the same tick of the file system's clock.
const MIN_AGE_TO_CACHE: Duration = Duration::from_millis(100);

/// The cluster state recorded in the control file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClusterState {
    /// Stopped cleanly as a primary.
    ShutDown,
    /// Stopped cleanly in recovery.
    ShutDownInRecovery,
    /// `shutting down`: the shutdown checkpoint has begun.
    ShuttingDown,
    /// In recovery.
    InArchiveRecovery,
    /// Writable.
    InProduction,
    /// Any other state.
    Other,
}

impl ClusterState {
    /// Reads the state directly from the control file's first 20 bytes, whose layout is the same from 12 to 18. The checksum is not
    /// verified, so the result is only a hint.
    pub(crate) fn peek(data_dir: &Path) -> Option<Self> {
        let mut bytes = [0; 20];
        File::open(control_file(data_dir)).ok()?.read_exact(&mut bytes).ok()?;
        let word = |at: usize| Some(u32::from_ne_bytes(bytes.get(at..at + 4)?.try_into().ok()?));
        if !(1200..2000).contains(&word(8)?) {
            return None;
        }
        Some(match word(16)? {
            1 => Self::ShutDown,
            2 => Self::ShutDownInRecovery,
            3 => Self::ShuttingDown,
            5 => Self::InArchiveRecovery,
            6 => Self::InProduction,
            _ => Self::Other,
        })
    }

    /// Parses the state as `pg_controldata` prints it.
    pub(crate) fn parse(text: &str) -> Self {
        match text {
            "shut down" => Self::ShutDown,
            "shut down in recovery" => Self::ShutDownInRecovery,
            "shutting down" => Self::ShuttingDown,
            "in archive recovery" => Self::InArchiveRecovery,
            "in production" => Self::InProduction,
            _ => Self::Other,
        }
    }
}

fn control_file(data_dir: &Path) -> PathBuf {
    data_dir.join("global").join("pg_control")
}

/// Identifies one version of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    device: u64,
    inode: u64,
    modified: SystemTime,
}

impl Identity {
    /// Returns the identity of the file that is currently at `path`.
    pub(crate) fn of(path: &Path) -> Option<Self> {
        let metadata = fs::metadata(path).ok()?;
        Some(Self { device: metadata.dev(), inode: metadata.ino(), modified: metadata.modified().ok()? })
    }

    /// Returns the identity of the control file of `data_dir`.
    pub(crate) fn of_control_file(data_dir: &Path) -> Option<Self> {
        Self::of(&control_file(data_dir))
    }

    /// Whether both identify the same file, regardless of modifications. PostgreSQL writes its control file in place.
    pub(crate) fn is_same_file(self, other: Self) -> bool {
        (self.device, self.inode) == (other.device, other.inode)
    }
}

/// Why the control data could not be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ReadError {
    /// `pg_controldata` rejected the file, or its output is unusable.
    #[error("pg_controldata: {0}")]
    Rejected(String),
    /// `pg_controldata` did not finish, for example on a busy disk. The file may be intact.
    #[error("pg_controldata: {0}")]
    Unfinished(String),
}

/// The last output of `pg_controldata`, with the identity of the file that it describes.
#[derive(Debug, Default)]
pub(crate) struct Cache(Mutex<Option<(Identity, ControlData)>>);

impl Cache {
    /// Returns the control data, from the cache if the file has not changed.
    ///
    /// # Errors
    ///
    /// `pg_controldata` failed, or its output is unusable.
    pub(crate) async fn read(&self, program: PathBuf, data_dir: &Path, deadline: Deadline) -> Result<ControlData, ReadError> {
        let path = control_file(data_dir);
        let (before, now) = crate::postgres::blocking(move || (Identity::of(&path), SystemTime::now())).await;
        let cached = locked(&self.0).clone();
        if let (Some(before), Some((identity, data))) = (before, cached)
            && before == identity
        {
            return Ok(data);
        }
        let log_error = |reason: String| {
            tracing::error!("Error when calling pg_controldata: {reason}");
            reason
        };
        let output = Program::new(program)
            .arg(data_dir.as_os_str())
            .in_english()
            .run(&Cancel::never(), Some(deadline))
            .await
            .map_err(|error| ReadError::Unfinished(log_error(chain(&error))))?;
        if !output.success() {
            let reason = log_error(format!("exit code {}: {}", output.code(), output.stderr.trim()));
            // A killed `pg_controldata` has not rejected the file.
            return Err(if output.code() < 0 { ReadError::Unfinished(reason) } else { ReadError::Rejected(reason) });
        }
        let unusable = || ReadError::Rejected(log_error(format!("unexpected output: {}", output.stdout.trim())));
        let data = control_data::parse(&output.stdout).ok_or_else(unusable)?;
        if let Some(identity) = before
            && now.duration_since(identity.modified).is_ok_and(|age| age > MIN_AGE_TO_CACHE)
        {
            *locked(&self.0) = Some((identity, data.clone()));
        }
        Ok(data)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_completed_program_run_counts_as_rejection() {
        let read = |program: &str, data_dir: &str, limit: Duration| {
            let (program, data_dir) = (PathBuf::from(program), PathBuf::from(data_dir));
            async move { Cache::default().read(program, &data_dir, Deadline::after(limit)).await }
        };
        let (long_timeout, short_timeout) = (Duration::from_secs(60), Duration::from_millis(50));
        assert!(matches!(read("false", "/data", long_timeout).await, Err(ReadError::Rejected(_))));
        assert!(matches!(read("sleep", "60", short_timeout).await, Err(ReadError::Unfinished(_))), "the program times out");
        assert!(matches!(read("/nonexistent/program", "/data", long_timeout).await, Err(ReadError::Unfinished(_))));
    }
}
