//! The output directory. Files are collected first, so that a refusal changes nothing. Only their owner can read them.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, lchown};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use nix::unistd::Uid;
use tempfile::NamedTempFile;

/// The largest file that is read, in bytes.
const MAX_FILE: u64 = 4 << 20;

pub(super) struct Directory {
    root: PathBuf,
    /// Keeps a concurrent run from losing a member of the record.
    _lock: Option<File>,
    new: Vec<(PathBuf, String)>,
    replaced: Vec<(PathBuf, String)>,
}

impl Directory {
    pub(super) fn open(path: &str) -> Result<Self> {
        let root = std::path::absolute(path)?;
        ensure!(root.is_dir() || !root.exists(), "{path} is not a directory\n\nhint: choose another --out");
        let lock = root.exists().then(|| File::open(&root)).transpose().with_context(|| format!("cannot open {path}"))?;
        // Some network file systems cannot lock a directory.
        let is_busy = matches!(lock.as_ref().map(File::try_lock), Some(Err(fs::TryLockError::WouldBlock)));
        ensure!(!is_busy, "another `quorate init` is writing {path}");
        Ok(Self { root, _lock: lock, new: Vec::new(), replaced: Vec::new() })
    }

    pub(super) fn path_of(&self, name: &str) -> String {
        self.root.join(name).to_string_lossy().into_owned()
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.root.join(name).symlink_metadata().is_ok()
    }

    pub(super) fn read(&self, name: &str) -> Result<String> {
        read(&self.path_of(name))
    }

    /// Adds a file that must not exist yet.
    pub(super) fn create(&mut self, name: &str, content: String) {
        self.new.push((self.root.join(name), content));
    }

    pub(super) fn replace(&mut self, name: &str, content: String) {
        self.replaced.push((self.root.join(name), content));
    }

    /// Writes the files. If a new one cannot be written, removes what it has created.
    pub(super) fn commit(self) -> Result<()> {
        for (path, _) in &self.new {
            let hint = "hint: move it away, or choose another --out";
            ensure!(path.symlink_metadata().is_err(), "{} already exists, and nothing was changed\n\n{hint}", path.display());
        }
        let failed = |path: &Path| format!("cannot write {}", path.display());
        let mut created = Vec::new();
        for (path, content) in &self.new {
            if let Err(error) = self.stage(path, content, &mut created).and_then(|file| Ok(file.persist_noclobber(path)?)) {
                created.iter().rev().for_each(|path| drop(fs::remove_file(path).or_else(|_| fs::remove_dir(path))));
                return Err(error).context(failed(path));
            }
            created.push(path.clone());
        }
        for (path, content) in &self.replaced {
            self.stage(path, content, &mut created).and_then(|file| Ok(file.persist(path)?)).with_context(|| failed(path))?;
        }
        Ok(())
    }

    /// A temporary file beside `path`. Adds the directories that it makes to `created`.
    fn stage(&self, path: &Path, content: &str, created: &mut Vec<PathBuf>) -> io::Result<NamedTempFile> {
        let parent = path.parent().unwrap_or(&self.root);
        // Another user may run a member where it is, and has to pass through the root.
        for (directory, mode) in [(self.root.as_path(), 0o755), (parent, 0o700)] {
            if !directory.exists() {
                DirBuilder::new().recursive(true).mode(mode).create(directory)?;
                created.push(directory.to_owned());
                inherit_owner(directory, &self.root)?;
            }
        }
        let mut file = NamedTempFile::new_in(parent)?;
        file.write_all(content.as_bytes())?;
        file.as_file().sync_all()?;
        inherit_owner(file.path(), parent)?;
        Ok(file)
    }
}

/// A member that runs in its directory must be able to read a certificate that root has renewed.
fn inherit_owner(path: &Path, directory: &Path) -> io::Result<()> {
    let owner = directory.metadata()?;
    if Uid::effective().is_root() { lchown(path, Some(owner.uid()), Some(owner.gid())) } else { Ok(()) }
}

pub(super) fn read(path: &str) -> Result<String> {
    let attempt = || {
        let metadata = fs::metadata(path)?;
        ensure!(metadata.is_file() && metadata.len() <= MAX_FILE, "it is not a regular file of at most 4 MiB");
        Ok(fs::read_to_string(path)?)
    };
    attempt().with_context(|| format!("cannot read {path}"))
}
