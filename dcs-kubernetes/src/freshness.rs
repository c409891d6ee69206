//! Decides whether a load can use the watch cache or must query the server.
//!
//! The leader renews the lock in every cycle, and the watch reports each renewal. An event within the last cycle therefore shows that the
//! server is up and the watch is current, and identifies the lock holder:
//!
//! ```text
//!   leader   ── renews ──────────────── renews ──────────────── (the leader or the server fails)
//!                  ╲ watch                  ╲ watch
//!   follower ───────► loads ─────────────────► loads ─────────────────── queries the server
//! ```
//!
//! The cache is used for at most 1.5 cycles after an event, which allows for a late renewal. A node always queries the server when the lock
//! appears free, so a promotion never relies on the cache. The leader sees its own renewals like any other node, and its next renewal
//! proves that nothing has changed.
//!
//! This check covers only the lock. [`crate::verify`] bounds the age of all other cached data.

use std::time::Duration;

use dcs_core::Moment;

/// The minimum time that a watch is given to reach a version that a direct read returned.
const MIN_CATCH_UP_TIME: Duration = Duration::from_secs(2);

/// The state of the watches, and how far the object watch has advanced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct WatchProgress {
    /// Whether both watches are open.
    pub(crate) both_open: bool,
    /// The highest resource version that the object watch has reported.
    pub(crate) version: u64,
    /// When the object watch reached `version`.
    pub(crate) at: Option<Moment>,
}

/// Tracks recent loads and any lag of the object watch that they detected.
#[derive(Debug, Default)]
pub(crate) struct Freshness {
    /// The time of the last load, or `None` if that load failed.
    loaded: Option<Moment>,
    /// If the object watch lags behind the server: the version that it must reach, and when the lag was detected.
    behind: Option<(u64, Moment)>,
}

impl Freshness {
    /// Whether the watch cache is fresh enough. A process that was paused receives buffered, stale events, so a late load queries the
    /// server.
    pub(crate) fn is_fresh(&self, progress: WatchProgress, loop_wait: Duration, now: Moment) -> bool {
        let within = |at: Option<Moment>, bound: Duration| at.is_some_and(|at| now - at <= bound);
        let has_caught_up = self.behind.is_none_or(|(target, _)| progress.version >= target);
        progress.both_open && has_caught_up && within(progress.at, loop_wait * 3 / 2) && within(self.loaded, loop_wait * 2)
    }

    /// Records a successful load.
    pub(crate) fn record_load(&mut self, now: Moment) {
        self.loaded = Some(now);
    }

    /// Marks the cache stale, so the next load queries the API server.
    pub(crate) fn mark_stale(&mut self) {
        self.loaded = None;
    }

    /// Compares `version`, from a direct read, with `watch_version`, and records any lag. Returns `true` if the watch is stalled: it has
    /// still not reached a version that the server had one cycle ago.
    pub(crate) fn is_stalled(&mut self, version: u64, watch_version: u64, loop_wait: Duration, now: Moment) -> bool {
        match self.behind {
            _ if watch_version >= version => self.behind = None,
            Some((target, since)) if watch_version < target && now - since >= loop_wait.max(MIN_CATCH_UP_TIME) => {
                self.behind = None;
                return true;
            }
            Some((target, _)) if watch_version < target => {}
            _ => self.behind = Some((version, now)),
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOOP_WAIT: Duration = Duration::from_secs(10);

    fn at(seconds: u64) -> Moment {
        Moment::from_origin(Duration::from_secs(seconds))
    }

    fn progress(version: u64, seconds: u64) -> WatchProgress {
        WatchProgress { both_open: true, version, at: Some(at(seconds)) }
    }

    fn loaded(seconds: u64) -> Freshness {
        let mut freshness = Freshness::default();
        freshness.record_load(at(seconds));
        freshness
    }

    #[test]
    fn cache_is_stale_after_prolonged_watch_silence() {
        let freshness = loaded(100);
        assert!(freshness.is_fresh(progress(5, 95), LOOP_WAIT, at(110)));
        assert!(!freshness.is_fresh(progress(5, 94), LOOP_WAIT, at(110)));
    }

    #[test]
    fn cache_is_stale_without_open_watch_or_events() {
        let freshness = loaded(100);
        assert!(!freshness.is_fresh(WatchProgress { both_open: false, ..progress(6, 109) }, LOOP_WAIT, at(110)));
        assert!(!freshness.is_fresh(WatchProgress { at: None, ..progress(6, 109) }, LOOP_WAIT, at(110)));
    }

    #[test]
    fn first_late_and_retried_loads_query_the_server() {
        assert!(!Freshness::default().is_fresh(progress(6, 109), LOOP_WAIT, at(110)));
        let mut freshness = loaded(100);
        assert!(freshness.is_fresh(progress(6, 120), LOOP_WAIT, at(120)));
        assert!(!freshness.is_fresh(progress(6, 121), LOOP_WAIT, at(121)), "it was stopped meanwhile");
        freshness.mark_stale();
        assert!(!freshness.is_fresh(progress(6, 109), LOOP_WAIT, at(110)));
    }

    /// A watch that has not caught up after one cycle counts as stalled.
    #[test]
    fn cache_is_stale_until_lagging_watch_catches_up() {
        let mut freshness = loaded(100);
        assert!(!freshness.is_stalled(9, 5, LOOP_WAIT, at(110)));
        freshness.record_load(at(110));
        assert!(!freshness.is_fresh(progress(6, 112), LOOP_WAIT, at(112)));
        assert!(freshness.is_fresh(progress(9, 112), LOOP_WAIT, at(112)), "it came later");
        assert!(!freshness.is_stalled(12, 6, LOOP_WAIT, at(119)), "not yet");
        assert!(freshness.is_stalled(12, 6, LOOP_WAIT, at(120)));

        let mut freshness = loaded(100);
        assert!(!freshness.is_stalled(9, 5, LOOP_WAIT, at(110)));
        // The watch has reached the version from the previous read, so it is making progress.
        assert!(!freshness.is_stalled(12, 9, LOOP_WAIT, at(120)));
        assert!(!freshness.is_stalled(12, 12, LOOP_WAIT, at(131)));
    }
}
