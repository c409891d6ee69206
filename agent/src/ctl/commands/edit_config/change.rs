//! Parses and applies configuration changes.

use std::sync::Arc;

use serde_json::{Map, Value};

use crate::config::review::SCHEDULES;
use crate::config::{Source, yaml};
use crate::console::failure::Failure;

/// The maximum number of parts in a key. Even with the deepest YAML value, the document stays within the 128 levels that agents parse.
const MAX_PATH: usize = 60;

/// Parses a YAML document that must be a mapping. `name` identifies its source in errors.
pub(super) fn parse_object(text: &str, name: &str) -> Result<Map<String, Value>, Failure> {
    match parse(text, name)? {
        Value::Object(map) => Ok(map),
        _ => Err(Failure::error(format!("{name} is not a configuration: it does not contain `key: value` lines"))),
    }
}

fn parse(text: &str, name: &str) -> Result<Value, Failure> {
    let source = Arc::new(Source::Variable(name.to_owned()));
    let document = yaml::parse(text, &source).map_err(|error| Failure::error(error.to_string()))?;
    for warning in document.warnings {
        tracing::warn!("{warning}");
    }
    Ok(document.root.to_value())
}

/// Applies `KEY=VALUE`, where the key is a dotted path and the value is YAML. A null value removes the key, and any parent object that
/// becomes empty.
///
/// Below `postgresql.parameters` the rest of the path is one name, because parameter names may contain dots.
pub(super) fn assign(config: &mut Map<String, Value>, assignment: &str) -> Result<(), Failure> {
    let invalid = || Failure::error(format!("Invalid parameter setting {assignment}"));
    let (key, text) = assignment.split_once('=').ok_or_else(invalid)?;
    // Take a cron schedule that starts with `*` or `@` literally, because a plain YAML scalar cannot start with either.
    let is_schedule = key.trim().strip_prefix("quorate.").is_some_and(|key| SCHEDULES.contains(&key));
    let is_cron = is_schedule && text.trim().starts_with(['*', '@']);
    let value = if is_cron { text.trim().into() } else { parse(text, &format!("the value of {}", key.trim()))? };
    let path = path(key.trim());
    if path.len() > MAX_PATH {
        return Err(Failure::error(format!("Invalid parameter setting: its key has more than {MAX_PATH} parts")));
    }
    set(config, &path, value);
    Ok(())
}

fn path(key: &str) -> Vec<&str> {
    const PARAMETERS: &str = "postgresql.parameters.";
    match key.strip_prefix(PARAMETERS) {
        Some(name) => vec!["postgresql", "parameters", name],
        None => key.split('.').collect(),
    }
}

fn set(config: &mut Map<String, Value>, path: &[&str], value: Value) {
    let [key, rest @ ..] = path else { return };
    if rest.is_empty() {
        match value {
            Value::Null => {
                config.shift_remove(*key);
            }
            value => {
                config.insert((*key).to_owned(), value);
            }
        }
        return;
    }
    let inner = config.entry(*key).or_insert_with(|| Value::Object(Map::new()));
    if !inner.is_object() {
        *inner = Value::Object(Map::new());
    }
    if let Value::Object(inner) = inner {
        set(inner, rest, value);
        if inner.is_empty() {
            config.shift_remove(*key);
        }
    }
}

/// Compares as Python does: `30` equals `30.0` and `1` equals `true`, but `30` differs from `"30"`.
pub(super) fn same_data(left: &Map<String, Value>, right: &Map<String, Value>) -> bool {
    left.len() == right.len() && left.iter().all(|(key, value)| right.get(key).is_some_and(|other| same(value, other)))
}

fn same(left: &Value, right: &Value) -> bool {
    match (left, right) {
        (Value::Object(left), Value::Object(right)) => same_data(left, right),
        (Value::Array(left), Value::Array(right)) => {
            left.len() == right.len() && left.iter().zip(right).all(|(left, right)| same(left, right))
        }
        (Value::Number(left), Value::Number(right)) => left == right || left.as_f64() == right.as_f64(),
        (Value::Bool(flag), Value::Number(number)) | (Value::Number(number), Value::Bool(flag)) => {
            number.as_f64() == Some(f64::from(*flag))
        }
        _ => left == right,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{assign, parse_object, same_data};

    fn assigned(config: Value, assignments: &[&str]) -> Value {
        let mut config = config.as_object().expect("an object").clone();
        for assignment in assignments {
            assign(&mut config, assignment).expect("the assignment is valid");
        }
        Value::Object(config)
    }

    #[test]
    fn values_are_yaml_and_keys_are_paths() {
        assert_eq!(
            assigned(json!({"ttl": 30}), &[" ttl =31", "a.b.c=off", "a.b.d=4MB", "a.e=[1, x]", "s='on'", "f=1.5"]),
            json!({"ttl": 31, "a": {"b": {"c": false, "d": "4MB"}, "e": [1, "x"]}, "s": "on", "f": 1.5})
        );
    }

    #[test]
    fn deeply_nested_key_is_rejected() {
        let mut config = serde_json::Map::new();
        assert!(assign(&mut config, &format!("{}a=1", "a.".repeat(60_000))).is_err() && config.is_empty());
    }

    #[test]
    fn parameter_name_may_contain_dots() {
        assert_eq!(
            assigned(json!({}), &["postgresql.parameters.work_mem.sub=1", "postgresql.parameters.a=b=c"]),
            json!({"postgresql": {"parameters": {"work_mem.sub": 1, "a": "b=c"}}})
        );
    }

    #[test]
    fn null_removes_key_and_empty_parents() {
        let config = json!({"postgresql": {"parameters": {"work_mem": "4MB"}}});
        assert_eq!(assigned(config.clone(), &["postgresql.parameters.work_mem=null"]), json!({}));
        assert_eq!(assigned(config.clone(), &["postgresql.parameters.work_mem="]), json!({}));
        assert_eq!(assigned(config.clone(), &["nothing.there=null"]), config);
    }

    #[test]
    fn nested_key_replaces_scalar_parent() {
        assert_eq!(assigned(json!({"a": 1, "b": 2}), &["a.x=1"]), json!({"a": {"x": 1}, "b": 2}));
    }

    #[test]
    fn invalid_input_is_rejected_and_named_in_error() {
        let mut config = serde_json::Map::new();
        let message = |result: Result<(), crate::console::failure::Failure>| result.map_err(|failure| failure.to_string());
        assert_eq!(message(assign(&mut config, "ttl")), Err("Invalid parameter setting ttl".to_owned()));
        assert!(message(assign(&mut config, "ttl=[1")).is_err_and(|text| text.contains("the value of ttl")));
        for text in ["", "- a\n", "just text", "a: [1"] {
            assert!(parse_object(text, "file.yml").is_err_and(|failure| failure.to_string().contains("file.yml")), "{text}");
        }
    }

    #[test]
    fn numbers_compare_by_value_and_differ_from_strings() {
        let object = |value: Value| value.as_object().expect("an object").clone();
        assert!(same_data(&object(json!({"a": [30], "b": 1})), &object(json!({"b": 1.0, "a": [30.0]}))));
        assert!(same_data(&object(json!({"a": true, "b": 0})), &object(json!({"a": 1, "b": false}))));
        for other in [json!({"a": "30"}), json!({"a": true}), json!({}), json!({"a": 30, "b": null})] {
            assert!(!same_data(&object(json!({"a": 30})), &object(other)));
        }
    }
}
