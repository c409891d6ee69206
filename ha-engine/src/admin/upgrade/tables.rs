//! Verifies that no program has written to the table files that the old and the new version share.
//!
//! A write by the old version's server uses transaction IDs that the new version will reuse. A write by the new version's server
//! invalidates the old data. Neither write reaches a standby. All functions block.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use crate::admin::local::tree;
use crate::postgres::datadir::layout::sync_directory;

/// Returns `DATABASE/FILE` for each catalog that has been rewritten, and so has a file number in the range of user tables.
pub(in crate::admin) const REWRITTEN_CATALOGS: &str = "SELECT d.oid || '/' || pg_relation_filenode(c.oid) FROM pg_class c, pg_database d \
    WHERE datname = current_database() AND c.oid < 16384 AND pg_relation_filenode(c.oid) >= 16384 AND c.oid NOT IN (2613, 2683)";

/// The lowest file number of a user table. PostgreSQL's own objects have lower numbers.
const FIRST_TABLE: u32 = 16384;

/// `pg_largeobject` and its index, which hold user data.
const LARGE_OBJECTS: [u32; 2] = [2613, 2683];

/// The state of the old version's table files before `pg_upgrade`. It omits the catalogs, in which `pg_dump` sets hint bits.
#[derive(Debug, Deserialize, Serialize)]
pub(in crate::admin) struct Snapshot {
    rewritten_catalogs: BTreeSet<String>,
    files: BTreeSet<TableFile>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
struct TableFile {
    /// `DATABASE/FILE`, which stays the same when the parent directories are renamed.
    name: String,
    inode: u64,
    bytes: u64,
    modified: (i64, i64),
}

impl Snapshot {
    /// Takes a snapshot of `roots`, which are `base` and the version's directories in the tablespaces.
    pub(in crate::admin) fn take(roots: &[PathBuf], rewritten_catalogs: BTreeSet<String>) -> Result<Self> {
        Ok(Self { files: table_files(roots, &rewritten_catalogs)?, rewritten_catalogs })
    }

    /// Writes the snapshot to disk, because another agent process may perform the rollback.
    pub(in crate::admin) fn save(&self, path: &Path) -> Result<()> {
        let mut file = fs::File::create(path)?;
        file.write_all(&serde_json::to_vec(self)?)?;
        file.sync_all()?;
        Ok(sync_directory(path)?)
    }

    pub(in crate::admin) fn load(path: &Path) -> Result<Option<Self>> {
        match fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            content => serde_json::from_slice(&content?).with_context(|| format!("cannot read {}", path.display())),
        }
    }

    /// Returns the files that were written, created or removed since the snapshot.
    pub(in crate::admin) fn changes(&self, roots: &[PathBuf]) -> Result<Vec<String>> {
        let now = table_files(roots, &self.rewritten_catalogs)?;
        let mut names: Vec<String> = self.files.symmetric_difference(&now).map(|file| file.name.clone()).collect();
        names.dedup();
        Ok(names)
    }
}

fn table_files(roots: &[PathBuf], rewritten_catalogs: &BTreeSet<String>) -> Result<BTreeSet<TableFile>> {
    let mut databases = BTreeMap::new();
    for root in roots {
        let numbered = tree::entries(root)?.into_iter().filter_map(|path| Some((tree::name(&path).parse::<u32>().ok()?, path)));
        databases.extend(numbered.map(|(oid, path)| (path, oid)));
    }
    let mut files = BTreeSet::new();
    for (directory, database) in databases {
        for path in tree::entries(&directory)? {
            let Some(number) = file_number(&path) else { continue };
            let is_catalog = number < FIRST_TABLE || rewritten_catalogs.contains(&format!("{database}/{number}"));
            if is_catalog && !LARGE_OBJECTS.contains(&number) {
                continue;
            }
            let found = path.metadata().with_context(|| format!("cannot find {}", path.display()))?;
            let name = format!("{database}/{}", tree::name(&path));
            files.insert(TableFile { name, inode: found.ino(), bytes: found.len(), modified: (found.mtime(), found.mtime_nsec()) });
        }
    }
    Ok(files)
}

/// Returns the file number in a name: 16384 for `16384_vm` or `16384.1`.
fn file_number(path: &Path) -> Option<u32> {
    tree::name(path).split(['_', '.']).next()?.parse().ok()
}
