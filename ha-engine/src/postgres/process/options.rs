//! Converts configured option lists and mappings to arguments of external programs.

use std::path::PathBuf;

use serde_json::{Map, Value};

use crate::settings::CommandLine;
use crate::settings::shell_words::unquote;
use crate::settings::values::{is_set, text};

/// The arguments, and errors for the invalid options.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Options {
    /// `--name` and `--name=value`, in configuration order.
    pub(crate) arguments: Vec<String>,
    /// The errors, in configuration order.
    pub(crate) errors: Vec<String>,
}

/// Returns the arguments for `initdb`.
///
/// # Errors
///
/// Returns the error of the first invalid option, so that a cluster is never created with only some of its options.
pub(crate) fn initdb(options: &Value) -> Result<Vec<String>, String> {
    let converted = convert("initdb", options, &["pgdata", "nosync", "pwfile", "sync-only", "version"]);
    match converted.errors.into_iter().next() {
        Some(error) => Err(error),
        None => Ok(converted.arguments),
    }
}

/// Returns the arguments for `pg_basebackup` of the given `version`. Invalid options are omitted and reported as errors.
pub(crate) fn basebackup(options: &Value, version: u32) -> Options {
    let forbidden =
        ["pgdata", "format", "wal-method", "xlog-method", "gzip", "version", "dbname", "host", "port", "username", "password", "compress"];
    let forbids_compress = version < 150_000;
    let forbidden = if forbids_compress { &forbidden[..] } else { &forbidden[..forbidden.len() - 1] };
    let mut converted = convert("basebackup", options, forbidden);
    let before = converted.arguments.len();
    // The backup is written as plain files, so only server-side compression of the transfer is possible.
    converted.arguments.retain(|argument| argument.strip_prefix("--compress=").is_none_or(|method| method.starts_with("server")));
    for _ in converted.arguments.len()..before {
        converted.errors.push(
            "compress option for basebackup must use server-side compression (e.g., server-gzip, server-zstd). \
             Client-side compression is not allowed."
                .to_owned(),
        );
    }
    converted
}

/// Returns the extra arguments for `pg_rewind`. Invalid options are omitted and reported as errors.
pub(crate) fn rewind(options: &Value) -> Options {
    let forbidden = [
        "target-pgdata",
        "source-pgdata",
        "source-server",
        "write-recovery-conf",
        "dry-run",
        "restore-target-wal",
        "config-file",
        "no-ensure-shutdown",
        "version",
        "help",
    ];
    let mut converted = convert("pg_rewind", options, &forbidden);
    // pg_rewind accepts abbreviations. After `--dry`, diverged data would count as rewound.
    let is_forbidden = |argument: &String| {
        let name = argument.trim_start_matches('-').split('=').next().unwrap_or_default();
        forbidden.iter().any(|option| option.starts_with(name))
    };
    let refused = converted.arguments.extract_if(.., |argument| is_forbidden(argument));
    converted.errors.extend(refused.map(|argument| format!("{argument} option for pg_rewind is not allowed")));
    converted
}

/// Returns the directory that `--waldir` names among the arguments of `initdb` or `pg_basebackup`.
pub(crate) fn wal_directory(arguments: &[String]) -> Option<PathBuf> {
    arguments.iter().rev().find_map(|argument| argument.strip_prefix("--waldir=")).map(PathBuf::from)
}

fn convert(tool: &str, options: &Value, forbidden: &[&str]) -> Options {
    let mut converted = Options::default();
    match options {
        Value::Null => {}
        Value::Object(map) => {
            for (name, value) in map.iter().filter(|(name, value)| !name.is_empty() && is_set(value)) {
                if converted.allows(tool, name, forbidden) {
                    converted.arguments.push(format!("--{name}={}", unquote(&text(value))));
                }
            }
        }
        Value::Array(items) => items.iter().for_each(|item| converted.push_item(tool, item, forbidden)),
        _ => converted.errors.push(format!("{tool} options must be list or dict")),
    }
    converted
}

impl Options {
    fn allows(&mut self, tool: &str, name: &str, forbidden: &[&str]) -> bool {
        let allowed = !forbidden.contains(&name);
        if !allowed {
            self.errors.push(format!("{name} option for {tool} is not allowed"));
        }
        allowed
    }

    fn push_item(&mut self, tool: &str, item: &Value, forbidden: &[&str]) {
        match item {
            Value::String(name) if self.allows(tool, name, forbidden) => self.arguments.push(format!("--{name}")),
            Value::Object(map) => self.push_pair(tool, map, forbidden),
            other => self
                .errors
                .push(format!("Error when parsing {tool} option {}: value should be string value or a single key-value pair", text(other))),
        }
    }

    fn push_pair(&mut self, tool: &str, map: &Map<String, Value>, forbidden: &[&str]) {
        let mut entries = map.iter();
        let first = entries.next();
        match (first, entries.next()) {
            (Some((name, Value::String(value))), None) if self.allows(tool, name, forbidden) => {
                self.arguments.push(format!("--{name}={}", unquote(value)));
            }
            _ => {
                let hint = match first {
                    Some((name, Value::Bool(true))) => format!(". An option without a value is written `- {name}`"),
                    _ => String::new(),
                };
                self.errors.push(format!(
                    "Error when parsing {tool} key-value option {}: only one key-value is allowed and value should be a \
                     string{hint}",
                    first.map_or_else(|| "{}".to_owned(), |(_, value)| text(value))
                ));
            }
        }
    }
}

/// The node information that a custom method receives.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MethodContext<'a> {
    /// The cluster name.
    pub(crate) scope: &'a str,
    /// The data directory.
    pub(crate) data_dir: &'a str,
    /// The connection string of the source. Empty if there is no source.
    pub(crate) connstring: &'a str,
}

/// Returns the arguments for a custom replica method: those of the command, its parameters in configuration order, and the four standard
/// options. A parameter with a standard option's name keeps its position but gets the agent's value. `no_params` omits the standard ones.
pub(crate) fn replica_method(
    command: &CommandLine,
    parameters: &[(String, Value)],
    no_params: bool,
    context: MethodContext<'_>,
) -> Vec<String> {
    let standard = [("scope", context.scope), ("role", "replica"), ("datadir", context.data_dir), ("connstring", context.connstring)];
    let mut pairs: Vec<(&str, String)> = parameters
        .iter()
        .filter(|(name, _)| name != "command")
        .filter(|(name, _)| !(no_params && matches!(name.as_str(), "no_params" | "no_leader" | "keep_data")))
        .map(|(name, value)| (name.as_str(), text(value)))
        .collect();
    if !no_params {
        for (name, value) in standard {
            match pairs.iter_mut().find(|(found, _)| *found == name) {
                Some(pair) => pair.1 = value.to_owned(),
                None => pairs.push((name, value.to_owned())),
            }
        }
    }
    let arguments = pairs.into_iter().map(|(name, value)| format!("--{name}={value}"));
    command.arguments.iter().cloned().chain(arguments).collect()
}

/// Returns the arguments for a custom bootstrap method: those of the command, the scope and data directory unless `no_params` is set, and
/// its parameters in configuration order.
pub(crate) fn bootstrap_method(
    command: &CommandLine,
    parameters: &[(String, String)],
    no_params: bool,
    context: MethodContext<'_>,
) -> Vec<String> {
    let reserved = ["command", "no_params", "keep_existing_recovery_conf", "recovery_conf", "scope", "datadir"];
    let standard = [("scope", context.scope), ("datadir", context.data_dir)];
    let standard = standard.into_iter().filter(|_| !no_params).map(|(name, value)| format!("--{name}={value}"));
    let configured =
        parameters.iter().filter(|(name, _)| !reserved.contains(&name.as_str())).map(|(name, value)| format!("--{name}={value}"));
    command.arguments.iter().cloned().chain(standard).chain(configured).collect()
}

#[cfg(test)]
mod tests;
