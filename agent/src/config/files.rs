//! Settings that name files: `quorate.include`, `quorate.secret_files` and `quorate.relative_paths`.

pub(super) mod pgbackrest;

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use ha_engine::settings::shell_words::quote;
use ha_engine::settings::values;
use serde_json::Value;

use super::error::{KeyError, KeyPlace};
use super::schema;
use super::tree::{Content, Entry, Mapping, Place, Source};

pub(super) const SECRET_FILES: &str = "quorate.secret_files";
const INCLUDE: &str = "quorate.include";
const RELATIVE_PATHS: &str = "quorate.relative_paths";

/// The maximum size of a secret file, in bytes.
const MAX_SECRET_BYTES: u64 = 64 << 10;

/// The settings that name certificates, keys and revocation lists, as sections and their keys.
const TLS_FILES: [(&[&str], &[&str]); 6] = [
    (&["restapi"], &["certfile", "keyfile", "cafile"]),
    (&["ctl"], &["certfile", "keyfile", "cacert"]),
    (&["raft.tls"], &["cert", "key", "ca"]),
    (&["consul", "etcd", "etcd3", "exhibitor", "kubernetes", "zookeeper"], &["cert", "key", "cacert"]),
    (
        &["postgresql.authentication.superuser", "postgresql.authentication.replication", "postgresql.authentication.rewind"],
        &["sslcert", "sslkey", "sslrootcert", "sslcrl"],
    ),
    (&["postgresql.parameters", "bootstrap.dcs.postgresql.parameters"], &["ssl_cert_file", "ssl_key_file", "ssl_ca_file", "ssl_crl_file"]),
];

/// The other settings to which `quorate.relative_paths` applies.
const OTHER_PATHS: [&str; 9] = [
    "log.dir",
    "postgresql.bin_dir",
    "postgresql.config_dir",
    "postgresql.data_dir",
    "postgresql.pgpass",
    "quorate.member_file",
    "quorate.reserve_file",
    "quorate.router.include",
    "raft.data_dir",
];

const REPOSITORY_PATHS: [&str; 3] = ["ca_file", "config_file", "include_path"];

/// The placeholder in a command that expands to the directory of the file that sets the command.
pub(crate) const HERE_PLACEHOLDER: &str = "{here}";

/// The commands that may contain [`HERE_PLACEHOLDER`]. PostgreSQL expands percent signs in those under `postgresql`.
const COMMANDS: [&str; 7] = [
    "postgresql.parameters.archive_command",
    "postgresql.recovery_conf.restore_command",
    "quorate.backup_command",
    "quorate.recovery.method",
    "quorate.recovery.precondition",
    "quorate.restore_method",
    "quorate.upgrade_hook",
];

/// Returns the dotted paths of the settings that name TLS files.
pub(super) fn tls_settings() -> impl Iterator<Item = String> {
    TLS_FILES.into_iter().flat_map(|(sections, keys)| sections.iter().flat_map(move |at| keys.iter().map(move |key| format!("{at}.{key}"))))
}

/// Returns the path in the `value` of the setting `key`, if any. `sslrootcert: system` is not a path: it selects the system's CAs.
pub(super) fn path_in<'a>(key: &str, value: &'a Value) -> Option<&'a Path> {
    value.as_str().filter(|text| !(text.is_empty() || (*text == "system" && key.ends_with("sslrootcert")))).map(Path::new)
}

/// Returns the files that `quorate.include` lists. A relative path is resolved against the directory of the file that sets it.
pub(super) fn included(tree: &Mapping) -> Result<Vec<PathBuf>, KeyError> {
    let Some(entry) = tree.find(INCLUDE) else { return Ok(Vec::new()) };
    let invalid = || error(INCLUDE, entry, "it is not a list of file names", "write it as in `[patroni.local.yml]`");
    let value = entry.node.to_value();
    let names = value.as_array().ok_or_else(invalid)?;
    names.iter().map(|name| Ok(resolve_relative_to(&entry.place, path_in(INCLUDE, name).ok_or_else(invalid)?))).collect()
}

/// Applies `quorate.relative_paths`: resolves each relative path against the directory of the file that sets it.
pub(super) fn resolve_paths(tree: &mut Mapping) -> Result<(), KeyError> {
    let Some(switch) = tree.find(RELATIVE_PATHS) else { return Ok(()) };
    let invalid = || error(RELATIVE_PATHS, switch, "it is not a boolean", "write `true` or `false`");
    if !values::bool_word(&switch.node.to_value()).ok_or_else(invalid)? {
        return Ok(());
    }
    // Skip `bootstrap`: it holds the dynamic configuration, which all nodes share.
    let node_keys = tls_settings().filter(|key| !key.starts_with("bootstrap.")).chain(OTHER_PATHS.map(str::to_owned));
    let repository_keys = pgbackrest::REPOSITORIES.into_iter().flat_map(|section| REPOSITORY_PATHS.map(|key| format!("{section}.{key}")));
    for key in node_keys.chain(repository_keys) {
        let Some((value, place)) = tree.find(&key).map(|entry| (entry.node.to_value(), entry.place.clone())) else { continue };
        if let Some(path) = path_in(&key, &value).filter(|path| path.is_relative()) {
            tree.insert_at(&Vec::from_iter(key.split('.')), resolve_relative_to(&place, path).to_string_lossy().into(), &place);
        }
    }
    for key in COMMANDS {
        resolve_command(tree, key);
    }
    Ok(())
}

fn resolve_command(tree: &mut Mapping, key: &str) {
    let Some((value, place)) = tree.find(key).map(|entry| (entry.node.to_value(), entry.place.clone())) else { return };
    let Some(command) = value.as_str().filter(|command| command.contains(HERE_PLACEHOLDER)) else { return };
    let directory: PathBuf = resolve_relative_to(&place, Path::new(".")).components().collect();
    let mut quoted_directory = quote(&directory.to_string_lossy());
    if key.starts_with("postgresql.") {
        quoted_directory = quoted_directory.replace('%', "%%");
    }
    tree.insert_at(&Vec::from_iter(key.split('.')), command.replace(HERE_PLACEHOLDER, &quoted_directory).into(), &place);
}

/// Applies `quorate.secret_files`: sets each listed setting to the content of its file. Returns warnings.
pub(super) fn read_secrets(tree: &mut Mapping) -> Result<Vec<String>, KeyError> {
    let example = "write a setting and its file on each line, as in `raft.password: /run/secrets/raft`";
    let entries = match tree.find(SECRET_FILES).map(|section| (section, &section.node.content)) {
        None | Some((_, Content::Scalar(Value::Null))) => return Ok(Vec::new()),
        Some((_, Content::Mapping(entries))) => entries.entries().to_vec(),
        Some((section, _)) => return Err(error(SECRET_FILES, section, "it is not a mapping", example)),
    };
    let mut warnings = Vec::new();
    for entry in &entries {
        let Entry { key, place, node } = entry;
        let refuse = |problem: String, hint: &str| error(SECRET_FILES, entry, &problem, hint);
        let (path, value) = (Vec::from_iter(key.split('.')), node.to_value());
        let file = path_in(key, &value).ok_or_else(|| refuse(format!("`{key}` has no file name"), example))?;
        // A typo must not leave a security setting disabled or select another store.
        if !schema::is_setting(&path) {
            return Err(refuse(format!("`{key}` is not a setting"), example));
        }
        if path[0] != "ctl" && tree.get(path[0]).is_none() {
            return Err(refuse(format!("`{key}` is in no configured section"), "correct or remove the entry"));
        }
        match tree.find(key).filter(|set| values::is_set(&set.node.to_value())).map(|set| &set.place) {
            Some(other) if matches!(other.source(), Source::Variable(_)) && other.source() != place.source() => {
                warnings.push(format!("{place}: the file for `{key}` is ignored, because {other} is set"));
            }
            Some(other) => return Err(refuse(format!("`{key}` is also set at {other}"), "remove one of the two")),
            None => {
                let file = resolve_relative_to(place, file);
                let hint = "the file must hold the value on one line, and this user must be able to read it";
                let secret =
                    read_secret(&file).map_err(|reason| refuse(format!("cannot read `{key}` from {}: {reason}", file.display()), hint))?;
                if secret.trim() != secret {
                    warnings.push(format!("{}: the value of `{key}` includes the spaces at its beginning or end", file.display()));
                }
                tree.insert_at(&path, secret.into(), place);
            }
        }
    }
    Ok(warnings)
}

/// Reads the single line of `file`, without the byte order mark, the line ending and blank lines.
fn read_secret(file: &Path) -> io::Result<String> {
    // Opening a FIFO would block.
    if !fs::metadata(file)?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let mut text = String::new();
    if File::open(file)?.take(MAX_SECRET_BYTES + 1).read_to_string(&mut text)? as u64 > MAX_SECRET_BYTES {
        return Err(io::Error::other("it is larger than 64 KiB"));
    }
    let mut lines = text.trim_start_matches('\u{feff}').split(['\r', '\n']).filter(|line| !line.trim().is_empty());
    match (lines.next(), lines.next()) {
        (None, _) => Err(io::Error::other("it is empty")),
        (Some(secret), None) if !secret.contains('\0') => Ok(secret.to_owned()),
        _ => Err(io::Error::other("it has several lines or a NUL byte")),
    }
}

/// Resolves `path` against the directory of the file that contains `place`, or against the working directory if `place` is a variable.
fn resolve_relative_to(place: &Place, path: &Path) -> PathBuf {
    let joined = match place.source() {
        Source::File(file) => file.with_file_name("").join(path),
        Source::Variable(_) => path.to_owned(),
    };
    std::path::absolute(&joined).unwrap_or(joined)
}

fn error(key: &str, entry: &Entry, problem: &str, hint: &str) -> KeyError {
    let place = KeyPlace::Local(entry.place.clone());
    KeyError { key: key.to_owned(), place, problem: format!("`{key}`: {problem}"), hint: Some(hint.to_owned()) }
}

#[cfg(test)]
mod tests;
