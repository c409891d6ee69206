//! Merges server parameters. Those that must be equal on all nodes come only from the dynamic configuration.

use std::collections::HashMap;

use ha_engine::settings::cluster_wide::{CLUSTER_WIDE, find};
use serde_json::{Map, Value};

/// Returns the default values of the cluster-wide parameters.
pub(super) fn defaults() -> Map<String, Value> {
    CLUSTER_WIDE.iter().filter_map(|parameter| Some((parameter.name.to_owned(), parameter.default?.into()))).collect()
}

/// Applies the local parameters to `merged`, silently skipping cluster-wide ones.
pub(super) fn add_local(merged: &mut Map<String, Value>, local: &Map<String, Value>) {
    extend(merged, local.iter().filter(|(name, _)| find(name).is_none()).map(|(name, value)| (name, value.clone())));
}

/// Applies the dynamic parameters to `merged`. An out-of-range cluster-wide value causes a warning and keeps its default.
pub(super) fn add_dynamic(merged: &mut Map<String, Value>, dynamic: &Map<String, Value>, warnings: &mut Vec<String>) {
    let accepted = dynamic.iter().filter_map(|(name, value)| {
        let accepted = find(name).map_or_else(|| Ok(value.clone()), |parameter| parameter.accept(value));
        Some((name, accepted.map_err(|warning| warnings.push(warning)).ok()?))
    });
    extend(merged, accepted);
}

/// Sets parameters. Names are case-insensitive, and keep their first spelling.
fn extend<'a>(merged: &mut Map<String, Value>, parameters: impl Iterator<Item = (&'a String, Value)>) {
    let mut spellings: HashMap<String, String> = merged.keys().map(|name| (name.to_ascii_lowercase(), name.clone())).collect();
    for (name, value) in parameters {
        merged.insert(spellings.entry(name.to_ascii_lowercase()).or_insert_with(|| name.clone()).clone(), value);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn dynamic(parameters: Value) -> (Map<String, Value>, Vec<String>) {
        let (mut merged, mut warnings) = (defaults(), Vec::new());
        add_dynamic(&mut merged, parameters.as_object().expect("an object"), &mut warnings);
        (merged, warnings)
    }

    #[test]
    fn too_low_max_connections_falls_back_to_default() {
        let (merged, warnings) = dynamic(json!({"max_connections": 10}));
        assert_eq!(merged["max_connections"], "100");
        assert_eq!(warnings, ["postgresql parameter max_connections=10 failed validation, defaulting to 100"]);
    }

    #[test]
    fn numbers_are_normalised_and_units_are_kept() {
        let (merged, warnings) =
            dynamic(json!({"Max_Connections": "0x100", "wal_keep_size": "1GB", "wal_log_hints": false, "work_mem": "1"}));
        assert_eq!(merged["max_connections"], 256);
        assert_eq!(merged["wal_keep_size"], "1GB");
        assert_eq!(merged["wal_log_hints"], false);
        assert_eq!(merged["work_mem"], "1");
        assert!(warnings.is_empty());
    }

    #[test]
    fn local_values_override_all_but_cluster_wide_parameters() {
        let (mut merged, _) = dynamic(json!({"work_mem": "4MB", "max_connections": 200}));
        let local = json!({"Work_Mem": "8MB", "max_connections": 300, "archive_mode": true});
        add_local(&mut merged, local.as_object().expect("an object"));
        assert_eq!((&merged["work_mem"], &merged["max_connections"]), (&json!("8MB"), &json!(200)));
        assert_eq!(merged["archive_mode"], true);
    }
}
