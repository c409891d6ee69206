//! This node's tags: which are published, and which conflict.

use dcs_core::model::Tags;
use ha_engine::settings::values;
use serde_json::{Map, Value};

/// The boolean tags, which are normally published only when true.
const BOOLEAN_TAGS: [&str; 5] = ["clonefrom", "nofailover", "noloadbalance", "nosync", "nostream"];
/// Each boolean tag and the priority tag that overlaps with it.
const PRIORITY_PAIRS: [(&str, &str); 2] = [("nofailover", "failover_priority"), ("nosync", "sync_priority")];

/// Returns the tags to publish. A boolean tag is included only if it is true, or if its priority tag is set too. Other tags are included
/// unchanged. A boolean tag written as a string (`"false"`) is parsed.
pub(crate) fn published(configured: &Map<String, Value>) -> Tags {
    let tags = configured.iter().filter_map(|(key, value)| {
        if !BOOLEAN_TAGS.contains(&key.as_str()) {
            return Some((key.clone(), value.clone()));
        }
        let value = match value {
            Value::String(_) => values::bool_word(value).map_or_else(|| value.clone(), Value::Bool),
            value => value.clone(),
        };
        let has_priority = PRIORITY_PAIRS.iter().any(|(switch, priority)| switch == key && configured.contains_key(*priority));
        (values::is_set(&value) || has_priority).then(|| (key.clone(), value))
    });
    Tags(tags.collect())
}

/// Returns warnings about boolean tags that are false here but true in Patroni, which treats any non-empty string as true.
pub(crate) fn quoted_false_warnings(configured: &Map<String, Value>) -> impl Iterator<Item = String> {
    // Patroni does parse `nostream` as a boolean.
    BOOLEAN_TAGS.into_iter().filter(|key| *key != "nostream").filter_map(|key| {
        let value = configured.get(key).filter(|value| value.is_string() && values::bool_word(value) == Some(false))?;
        let text = values::text(value);
        Some(format!(
            "`tags.{key}` is the text '{text}', which Quorate reads as false and Patroni as true: write true or false without quotes"
        ))
    })
}

/// Returns warnings about conflicting tags, in Patroni's wording.
pub(crate) fn conflict_warnings(configured: &Map<String, Value>) -> Vec<String> {
    PRIORITY_PAIRS
        .into_iter()
        .filter_map(|(switch, priority)| {
            let value = configured.get(switch)?;
            let number = configured.get(priority).and_then(|value| values::int(value, None))?;
            let on = values::switch(value);
            let shown = values::text(value);
            (on == (number > 0)).then(|| {
                format!(
                    "Conflicting configuration between {switch}: {shown} and {priority}: {number}. Defaulting to \
                     {switch}: {shown}"
                )
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn tags(value: Value) -> Value {
        Value::Object(published(value.as_object().expect("an object")).0)
    }

    #[test]
    fn quoted_false_tag_causes_warning() {
        let configured = json!({"nofailover": "false", "nosync": false, "clonefrom": "true", "mine": "false"});
        let warnings: Vec<String> = quoted_false_warnings(configured.as_object().expect("an object")).collect();
        assert!(matches!(&warnings[..], [one] if one.contains("tags.nofailover") && one.contains("Patroni as true")), "{warnings:?}");
    }

    fn conflicts(value: Value) -> Vec<String> {
        conflict_warnings(value.as_object().expect("an object"))
    }

    /// Must hold: C11-1
    #[test]
    fn false_tags_are_published_only_with_priority() {
        assert_eq!(tags(json!({"nofailover": false, "clonefrom": false, "x": 1.5})), json!({"x": 1.5}));
        assert_eq!(
            tags(json!({"nofailover": false, "clonefrom": false, "x": 1.5, "failover_priority": 1})),
            json!({"nofailover": false, "x": 1.5, "failover_priority": 1})
        );
        assert_eq!(tags(json!({"nosync": "no", "nostream": "on"})), json!({"nostream": true}));
    }

    /// Must hold: C11-3, case 27
    #[test]
    fn conflicting_tag_and_priority_cause_warning() {
        assert_eq!(
            conflicts(json!({"nofailover": false, "failover_priority": 0})),
            ["Conflicting configuration between nofailover: False and failover_priority: 0. Defaulting to nofailover: False"]
        );
        assert_eq!(conflicts(json!({"nosync": true, "sync_priority": 2})).len(), 1);
        assert!(conflicts(json!({"nofailover": true, "failover_priority": 0})).is_empty());
        assert!(conflicts(json!({"failover_priority": 0})).is_empty());
    }
    /// Must hold: C11-2, C11-3
    #[test]
    fn zero_priority_implies_nofailover_unless_tag_is_set() {
        let nofailover = |value: Value| published(value.as_object().expect("an object")).nofailover();
        assert!(nofailover(json!({"failover_priority": 0})) && nofailover(json!({"nofailover": "yes", "failover_priority": 3})));
        assert!(!nofailover(json!({"nofailover": false, "failover_priority": 0})) && !nofailover(json!({"failover_priority": 1})));
    }
}
