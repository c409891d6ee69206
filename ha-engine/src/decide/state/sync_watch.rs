//! Conditions among the standbys that make a leader run its next cycle early.

use std::collections::BTreeMap;
use std::time::Duration;

use dcs_core::Moment;
use dcs_core::model::SyncRecord;

use super::sync_proof::{Evidence, Proof};
use super::walsenders::{self, Waits};
use crate::settings::SyncMode;
use crate::types::sync_names::{Names, StandbyNames};
use crate::types::sync_sample::SyncSample;

/// The polling interval while a proof is pending.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(75);
/// How long the short interval is used. A standby that is far behind needs longer to be proven.
const FAST_POLL_PERIOD: Duration = Duration::from_secs(2);
/// The normal polling interval.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a standby must be disconnected to wake the loop. Reacting sooner to a flapping link would only shrink the synchronous set.
const DISCONNECT_GRACE: Duration = Duration::from_secs(2);

/// The conditions to monitor. A decision creates it, and each poll updates it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct SyncWatch {
    /// The creation time of the watch.
    pub(crate) since: Moment,
    /// The current synchronous mode.
    pub(crate) mode: SyncMode,
    /// The contents of `/sync`.
    pub(crate) record: SyncRecord,
    /// `synchronous_standby_names`, as the decision left it.
    pub(crate) text: String,
    /// The proven standbys and their barrier.
    pub(crate) proof: Proof,
    /// The standbys whose proof is awaited.
    pub(crate) awaited: Names,
    /// The members that may become synchronous standbys.
    pub(crate) eligible: Names,
    /// The members in `eligible` that were streaming at the time of the decision.
    pub(crate) streaming: Names,
    /// The disconnected standbys that commits wait for, each with the time when it was first missing.
    pub(crate) disconnected_since: BTreeMap<String, Moment>,
    /// The names that an outside receiver is known to use.
    pub(crate) distrusted: Names,
    /// Whether strict mode has no eligible standby. Waiting commits are then expected, and do not wake the loop.
    pub(crate) blocked: bool,
    /// The time for which commits have waited for each standby.
    pub(crate) waits: Waits,
    /// The timeout after which a standby counts as stalled although no other standby could replace it.
    pub(crate) limit_without_replacement: Option<Duration>,
}

impl SyncWatch {
    /// Returns the delay before the next poll.
    pub(crate) fn pause(&self, now: Moment) -> Duration {
        let polls_fast = !self.awaited.is_empty() && now.saturating_since(self.since) < FAST_POLL_PERIOD;
        if polls_fast { FAST_POLL_INTERVAL } else { POLL_INTERVAL }
    }

    /// Processes a sample. Returns whether a cycle should run now.
    pub(crate) fn look(&mut self, sample: &SyncSample, now: Moment) -> bool {
        let streams = |name: &str| sample.walsender(name).is_some();
        self.waits.observe(sample, now);
        if !self.waits.stalled(sample, &self.eligible, self.limit_without_replacement, now).is_empty() {
            return true;
        }
        // The value was changed externally, or has just taken effect.
        if sample.names != self.text {
            return true;
        }
        let has_connected = |name: &str| streams(name) && !self.streaming.contains(name);
        if self.eligible.iter().any(|name| has_connected(name.as_str())) {
            return true;
        }
        let Ok(names) = StandbyNames::parse(&sample.names) else { return false };
        let is_suspect = |name: &str| !self.distrusted.contains(name) && walsenders::distrust_reason(sample, name).is_some();
        if self.record.standbys.iter().any(|name| is_suspect(name.as_str())) {
            return true;
        }
        let listed: Names = self.record.standbys.iter().cloned().collect();
        let evidence = Evidence { sample, names: &names, mode: self.mode, listed: &listed, quorum: self.record.quorum };
        if !self.awaited.is_empty() && self.proof.would_grow(&evidence, &self.awaited) {
            return true;
        }
        self.disconnected_since.retain(|name, _| !streams(name));
        for name in names.named().iter().filter(|name| !streams(name.as_str())) {
            self.disconnected_since.entry(name.as_str().to_lowercase()).or_insert(now);
        }
        sample.commits_wait
            && !self.blocked
            && self.disconnected_since.values().any(|since| now.saturating_since(*since) >= DISCONNECT_GRACE)
    }
}

#[cfg(test)]
mod tests {
    use dcs_core::model::MemberName;

    use super::*;
    use crate::decide::state::sync_proof::Retention;
    use crate::decide::sync::testing::{names, sample};
    use crate::types::sync_sample::SyncWord;

    fn at(milliseconds: u64) -> Moment {
        Moment::from_origin(Duration::from_millis(milliseconds))
    }

    /// Returns the watch of a decision on `sample` that awaits the proof of `awaited`. `b` and `c` are members.
    fn watch(sample: &SyncSample, awaited: &str) -> SyncWatch {
        let record = SyncRecord { leader: Some(MemberName::from("a")), ..SyncRecord::default() };
        let parsed = StandbyNames::parse(&sample.names).expect("valid synchronous_standby_names");
        let evidence = Evidence { sample, names: &parsed, mode: SyncMode::On, listed: &names(""), quorum: 0 };
        SyncWatch {
            since: at(0),
            mode: SyncMode::On,
            record,
            text: sample.names.clone(),
            proof: Proof::default().after(&evidence, Retention::Keep).0,
            awaited: names(awaited),
            eligible: names("b c"),
            streaming: sample.walsenders.iter().map(|sender| MemberName::from(sender.application_name.as_str())).collect(),
            disconnected_since: BTreeMap::new(),
            distrusted: Names::default(),
            blocked: false,
            waits: Waits::default(),
            limit_without_replacement: None,
        }
    }

    use SyncWord::{Async, Sync};

    #[test]
    fn unchanged_sample_does_not_wake_loop() {
        let steady = sample("b", &[("b", Sync, 1000), ("c", Async, 900)]);
        let mut watch = watch(&steady, "");
        for second in 0..100 {
            assert!(!watch.look(&steady, at(second * 1000)));
        }
        assert_eq!(watch.pause(at(0)), POLL_INTERVAL);
    }

    /// While the proof is pending, the short polling interval applies for a limited time.
    #[test]
    fn newly_proven_standby_wakes_loop() {
        let mut watch = watch(&sample("b", &[("b", Sync, 900)]), "b");
        assert_eq!((watch.pause(at(0)), watch.pause(at(2000))), (FAST_POLL_INTERVAL, POLL_INTERVAL));
        assert!(!watch.look(&sample("b", &[("b", Sync, 999)]), at(75)));
        assert!(!watch.look(&sample("b", &[("b", Async, 1000)]), at(150)));
        assert!(watch.look(&sample("b", &[("b", Sync, 1000)]), at(225)));
    }

    #[test]
    fn loop_wakes_once_barrier_can_be_set() {
        let mut fresh = sample("b", &[("b", Sync, 900)]);
        fresh.settled = false;
        let mut watch = watch(&fresh, "b");
        assert!(!watch.look(&fresh, at(75)));
        fresh.settled = true;
        assert!(watch.look(&fresh, at(150)));
    }

    /// The standby must stay disconnected for `DISCONNECT_GRACE`, so a flapping connection does not wake the loop.
    #[test]
    fn disconnected_standby_wakes_loop_when_commits_wait() {
        let mut watch = watch(&sample("b", &[("b", Sync, 1000)]), "");
        let mut without = sample("b", &[]);
        assert!(!watch.look(&without, at(1000)));
        assert!(!watch.look(&without, at(9000)), "no commit waits for the standby");
        without.commits_wait = true;
        assert!(watch.look(&without, at(9100)));

        let mut flapping = self::watch(&sample("b", &[("b", Sync, 1000)]), "");
        assert!(!flapping.look(&without, at(1000)));
        let mut back = sample("b", &[("b", Sync, 1000)]);
        back.commits_wait = true;
        assert!(!flapping.look(&back, at(2000)));
        assert!(!flapping.look(&without, at(3000)));
        assert!(!flapping.look(&without, at(4999)));
        assert!(flapping.look(&without, at(5000)));
    }

    /// A connection that does not belong to a member is ignored.
    #[test]
    fn newly_streaming_member_wakes_loop() {
        let before = sample("b", &[("b", Sync, 1000)]);
        let mut watch = watch(&before, "");
        assert!(!watch.look(&sample("b", &[("b", Sync, 1000), ("x", Async, 1)]), at(1000)));
        assert!(watch.look(&sample("b", &[("b", Sync, 1000), ("C", Async, 1)]), at(2000)));
    }

    #[test]
    fn manually_changed_standby_names_wake_loop() {
        let mut watch = watch(&sample("b", &[("b", Sync, 1000)]), "");
        assert!(watch.look(&sample("", &[("b", Async, 1000)]), at(1000)));
    }
}
