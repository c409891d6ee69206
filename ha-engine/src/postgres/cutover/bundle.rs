//! What a standby needs to upgrade its own files: a manifest on one line, then the contents of the new files. All functions block.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, BufRead as _, BufReader, Read, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, symlink};
use std::path::{Component, Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use aws_lc_rs::digest;
use serde::{Deserialize, Serialize};

use super::tree::{self, entries};
use crate::postgres::datadir::data_dir;
use crate::types::operation::Digest;

/// All paths are relative to a data directory.
#[derive(Debug, Default, Deserialize, Serialize)]
struct Manifest {
    directories: Vec<PathBuf>,
    /// The old path, the new one, and whether a standby must have the file.
    links: Vec<(PathBuf, PathBuf, bool)>,
    /// With their lengths.
    files: Vec<(PathBuf, u64)>,
}

/// The length and SHA-256 of `content`.
pub(crate) fn digest_of(mut content: impl Read) -> io::Result<Digest> {
    let (mut context, mut buffer, mut bytes) = (digest::Context::new(&digest::SHA256), vec![0; 1 << 16], 0);
    loop {
        let count = content.read(&mut buffer)?;
        if count == 0 {
            return Ok(Digest { bytes, sha256: context.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect() });
        }
        context.update(&buffer[..count]);
        bytes += count as u64;
    }
}

/// The directories and files below `roots`, parents first. A tablespace holds both versions side by side.
fn walk(data: &Path, mut roots: Vec<PathBuf>) -> Result<Vec<(PathBuf, Metadata)>> {
    let version = format!("PG_{}_", data_dir::major_version(data).context("PG_VERSION is missing")? / 10_000);
    let mut found = Vec::new();
    while let Some(path) = roots.pop() {
        let (relative, metadata) = (path.strip_prefix(data)?, path.metadata().with_context(|| format!("cannot find {}", path.display()))?);
        if metadata.is_dir() && relative != Path::new("pg_replslot") {
            roots.extend(entries(&path)?.into_iter().filter(|entry| !is_tablespace(relative) || tree::name(entry).starts_with(&version)));
        }
        found.push((relative.to_owned(), metadata));
    }
    Ok(found)
}

fn is_tablespace(path: &Path) -> bool {
    path.parent() == Some(Path::new("pg_tblspc"))
}

/// Describes `new`, which `pg_upgrade --link` has made from `old`, in the file `bundle`.
pub(super) fn pack(old: &Path, new: &Path, bundle: &Path) -> Result<Digest> {
    let inode = |file: &Metadata| (file.dev(), file.ino());
    let sources = walk(old, vec![old.join("base"), old.join("pg_tblspc")])?;
    let sources: HashMap<_, _> = sources.into_iter().map(|(path, file)| (inode(&file), path)).collect();
    let tree = walk(new, entries(new)?.into_iter().filter(|path| tree::is_of_postgresql(path)).collect())?;
    let relation = |path: &Path| path.with_file_name(tree::name(path).split(['_', '.']).next().unwrap_or_default());
    let is_init_fork = |path: &Path| tree::name(path).ends_with("_init");
    let unlogged: HashSet<PathBuf> = tree.iter().filter(|(path, _)| is_init_fork(path)).map(|(path, _)| relation(path)).collect();
    let mut manifest = Manifest::default();
    for (path, file) in tree {
        match sources.get(&inode(&file)) {
            _ if file.is_dir() => manifest.directories.push(path),
            // A standby has only the init fork.
            _ if !unlogged.is_empty() && unlogged.contains(&relation(&path)) && !is_init_fork(&path) => {}
            // Neither the creation of a map nor that of an empty segment is in the WAL.
            Some(source) => {
                let is_optional = tree::name(&path).contains('_') || (file.len() == 0 && tree::name(&path).contains('.'));
                manifest.links.push((source.clone(), path, !is_optional));
            }
            None => manifest.files.push((path, file.len())),
        }
    }
    let mut out = File::create(bundle)?;
    out.write_all((serde_json::to_string(&manifest)? + "\n").as_bytes())?;
    for (path, length) in &manifest.files {
        ensure!(io::copy(&mut File::open(new.join(path))?, &mut out)? == *length, "{} has changed", path.display());
    }
    Ok(digest_of(File::open(bundle)?)?)
}

/// Builds `new` from `bundle` and the files of `old`, which stay as they are.
pub(super) fn unpack(old: &Path, new: &Path, bundle: &Path, expected: &Digest) -> Result<()> {
    ensure!(digest_of(File::open(bundle)?)? == *expected, "the received files do not match the checksum in the store");
    let (mut content, mut line) = (BufReader::new(File::open(bundle)?), String::new());
    content.read_line(&mut line)?;
    let Manifest { directories, links, files } = serde_json::from_str(&line)?;
    for path in directories.iter().chain(links.iter().flat_map(|(from, to, _)| [from, to])).chain(files.iter().map(|(path, _)| path)) {
        ensure!(path.components().all(|part| matches!(part, Component::Normal(_))), "{} is outside the data directory", path.display());
    }
    let mode = old.metadata()?.mode() & 0o750;
    for path in std::iter::once(PathBuf::new()).chain(directories) {
        let made = match is_tablespace(&path) {
            true => fs::canonicalize(old.join(&path)).and_then(|volume| symlink(volume, new.join(&path))),
            false => fs::DirBuilder::new().mode(mode).create(new.join(&path)),
        };
        made.with_context(|| format!("cannot create {}", new.join(path).display()))?;
    }
    for (from, to, is_required) in links {
        match fs::hard_link(old.join(&from), new.join(to)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !is_required => {}
            linked => linked.with_context(|| format!("cannot link {}", old.join(from).display()))?,
        }
    }
    for (path, length) in files {
        let file = OpenOptions::new().write(true).create_new(true).mode(mode & 0o640).open(new.join(&path));
        let written = file.and_then(|mut file| io::copy(&mut (&mut content).take(length), &mut file));
        ensure!(written.with_context(|| format!("cannot write {}", new.join(path).display()))? == length, "the received files end early");
    }
    Ok(())
}
