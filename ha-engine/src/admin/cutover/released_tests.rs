//! Reads the `operation` keys and the marker files that each release has stored.

use std::fs;
use std::path::{Path, PathBuf};

use dcs_core::model::{ClusterView, OperationKey};
use serde_json::Value;

use crate::admin::disk::Ledger;
use crate::decide::state::rollback::Marker;
use crate::types::operation::{Phase, Record};

/// Returns the fixture of each release and operation.
fn fixtures() -> impl Iterator<Item = PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/tests/fixtures");
    ["cd500ab", "92eb7f6d", "88f66b62"]
        .into_iter()
        .flat_map(move |release| ["upgrade", "restore"].map(|name| root.join(release).join(name)))
}

/// Asserts that `rewritten` has every value of `stored`. It may have additional fields.
fn assert_keeps(stored: &Value, rewritten: &Value, place: &str) {
    match stored {
        Value::Object(fields) => fields.iter().for_each(|(name, value)| assert_keeps(value, &rewritten[name], &format!("{place}/{name}"))),
        Value::Array(items) => items.iter().enumerate().for_each(|(at, item)| assert_keeps(item, &rewritten[at], &format!("{place}/{at}"))),
        value => assert_eq!(value, rewritten, "{place}"),
    }
}

#[test]
fn operation_key_in_the_released_format_is_read_whole() {
    for fixture in fixtures() {
        let text = fs::read_to_string(fixture.join("operation")).unwrap();
        let stored = serde_json::from_str(&text).unwrap();
        let mut key = OperationKey::default();
        key.text = text;
        let record = Record::read(&key, &ClusterView::default()).unwrap();
        assert!(record.operation.as_ref().is_some_and(|operation| operation.phase == Phase::Done) && record.cutover.is_some());
        assert_keeps(&stored, &serde_json::to_value(record).unwrap(), &fixture.display().to_string());
    }
}

#[test]
fn cutover_marker_in_the_released_format_is_read_whole() {
    for node in fixtures().flat_map(|fixture| ["pg1", "pg2", "pg3"].map(|name| fixture.join(name))) {
        let stored = fs::read_to_string(node.join("data.cutover")).unwrap();
        let ledger = Ledger::read(&node.join("data")).unwrap();
        assert_eq!(ledger.parked, node.ends_with("upgrade/pg3"), "only the kept standby is parked: {}", node.display());

        let copy = tempfile::tempdir().unwrap();
        ledger.write(&copy.path().join("data")).unwrap();
        let rewritten = fs::read_to_string(copy.path().join("data.cutover")).unwrap();
        assert_keeps(&serde_json::from_str(&stored).unwrap(), &serde_json::from_str(&rewritten).unwrap(), &node.display().to_string());
    }
}

#[test]
fn store_marker_in_the_released_format_is_read_whole() {
    for node in fixtures().flat_map(|fixture| ["pg1", "pg2", "pg3"].map(|name| fixture.join(name))) {
        let stored = fs::read_to_string(node.join("data/quorate.store")).unwrap();
        let rewritten = Marker::parse(&stored).unwrap().to_text();
        assert_keeps(&serde_json::from_str(&stored).unwrap(), &serde_json::from_str(&rewritten).unwrap(), &node.display().to_string());
    }
}
