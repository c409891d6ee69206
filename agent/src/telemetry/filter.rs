//! Filters log records by level and logger name.

use std::collections::BTreeMap;

use tracing::Level;

use super::names;
use crate::config::{LogLevel, LogSettings};

/// The global level and the per-logger levels.
#[derive(Debug)]
pub(super) struct Filter {
    level: LogLevel,
    loggers: BTreeMap<String, LogLevel>,
}

impl Filter {
    pub(super) fn new(settings: &LogSettings) -> Self {
        Self { level: settings.level, loggers: settings.loggers.clone() }
    }

    /// Whether a record of `target` at `level` is logged. The most specific name in `log.loggers` wins. Unlisted libraries log `WARNING`
    /// and above.
    pub(super) fn allows(&self, target: &str, level: Level) -> bool {
        let level = match level {
            // Assume the highest level: only the record's fields show whether it is critical.
            Level::ERROR => LogLevel::Critical,
            Level::WARN => LogLevel::Warning,
            Level::INFO => LogLevel::Info,
            Level::DEBUG => LogLevel::Debug,
            Level::TRACE => return false,
        };
        self.wants(target, level)
    }

    /// Like `allows`, for a record whose level is known exactly.
    pub(super) fn wants(&self, target: &str, level: LogLevel) -> bool {
        let component = names::component(target);
        let wanted = self.configured_level(&component).or_else(|| self.configured_level(&target.replace("::", ".")));
        level >= wanted.unwrap_or(if names::is_ours(&component) { self.level } else { self.level.max(LogLevel::Warning) })
    }

    fn configured_level(&self, component: &str) -> Option<LogLevel> {
        let mut name = component;
        loop {
            if let Some(level) = self.loggers.get(name) {
                return Some(*level);
            }
            // Patroni logs code shared by both etcd APIs under the v2 logger.
            name = if name == "patroni.dcs.etcd3" { "patroni.dcs.etcd" } else { name.rsplit_once('.')?.0 };
        }
    }

    /// Returns the most verbose level of any logger.
    pub(super) fn most_verbose_level(&self) -> LogLevel {
        self.loggers.values().copied().fold(self.level, LogLevel::min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(level: LogLevel, loggers: &[(&str, LogLevel)]) -> Filter {
        let loggers = loggers.iter().map(|(name, level)| ((*name).to_owned(), *level)).collect();
        Filter::new(&LogSettings { level, loggers, ..LogSettings::default() })
    }

    #[test]
    fn most_specific_logger_name_wins() {
        let filter = filter(
            LogLevel::Info,
            &[("patroni", LogLevel::Warning), ("patroni.postgresql", LogLevel::Debug), ("patroni.postgresql.rewind", LogLevel::Error)],
        );
        assert!(!filter.allows("ha_engine::driver", Level::INFO));
        assert!(filter.allows("ha_engine::driver", Level::WARN));
        assert!(filter.allows("ha_engine::postgres::replication::slots", Level::DEBUG));
        assert!(!filter.allows("ha_engine::postgres::timeline::rewind", Level::WARN));
        assert_eq!(filter.most_verbose_level(), LogLevel::Debug);
    }

    #[test]
    fn libraries_log_only_warnings_unless_configured() {
        let quiet = filter(LogLevel::Debug, &[]);
        assert!(quiet.allows("ha_engine::driver", Level::DEBUG));
        assert!(!quiet.allows("h2::codec", Level::DEBUG));
        assert!(quiet.allows("h2::codec", Level::WARN));
        assert!(filter(LogLevel::Info, &[("h2", LogLevel::Debug)]).allows("h2::codec", Level::DEBUG));
        assert!(filter(LogLevel::Info, &[("urllib3", LogLevel::Debug)]).allows("reqwest::connect", Level::DEBUG));
    }

    #[test]
    fn etcd_v2_logger_level_also_applies_to_v3() {
        let filter = filter(LogLevel::Info, &[("patroni.dcs.etcd", LogLevel::Debug), ("patroni.dcs", LogLevel::Error)]);
        assert_eq!(filter.configured_level("patroni.dcs.etcd3"), Some(LogLevel::Debug));
        assert_eq!(filter.configured_level("patroni.dcs.consul"), Some(LogLevel::Error));
    }
}
