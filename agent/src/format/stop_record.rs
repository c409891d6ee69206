//! `quorate.stopped` in the dynamic configuration: the state that `quoratectl start` must restore.
//!
//! The record is in the same document as `pause`, so one write changes both. It is valid only until maintenance mode ends.

use std::collections::BTreeSet;

use ha_engine::settings::values;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

type Document = Map<String, Value>;

const SECTION: &str = "quorate";
const KEY: &str = "stopped";
const PAUSE: &str = "pause";

/// The cluster as it was before `quoratectl stop`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StopRecord {
    /// The primary, or the standby leader.
    pub(crate) leader: String,
    /// The primary's timeline. A standby cluster has none of its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) timeline: Option<u32>,
    /// The other members whose servers were running.
    pub(crate) standbys: BTreeSet<String>,
    pub(crate) was_paused: bool,
}

impl StopRecord {
    /// Returns the record in `document`, if there is one and it is still valid.
    pub(crate) fn read(document: &Document) -> Option<Self> {
        let stored = document.get(SECTION)?.get(KEY).filter(|_| is_paused(document))?;
        Self::deserialize(stored).ok()
    }

    /// Adds the record, and turns maintenance mode on.
    pub(crate) fn enter(&self, document: &mut Document) {
        document.insert(PAUSE.to_owned(), true.into());
        match document.get_mut(SECTION).and_then(Value::as_object_mut) {
            Some(section) => section.insert(KEY.to_owned(), json!(self)),
            None => document.insert(SECTION.to_owned(), json!({ KEY: self })),
        };
    }

    /// Removes the record, and turns maintenance mode off unless it was on before the stop.
    pub(crate) fn leave(&self, document: &mut Document) {
        remove(document);
        if !self.was_paused {
            document.shift_remove(PAUSE);
        }
    }

    /// Removes the record from `after` unless maintenance mode continues. Otherwise a later `pause` would make it valid again.
    pub(crate) fn remove_if_outdated(before: &Document, after: &mut Document) {
        if !is_paused(before) || !is_paused(after) {
            remove(after);
        }
    }
}

fn is_paused(document: &Document) -> bool {
    document.get(PAUSE).and_then(values::bool_word) == Some(true)
}

fn remove(document: &mut Document) {
    let Some(section) = document.get_mut(SECTION).and_then(Value::as_object_mut) else { return };
    if section.shift_remove(KEY).is_some() && section.is_empty() {
        document.shift_remove(SECTION);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(was_paused: bool) -> StopRecord {
        StopRecord { leader: "a".to_owned(), timeline: Some(3), standbys: ["b".to_owned()].into(), was_paused }
    }

    #[test]
    fn enter_then_leave_restores_the_document() {
        for original in [json!({"ttl": 30}), json!({"pause": true, "quorate": {"low_ttl": true}})] {
            let mut document = original.as_object().unwrap().clone();
            let record = record(is_paused(&document));
            record.enter(&mut document);
            assert_eq!(StopRecord::read(&document).as_ref(), Some(&record));
            record.leave(&mut document);
            assert_eq!(Value::Object(document), original);
        }
    }

    #[test]
    fn record_lasts_only_as_long_as_maintenance_mode() {
        let mut stopped = Document::new();
        record(false).enter(&mut stopped);
        let mut resumed = stopped.clone();
        resumed.shift_remove(PAUSE);
        assert_eq!(StopRecord::read(&resumed), None);
        for (before, after, is_kept) in [(&stopped, &stopped, true), (&stopped, &resumed, false), (&resumed, &stopped, false)] {
            let mut after = after.clone();
            StopRecord::remove_if_outdated(before, &mut after);
            assert_eq!(after.contains_key(SECTION), is_kept);
        }
    }
}
