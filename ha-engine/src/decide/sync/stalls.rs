//! Detects standbys that stay connected but stop acknowledging while commits wait.
//!
//! PostgreSQL itself waits for `wal_sender_timeout`. A stalled standby is treated as disconnected, so the usual order of changes
//! to `/sync` and `synchronous_standby_names` replaces it.

use std::time::Duration;

use dcs_core::model::Lsn;

use super::eligible;
use crate::decide::cycle::Cycle;
use crate::decide::journal::Rule;
use crate::types::sync_names::Names;
use crate::types::sync_sample::SyncSample;

/// Returns the members that may be synchronous and have not stalled.
pub(super) fn available_candidates(c: &Cycle<'_>) -> Names {
    let members = super::receivers::members(c);
    eligible::sync_candidates(&members, c.me())
        .map(|member| member.name.clone())
        .filter(|name| !c.state.stalls.bars(name.as_str()))
        .collect()
}

/// Returns how long commits wait for a stalled standby that has no replacement. In strict mode there is no limit.
///
/// Time during which this primary itself was cut off does not count. TCP's backoff can double that time before the standbys receive WAL
/// again, and an empty `/sync` would prevent a failover.
pub(super) fn limit_without_replacement(c: &mut Cycle<'_>) -> Option<Duration> {
    let policy = c.cfg.health();
    if !policy.detects_hangs || c.cfg.synchronous_mode_strict {
        return None;
    }
    if let Some(cut_off_at) = c.state.cluster.cut_off_at
        && c.obs.cycle_started < cut_off_at + policy.hang_timeout
    {
        c.wake_at(cut_off_at + policy.hang_timeout);
        // The limit stays finite, because the store may be permanently slow.
        return Some(policy.hang_timeout * 2 + c.cfg.retry_timeout);
    }
    Some(policy.hang_timeout)
}

/// Bars the standbys that have stalled, and readmits those that have caught up.
pub(super) fn check(c: &mut Cycle<'_>, sample: &SyncSample) {
    let is_behind = |name: &str, goal: Lsn| sample.walsender(name).is_some_and(|sender| sender.position(sample.level) < Some(goal));
    c.state.stalls.barred.retain(|name, goal| is_behind(name, *goal));
    // The sample was taken at the start of the cycle, however long the decision takes.
    c.state.stalls.waits.observe(sample, c.obs.cycle_started);
    let limit = limit_without_replacement(c);
    let stalled = c.state.stalls.waits.stalled(sample, &available_candidates(c), limit, c.obs.cycle_started);
    for name in stalled.iter() {
        let message =
            format!("{name} cannot be a synchronous standby until it has caught up: it stopped acknowledging while commits waited");
        c.warn_status(Rule::SyncRefused, message);
        c.state.stalls.barred.insert(name.as_str().to_lowercase(), sample.flushed);
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::letters;
    use super::*;
    use crate::decide::state::walsenders::Waits;
    use crate::types::sync_sample::{CommitLevel, SyncWord, Walsender};
    use dcs_core::Moment;

    #[test]
    fn stall_requires_waiting_commits_and_no_progress() {
        // The positions of `b` and `c` in each second, for a primary that is at 100.
        type Positions = fn(u64) -> [u64; 2];
        let cases: [(&str, bool, Positions, u64, &str); 7] = [
            ("frozen", true, |_| [50, 100], 2, "b"),
            ("not long enough", true, |_| [50, 100], 1, ""),
            ("slow", true, |second| [50 + second, 100], 20, ""),
            ("no commit waits", false, |_| [50, 100], 20, ""),
            ("no replacement", true, |_| [50, 50], 9, ""),
            ("the other standby is stalled at a later position", true, |_| [50, 60], 9, ""),
            ("no replacement for too long", true, |_| [50, 50], 10, "bc"),
        ];
        for (case, commits_wait, positions, seconds, expected) in cases {
            let (mut waits, mut stalled) = (Waits::default(), Names::default());
            for second in 0..=seconds {
                let sender = |(name, at): (&str, u64)| {
                    let at = Some(Lsn(at));
                    Walsender { application_name: name.to_owned(), sync: SyncWord::Async, written: at, flushed: at, replayed: at }
                };
                let walsenders = ["B", "c"].into_iter().zip(positions(second)).map(sender).collect();
                let sample = SyncSample { flushed: Lsn(100), commits_wait, walsenders, ..SyncSample::default() };
                let now = Moment::from_origin(Duration::from_secs(second));
                waits.observe(&sample, now);
                stalled = waits.stalled(&sample, &letters("bc"), Some(Duration::from_secs(10)), now);
            }
            assert_eq!(stalled, letters(expected), "{case}");
        }
    }

    #[test]
    fn replay_conflict_under_remote_apply_is_not_a_stall() {
        for (flushed, expected) in [(100, ""), (50, "b")] {
            let (at, replayed) = (Some(Lsn(flushed)), Some(Lsn(50)));
            let walsenders = vec![Walsender { application_name: "b".to_owned(), sync: SyncWord::Sync, written: at, flushed: at, replayed }];
            let sample =
                SyncSample { level: CommitLevel::Apply, flushed: Lsn(100), commits_wait: true, walsenders, ..SyncSample::default() };
            let (mut waits, limit) = (Waits::default(), Duration::from_secs(10));
            waits.observe(&sample, Moment::ZERO);
            assert_eq!(waits.stalled(&sample, &letters("b"), Some(limit), Moment::ZERO + limit), letters(expected));
        }
    }
}
