//! Tests the conformance kit: each store flaw must fail the trial that is meant to catch it.

mod store;
mod wrapper;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::adapter::KeyValueDcs;
use dcs_core::conformance::{self, Feature, Harness, InProcess, InVirtualTime, Link, Need, Outside, Profile, Stage, Who};
use dcs_core::keys::ClusterPath;
use dcs_core::memory::{MAX_VALUE, Server};
use dcs_core::{BoxError, Clock, Dcs, Entry, KeyValueStore, Timing};
use libtest_mimic::{Arguments, Conclusion, Trial};

use self::store::{Broken, Flaw};
use self::wrapper::Forgetful;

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
];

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
];

fn main() {
    let caught = CAUGHT_BY.iter().map(|&(flaw, trial)| {
        Trial::test(format!("{trial}_catches_{flaw:?}"), move || match run(flaw, trial) {
            Conclusion { num_failed: 1, .. } => Ok(()),
            conclusion => Err(format!("{conclusion:?}").into()),
        })
    });
    // The wrapper has no `fork`, so these also cover the sharing of such a client.
    let sound = [(Flaw::None, ""), (Flaw::SlowWrites, "a21")].map(|(flaw, trials)| {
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
        Conclusion { num_failed: 0, num_passed: 4, .. } => Ok(()),
        conclusion => Err(format!("{conclusion:?}").into()),
    });
    let declared = Trial::test("declared_missing_feature_is_ignored", || match run(Flaw::DeclaresNoSites, "p") {
        Conclusion { num_failed: 0, num_passed: 3, num_ignored: 1, .. } => Ok(()),
        conclusion => Err(format!("{conclusion:?}").into()),
    });
    libtest_mimic::run(&Arguments::from_args(), caught.chain(sound).chain(forgotten).chain([complete, declared]).collect()).exit();
}

/// Runs the trials whose names start with `prefix` on a store with `flaw`.
fn run(flaw: Flaw, prefix: &str) -> Conclusion {
    let profile = Profile { expiry_granularity: Duration::ZERO, too_large: Some(MAX_VALUE), ..Profile::default() };
    let memory = InVirtualTime { name: "broken", profile, found: |clock| Memory(Server::new(clock)) };
    let mut trials = conformance::trials(Arc::new(Flawed(Arc::new(memory) as Arc<dyn Harness>, flaw)));
    trials.retain(|trial| trial.name().starts_with(prefix));
    libtest_mimic::run(&Arguments { test_threads: Some(1), ..Arguments::default() }, trials)
}

struct Memory(Arc<Server>);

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
}

/// A harness or a stage whose clients have a flaw. The flaw is on the client's side of the link, as in a real backend.
struct Flawed<T>(T, Flaw);

#[async_trait]
impl Harness for Flawed<Arc<dyn Harness>> {
    fn store_name(&self) -> &'static str {
        self.0.store_name()
    }

    fn timing(&self) -> Timing {
        self.0.timing()
    }

    fn profile(&self) -> Profile {
        self.0.profile()
    }

    fn lacks(&self, need: Need) -> Option<String> {
        need.disturbs_others().then(|| "the servers are not under test".to_owned())
    }

    fn lacks_feature(&self, feature: Feature) -> Option<String> {
        (self.1 == Flaw::DeclaresNoSites && feature == Feature::Sites).then(|| "it stores no sites".to_owned())
    }

    fn runtime(&self) -> std::io::Result<tokio::runtime::Runtime> {
        self.0.runtime()
    }

    async fn stage(&self, needs: &[Need]) -> Result<Arc<dyn Stage>, BoxError> {
        Ok(Arc::new(Flawed(self.0.stage(needs).await?, self.1)))
    }
}

impl Flawed<Arc<dyn Stage>> {
    fn wrap(&self, sound: Arc<dyn Dcs>, who: &Who) -> Result<Arc<dyn Dcs>, BoxError> {
        match self.1 {
            Flaw::Forgets(method) => return Ok(Arc::new(Forgetful::new(sound, method))),
            Flaw::DeclaresNoSites => return Ok(Arc::new(Forgetful::new(sound, "set_failover_to_site"))),
            _ => {}
        }
        let store = Arc::new(Broken::new(sound.key_value_store().ok_or("no key-value store")?, self.clock(), self.1));
        Ok(Arc::new(KeyValueDcs::new(store, self.clock(), ClusterPath::new(None, &who.scope), who.name.as_str().into(), who.timing)))
    }
}

#[async_trait]
impl Stage for Flawed<Arc<dyn Stage>> {
    fn clock(&self) -> Arc<dyn Clock> {
        self.0.clock()
    }

    async fn connect(&self, who: &Who) -> Result<Arc<dyn Dcs>, BoxError> {
        self.wrap(self.0.connect(who).await?, who)
    }

    async fn outside(&self, scope: &str) -> Result<Arc<dyn Outside>, BoxError> {
        self.0.outside(scope).await
    }

    async fn connect_through_link(&self, who: &Who) -> Result<(Arc<dyn Dcs>, Arc<dyn Link>), BoxError> {
        let (dcs, link) = self.0.connect_through_link(who).await?;
        Ok((self.wrap(dcs, who)?, link))
    }
}
