//! Reads the `PATRONI_*` variables once, at startup.
//!
//! Modifying the process environment is unsafe with threads, so the engine instead omits these variables when it starts a child process.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fmt;
use std::sync::Arc;

use ha_engine::settings::values;
use serde_json::Value;

use super::blanks::{Blanks, Lost};
use super::keys::{self, Check, Rule, Type};
use super::tree::{Mapping, Place, Source};
use super::yaml::{self, SyntaxError};

/// The prefix of all configuration variables.
pub(crate) const PREFIX: &str = "PATRONI_";
/// The variable that holds a whole configuration.
pub(crate) const CONFIGURATION: &str = "PATRONI_CONFIGURATION";

const RENAMED: [(&str, &str); 3] = [("LOG_LEVEL", "LOGLEVEL"), ("LOG_FORMAT", "LOGFORMAT"), ("LOG_DATEFORMAT", "LOG_DATEFMT")];

const STORE_SUFFIXES: [&str; 42] = [
    "HOST",
    "HOSTS",
    "PORT",
    "USE_PROXIES",
    "PROTOCOL",
    "SRV",
    "SRV_SUFFIX",
    "URL",
    "PROXY",
    "CACERT",
    "CERT",
    "KEY",
    "VERIFY",
    "TOKEN",
    "CHECKS",
    "DC",
    "CONSISTENCY",
    "REGISTER_SERVICE",
    "SERVICE_CHECK_INTERVAL",
    "SERVICE_CHECK_TLS_SERVER_NAME",
    "SERVICE_TAGS",
    "NAMESPACE",
    "CONTEXT",
    "USE_ENDPOINTS",
    "SCOPE_LABEL",
    "ROLE_LABEL",
    "POD_IP",
    "PORTS",
    "LABELS",
    "BYPASS_API_SERVICE",
    "RETRIABLE_HTTP_CODES",
    "KEY_PASSWORD",
    "USE_SSL",
    "SET_ACLS",
    "GROUP",
    "DATABASE",
    "LEADER_LABEL_VALUE",
    "FOLLOWER_LABEL_VALUE",
    "STANDBY_LEADER_LABEL_VALUE",
    "TMP_ROLE_LABEL",
    "AUTH_DATA",
    "BOOTSTRAP_LABELS",
];

/// The type that a variable's text is parsed as.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Text,
    Boolean,
    Integer,
    List,
    Mapping,
    LogFormat,
}

/// The environment at startup, and the configuration that it holds.
#[derive(Clone)]
pub struct Environment {
    tree: Mapping,
    configuration: Option<String>,
    /// Credentials of a store that no other variable configures. They must not select that store.
    standalone_credentials: Mapping,
    consumed: BTreeSet<String>,
    warnings: Vec<String>,
    blanks: Blanks,
    /// The first variable with an unknown YAML tag.
    unknown_tag: Option<SyntaxError>,
}

impl fmt::Debug for Environment {
    /// Prints only the variable names, because the values contain passwords.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Environment").field("variables", &self.consumed).finish_non_exhaustive()
    }
}

impl Environment {
    /// Reads the environment of this process.
    pub fn of_this_process() -> Self {
        Self::read(std::env::vars_os())
    }

    /// Returns an empty environment.
    pub fn empty() -> Self {
        Self::read(std::iter::empty::<(OsString, OsString)>())
    }

    /// Reads `variables`, ignoring those without the `PATRONI_` prefix.
    pub fn read<K: Into<OsString>, V: Into<OsString>>(variables: impl IntoIterator<Item = (K, V)>) -> Self {
        let mut reader = Reader::default();
        for (name, value) in variables {
            let Ok(name) = name.into().into_string() else { continue };
            if !name.starts_with(PREFIX) {
                continue;
            }
            match value.into().into_string() {
                Ok(value) => {
                    reader.variables.insert(name[PREFIX.len()..].to_owned(), value);
                }
                Err(_) => {
                    reader.warnings.push(format!("{name} is not UTF-8 and is ignored"));
                    reader.undecodable.insert(name[PREFIX.len()..].to_owned());
                }
            }
        }
        reader.read()
    }

    /// Returns the configuration that the recognised variables set.
    pub fn tree(&self) -> &Mapping {
        &self.tree
    }

    /// Overrides the settings of `files` with the variables.
    pub(super) fn apply_to(&self, files: &mut Mapping) {
        let mut variables = self.tree.clone();
        for section in self.standalone_credentials.entries().iter().filter(|section| files.get(&section.key).is_some()) {
            variables.insert(section.clone());
        }
        files.patch(variables);
    }

    /// Returns a copy of this environment with `tree` as its configuration.
    pub(super) fn with_tree(&self, tree: Mapping) -> Self {
        Self { tree, ..self.clone() }
    }

    /// Returns the text of `PATRONI_CONFIGURATION`.
    pub fn configuration(&self) -> Option<&str> {
        self.configuration.as_deref()
    }

    /// Returns the security settings that the variables leave empty.
    ///
    /// # Errors
    ///
    /// A variable has an unknown YAML tag.
    pub(super) fn checked_blanks(&self) -> Result<&Blanks, SyntaxError> {
        self.unknown_tag.clone().map_or(Ok(&self.blanks), Err)
    }

    /// Returns the warnings about unusable variables.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }
}

#[derive(Default)]
struct Reader {
    /// The variables that are not consumed yet, by name without the prefix.
    variables: BTreeMap<String, String>,
    /// The variables that are not UTF-8, without the prefix.
    undecodable: BTreeSet<String>,
    standalone_credentials: Mapping,
    tree: Mapping,
    consumed: BTreeSet<String>,
    warnings: Vec<String>,
    blanks: Blanks,
    /// The first variable with an unknown YAML tag.
    unknown_tag: Option<SyntaxError>,
}

impl Reader {
    fn read(mut self) -> Environment {
        for (name, old) in RENAMED {
            if let Some(value) = self.take(old).filter(|value| !value.is_empty()) {
                self.variables.entry(name.to_owned()).or_insert(value);
            }
        }
        for (path, key) in keys::root(false).settings() {
            // The dynamic configuration repeats keys of `postgresql`, but has no variables.
            if key.has_variable && path[0] != "bootstrap" {
                // Patroni leaves the variables of top-level keys as text.
                let kind = if path.len() == 1 { Kind::Text } else { kind_of(&key.rule) };
                self.set(&variable_of(&path), &path, kind);
            }
        }
        self.read_stores();
        let configuration = self.take("CONFIGURATION");
        let Self { tree, standalone_credentials, consumed, warnings, blanks, unknown_tag, .. } = self;
        Environment { tree, configuration, standalone_credentials, consumed, warnings, blanks, unknown_tag }
    }

    /// Reads every `<SECTION>_<SUFFIX>` variable whose suffix is a store option, for any section name.
    fn read_stores(&mut self) {
        let names: Vec<String> = self.variables.keys().cloned().collect();
        for name in names {
            let Some((section, suffix)) = name.split_once('_') else { continue };
            let known = STORE_SUFFIXES.contains(&suffix) || (section, suffix) == ("CONSUL", "SCHEME");
            if section.is_empty() || !known {
                continue;
            }
            let kind = match (section, suffix) {
                ("CITUS", "GROUP") => Kind::Integer,
                ("CITUS", "DATABASE") => Kind::Text,
                ("CITUS", _) => continue,
                ("ZOOKEEPER", "USE_SSL") => Kind::Boolean,
                (_, "PORT") => Kind::Integer,
                (_, "HOSTS" | "PORTS" | "CHECKS" | "SERVICE_TAGS" | "RETRIABLE_HTTP_CODES") => Kind::List,
                (_, "LABELS" | "SET_ACLS" | "AUTH_DATA" | "BOOTSTRAP_LABELS") => Kind::Mapping,
                (_, "USE_PROXIES" | "REGISTER_SERVICE" | "USE_ENDPOINTS" | "BYPASS_API_SERVICE" | "VERIFY") => Kind::Boolean,
                _ => Kind::Text,
            };
            let path = [section.to_lowercase(), suffix.to_lowercase()];
            let Some(text) = self.take(&name) else { continue };
            let value = if text.is_empty() && matches!(kind, Kind::Text | Kind::List | Kind::Integer) {
                Some(Value::String(String::new()))
            } else {
                self.convert(&name, &text, kind)
            };
            match value {
                Some(value) => self.insert(&name, &[&path[0], &path[1]], value),
                None => self.blanks.add(&path.join("."), place_of(&name), (!text.is_empty()).then_some(Lost::Unreadable)),
            }
        }
        for section in ["etcd", "etcd3"] {
            for key in ["username", "password"] {
                let name = format!("{section}_{key}").to_uppercase();
                if self.tree.get(section).is_some() {
                    self.set(&name, &[section, key], Kind::Text);
                } else if let Some(text) = self.take(&name).filter(|text| !text.is_empty()) {
                    self.standalone_credentials.insert_at(&[section, key], Value::String(text), &place_of(&name));
                }
            }
        }
    }

    fn take(&mut self, name: &str) -> Option<String> {
        let value = self.variables.remove(name)?;
        self.consumed.insert(format!("{PREFIX}{name}"));
        Some(value)
    }

    /// Sets `path` from the variable `name`. An empty variable counts as unset.
    fn set(&mut self, name: &str, path: &[&str], kind: Kind) {
        let lost = match self.take(name) {
            None if self.undecodable.contains(name) => Some(Lost::Unreadable),
            None => return,
            Some(text) if text.is_empty() => None,
            Some(text) => match self.convert(name, &text, kind) {
                Some(value) if kind != Kind::List || values::is_set(&value) => {
                    self.insert(name, path, value);
                    if !text.trim().is_empty() {
                        return;
                    }
                    None
                }
                Some(_) => None,
                None => Some(Lost::Unreadable),
            },
        };
        self.blanks.add(&path.join("."), place_of(name), lost);
    }

    fn insert(&mut self, name: &str, path: &[&str], value: Value) {
        self.tree.insert_at(path, value, &place_of(name));
    }

    fn convert(&mut self, name: &str, text: &str, kind: Kind) -> Option<Value> {
        let unparsed = Value::String(text.to_owned());
        match kind {
            Kind::Text => Some(unparsed),
            Kind::Boolean => {
                let word = values::bool_word(&unparsed).map(Value::Bool);
                self.or_warn(name, word, "not a boolean")
            }
            Kind::Integer => {
                let number = values::int(&unparsed, None).map(Value::from);
                self.or_warn(name, number, "not a whole number")
            }
            Kind::List => self.yaml(name, text, "list"),
            Kind::Mapping => self.yaml(name, text, "dict"),
            Kind::LogFormat if has_placeholder(text) => Some(unparsed),
            Kind::LogFormat => self.yaml(name, text, "list").or(Some(unparsed)),
        }
    }

    fn or_warn(&mut self, name: &str, value: Option<Value>, problem: &str) -> Option<Value> {
        if value.is_none() {
            self.warnings.push(format!("{PREFIX}{name} is {problem} and is ignored"));
        }
        value
    }

    /// Reads a list or a mapping written as YAML; the brackets may be left out.
    fn yaml(&mut self, name: &str, text: &str, type_name: &str) -> Option<Value> {
        let complete = match type_name {
            "list" if text.trim().starts_with('-') || text.contains('[') => text.to_owned(),
            "list" => format!("[{text}]"),
            _ if text.trim().starts_with('{') => text.to_owned(),
            _ => format!("{{{text}}}"),
        };
        let source = Arc::new(Source::Variable(format!("{PREFIX}{name}")));
        match yaml::parse(&complete, &source) {
            Ok(document) => Some(document.root.to_value()).filter(|value| !value.is_null()),
            Err(error) if error.is_unknown_tag() => {
                self.unknown_tag.get_or_insert(error);
                None
            }
            Err(error) => {
                // The value may be a credential (AUTH_DATA), so log only the first line of the error, which does not quote it.
                let error = error.to_string();
                let error = error.lines().next().unwrap_or_default();
                self.warnings.push(format!("Exception when parsing {type_name} in {PREFIX}{name}, which is ignored: {error}"));
                None
            }
        }
    }
}

fn place_of(name: &str) -> Place {
    Place::of(&Arc::new(Source::Variable(format!("{PREFIX}{name}"))))
}

/// Returns the name of the variable that sets the key at `path`, without the prefix.
fn variable_of(path: &[&str]) -> String {
    let name = match path {
        ["postgresql", "bin_name", program] => format!("postgresql_bin_{program}"),
        ["postgresql", "authentication", owner, key] | [owner, "authentication", key] => format!("{owner}_{key}"),
        _ => path.join("_"),
    };
    name.to_uppercase()
}

fn kind_of(rule: &Rule) -> Kind {
    match rule {
        Rule::Is(Type::Boolean) => Kind::Boolean,
        Rule::Is(Type::Integer) | Rule::Number { .. } => Kind::Integer,
        Rule::Each(_) | Rule::Passes(Some(Type::List), _) => Kind::List,
        Rule::Is(Type::Mapping) => Kind::Mapping,
        Rule::Passes(_, Check::LogFormat) => Kind::LogFormat,
        _ => Kind::Text,
    }
}

/// Whether a log format contains `%(word)`.
fn has_placeholder(text: &str) -> bool {
    text.split("%(").skip(1).any(|rest| {
        let name_end = rest.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(rest.len());
        name_end > 0 && rest[name_end..].starts_with(')')
    })
}

#[cfg(test)]
mod tests;
