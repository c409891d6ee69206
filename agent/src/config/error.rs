//! Configuration errors, with the affected key, its location and a hint.

use std::fmt;
use std::path::PathBuf;

use super::tree::Place;
use super::yaml::SyntaxError;

/// The configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The path is neither a file nor a directory.
    #[error("invalid config path: `{0}` is neither directory nor file")]
    InvalidPath(PathBuf),
    /// A file or directory could not be read.
    #[error("can't read `{path}`: {error}\n\nhint: check the path of the configuration and its permissions")]
    Unreadable {
        /// The path of the file or directory.
        path: PathBuf,
        /// The I/O error.
        error: std::io::Error,
    },
    /// A file is not valid YAML.
    #[error(transparent)]
    Syntax(#[from] SyntaxError),
    /// A file is valid YAML but not a mapping, for example because it is empty.
    #[error("invalid config file {0}: it does not contain a dict\n\nhint: every file must contain `key: value` lines")]
    NotAMapping(String),
    /// The configuration has no settings.
    #[error("Config is empty.")]
    Empty,
    /// One key is missing or has an unusable value.
    #[error(transparent)]
    Key(#[from] KeyError),
}

/// One key is missing or has an unusable value.
#[derive(Debug)]
pub struct KeyError {
    /// The dotted path of the key.
    pub key: String,
    /// The location of the key or, if it is missing, the location where it is expected.
    pub place: KeyPlace,
    /// A description of the problem that names the key.
    pub problem: String,
    /// A suggested fix.
    pub hint: Option<String>,
}

/// The location of a missing or invalid key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyPlace {
    /// In a file or a variable.
    Local(Place),
    /// In the dynamic configuration in the store.
    Dynamic,
    /// The location is unknown.
    Unknown,
}

impl fmt::Display for KeyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.place {
            KeyPlace::Local(place) => write!(f, "{place}: ")?,
            KeyPlace::Dynamic => f.write_str("dynamic configuration: ")?,
            KeyPlace::Unknown => {}
        }
        f.write_str(&self.problem)?;
        match &self.hint {
            Some(hint) => write!(f, "\n\nhint: {hint}"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for KeyError {}
