//! Replaces a file so that a crash or a full disk leaves the previous version. All functions block.

use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

/// Replaces `target` atomically. If it cannot be replaced (no permission on the directory, a bind mount, another owner), it is overwritten
/// in place.
pub(crate) fn write(target: &Path, content: &[u8], mode: &Permissions) -> io::Result<()> {
    match replace(target, content, mode) {
        Err(error) if may_overwrite(&error) => overwrite(target, content, mode),
        written => written,
    }
}

/// Adds the file's path to an error.
pub(crate) fn error_with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("`{}`: {error}", path.display()))
}

/// Whether writing to the file itself may still work after a replacement has failed with `error`.
fn may_overwrite(error: &io::Error) -> bool {
    use io::ErrorKind::{CrossesDevices, PermissionDenied, ReadOnlyFilesystem, ResourceBusy};
    matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem | ResourceBusy | CrossesDevices)
}

fn replace(target: &Path, content: &[u8], mode: &Permissions) -> io::Result<()> {
    dcs_core::durable::replace(target, content, |file| {
        let (new, old) = (file.metadata()?, fs::metadata(target).ok());
        if old.is_some_and(|old| (old.uid(), old.gid()) != (new.uid(), new.gid())) {
            // Replacing the file would change its owner.
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        file.set_permissions(mode.clone())
    })
}

fn overwrite(target: &Path, content: &[u8], mode: &Permissions) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(mode.mode()).open(target)?;
    // This fails for another user's file, which then keeps its mode.
    let _ = file.set_permissions(mode.clone());
    file.write_all(content)?;
    file.sync_all()
}
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreplaceable_file_is_overwritten_in_place() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "a longer former content").unwrap();
        let before = fs::metadata(&file).unwrap().ino();
        overwrite(file.path(), b"new", &Permissions::from_mode(0o640)).unwrap();
        let after = fs::metadata(&file).unwrap();
        assert_eq!((fs::read_to_string(&file).unwrap().as_str(), after.mode() & 0o777, after.ino()), ("new", 0o640, before));
        for kind in [io::ErrorKind::PermissionDenied, io::ErrorKind::ResourceBusy] {
            assert!(may_overwrite(&kind.into()));
        }
        assert!(!may_overwrite(&io::ErrorKind::StorageFull.into()), "the previous content must survive a full disk");
    }
}
