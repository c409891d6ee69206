//! Reviews a dynamic configuration. The agents accept any document, as Patroni does, and fall back to defaults. This module reports the
//! values that they ignore or replace.

use std::collections::BTreeSet;

use ha_engine::postgres::catalog;
use ha_engine::settings::cluster_wide;
use ha_engine::settings::value::guc_text;
use ha_engine::settings::{GlobalConfig, values};
use serde_json::{Map, Value, json};

use super::sections::{operation, volumes};
use super::{merge, overrides, schema, secrets, spelling};

/// The maximum number of mistakes that one review reports.
const MAX_MISTAKES: usize = 50;

/// The maximum length of a value that a message quotes, in characters.
const MAX_QUOTED_CHARS: usize = 60;

/// The keys of `quorate` that hold a cron expression.
pub(crate) const SCHEDULES: [&str; 3] = ["backup_schedule", "backup_full_schedule", "backup_rehearsal_schedule"];
pub(crate) const SCHEDULE_FORMAT: &str = "a cron expression (minute, hour, day, month, weekday), such as `0 2 * * *`";

/// One finding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Mistake {
    /// The message, which names the key, the problem and its effect.
    pub(crate) text: String,
    /// Whether a value is not used as written. If false, the key is only unknown or misplaced.
    pub(crate) is_invalid: bool,
}

/// The expected type of a value.
#[derive(Clone, Copy)]
enum Expected {
    Boolean,
    SyncMode,
    Number,
    Count,
    Seconds,
    Mapping,
    List,
}

impl Expected {
    /// Returns a description of the expected type if `value` does not match it.
    fn mismatch(self, value: &Value) -> Option<&'static str> {
        let at_least_zero = |unit| values::int(value, unit).is_some_and(|number| number >= 0);
        let (fits, expected) = match self {
            Self::Boolean => (values::bool_word(value).is_some(), "true or false"),
            Self::SyncMode => {
                (values::bool_word(value).is_some() || values::text(value).eq_ignore_ascii_case("quorum"), "on, off or quorum")
            }
            Self::Number => (values::int(value, None).is_some(), "a whole number without a unit"),
            Self::Count => (at_least_zero(None), "0 or a positive whole number without a unit"),
            Self::Seconds => (at_least_zero(Some("s")), "a duration"),
            Self::Mapping => (value.is_object() || !values::is_set(value), "a mapping"),
            Self::List => (value.is_array() || !values::is_set(value), "a list"),
        };
        (!fits).then_some(expected)
    }
}

/// Each key, its expected type, and the effect of an invalid value.
const RULES: [(&str, Expected, &str); 24] = [
    ("synchronous_mode", Expected::SyncMode, "synchronous replication is off"),
    ("synchronous_mode_strict", Expected::Boolean, "strict mode is off"),
    ("synchronous_node_count", Expected::Count, "1 is used"),
    ("failsafe_mode", Expected::Boolean, "failsafe mode is off"),
    ("pause", Expected::Boolean, "the cluster is not paused"),
    ("check_timeline", Expected::Boolean, "timelines are not checked"),
    ("manage_synchronized_standby_slots", Expected::Boolean, "it is off"),
    ("maximum_lag_on_failover", Expected::Number, "1048576 bytes are used"),
    ("maximum_lag_on_syncnode", Expected::Number, "the lag is not limited"),
    ("max_timelines_history", Expected::Count, "the whole history is kept"),
    ("primary_start_timeout", Expected::Count, "300 seconds are used"),
    ("master_start_timeout", Expected::Count, "300 seconds are used"),
    ("primary_stop_timeout", Expected::Number, "there is no timeout"),
    ("master_stop_timeout", Expected::Number, "there is no timeout"),
    ("primary_race_backoff", Expected::Count, "there is no backoff"),
    ("member_slots_ttl", Expected::Seconds, "30 minutes are used"),
    ("slots", Expected::Mapping, "no permanent slot is created or dropped until it is corrected"),
    ("ignore_slots", Expected::List, "no unknown slot is dropped until it is corrected"),
    ("standby_cluster", Expected::Mapping, "this is not a standby cluster"),
    ("quorate.sync_second_site", Expected::Boolean, "it is off"),
    ("postgresql.use_slots", Expected::Boolean, "members use no slots, and other slots stay until it is corrected"),
    ("postgresql.use_pg_rewind", Expected::Boolean, "any other text counts as true"),
    ("postgresql.remove_data_directory_on_rewind_failure", Expected::Boolean, "any other text counts as true"),
    ("postgresql.remove_data_directory_on_diverged_timelines", Expected::Boolean, "any other text counts as true"),
];

fn invalid(text: String) -> Mistake {
    Mistake { text, is_invalid: true }
}

fn unknown(text: String) -> Mistake {
    Mistake { text, is_invalid: false }
}

fn quoted(value: &Value) -> String {
    values::text(value).chars().take(MAX_QUOTED_CHARS).collect()
}

fn value_at<'a>(document: &'a Map<String, Value>, path: &str) -> Option<&'a Value> {
    let mut keys = path.split('.');
    let first = document.get(keys.next()?)?;
    keys.try_fold(first, |value, key| value.get(key)).filter(|value| !value.is_null())
}

/// Returns the invalid values and probable typos in `document`.
pub(crate) fn mistakes(document: &Map<String, Value>) -> Vec<Mistake> {
    mistakes_with_accepted_parameters(document, &[])
}

/// Like `mistakes`, but skips the parameters that every member accepts. `accepted` lists, for each member, the parameters outside the
/// catalog that its PostgreSQL accepts.
pub(crate) fn mistakes_with_accepted_parameters(document: &Map<String, Value>, accepted: &[&Vec<String>]) -> Vec<Mistake> {
    const UNUSABLE: &str = "the agents keep their previous timings and PostgreSQL settings until it is corrected";
    let timings = GlobalConfig::from_document(document).map_or_else(|error| vec![format!("{error}: {UNUSABLE}")], |(_, warnings)| warnings);
    let merged = merge::effective(document, &Map::new())
        .map_or_else(|error| vec![format!("{}: {UNUSABLE}", error.problem)], |merged| merged.warnings);
    let by_rule = RULES.iter().filter_map(|(key, expected, effect)| {
        let value = value_at(document, key)?;
        let mismatch = expected.mismatch(value)?;
        let effect = if matches!(expected, Expected::Count | Expected::Seconds) && values::text(value).starts_with('-') {
            "it counts as 0"
        } else {
            effect
        };
        Some(format!("`{key}` is {}, and must be {mismatch}: {effect}", quoted(value)))
    });
    let quorate_keys = operation::KEYS.iter().chain(&volumes::KEYS).chain(&["bootstrap_superuser"]).map(|key| format!("quorate.{key}"));
    let local_only = merge::LOCAL_ONLY.iter().map(|key| format!("postgresql.{key}")).chain(quorate_keys);
    let local_only = local_only
        .filter(|key| value_at(document, key).is_some())
        .map(|key| format!("`{key}` is ignored here: it belongs in each node's own file"));
    let values = timings.into_iter().chain(merged).chain(by_rule).map(invalid);
    let keys = schema::misspelt_dynamic_keys(document).into_iter().chain(local_only).chain(misplaced_parameters(document)).map(unknown);
    let is_accepted = |name: &str| !accepted.is_empty() && accepted.iter().all(|names| names.contains(&name.to_ascii_lowercase()));
    let all = values
        .chain(keys)
        .chain(parameters(document).filter(|(name, _)| !is_accepted(name)).filter_map(|(name, value)| parameter(name, value)));
    all.take(MAX_MISTAKES).map(|mistake| Mistake { text: secrets::hide_in_urls(&mistake.text), ..mistake }).collect()
}

pub(crate) fn is_valid_schedule(schedule: &Value) -> bool {
    mistakes(&Map::from_iter([("quorate".to_owned(), json!({"backup_schedule": schedule}))])).is_empty()
}

/// Refuses a change to an invalid backup schedule. The agents would replace the working schedule with a default.
pub(crate) fn check_new_schedule(before: &Map<String, Value>, after: &Map<String, Value>) -> Result<(), String> {
    for key in SCHEDULES {
        let path = format!("quorate.{key}");
        let Some(schedule) = value_at(after, &path) else { continue };
        if value_at(before, &path) != Some(schedule) && !is_valid_schedule(schedule) {
            return Err(format!("`{path}` cannot be `{}`: it must be {SCHEDULE_FORMAT}", quoted(schedule)));
        }
    }
    Ok(())
}

/// Returns a warning for each server parameter outside `postgresql.parameters`. `edit-config -s` causes that mistake.
fn misplaced_parameters(document: &Map<String, Value>) -> impl Iterator<Item = String> {
    let below = |key: &str| document.get(key).and_then(Value::as_object);
    [("", Some(document)), ("postgresql.", below("postgresql")), ("parameters.", below("parameters"))].into_iter().flat_map(
        |(prefix, keys)| {
            let names = keys.into_iter().flatten().filter(|(name, value)| !value.is_object() && catalog::is_known(name));
            names.map(move |(name, _)| {
                format!("`{prefix}{name}` is ignored: it belongs in `postgresql.parameters`; use `-p {name}=...`, not `-s`")
            })
        },
    )
}

/// Returns the server parameters of all roles.
fn parameters(document: &Map<String, Value>) -> impl Iterator<Item = (&String, &Value)> {
    let sections = document.get("postgresql").and_then(Value::as_object).into_iter().flatten();
    sections.filter(|(key, _)| *key == "parameters" || key.starts_with("parameters_")).filter_map(|(_, value)| value.as_object()).flatten()
}

fn parameter(name: &str, value: &Value) -> Option<Mistake> {
    // Names with a dot belong to extensions. Merging already reports invalid cluster-wide values.
    if name.contains('.')
        || cluster_wide::find(name).is_some_and(|parameter| parameter.accept(value).is_err() || name.eq_ignore_ascii_case("wal_level"))
    {
        return None;
    }
    if catalog::is_known(name) {
        let effect = catalog::effect_of_invalid(name, &guc_text(value)?)?;
        return Some(invalid(format!("the parameter `{name}` = {} {effect}", quoted(value))));
    }
    let suggestion = spelling::nearest(&name.to_ascii_lowercase(), catalog::names(), 2).map(|near| format!("; did you mean `{near}`?"));
    let name = secrets::hide(name);
    Some(unknown(format!(
        "unknown parameter `{name}` is left out unless the installed PostgreSQL has it{}",
        suggestion.unwrap_or_default()
    )))
}

/// Whether a change from `before` to `after` must also be checked on the members' PostgreSQL servers.
pub(crate) fn needs_server_review(before: &Map<String, Value>, after: &Map<String, Value>) -> bool {
    let quorate_keys = overrides::QUORATE_KEYS.map(|key| format!("quorate.{key}"));
    let mut keys = ["postgresql", "standby_cluster"].into_iter().chain(quorate_keys.iter().map(String::as_str));
    keys.any(|key| value_at(before, key) != value_at(after, key))
}

/// Returns the parameters whose change from `before` to `after` needs a restart of PostgreSQL.
pub(crate) fn parameters_needing_restart(before: &Map<String, Value>, after: &Map<String, Value>) -> BTreeSet<String> {
    let settings = |document| -> BTreeSet<(String, Option<String>)> {
        let restarting = parameters(document).filter(|(name, _)| catalog::needs_restart(name));
        restarting.map(|(name, value)| (name.to_ascii_lowercase(), guc_text(value))).collect()
    };
    settings(before).symmetric_difference(&settings(after)).map(|(name, _)| name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_mistake_names_key_and_effect() {
        let parameter = |name: &str, value: Value| json!({"postgresql": {"parameters": {name: value}}});
        for (document, is_invalid, expected) in [
            (json!({"synchronous_mode": "qourum"}), true, "is qourum, and must be on, off or quorum: synchronous replication is off"),
            (json!({"ttl": "abc"}), true, "keep their previous timings"),
            (json!({"ttl": 30, "loop_wait": 25}), true, "loop_wait"),
            (json!({"maximum_lag_on_failover": "16MB"}), true, "1048576 bytes are used"),
            (json!({"synchronous_node_count": -1}), true, "it counts as 0"),
            (json!({"slots": ["a"]}), true, "no permanent slot is created or dropped"),
            (json!({"quorate": {"hang_timeout": "soon"}}), true, "quorate.hang_timeout"),
            (json!({"postgresql": {"parameters": 1}}), true, "is not a dictionary"),
            (json!({"postgresql": {"parameters_primary": {"max_connections": 200}}}), true, "cannot depend on the role"),
            (parameter("max_connections", json!(3)), true, "defaulting to 100"),
            (parameter("work_mem", json!("lots")), true, "left out of postgresql.conf"),
            (parameter("work_mem", json!(1)), true, "64 is used"),
            (parameter("work_meme", json!("1MB")), false, "did you mean `work_mem`?"),
            (json!({"max_connections": 200}), false, "use `-p max_connections=...`"),
            (json!({"postgresql": {"work_mem": "8MB"}}), false, "`postgresql.work_mem` is ignored"),
            (json!({"synchronus_mode": true}), false, "unknown key `synchronus_mode` is ignored; did you mean `synchronous_mode`?"),
            (json!({"postgresql": {"use_pg_rewnid": true}}), false, "did you mean `use_pg_rewind`?"),
            (json!({"postgresql": {"listen": "x"}}), false, "each node's own file"),
        ] {
            let found = mistakes(document.as_object().unwrap());
            assert!(matches!(&found[..], [one] if one.is_invalid == is_invalid && one.text.contains(expected)), "{document}: {found:?}");
        }
    }

    #[test]
    fn only_a_change_to_an_invalid_schedule_is_refused() {
        for key in SCHEDULES {
            let document = |schedule: &str| Map::from_iter([("quorate".to_owned(), json!({key: schedule}))]);
            let (valid, invalid) = (document("0 2 * * SUN Europe/Berlin"), document("nightly"));
            assert_eq!(check_new_schedule(&invalid, &valid), Ok(()));
            assert_eq!(check_new_schedule(&invalid, &invalid), Ok(()));
            assert!(check_new_schedule(&valid, &invalid).unwrap_err().starts_with(&format!("`quorate.{key}` cannot be ")));
        }
    }

    #[test]
    fn parameter_accepted_by_every_server_is_not_reported() {
        let (document, accepted) = (json!({"postgresql": {"parameters": {"Brand_New": 1}}}), vec!["brand_new".to_owned()]);
        assert_eq!(mistakes_with_accepted_parameters(document.as_object().unwrap(), &[&accepted, &accepted]), []);
        assert_eq!(mistakes_with_accepted_parameters(document.as_object().unwrap(), &[&accepted, &Vec::new()]).len(), 1);
    }

    #[test]
    fn valid_document_passes_and_restart_parameters_are_listed() {
        let document = |parameters: Value| {
            let postgresql = json!({"use_slots": true, "parameters": parameters, "wal_g": {"command": "x"}});
            json!({"ttl": 30, "synchronous_mode": "Quorum", "member_slots_ttl": "5min", "owner": "team", "postgresql": postgresql})
        };
        let before =
            document(json!({"wal_level": "hot_standby", "hot_standby": true, "shared_buffers": "1GB", "work_mem": "4MB", "my.ext": 1}));
        let after = document(json!({"wal_level": "hot_standby", "hot_standby": true, "Max_Connections": 200, "work_mem": "8MB"}));
        assert_eq!(mistakes(before.as_object().unwrap()), []);
        assert_eq!(
            Vec::from_iter(parameters_needing_restart(before.as_object().unwrap(), after.as_object().unwrap())),
            ["max_connections", "shared_buffers"]
        );
    }
}
