//! Compares values by their text form, and applies merge patches to the dynamic configuration with that comparison.
//!
//! Patroni compares scalars by their Python text form: `101` equals `"101"`, but `true` (printed as `True`) differs from `"true"`. In a
//! mixed cluster both must agree on what is a change, or they would keep rewriting each other's values.

use serde_json::{Map, Value};

use super::python;

/// Whether two objects have the same keys at every level, and their scalars and lists have the same text form.
pub fn same_object(left: &Map<String, Value>, right: &Map<String, Value>) -> bool {
    left.len() == right.len() && left.iter().all(|(key, value)| right.get(key).is_some_and(|other| same_value(value, other)))
}

/// Whether two values are the same by the rule of [`same_object`].
pub fn same_value(left: &Value, right: &Value) -> bool {
    match (left, right) {
        (Value::Object(left), Value::Object(right)) => same_object(left, right),
        (Value::Object(_), _) | (_, Value::Object(_)) => false,
        _ => left == right || python::text(left) == python::text(right),
    }
}

/// Merges `patch` into `config` and returns whether anything changed.
///
/// Null removes a key. An object is merged recursively into an object, and replaces any other value. A scalar or list replaces the
/// stored value, unless both have the same text form. An object that becomes empty is kept. A new object is stored as given,
/// including nulls (a permanent slot may have null for its attributes).
pub fn merge_patch(config: &mut Map<String, Value>, patch: &Map<String, Value>) -> bool {
    let mut changed = false;
    for (key, value) in patch {
        match (config.get_mut(key), value) {
            // Preserves the order of the other keys, which operators see in their editor.
            (Some(_), Value::Null) => changed |= config.shift_remove(key).is_some(),
            (None, Value::Null) => {}
            (Some(Value::Object(inner)), Value::Object(patch)) => changed |= merge_patch(inner, patch),
            (Some(present), _) if same_value(present, value) => {}
            (Some(present), _) => {
                *present = value.clone();
                changed = true;
            }
            (None, _) => {
                config.insert(key.clone(), value.clone());
                changed = true;
            }
        }
    }
    changed
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn patched(config: Value, patch: Value) -> (Value, bool) {
        let (Value::Object(mut config), Value::Object(patch)) = (config, patch) else { panic!("objects") };
        let changed = merge_patch(&mut config, &patch);
        (Value::Object(config), changed)
    }

    #[test]
    fn values_compare_by_python_text_form() {
        assert!(same_value(&json!(101), &json!("101")));
        assert!(same_value(&json!(1.5), &json!("1.5")));
        assert!(same_value(&json!(1e-5), &json!("1e-05")));
        assert!(!same_value(&json!(true), &json!("true")));
        assert!(same_value(&json!(true), &json!("True")));
        assert!(!same_value(&json!([1]), &json!(["1"])));
        assert!(same_value(&json!({"a": {"b": 1, "c": 2}}), &json!({"a": {"c": "2", "b": "1"}})));
        assert!(!same_value(&json!({"a": 1}), &json!({"a": 1, "b": 1})));
        assert!(!same_value(&json!({}), &json!("{}")));
    }

    #[test]
    fn null_removes_key_and_keeps_empty_parent() {
        let config = json!({"ttl": 30, "postgresql": {"parameters": {"max_connections": 100}}});
        let (config, changed) = patched(config, json!({"postgresql": {"parameters": {"max_connections": null}}}));
        assert_eq!(config, json!({"ttl": 30, "postgresql": {"parameters": {}}}));
        assert!(changed);
    }

    #[test]
    fn patch_with_equal_text_keeps_stored_value() {
        let (config, changed) = patched(json!({"a": "101", "b": "x"}), json!({"a": 101, "b": "x", "c": null}));
        assert_eq!(config, json!({"a": "101", "b": "x"}));
        assert!(!changed);
        let (config, changed) = patched(json!({"a": "true"}), json!({"a": true}));
        assert_eq!(config, json!({"a": true}));
        assert!(changed);
    }

    #[test]
    fn objects_replace_scalars_and_scalars_replace_objects() {
        let (config, changed) = patched(json!({"a": 1, "b": {"c": 2}}), json!({"a": {"x": 1}, "b": 3}));
        assert_eq!(config, json!({"a": {"x": 1}, "b": 3}));
        assert!(changed);
    }

    #[test]
    fn new_object_is_stored_with_its_nulls() {
        let (config, changed) = patched(json!({}), json!({"slots": {"permanent": null}}));
        assert_eq!(config, json!({"slots": {"permanent": null}}));
        assert!(changed);
    }
}
