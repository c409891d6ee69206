//! Finds the dynamic settings that a node's local configuration overrides. See [`merge`](super::merge).

use std::fmt;
use std::path::Path;

use ha_engine::settings::cluster_wide;
use ha_engine::settings::values;
use serde_json::{Map, Value};

use super::merge::LOCAL_ONLY;
use super::secrets;
use super::tree::{Places, deep_equal};

/// The keys of the dynamic `quorate` section that a node's own file can override.
pub(super) const QUORATE_KEYS: [&str; 2] = ["lease_guard", "keep_divergent_wal"];

const ROLES: [&str; 3] = ["primary", "replica", "standby_leader"];

/// A dynamic setting that a local one overrides. It holds no values, because they may be secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Override {
    dynamic_key: String,
    local_key: String,
    /// The location of the local setting: a file and line, or a variable.
    place: Option<String>,
}

impl Override {
    pub(crate) const HINT: &str =
        "remove the local setting and reload the agent, or remove the dynamic one and set it on each node instead";
}

impl fmt::Display for Override {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let dynamic_key = secrets::hide(&self.dynamic_key);
        let local_key = secrets::hide(&self.local_key);
        write!(f, "the dynamic setting `{dynamic_key}` is overridden by the node's own `{local_key}`")?;
        self.place.iter().try_for_each(|place| write!(f, " ({place})"))
    }
}

/// Returns the settings of `dynamic` that `local` overrides with a different value.
pub(super) fn find(dynamic: &Map<String, Value>, local: &Map<String, Value>, places: &Places) -> Vec<Override> {
    let mut found = Vec::new();
    if let Some(sections) = Sections::named("postgresql", dynamic, local) {
        found.extend(sections.whole_keys());
        found.extend(sections.parameters("parameters"));
        found.extend(sections.by_role());
        found.extend(sections.redirected_files());
    }
    if let Some(sections) = Sections::named("quorate", dynamic, local) {
        found.extend(QUORATE_KEYS.into_iter().filter_map(|key| sections.compare(key, key)));
    }
    found.into_iter().map(|found| Override { place: places.nearest(&found.local_key).map(ToString::to_string), ..found }).collect()
}

/// The dynamic and the local version of one section.
struct Sections<'a> {
    name: &'static str,
    dynamic: &'a Map<String, Value>,
    local: &'a Map<String, Value>,
}

impl<'a> Sections<'a> {
    fn named(name: &'static str, dynamic: &'a Map<String, Value>, local: &'a Map<String, Value>) -> Option<Self> {
        Some(Self { name, dynamic: dynamic.get(name)?.as_object()?, local: local.get(name)?.as_object()? })
    }

    fn new_override(&self, dynamic_key: &str, local_key: &str) -> Override {
        let name = self.name;
        Override { dynamic_key: format!("{name}.{dynamic_key}"), local_key: format!("{name}.{local_key}"), place: None }
    }

    fn dynamic_value(&self, key: &str) -> Option<&Value> {
        self.dynamic.get(key).filter(|value| !value.is_null())
    }

    fn compare(&self, dynamic_key: &str, local_key: &str) -> Option<Override> {
        let is_preserved = is_preserved(self.dynamic_value(dynamic_key)?, self.local.get(local_key)?);
        (!is_preserved).then(|| self.new_override(dynamic_key, local_key))
    }

    /// Returns the overrides of keys whose local value replaces the dynamic one entirely. Skips the [`LOCAL_ONLY`] keys, which the review
    /// of the dynamic configuration reports.
    fn whole_keys(&self) -> impl Iterator<Item = Override> {
        let is_replaced = |key: &&String| !LOCAL_ONLY.contains(&key.as_str()) && !["parameters", "use_slots"].contains(&key.as_str());
        self.dynamic.keys().filter(is_replaced).filter_map(|key| self.compare(key, key))
    }

    /// Returns the overrides of dynamic parameters by the local mapping `local_key`. Local values of cluster-wide ones are ignored.
    fn parameters(&self, local_key: &str) -> Vec<Override> {
        let mut found = Vec::new();
        for (name, value) in self.dynamic.get("parameters").and_then(Value::as_object).into_iter().flatten() {
            let Some((local_name, local_value)) = parameter(self.local.get(local_key), name) else { continue };
            let has_dynamic_value_for_role = local_key != "parameters" && parameter(self.dynamic.get(local_key), name).is_some();
            if value.is_null() || cluster_wide::find(name).is_some() || has_dynamic_value_for_role || is_preserved(value, local_value) {
                continue;
            }
            found.push(self.new_override(&format!("parameters.{name}"), &format!("{local_key}.{local_name}")));
        }
        found
    }

    /// Returns the overrides by role-specific local settings. Such a setting overrides the dynamic one for all roles, unless the dynamic
    /// configuration also has a setting for that role.
    fn by_role(&self) -> Vec<Override> {
        let mut found = Vec::new();
        for role in ROLES {
            found.extend(self.parameters(&format!("parameters_{role}")));
            for key in ["pg_hba", "pg_ident"] {
                let role_key = format!("{key}_{role}");
                if self.dynamic_value(&role_key).is_none() && self.local.get(&role_key).is_some_and(Value::is_array) {
                    found.extend(self.compare(key, &role_key));
                }
            }
        }
        found
    }

    /// Returns the overrides by a local `hba_file` or `ident_file`. The agent does not write the dynamic rules if that parameter names a
    /// file other than the default one.
    fn redirected_files(&self) -> impl Iterator<Item = Override> {
        [("pg_hba", "hba_file"), ("pg_ident", "ident_file")].into_iter().filter_map(|(key, name)| {
            self.dynamic_value(key)?;
            let (local_name, file) = parameter(self.local.get("parameters"), name)?;
            let directory = self.local.get("config_dir").or(self.local.get("data_dir"))?.as_str()?;
            let own_file = std::path::absolute(directory).ok()?.join(format!("{key}.conf"));
            (Path::new(file.as_str()?) != own_file).then(|| self.new_override(key, &format!("parameters.{local_name}")))
        })
    }
}

/// Returns the entry for `name` in a mapping of parameters. Names are case-insensitive, and the last entry wins.
fn parameter<'a>(parameters: Option<&'a Value>, name: &str) -> Option<(&'a String, &'a Value)> {
    parameters?.as_object()?.iter().rfind(|(other, _)| other.eq_ignore_ascii_case(name))
}

/// Whether `local` has the same effect as `dynamic`, or only adds keys to it.
fn is_preserved(dynamic: &Value, local: &Value) -> bool {
    if let (Value::Object(dynamic), Value::Object(local)) = (dynamic, local) {
        return dynamic.iter().all(|(key, value)| local.get(key).is_some_and(|other| is_preserved(value, other)));
    }
    let is_same_switch = values::bool_word(dynamic).is_some_and(|switch| values::bool_word(local) == Some(switch));
    deep_equal(dynamic, local) || is_same_switch || is_same_quantity(dynamic, local)
}

/// Compares sizes and durations such as `1GB` and `1024MB`. The unit of a bare number depends on the parameter.
fn is_same_quantity(dynamic: &Value, local: &Value) -> bool {
    if values::real(dynamic, None).is_some() || values::real(local, None).is_some() {
        return false;
    }
    let is_same_in = |unit| values::int(dynamic, Some(unit)).is_some_and(|amount| values::int(local, Some(unit)) == Some(amount));
    is_same_in("B") || is_same_in("ms")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn overridden(dynamic: &Value, local: &Value) -> Vec<Override> {
        find(dynamic.as_object().unwrap(), local.as_object().unwrap(), &Places::default())
    }

    #[test]
    fn only_differing_effective_local_values_are_reported() {
        let parameters = |parameters: Value| json!({"parameters": parameters});
        for (dynamic, local, expected) in [
            (json!({"pg_hba": ["a"]}), json!({"pg_hba": ["b"]}), Some("pg_hba")),
            (json!({"pg_hba": ["a"]}), json!({"pg_hba": null}), Some("pg_hba")),
            (json!({"pg_hba": ["a"]}), json!({"pg_hba": ["a"], "pg_ident": ["b"]}), None),
            (json!({"pg_hba": ["a"]}), json!({"pg_hba_primary": ["b"]}), Some("pg_hba")),
            (json!({"pg_hba": ["a"], "pg_hba_primary": ["b"]}), json!({"pg_hba_primary": ["b"]}), None),
            (json!({"pg_hba_primary": ["a"]}), json!({"pg_hba": ["b"]}), None),
            (json!({"pg_hba": ["a"]}), json!({"data_dir": "/d", "parameters": {"hba_file": "/etc/hba"}}), Some("pg_hba")),
            (json!({"pg_hba": ["a"]}), json!({"data_dir": "/d", "parameters": {"hba_file": "/d/pg_hba.conf"}}), None),
            (json!({"use_pg_rewind": true}), json!({"use_pg_rewind": false}), Some("use_pg_rewind")),
            (json!({"use_slots": true, "listen": "a"}), json!({"use_slots": false, "listen": "b"}), None),
            (json!({"callbacks": {"on_start": "a"}}), json!({"callbacks": {"on_stop": "a"}}), Some("callbacks")),
            (json!({"callbacks": {"on_start": "a"}}), json!({"callbacks": {"on_start": "a", "on_stop": "b"}}), None),
            (parameters(json!({"work_mem": "4MB"})), parameters(json!({"Work_Mem": "8MB"})), Some("parameters.work_mem")),
            (parameters(json!({"work_mem": "4MB"})), json!({"parameters_replica": {"work_mem": "8MB"}}), Some("parameters.work_mem")),
            (parameters(json!({"work_mem": "1kB"})), parameters(json!({"work_mem": 1024})), Some("parameters.work_mem")),
            (parameters(json!({"a": "1GB", "b": "on", "c": 5})), parameters(json!({"a": "1024MB", "b": true, "c": "5"})), None),
            (parameters(json!({"max_connections": 200})), parameters(json!({"max_connections": 300})), None),
        ] {
            let found = overridden(&json!({"postgresql": dynamic}), &json!({"postgresql": local}));
            let keys = Vec::from_iter(found.iter().filter_map(|found| found.dynamic_key.strip_prefix("postgresql.")));
            assert_eq!(keys, Vec::from_iter(expected), "{dynamic} {local}");
        }
    }

    #[test]
    fn override_message_names_both_keys_without_values() {
        let section = |value: &str| json!({"quorate": {"keep_divergent_wal": value, "hang_timeout": value}});
        let texts = Vec::from_iter(overridden(&section("/one"), &section("/other")).iter().map(ToString::to_string));
        assert_eq!(
            texts,
            ["the dynamic setting `quorate.keep_divergent_wal` is overridden by the node's own `quorate.keep_divergent_wal`"]
        );
    }
}
