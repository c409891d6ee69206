//! Detects that files were replaced, for example by cert-manager or certbot. This costs one `stat` per file and period.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The time between two checks of the files.
pub(crate) const PERIOD: Duration = Duration::from_secs(10);
/// How long changed files must stay the same before the change is reported. A certificate and its key are often written separately.
const SETTLE_TIME: Duration = Duration::from_millis(500);

/// Identifies a version of a file. A new link target has a different inode, and no program can preserve the status change time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Version {
    inode: u64,
    length: u64,
    changed_at: (i64, i64),
}

impl Version {
    /// Returns the version of the file at `path`, or `None` if it is missing. Follows symbolic links. Blocks.
    fn of(path: &Path) -> Option<Self> {
        let file = path.metadata().ok()?;
        Some(Self { inode: file.ino(), length: file.len(), changed_at: (file.ctime(), file.ctime_nsec()) })
    }
}

/// The version of each watched file at the last check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Changes(BTreeMap<PathBuf, Option<Version>>);

impl Changes {
    /// Records the current versions of `paths`. Call it before the files are loaded, so that no change is missed.
    pub(crate) async fn of(paths: Vec<PathBuf>) -> Self {
        if paths.is_empty() {
            return Self::default();
        }
        let stat = |path: PathBuf| (path.clone(), Version::of(&path));
        Self(tokio::task::spawn_blocking(move || paths.into_iter().map(stat).collect()).await.unwrap_or_default())
    }

    /// Whether any of `paths` has changed since the last check. A path that is new to the list counts as unchanged. Cancel safe.
    pub(crate) async fn check(&mut self, paths: Vec<PathBuf>) -> bool {
        let now = Self::of(paths).await;
        let has_changed = now.0.iter().any(|(path, version)| self.0.get(path).is_some_and(|known| known != version));
        *self = now;
        has_changed
    }

    /// Like [`Changes::check`], but defers the result to the next check if the files are still being written. Cancel safe.
    pub(crate) async fn check_settled(&mut self, paths: Vec<PathBuf>) -> bool {
        let mut now = self.clone();
        let has_changed = now.check(paths.clone()).await;
        if has_changed {
            tokio::time::sleep(SETTLE_TIME).await;
            if now.check(paths).await {
                return false;
            }
        }
        *self = now;
        has_changed
    }

    /// Checks `paths` every [`PERIOD`] until one has changed. Cancel safe.
    pub(crate) async fn next(&mut self, paths: Vec<PathBuf>) {
        while !self.check_settled(paths.clone()).await {
            tokio::time::sleep(PERIOD).await;
        }
        tracing::info!("certificate files have changed: reloading them");
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::os::unix::fs::symlink;

    use super::*;

    /// Kubernetes swaps a link to a directory. The new file may have the length and the modification time of the old one.
    #[tokio::test]
    async fn swapped_symlink_counts_as_change_but_read_does_not() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        for version in ["old", "new"] {
            fs::create_dir(at(version)).unwrap();
            fs::write(at(version).join("crt"), version).unwrap();
            File::options().write(true).open(at(version).join("crt")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        }
        symlink("old", at("data")).unwrap();
        symlink("data/crt", at("crt")).unwrap();
        let mut changes = Changes::of(vec![at("crt")]).await;
        fs::read(at("crt")).unwrap();
        assert!(!changes.check(vec![at("crt"), at("key")]).await, "a file that is new to the list must not count as changed");

        symlink("new", at("next")).unwrap();
        fs::rename(at("next"), at("data")).unwrap();
        assert!(changes.check(vec![at("crt"), at("key")]).await);
        assert!(!changes.check(vec![at("crt"), at("key")]).await);
        fs::write(at("key"), "late").unwrap();
        assert!(changes.check_settled(vec![at("crt"), at("key")]).await);
    }
}
