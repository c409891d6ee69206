//! Opens a store that a configuration section or a URL names.
//!
//! ```text
//!   Registry ──open──► Factory ──► Store ──┬── dcs(participant) ──► Dcs, for an engine or a tool
//!                                          └── election(..)     ──► Election
//! ```
//!
//! Each backend crate exports its [`Factory`]. A program registers the ones that it wants. `docs/development/embedding.md`
//! has examples.

mod backend;
mod config;
mod spelling;
mod url;

use std::any::Any;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tokio::sync::watch;

pub use self::backend::{Backend, Factory, KeyValueBackend};
pub use self::config::{OpenError, Participant, Purpose, StoreConfig};
pub use self::url::StoreUrl;
use crate::seats::Seats;
use crate::{Clock, Dcs, Deadline, Error};

/// How long a closing store waits for its elections to release the locks that no work relies on.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// The backends that a program can use, by the name of their section.
#[derive(Clone, Default)]
pub struct Registry {
    factories: Vec<Arc<dyn Factory>>,
}

impl Registry {
    /// A registry without backends.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds `factory`. It replaces an earlier one with the same section.
    #[must_use]
    pub fn with(mut self, factory: impl Factory) -> Self {
        self.factories.retain(|known| known.section() != factory.section());
        self.factories.push(Arc::new(factory));
        self
    }

    /// The registered sections, in the order of their registration.
    pub fn sections(&self) -> Vec<&'static str> {
        self.factories.iter().map(|factory| factory.section()).collect()
    }

    /// The factory for `section`.
    ///
    /// # Errors
    ///
    /// No factory is registered for `section`.
    pub fn factory(&self, section: &str) -> Result<&Arc<dyn Factory>, OpenError> {
        self.factories.iter().find(|factory| factory.section() == section).ok_or_else(|| {
            OpenError::new(format!("no backend is registered for `{section}`; this program has: {}", self.sections().join(", ")))
        })
    }

    /// Converts a [URL](StoreUrl) to a configuration.
    ///
    /// # Errors
    ///
    /// The URL is malformed or has an unknown option, its scheme is not registered, or that backend has no URLs.
    pub fn read_url(&self, url: &str) -> Result<StoreConfig, OpenError> {
        let url = StoreUrl::parse(url)?;
        let factory = self.factory(&url.scheme)?;
        let mut config = factory.read_url(&url)?;
        spelling::check_url(&**factory, &url.parameters)?;
        config.options.extend(url.parameters);
        Ok(config)
    }

    /// Validates `config` without opening anything.
    ///
    /// # Errors
    ///
    /// The section is not registered, or an option is misspelled or unusable.
    pub fn check(&self, config: &StoreConfig) -> Result<(), OpenError> {
        let factory = self.factory(&config.section)?;
        spelling::check_section(&**factory, &config.options)?;
        factory.check(config)
    }

    /// Opens the store of `config`. External servers are first contacted when the store is used.
    ///
    /// # Errors
    ///
    /// The section is not registered, an option is misspelled or unusable, or an embedded store cannot start.
    pub async fn open(&self, config: StoreConfig) -> Result<Store, OpenError> {
        self.check(&config)?;
        let factory = Arc::clone(self.factory(&config.section)?);
        let backend = factory.open(&config).await?;
        Ok(Store(Arc::new(Opened {
            factory,
            backend,
            seats: Seats::default(),
            closed: watch::Sender::new(false),
            namespace: config.namespace.clone(),
            clock: Arc::clone(&config.clock),
            config: tokio::sync::Mutex::new(config),
        })))
    }

    /// Opens the store whose section `section` has the `options` of a JSON object.
    ///
    /// # Errors
    ///
    /// As for [`Registry::open`], and if `options` is not an object.
    pub async fn open_section(&self, section: &str, options: Value) -> Result<Store, OpenError> {
        let Value::Object(options) = options else { return Err(OpenError::new(format!("`{section}` must be a mapping of options"))) };
        self.open(StoreConfig::new(section, options)).await
    }

    /// Opens the store of a [URL](StoreUrl), such as `etcd3://host:2379/namespace`.
    ///
    /// # Errors
    ///
    /// As for [`Registry::read_url`] and [`Registry::open`].
    pub async fn open_url(&self, url: &str) -> Result<Store, OpenError> {
        self.open(self.read_url(url)?).await
    }
}

impl fmt::Debug for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Registry").field(&self.sections()).finish()
    }
}

/// An open store. Clones, and all elections and clusters made from it, share its connections.
///
/// It stays open until [`Store::close`], or until its last clone and its last election are gone.
#[derive(Clone)]
pub struct Store(Arc<Opened>);

struct Opened {
    factory: Arc<dyn Factory>,
    backend: Box<dyn Backend>,
    seats: Seats,
    /// Each election holds a receiver for as long as it needs the backend.
    closed: watch::Sender<bool>,
    namespace: Option<String>,
    clock: Arc<dyn Clock>,
    /// The configuration in force. Locked for the whole of a reload.
    config: tokio::sync::Mutex<StoreConfig>,
}

impl Store {
    /// Opens one cluster as `participant`. Keep the store for as long as the result is in use: dropping it stops an embedded node.
    pub fn dcs(&self, participant: &Participant) -> Arc<dyn Dcs> {
        self.0.backend.dcs(participant)
    }

    pub(crate) fn seats(&self) -> &Seats {
        &self.0.seats
    }

    /// The scopes of the PostgreSQL clusters in the store's namespace, whether or not their agents run. Elections are not listed. On a
    /// key-value store this reads the whole namespace, and a Citus group appears as `SCOPE/GROUP`.
    ///
    /// # Errors
    ///
    /// The store could not be read by the deadline, or its backend cannot list clusters.
    pub async fn clusters(&self, deadline: Deadline) -> Result<BTreeSet<String>, Error> {
        self.0.backend.clusters(self.namespace(), deadline).await
    }

    pub(crate) fn closed(&self) -> watch::Receiver<bool> {
        self.0.closed.subscribe()
    }

    /// See [`Backend::mismatch`].
    pub(crate) async fn mismatch(&self, deadline: Deadline) -> Option<String> {
        let probe = async {
            let config = self.0.config.lock().await.clone();
            self.0.backend.mismatch(&config).await
        };
        deadline.bound("probe the servers", probe).await.ok()?
    }

    /// Whether [`Store::close`] has been called.
    pub fn is_closed(&self) -> bool {
        *self.0.closed.borrow()
    }

    /// The configured prefix of all clusters and elections, if any.
    pub fn namespace(&self) -> Option<&str> {
        self.0.namespace.as_deref()
    }

    /// The clock that leases are counted on.
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.0.clock
    }

    /// The backend, if it is a `T`.
    pub fn backend<T: Backend>(&self) -> Option<&T> {
        (self.0.backend.as_ref() as &dyn Any).downcast_ref()
    }

    /// Applies new credentials and certificates without losing any lock.
    ///
    /// # Errors
    ///
    /// `config` is unusable or names another store. The previous configuration stays in force.
    pub async fn reload(&self, config: StoreConfig) -> Result<(), OpenError> {
        let mut in_force = self.0.config.lock().await;
        // Credentials meant for other servers would lock the client out of its current servers.
        if config.section != in_force.section || !self.0.factory.is_same_store(&in_force, &config)? {
            return Err(OpenError::new(format!("the servers in `{}` changed; restart to use them", config.section)));
        }
        if config.namespace != in_force.namespace {
            return Err(OpenError::new("the namespace cannot change while the store is open; restart to use another"));
        }
        spelling::check_section(&*self.0.factory, &config.options)?;
        self.0.factory.check(&config)?;
        self.0.backend.reload(&config).await?;
        *in_force = config;
        Ok(())
    }

    /// Shuts the store down for all its users. An embedded node transfers Raft leadership and closes its files.
    ///
    /// Its [elections](Store::election) end: campaigns fail, observers finish, and leaderships are lost. The lock of a leadership that was
    /// not resigned stays until its lease expires.
    pub async fn close(&self) {
        self.0.closed.send_replace(true);
        // A lock that is not released in time expires.
        let _ = Deadline::after(RELEASE_TIMEOUT).bound("end the elections", self.0.closed.closed()).await;
        self.0.backend.close().await;
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Store").field(&self.0.backend).finish()
    }
}
