//! Tests the conformance kit: each store flaw must fail the trial that is meant to catch it.

mod harness;
mod store;
mod wrapper;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::conformance::{self, Harness, InProcess, InVirtualTime, Profile};
use dcs_core::memory::{Backup, MAX_VALUE, Server};
use dcs_core::{BoxError, Clock, Entry, KeyValueStore, Timing};
use libtest_mimic::{Arguments, Conclusion, Trial};

use self::harness::flawed;
use self::store::Flaw;

/// Each flaw, and the trial that catches it.
const CAUGHT_BY: &[(Flaw, &str)] = &[
    (Flaw::PrefixWithoutSlash, "k01"),
    (Flaw::TrimsValues, "k02"),
    (Flaw::CachesGets, "k02"),
    (Flaw::IgnoresAbsent, "k03"),
    (Flaw::RevisionCreates, "k03"),
    (Flaw::DeletesUnconditionally, "k04"),
    (Flaw::RestartsRevisions, "k05"),
    (Flaw::WritesInTwoSteps, "k06"),
    (Flaw::TruncatesLargeValues, "k07"),
    (Flaw::HidesUnknownFate, "k08"),
    (Flaw::ReportsErrorsAsLost, "k09"),
    (Flaw::IgnoresDeadlines, "k09"),
    (Flaw::WatchesFromNow, "k10"),
    (Flaw::UnderscoreIsWildcard, "k11"),
    (Flaw::IgnoresCase, "k11"),
    (Flaw::ReadsOnePage, "k12"),
    (Flaw::DeletesOnePage, "k12"),
    (Flaw::BindsNothing, "k20"),
    (Flaw::OverwritesOwnName, "k21"),
    (Flaw::AcquiresInTwoSteps, "k22"),
    (Flaw::RenewsUnconditionally, "k23"),
    (Flaw::RenewsWithoutProof, "k23"),
    (Flaw::RewritesInRenewal, "k24"),
    (Flaw::RenewalIgnoresSeen, "k25"),
    (Flaw::RecreatesInTwoSteps, "k26"),
    (Flaw::RebindsInTwoSteps, "k27"),
    (Flaw::ReleasesUnconditionally, "k28"),
    (Flaw::ReleasesByName, "k28"),
    (Flaw::ReleasesInTwoSteps, "k29"),
    (Flaw::ReleasesAllKeys, "k30"),
    (Flaw::CountsFromTheRequest, "k31"),
    (Flaw::RenewsFromMemory, "k32"),
    (Flaw::CountsFromTheAnswer, "k33"),
    (Flaw::KeepsTheOldBinding, "k34"),
    (Flaw::EndsTheOldHandle, "k35"),
    (Flaw::RenewsWithoutProof, "k36"),
    (Flaw::RoundsTtlDown, "k37"),
];

/// Behaviour that the contract allows, and the trials that must pass with it. No wrapper here has a rollback detector of its own.
const ALLOWED: &[(Flaw, &str)] = &[
    // The wrapper has no `fork`, so this also covers the sharing of such a client.
    (Flaw::None, ""),
    (Flaw::SlowWrites, "a21"),
    (Flaw::ReportsOwnWrites, "a50"),
    (Flaw::ReportsOwnRenewals, "a50"),
    (Flaw::LongAttempts, "a62"),
    (Flaw::RenewsInTwoRequests, "a72"),
];

/// Allowed behaviour, and the trial that fails if the harness claims the optimization nevertheless.
const NOT_OPTIMIZED: &[(Flaw, &str)] = &[(Flaw::ReportsOwnWrites, "a50"), (Flaw::RenewsInTwoRequests, "a72")];

/// Each provided method of `Dcs`, and the trial that catches a wrapper without it.
const FORGOTTEN: &[(&str, &str)] = &[
    ("announce", "p01"),
    ("update_announcement", "p01"),
    ("announcement", "p01"),
    ("set_site", "p02"),
    ("sites", "p02"),
    ("set_failover_to_site", "p02"),
    ("load_with_operation", "p03"),
    ("set_operation", "p03"),
    ("member_name", "p04"),
    ("has_scope", "p04"),
    ("timing", "p04"),
    ("evict_leader", "a79"),
    ("key_value_store", "p05"),
];

fn main() {
    let caught = CAUGHT_BY.iter().map(|&(flaw, trial)| {
        Trial::test(format!("{trial}_catches_{flaw:?}"), move || match run(flaw, trial) {
            Conclusion { num_failed: 1, .. } => Ok(()),
            conclusion => Err(format!("{conclusion:?}").into()),
        })
    });
    let sound = ALLOWED.iter().map(|&(flaw, trials)| {
        Trial::test(format!("a_sound_store_passes_with_{flaw:?}"), move || match run(flaw, trials) {
            Conclusion { num_failed: 0, num_passed: 1.., .. } => Ok(()),
            conclusion => Err(format!("{conclusion:?}").into()),
        })
    });
    let forgotten = FORGOTTEN.iter().map(|&(method, trial)| {
        Trial::test(format!("{trial}_catches_a_wrapper_without_{method}"), move || match run(Flaw::Forgets(method), trial) {
            Conclusion { num_failed: 1, .. } => Ok(()),
            conclusion => Err(format!("{conclusion:?}").into()),
        })
    });
    let complete = Trial::test("complete_wrapper_passes", || match run(Flaw::Forgets("nothing"), "p") {
        Conclusion { num_failed: 0, num_passed: 5, .. } => Ok(()),
        conclusion => Err(format!("{conclusion:?}").into()),
    });
    let declared = Trial::test("declared_missing_feature_is_ignored", || match run(Flaw::DeclaresNoSites, "p") {
        Conclusion { num_failed: 0, num_passed: 4, num_ignored: 1, .. } => Ok(()),
        conclusion => Err(format!("{conclusion:?}").into()),
    });
    let claimed = NOT_OPTIMIZED.iter().map(|&(flaw, trial)| {
        Trial::test(format!("{trial}_checks_a_claimed_optimization"), move || match run_on(flawed(memory(), flaw, true), trial) {
            Conclusion { num_failed: 1, .. } => Ok(()),
            conclusion => Err(format!("{conclusion:?}").into()),
        })
    });
    let undeclared = Trial::test("harness_without_backup_or_declaration_fails", || {
        let harness = InVirtualTime { name: "broken", profile: Profile::default(), found: |clock| WithoutBackup(Memory::new(clock)) };
        match run_on(Arc::new(harness), "a81") {
            Conclusion { num_failed: 1, .. } => Ok(()),
            conclusion => Err(format!("{conclusion:?}").into()),
        }
    });
    let trials = caught.chain(sound).chain(forgotten).chain(claimed).chain([complete, declared, undeclared]);
    libtest_mimic::run(&Arguments::from_args(), trials.collect()).exit();
}

/// Runs the trials whose names start with `prefix` on a store with `flaw`.
fn run(flaw: Flaw, prefix: &str) -> Conclusion {
    run_on(flawed(memory(), flaw, false), prefix)
}

fn run_on(harness: Arc<dyn Harness>, prefix: &str) -> Conclusion {
    let mut trials = conformance::trials(harness);
    trials.retain(|trial| trial.name().starts_with(prefix));
    libtest_mimic::run(&Arguments { test_threads: Some(1), ..Arguments::default() }, trials)
}

fn memory() -> Arc<dyn Harness> {
    let profile = Profile { expiry_granularity: Duration::ZERO, too_large: Some(MAX_VALUE), ..Profile::default() };
    Arc::new(InVirtualTime { name: "broken", profile, found: Memory::new })
}

struct Memory(Arc<Server>, OnceLock<Backup>);

impl Memory {
    fn new(clock: Arc<dyn Clock>) -> Self {
        Self(Server::new(clock), OnceLock::new())
    }
}

#[async_trait]
impl InProcess for Memory {
    fn client(&self, timing: Timing) -> Arc<dyn KeyValueStore> {
        self.0.client(timing)
    }

    fn requests(&self) -> u64 {
        self.0.requests()
    }

    async fn revoke(&self, entry: &Entry) -> Result<(), BoxError> {
        self.0.revoke(entry.handle.as_ref().ok_or("the key is not bound")?);
        Ok(())
    }

    fn back_up(&self) -> Result<(), BoxError> {
        self.1.set(self.0.snapshot()).map_err(|_| "a trial takes one backup".into())
    }

    fn restore(&self) -> Result<(), BoxError> {
        self.0.restore(self.1.get().ok_or("there is no backup")?);
        Ok(())
    }

    fn wipe(&self) -> Result<(), BoxError> {
        self.0.wipe();
        Ok(())
    }
}

/// Implements only the required methods.
struct WithoutBackup(Memory);

#[async_trait]
impl InProcess for WithoutBackup {
    fn client(&self, timing: Timing) -> Arc<dyn KeyValueStore> {
        self.0.client(timing)
    }

    fn requests(&self) -> u64 {
        self.0.requests()
    }

    async fn revoke(&self, entry: &Entry) -> Result<(), BoxError> {
        self.0.revoke(entry).await
    }
}
