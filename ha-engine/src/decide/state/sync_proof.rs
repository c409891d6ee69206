//! Tracks which standbys are proven to have every acknowledged commit.
//!
//! A commit acknowledged under an earlier `synchronous_standby_names` may be missing on the current standbys. After each change,
//! the primary records its position as the barrier. A standby that has flushed the barrier has all earlier commits, and later
//! commits wait under the new value.
//!
//! ```text
//!   value changes ─► every process has loaded it ─► barrier := flushed position, small WAL record ─► standby ≥ barrier: proven
//! ```

use dcs_core::model::Lsn;

use crate::settings::SyncMode;
use crate::types::sync_names::{Kind, Names, StandbyNames};
use crate::types::sync_sample::{SyncSample, SyncWord};

/// The proven standbys and their barrier. Valid while this server is the primary and the agent runs.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Proof {
    /// The mode and the `synchronous_standby_names` that the proof applies to.
    applies_to: Option<(SyncMode, String)>,
    /// The position that a standby must reach. `None` until the value is in effect.
    barrier: Option<Lsn>,
    /// The standbys that have reached the barrier.
    proven: Names,
}

/// The rule for proven standbys when `synchronous_standby_names` changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Retention {
    /// Standbys that remain listed stay proven, if commits always waited for each of them.
    Keep,
    /// No standby stays proven, because any commit may have skipped any of them.
    Restart,
    /// Standbys that remain listed always stay proven. Tests use this to show that `Restart` is needed.
    #[cfg(test)]
    AlwaysKeep,
}

impl Retention {
    /// Returns the rule for `mode`.
    pub(crate) fn of(mode: SyncMode) -> Self {
        if mode == SyncMode::Quorum { Self::Restart } else { Self::Keep }
    }
}

/// One sample of the server, with the contents of `/sync`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Evidence<'a> {
    /// The sampled state of the server.
    pub(crate) sample: &'a SyncSample,
    /// The sample's parsed `synchronous_standby_names`.
    pub(crate) names: &'a StandbyNames,
    /// The current synchronous mode.
    pub(crate) mode: SyncMode,
    /// The standbys in `/sync`.
    pub(crate) listed: &'a Names,
    /// The quorum in `/sync`.
    pub(crate) quorum: u64,
}

/// Whether commits wait for every listed standby. An operator may have set the value.
pub(crate) fn waits_for_each(names: &StandbyNames) -> bool {
    names.kind == Kind::Priority && !names.everybody && names.number >= names.names.len()
}

impl Evidence<'_> {
    /// Whether a listing in `/sync` proves a standby. It does not in quorum mode, or just after a switch from that mode.
    fn listing_is_proof(&self) -> bool {
        self.mode == SyncMode::On && self.quorum == 0 && waits_for_each(self.names)
    }

    fn proves(&self, name: &str, barrier: Option<Lsn>) -> bool {
        let Some(sender) = self.sample.walsender(name) else { return false };
        if self.listing_is_proof() && self.listed.contains(name) {
            return true;
        }
        let required_state = if self.mode == SyncMode::Quorum { SyncWord::Quorum } else { SyncWord::Sync };
        // Require a flush at any `synchronous_commit` level, because individual sessions may set a stricter one.
        let position = sender.position(self.sample.level).min(sender.flushed).filter(|_| sender.sync == required_state);
        matches!((position, barrier), (Some(position), Some(barrier)) if position >= barrier)
    }
}

impl Proof {
    /// Returns the proof after this sample, and whether idle standbys need a WAL record to reach a newly set barrier.
    pub(crate) fn after(&self, evidence: &Evidence<'_>, retention: Retention) -> (Self, bool) {
        let sample = evidence.sample;
        let mut proof = self.clone();
        let named = evidence.names.named();
        let same_mode = self.applies_to.as_ref().is_some_and(|(mode, _)| *mode == evidence.mode);
        let before = self.applies_to.as_ref().and_then(|(_, text)| StandbyNames::parse(text).ok());
        let waits_for_all = before.as_ref().is_some_and(waits_for_each) && waits_for_each(evidence.names);
        let same_text = self.applies_to.as_ref().is_some_and(|(_, text)| *text == sample.names);
        if !same_mode || !same_text {
            proof.applies_to = Some((evidence.mode, sample.names.clone()));
            proof.barrier = None;
            proof.proven = match retention {
                Retention::Keep if same_mode && waits_for_all => self.proven.intersection(&named),
                #[cfg(test)]
                Retention::AlwaysKeep if same_mode => self.proven.intersection(&named),
                _ => Names::default(),
            };
        }
        // A disconnected standby may return under the same name with other data.
        let present: Names = proof.proven.iter().filter(|name| sample.walsender(name.as_str()).is_some()).cloned().collect();
        if present != proof.proven {
            (proof.proven, proof.barrier) = (present, None);
        }
        let sets_barrier = proof.barrier.is_none() && sample.settled;
        if sets_barrier {
            proof.barrier = Some(sample.flushed);
        }
        for name in named.iter() {
            if evidence.proves(name.as_str(), proof.barrier) {
                proof.proven.insert(name.clone());
            }
        }
        (proof, sets_barrier && !named.is_empty())
    }

    /// Whether `text` has been seen in effect in every server process.
    pub(crate) fn is_in_force(&self, text: &str) -> bool {
        self.barrier.is_some() && self.applies_to.as_ref().is_some_and(|(_, applies_to)| applies_to == text)
    }

    /// Returns the standbys that have every acknowledged commit.
    pub(crate) fn proven(&self) -> &Names {
        &self.proven
    }

    /// Whether `evidence` would prove one of the `awaited` standbys, or would allow a barrier to be set.
    pub(crate) fn would_grow(&self, evidence: &Evidence<'_>, awaited: &Names) -> bool {
        if self.barrier.is_none() {
            return evidence.sample.settled;
        }
        awaited.iter().any(|name| !self.proven.contains(name.as_str()) && evidence.proves(name.as_str(), self.barrier))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::sync::testing::{names, sample};
    use crate::types::sync_sample::CommitLevel;

    struct Case<'a> {
        mode: SyncMode,
        listed: &'a str,
        quorum: u64,
    }

    impl Case<'_> {
        fn after(&self, proof: &Proof, sample: &SyncSample) -> (Proof, bool) {
            let evidence = Evidence {
                sample,
                names: &StandbyNames::parse(&sample.names).expect("valid synchronous_standby_names"),
                mode: self.mode,
                listed: &names(self.listed),
                quorum: self.quorum,
            };
            proof.after(&evidence, Retention::of(self.mode))
        }
    }

    const ON: Case<'_> = Case { mode: SyncMode::On, listed: "", quorum: 0 };
    const QUORUM: Case<'_> = Case { mode: SyncMode::Quorum, listed: "b c", quorum: 1 };

    use SyncWord::{Async, Quorum, Sync};

    /// Commits must also be waiting for the standby.
    #[test]
    fn sync_standby_is_proven_after_flushing_barrier() {
        let (proof, record) = ON.after(&Proof::default(), &sample("b", &[("b", Sync, 990)]));
        assert!(record, "an idle standby needs a WAL record to reach the barrier");
        assert_eq!(proof.proven(), &names(""), "the standby has not flushed the barrier");
        let (still, record) = ON.after(&proof, &sample("b", &[("b", Async, 1010)]));
        assert!(!record && still.proven().is_empty(), "commits do not wait for the standby yet");
        let (done, _) = ON.after(&still, &sample("b", &[("B", Sync, 1000)]));
        assert_eq!(done.proven(), &names("b"));
        let mut ahead = sample("b", &[("b", Sync, 1000)]);
        ahead.flushed = Lsn(5000);
        assert_eq!(ON.after(&done, &ahead).0, done, "the barrier does not move, and the standby stays proven");
    }

    #[test]
    fn reconnected_standby_must_be_proven_again() {
        for (case, state, text) in [(ON, Sync, "2 (b,c)"), (QUORUM, Quorum, "ANY 1 (b,c)")] {
            let at = |flushed, senders: &[(&str, SyncWord, u64)]| SyncSample { flushed: Lsn(flushed), ..sample(text, senders) };
            let (proof, _) = case.after(&Proof::default(), &at(1000, &[("b", state, 1000), ("c", state, 1000)]));
            let (lost, record) = case.after(&proof, &at(2000, &[("c", state, 1500)]));
            assert!(record && *lost.proven() == names("c"), "{text}: the connected standby stays proven");
            assert_eq!(
                case.after(&lost, &at(3000, &[("c", state, 1500)])),
                (lost.clone(), false),
                "{text}: the barrier is reset only once"
            );
            let (back, _) = case.after(&lost, &at(3000, &[("b", state, 1999), ("c", state, 1500)]));
            assert_eq!(back.proven(), &names("c"), "{text}: b may have lost WAL that it had acknowledged");
            let (back, _) = case.after(&back, &at(3000, &[("b", state, 2000), ("c", state, 1500)]));
            assert_eq!(back.proven(), &names("b c"), "{text}");
        }
    }

    #[test]
    fn unflushed_wal_does_not_prove_standby() {
        let mut written = sample("b", &[("b", Sync, 1000)]);
        (written.level, written.walsenders[0].flushed) = (CommitLevel::Write, Some(Lsn(990)));
        let (proof, _) = ON.after(&Proof::default(), &written);
        assert_eq!(proof.proven(), &names(""));
        written.walsenders[0].flushed = Some(Lsn(1000));
        assert_eq!(ON.after(&proof, &written).0.proven(), &names("b"));
    }

    /// Must hold: X23
    #[test]
    fn barrier_waits_until_every_process_loads_value() {
        let mut fresh = sample("b", &[("b", Sync, 1000)]);
        fresh.settled = false;
        let (proof, record) = ON.after(&Proof::default(), &fresh);
        assert!(!record && proof.proven().is_empty());
        let mut later = sample("b", &[("b", Sync, 1000)]);
        later.flushed = Lsn(1200);
        let (proof, record) = ON.after(&proof, &later);
        assert!(record && proof.proven().is_empty(), "the barrier covers the commits made in the meantime");
    }

    #[test]
    fn listed_standby_stays_proven_when_list_changes() {
        let (proof, _) = ON.after(&Proof::default(), &sample("b", &[("b", Sync, 1000)]));
        let (proof, record) = ON.after(&proof, &sample("2 (b,c)", &[("b", Sync, 990), ("c", Sync, 10)]));
        assert!(record && *proof.proven() == names("b"));
        let (proof, _) = ON.after(&proof, &sample("c", &[("b", Async, 2000), ("c", Sync, 1000)]));
        assert_eq!(proof.proven(), &names("c"));
    }

    /// An operator sets values that the agent never writes in this mode, and under which commits may skip a standby.
    #[test]
    fn value_that_can_skip_standbys_clears_proof() {
        let both = [("b", Sync, 1000), ("c", Sync, 1000)];
        let (proof, _) = ON.after(&Proof::default(), &sample("2 (b,c)", &both));
        assert_eq!(proof.proven(), &names("b c"));
        let behind = [("b", Sync, 1000), ("c", SyncWord::Potential, 1000)];
        for text in ["b,c", "1 (b,c)", "ANY 1 (b,c)", "2 (b,c,d)", "*"] {
            let mut manual = sample(text, &behind);
            manual.flushed = Lsn(2000);
            let (loosened, _) = ON.after(&proof, &manual);
            assert_eq!(loosened.proven(), &names(""), "{text}");
            let mut tightened = sample("2 (b,c)", &both);
            tightened.flushed = Lsn(3000);
            assert_eq!(ON.after(&loosened, &tightened).0.proven(), &names(""), "{text}, then 2 (b,c) again");
            let listed = Case { mode: SyncMode::On, listed: "b c", quorum: 0 };
            assert_eq!(listed.after(&Proof::default(), &manual).0.proven(), &names(""), "{text}: a listing in /sync is no proof");
        }
        assert_eq!(ON.after(&proof, &sample("3 (b,c)", &both)).0.proven(), &names("b c"), "commits wait for both standbys");
    }

    /// Must hold: X4
    #[test]
    fn quorum_mode_restarts_proof_on_every_change() {
        let both = [("b", Quorum, 1000), ("c", Quorum, 10)];
        let (proof, _) = QUORUM.after(&Proof::default(), &sample("ANY 1 (b,c)", &both));
        assert_eq!(proof.proven(), &names("b"), "a listing in /sync is no proof");
        let (proof, record) = QUORUM.after(&proof, &sample("ANY 1 (b,c,d)", &[("b", Quorum, 999), ("c", Quorum, 1000)]));
        assert!(record && *proof.proven() == names("c"), "b was proven before, but commits may have skipped it");
        let priority_standby = [("b", Sync, 1000)];
        assert_eq!(QUORUM.after(&Proof::default(), &sample("b", &priority_standby)).0.proven(), &names(""), "the value is not a quorum");
    }

    /// A listing that may be left over from quorum mode is no proof.
    /// Must hold: X6
    #[test]
    fn sync_key_listing_is_proof_in_priority_mode() {
        let streaming = [("b", Sync, 10)];
        let listed = Case { mode: SyncMode::On, listed: "B", quorum: 0 };
        assert_eq!(listed.after(&Proof::default(), &sample("b", &streaming)).0.proven(), &names("b"));
        let from_quorum = Case { mode: SyncMode::On, listed: "b", quorum: 1 };
        assert_eq!(from_quorum.after(&Proof::default(), &sample("b", &streaming)).0.proven(), &names(""));
        assert_eq!(listed.after(&Proof::default(), &sample("ANY 1 (b)", &streaming)).0.proven(), &names(""));
        assert_eq!(listed.after(&Proof::default(), &sample("c", &streaming)).0.proven(), &names(""), "commits do not wait for b");
    }

    #[test]
    fn mode_change_clears_proof() {
        let (proof, _) = QUORUM.after(&Proof::default(), &sample("ANY 1 (b,c)", &[("b", Quorum, 1000)]));
        assert_eq!(proof.proven(), &names("b"));
        let mut later = sample("b", &[("b", Sync, 1000)]);
        later.flushed = Lsn(2000);
        let switched = Case { mode: SyncMode::On, listed: "", quorum: 0 };
        assert_eq!(switched.after(&proof, &later).0.proven(), &names(""), "only c may have acknowledged the commits in between");
    }

    #[test]
    fn wildcard_proves_no_standby() {
        let (proof, record) = ON.after(&Proof::default(), &sample("*", &[("b", Sync, 1000)]));
        assert!(proof.proven().is_empty() && !record);
    }
}
