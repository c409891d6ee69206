//! Parses the permanent slots in the dynamic configuration.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use crate::settings::{GlobalConfig, values};
use crate::types::observation::SlotObservation;

/// The maximum length of a slot name, in bytes.
const MAX_NAME_BYTES: usize = 63;

/// The type of a slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Streams WAL.
    Physical,
    /// Streams decoded changes of one database.
    Logical {
        /// The database.
        database: String,
        /// The output plugin.
        plugin: String,
    },
}

impl Kind {
    /// Returns the kind of an existing slot.
    pub(super) fn of(slot: &SlotObservation) -> Self {
        let text = |value: &Option<String>| value.clone().unwrap_or_default();
        if slot.logical { Self::Logical { database: text(&slot.database), plugin: text(&slot.plugin) } } else { Self::Physical }
    }

    /// Formats the kind for log lines.
    pub(super) fn log_text(&self) -> String {
        match self {
            Self::Physical => "{'type': 'physical'}".to_owned(),
            Self::Logical { database, plugin } => format!("{{'type': 'logical', 'database': '{database}', 'plugin': '{plugin}'}}"),
        }
    }
}

/// The permanent slots for this kind of cluster, and configuration errors.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Permanent {
    /// The permanent slots, by name.
    pub(super) slots: BTreeMap<String, Kind>,
    /// Errors to log.
    pub(super) errors: Vec<String>,
    /// The entries that are invalid, or have only one of `database` and `plugin`.
    ambiguous: BTreeSet<String>,
    /// Whether a configuration error makes it unclear which slots should exist.
    pub(super) is_unreadable: bool,
}

impl Permanent {
    /// Whether the configuration is ambiguous about the slot `name`. An existing slot is then left unchanged.
    pub(super) fn is_ambiguous(&self, name: &str) -> bool {
        self.ambiguous.contains(name) || (self.is_unreadable && !self.slots.contains_key(name))
    }
}

/// Whether `slots`, `ignore_slots` or `postgresql.use_slots` has a value of the wrong type.
fn has_unreadable_section(document: &Map<String, Value>) -> bool {
    let section = |key: &str| document.get(key).filter(|value| values::is_set(value));
    let use_slots = document.get("postgresql").and_then(|section| section.get("use_slots")).filter(|value| !value.is_null());
    section("slots").is_some_and(|slots| !slots.is_object())
        || section("ignore_slots").is_some_and(|list| !list.as_array().is_some_and(|list| list.iter().all(Value::is_object)))
        || use_slots.is_some_and(|value| values::bool_word(value).is_none())
}

/// Whether the attributes describe a logical slot.
pub(super) fn is_logical(value: &Value) -> bool {
    matches!(kind(value), Some(Kind::Logical { .. }))
}

/// Whether PostgreSQL accepts `name` as a slot name.
pub(super) fn is_valid_name(name: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'))
}

/// Parses the configured slots. Honours both values of `cluster_type`.
pub(super) fn permanent(cfg: &GlobalConfig) -> Permanent {
    let mut permanent = Permanent { is_unreadable: has_unreadable_section(&cfg.document), ..Permanent::default() };
    let standby_cluster = cfg.standby_cluster.is_some();
    for (name, value) in &cfg.slots {
        if !is_valid_name(name) {
            permanent.errors.push(format!("Invalid permanent replication slot name '{name}'"));
            permanent.errors.push("Slot name may only contain lower case letters, numbers, and the underscore chars".to_owned());
            permanent.is_unreadable = true;
            continue;
        }
        let is_half_logical = value.get("type").is_none() && value.get("database").is_some() != value.get("plugin").is_some();
        if is_half_logical || kind(value).is_none() {
            permanent.ambiguous.insert(name.clone());
        }
        match kind(value) {
            Some(Kind::Physical) if value.get("cluster_type").is_some_and(|cluster_type| excludes(cluster_type, standby_cluster)) => {}
            // A standby cluster does no logical decoding.
            Some(Kind::Logical { .. }) if standby_cluster => {}
            Some(kind) => drop(permanent.slots.insert(name.clone(), kind)),
            None => permanent.errors.push(format!("Bad value for slot '{name}' in permanent_slots: {}", values::text(value))),
        }
    }
    permanent
}

/// Whether `cluster_type` names the other kind of cluster.
fn excludes(cluster_type: &Value, standby_cluster: bool) -> bool {
    cluster_type.as_str() == Some(if standby_cluster { "primary" } else { "standby" })
}

/// Returns the slot type that the attributes describe, or `None` if they are invalid.
fn kind(value: &Value) -> Option<Kind> {
    if !values::is_set(value) {
        return Some(Kind::Physical);
    }
    let attributes = value.as_object()?;
    let text = |key: &str| attributes.get(key).filter(|value| values::is_set(value)).map(values::text);
    let logical = || Some(Kind::Logical { database: text("database")?, plugin: text("plugin")? });
    match attributes.get("type") {
        None => Some(logical().unwrap_or(Kind::Physical)),
        Some(slot_type) => match slot_type.as_str()? {
            "physical" => Some(Kind::Physical),
            "logical" => logical(),
            _ => None,
        },
    }
}
