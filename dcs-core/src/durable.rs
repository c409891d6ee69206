//! Replaces a file so that a crash or a full disk leaves the previous version.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// Replaces `target` atomically, and syncs its directory. `prepare` receives the empty new file, which only its owner can read. Blocks.
///
/// The temporary file has a fixed name, so that crashes leave at most one. Only one caller may write a `target` at a time.
///
/// # Errors
///
/// `prepare` fails, or the file cannot be written.
pub fn replace(target: &Path, content: &[u8], prepare: impl FnOnce(&File) -> io::Result<()>) -> io::Result<()> {
    let temporary = target.with_added_extension("quorate.tmp");
    let write = || {
        let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        prepare(&file)?;
        file.write_all(content)?;
        file.sync_all()?;
        fs::rename(&temporary, target)
    };
    // The partial file is removed on a best-effort basis.
    write().inspect_err(|_| drop(fs::remove_file(&temporary)))?;
    sync_parent(target)
}

/// Makes the creation, renaming or removal of `path` durable. Blocks.
///
/// # Errors
///
/// The directory cannot be opened or synced.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}
