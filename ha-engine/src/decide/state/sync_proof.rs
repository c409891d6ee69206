//! Tracks which standbys are proven to have every acknowledged commit.
//!
//! A commit acknowledged under an earlier `synchronous_standby_names` may be missing on the current standbys. After each change,
//! the primary records its position as the barrier. A standby that has flushed the barrier has all earlier commits, and later
//! commits wait under the new value.
//!
//! ```text
//!   text changes ─► every process has read it ─► barrier := flushed position, small WAL record ─► standby ≥ barrier: proven
//! ```

use dcs_core::model::Lsn;

use crate::settings::SyncMode;
use crate::types::sync_names::{Kind, Names, StandbyNames};
use crate::types::sync_sample::{SyncSample, SyncWord};

/// The proven standbys and their barrier. Valid while this server is the primary and the agent runs.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Proof {
    /// The mode and the `synchronous_standby_names` that the proof applies to.
    about: Option<(SyncMode, String)>,
    /// The position that a standby must reach. `None` until the value is in effect.
    barrier: Option<Lsn>,
    /// The standbys that have reached it.
    proven: Names,
}

/// What happens to proven standbys when `synchronous_standby_names` changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Retention {
    /// Standbys that remain listed stay proven, if commits always waited for each of them.
    Keep,
    /// No standby stays proven, because any commit may have skipped any of them.
    Restart,
    /// Standbys that remain listed always stay proven. Tests use this to show that `Restart` is needed.
    #[cfg(test)]
    Careless,
}

impl Retention {
    /// The rule of `mode`.
    pub(crate) fn of(mode: SyncMode) -> Self {
        if mode == SyncMode::Quorum { Self::Restart } else { Self::Keep }
    }
}

/// One sample of the server, with the contents of `/sync`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Evidence<'a> {
    /// What the server shows.
    pub(crate) sample: &'a SyncSample,
    /// Its parsed `synchronous_standby_names`.
    pub(crate) names: &'a StandbyNames,
    /// The mode in force.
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
    /// Whether a listing in `/sync` is proof. It is not in quorum mode, or just after it.
    fn listing_is_proof(&self) -> bool {
        self.mode == SyncMode::On && self.quorum == 0 && waits_for_each(self.names)
    }

    fn proves(&self, name: &str, barrier: Option<Lsn>) -> bool {
        let Some(sender) = self.sample.walsender(name) else { return false };
        if self.listing_is_proof() && self.listed.contains(name) {
            return true;
        }
        let word = if self.mode == SyncMode::Quorum { SyncWord::Quorum } else { SyncWord::Sync };
        // Require a flush at any `synchronous_commit` level, because single sessions may ask for more.
        let position = sender.position(self.sample.level).min(sender.flushed).filter(|_| sender.sync == word);
        matches!((position, barrier), (Some(position), Some(barrier)) if position >= barrier)
    }
}

impl Proof {
    /// The proof after this sample, and whether a barrier was set that idle standbys need a WAL record to reach.
    pub(crate) fn after(&self, evidence: &Evidence<'_>, retention: Retention) -> (Self, bool) {
        let sample = evidence.sample;
        let mut proof = self.clone();
        let named = evidence.names.named();
        let same_mode = self.about.as_ref().is_some_and(|(mode, _)| *mode == evidence.mode);
        let before = self.about.as_ref().and_then(|(_, text)| StandbyNames::parse(text).ok());
        let each = before.as_ref().is_some_and(waits_for_each) && waits_for_each(evidence.names);
        let same_text = self.about.as_ref().is_some_and(|(_, text)| *text == sample.names);
        if !same_mode || !same_text {
            proof.about = Some((evidence.mode, sample.names.clone()));
            proof.barrier = None;
            proof.proven = match retention {
                Retention::Keep if same_mode && each => self.proven.intersection(&named),
                #[cfg(test)]
                Retention::Careless if same_mode => self.proven.intersection(&named),
                _ => Names::default(),
            };
        }
        // A disconnected standby may return under the same name with other data.
        let present: Names = proof.proven.iter().filter(|name| sample.walsender(name.as_str()).is_some()).cloned().collect();
        if present != proof.proven {
            (proof.proven, proof.barrier) = (present, None);
        }
        let taken = proof.barrier.is_none() && sample.settled;
        if taken {
            proof.barrier = Some(sample.flushed);
        }
        for name in named.iter() {
            if evidence.proves(name.as_str(), proof.barrier) {
                proof.proven.insert(name.clone());
            }
        }
        (proof, taken && !named.is_empty())
    }

    /// Whether `text` has been seen in effect in every server process.
    pub(crate) fn is_in_force(&self, text: &str) -> bool {
        self.barrier.is_some() && self.about.as_ref().is_some_and(|(_, about)| about == text)
    }

    /// The standbys that hold every acknowledged commit.
    pub(crate) fn proven(&self) -> &Names {
        &self.proven
    }

    /// Whether `sample` would prove a standby that is not proven yet, or make a barrier possible.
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
                names: &StandbyNames::parse(&sample.names).expect("usable"),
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

    #[test]
    fn a_standby_is_proven_when_it_has_flushed_the_barrier_and_is_waited_for() {
        let (proof, record) = ON.after(&Proof::default(), &sample("b", &[("b", Sync, 990)]));
        assert!(record, "an idle standby needs something to get past the barrier");
        assert_eq!(proof.proven(), &names(""), "it is not far enough");
        let (still, record) = ON.after(&proof, &sample("b", &[("b", Async, 1010)]));
        assert!(!record && still.proven().is_empty(), "nobody waits for it yet");
        let (done, _) = ON.after(&still, &sample("b", &[("B", Sync, 1000)]));
        assert_eq!(done.proven(), &names("b"));
        let mut ahead = sample("b", &[("b", Sync, 1000)]);
        ahead.flushed = Lsn(5000);
        assert_eq!(ON.after(&done, &ahead).0, done, "the barrier stays where it was, and a proven standby proven");
    }

    #[test]
    fn a_standby_that_was_away_has_to_prove_itself_anew() {
        for (case, word, text) in [(ON, Sync, "2 (b,c)"), (QUORUM, Quorum, "ANY 1 (b,c)")] {
            let at = |flushed, senders: &[(&str, SyncWord, u64)]| SyncSample { flushed: Lsn(flushed), ..sample(text, senders) };
            let (proof, _) = case.after(&Proof::default(), &at(1000, &[("b", word, 1000), ("c", word, 1000)]));
            let (lost, record) = case.after(&proof, &at(2000, &[("c", word, 1500)]));
            assert!(record && *lost.proven() == names("c"), "{text}: who stays has been waited for");
            assert_eq!(case.after(&lost, &at(3000, &[("c", word, 1500)])), (lost.clone(), false), "{text}: it is lost once");
            let (back, _) = case.after(&lost, &at(3000, &[("b", word, 1999), ("c", word, 1500)]));
            assert_eq!(back.proven(), &names("c"), "{text}: what it had acknowledged may be gone");
            let (back, _) = case.after(&back, &at(3000, &[("b", word, 2000), ("c", word, 1500)]));
            assert_eq!(back.proven(), &names("b c"), "{text}");
        }
    }

    #[test]
    fn what_is_written_and_not_on_disk_proves_nothing() {
        let mut written = sample("b", &[("b", Sync, 1000)]);
        (written.level, written.walsenders[0].flushed) = (CommitLevel::Write, Some(Lsn(990)));
        let (proof, _) = ON.after(&Proof::default(), &written);
        assert_eq!(proof.proven(), &names(""));
        written.walsenders[0].flushed = Some(Lsn(1000));
        assert_eq!(ON.after(&proof, &written).0.proven(), &names("b"));
    }

    /// Must hold: X23
    #[test]
    fn no_barrier_is_taken_before_every_process_has_read_the_text() {
        let mut fresh = sample("b", &[("b", Sync, 1000)]);
        fresh.settled = false;
        let (proof, record) = ON.after(&Proof::default(), &fresh);
        assert!(!record && proof.proven().is_empty());
        let mut later = sample("b", &[("b", Sync, 1000)]);
        later.flushed = Lsn(1200);
        let (proof, record) = ON.after(&proof, &later);
        assert!(record && proof.proven().is_empty(), "what was committed meanwhile counts");
    }

    #[test]
    fn named_standbys_stay_proven_when_others_come_and_go() {
        let (proof, _) = ON.after(&Proof::default(), &sample("b", &[("b", Sync, 1000)]));
        let (proof, record) = ON.after(&proof, &sample("2 (b,c)", &[("b", Sync, 990), ("c", Sync, 10)]));
        assert!(record && *proof.proven() == names("b"));
        let (proof, _) = ON.after(&proof, &sample("c", &[("b", Async, 2000), ("c", Sync, 1000)]));
        assert_eq!(proof.proven(), &names("c"));
    }

    /// Values that the agent never writes in this mode, set manually.
    #[test]
    fn nobody_stays_proven_whom_commits_may_have_skipped() {
        let both = [("b", Sync, 1000), ("c", Sync, 1000)];
        let (proof, _) = ON.after(&Proof::default(), &sample("2 (b,c)", &both));
        assert_eq!(proof.proven(), &names("b c"));
        let behind = [("b", Sync, 1000), ("c", SyncWord::Potential, 1000)];
        for text in ["b,c", "1 (b,c)", "ANY 1 (b,c)", "2 (b,c,d)", "*"] {
            let mut by_hand = sample(text, &behind);
            by_hand.flushed = Lsn(2000);
            let (loosened, _) = ON.after(&proof, &by_hand);
            assert_eq!(loosened.proven(), &names(""), "{text}");
            let mut tightened = sample("2 (b,c)", &both);
            tightened.flushed = Lsn(3000);
            assert_eq!(ON.after(&loosened, &tightened).0.proven(), &names(""), "{text}, then 2 (b,c) again");
            let listed = Case { mode: SyncMode::On, listed: "b c", quorum: 0 };
            assert_eq!(listed.after(&Proof::default(), &by_hand).0.proven(), &names(""), "{text}: being listed proves nothing");
        }
        assert_eq!(ON.after(&proof, &sample("3 (b,c)", &both)).0.proven(), &names("b c"), "each of them is waited for");
    }

    /// Must hold: X4
    #[test]
    fn in_quorum_mode_every_change_starts_anew() {
        let both = [("b", Quorum, 1000), ("c", Quorum, 10)];
        let (proof, _) = QUORUM.after(&Proof::default(), &sample("ANY 1 (b,c)", &both));
        assert_eq!(proof.proven(), &names("b"), "being listed in /sync proves nothing");
        let (proof, record) = QUORUM.after(&proof, &sample("ANY 1 (b,c,d)", &[("b", Quorum, 999), ("c", Quorum, 1000)]));
        assert!(record && *proof.proven() == names("c"), "b was there before, and may have been skipped");
        let evidence_word = [("b", Sync, 1000)];
        assert_eq!(QUORUM.after(&Proof::default(), &sample("b", &evidence_word)).0.proven(), &names(""), "the text is of the other kind");
    }

    /// Must hold: X6
    #[test]
    fn in_the_named_mode_being_listed_is_proof_unless_it_may_come_from_quorum_mode() {
        let streaming = [("b", Sync, 10)];
        let listed = Case { mode: SyncMode::On, listed: "B", quorum: 0 };
        assert_eq!(listed.after(&Proof::default(), &sample("b", &streaming)).0.proven(), &names("b"));
        let from_quorum = Case { mode: SyncMode::On, listed: "b", quorum: 1 };
        assert_eq!(from_quorum.after(&Proof::default(), &sample("b", &streaming)).0.proven(), &names(""));
        assert_eq!(listed.after(&Proof::default(), &sample("ANY 1 (b)", &streaming)).0.proven(), &names(""));
        assert_eq!(listed.after(&Proof::default(), &sample("c", &streaming)).0.proven(), &names(""), "nobody waits for it");
    }

    #[test]
    fn what_was_proven_in_one_mode_is_not_in_the_other() {
        let (proof, _) = QUORUM.after(&Proof::default(), &sample("ANY 1 (b,c)", &[("b", Quorum, 1000)]));
        assert_eq!(proof.proven(), &names("b"));
        let mut later = sample("b", &[("b", Sync, 1000)]);
        later.flushed = Lsn(2000);
        let switched = Case { mode: SyncMode::On, listed: "", quorum: 0 };
        assert_eq!(switched.after(&proof, &later).0.proven(), &names(""), "c alone may have acknowledged what is between");
    }

    #[test]
    fn everybody_is_nobody_in_particular() {
        let (proof, record) = ON.after(&Proof::default(), &sample("*", &[("b", Sync, 1000)]));
        assert!(proof.proven().is_empty() && !record);
    }
}
