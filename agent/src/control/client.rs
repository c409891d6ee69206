//! The public client. Each method runs one operation to completion.

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::Timing;
use dcs_core::model::MemberName;
use dcs_core::registry::{OpenError, Participant, Store, StoreConfig};
use ha_engine::EngineHandle;
use serde_json::{Value, json};

use super::agents::{Agents, WithTimeout};
use super::changes::Changes;
use super::config::Config;
use super::error::{Error, ErrorKind};
use super::handover::{Fallback, Handover, Kind, Request, Switchover};
use super::members::{Reinitialize, Reloaded, Restart};
use super::rest_client::RestClient;
use super::rolling::Step;
use super::session::{Cluster, STEP_TIMEOUT, Session};
use super::settings::Settings;
use super::settle::OtherAgents;
use super::topology::Topology;
use super::{Assessment, Backup, Operation, OperationRequest, check, open};
use crate::check::Report;
use crate::client::peers::HttpPeers;
use crate::config::typed::Tls;
use crate::config::{ConfigError, Environment, LocalConfig};

/// Observes and controls one cluster. Clones share the connections.
///
/// Every operation returns once it has ended and the next call can see its effect, or with an [`Error`] that distinguishes a refusal from
/// a failure. Dropping its future stops the wait; a request that has been sent still takes effect. A rolling restart stops after its
/// current step.
#[derive(Clone)]
pub struct Client {
    cluster: Cluster,
    agents: WithTimeout,
}

/// The settings of a [`Client`], from [`Client::builder`].
#[derive(Debug)]
#[must_use = "call `open` to get the client"]
pub struct ClientBuilder {
    config: Result<LocalConfig, Error>,
    /// The wrapper keeps the builder `UnwindSafe`, which is part of the released API. The builder only moves the store.
    shared_store: Option<AssertUnwindSafe<Store>>,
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
        Self { shared_store: Some(AssertUnwindSafe(store.clone())), ..self }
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
        Client::open(&self.config?, self.shared_store.map(|store| store.0)).await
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

    /// Opens the cluster `scope` in a store that is already open, such as one of [`Store::clusters`]. Agents that require credentials or
    /// TLS need [`Client::builder`] and [`ClientBuilder::shared_store`].
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Settings`].
    pub async fn from_store(store: &Store, scope: &str) -> Result<Self, Error> {
        Self::builder(scope).shared_store(store).open().await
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
        let cluster = Cluster { _store: Some(store), ..Cluster::new(&scope, group, dcs, settings) };
        Ok(Self::new(cluster, Arc::new(agents)))
    }

    pub(crate) fn of_agent(engine: EngineHandle, peers: Arc<HttpPeers>) -> Self {
        let (node, dcs) = (Arc::clone(&engine.snapshot().settings), Arc::clone(engine.dcs()));
        let settings = Settings { servers: dcs.store_name().to_owned(), ..Settings::default() };
        let cluster = Cluster { engine: Some(engine), ..Cluster::new(&node.scope, None, dcs, settings) };
        Self::new(cluster, Arc::new(RestClient::of_agent(peers, node.api_url.clone())))
    }

    pub(crate) fn new(cluster: Cluster, agents: Arc<dyn Agents>) -> Self {
        Self { cluster, agents: WithTimeout { agents, timeout: STEP_TIMEOUT } }
    }

    /// Sets the timeout of each wait and each request, to an agent or to the store. The default is 10 minutes. A store request also times
    /// out after twice `retry_timeout`.
    ///
    /// While an agent works on a request, the client probes it every second, and fails with `Unreachable` after 15 seconds without a
    /// response.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { cluster: Cluster { timeout, ..self.cluster }, agents: WithTimeout { timeout, ..self.agents } }
    }

    pub(crate) fn session(&self) -> Session<'_> {
        Session { cluster: &self.cluster, agents: &self.agents, limit: Some(self.agents.timeout) }
    }

    /// Returns the members and their roles.
    pub async fn topology(&self) -> Result<Topology, Error> {
        Ok(Topology::of(&self.cluster.existing_view().await?))
    }

    /// Watches the cluster. The first item is the current topology, and each later item reports a change in some field.
    ///
    /// A slow consumer skips to the newest topology, and still gets the last 64 leader changes.
    pub fn changes(&self) -> Changes {
        Changes::start(self.cluster.clone(), Arc::new(self.agents.clone()))
    }

    /// Switches over, and waits until the new leader accepts writes. If the leader's agent is unreachable, writes the request to the store.
    pub async fn switchover(&self, switchover: Switchover) -> Result<Handover, Error> {
        let Switchover { leader, candidate, site } = switchover;
        self.session().hand_over(Request { kind: Kind::Switchover, leader, candidate, site, at: None }, Fallback::Store).await
    }

    /// Promotes `candidate`, with or without a current leader. In a synchronous mode it must be a synchronous standby.
    pub async fn failover(&self, candidate: &str) -> Result<Handover, Error> {
        self.promote(candidate, Fallback::Store).await
    }

    /// Like [`Client::failover`], even if that loses acknowledged commits.
    pub async fn force_failover(&self, candidate: &str) -> Result<Handover, Error> {
        self.promote(candidate, Fallback::DataLoss).await
    }

    async fn promote(&self, candidate: &str, latitude: Fallback) -> Result<Handover, Error> {
        let request = Request { kind: Kind::Failover, leader: None, candidate: Some(candidate.to_owned()), site: None, at: None };
        self.session().hand_over(request, latitude).await
    }

    /// Restarts the server of `member`, and waits until it runs.
    pub async fn restart(&self, member: &str, restart: Restart) -> Result<(), Error> {
        let session = self.session();
        let names = [member.to_owned()];
        let member = session.member(member).await?;
        if restart.pending {
            session.settle_config(&names, OtherAgents::before_pending_restart(std::slice::from_ref(&member))).await?;
        }
        session.restart(&member, &restart).await?;
        session.await_member_keys(&names).await;
        Ok(())
    }

    /// Restarts the members that meet the conditions, one at a time, with a switchover for the leader. Returns the leader at the end.
    ///
    /// It first waits until the members have applied the current configuration. It refuses with `Invalid` if the first preflight fails.
    /// After a step has begun, or if a member is in the state `start failed`, the error kind is `Failed`.
    pub async fn rolling_restart(&self, restart: Restart, mut progress: impl FnMut(Step) + Send) -> Result<MemberName, Error> {
        let report = |step| {
            progress(step);
            Ok(())
        };
        let leader = self.session().rolling_restart(self.cluster.existing_view().await?, restart, report).await?;
        self.session().await_member_keys(&[]).await;
        Ok(leader)
    }

    /// Replaces the data of the replica `member` with a new copy, and waits until its server runs. The copy itself has no time limit.
    pub async fn reinitialize(&self, member: &str, options: Reinitialize) -> Result<(), Error> {
        self.session().reinitialize(&self.session().member(member).await?, options).await?;
        self.session().await_member_keys(&[member.to_owned()]).await;
        Ok(())
    }

    /// Makes the agent of `member` reload its files. Fails with [`ErrorKind::Invalid`] if the agent cannot apply them.
    pub async fn reload(&self, member: &str) -> Result<Reloaded, Error> {
        self.session().reload(&self.session().member(member).await?, true).await
    }

    /// Enters maintenance mode, and waits until the members have applied it.
    pub async fn pause(&self) -> Result<(), Error> {
        self.set_pause(true).await
    }

    /// Leaves maintenance mode, and waits until the members have applied that.
    pub async fn resume(&self) -> Result<(), Error> {
        self.set_pause(false).await
    }

    async fn set_pause(&self, pause: bool) -> Result<(), Error> {
        let view = self.cluster.existing_view().await?;
        self.session().request_pause(&view, pause).await?;
        self.session().await_pause(&view, pause).await
    }

    /// Returns the dynamic configuration.
    pub async fn config(&self) -> Result<Config, Error> {
        self.session().config().await
    }

    /// Merges `patch` into the dynamic configuration if that is still `base`; `null` removes a key. Returns when the running
    /// members have applied it.
    ///
    /// If the patch changes `postgresql`, each member's server validates it first, except under Patroni. The members then have 30 seconds
    /// plus twice `loop_wait` to apply it.
    ///
    /// # Errors
    ///
    /// Nothing is stored after [`ErrorKind::Conflict`] (the configuration has changed), [`ErrorKind::Invalid`] (the agents would not use a
    /// value as written), and [`ErrorKind::Unauthorized`] or [`ErrorKind::Unreachable`] (PostgreSQL could not validate the change). After
    /// [`ErrorKind::Unfinished`] the patch is stored, and a member is late, has rejected it, or defers it during an upgrade or restore.
    pub async fn patch_config(&self, base: &Config, patch: &Value) -> Result<Config, Error> {
        self.session().patch_config(base, patch).await
    }

    /// Takes a backup on the primary, and passes lines of its output to `progress`. Fails with [`ErrorKind::Failed`] and the tool's error.
    /// The client's timeout applies only while no backup runs. The agents continue if the future is dropped.
    pub async fn backup(&self, mut progress: impl FnMut(&str) + Send) -> Result<Backup, Error> {
        self.session().backup(&mut progress).await
    }

    /// Returns the current or last major upgrade, restore or rehearsal.
    pub async fn operation(&self) -> Result<Option<Operation>, Error> {
        let (view, operation) = self.session().operation().await?;
        if operation.is_none() {
            self.cluster.check_exists(&view)?;
        }
        Ok(operation)
    }

    /// Runs the checks of `request` on every member, and changes nothing. An upgrade is rehearsed on a copy of the schema.
    pub async fn check_operation(&self, request: &OperationRequest) -> Result<Assessment, Error> {
        self.session().check_operation(request).await
    }

    /// Starts an operation, or resumes the one with the same request, and waits until it is at least [ready](super::Phase::Ready). The
    /// cluster stays in service, and keeps its old data after [`ErrorKind::Failed`]. A restore that has finished is run again.
    pub async fn prepare_operation(&self, request: &OperationRequest) -> Result<Operation, Error> {
        self.session().prepare_operation(request, &mut |_| ()).await
    }

    /// Cuts over, and waits until the members are back in service. The agents continue if the future is dropped. The client's timeout
    /// applies to each phase, except those that depend on the size of the data.
    pub async fn complete_operation(&self, prepared: &Operation, mut progress: impl FnMut(&Operation) + Send) -> Result<Operation, Error> {
        self.cluster.existing_view().await?;
        self.session().complete_operation(prepared, &mut progress).await
    }

    /// Rolls `operation` back. Fails with [`ErrorKind::Conflict`] once it has been committed.
    pub async fn abort_operation(&self, operation: &Operation) -> Result<(), Error> {
        self.session().abort_operation(operation).await
    }

    /// Checks whether the cluster would survive the loss of its primary. An unreachable store or member is reported as a finding.
    pub async fn check(&self) -> Report {
        let (cluster, is_citus) = (std::future::ready(Ok(self.cluster.clone())), self.cluster.settings.citus);
        check::report(&self.agents, &self.cluster.name, cluster, is_citus, &[], jiff::Timestamp::now).await
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("cluster", &self.cluster.name).finish_non_exhaustive()
    }
}
