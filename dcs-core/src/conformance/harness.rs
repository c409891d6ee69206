//! The traits that a backend implements to run the trials.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use crate::keys::ClusterPath;
use crate::{BoxError, Clock, Dcs, Deadline, Entry, Expect, KeyValueStore, Timing};

/// A capability that a trial needs from the harness or the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Need {
    /// Reading and writing keys directly, bypassing the members: [`Stage::outside`].
    Outside,
    /// Revoking a liveness handle directly: [`Outside::revoke`].
    Revoke,
    /// Three servers that can be killed, restarted, frozen and thawed one by one.
    ThreeServers,
    /// Freezing and thawing all servers.
    StopAll,
    /// Killing all servers and starting them again with their data.
    RestartAll,
    /// A client whose connection can be delayed, cut or made to drop responses: [`Stage::connect_through_link`].
    Link,
    /// Counting the requests sent to the servers: [`Stage::requests`].
    RequestCount,
    /// [`Profile::expires_members`].
    ExpiringMembers,
    /// All bound keys of a member share one handle: the opposite of [`Profile::liveness_per_key`].
    OneHandle,
    /// [`Profile::revisions_are_unique`].
    UniqueRevisions,
    /// [`Profile::watches_everything`].
    WatchOfEverything,
}

impl Need {
    /// Whether the trial disrupts servers and therefore needs dedicated ones.
    pub fn disturbs_others(self) -> bool {
        matches!(self, Self::ThreeServers | Self::StopAll | Self::RestartAll | Self::RequestCount)
    }

    /// Why a store with this profile lacks the capability. A trial that needs it is listed as ignored, never as passed.
    pub(super) fn missing_in(self, profile: &Profile) -> Option<&'static str> {
        match self {
            Self::ExpiringMembers if !profile.expires_members => Some("members do not expire in this store"),
            Self::OneHandle if profile.liveness_per_key => Some("each key lives by itself in this store"),
            Self::UniqueRevisions if !profile.revisions_are_unique => Some("keys share objects, and revisions, in this store"),
            Self::WatchOfEverything if !profile.watches_everything => Some("only the lock is watched in this store"),
            _ => None,
        }
    }
}

/// A part of [`Dcs`] that a backend can omit and still compile. The [adapter](crate::adapter) implements them for any [`KeyValueStore`],
/// with the limit that [`Feature::MaskedRollbacks`] states.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Feature {
    /// [`Dcs::announce`], [`Dcs::update_announcement`] and [`Dcs::announcement`].
    FencingTokens,
    /// [`Dcs::set_site`], [`Dcs::sites`] and [`Dcs::set_failover_to_site`].
    Sites,
    /// [`Dcs::load_with_operation`] and [`Dcs::set_operation`], for upgrades and restores.
    Operations,
    /// [`Dcs::member_name`], [`Dcs::has_scope`] and [`Dcs::timing`], with which agents and elections refuse another member's `Dcs`.
    Identity,
    /// [`Dcs::key_value_store`], without which the `k…` and `s…` trials cannot run.
    KeyValueAccess,
    /// [`Dcs::rollbacks`] also counts a rollback after which other clients have advanced the cursor again. The
    /// [default detector](KeyValueStore::detects_rollbacks) does that only if revisions are cursor positions.
    MaskedRollbacks,
}

/// Behaviour that the contract does not require. The trials check it only if the harness [claims it](Harness::has_optimization).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Optimization {
    /// A leader's load and renewal send two requests in total. Without it, a renewal may refresh the handle and then read the lock.
    SingleRequestRenewal,
    /// A client's own writes never end its wait, even if the watch reports one before the response arrives.
    FilteredOwnWrites,
}

/// The harness does not provide the capability.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotOffered(pub Need);

impl fmt::Display for NotOffered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "this harness does not offer {:?}", self.0)
    }
}

impl std::error::Error for NotOffered {}

/// The permitted differences between stores. The default describes a store like etcd: it has handles, unique revisions and a watch of every
/// key, recreates a deleted lock, expires keys within two seconds and accepts values of 1 MiB.
#[derive(Clone, Copy, Debug)]
pub struct Profile {
    /// The maximum time that an abandoned key may outlive its ttl.
    pub expiry_granularity: Duration,
    /// The largest configuration that the store must accept, in bytes.
    pub largest_config: usize,
    /// A configuration size that the store must reject, in bytes, if it has a limit.
    pub too_large: Option<usize>,
    /// A renewal recreates a deleted leader key. False on Kubernetes.
    pub recreates_lock: bool,
    /// A member key expires once its owner stops refreshing it. False on Kubernetes.
    pub expires_members: bool,
    /// A changed configuration, failover request or member ends a wait.
    pub watches_everything: bool,
    /// Two keys never have a revision in common.
    pub revisions_are_unique: bool,
    /// Each bound key has its own ttl: [`Capabilities::liveness_per_key`](crate::Capabilities::liveness_per_key).
    pub liveness_per_key: bool,
}

impl Default for Profile {
    fn default() -> Self {
        Self {
            expiry_granularity: Duration::from_secs(2),
            largest_config: 1024 * 1024,
            too_large: None,
            recreates_lock: true,
            expires_members: true,
            watches_everything: true,
            revisions_are_unique: true,
            liveness_per_key: false,
        }
    }
}

/// One member to connect as.
#[derive(Clone, Debug)]
pub struct Who {
    /// The cluster's name.
    pub scope: String,
    /// The member's name.
    pub name: String,
    /// The member's timings.
    pub timing: Timing,
}

/// A store under test.
#[async_trait]
pub trait Harness: Send + Sync {
    /// The store's name, e.g. `etcd3`.
    fn store_name(&self) -> &'static str;

    /// The timings that trials use. A shorter ttl makes the suite faster, but it must respect the store's minimum, and a busy machine
    /// must still be able to renew in time.
    fn timing(&self) -> Timing;

    /// How the store differs from other stores.
    fn profile(&self) -> Profile;

    /// A short reason why `need` is not available; `None` if it is. Needs that follow from the [`Profile`] can be left out.
    fn lacks(&self, need: Need) -> Option<String>;

    /// Why the stages cannot [back up](Stage::back_up), [restore](Stage::restore) and [wipe](Stage::wipe) the store; `None` if they can.
    /// By default they must, because an undetected rollback can lose synchronous commits.
    fn lacks_rollback(&self) -> Option<String> {
        None
    }

    /// Why the stages cannot [silence a watch](Stage::silence_watches); `None` if they can, which is the default.
    fn lacks_silent_watch(&self) -> Option<String> {
        None
    }

    /// Why the backend deliberately lacks `feature`. By default it must have every feature, so that a forgotten method fails a trial.
    fn lacks_feature(&self, _feature: Feature) -> Option<String> {
        None
    }

    /// Whether the backend has `optimization`. By default the trials require only the contract.
    fn has_optimization(&self, _optimization: Optimization) -> bool {
        false
    }

    /// Builds the tokio runtime for one trial.
    ///
    /// # Errors
    ///
    /// The runtime cannot be built.
    fn runtime(&self) -> std::io::Result<tokio::runtime::Runtime> {
        tokio::runtime::Builder::new_current_thread().enable_all().build()
    }

    /// Provides the servers for one trial. Trials may share servers unless one of the needs
    /// [disturbs others](Need::disturbs_others). Dropping the stage stops its dedicated servers.
    ///
    /// # Errors
    ///
    /// The servers cannot be started.
    async fn stage(&self, needs: &[Need]) -> Result<Arc<dyn Stage>, BoxError>;
}

/// The servers of one trial, and fault injection for them. The default methods return [`NotOffered`].
#[async_trait]
pub trait Stage: Send + Sync {
    /// The clock on which the members' leases are counted.
    fn clock(&self) -> Arc<dyn Clock>;

    /// Creates a client. Two clients with the same name represent two processes of one member.
    ///
    /// # Errors
    ///
    /// The client cannot be created.
    async fn connect(&self, who: &Who) -> Result<Arc<dyn Dcs>, BoxError>;

    /// Direct access to the keys of the cluster `scope`.
    ///
    /// # Errors
    ///
    /// [`NotOffered`], or connecting failed.
    async fn outside(&self, _scope: &str) -> Result<Arc<dyn Outside>, BoxError> {
        Err(NotOffered(Need::Outside).into())
    }

    /// Creates a client that connects through a dedicated [`Link`].
    ///
    /// # Errors
    ///
    /// [`NotOffered`], or connecting failed.
    async fn connect_through_link(&self, _who: &Who) -> Result<(Arc<dyn Dcs>, Arc<dyn Link>), BoxError> {
        Err(NotOffered(Need::Link).into())
    }

    /// The number of servers.
    fn servers(&self) -> usize {
        1
    }

    /// The server that most recently connected clients use, as an index.
    ///
    /// # Errors
    ///
    /// [`NotOffered`], or the server is unknown.
    async fn server_in_use(&self) -> Result<usize, BoxError> {
        Err(NotOffered(Need::ThreeServers).into())
    }

    /// Kills a server as if its machine were gone.
    ///
    /// # Errors
    ///
    /// [`NotOffered`], or the server could not be killed.
    async fn kill(&self, _server: usize) -> Result<(), BoxError> {
        Err(NotOffered(Need::RestartAll).into())
    }

    /// Restarts a killed server with its data. Returns once the server has been started, which may be before it serves requests.
    ///
    /// # Errors
    ///
    /// [`NotOffered`], or the server could not be started.
    async fn restart(&self, _server: usize) -> Result<(), BoxError> {
        Err(NotOffered(Need::RestartAll).into())
    }

    /// Waits until a restarted server has rejoined.
    ///
    /// # Errors
    ///
    /// [`NotOffered`], or the server did not rejoin.
    async fn serves(&self, _server: usize) -> Result<(), BoxError> {
        Err(NotOffered(Need::ThreeServers).into())
    }

    /// Suspends a server, as SIGSTOP does: connections stay open but get no responses.
    ///
    /// # Errors
    ///
    /// [`NotOffered`], or the server could not be suspended.
    async fn freeze(&self, _server: usize) -> Result<(), BoxError> {
        Err(NotOffered(Need::StopAll).into())
    }

    /// Resumes a frozen server.
    ///
    /// # Errors
    ///
    /// [`NotOffered`], or the server could not be resumed.
    async fn thaw(&self, _server: usize) -> Result<(), BoxError> {
        Err(NotOffered(Need::StopAll).into())
    }

    /// Takes a backup of the store, which keeps running.
    ///
    /// # Errors
    ///
    /// [`NotOffered`], or the backup failed.
    async fn back_up(&self) -> Result<(), BoxError> {
        Err(NotOffered(Need::RestartAll).into())
    }

    /// Restores the last backup, and waits until the store serves requests.
    ///
    /// # Errors
    ///
    /// [`NotOffered`], or the restore failed.
    async fn restore(&self) -> Result<(), BoxError> {
        Err(NotOffered(Need::RestartAll).into())
    }

    /// Restarts the store without data, and waits until it serves requests.
    ///
    /// # Errors
    ///
    /// [`NotOffered`], or the store could not be wiped.
    async fn wipe(&self) -> Result<(), BoxError> {
        Err(NotOffered(Need::RestartAll).into())
    }

    /// A new client whose watches [`Stage::silence_watches`] affects.
    ///
    /// # Errors
    ///
    /// [`NotOffered`], or the client cannot be created.
    async fn connect_for_silence(&self, _who: &Who) -> Result<Arc<dyn Dcs>, BoxError> {
        Err(NotOffered(Need::Link).into())
    }

    /// Drops all further events of the open watches of those clients. Their connections stay open; other requests and new watches work.
    ///
    /// # Errors
    ///
    /// [`NotOffered`], or no watch is open.
    fn silence_watches(&self) -> Result<(), BoxError> {
        Err(NotOffered(Need::Link).into())
    }

    /// The number of requests sent to the servers so far, excluding watches.
    fn requests(&self) -> Option<u64> {
        None
    }
}

/// Direct access to the store, bypassing the members. Keys are relative to the cluster's prefix.
#[async_trait]
pub trait Outside: Send + Sync {
    /// Writes a permanent key unconditionally.
    ///
    /// # Errors
    ///
    /// The write failed.
    async fn put(&self, key: &str, value: &[u8]) -> Result<(), BoxError>;

    /// Reads the current value of a key.
    ///
    /// # Errors
    ///
    /// The read failed.
    async fn get(&self, key: &str) -> Result<Option<Entry>, BoxError>;

    /// Deletes a key unconditionally.
    ///
    /// # Errors
    ///
    /// The deletion failed.
    async fn delete(&self, key: &str) -> Result<(), BoxError>;

    /// Revokes the liveness handle that `entry` is bound to.
    ///
    /// # Errors
    ///
    /// [`NotOffered`], or the handle could not be revoked.
    async fn revoke(&self, _entry: &Entry) -> Result<(), BoxError> {
        Err(NotOffered(Need::Revoke).into())
    }
}

/// A faulty link between one client and its servers. Each setting stays in effect until it is changed.
#[async_trait]
pub trait Link: Send + Sync {
    /// The timeout of one attempt at one server, up to `retry_timeout`. Trials derive their delays from it.
    fn attempt(&self) -> Duration;

    /// Delays every response by `delay`; zero removes the delay.
    async fn delay_answers(&self, delay: Duration);

    /// Forwards requests but drops responses; `false` ends this and breaks the connection.
    async fn lose_answers(&self, lose: bool);

    /// Partitions the client: all traffic is dropped silently.
    async fn cut(&self);

    /// Removes all faults.
    async fn heal(&self);
}

/// Implements [`Outside`] for a key-value store, through a dedicated client.
pub struct KeyValueOutside<F> {
    /// The client. It never has a handle.
    pub store: Arc<dyn KeyValueStore>,
    /// The path of the cluster's keys.
    pub path: ClusterPath,
    /// Revokes liveness handles; see [`AsyncRevoke`].
    pub revoke: F,
}

/// The timeout of direct access.
const OUTSIDE_TIMEOUT: Duration = Duration::from_secs(10);

#[async_trait]
impl<F> Outside for KeyValueOutside<F>
where
    F: AsyncRevoke,
{
    async fn put(&self, key: &str, value: &[u8]) -> Result<(), BoxError> {
        let key = format!("{}{key}", self.path.prefix());
        self.store.put(&key, value, Expect::Any, Deadline::after(OUTSIDE_TIMEOUT)).await?;
        Ok(())
    }

    async fn get(&self, key: &str) -> Result<Option<Entry>, BoxError> {
        let key = format!("{}{key}", self.path.prefix());
        Ok(self.store.get(&key, Deadline::after(OUTSIDE_TIMEOUT)).await?)
    }

    async fn delete(&self, key: &str) -> Result<(), BoxError> {
        let key = format!("{}{key}", self.path.prefix());
        self.store.delete(&key, Expect::Any, Deadline::after(OUTSIDE_TIMEOUT)).await?;
        Ok(())
    }

    async fn revoke(&self, entry: &Entry) -> Result<(), BoxError> {
        self.revoke.revoke(entry).await
    }
}

/// Revokes a liveness handle.
#[async_trait]
pub trait AsyncRevoke: Send + Sync {
    /// Revokes the handle that `entry` is bound to.
    ///
    /// # Errors
    ///
    /// The handle could not be revoked.
    async fn revoke(&self, entry: &Entry) -> Result<(), BoxError>;
}

/// For a store that cannot revoke handles.
#[async_trait]
impl AsyncRevoke for () {
    async fn revoke(&self, _: &Entry) -> Result<(), BoxError> {
        Err(NotOffered(Need::Revoke).into())
    }
}
