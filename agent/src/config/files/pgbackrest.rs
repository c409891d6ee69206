//! Reads the user's pgBackRest configuration files, which a repository's `include` and `include_path` settings name.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::Value;

use super::{error, path_in, resolve_relative_to};
use crate::config::error::KeyError;
use crate::config::tree::{Mapping, Place, Source};
use crate::format::ini::{self, Line};

/// The sections that describe a repository.
pub(super) const REPOSITORIES: [&str; 2] = ["quorate.backup", "quorate.recovery.source"];

/// The maximum size of a file, in bytes.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// One option of a file, with the values of all its lines. An empty value removes the option.
#[derive(Clone, Debug, PartialEq, Eq)]
struct FileOption {
    section: String,
    name: String,
    values: Vec<String>,
}

/// Parses a configuration file. The error is only the number of the invalid line, because the line may contain a secret.
fn parse(text: &str) -> Result<Vec<FileOption>, usize> {
    let mut options: Vec<FileOption> = Vec::new();
    let mut positions = std::collections::HashMap::new();
    let mut section = None;
    for (number, line) in ini::parse(text) {
        let (name, value) = match line {
            Line::Section("") | Line::Other(_) => return Err(number),
            Line::Section(name) => {
                section = Some(name);
                continue;
            }
            Line::Setting(name, value) => (name, value),
        };
        let section = section.filter(|_| !name.is_empty()).ok_or(number)?;
        if has_quotes_or_comment(name, value) {
            return Err(number);
        }
        let position = *positions.entry((section, name)).or_insert(options.len());
        if position == options.len() {
            options.push(FileOption { section: section.to_owned(), name: name.to_owned(), values: Vec::new() });
        }
        match value {
            "" => options[position].values.clear(),
            value => options[position].values.push(value.to_owned()),
        }
    }
    Ok(options)
}

/// Whether the value has quotes or a comment, which pgBackRest would read as part of it. Secrets are exempt: they may contain either.
fn has_quotes_or_comment(name: &str, value: &str) -> bool {
    let is_secret = ["pass", "secret", "token"].iter().any(|word| name.contains(word));
    let is_quoted = ['"', '\''].into_iter().any(|quote| value.starts_with(quote) && value.ends_with(quote));
    !is_secret && (is_quoted || value.contains(" #") || value.contains("\t#"))
}

/// Adds the options in the files of each repository to its `options`.
pub(in crate::config) fn read_options(tree: &mut Mapping) -> Result<(), KeyError> {
    for repository in REPOSITORIES {
        add_included(tree, repository)?;
        omit_include_path_options(tree, repository);
    }
    Ok(())
}

/// Adds the options of the files in `include`. A missing file is skipped. Any other failure is an error, because the file may hold the
/// encryption key.
fn add_included(tree: &mut Mapping, repository: &str) -> Result<(), KeyError> {
    let key = format!("{repository}.include");
    let Some(entry) = tree.find(&key).cloned() else { return Ok(()) };
    let invalid = || error(&key, &entry, "it is not a list of file names", "write it as in `[pgbackrest.local.conf]`");
    let names = entry.node.to_value();
    for name in names.as_array().ok_or_else(invalid)? {
        let file = resolve_relative_to(&entry.place, path_in(&key, name).ok_or_else(invalid)?);
        if file.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            continue;
        }
        let hint = "the file needs a line such as `[global]`, and then one `option=value` per line, without quotes or a comment";
        let options = read(&file).map_err(|reason| error(&key, &entry, &format!("cannot read {}: {reason}", file.display()), hint))?;
        for option in options {
            insert(tree, repository, &option, option.values.clone().into(), &file);
        }
    }
    Ok(())
}

/// Omits the options that the files in `include_path` set from the generated file. pgBackRest reads those files itself, reports their
/// errors, and rejects an option that the generated file repeats.
fn omit_include_path_options(tree: &mut Mapping, repository: &str) {
    let Some(Value::String(directory)) = tree.find(&format!("{repository}.include_path")).map(|entry| entry.node.to_value()) else {
        return;
    };
    let files = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut files: Vec<PathBuf> = files.filter(|file| file.extension().is_some_and(|extension| extension == "conf")).collect();
    files.sort();
    for file in files {
        for option in read(&file).unwrap_or_default() {
            // The agent must know a retention setting that overrides its own. It generates that option only in `[global]`.
            let is_retention = option.name.contains("retention-full") && option.section != "global";
            insert(tree, repository, &option, if is_retention { option.values.clone().into() } else { Value::Null }, &file);
        }
    }
}

fn insert(tree: &mut Mapping, repository: &str, option: &FileOption, value: Value, file: &Path) {
    let path = Vec::from_iter(repository.split('.').chain(["options", &option.section, &option.name]));
    tree.insert_at(&path, value, &Place::of(&Arc::new(Source::File(file.to_owned()))));
}

fn read(file: &Path) -> Result<Vec<FileOption>, String> {
    let metadata = fs::metadata(file).map_err(|error| error.to_string())?;
    // Opening a FIFO would block.
    if !metadata.is_file() {
        return Err("it is not a regular file".to_owned());
    }
    if metadata.len() > MAX_FILE_BYTES {
        return Err("it is larger than 1 MiB".to_owned());
    }
    parse(&fs::read_to_string(file).map_err(|error| error.to_string())?).map_err(|line| format!("line {line} is invalid"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Environment, LocalConfig};

    #[test]
    fn repeated_options_become_lists_and_errors_name_line() {
        let options =
            parse("\u{feff}# own\r\n[global]\r\n exclude = a \r\npass=x= #y\r\n\r\n[main]\r\nexclude=c\r\ndelta=\r\n[global]\r\nexclude=b")
                .unwrap();
        let lines = options.iter().map(|option| format!("{} {} {}", option.section, option.name, option.values.join(",")));
        assert_eq!(Vec::from_iter(lines), ["global exclude a,b", "global pass x= #y", "main exclude c", "main delta "]);
        for (text, line) in
            [("a=b", 1), ("[global]\na", 2), ("[global\na=b", 1), ("[global]\n\n=b", 3), ("[g]\na=1 # b", 2), ("[g]\na=\"1\"", 2)]
        {
            assert_eq!(parse(text), Err(line), "{text}");
        }
    }

    #[test]
    fn later_files_override_and_include_path_options_are_omitted() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(directory.path().join(name), text).unwrap();
        fs::create_dir(directory.path().join("conf.d")).unwrap();
        write("conf.d/keys.conf", "[global]\nrepo1-s3-key=id\ncompress-type=lz4\n[main]\nrepo1-retention-full=30\n");
        write("all.conf", "[global]\nprocess-max=3\ndelta=y\n");
        write("own.conf", "[global]\nprocess-max=5\n");
        write(
            "node.yml",
            "scope: main\nquorate:\n  relative_paths: true\n  backup:\n    repository: s3://b\n    options: {delta: n}\n    \
             include_path: conf.d\n    include: [all.conf, absent.conf, own.conf]\n",
        );
        let load = || LocalConfig::load(Some(&directory.path().join("node.yml")), Environment::empty());
        let repository = load().unwrap().operations().unwrap().repository.unwrap();
        let text = repository.default_configuration(Path::new("/pg/data"), 5432);
        assert!(text.contains("\nprocess-max=5\n") && text.contains("\ndelta=y\n"), "{text}");
        assert!(!text.contains("repo1-s3-key") && !text.contains("compress-type"), "{text}");
        assert_eq!(repository.own_retention(), Some(30));

        write("own.conf", "repo1-cipher-pass=hidden\n");
        let error = load().unwrap_err().to_string();
        assert!(error.contains("own.conf: line 1 is invalid") && !error.contains("hidden"), "{error}");
    }
}
