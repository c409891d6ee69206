//! Runs the suite on an in-process store in virtual time. A [`Plan`] shared by all clients simulates server faults; a per-client plan
//! simulates link faults.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use super::{AsyncRevoke, Feature, Harness, KeyValueOutside, Link, Need, NotOffered, Optimization, Outside, Profile, Stage, Who};
use crate::adapter::KeyValueDcs;
use crate::fault::{Connection, Fault, FaultyStore, Plan};
use crate::keys::ClusterPath;
use crate::{BoxError, Clock, Dcs, Entry, KeyValueStore, Timing, TokioClock};

const TIMING: Timing = Timing { ttl: Duration::from_secs(20), loop_wait: Duration::from_secs(5), retry_timeout: Duration::from_secs(5) };

/// The timeout of one attempt.
const ATTEMPT: Duration = Duration::from_millis(1_200);

/// A store that its clients call directly, without a network.
#[async_trait]
pub trait InProcess: Send + Sync + 'static {
    /// Creates a new client.
    fn client(&self, timing: Timing) -> Arc<dyn KeyValueStore>;

    /// The number of requests that the store has received.
    fn requests(&self) -> u64;

    /// Revokes the handle that `entry` is bound to.
    ///
    /// # Errors
    ///
    /// `entry` is not bound to a handle.
    async fn revoke(&self, entry: &Entry) -> Result<(), BoxError>;

    /// As [`Harness::lacks_feature`].
    fn lacks_feature(_feature: Feature) -> Option<String>
    where
        Self: Sized,
    {
        None
    }

    /// As [`Harness::has_optimization`].
    fn has_optimization(_optimization: Optimization) -> bool
    where
        Self: Sized,
    {
        false
    }

    /// Whether the three methods below are implemented, which is the default. Return `false` to skip the rollback trials.
    fn can_roll_back() -> bool
    where
        Self: Sized,
    {
        true
    }

    /// As [`Stage::back_up`].
    ///
    /// # Errors
    ///
    /// [`NotOffered`].
    fn back_up(&self) -> Result<(), BoxError> {
        Err(NotOffered(Need::RestartAll).into())
    }

    /// As [`Stage::restore`].
    ///
    /// # Errors
    ///
    /// [`NotOffered`], or there is no backup.
    fn restore(&self) -> Result<(), BoxError> {
        Err(NotOffered(Need::RestartAll).into())
    }

    /// As [`Stage::wipe`].
    ///
    /// # Errors
    ///
    /// [`NotOffered`].
    fn wipe(&self) -> Result<(), BoxError> {
        Err(NotOffered(Need::RestartAll).into())
    }
}

/// The harness for an [`InProcess`] store. `found` creates an empty store that runs on the given clock.
///
/// It skips the trials that need three servers or a silent watch.
#[derive(Clone, Copy, Debug)]
pub struct InVirtualTime<F> {
    /// As in [`Harness::store_name`].
    pub name: &'static str,
    /// As in [`Harness::profile`].
    pub profile: Profile,
    /// Creates an empty store. Called inside a tokio runtime.
    pub found: F,
}

#[async_trait]
impl<F, S> Harness for InVirtualTime<F>
where
    F: Fn(Arc<dyn Clock>) -> S + Send + Sync + 'static,
    S: InProcess,
{
    fn store_name(&self) -> &'static str {
        self.name
    }

    fn timing(&self) -> Timing {
        TIMING
    }

    fn profile(&self) -> Profile {
        self.profile
    }

    fn lacks(&self, need: Need) -> Option<String> {
        (need == Need::ThreeServers).then(|| "there is only one server".to_owned())
    }

    fn lacks_rollback(&self) -> Option<String> {
        (!S::can_roll_back()).then(|| "the harness cannot restore or wipe the store".to_owned())
    }

    fn lacks_silent_watch(&self) -> Option<String> {
        Some("a watch in the same process has no connection".to_owned())
    }

    fn lacks_feature(&self, feature: Feature) -> Option<String> {
        S::lacks_feature(feature)
    }

    fn has_optimization(&self, optimization: Optimization) -> bool {
        S::has_optimization(optimization)
    }

    fn runtime(&self) -> std::io::Result<tokio::runtime::Runtime> {
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()
    }

    async fn stage(&self, _: &[Need]) -> Result<Arc<dyn Stage>, BoxError> {
        let clock: Arc<dyn Clock> = Arc::new(TokioClock::default());
        let store = Arc::new((self.found)(Arc::clone(&clock)));
        Ok(Arc::new(InProcessStage { store, clock, servers: Plan::new(ATTEMPT) }))
    }
}

struct InProcessStage<S> {
    store: Arc<S>,
    clock: Arc<dyn Clock>,
    /// The server faults, shared by all clients.
    servers: Plan,
}

impl<S: InProcess> InProcessStage<S> {
    fn client(&self, who: &Who, link: Option<Plan>) -> Arc<dyn Dcs> {
        let client: Arc<dyn KeyValueStore> = FaultyStore::new(self.store.client(who.timing), self.servers.clone());
        let store = match link {
            Some(plan) => FaultyStore::new(client, plan),
            None => client,
        };
        let path = ClusterPath::new(None, &who.scope);
        Arc::new(KeyValueDcs::new(store, self.clock(), path, who.name.as_str().into(), who.timing))
    }
}

#[async_trait]
impl<S: InProcess> Stage for InProcessStage<S> {
    fn clock(&self) -> Arc<dyn Clock> {
        Arc::clone(&self.clock)
    }

    async fn connect(&self, who: &Who) -> Result<Arc<dyn Dcs>, BoxError> {
        Ok(self.client(who, None))
    }

    async fn outside(&self, scope: &str) -> Result<Arc<dyn Outside>, BoxError> {
        let path = ClusterPath::new(None, scope);
        let revoke = Revoke(Arc::clone(&self.store));
        Ok(Arc::new(KeyValueOutside { store: self.store.client(TIMING), path, revoke }))
    }

    async fn connect_through_link(&self, who: &Who) -> Result<(Arc<dyn Dcs>, Arc<dyn Link>), BoxError> {
        let plan = Plan::new(ATTEMPT);
        Ok((self.client(who, Some(plan.clone())), Arc::new(FaultyLink(plan))))
    }

    async fn kill(&self, _: usize) -> Result<(), BoxError> {
        self.servers.set_connection(Connection::Cut);
        Ok(())
    }

    async fn restart(&self, _: usize) -> Result<(), BoxError> {
        self.servers.set_connection(Connection::Up);
        Ok(())
    }

    async fn freeze(&self, _: usize) -> Result<(), BoxError> {
        self.servers.set_connection(Connection::Silent);
        Ok(())
    }

    async fn thaw(&self, _: usize) -> Result<(), BoxError> {
        self.servers.set_connection(Connection::Up);
        Ok(())
    }

    async fn back_up(&self) -> Result<(), BoxError> {
        self.store.back_up()
    }

    async fn restore(&self) -> Result<(), BoxError> {
        self.store.restore()
    }

    async fn wipe(&self) -> Result<(), BoxError> {
        self.store.wipe()
    }

    fn requests(&self) -> Option<u64> {
        Some(self.store.requests())
    }
}

struct Revoke<S>(Arc<S>);

#[async_trait]
impl<S: InProcess> AsyncRevoke for Revoke<S> {
    async fn revoke(&self, entry: &Entry) -> Result<(), BoxError> {
        self.0.revoke(entry).await
    }
}

struct FaultyLink(Plan);

#[async_trait]
impl Link for FaultyLink {
    fn attempt(&self) -> Duration {
        ATTEMPT
    }

    async fn delay_answers(&self, delay: Duration) {
        self.0.always((!delay.is_zero()).then_some(Fault::Delay(delay)));
    }

    async fn lose_answers(&self, lose: bool) {
        self.0.always(lose.then_some(Fault::DropAnswer));
    }

    async fn cut(&self) {
        self.0.set_connection(Connection::Silent);
    }

    async fn heal(&self) {
        self.0.always(None);
        self.0.set_connection(Connection::Up);
    }
}
