//! Settings made in code, which are reapplied over the files on every reload.

use serde_json::{Map, Value};

/// The keys that code has set or removed, oldest first.
#[derive(Clone, Default)]
pub(super) struct Overlay(Vec<(Vec<String>, Option<Value>)>);

impl Overlay {
    /// Records that the key at `path` is set to `value`, or removed if `value` is `None`.
    pub(super) fn push(&mut self, path: Vec<String>, value: Option<Value>) {
        self.0.push((path, value));
    }

    /// Records how `after` differs from `before`, key by key, so that sibling keys still come from the files.
    pub(super) fn record(&mut self, parent: &[String], before: &Map<String, Value>, after: &Map<String, Value>) {
        let path = |key: &String| [parent, std::slice::from_ref(key)].concat();
        before.keys().filter(|key| !after.contains_key(*key)).for_each(|key| self.push(path(key), None));
        for (key, value) in after {
            match (before.get(key), value) {
                (Some(Value::Object(old)), Value::Object(new)) => self.record(&path(key), old, new),
                (_, Value::Object(new)) if !new.is_empty() => self.record(&path(key), &Map::new(), new),
                (old, new) if old != Some(new) => self.push(path(key), Some(new.clone())),
                _ => {}
            }
        }
    }

    pub(super) fn apply(&self, tree: &mut Map<String, Value>) {
        for (path, value) in &self.0 {
            set(tree, path, value.as_ref());
        }
    }
}

fn set(tree: &mut Map<String, Value>, path: &[String], value: Option<&Value>) {
    match (path, value) {
        ([], _) => {}
        ([key], Some(value)) => drop(tree.insert(key.clone(), value.clone())),
        ([key], None) => drop(tree.shift_remove(key)),
        ([key, rest @ ..], _) => {
            if value.is_some() && !tree.get(key).is_some_and(Value::is_object) {
                tree.insert(key.clone(), Value::Object(Map::new()));
            }
            if let Some(Value::Object(inner)) = tree.get_mut(key) {
                set(inner, rest, value);
            }
        }
    }
}
