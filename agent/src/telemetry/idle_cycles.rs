//! Reduces the two log lines of an idle cycle to one.

use super::names;
use super::record::Record;
use crate::config::LogLevel;

/// Suppresses the redundant lines of idle cycles.
#[derive(Debug, Default)]
pub(super) struct IdleCycleFilter {
    /// The `Lock owner: …` record, held back until it is known whether the cycle was idle.
    held: Option<Record>,
    last_routine: Option<String>,
}

impl IdleCycleFilter {
    /// Returns the records to print for `record`, in order. Records are suppressed only if the level is exactly `INFO`.
    pub(super) fn pass(&mut self, record: Record, level: LogLevel, deduplicate: bool) -> Vec<Record> {
        if level != LogLevel::Info {
            return vec![record];
        }
        if record.message.starts_with("Lock owner: ") {
            self.held = Some(record);
            return Vec::new();
        }
        if !names::is_engine(&record.name) {
            return vec![record];
        }
        let Some(held) = self.held.take() else { return vec![record] };
        if record.message.starts_with("no action. ") || record.message.starts_with("PAUSE: no action") {
            let repeated = deduplicate && self.last_routine.as_ref() == Some(&record.message);
            self.last_routine = Some(record.message.clone());
            return if repeated { Vec::new() } else { vec![record] };
        }
        self.last_routine = None;
        vec![held, record]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn engine(message: &str) -> Record {
        let mut record = Record::internal(LogLevel::Info, message.to_owned());
        record.name = "patroni.ha".to_owned();
        record
    }

    fn printed(messages: &[Record], level: LogLevel, deduplicate: bool) -> Vec<String> {
        let mut thinner = IdleCycleFilter::default();
        let pass = |record: &Record| thinner.pass(record.clone(), level, deduplicate);
        messages.iter().flat_map(pass).map(|record| record.message).collect()
    }

    const OWNER: &str = "Lock owner: n1; I am n1";
    const ROUTINE: &str = "no action. I am (n1), the leader with the lock";

    #[test]
    fn idle_cycle_logs_one_line() {
        let cycle = [engine(OWNER), engine(ROUTINE), engine(OWNER), engine(ROUTINE)];
        assert_eq!(printed(&cycle, LogLevel::Info, false), [ROUTINE, ROUTINE]);
        assert_eq!(printed(&cycle, LogLevel::Info, true), [ROUTINE]);
    }

    #[test]
    fn lock_owner_is_logged_when_the_cycle_acts() {
        let cycle = [engine(OWNER), engine("promoted self"), engine(OWNER), engine(ROUTINE)];
        assert_eq!(printed(&cycle, LogLevel::Info, true), [OWNER, "promoted self", ROUTINE]);
    }

    #[test]
    fn other_components_do_not_interrupt_an_idle_cycle() {
        let mut other = engine("GET /health");
        other.name = "patroni.api".to_owned();
        let cycle = [engine(OWNER), other, engine("PAUSE: no action. I am (n1)")];
        assert_eq!(printed(&cycle, LogLevel::Info, false), ["GET /health", "PAUSE: no action. I am (n1)"]);
    }

    #[test]
    fn debug_level_suppresses_no_lines() {
        let cycle = [engine(OWNER), engine(ROUTINE)];
        assert_eq!(printed(&cycle, LogLevel::Debug, true), [OWNER, ROUTINE]);
    }

    #[test]
    fn non_routine_line_resets_deduplication() {
        let cycle = [engine(OWNER), engine(ROUTINE), engine(OWNER), engine("x"), engine(OWNER), engine(ROUTINE)];
        assert_eq!(printed(&cycle, LogLevel::Info, true), [ROUTINE, OWNER, "x", ROUTINE]);
    }
}
