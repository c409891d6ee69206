//! The location of a storage file: a directory or a simulated disk.

use std::fmt::Debug;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ::redb::StorageBackend;
use ::redb::backends::FileBackend;

/// The name of the file in its directory.
pub const FILE_NAME: &str = "raft.db";

/// The name prefix under which a replaced file is preserved. A number follows it.
const KEPT_NAME: &str = "raft.db.before-recovery-";

/// The location of one storage file, which is created and replaced atomically.
pub trait Medium: Debug + Send {
    /// The file's name for use in messages.
    fn place(&self) -> String;

    /// Opens the storage file. Returns `None` if it does not exist.
    ///
    /// # Errors
    ///
    /// The file may exist but cannot be opened.
    fn open(&self) -> io::Result<Option<Arc<dyn StorageBackend>>>;

    /// Creates an empty temporary file beside the storage file.
    ///
    /// # Errors
    ///
    /// The file cannot be created.
    fn create(&self) -> io::Result<Fresh>;

    /// Durably installs a written and synced temporary file as the storage file. If a storage file exists and `replace` is false,
    /// returns false and leaves that file unchanged.
    ///
    /// # Errors
    ///
    /// The file was not installed, or the installation may not be durable.
    fn install(&self, fresh: &Fresh, replace: bool) -> io::Result<bool>;

    /// Durably links the storage file under a second name, which preserves it when another file is installed. Returns that name.
    ///
    /// # Errors
    ///
    /// The link was not created, or may not be durable.
    fn keep(&self) -> io::Result<String>;

    /// Removes a temporary file that will not be installed.
    fn discard(&self, fresh: &Fresh);

    /// Removes temporary files that earlier processes left behind. The caller must hold the lock on the storage file.
    fn sweep(&self);
}

/// A temporary file that is not installed yet.
#[derive(Debug)]
pub struct Fresh {
    /// The open file.
    pub file: Arc<dyn StorageBackend>,
    /// The file's temporary name.
    pub name: String,
}

/// A directory in the real file system.
#[derive(Debug)]
pub(crate) struct Directory {
    path: PathBuf,
}

impl Directory {
    pub(crate) fn new(path: &Path) -> Self {
        Self { path: path.to_owned() }
    }

    fn file(&self) -> PathBuf {
        self.path.join(FILE_NAME)
    }

    /// Removes an unneeded file. A failure only wastes space.
    fn remove(&self, name: &str) {
        if let Err(error) = fs::remove_file(self.path.join(name)) {
            tracing::debug!("cannot remove the leftover temporary file `{name}`: {error}");
        }
    }

    /// Creates the directory durably: a new directory survives a crash only once its parent is synced.
    pub(crate) fn ensure(&self) -> io::Result<()> {
        if self.path.is_dir() {
            return Ok(());
        }
        let missing: Vec<&Path> = self.path.ancestors().take_while(|path| !path.as_os_str().is_empty() && !path.exists()).collect();
        DirBuilder::new().recursive(true).mode(0o700).create(&self.path)?;
        for made in missing {
            sync_parent(made)?;
        }
        Ok(())
    }
}

fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Syncs the parent of `path`, unless this user has no permission to open the parent.
fn sync_parent(path: &Path) -> io::Result<()> {
    match sync_directory(&path.join("..")) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        result => result,
    }
}

impl Medium for Directory {
    fn place(&self) -> String {
        self.file().display().to_string()
    }

    fn open(&self) -> io::Result<Option<Arc<dyn StorageBackend>>> {
        match OpenOptions::new().read(true).write(true).open(self.file()) {
            Ok(file) => {
                // The process that created the file may have been killed before it synced the directory.
                sync_directory(&self.path)?;
                sync_parent(&self.path)?;
                Ok(Some(Arc::new(FileBackend::new(file))))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn create(&self) -> io::Result<Fresh> {
        self.ensure()?;
        let name = format!("{FILE_NAME}.{:016x}.new", fastrand::u64(..));
        let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(self.path.join(&name))?;
        Ok(Fresh { file: Arc::new(FileBackend::new(file)), name })
    }

    fn install(&self, fresh: &Fresh, replace: bool) -> io::Result<bool> {
        let (new, file) = (self.path.join(&fresh.name), self.file());
        if replace {
            fs::rename(&new, &file)?;
        } else {
            // Unlike a rename, a link never overwrites a file that another process has created in the meantime.
            match fs::hard_link(&new, &file) {
                Err(_) if file.exists() => return Ok(false),
                linked => linked?,
            }
            self.discard(fresh);
        }
        sync_directory(&self.path)?;
        Ok(true)
    }

    fn keep(&self) -> io::Result<String> {
        let mut number = 1_u64;
        loop {
            let kept = self.path.join(format!("{KEPT_NAME}{number}"));
            match fs::hard_link(self.file(), &kept) {
                Ok(()) => {
                    sync_directory(&self.path)?;
                    return Ok(kept.display().to_string());
                }
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => number += 1,
                Err(error) => return Err(error),
            }
        }
    }

    fn discard(&self, fresh: &Fresh) {
        self.remove(&fresh.name);
    }

    fn sweep(&self) {
        let Ok(entries) = fs::read_dir(&self.path) else { return };
        for entry in entries.flatten() {
            let name = entry.file_name();
            let Some(name) = name.to_str() else { continue };
            if name.starts_with(FILE_NAME) && name.ends_with(".new") {
                self.remove(name);
            }
        }
    }
}
