//! The output directory. Files are collected first, so that a refusal changes nothing. Only their owner can read them.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, lchown};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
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
    moved: Vec<(PathBuf, PathBuf)>,
}

impl Directory {
    pub(super) fn open(path: &str) -> Result<Self> {
        let root = std::path::absolute(path)?;
        ensure!(root.is_dir() || !root.exists(), "{path} is not a directory\n\nhint: choose another --out");
        let lock = root.exists().then(|| File::open(&root)).transpose().with_context(|| format!("cannot open {path}"))?;
        // Some network file systems cannot lock a directory.
        let is_busy = matches!(lock.as_ref().map(File::try_lock), Some(Err(fs::TryLockError::WouldBlock)));
        ensure!(!is_busy, "another `quorate init` is writing {path}");
        Ok(Self { root, _lock: lock, new: Vec::new(), replaced: Vec::new(), moved: Vec::new() })
    }

    pub(super) fn path_of(&self, name: &str) -> String {
        self.root.join(name).to_string_lossy().into_owned()
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.will_exist(&self.root.join(name))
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

    /// Moves `name` out of the way before anything is written. Returns its new path.
    pub(super) fn set_aside(&mut self, name: &str) -> String {
        let mut aside = format!("{name}.removed");
        let mut number = 1;
        while self.has(&aside) {
            number += 1;
            aside = format!("{name}.removed-{number}");
        }
        self.moved.push((self.root.join(name), self.root.join(&aside)));
        self.path_of(&aside)
    }

    /// Writes the files. Existing ones are replaced last, and only after everything has been written.
    pub(super) fn commit(self) -> Result<()> {
        if let Some((path, _)) = self.new.iter().find(|(path, _)| self.will_exist(path)) {
            bail!("{} already exists, and nothing was changed\n\nhint: move it away, or choose another --out", path.display());
        }
        let mut created = Vec::new();
        let staged = self.prepare(&mut created).inspect_err(|_| self.undo(&created))?;
        for (file, path) in staged {
            file.persist(&path).with_context(|| cannot_write(&path))?;
        }
        Ok(())
    }

    fn will_exist(&self, path: &Path) -> bool {
        path.symlink_metadata().is_ok() && !self.moved.iter().any(|(from, _)| path.starts_with(from))
    }

    /// Does what can be undone. Returns the replacements, each with its destination.
    fn prepare(&self, created: &mut Vec<PathBuf>) -> Result<Vec<(NamedTempFile, PathBuf)>> {
        for (from, to) in &self.moved {
            fs::rename(from, to).with_context(|| format!("cannot move {}", from.display()))?;
        }
        for (path, content) in &self.new {
            self.stage(path, content, created).and_then(|file| Ok(file.persist_noclobber(path)?)).with_context(|| cannot_write(path))?;
            created.push(path.clone());
        }
        let mut staged = Vec::new();
        for (path, content) in &self.replaced {
            // The user may have made the file a link, or readable for others.
            let path = path.canonicalize().unwrap_or_else(|_| path.clone());
            let file = self.stage(&path, content, created).with_context(|| cannot_write(&path))?;
            if let Ok(former) = path.metadata() {
                file.as_file().set_permissions(former.permissions()).with_context(|| cannot_write(&path))?;
            }
            staged.push((file, path));
        }
        Ok(staged)
    }

    fn undo(&self, created: &[PathBuf]) {
        for path in created.iter().rev() {
            let _ = fs::remove_file(path).or_else(|_| fs::remove_dir(path));
        }
        for (from, to) in &self.moved {
            let _ = fs::rename(to, from);
        }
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

fn cannot_write(path: &Path) -> String {
    format!("cannot write {}", path.display())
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

pub(super) fn absolute(text: &str) -> Result<String> {
    ensure!(!text.contains(char::is_control), "a path must not contain control characters");
    let path: PathBuf = std::path::absolute(text)?.components().collect();
    Ok(path.to_str().context("the path is not UTF-8")?.to_owned())
}
