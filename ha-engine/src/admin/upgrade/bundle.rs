//! The bundle from which a standby upgrades its own files: a one-line manifest, then the blocks of the new files. All functions block.
//!
//! Each block starts with the offset of its content in the bundle, as 8 little-endian bytes. The content follows only at its first
//! occurrence, because the databases share most catalog pages and the WAL is mostly zeros.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, BufRead as _, BufReader, Read, Seek as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _, symlink};
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, Result, bail, ensure};
use aws_lc_rs::digest;
use serde::{Deserialize, Serialize};

use crate::admin::local::tree;
use crate::admin::local::tree::entries;
use crate::postgres::datadir::{data_dir, volumes};
use crate::types::operation::Digest;
use crate::types::page_format::PageFormat;

const BLOCK_SIZE: usize = 32 << 10;

/// The list of the new data's directories and files. All paths are relative to a data directory.
#[derive(Debug, Default, Deserialize, Serialize)]
struct Manifest {
    /// The page format of the primary's old data.
    format: PageFormat,
    directories: Vec<PathBuf>,
    /// Maps the new link of each tablespace to its old link. Before version 15, `pg_upgrade` renumbers tablespaces.
    #[serde(default)]
    tablespaces: BTreeMap<PathBuf, PathBuf>,
    /// The files to hard-link: the old path, the new path, and whether a standby must have the file.
    links: Vec<(PathBuf, PathBuf, bool)>,
    /// The files whose content is in the bundle, with their lengths.
    files: Vec<(PathBuf, u64)>,
}

/// Returns the length and SHA-256 of `content`.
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

/// Lists the directories and files below `roots`, parents first. In a tablespace, which holds both versions, it skips the other version.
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

fn old_links(old: &Path, new: &Path) -> BTreeMap<PathBuf, PathBuf> {
    let relative = |link: &Path| Path::new("pg_tblspc").join(tree::name(link));
    let former = volumes::tablespace_links(old);
    let pair = |(link, volume): (PathBuf, PathBuf)| {
        let (old_link, _) = former.iter().find(|(_, old_volume)| *old_volume == volume)?;
        Some((relative(&link), relative(old_link)))
    };
    volumes::tablespace_links(new).into_iter().filter_map(pair).collect()
}

/// Writes the file `bundle`, which describes the directory `new` that `pg_upgrade --link` has built from `old`.
pub(in crate::admin) fn pack(old: &Path, new: &Path, format: PageFormat, bundle: &Path) -> Result<Digest> {
    let inode = |file: &Metadata| (file.dev(), file.ino());
    let sources = walk(old, vec![old.join("base"), old.join("pg_tblspc")])?;
    let sources: HashMap<_, _> = sources.into_iter().map(|(path, file)| (inode(&file), path)).collect();
    let tree = walk(new, entries(new)?.into_iter().filter(|path| tree::belongs_to_data(path)).collect())?;
    let relation = |path: &Path| path.with_file_name(tree::name(path).split(['_', '.']).next().unwrap_or_default());
    let is_init_fork = |path: &Path| tree::name(path).ends_with("_init");
    let unlogged: HashSet<PathBuf> = tree.iter().filter(|(path, _)| is_init_fork(path)).map(|(path, _)| relation(path)).collect();
    let mut manifest = Manifest { format, tablespaces: old_links(old, new), ..Manifest::default() };
    for (path, file) in tree {
        match sources.get(&inode(&file)) {
            _ if file.is_dir() => manifest.directories.push(path),
            // Of an unlogged table, a standby has only the init fork.
            _ if !unlogged.is_empty() && unlogged.contains(&relation(&path)) && !is_init_fork(&path) => {}
            // A standby may lack a free space map, a visibility map or an empty segment, because their creation is not WAL-logged.
            Some(source) => {
                let is_optional = tree::name(&path).contains('_') || (file.len() == 0 && tree::name(&path).contains('.'));
                manifest.links.push((source.clone(), path, !is_optional));
            }
            None => manifest.files.push((path, file.len())),
        }
    }
    let mut out = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(bundle)?;
    out.write_all((serde_json::to_string(&manifest)? + "\n").as_bytes())?;
    let mut offsets = HashMap::new();
    for (path, length) in &manifest.files {
        let mut file = File::open(new.join(path))?;
        write_blocks(&mut file, *length, &mut out, &mut offsets).with_context(|| format!("cannot pack {}", path.display()))?;
        ensure!(file.metadata()?.len() == *length, "{} has changed", path.display());
    }
    Ok(digest_of(File::open(bundle)?)?)
}

fn block_sizes(length: u64) -> impl Iterator<Item = usize> {
    (0..length).step_by(BLOCK_SIZE).map(move |start| (length - start).min(BLOCK_SIZE as u64) as usize)
}

/// Appends `file` to `bundle`. `offsets` locates the earlier blocks by size and CRC.
fn write_blocks(file: &mut File, length: u64, bundle: &mut File, offsets: &mut HashMap<(usize, u32), u64>) -> io::Result<()> {
    let (mut block, mut earlier) = (vec![0; BLOCK_SIZE], vec![0; BLOCK_SIZE]);
    for size in block_sizes(length) {
        let (block, earlier) = (&mut block[..size], &mut earlier[..size]);
        file.read_exact(block)?;
        let key = (size, crc32fast::hash(block));
        if let Some(offset) = offsets.get(&key) {
            bundle.read_exact_at(earlier, *offset)?;
            if earlier == block {
                bundle.write_all(&offset.to_le_bytes())?;
                continue;
            }
        }
        let offset = bundle.stream_position()? + size_of::<u64>() as u64;
        bundle.write_all(&offset.to_le_bytes())?;
        bundle.write_all(block)?;
        offsets.insert(key, offset);
    }
    Ok(())
}

/// Copies the next `length` bytes of content from `bundle` to `file`.
fn read_blocks(bundle: &mut BufReader<File>, length: u64, file: &mut File) -> io::Result<()> {
    let (mut block, mut offset) = (vec![0; BLOCK_SIZE], [0; size_of::<u64>()]);
    for size in block_sizes(length) {
        bundle.read_exact(&mut offset)?;
        let (block, offset) = (&mut block[..size], u64::from_le_bytes(offset));
        if offset == bundle.stream_position()? {
            bundle.read_exact(block)?;
        } else {
            bundle.get_ref().read_exact_at(block, offset)?;
        }
        file.write_all(block)?;
    }
    Ok(())
}

/// Builds `new` from `bundle` and the files of `old`, which have `own_format` and are not modified. Counts the files in `done`.
pub(in crate::admin) fn unpack(
    old: &Path,
    new: &Path,
    own_format: &PageFormat,
    bundle: &Path,
    expected: &Digest,
    done: &AtomicUsize,
) -> Result<()> {
    ensure!(digest_of(File::open(bundle)?)? == *expected, "the received files do not match the checksum in the store");
    let (mut content, mut line) = (BufReader::new(File::open(bundle)?), String::new());
    content.read_line(&mut line)?;
    let Manifest { format, directories, tablespaces, links, files } = serde_json::from_str(&line)?;
    if let Some(difference) = own_format.difference(&format, "the primary") {
        bail!("{difference}");
    }
    for path in directories
        .iter()
        .chain(tablespaces.values())
        .chain(links.iter().flat_map(|(from, to, _)| [from, to]))
        .chain(files.iter().map(|(path, _)| path))
    {
        ensure!(path.components().all(|part| matches!(part, Component::Normal(_))), "{} is outside the data directory", path.display());
    }
    let mode = old.metadata()?.mode() & 0o750;
    for path in std::iter::once(PathBuf::new()).chain(directories) {
        let made = match is_tablespace(&path) {
            true => fs::canonicalize(old.join(tablespaces.get(&path).unwrap_or(&path))).and_then(|volume| symlink(volume, new.join(&path))),
            false => fs::DirBuilder::new().mode(mode).create(new.join(&path)),
        };
        made.with_context(|| format!("cannot create {}", new.join(path).display()))?;
    }
    for (from, to, is_required) in links {
        match fs::hard_link(old.join(&from), new.join(to)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !is_required => {}
            linked => linked.with_context(|| format!("cannot link {}", old.join(from).display()))?,
        }
        done.fetch_add(1, Ordering::Relaxed);
    }
    for (path, length) in files {
        let file = OpenOptions::new().write(true).create_new(true).mode(mode & 0o640).open(new.join(&path));
        let written = file.and_then(|mut file| read_blocks(&mut content, length, &mut file));
        written.with_context(|| format!("cannot unpack {}", new.join(path).display()))?;
        done.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}
