//! A directory of private files. Changes are collected first, and then committed all together or not at all.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, lchown};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use nix::unistd::{Uid, User};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tempfile::NamedTempFile;

/// The maximum size of a file that is read, in bytes.
const MAX_FILE_SIZE: u64 = 4 << 20;

pub(in crate::install) struct Directory {
    root: PathBuf,
    /// The lock on the directory. Without it, concurrent runs could overwrite each other's changes to `cluster.json`.
    _lock: Option<File>,
    /// The owner of new files, if different from the owner of their directory.
    owner: Option<User>,
    /// The new content of each file, or `None` to remove it.
    changes: BTreeMap<PathBuf, Option<String>>,
    /// The files that must not exist yet.
    new: Vec<PathBuf>,
    first: Option<PathBuf>,
    moved: Vec<(PathBuf, PathBuf)>,
}

/// The changes that a failed commit must undo.
#[derive(Default)]
struct Undo {
    directories: Vec<PathBuf>,
    /// Each changed file, and a copy of its former content.
    files: Vec<(PathBuf, Option<NamedTempFile>)>,
}

impl Directory {
    pub(in crate::install) fn open(path: &str) -> Result<Self> {
        let root = std::path::absolute(path)?;
        ensure!(root.is_dir() || !root.exists(), "{path} is not a directory\n\nhint: choose another --out");
        let lock = root.exists().then(|| File::open(&root)).transpose().with_context(|| format!("cannot open {path}"))?;
        // Some network file systems cannot lock a directory.
        let is_busy = matches!(lock.as_ref().map(File::try_lock), Some(Err(fs::TryLockError::WouldBlock)));
        ensure!(!is_busy, "another `quorate` command is working in {path}\n\nhint: wait until it has ended");
        Ok(Self { _lock: lock, ..Self::unlocked(root) })
    }

    /// Opens a directory without locking it, for a caller that holds its own lock.
    pub(in crate::install) fn unlocked(root: PathBuf) -> Self {
        Self { root, _lock: None, owner: None, changes: BTreeMap::new(), new: Vec::new(), first: None, moved: Vec::new() }
    }

    pub(in crate::install) fn owned_by(self, owner: User) -> Self {
        Self { owner: Some(owner), ..self }
    }

    pub(in crate::install) fn path(&self) -> String {
        self.root.to_string_lossy().into_owned()
    }

    pub(in crate::install) fn path_of(&self, name: &str) -> String {
        self.root.join(name).to_string_lossy().into_owned()
    }

    /// Whether `name` exists after the collected changes.
    pub(in crate::install) fn has(&self, name: &str) -> bool {
        let path = self.root.join(name);
        self.changes.get(&path).map_or_else(|| self.exists_after_moves(&path), Option::is_some)
    }

    /// Returns the content of `name` after the collected changes.
    pub(in crate::install) fn read(&self, name: &str) -> Result<String> {
        self.read_if_present(name)?.with_context(|| format!("cannot read {}: it does not exist", self.path_of(name)))
    }

    pub(in crate::install) fn read_if_present(&self, name: &str) -> Result<Option<String>> {
        let path = self.root.join(name);
        match self.changes.get(&path) {
            Some(content) => Ok(content.clone()),
            None => self.exists_after_moves(&path).then(|| read(&self.path_of(name))).transpose(),
        }
    }

    /// Adds a file that must not exist yet.
    pub(in crate::install) fn create(&mut self, name: &str, content: String) {
        self.new.push(self.root.join(name));
        self.changes.insert(self.root.join(name), Some(content));
    }

    /// Creates or replaces a file. Returns `false` if it already has that content.
    pub(in crate::install) fn write(&mut self, name: &str, content: String) -> bool {
        if self.read(name).is_ok_and(|present| present == content) {
            return false;
        }
        self.changes.insert(self.root.join(name), Some(content));
        true
    }

    /// Like [`Directory::write`], but this file is written before all others, so the next run can use it to finish the changes after a
    /// crash. The file belongs to the owner of the directory.
    pub(in crate::install) fn write_first(&mut self, name: &str, content: String) {
        self.write(name, content);
        self.first = Some(self.root.join(name));
    }

    pub(in crate::install) fn remove(&mut self, name: &str) {
        if self.has(name) {
            self.changes.insert(self.root.join(name), None);
        }
    }

    /// Renames `name` to an unused name before any file is written.
    pub(in crate::install) fn set_aside(&mut self, name: &str) {
        let path = self.root.join(name);
        self.moved.push((path.clone(), aside_path(&path)));
    }

    /// Applies the collected changes. Returns whether there were any.
    pub(in crate::install) fn commit(&mut self) -> Result<bool> {
        if let Some(path) = self.new.iter().find(|path| self.exists_after_moves(path)) {
            bail!("{} already exists, and nothing was changed\n\nhint: move it away, or choose another --out", path.display());
        }
        let mut undo = Undo::default();
        if let Err(error) = self.apply_changes(&mut undo) {
            self.undo(undo);
            return Err(error);
        }
        let has_changed = !self.changes.is_empty() || !self.moved.is_empty();
        (self.changes, self.new, self.moved) = Default::default();
        Ok(has_changed)
    }

    /// Whether `path` exists and is not being set aside. Other errors than "not found" count as existing, and surface when it is read.
    fn exists_after_moves(&self, path: &Path) -> bool {
        let is_absent = |error: io::Error| [io::ErrorKind::NotFound, io::ErrorKind::NotADirectory].contains(&error.kind());
        !path.symlink_metadata().is_err_and(is_absent) && !self.moved.iter().any(|(from, _)| path.starts_with(from))
    }

    /// Stages every file before it replaces the first one, so that a full disk changes nothing.
    fn apply_changes(&self, undo: &mut Undo) -> Result<()> {
        for (from, to) in &self.moved {
            fs::rename(from, to).with_context(|| format!("cannot move {}", from.display()))?;
        }
        let mut changes = Vec::from_iter(&self.changes);
        changes.sort_by_key(|(path, _)| self.first.as_ref() != Some(path));
        let mut staged = Vec::new();
        for (path, content) in changes {
            // The user may have replaced the file with a symbolic link.
            let path = path.canonicalize().ok().filter(|_| content.is_some()).unwrap_or_else(|| path.clone());
            let mut stage = |content: &[u8]| self.stage(&path, content, &mut undo.directories).with_context(|| cannot_write(&path));
            let former = fs::read(&path).ok().map(|content| stage(&content)).transpose()?;
            let file = content.as_ref().map(|content| stage(content.as_bytes())).transpose()?;
            staged.push((path, file, former));
        }
        for (path, file, former) in staged {
            let changed = match file {
                Some(file) => file.persist(&path).map(drop).map_err(|error| error.error),
                None => fs::remove_file(&path),
            };
            changed.with_context(|| cannot_write(&path))?;
            undo.files.push((path.clone(), former));
            File::open(path.parent().unwrap_or(&self.root))?.sync_all().with_context(|| cannot_write(&path))?;
        }
        Ok(())
    }

    fn undo(&self, Undo { directories, files }: Undo) {
        for (path, former) in files.into_iter().rev() {
            match former {
                Some(file) => drop(file.persist(path)),
                None => drop(fs::remove_file(path)),
            }
        }
        for path in directories.iter().rev() {
            let _ = fs::remove_dir(path);
        }
        for (from, to) in &self.moved {
            let _ = fs::rename(to, from);
        }
    }

    /// Writes `content` to a temporary file next to `path`, with the owner and mode of any existing file. Adds the directories that it
    /// creates to `created`.
    fn stage(&self, path: &Path, content: &[u8], created: &mut Vec<PathBuf>) -> io::Result<NamedTempFile> {
        let parent = path.parent().unwrap_or(&self.root);
        let missing = Vec::from_iter(parent.ancestors().take_while(|directory| !directory.exists()));
        for directory in missing.into_iter().rev() {
            // A member may run in its directory as another user, who must be able to traverse the root directory.
            let is_within = directory != self.root && directory.starts_with(&self.root);
            DirBuilder::new().mode(if is_within { 0o700 } else { 0o755 }).create(directory)?;
            created.push(directory.to_owned());
            if is_within {
                copy_owner(directory, &self.root)?;
            } else if self.owner.is_some() {
                // The owner must be able to reach the files, regardless of the umask under `sudo`.
                fs::set_permissions(directory, fs::Permissions::from_mode(0o755))?;
            }
        }
        let mut file = NamedTempFile::new_in(parent)?;
        file.write_all(content)?;
        match (path.metadata(), self.owner.as_ref().filter(|_| self.first.as_deref() != Some(path))) {
            (Ok(former), _) => {
                copy_owner(file.path(), path)?;
                file.as_file().set_permissions(former.permissions())?;
            }
            (Err(_), Some(owner)) => lchown(file.path(), Some(owner.uid.as_raw()), Some(owner.gid.as_raw()))?,
            (Err(_), None) => copy_owner(file.path(), parent)?,
        }
        file.as_file().sync_all()?;
        Ok(file)
    }
}

/// Returns an unused name to which `path` can be moved.
pub(in crate::install) fn aside_path(path: &Path) -> PathBuf {
    let mut aside = path.with_added_extension("removed");
    let mut number = 1;
    while aside.symlink_metadata().is_ok() {
        number += 1;
        aside = path.with_added_extension(format!("removed-{number}"));
    }
    aside
}

fn cannot_write(path: &Path) -> String {
    format!("cannot write {}", path.display())
}

/// As root, gives `path` the owner of `other`. A member that runs in its directory must be able to read a certificate that root has
/// renewed.
fn copy_owner(path: &Path, other: &Path) -> io::Result<()> {
    let owner = other.metadata()?;
    if Uid::effective().is_root() { lchown(path, Some(owner.uid()), Some(owner.gid())) } else { Ok(()) }
}

pub(in crate::install) fn read(path: &str) -> Result<String> {
    let attempt = || {
        let metadata = fs::metadata(path)?;
        ensure!(metadata.is_file() && metadata.len() <= MAX_FILE_SIZE, "it is not a regular file of at most 4 MiB");
        Ok(fs::read_to_string(path)?)
    };
    attempt().with_context(|| format!("cannot read {path}"))
}

pub(in crate::install) fn absolute(text: &str) -> Result<String> {
    ensure!(!text.contains(char::is_control), "a path must not contain control characters");
    let path: PathBuf = std::path::absolute(text)?.components().collect();
    Ok(path.to_str().context("the path is not UTF-8")?.to_owned())
}

/// Parses a JSON record whose field `format` is at most `newest`.
pub(in crate::install) fn parse_versioned<T: DeserializeOwned>(text: &str, newest: u32) -> Result<T> {
    let text = text.trim_start_matches('\u{feff}');
    let format = serde_json::from_str::<Value>(text)?["format"].as_u64();
    ensure!(format.is_none_or(|format| (1..=newest.into()).contains(&format)), "a later version of Quorate wrote it; use that version");
    Ok(serde_json::from_str(text)?)
}
