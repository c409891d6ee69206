//! Parses and writes the generated files that accept custom settings, as trees of settings. No I/O.

use std::sync::Arc;

use anyhow::{Result, bail};
use dcs_core::codec::merge_patch;
use serde_json::{Map, Value, json};

use crate::config::{Source, yaml};
use crate::format::ini::{self, Line};

/// The key of the single setting that represents an unstructured file.
pub(super) const CONTENT: &str = "the content";
const INCLUDE: &str = "%include";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::install) enum Syntax {
    /// YAML, whose layers the agent merges when it reads them. `null` removes a setting.
    Yaml,
    /// Sections of `key=value`. An empty value removes a setting.
    Ini,
    /// PgBouncer's user list: a quoted user name and a password on each line. A name without a password removes the entry.
    Users,
    /// Unstructured text. The user's version replaces the whole file.
    Whole,
}

impl Syntax {
    /// Returns the syntax of `file`, or `None` if it accepts no custom settings, as with a certificate.
    pub(in crate::install) fn of(file: &str) -> Option<Self> {
        match file {
            "patroni.yml" | "witness.yml" | "router.yml" | "quoratectl.yml" => Some(Self::Yaml),
            "pgbackrest.conf" | "pgbackrest-recovery.conf" | "pgbouncer.ini" => Some(Self::Ini),
            "userlist.txt" => Some(Self::Users),
            "pgbouncer_hba.conf" => Some(Self::Whole),
            _ => None,
        }
    }

    /// Parses `text`. Errors mention `path`, and never quote a secret.
    pub(in crate::install) fn parse(self, text: &str, path: &str) -> Result<Value> {
        let text = text.trim_start_matches('\u{feff}');
        match self {
            Self::Yaml => parse_yaml(text, path),
            Self::Ini => parse_ini(text, path),
            Self::Users => parse_users(text, path),
            Self::Whole => Ok(json!({CONTENT: text.replace("\r\n", "\n")})),
        }
    }

    pub(in crate::install) fn write(self, settings: &Value) -> String {
        let entries = settings.as_object().into_iter().flatten();
        match self {
            Self::Yaml => yaml::block(settings),
            Self::Ini => Vec::from_iter(entries.map(|(name, section)| write_section(name, section))).join("\n"),
            Self::Users => entries.map(|(user, rest)| format!("\"{user}\" {}\n", rest.as_str().unwrap_or_default())).collect(),
            Self::Whole => settings[CONTENT].as_str().unwrap_or_default().to_owned(),
        }
    }
}

/// Merges `layer` into `settings`.
pub(in crate::install) fn patch(settings: &mut Value, layer: &Value) {
    let mut merged = settings.as_object().cloned().unwrap_or_default();
    if let Some(layer) = layer.as_object() {
        merge_patch(&mut merged, layer);
    }
    *settings = merged.into();
}

fn parse_yaml(text: &str, path: &str) -> Result<Value> {
    match yaml::parse(text, &Arc::new(Source::File(path.into())))?.root.to_value() {
        Value::Null => Ok(json!({})),
        mapping @ Value::Object(_) => Ok(mapping),
        _ => bail!("{path} is not a YAML mapping\n\nhint: write it like the generated file, with only the settings that differ"),
    }
}

/// Parses an INI file. Each key maps to a list of values, because a key may be repeated.
fn parse_ini(text: &str, path: &str) -> Result<Value> {
    let mut sections = json!({});
    let mut section = "";
    for (number, line) in ini::parse(text) {
        let (key, value) = match line {
            Line::Section(name) => {
                section = name;
                continue;
            }
            Line::Setting(key, value) => (key, value),
            Line::Other(line) if let Some(file) = line.strip_prefix(INCLUDE) => (INCLUDE, file.trim()),
            Line::Other(_) => bail!("{path}:{number}: the line is neither `[section]` nor `key=value`"),
        };
        if section.is_empty() && key != INCLUDE {
            bail!("{path}:{number}: the setting is in no section\n\nhint: add the generated file's heading, such as `[global]`");
        }
        match (&mut sections[section][key], value) {
            (values, "") => *values = Value::Null,
            (Value::Array(values), value) => values.push(value.into()),
            (values, value) => *values = json!([value]),
        }
    }
    Ok(sections)
}

fn write_section(name: &str, section: &Value) -> String {
    let mut text = if name.is_empty() { String::new() } else { format!("[{name}]\n") };
    for (key, values) in section.as_object().into_iter().flatten() {
        let separator = if key == INCLUDE { ' ' } else { '=' };
        let values = values.as_array().map_or(vec![""], |values| values.iter().filter_map(Value::as_str).collect());
        text.extend(values.into_iter().map(|value| format!("{key}{separator}{value}\n")));
    }
    text
}

fn parse_users(text: &str, path: &str) -> Result<Value> {
    let mut users = Map::new();
    for (number, line) in ini::significant_lines(text) {
        // A quote within the name is doubled.
        let after_name = line.strip_prefix('"').and_then(|rest| {
            let end = rest.replace("\"\"", "__").find('"')?;
            Some((&rest[..end], rest[end + 1..].trim()))
        });
        let Some((user, rest)) = after_name else { bail!("{path}:{number}: the line does not begin with a user name in double quotes") };
        users.insert(user.to_owned(), if rest.is_empty() { Value::Null } else { rest.into() });
    }
    Ok(users.into())
}
