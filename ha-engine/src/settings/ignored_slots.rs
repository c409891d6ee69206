//! The setting `ignore_slots`.

use serde_json::{Map, Value};

/// Whether an entry of `ignore_slots` matches the slot. Every attribute that the entry specifies must be equal.
pub(crate) fn is_ignored_slot(entries: &[Value], name: &str, logical: bool, database: Option<&str>, plugin: Option<&str>) -> bool {
    let kind = if logical { "logical" } else { "physical" };
    let attributes = [("name", Some(name)), ("type", Some(kind)), ("database", database), ("plugin", plugin)];
    let matches = |entry: &Map<String, Value>| {
        attributes.iter().all(|(attribute, actual)| match entry.get(*attribute) {
            None | Some(Value::Null) => true,
            Some(Value::String(wanted)) => (wanted.is_empty() && *attribute != "name") || Some(wanted.as_str()) == *actual,
            Some(_) => false,
        })
    };
    entries.iter().filter_map(Value::as_object).any(matches)
}
