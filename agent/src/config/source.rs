//! Loads the local configuration from a file, a directory of files, `PATRONI_CONFIGURATION` or individual variables.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::blanks::Blanks;
use super::env::{CONFIGURATION, Environment};
use super::error::{ConfigError, KeyError};
use super::tree::{Content, Mapping, Source};
use super::{files, schema, yaml};

/// The source of the local configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A file or a directory, with overrides from the environment.
    Path(PathBuf),
    /// `PATRONI_CONFIGURATION`, which holds the whole configuration.
    Configuration,
    /// The individual `PATRONI_*` variables alone.
    Environment,
}

/// A loaded configuration, before conversion to typed settings.
#[derive(Clone, Debug)]
pub(super) struct Loaded {
    pub(super) origin: Origin,
    pub(super) tree: Mapping,
    pub(super) warnings: Vec<String>,
}

/// Loads the configuration: from `path` if it exists, else from `PATRONI_CONFIGURATION`, else from the other variables.
pub(super) fn load(path: Option<&Path>, environment: &Environment) -> Result<Loaded, ConfigError> {
    let mut findings = Findings { warnings: environment.warnings().to_vec(), blanks: Blanks::default() };
    if let Some(path) = path.filter(|path| path.exists()) {
        let mut tree = load_path(path, &mut findings)?;
        findings.blanks.extend(environment.checked_blanks()?);
        environment.apply_to(&mut tree);
        return findings.finish(Origin::Path(path.to_owned()), tree);
    }
    if let Some(text) = environment.configuration() {
        let source = Arc::new(Source::Variable(CONFIGURATION.to_owned()));
        let mut tree = Mapping::default();
        if add(&mut tree, text, &source, &mut findings)? && !tree.is_empty() {
            return findings.finish(Origin::Configuration, tree);
        }
    }
    findings.blanks.extend(environment.checked_blanks()?);
    findings.finish(Origin::Environment, environment.tree().clone())
}

/// Returns warnings about unknown and repeated keys in the `text` of one `file`, which need not be a whole configuration.
pub(crate) fn unknown_keys_in(text: &str, file: &Path) -> Vec<String> {
    let mut findings = Findings { warnings: Vec::new(), blanks: Blanks::default() };
    let mut tree = Mapping::default();
    if add(&mut tree, text, &Arc::new(Source::File(file.to_owned())), &mut findings).is_ok() {
        findings.warnings.extend(schema::unknown_keys(&tree));
    }
    findings.warnings
}

/// The warnings and empty security settings collected from the sources so far.
struct Findings {
    warnings: Vec<String>,
    blanks: Blanks,
}

impl Findings {
    fn finish(mut self, origin: Origin, mut tree: Mapping) -> Result<Loaded, ConfigError> {
        self.complete(&mut tree).map_err(|error| self.with_repeated_keys(error))?;
        Ok(Loaded { origin, tree, warnings: self.warnings })
    }

    fn complete(&mut self, tree: &mut Mapping) -> Result<(), KeyError> {
        files::resolve_paths(tree)?;
        self.warnings.extend(files::read_secrets(tree)?);
        files::pgbackrest::read_options(tree)?;
        self.warnings.extend(self.blanks.check(tree)?);
        Ok(())
    }

    /// Appends the repeated-key warnings to `error`. A repeated key may be the cause, and a failed load returns no warnings.
    fn with_repeated_keys(&self, mut error: KeyError) -> KeyError {
        for warning in self.warnings.iter().filter(|warning| yaml::is_about_repeated_key(warning)) {
            error.problem = format!("{}\n{warning}", error.problem);
        }
        error
    }
}

/// Loads a file, or every `*.yml` and `*.yaml` of a directory in the order of their names, and then the files that they include.
fn load_path(path: &Path, findings: &mut Findings) -> Result<Mapping, ConfigError> {
    let unreadable = |path: &Path| {
        let path = path.to_owned();
        move |error: io::Error| ConfigError::Unreadable { path, error }
    };
    let kind = fs::metadata(path).map_err(unreadable(path))?;
    let files = if kind.is_file() {
        vec![path.to_owned()]
    } else if kind.is_dir() {
        let mut files = Vec::new();
        for entry in fs::read_dir(path).map_err(unreadable(path))? {
            let file = entry.map_err(unreadable(path))?.path();
            let is_yaml = file.extension().is_some_and(|extension| extension == "yml" || extension == "yaml");
            if is_yaml && file.is_file() {
                files.push(file);
            }
        }
        files.sort();
        files
    } else {
        return Err(ConfigError::InvalidPath(path.to_owned()));
    };
    let mut tree = Mapping::default();
    for file in files {
        let text = read(&file).map_err(unreadable(&file))?;
        let source = Arc::new(Source::File(file));
        if !add(&mut tree, &text, &source, findings)? {
            return Err(ConfigError::NotAMapping(source.to_string()));
        }
    }
    // An included file may be empty or absent. A broken link is an error.
    for file in files::included(&tree)? {
        if file.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            continue;
        }
        let text = read(&file).map_err(unreadable(&file))?;
        add(&mut tree, &text, &Arc::new(Source::File(file)), findings)?;
    }
    Ok(tree)
}

fn read(file: &Path) -> io::Result<String> {
    let metadata = fs::metadata(file)?;
    // Opening a FIFO would block.
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    if metadata.len() > yaml::MAX_BYTES as u64 {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, "the file is larger than the limit of 16 MiB"));
    }
    String::from_utf8(fs::read(file)?).map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "the file is not UTF-8"))
}

/// Merges the document in `text` into `tree`. Returns `false` if it is empty, and an error if it is any other non-mapping.
fn add(tree: &mut Mapping, text: &str, source: &Arc<Source>, findings: &mut Findings) -> Result<bool, ConfigError> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let document = yaml::parse(text, source)?;
    match document.root.content {
        Content::Mapping(mapping) => {
            findings.blanks.add_document(&mapping, text);
            tree.patch(mapping);
            findings.warnings.extend(document.warnings);
            Ok(true)
        }
        Content::Scalar(serde_json::Value::Null) => Ok(false),
        _ => Err(ConfigError::NotAMapping(source.to_string())),
    }
}
