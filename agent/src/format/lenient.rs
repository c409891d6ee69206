//! Reads the JSON of another agent, which may be Patroni or another release.

use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_path_to_error::{Path, Segment};

use super::bounded;

/// The most values that one document may lose. Each costs another pass over the document.
const MAX_REMOVALS: usize = 32;

/// Parses a JSON object. See [`read`].
pub(crate) fn parse<T: DeserializeOwned>(text: impl AsRef<[u8]>) -> Option<T> {
    read(bounded::parse(text).ok()?)
}

/// Converts a JSON object, and treats a value of the wrong type as missing. If its parent requires that value, the parent is treated as
/// missing too. Returns `None` if that affects the whole document.
pub(crate) fn read<T: DeserializeOwned>(mut document: Value) -> Option<T> {
    if !document.is_object() {
        return None;
    }
    for _ in 0..=MAX_REMOVALS {
        match serde_path_to_error::deserialize(&document) {
            Ok(body) => return Some(body),
            Err(error) => remove(&mut document, error.path())?,
        };
    }
    None
}

fn remove(document: &mut Value, path: &Path) -> Option<Value> {
    let mut segments = path.iter();
    let last = segments.next_back()?;
    let parent = segments.try_fold(document, |value, segment| match segment {
        Segment::Map { key } | Segment::Enum { variant: key } => value.get_mut(key),
        Segment::Seq { index } => value.get_mut(index),
        Segment::Unknown => None,
    })?;
    match (parent, last) {
        (Value::Object(map), Segment::Map { key }) => map.shift_remove(key),
        (Value::Array(items), Segment::Seq { index }) if *index < items.len() => Some(items.remove(*index)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::format::journal::Journal;
    use crate::format::status::Status;

    #[test]
    fn unusable_field_costs_only_itself() {
        let sound = json!({
            "state": "running", "role": "replica", "timeline": 3, "pause": true, "xlog": {"replayed_location": 7, "paused": false},
            "quorate": {"version": "0.2.0", "health": {"status": "failed", "evidence": ["it hangs"]}},
        });
        let expected: Status = read(sound.clone()).unwrap();
        assert_eq!(
            (expected.timeline(), expected.replayed(), expected.health_problem()),
            (Some(3), 7, Some(("failed", "it hangs".into())))
        );
        for (parent, key, value) in [
            ("", "tags", json!([1])),
            ("", "server_version", json!("new")),
            ("", "watchdog_failed", json!(null)),
            ("", "field_of_a_later_release", json!({})),
            ("/quorate", "unapplied_config", json!({"revision": 7})),
            ("/quorate/health", "evidence", json!([1, "it hangs", {}])),
        ] {
            let mut document = sound.clone();
            document.pointer_mut(parent).unwrap()[key] = value;
            assert_eq!(read(document), Some(expected.clone()), "{parent}/{key}");
        }
    }

    #[test]
    fn other_document_is_refused() {
        for text in ["", "<html>", "[]", "7", r#"{"state": "running"}"#, r#"{"entries": 7}"#] {
            assert!(parse::<Journal>(text).is_none(), "{text}");
        }
        assert_eq!(read::<Status>(json!({"quorate": {"health": {"evidence": vec![0; 50_000]}}})), None);
    }
}
