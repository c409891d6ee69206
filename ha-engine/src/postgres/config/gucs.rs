//! Parameter metadata for every supported PostgreSQL version: type, unit, range, enum values and context.
//!
//! An invalid value prevents PostgreSQL from starting, so values are checked before they are written. `scripts/guc-table` builds the tables
//! from `pg_settings`. `exceptions.tsv` lists the parameters of specific minor releases or distributions. Recovery parameters have a
//! separate table, because they are written in a separate section.

use std::collections::HashMap;
use std::sync::LazyLock;

use super::report::Line;
use crate::settings::value;

/// One parameter in one range of versions.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Guc {
    /// The parameter's name, in PostgreSQL's spelling.
    pub(crate) name: &'static str,
    /// The first version (e.g. 150002) with this definition.
    from: u32,
    /// The first version that removes the parameter or changes its definition.
    before: u32,
    /// The type and the valid values.
    pub(crate) kind: Kind,
    /// Whether a change needs a restart.
    pub(crate) postmaster: bool,
}

/// The type and the valid values of a parameter.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Kind {
    /// A boolean, in any spelling that PostgreSQL accepts.
    Bool,
    /// An integer in a range.
    Integer(Range),
    /// A real number in a range.
    Real(Range),
    /// One of these labels, in lower case.
    Enum(Vec<&'static str>),
    /// Any string.
    Text,
}

/// A range of numbers.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Range {
    /// The base unit.
    pub(crate) unit: Option<&'static str>,
    /// The smallest value, as PostgreSQL prints it.
    pub(crate) min: &'static str,
    /// The largest value, as PostgreSQL prints it.
    pub(crate) max: &'static str,
}

/// The result of checking a configured value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Checked {
    /// The value is valid and is written unchanged.
    Kept,
    /// The value is out of range, so the nearest valid value is written.
    Clamped {
        /// The value to write.
        value: String,
        /// The log line.
        line: Line,
    },
    /// PostgreSQL would reject the value, so it is not written.
    Dropped(Line),
}

impl Guc {
    /// Checks a configured value. `name` is the parameter as the operator wrote it.
    pub(crate) fn check(&self, name: &str, configured: &str) -> Checked {
        let invalid = |type_name: &str| {
            let text = format!("Removing {type_name} parameter={name} from the config due to the invalid value={configured}");
            Checked::Dropped(Line::value(text))
        };
        match &self.kind {
            Kind::Text => Checked::Kept,
            Kind::Bool if value::bool_word(configured).is_some() => Checked::Kept,
            Kind::Bool => invalid("bool"),
            Kind::Enum(labels) if accepts_label(labels, configured) => Checked::Kept,
            Kind::Enum(_) => invalid("enum"),
            Kind::Integer(range) => match value::parse_int(configured, range.unit) {
                Some(number) => range.check(name, configured, number as f64),
                None => invalid("integer"),
            },
            Kind::Real(range) => match value::parse_real(configured, range.unit) {
                Some(number) => range.check(name, configured, number),
                None => invalid("real"),
            },
        }
    }
}

impl Range {
    fn check(&self, name: &str, configured: &str, number: f64) -> Checked {
        let clamped = |bound: &str, adjustment: &str| {
            let unit = self.unit.unwrap_or_default();
            Checked::Clamped {
                value: bound.to_owned(),
                line: Line::value(format!("Value={configured} of parameter={name} is too {adjustment} to {bound}{unit}")),
            }
        };
        if self.min.parse().is_ok_and(|min: f64| number < min) {
            clamped(self.min, "low, increasing")
        } else if self.max.parse().is_ok_and(|max: f64| number > max) {
            clamped(self.max, "big, decreasing")
        } else {
            Checked::Kept
        }
    }
}

/// Whether `configured` is one of `labels`. An enum that includes `on` and `off` also accepts every other boolean spelling.
fn accepts_label(labels: &[&str], configured: &str) -> bool {
    let lower = configured.to_lowercase();
    labels.contains(&lower.as_str()) || (labels.contains(&"on") && value::bool_word(configured).is_some())
}

type Table = HashMap<String, Vec<Guc>>;

static SERVER: LazyLock<Table> = LazyLock::new(|| {
    let mut table = parse(include_str!("gucs/table.tsv"));
    table.extend(parse(include_str!("gucs/exceptions.tsv")));
    table
});

static RECOVERY: LazyLock<Table> = LazyLock::new(|| parse(include_str!("gucs/recovery.tsv")));

/// Returns the definition of the server parameter `name` in `version`, ignoring case. Recovery parameters are excluded.
pub(crate) fn server(version: u32, name: &str) -> Option<&'static Guc> {
    if is_recovery(name) { None } else { find(&SERVER, version, name) }
}

/// Returns the definition of the recovery parameter `name` in `version`, ignoring case.
pub(crate) fn recovery(version: u32, name: &str) -> Option<&'static Guc> {
    find(&RECOVERY, version, name)
}

/// Whether `name` is, or was in some version, a recovery parameter.
pub(crate) fn is_recovery(name: &str) -> bool {
    RECOVERY.contains_key(&name.to_ascii_lowercase())
}

/// Returns the names of the recovery parameters of all versions.
pub(crate) fn recovery_names() -> impl Iterator<Item = &'static str> {
    RECOVERY.values().filter_map(|gucs| gucs.first()).map(|guc| guc.name)
}

/// Returns every definition of the server or recovery parameter `name`, from the oldest version to the newest.
pub(super) fn definitions(name: &str) -> &'static [Guc] {
    let name = name.to_ascii_lowercase();
    RECOVERY.get(&name).or_else(|| SERVER.get(&name)).map_or(&[], Vec::as_slice)
}

/// Returns the names of the server parameters of all versions.
pub(super) fn server_names() -> impl Iterator<Item = &'static str> {
    SERVER.keys().map(String::as_str)
}

fn find(table: &'static Table, version: u32, name: &str) -> Option<&'static Guc> {
    table.get(&name.to_ascii_lowercase())?.iter().find(|guc| (guc.from..guc.before).contains(&version))
}

fn parse(text: &'static str) -> Table {
    let mut table = Table::new();
    for guc in text.lines().filter(|line| !line.starts_with('#')).filter_map(parse_line) {
        table.entry(guc.name.to_ascii_lowercase()).or_default().push(guc);
    }
    table
}

fn parse_line(line: &'static str) -> Option<Guc> {
    let mut fields = line.split('\t');
    let mut next = || fields.next();
    let (name, from, before, vartype) = (next()?, next()?, next()?, next()?);
    let (unit, min, max, labels, context) = (next()?, next()?, next()?, next()?, next()?);
    let range = || Range { unit: Some(unit).filter(|unit| !unit.is_empty()), min, max };
    Some(Guc {
        name,
        from: if from.is_empty() { 0 } else { from.parse().ok()? },
        before: if before.is_empty() { u32::MAX } else { before.parse().ok()? },
        kind: match vartype {
            "bool" => Kind::Bool,
            "integer" => Kind::Integer(range()),
            "real" => Kind::Real(range()),
            "enum" => Kind::Enum(labels.split(',').collect()),
            _ => Kind::Text,
        },
        postmaster: context == "postmaster",
    })
}

#[cfg(test)]
mod tests;
