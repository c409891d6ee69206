//! The log clock, on which leases are measured. It advances while there is a leader and through a short election, never goes back, and is
//! independent of wall clocks. It never runs faster than real time, so a lease lasts at least as long as its holder counts on.

use std::time::Duration;

use dcs_core::Moment;

/// The longest time without a new entry that a new leader adds to the clock. After a longer outage it adds nothing, so that all clients
/// can renew their leases before any expires.
const SHORT_ELECTION: Duration = Duration::from_secs(4);

/// The leader's running clock. The log persists the clock's value: every entry carries the time at which it was proposed.
#[derive(Debug, Default)]
pub(super) struct LogClock {
    running: Option<Running>,
    applied: Option<Applied>,
}

/// An entry index and a time by which this node had applied the entry. The leader timestamped the entry before that time.
#[derive(Clone, Copy, Debug)]
struct Applied {
    index: u64,
    by: Moment,
}

#[derive(Debug)]
struct Running {
    term: u64,
    /// The time of the last entry of the log when this node became the leader.
    base_ms: u64,
    since: Moment,
    /// The latest timestamp that was assigned to an entry.
    last_ms: u64,
}

impl LogClock {
    /// Notes that the entry `index` was applied before `now`.
    pub(super) fn record_applied(&mut self, index: u64, now: Moment) {
        if self.applied.is_none_or(|applied| applied.index != index) {
            self.applied = Some(Applied { index, by: now });
        }
    }

    /// Continues from `base_ms`, the latest time in the log. `newest` is the last applied entry, unless a later one has a time.
    pub(super) fn start(&mut self, term: u64, base_ms: u64, newest: Option<u64>, now: Moment) {
        let applied = self.applied.filter(|applied| Some(applied.index) == newest && now.saturating_since(applied.by) <= SHORT_ELECTION);
        let since = applied.map_or(now, |applied| applied.by.min(now));
        self.running = Some(Running { term, base_ms, since, last_ms: base_ms });
    }

    pub(super) fn stop(&mut self) {
        self.running = None;
    }

    pub(super) fn runs_in(&self, term: u64) -> bool {
        self.running.as_ref().is_some_and(|running| running.term == term)
    }

    /// Returns the timestamp for a new entry, or `None` if this node is not the leader.
    pub(super) fn stamp(&mut self, now: Moment) -> Option<u64> {
        let running = self.running.as_mut()?;
        let passed = u64::try_from((now - running.since).as_millis()).unwrap_or(u64::MAX);
        running.last_ms = running.last_ms.max(running.base_ms.saturating_add(passed));
        Some(running.last_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_leader_adds_only_short_elections_to_clock() {
        let at = |millis| Moment::ZERO + Duration::from_millis(millis);
        for (newest, elected_ms, expected) in
            [(Some(7), 2500, 51_500), (Some(7), 5001, 50_000), (Some(8), 2500, 50_000), (None, 2500, 50_000)]
        {
            let mut clock = LogClock::default();
            clock.record_applied(6, at(0));
            clock.record_applied(7, at(1000));
            clock.record_applied(7, at(2000));
            clock.start(2, 50_000, newest, at(elected_ms));
            assert_eq!(clock.stamp(at(elected_ms)), Some(expected), "{newest:?} at {elected_ms} ms");
        }
    }
}
