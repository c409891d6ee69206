//! A configuration tree that records the source location of each key and value.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use ha_engine::settings::values;
use serde_json::{Map, Value};

/// The source of configuration text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// A file.
    File(PathBuf),
    /// An environment variable.
    Variable(String),
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => path.display().fmt(f),
            Self::Variable(name) => f.write_str(name),
        }
    }
}

/// The location of a key or value: a source, with line and column if it has lines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    source: Arc<Source>,
    position: Option<(u64, u64)>,
}

impl Place {
    /// Returns a location that refers to `source` as a whole.
    pub fn of(source: &Arc<Source>) -> Self {
        Self { source: Arc::clone(source), position: None }
    }

    /// Returns the location at `line` and `column` of `source`, both counted from 1. Line 0 means that the position is unknown.
    pub fn at(source: &Arc<Source>, line: u64, column: u64) -> Self {
        Self { source: Arc::clone(source), position: (line > 0).then_some((line, column)) }
    }

    /// Returns the file or variable that contains this location.
    pub fn source(&self) -> &Source {
        &self.source
    }

    /// Returns the line and column, both counted from 1.
    pub fn position(&self) -> Option<(u64, u64)> {
        self.position
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.position {
            Some((line, column)) => write!(f, "{}:{line}:{column}", self.source),
            None => self.source.fmt(f),
        }
    }
}

/// A value in the tree, with its location.
#[derive(Clone, Debug)]
pub struct Node {
    /// The value.
    pub content: Content,
    /// The location at which the value begins.
    pub place: Place,
}

/// The value of a node.
#[derive(Clone, Debug)]
pub enum Content {
    /// Null, a boolean, a number or a string.
    Scalar(Value),
    /// A list.
    List(Vec<Node>),
    /// A mapping.
    Mapping(Mapping),
}

/// Keys and values, in the order in which they were written.
#[derive(Clone, Debug, Default)]
pub struct Mapping {
    entries: Vec<Entry>,
    /// The position of each key in `entries`.
    index: BTreeMap<String, usize>,
}

/// One key with its value.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The key.
    pub key: String,
    /// The location of the key.
    pub place: Place,
    /// The value.
    pub node: Node,
}

impl Node {
    /// Wraps a value whose parts have no known positions.
    pub fn from_value(value: Value, place: &Place) -> Self {
        let content = match value {
            Value::Array(items) => Content::List(items.into_iter().map(|item| Self::from_value(item, place)).collect()),
            Value::Object(map) => {
                let mut mapping = Mapping::default();
                for (key, value) in map {
                    mapping.insert(Entry { key, place: place.clone(), node: Self::from_value(value, place) });
                }
                Content::Mapping(mapping)
            }
            scalar => Content::Scalar(scalar),
        };
        Self { content, place: place.clone() }
    }

    /// Returns the value without source locations.
    pub fn to_value(&self) -> Value {
        match &self.content {
            Content::Scalar(value) => value.clone(),
            Content::List(items) => items.iter().map(Self::to_value).collect(),
            Content::Mapping(mapping) => Value::Object(mapping.to_map()),
        }
    }

    fn is_null(&self) -> bool {
        matches!(self.content, Content::Scalar(Value::Null))
    }
}

impl Mapping {
    /// Returns the entries, in order.
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Whether the mapping has no entries.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the entry under `key`.
    pub fn get(&self, key: &str) -> Option<&Entry> {
        self.entries.get(*self.index.get(key)?)
    }

    /// Returns the entry at a dotted path.
    pub(super) fn find(&self, path: &str) -> Option<&Entry> {
        let Some((section, rest)) = path.split_once('.') else { return self.get(path) };
        match &self.get(section)?.node.content {
            Content::Mapping(inner) => inner.find(rest),
            _ => None,
        }
    }

    /// Adds `entry`. If the key already exists, replaces its entry at the same position and returns the previous one.
    pub fn insert(&mut self, entry: Entry) -> Option<Entry> {
        match self.index.get(&entry.key) {
            Some(position) => Some(std::mem::replace(&mut self.entries[*position], entry)),
            None => {
                self.index.insert(entry.key.clone(), self.entries.len());
                self.entries.push(entry);
                None
            }
        }
    }

    /// Adds `value` under the nested keys of `path`, creating intermediate mappings as needed.
    pub fn insert_at(&mut self, path: &[&str], value: Value, place: &Place) {
        let [key, rest @ ..] = path else { return };
        if rest.is_empty() {
            let node = Node::from_value(value, place);
            self.insert(Entry { key: (*key).to_owned(), place: place.clone(), node });
            return;
        }
        if !matches!(self.get(key).map(|entry| &entry.node.content), Some(Content::Mapping(_))) {
            let node = Node { content: Content::Mapping(Self::default()), place: place.clone() };
            self.insert(Entry { key: (*key).to_owned(), place: place.clone(), node });
        }
        let found = self.index.get(*key).map(|position| &mut self.entries[*position]);
        if let Some(Entry { node: Node { content: Content::Mapping(inner), .. }, .. }) = found {
            inner.insert_at(rest, value, place);
        }
    }

    /// Applies `overrides` to this mapping: null removes a key, mappings merge, and anything else replaces. A value with the same text form
    /// is left unchanged.
    pub fn patch(&mut self, overrides: Self) {
        for entry in overrides.entries {
            match (self.index.get(&entry.key).copied(), entry) {
                (_, entry) if entry.node.is_null() => drop(self.index.remove(&entry.key)),
                (None, entry) => drop(self.insert(entry)),
                (Some(position), entry) => {
                    let existing = &mut self.entries[position];
                    match (&mut existing.node.content, entry) {
                        (Content::Mapping(existing), Entry { node: Node { content: Content::Mapping(overrides), .. }, .. }) => {
                            existing.patch(overrides)
                        }
                        (_, entry) => {
                            let replaces = matches!(entry.node.content, Content::Mapping(_))
                                || values::text(&existing.node.to_value()) != values::text(&entry.node.to_value());
                            if replaces {
                                *existing = entry;
                            }
                        }
                    }
                }
            }
        }
        if self.index.len() < self.entries.len() {
            self.entries.retain(|entry| self.index.contains_key(&entry.key));
            self.index = self.entries.iter().enumerate().map(|(position, entry)| (entry.key.clone(), position)).collect();
        }
    }

    /// Returns the mapping without source locations.
    pub fn to_map(&self) -> Map<String, Value> {
        self.entries.iter().map(|entry| (entry.key.clone(), entry.node.to_value())).collect()
    }

    /// Returns the location of every key and list item, by dotted path.
    pub fn places(&self) -> Places {
        let mut places = Places::default();
        places.collect("", self);
        places
    }
}

/// The location of every key, by dotted path (`postgresql.pg_hba.0`).
#[derive(Clone, Debug, Default)]
pub struct Places(BTreeMap<String, Place>);

impl Places {
    fn collect(&mut self, prefix: &str, mapping: &Mapping) {
        for entry in &mapping.entries {
            let path = join(prefix, &entry.key);
            self.collect_node(&path, &entry.node);
            self.0.insert(path, entry.place.clone());
        }
    }

    fn collect_node(&mut self, path: &str, node: &Node) {
        match &node.content {
            Content::Scalar(_) => {}
            Content::Mapping(mapping) => self.collect(path, mapping),
            Content::List(items) => {
                for (index, item) in items.iter().enumerate() {
                    let path = join(path, &index.to_string());
                    self.collect_node(&path, item);
                    self.0.insert(path, item.place.clone());
                }
            }
        }
    }

    pub(crate) fn contains(&self, path: &str) -> bool {
        self.0.contains_key(path)
    }

    /// Returns the location of `path`, or of its nearest ancestor that has one.
    pub fn nearest(&self, path: &str) -> Option<&Place> {
        let mut path = path;
        loop {
            if let Some(place) = self.0.get(path) {
                return Some(place);
            }
            path = path.rsplit_once('.')?.0;
        }
    }

    /// Returns the location of `path` itself.
    pub fn exact(&self, path: &str) -> Option<&Place> {
        self.0.get(path)
    }

    /// Returns one of the sources, preferably a file, for messages about missing keys.
    pub fn first_source(&self) -> Option<Place> {
        let file = self.0.values().find(|place| matches!(place.source(), Source::File(_)));
        file.or_else(|| self.0.values().next()).map(|place| Place::of(&place.source))
    }
}

/// Returns `prefix.key`, or just `key` if `prefix` is empty.
pub(super) fn join(prefix: &str, key: &str) -> String {
    if prefix.is_empty() { key.to_owned() } else { format!("{prefix}.{key}") }
}

/// Compares mappings by key and everything else by text form (`2` equals `"2"`).
pub(crate) fn deep_equal(left: &Value, right: &Value) -> bool {
    match (left, right) {
        (Value::Object(left), Value::Object(right)) => {
            left.len() == right.len() && left.iter().all(|(key, value)| right.get(key).is_some_and(|other| deep_equal(value, other)))
        }
        (Value::Object(_), _) | (_, Value::Object(_)) => false,
        (left, right) => values::text(left) == values::text(right),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn mapping(value: Value) -> Mapping {
        let place = Place::of(&Arc::new(Source::Variable("TEST".into())));
        match Node::from_value(value, &place).content {
            Content::Mapping(mapping) => mapping,
            _ => panic!("an object was expected"),
        }
    }

    fn patched(base: Value, overrides: Value) -> Value {
        let mut base = mapping(base);
        base.patch(mapping(overrides));
        Value::Object(base.to_map())
    }

    #[test]
    fn patch_removes_nulls_merges_mappings_and_replaces_rest() {
        assert_eq!(
            patched(json!({"a": 1, "b": {"c": 1, "d": [1, 2]}, "e": 5}), json!({"a": null, "b": {"d": [3]}, "e": {"f": 1}})),
            json!({"b": {"c": 1, "d": [3]}, "e": {"f": 1}})
        );
        assert_eq!(patched(json!({}), json!({"a": null, "b": {"c": null}})), json!({"b": {"c": null}}));
    }

    #[test]
    fn patch_keeps_value_with_same_text_form() {
        assert_eq!(patched(json!({"a": 2}), json!({"a": "2"})), json!({"a": 2}));
    }

    #[test]
    fn deep_equal_compares_text_forms() {
        assert!(deep_equal(&json!({"a": 2}), &json!({"a": "2"})));
        assert!(!deep_equal(&json!({"a": null}), &json!({})));
        assert!(!deep_equal(&json!({"a": {}}), &json!({"a": null})));
        assert!(!deep_equal(&json!({"a": [1]}), &json!({"a": ["1"]})));
    }

    #[test]
    fn missing_key_resolves_to_nearest_ancestor_location() {
        let source = Arc::new(Source::File("a.yml".into()));
        let mut tree = Mapping::default();
        tree.insert_at(&["postgresql", "listen"], json!("x"), &Place::at(&source, 3, 7));
        let places = tree.places();
        assert_eq!(places.nearest("postgresql.listen.nothing").expect("an ancestor").to_string(), "a.yml:3:7");
        assert!(places.nearest("restapi").is_none());
    }
}
