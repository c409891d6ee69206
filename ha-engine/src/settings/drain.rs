//! The `quorate:` settings of the dynamic configuration that bound a drain of the routers.

use std::time::Duration;

use serde_json::{Map, Value};

use super::health::Reader;
use super::values;

const MAX_SECONDS: u64 = 3600;

/// How long a planned stop of the primary waits for routers, and how long routers wait for the next primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DrainPolicy {
    /// How long a stop waits for the routers to drain. Zero turns draining off.
    pub(crate) drain_timeout: Duration,
    /// How long the routers hold their clients, counted from the end of `drain_timeout`.
    pub(crate) hold_timeout: Duration,
}

impl DrainPolicy {
    /// Parses the policy. An invalid value is replaced by its default and produces a warning.
    pub(crate) fn read(document: &Map<String, Value>) -> (Self, Vec<String>) {
        let mut reader = Reader::new(document);
        let seconds = |minimum: u64| {
            move |value: &Value| {
                let seconds = u64::try_from(values::int(value, Some("s"))?).ok()?;
                (minimum..=MAX_SECONDS).contains(&seconds).then(|| Duration::from_secs(seconds))
            }
        };
        let drain_timeout = reader.get("drain_timeout", "0 (off), or at most 3600 seconds", seconds(0)).unwrap_or(Duration::from_secs(5));
        let hold_timeout = reader.get("hold_timeout", "between 1 and 3600 seconds", seconds(1)).unwrap_or(Duration::from_secs(30));
        (Self { drain_timeout, hold_timeout }, reader.warnings)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn drain_settings_fall_back_to_defaults_with_warnings() {
        for (section, expected) in [
            (json!(null), (5, 30, 0)),
            (json!({"drain_timeout": 0, "hold_timeout": "2min"}), (0, 120, 0)),
            (json!({"drain_timeout": -1, "hold_timeout": 0}), (5, 30, 2)),
            (json!({"drain_timeout": i64::MAX, "hold_timeout": "soon"}), (5, 30, 2)),
        ] {
            let (read, warnings) = DrainPolicy::read(json!({"quorate": section}).as_object().unwrap());
            assert_eq!((read.drain_timeout.as_secs(), read.hold_timeout.as_secs(), warnings.len()), expected, "{section}");
        }
    }
}
