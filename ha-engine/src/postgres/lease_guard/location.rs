//! Identifies a data directory across containers, which can use one path for different directories.

use std::fs::{self, OpenOptions};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;

/// Returns the file system of `data_dir` and its path there, such as `8:1/volumes/a/data`. Unlike an inode number, this location exists
/// before the directory does and survives a reinitialization. Unlike a namespace ID, it survives a restart of a sandboxed service.
pub(super) fn of(data_dir: &Path) -> Option<PathBuf> {
    let (existing, rest) = data_dir.ancestors().find_map(|path| Some((fs::canonicalize(path).ok()?, data_dir.strip_prefix(path).ok()?)))?;
    let handle = OpenOptions::new().read(true).custom_flags(OFlag::O_PATH.bits()).open(&existing).ok()?;
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", handle.as_raw_fd())).ok()?;
    let mount = info.lines().find_map(|line| line.strip_prefix("mnt_id:"))?.trim();
    resolve(&String::from_utf8_lossy(&fs::read("/proc/self/mountinfo").ok()?), mount, &existing.join(rest))
}

fn resolve(mountinfo: &str, mount: &str, path: &Path) -> Option<PathBuf> {
    let fields: Vec<&str> = mountinfo.lines().find(|line| line.split(' ').next() == Some(mount))?.split(' ').collect();
    let [_, _, device, root, mount_point, ..] = fields[..] else { return None };
    let below = path.components().skip(Path::new(mount_point).components().count());
    Some(Path::new(&format!("{device}{}", root.replace("\\040", " "))).components().chain(below).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn location_depends_on_volume_not_mount_point() {
        let mounts = "1 0 8:1 / / rw\n2 1 8:1 /my\\040volumes/a /pg rw\n3 1 8:1 /b /pg rw\n4 1\n";
        for (mount, path, expected) in [
            ("1", "/my volumes/a/data", Some("8:1/my volumes/a/data")),
            ("2", "/pg/data/", Some("8:1/my volumes/a/data")),
            ("3", "/pg/data", Some("8:1/b/data")),
            ("4", "/pg/data", None),
        ] {
            assert_eq!(resolve(mounts, mount, Path::new(path)), expected.map(PathBuf::from), "{mount}");
        }
    }

    #[test]
    fn creating_directory_does_not_change_its_location() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = root.path().join("a/data");
        let before = of(&data_dir).unwrap();
        fs::create_dir_all(&data_dir).unwrap();
        assert_eq!(of(&data_dir).unwrap().as_os_str(), before.as_os_str());
    }
}
