//! The client: how it is opened, and how it reads the store. The other modules of `control` each add a procedure.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::ClusterView;
use dcs_core::registry::{OpenError, Participant, Store, StoreConfig};
use dcs_core::{Dcs, Deadline, Timing};
use ha_engine::EngineHandle;
use serde_json::json;
use tokio::sync::watch;

use super::agents::{Agents, WithTimeout};
use super::error::{Error, ErrorKind};
use super::open;
use super::rest_client::RestClient;
use super::settings::Settings;
use super::topology::Topology;
use crate::config::typed::Tls;
use crate::config::{ConfigError, Environment, LocalConfig};
use crate::node::supervise::Agent;

/// How long one step may take, unless the caller sets a timeout.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(600);

/// Observes and controls one cluster. Clones share the connections.
///
/// Every operation returns once it has ended and the next call can see its effect, or with an [`Error`] that distinguishes a refusal from
/// a failure. Dropping its future stops the wait; a request that has been sent still takes effect. A rolling restart stops after its
/// current step.
#[derive(Clone)]
pub struct Client {
    /// The cluster's name.
    pub(crate) name: String,
    /// The Citus group; `None` without Citus.
    pub(crate) group: Option<u32>,
    pub(super) dcs: Arc<dyn Dcs>,
    pub(super) agents: WithTimeout,
    pub(super) settings: Settings,
    /// The limit of one request or wait. Without one, a request may take any time, as in `patronictl`, and progress restarts a wait.
    pub(super) limit: Option<Duration>,
    /// The engine that `dcs` belongs to, if any.
    pub(super) engine: Option<EngineHandle>,
    /// The last view that any clone has loaded while a [stream](super::Changes) was running. The watch of `dcs` reports neither the
    /// changes that a load has already returned nor the client's own writes.
    pub(super) last_view: watch::Sender<ClusterView>,
    /// Keeps the store of `dcs` open.
    pub(super) _store: Option<Store>,
}

/// The settings of a [`Client`], from [`Client::builder`].
#[derive(Debug)]
#[must_use = "call `open` to get the client"]
pub struct ClientBuilder {
    config: Result<LocalConfig, Error>,
    shared_store: Option<Store>,
}

impl ClientBuilder {
    fn with(self, change: impl FnOnce(LocalConfig) -> LocalConfig) -> Self {
        Self { config: self.config.map(change), ..self }
    }

    fn with_error(error: OpenError) -> Self {
        Self { config: Err(Error::new(ErrorKind::Settings, error.message)), shared_store: None }
    }

    /// Sets the store, from one of the [typed builders](crate::config::typed).
    pub fn store(self, store: impl Into<StoreConfig>) -> Self {
        let store = store.into();
        match crate::builtin_stores().check(&store) {
            Ok(()) => self.with(|config| config.with_store(store)),
            Err(error) => Self::with_error(error),
        }
    }

    /// Sets the store from a URL such as `etcd3://host:2379/namespace`.
    pub fn url(self, url: &str) -> Self {
        crate::builtin_stores().read_url(url).map_or_else(Self::with_error, |store| self.store(store))
    }

    /// Uses a store that is already open, with its connections and its namespace, instead of opening one.
    pub fn shared_store(self, store: &Store) -> Self {
        Self { shared_store: Some(store.clone()), ..self }
    }

    /// Sets the credentials for the agents' REST API.
    pub fn credentials(self, username: &str, password: &str) -> Self {
        self.with(|config| config.with_setting(&["ctl", "authentication"], json!({"username": username, "password": password})))
    }

    /// Sets the CA of the agents' REST API, and the client's certificate.
    pub fn tls(self, tls: &Tls) -> Self {
        self.with(|config| {
            tls.keys(["cacert", "certfile", "keyfile"]).fold(config, |config, (key, file)| config.with_setting(&["ctl", key], file))
        })
    }

    /// Opens the client without contacting a server.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Settings`].
    pub async fn open(self) -> Result<Client, Error> {
        Client::open(&self.config?, self.shared_store).await
    }
}

impl Client {
    /// Returns a builder for a client of the cluster `scope`.
    pub fn builder(scope: &str) -> ClientBuilder {
        ClientBuilder { config: Ok(LocalConfig::empty().with_setting(&["scope"], scope)), shared_store: None }
    }

    /// Opens the cluster `scope` in the store at `url`. Agents that require credentials or TLS need [`Client::builder`].
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Settings`].
    pub async fn from_url(url: &str, scope: &str) -> Result<Self, Error> {
        Self::builder(scope).url(url).open().await
    }

    /// Opens the cluster of a node's or `quoratectl`'s configuration file. The `PATRONI_*` variables override the file.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Settings`].
    pub async fn from_file(path: impl AsRef<Path>) -> Result<Self, Error> {
        let path = path.as_ref().to_owned();
        let load = move || match path.metadata() {
            Ok(_) => LocalConfig::load(Some(&path), Environment::of_this_process()),
            Err(error) => Err(ConfigError::Unreadable { path, error }),
        };
        let loaded = tokio::task::spawn_blocking(load).await.map_err(|error| Error::new(ErrorKind::Settings, error.to_string()))?;
        Self::from_config(loaded.map_err(|error| open::unusable(&error))?).await
    }

    /// Opens the cluster of `config`, with its `scope`, store, `ctl` section and [registry](LocalConfig::with_registry).
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Settings`].
    pub async fn from_config(config: LocalConfig) -> Result<Self, Error> {
        Self::open(&config, None).await
    }

    async fn open(config: &LocalConfig, shared_store: Option<Store>) -> Result<Self, Error> {
        let mut settings = Settings::of(config);
        let scope =
            settings.scope.clone().ok_or_else(|| Error::new(ErrorKind::Settings, "`scope` is missing; set it to the cluster's name"))?;
        let agents = RestClient::new(config, false)?;
        // Load the certificates here. Otherwise a bad certificate file would make the agents appear unreachable.
        agents.client().await.map_err(|error| Error::new(ErrorKind::Settings, error.0))?;
        let group = settings.citus_group.or(settings.citus.then_some(0));
        let (dcs, store) = match shared_store {
            Some(store) if store.is_closed() => return Err(Error::new(ErrorKind::Settings, "the store is closed; open it again")),
            Some(store) => {
                let dcs = store.dcs(&Participant::new(&scope, "", Timing::default()));
                dcs.store_name().clone_into(&mut settings.servers);
                (dcs, store)
            }
            None => {
                let opened = open::store(config, &scope, group).await?;
                (opened.dcs, opened.access.into_store())
            }
        };
        Ok(Self { _store: Some(store), ..Self::new(&scope, group, dcs, settings, Arc::new(agents)) }.with_timeout(STEP_TIMEOUT))
    }

    /// Creates a client without a timeout.
    pub(crate) fn new(name: &str, group: Option<u32>, dcs: Arc<dyn Dcs>, settings: Settings, agents: Arc<dyn Agents>) -> Self {
        Self {
            name: name.to_owned(),
            group,
            dcs,
            agents: WithTimeout { agents, timeout: Duration::MAX },
            settings,
            limit: None,
            engine: None,
            last_view: watch::Sender::default(),
            _store: None,
        }
    }

    /// Sets the timeout of each wait and each request, to an agent or to the store. The default is 10 minutes. A store request also times
    /// out after twice `retry_timeout`.
    ///
    /// While an agent works on a request, the client probes it every second, and fails with `Unreachable` after 15 seconds without a
    /// response.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { limit: Some(timeout), agents: WithTimeout { timeout, ..self.agents }, ..self }
    }

    /// Lets a request take any time, and a wait as long as it makes progress.
    pub(crate) fn without_timeout(self) -> Self {
        Self { limit: None, ..self.with_timeout(Duration::MAX) }
    }

    /// Returns the members and their roles.
    pub async fn topology(&self) -> Result<Topology, Error> {
        Ok(Topology::of(&self.existing_view().await?))
    }

    /// Returns the Citus groups that the store has.
    pub(crate) async fn groups(&self) -> Result<std::collections::BTreeSet<u32>, Error> {
        self.dcs.groups(self.deadline()).await.map_err(|error| self.store_error(&error))
    }

    /// Deletes every key of the cluster.
    pub(crate) async fn remove_cluster(&self) -> Result<(), Error> {
        self.dcs.delete_cluster(self.deadline()).await.map_err(|error| self.store_error(&error))
    }

    /// Returns the deadline for one store operation.
    pub(super) fn deadline(&self) -> Deadline {
        Deadline::after(self.settings.store_timeout().min(self.agents.timeout))
    }

    pub(crate) async fn view(&self) -> Result<ClusterView, Error> {
        self.view_by(self.deadline()).await
    }

    /// Returns the view, or an error if the store has no cluster of this name.
    pub(crate) async fn existing_view(&self) -> Result<ClusterView, Error> {
        let view = self.view().await?;
        self.check_exists(&view)?;
        Ok(view)
    }

    /// Fails if `view` has none of the keys that only a cluster has. A plain leader election with the same name has only a leader key.
    pub(crate) fn check_exists(&self, view: &ClusterView) -> Result<(), Error> {
        if view.initialize.is_some() || view.config.is_some() || !view.members.is_empty() {
            return Ok(());
        }
        Err(Error::new(ErrorKind::NoCluster, format!("the store has no cluster `{}`; check the scope and the namespace", self.name)))
    }

    pub(crate) async fn view_by(&self, deadline: Deadline) -> Result<ClusterView, Error> {
        let view = self.view_unpublished(deadline).await?;
        if self.last_view.receiver_count() > 0 {
            self.last_view.send_replace(view.clone());
        }
        Ok(view)
    }

    /// Loads the view without passing it to the streams.
    pub(super) async fn view_unpublished(&self, deadline: Deadline) -> Result<ClusterView, Error> {
        let view = match &self.engine {
            Some(engine) => engine.load_view(deadline).await,
            None => self.dcs.load(deadline).await,
        };
        view.map_err(|error| self.store_error(&error))
    }

    /// Wakes the engine after a write, because its watch does not report the writes of its own client.
    pub(super) fn wake_engine(&self) {
        self.engine.iter().for_each(EngineHandle::wake);
    }

    pub(super) fn store_error(&self, error: &dcs_core::Error) -> Error {
        Error::new(ErrorKind::Store, format!("cluster {}: {} ({})", self.name, error.chain(), self.settings.servers))
    }
}

impl Agent {
    /// Returns a client that controls this agent's cluster, with the agent's store and credentials. It does not keep the agent running.
    pub fn client(&self) -> Client {
        let (node, dcs) = (Arc::clone(&self.engine.snapshot().settings), Arc::clone(self.engine.dcs()));
        let settings = Settings { servers: dcs.store_name().to_owned(), ..Settings::default() };
        let agents = Arc::new(RestClient::of_agent(Arc::clone(&self.peers), node.api_url.clone()));
        Client { engine: Some(self.engine.clone()), ..Client::new(&node.scope, None, dcs, settings, agents) }.with_timeout(STEP_TIMEOUT)
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("cluster", &self.name).finish_non_exhaustive()
    }
}
