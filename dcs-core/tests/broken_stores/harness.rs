//! A harness whose clients have a flaw. The flaw is on the client's side of the link, as in a real backend.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::adapter::KeyValueDcs;
use dcs_core::conformance::{Feature, Harness, Link, Need, Optimization, Outside, Profile, Stage, Who};
use dcs_core::fault::{Connection, Fault, FaultyStore, Plan};
use dcs_core::keys::ClusterPath;
use dcs_core::{BoxError, Clock, Dcs, KeyValueStore, Timing};

use crate::store::{Broken, Flaw};
use crate::wrapper::Forgetful;

/// Adds `flaw` to the clients of `sound`.
pub(crate) fn flawed(sound: Arc<dyn Harness>, flaw: Flaw, claims_optimizations: bool) -> Arc<dyn Harness> {
    Arc::new(FlawedHarness { sound, flaw, claims_optimizations })
}

struct FlawedHarness {
    sound: Arc<dyn Harness>,
    flaw: Flaw,
    claims_optimizations: bool,
}

#[async_trait]
impl Harness for FlawedHarness {
    fn store_name(&self) -> &'static str {
        self.sound.store_name()
    }

    fn timing(&self) -> Timing {
        self.sound.timing()
    }

    fn profile(&self) -> Profile {
        self.sound.profile()
    }

    fn lacks(&self, need: Need) -> Option<String> {
        self.sound.lacks(need)
    }

    fn lacks_silent_watch(&self) -> Option<String> {
        self.sound.lacks_silent_watch()
    }

    fn lacks_feature(&self, feature: Feature) -> Option<String> {
        (self.flaw == Flaw::DeclaresNoSites && feature == Feature::Sites).then(|| "it stores no sites".to_owned())
    }

    fn has_optimization(&self, _: Optimization) -> bool {
        self.claims_optimizations
    }

    fn runtime(&self) -> std::io::Result<tokio::runtime::Runtime> {
        self.sound.runtime()
    }

    async fn stage(&self, needs: &[Need]) -> Result<Arc<dyn Stage>, BoxError> {
        Ok(Arc::new(FlawedStage { sound: self.sound.stage(needs).await?, flaw: self.flaw }))
    }
}

struct FlawedStage {
    sound: Arc<dyn Stage>,
    flaw: Flaw,
}

impl FlawedStage {
    fn wrap(&self, sound: Arc<dyn Dcs>, who: &Who) -> Result<Arc<dyn Dcs>, BoxError> {
        Ok(match self.flaw {
            Flaw::Forgets(method) => Arc::new(Forgetful::new(sound, method)),
            Flaw::DeclaresNoSites => Arc::new(Forgetful::new(sound, "set_failover_to_site")),
            _ => self.adapt(sound.key_value_store().ok_or("no key-value store")?, who),
        })
    }

    fn adapt(&self, sound: Arc<dyn KeyValueStore>, who: &Who) -> Arc<dyn Dcs> {
        let store = Arc::new(Broken::new(sound, self.clock(), self.flaw));
        Arc::new(KeyValueDcs::new(store, self.clock(), ClusterPath::new(None, &who.scope), who.name.as_str().into(), who.timing))
    }
}

#[async_trait]
impl Stage for FlawedStage {
    fn clock(&self) -> Arc<dyn Clock> {
        self.sound.clock()
    }

    async fn connect(&self, who: &Who) -> Result<Arc<dyn Dcs>, BoxError> {
        self.wrap(self.sound.connect(who).await?, who)
    }

    async fn outside(&self, scope: &str) -> Result<Arc<dyn Outside>, BoxError> {
        self.sound.outside(scope).await
    }

    async fn connect_through_link(&self, who: &Who) -> Result<(Arc<dyn Dcs>, Arc<dyn Link>), BoxError> {
        if self.flaw == Flaw::LongAttempts {
            let link = LongAttempts { plan: Plan::new(who.timing.retry_timeout), attempt: who.timing.retry_timeout };
            let sound = self.sound.connect(who).await?.key_value_store().ok_or("no key-value store")?;
            return Ok((self.adapt(FaultyStore::new(sound, link.plan.clone()), who), Arc::new(link)));
        }
        let (dcs, link) = self.sound.connect_through_link(who).await?;
        Ok((self.wrap(dcs, who)?, link))
    }

    async fn kill(&self, server: usize) -> Result<(), BoxError> {
        self.sound.kill(server).await
    }

    async fn restart(&self, server: usize) -> Result<(), BoxError> {
        self.sound.restart(server).await
    }

    async fn freeze(&self, server: usize) -> Result<(), BoxError> {
        self.sound.freeze(server).await
    }

    async fn thaw(&self, server: usize) -> Result<(), BoxError> {
        self.sound.thaw(server).await
    }

    async fn back_up(&self) -> Result<(), BoxError> {
        self.sound.back_up().await
    }

    async fn restore(&self) -> Result<(), BoxError> {
        self.sound.restore().await
    }

    async fn wipe(&self) -> Result<(), BoxError> {
        self.sound.wipe().await
    }

    fn requests(&self) -> Option<u64> {
        self.sound.requests()
    }
}

/// The link of a client that gives its only server the whole `retry_timeout`.
struct LongAttempts {
    plan: Plan,
    attempt: Duration,
}

#[async_trait]
impl Link for LongAttempts {
    fn attempt(&self) -> Duration {
        self.attempt
    }

    async fn delay_answers(&self, delay: Duration) {
        self.plan.always(Some(Fault::Delay(delay)));
    }

    async fn lose_answers(&self, lose: bool) {
        self.plan.always(lose.then_some(Fault::DropAnswer));
    }

    async fn cut(&self) {
        self.plan.set_connection(Connection::Silent);
    }

    async fn heal(&self) {
        self.plan.always(None);
        self.plan.set_connection(Connection::Up);
    }
}
