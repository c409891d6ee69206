//! The mount points of this process. Unlike device numbers, they stay the same across reboots.

use std::path::{Path, PathBuf};

#[derive(Clone, Debug, Default)]
pub(crate) struct Mounts(Vec<PathBuf>);

impl Mounts {
    /// Reads the mount points. The list is empty if `/proc` is unavailable. Blocks.
    pub(crate) fn read() -> Self {
        Self::parse(&String::from_utf8_lossy(&std::fs::read("/proc/self/mountinfo").unwrap_or_default()))
    }

    pub(crate) fn parse(mountinfo: &str) -> Self {
        let unescaped = |path: &str| path.replace(r"\040", " ").replace(r"\011", "\t").replace(r"\012", "\n").replace(r"\134", r"\");
        Self(mountinfo.lines().filter_map(|line| line.split(' ').nth(4)).map(|path| unescaped(path).into()).collect())
    }

    /// Whether `mount_point` is known to be unmounted. Returns false if the mount points could not be read.
    pub(crate) fn is_unmounted(&self, mount_point: &Path) -> bool {
        !self.0.is_empty() && !self.0.iter().any(|mounted| mounted == mount_point)
    }

    /// Returns the mount point of the file system that holds `path`, or would hold it if it existed. Blocks.
    pub(super) fn mount_point_of(&self, path: &Path) -> PathBuf {
        let real = path.ancestors().find_map(|ancestor| ancestor.canonicalize().ok()).unwrap_or_default();
        let mount_point = real.ancestors().find(|ancestor| self.0.iter().any(|mounted| mounted == ancestor));
        mount_point.unwrap_or(Path::new("/")).to_owned()
    }
}
