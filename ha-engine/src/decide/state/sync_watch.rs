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
const WHILE_AWAITING: Duration = Duration::from_millis(75);
/// How long the short interval is used. A standby that is far behind takes longer.
const EAGERLY: Duration = Duration::from_secs(2);
/// The normal polling interval.
const USUALLY: Duration = Duration::from_secs(1);
/// How long a standby must be disconnected. Reacting sooner to a flapping link would only shrink the synchronous set.
const GONE: Duration = Duration::from_secs(2);

/// The conditions to monitor. A decision creates it, and each poll updates it.
#[derive(Clone, Debug, PartialEq)]
pub struct SyncWatch {
    /// When it was made.
    pub(crate) since: Moment,
    /// The mode in force.
    pub(crate) mode: SyncMode,
    /// What `/sync` says.
    pub(crate) record: SyncRecord,
    /// `synchronous_standby_names`, as the decision left it.
    pub(crate) text: String,
    /// What is proven.
    pub(crate) proof: Proof,
    /// The standbys whose proof is awaited.
    pub(crate) awaited: Names,
    /// Members that may be synchronous.
    pub(crate) able: Names,
    /// Those of them that streamed.
    pub(crate) streaming: Names,
    /// Since when standbys that commits wait for have been away.
    pub(crate) gone: BTreeMap<String, Moment>,
    /// The names that an outside receiver is known to use.
    pub(crate) distrusted: Names,
    /// Strict mode has no eligible standby, so waiting commits are no news.
    pub(crate) blocked: bool,
    /// How long commits have waited for each standby.
    pub(crate) waits: Waits,
    /// When a standby counts as stalled although no other could replace it.
    pub(crate) limit_without_replacement: Option<Duration>,
}

impl SyncWatch {
    /// The delay before the next poll.
    pub fn pause(&self, now: Moment) -> Duration {
        let eager = !self.awaited.is_empty() && now.saturating_since(self.since) < EAGERLY;
        if eager { WHILE_AWAITING } else { USUALLY }
    }

    /// Processes a sample. Returns whether a cycle should run now.
    pub fn look(&mut self, sample: &SyncSample, now: Moment) -> bool {
        let streams = |name: &str| sample.walsender(name).is_some();
        self.waits.see(sample, now);
        if !self.waits.stalled(sample, &self.able, self.limit_without_replacement, now).is_empty() {
            return true;
        }
        // The value was changed externally, or has just taken effect.
        if sample.names != self.text {
            return true;
        }
        let has_come = |name: &str| streams(name) && !self.streaming.contains(name);
        if self.able.iter().any(|name| has_come(name.as_str())) {
            return true;
        }
        let Ok(names) = StandbyNames::parse(&sample.names) else { return false };
        let is_in_doubt = |name: &str| !self.distrusted.contains(name) && walsenders::doubt(sample, name).is_some();
        if self.record.standbys.iter().any(|name| is_in_doubt(name.as_str())) {
            return true;
        }
        let listed: Names = self.record.standbys.iter().cloned().collect();
        let evidence = Evidence { sample, names: &names, mode: self.mode, listed: &listed, quorum: self.record.quorum };
        if !self.awaited.is_empty() && self.proof.would_grow(&evidence, &self.awaited) {
            return true;
        }
        self.gone.retain(|name, _| !streams(name));
        for name in names.named().iter().filter(|name| !streams(name.as_str())) {
            self.gone.entry(name.as_str().to_lowercase()).or_insert(now);
        }
        sample.commits_wait && !self.blocked && self.gone.values().any(|since| now.saturating_since(*since) >= GONE)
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

    /// A decision on `sample` that awaits `awaited`; `b` and `c` are members.
    fn watch(sample: &SyncSample, awaited: &str) -> SyncWatch {
        let record = SyncRecord { leader: Some(MemberName::from("a")), ..SyncRecord::default() };
        let parsed = StandbyNames::parse(&sample.names).expect("usable");
        let evidence = Evidence { sample, names: &parsed, mode: SyncMode::On, listed: &names(""), quorum: 0 };
        SyncWatch {
            since: at(0),
            mode: SyncMode::On,
            record,
            text: sample.names.clone(),
            proof: Proof::default().after(&evidence, Retention::Keep).0,
            awaited: names(awaited),
            able: names("b c"),
            streaming: sample.walsenders.iter().map(|sender| MemberName::from(sender.application_name.as_str())).collect(),
            gone: BTreeMap::new(),
            distrusted: Names::default(),
            blocked: false,
            waits: Waits::default(),
            limit_without_replacement: None,
        }
    }

    use SyncWord::{Async, Sync};

    #[test]
    fn nothing_happens_while_nothing_happens() {
        let calm = sample("b", &[("b", Sync, 1000), ("c", Async, 900)]);
        let mut watch = watch(&calm, "");
        for second in 0..100 {
            assert!(!watch.look(&calm, at(second * 1000)));
        }
        assert_eq!(watch.pause(at(0)), USUALLY);
    }

    #[test]
    fn a_proof_wakes_the_loop_and_is_awaited_eagerly_for_a_while() {
        let mut watch = watch(&sample("b", &[("b", Sync, 900)]), "b");
        assert_eq!((watch.pause(at(0)), watch.pause(at(2000))), (WHILE_AWAITING, USUALLY));
        assert!(!watch.look(&sample("b", &[("b", Sync, 999)]), at(75)));
        assert!(!watch.look(&sample("b", &[("b", Async, 1000)]), at(150)));
        assert!(watch.look(&sample("b", &[("b", Sync, 1000)]), at(225)));
    }

    #[test]
    fn a_barrier_that_could_not_be_taken_yet_is_taken_as_soon_as_it_can() {
        let mut fresh = sample("b", &[("b", Sync, 900)]);
        fresh.settled = false;
        let mut watch = watch(&fresh, "b");
        assert!(!watch.look(&fresh, at(75)));
        fresh.settled = true;
        assert!(watch.look(&fresh, at(150)));
    }

    #[test]
    fn a_standby_that_is_gone_matters_when_commits_wait_and_it_does_not_come_back_soon() {
        let mut watch = watch(&sample("b", &[("b", Sync, 1000)]), "");
        let mut without = sample("b", &[]);
        assert!(!watch.look(&without, at(1000)));
        assert!(!watch.look(&without, at(9000)), "nobody waits for it");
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

    #[test]
    fn a_member_that_begins_to_stream_wakes_the_loop_and_a_stranger_does_not() {
        let before = sample("b", &[("b", Sync, 1000)]);
        let mut watch = watch(&before, "");
        assert!(!watch.look(&sample("b", &[("b", Sync, 1000), ("x", Async, 1)]), at(1000)));
        assert!(watch.look(&sample("b", &[("b", Sync, 1000), ("C", Async, 1)]), at(2000)));
    }

    #[test]
    fn a_text_that_was_changed_by_hand_wakes_the_loop() {
        let mut watch = watch(&sample("b", &[("b", Sync, 1000)]), "");
        assert!(watch.look(&sample("", &[("b", Async, 1000)]), at(1000)));
    }
}
