//! The operator's configuration files and the files that they include.
//!
//! Debian keeps them outside the data directory, and writes server-specific paths into them. A new standby needs their settings
//! without those paths. All functions block.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};
use std::{fs, io};

use super::{Modes, Paths, write};
use crate::postgres::config::render::parameter_set_by;
use crate::postgres::datadir::durable::error_with_path;

/// The subdirectory of the data directory that holds the copies of included files.
const COPIES: &str = "quorate.includes";

/// The maximum number of included files, which bounds the work if files include each other.
const MAX_FILES: usize = 1000;

/// Parses `line` into the parameter's lowercase name and its value as a path.
fn setting(line: &[u8]) -> Option<(String, PathBuf)> {
    let name = parameter_set_by(line)?;
    let rest = line.trim_ascii()[name.len()..].trim_ascii_start();
    let mut rest = rest.strip_prefix(b"=").unwrap_or(rest).trim_ascii_start().iter().copied().peekable();
    let (quoted, mut value) = (rest.next_if_eq(&b'\'').is_some(), Vec::new());
    while let Some(byte) = rest.next() {
        match byte {
            b'\'' if rest.next_if_eq(&b'\'').is_none() => break,
            b' ' | b'\t' | b'#' if !quoted => break,
            b'\\' => value.extend(rest.next()),
            _ => value.push(byte),
        }
    }
    Some((name.to_ascii_lowercase(), OsStr::from_bytes(&value).into()))
}

fn lines(content: &[u8]) -> impl Iterator<Item = &[u8]> {
    content.split_inclusive(|byte| *byte == b'\n')
}

/// Returns the last value that the configuration file `content` sets for the lowercase `name`, unless that value is empty.
pub(crate) fn last_value(content: &[u8], name: &str) -> Option<String> {
    let (_, value) = lines(content).filter_map(setting).filter(|(found, _)| found == name).last()?;
    value.to_str().filter(|text| !text.is_empty()).map(str::to_owned)
}

/// Returns the readable files that `content`, a file in `directory`, includes at any depth, with their contents.
fn included_by(directory: &Path, content: &[u8]) -> Vec<(PathBuf, Vec<u8>)> {
    let (mut pending, mut found) = (direct_includes(directory, content), Vec::<(PathBuf, _)>::new());
    while let Some(file) = pending.pop().filter(|_| found.len() < MAX_FILES) {
        if found.iter().all(|(known, _)| *known != file)
            && let Ok(content) = fs::read(&file)
        {
            pending.extend(direct_includes(file.parent().unwrap_or(directory), &content));
            found.push((file, content));
        }
    }
    found
}

/// Returns `file` and the files that it includes, with their contents.
pub(crate) fn with_includes(file: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let Ok(content) = fs::read(file) else { return Vec::new() };
    let mut found = included_by(&file.with_file_name(""), &content);
    found.push((file.to_owned(), content));
    found
}

fn direct_includes(directory: &Path, content: &[u8]) -> Vec<PathBuf> {
    let is_conf_file =
        |entry: &fs::DirEntry| matches!(entry.file_name().as_bytes(), [first, .., b'.', b'c', b'o', b'n', b'f'] if *first != b'.');
    let files = |(name, path): (String, PathBuf)| match name.as_str() {
        "include" | "include_if_exists" => vec![directory.join(path)],
        "include_dir" => {
            fs::read_dir(directory.join(path)).into_iter().flatten().flatten().filter(is_conf_file).map(|it| it.path()).collect()
        }
        _ => Vec::new(),
    };
    lines(content).filter_map(setting).flat_map(files).collect()
}

/// Returns `path` relative to `directory`, if it is inside that directory.
fn below<'a>(directory: &Path, path: &'a Path) -> Option<&'a Path> {
    path.strip_prefix(directory).ok().filter(|rest| rest.components().all(|part| part != Component::ParentDir))
}

/// Whether a `postgresql.conf` with this content, or a file that it includes, sets a `data_directory` other than this node's.
pub(crate) fn names_other_data(paths: &Paths, content: &[u8]) -> bool {
    let included = included_by(&paths.config_dir, content);
    let mut settings = included.iter().flat_map(|(_, content)| lines(content)).chain(lines(content)).filter_map(setting);
    settings.any(|(name, path)| name == "data_directory" && path != paths.data_dir)
}

/// Copies the included files of a separate configuration directory into the data directory.
pub(super) fn save(paths: &Paths, modes: Modes) -> io::Result<()> {
    if paths.custom_conf || paths.config_dir.starts_with(&paths.data_dir) {
        return Ok(());
    }
    let Ok(first) = fs::read(paths.first_file()) else { return Ok(()) };
    let (copies, mut current) = (paths.data_dir.join(COPIES), Vec::new());
    for (file, content) in included_by(&paths.config_dir, &first) {
        let Some(copy) = below(&paths.config_dir, &file).map(|name| copies.join(name)) else { continue };
        if !fs::read(&copy).is_ok_and(|saved| saved == content) {
            create_parent(&copy)?;
            write(paths, modes, &copy, &content)?;
        }
        current.push(copy);
    }
    files_in(&copies).into_iter().filter(|copy| !current.contains(copy)).try_for_each(|copy| super::remove_file(&copy))
}

fn files_in(directory: &Path) -> Vec<PathBuf> {
    let files =
        |entry: fs::DirEntry| if entry.file_type().is_ok_and(|kind| kind.is_dir()) { files_in(&entry.path()) } else { vec![entry.path()] };
    fs::read_dir(directory).into_iter().flatten().flatten().flat_map(files).collect()
}

/// Writes the included files that this node lacks, and then `file` from another server's `content`.
pub(super) fn restore(paths: &Paths, modes: Modes, file: &Path, content: &[u8]) -> io::Result<()> {
    let (copies, mut files) = (paths.data_dir.join(COPIES), Vec::new());
    for copy in files_in(&copies) {
        if let Some(missing) = below(&copies, &copy).map(|name| paths.config_dir.join(name)).filter(|path| !path.exists()) {
            files.push((missing, fs::read(&copy).map_err(|error| error_with_path(&copy, &error))?));
        }
    }
    files.push((file.to_owned(), content.to_owned()));
    let will_exist = |path: &Path| path.exists() || path == paths.base_conf || files.iter().any(|(file, _)| file == path);
    for (file, content) in &files {
        create_parent(file)?;
        write(paths, modes, file, &localized(paths, file, content, will_exist))?;
    }
    Ok(())
}

/// Returns `content` with the lines commented out that do not apply to this node. Creates the included directories.
fn localized(paths: &Paths, file: &Path, content: &[u8], will_exist: impl Fn(&Path) -> bool) -> Vec<u8> {
    let applies = |(name, value): &(String, PathBuf)| {
        let included = file.with_file_name("").join(value);
        match name.as_str() {
            "data_directory" => *value == paths.data_dir,
            "external_pid_file" => value.is_relative(),
            "stats_temp_directory" => paths.data_dir.join(value).is_dir(),
            "include" => will_exist(&included),
            "include_dir" => included.is_dir() || (below(&paths.config_dir, &included).is_some() && fs::create_dir_all(&included).is_ok()),
            _ => true,
        }
    };
    let mut result = Vec::new();
    for line in lines(content) {
        if let Some((name, value)) = setting(line).filter(|setting| !applies(setting)) {
            tracing::warn!("{}: disabled `{name}`, because {} is a path of the source server", file.display(), value.display());
            result.extend(b"# of the source server: ");
        }
        result.extend(line);
    }
    result
}

fn create_parent(file: &Path) -> io::Result<()> {
    file.parent().map_or(Ok(()), |parent| fs::create_dir_all(parent).map_err(|error| error_with_path(parent, &error)))
}
