//! Adapts the dynamic configuration of a lost cluster to the cluster that is created from its backup. Performs no I/O.

use serde_json::{Map, Value};

use crate::settings::RecoverySettings;

type Document = Map<String, Value>;

/// The settings that describe the former cluster's state or use its repository. The new nodes configure their archive in their own files.
const DROPPED: [&str; 10] = [
    "pause",
    "standby_cluster",
    "quorate.last_backup_lsn",
    "quorate.stopped",
    "postgresql.create_replica_methods",
    "postgresql.recovery_conf.restore_command",
    "postgresql.recovery_conf.archive_cleanup_command",
    "postgresql.parameters.archive_mode",
    "postgresql.parameters.archive_command",
    "postgresql.parameters.archive_library",
];

const SCHEDULE: &str = "quorate.backup_schedule";
const OTHER_SCHEDULES: [&str; 2] = ["quorate.backup_full_schedule", "quorate.backup_rehearsal_schedule"];
const RETENTION: &str = "quorate.backup_retention_days";
const ACCESS_RULES: &str = "postgresql.pg_hba";

/// Returns the new cluster's configuration, and a note for each difference from the `former` configuration.
pub(super) fn adapt(former: Option<Document>, recovery: &RecoverySettings, takes_backups: bool) -> (Document, Vec<String>) {
    let Some(mut document) = former else {
        return (recovery.defaults.clone(), vec!["the backup has no dynamic configuration, so the cluster has the default one".to_owned()]);
    };
    let mut notes = Vec::new();
    let schedules = OTHER_SCHEDULES.into_iter().chain([SCHEDULE]).filter(|_| !takes_backups);
    for path in DROPPED.into_iter().chain(schedules) {
        if remove(&mut document, path) {
            notes.push(format!("removed `{path}` from the dynamic configuration"));
        }
    }
    for path in [SCHEDULE, RETENTION, ACCESS_RULES] {
        if let (None, Some(default)) = (get(&document, path), get(&recovery.defaults, path)) {
            set(&mut document, path, default.clone());
            notes.push(format!("added `{path}` to the dynamic configuration"));
        }
    }
    if let Some(Value::Array(rules)) = get(&document, ACCESS_RULES) {
        let required = recovery.access_rules.iter().map(|rule| Value::from(rule.as_str()));
        let mut merged = Vec::from_iter(required.filter(|rule| !rules.contains(rule)));
        notes.extend(merged.iter().map(|rule| format!("added the access rule {rule}")));
        merged.extend(rules.iter().cloned());
        set(&mut document, ACCESS_RULES, merged.into());
    }
    (document, notes)
}

fn get<'a>(document: &'a Document, path: &str) -> Option<&'a Value> {
    match path.split_once('.') {
        None => document.get(path).filter(|value| !value.is_null()),
        Some((section, rest)) => get(document.get(section)?.as_object()?, rest),
    }
}

fn set(document: &mut Document, path: &str, value: Value) {
    let Some((section, rest)) = path.split_once('.') else {
        document.insert(path.to_owned(), value);
        return;
    };
    let mut inner = document.get(section).and_then(Value::as_object).cloned().unwrap_or_default();
    set(&mut inner, rest, value);
    document.insert(section.to_owned(), inner.into());
}

/// Removes the setting at `path`, and returns whether it was set. Parameter names are case-insensitive.
fn remove(document: &mut Document, path: &str) -> bool {
    if let Some((section, rest)) = path.split_once('.') {
        return document.get_mut(section).and_then(Value::as_object_mut).is_some_and(|inner| remove(inner, rest));
    }
    let count = document.len();
    document.retain(|key, _| !key.eq_ignore_ascii_case(path));
    document.len() < count
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::settings::CommandLine;

    #[test]
    fn settings_are_inherited_except_archive_and_state() {
        let defaults = json!({"ttl": 10, "quorate": {"backup_schedule": "new"}, "postgresql": {"pg_hba": ["members", "default"]}});
        let mut recovery = RecoverySettings::new(CommandLine::split("tool").unwrap());
        recovery.defaults = defaults.as_object().unwrap().clone();
        recovery.access_rules = vec!["members".to_owned()];
        let rules = |rules: &[&str]| json!({"pg_hba": rules});
        let scheduled = json!({"quorate": {"backup_schedule": "old"}, "postgresql": rules(&["own", "members"])});
        for (former, takes_backups, expected, notes) in [
            (json!(null), true, defaults.clone(), 1),
            (scheduled.clone(), true, scheduled, 0),
            (
                json!({"ttl": 40, "pause": true, "postgresql": {"parameters": {"Archive_Command": "x", "work_mem": 1}, "pg_hba": ["own"]}}),
                true,
                json!({"ttl": 40, "quorate": {"backup_schedule": "new"},
                       "postgresql": {"parameters": {"work_mem": 1}, "pg_hba": ["members", "own"]}}),
                4,
            ),
            (json!({"postgresql": 7}), true, json!({"quorate": defaults["quorate"], "postgresql": rules(&["members", "default"])}), 2),
        ] {
            let (document, found) = adapt(former.as_object().cloned(), &recovery, takes_backups);
            assert_eq!((Value::from(document), found.len()), (expected, notes), "{former}");
        }
        recovery.defaults.remove("quorate");
        let (document, _) = adapt(json!({"quorate": {"backup_schedule": "old"}}).as_object().cloned(), &recovery, false);
        assert_eq!(document["quorate"], json!({}));
    }
}
