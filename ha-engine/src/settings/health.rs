//! The `quorate:` settings of the dynamic configuration that define when a server has failed.

use std::time::Duration;

use serde_json::{Map, Value};

use super::values;

/// The default `hang_timeout` is half of `ttl`, but at least this: a saturated disk can stall for seconds regardless of `ttl`.
const MIN_DEFAULT_HANG_TIMEOUT: Duration = Duration::from_secs(10);
/// The minimum `hang_timeout`, which allows two rounds of probes.
const MIN_SECONDS: i64 = 4;
const MAX_SECONDS: i64 = 86_400;

/// When a server counts as failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HealthPolicy {
    /// False if `hang_timeout` is 0.
    pub(crate) detects_hangs: bool,
    /// How long the server may make no progress. If hang detection is off, the default still bounds an operator's failover.
    pub(crate) hang_timeout: Duration,
    /// The number of crashes within ten minutes that marks a primary as failed.
    pub(crate) max_crashes: Option<usize>,
    pub(crate) failover_on_full_disk: bool,
    /// Replaces `primary_start_timeout` after a planned stop.
    pub(crate) restart_timeout: Option<Duration>,
}

impl HealthPolicy {
    /// Parses the policy. An invalid value is replaced by its default and produces a warning.
    pub(crate) fn read(document: &Map<String, Value>, ttl: Duration) -> (Self, Vec<String>) {
        let mut reader = Reader::new(document);
        let seconds = reader.get("hang_timeout", "0 (off), or between 4 and 86400 seconds", |value| {
            let valid = |seconds: &i64| *seconds == 0 || (MIN_SECONDS..=MAX_SECONDS).contains(seconds);
            values::int(value, Some("s")).filter(valid).map(i64::unsigned_abs)
        });
        let crashes = reader.get("max_crashes", "a number; 0 is off", |value| usize::try_from(values::int(value, None)?).ok());
        let full_disk = reader.get("failover_on_full_disk", "true or false", values::bool_word);
        let restart = reader.get("restart_timeout", "a number of seconds", |value| u32::try_from(values::int(value, Some("s"))?).ok());
        let policy = Self {
            detects_hangs: seconds != Some(0),
            hang_timeout: seconds.filter(|seconds| *seconds > 0).map_or((ttl / 2).max(MIN_DEFAULT_HANG_TIMEOUT), Duration::from_secs),
            max_crashes: crashes.filter(|crashes| *crashes > 0),
            failover_on_full_disk: full_disk.unwrap_or(false),
            restart_timeout: restart.map(|seconds| Duration::from_secs(seconds.into())),
        };
        (policy, reader.warnings)
    }
}

/// Reads keys of the `quorate:` section, and collects a warning for each invalid value.
pub(super) struct Reader<'a> {
    section: Option<&'a Value>,
    pub(super) warnings: Vec<String>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(document: &'a Map<String, Value>) -> Self {
        Self { section: document.get("quorate"), warnings: Vec::new() }
    }

    pub(super) fn get<T>(&mut self, key: &str, wanted: &str, parse: impl FnOnce(&Value) -> Option<T>) -> Option<T> {
        let value = self.section?.get(key).filter(|value| !value.is_null())?;
        let parsed = parse(value);
        if parsed.is_none() {
            self.warnings.push(format!("quorate.{key}={} must be {wanted}; using the default", values::text(value)));
        }
        parsed
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn health_settings_fall_back_to_defaults_with_warnings() {
        for (ttl, section, expected, warnings) in [
            (30, json!(null), (true, 15, None, false), 0),
            (5, json!({}), (true, 10, None, false), 0),
            (30, json!({"hang_timeout": "1min", "max_crashes": 3, "failover_on_full_disk": "on"}), (true, 60, Some(3), true), 0),
            (30, json!({"hang_timeout": 0, "max_crashes": 0}), (false, 15, None, false), 0),
            (30, json!({"hang_timeout": 1, "max_crashes": -1, "failover_on_full_disk": []}), (true, 15, None, false), 3),
            (30, json!({"hang_timeout": i64::MAX}), (true, 15, None, false), 1),
        ] {
            let (read, reported) = HealthPolicy::read(json!({"quorate": section}).as_object().unwrap(), Duration::from_secs(ttl));
            let found = (read.detects_hangs, read.hang_timeout.as_secs(), read.max_crashes, read.failover_on_full_disk);
            assert_eq!((found, reported.len()), (expected, warnings), "{section}: {reported:?}");
        }
        for (value, expected, warnings) in [(json!(null), None, 0), (json!("5min"), Some(300), 0), (json!(-1), None, 1)] {
            let (read, reported) = HealthPolicy::read(json!({"quorate": {"restart_timeout": value}}).as_object().unwrap(), Duration::ZERO);
            assert_eq!((read.restart_timeout.map(|timeout| timeout.as_secs()), reported.len()), (expected, warnings), "{value}");
        }
    }
}
