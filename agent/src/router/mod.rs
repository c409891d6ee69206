//! The router: keeps a PgBouncer pointed at the primary and the replicas, and holds or moves its clients before a planned stop.
//!
//! ```text
//!   store ──► view ────┐
//!                      ├─► route: where to, and whether to hold ─► steps ─► include file, admin console
//!   agents ─► reports ─┘                                             │
//!      ▲                                                             │
//!      └───────────────────────── drained ───────────────────────────┘
//! ```
//!
//! Every pass compares the whole state, so a restart of any part needs no recovery code. The router only reads the store.

mod agents;
mod console;
mod files;
mod pooler;
mod probes;
mod process;
mod route;
mod steps;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::ClusterView;
use dcs_core::registry::Purpose;
use dcs_core::{BootClock, Dcs, Deadline, Interest, MemberInterest, Timing, chain};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::agents::Agents;
use self::files::{FileError, Files};
use self::pooler::Pooler;
use self::process::Pass;
use self::route::{Address, AgentStatus, Routing};
use crate::client::http::{HttpClientError, HttpClientSettings};
use crate::config::{ConfigError, KeyError, LocalConfig, stores};
use crate::format::router::Reads;

/// The interval between two passes when the router is idle.
const PERIOD: Duration = Duration::from_secs(1);
/// The interval after a failure or during a hold, and the maximum interval while server connections are closing.
const SHORT_PERIOD: Duration = Duration::from_millis(100);
/// How long a stopping router waits for the end of a hold.
const STOP_GRACE: Duration = Duration::from_secs(5);
/// The interval between two loads from the store if its watch reports no change.
const STORE_PERIOD: Duration = Duration::from_secs(10);

/// The reason why a router could not start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RouterError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Store(#[from] KeyError),
    #[error("invalid HTTP client settings for requests to the agents")]
    Client(#[from] HttpClientError),
    #[error(transparent)]
    File(#[from] FileError),
}

/// A router with one configuration.
#[derive(Debug)]
pub(crate) struct Router {
    store: stores::Opened,
    views: watch::Receiver<Arc<ClusterView>>,
    /// The task that loads the views. Dropping it stops the task.
    _loader: JoinSet<()>,
    agents: Agents,
    pooler: Pooler,
    routing: Routing,
    reads: Option<Reads>,
}

impl Router {
    /// Opens the router that `local` configures, if any. Neither the store nor PgBouncer needs to be running.
    pub(crate) async fn open(local: &LocalConfig) -> Result<Option<Self>, RouterError> {
        Self::open_replacing(local, None).await
    }

    /// Opens a router that takes over the files and the routing of `former`, if both control the same PgBouncer.
    async fn open_replacing(local: &LocalConfig, former: Option<&Self>) -> Result<Option<Self>, RouterError> {
        let Some(settings) = local.router()? else { return Ok(None) };
        let former = former.filter(|former| former.pooler.files.include == settings.include);
        let store = stores::open_for(Purpose::Tool, &local.store_for_control_tool()?, None, Timing::default(), Arc::new(BootClock)).await?;
        let client = HttpClientSettings::for_peers(local.ctl()?).load().await?;
        let reads = settings.databases.iter().any(|entry| entry.read_only).then_some(Reads { max_lag: settings.max_replica_lag });
        let agents = Agents::new(client, router_name(&settings.include).await, reads);
        let files = match former {
            Some(former) => former.pooler.files.clone(),
            None => Files::open(&settings.include).await?,
        };
        let mut pooler = Pooler::new(settings, files).await?;
        if let Some(former) = former {
            pooler.inherit_state(&former.pooler);
        }
        let routing = former.map_or_else(|| Routing::at_start(pooler.is_paused(), Instant::now()), |former| former.routing.clone());
        let (loaded, views) = watch::channel(former.map(|former| Arc::clone(&former.views.borrow())).unwrap_or_default());
        let mut loader = JoinSet::new();
        loader.spawn(load_views(Arc::clone(&store.dcs), loaded));
        Ok(Some(Self { store, views, _loader: loader, agents, pooler, routing, reads }))
    }

    /// Runs passes until `event` completes between two passes, or `is_done` returns true after a pass.
    async fn run_until<T>(&mut self, event: impl Future<Output = T>, is_done: fn(&Self) -> bool) -> Option<T> {
        let (mut event, mut reports) = (std::pin::pin!(event), self.agents.reports.subscribe());
        let mut waiting_since = None;
        loop {
            let view = Arc::clone(&self.views.borrow_and_update());
            self.agents.follow(&view);
            let statuses = reports.borrow_and_update().clone();
            self.routing.needs_one_host = self.pooler.needs_one_host().unwrap_or(self.routing.needs_one_host);
            let next = self.routing.next(&view, &statuses, self.reads, Instant::now());
            log_routing(&self.routing, &next, Instant::now());
            self.routing = next;
            let (pass, drained) = self.pooler.reconcile(&self.routing).await;
            self.agents.publish(&self.pooler.state);
            self.agents.confirm(&drained);
            if is_done(self) {
                return None;
            }
            let now = Instant::now();
            waiting_since = (pass == Pass::Waiting).then(|| waiting_since.unwrap_or(now));
            let period = match waiting_since {
                Some(since) => ((now - since) / 10).clamp(Duration::from_millis(1), SHORT_PERIOD),
                None if self.routing.hold.is_some() || (pass == Pass::Failed && self.pooler.is_paused()) => SHORT_PERIOD,
                None => PERIOD,
            };
            tokio::select! {
                biased;
                outcome = &mut event => return Some(outcome),
                Ok(()) = self.views.changed() => {}
                Ok(()) = reports.changed() => {
                    // If a member other than the known leader reports a primary, the view is stale.
                    let serves = |status: &AgentStatus| matches!(status, AgentStatus::Report { serving: true, .. });
                    if reports.borrow().iter().any(|(member, status)| serves(status) && view.leader_name() != Some(member)) {
                        self.store.dcs.wake();
                    }
                }
                () = tokio::time::sleep(period) => {}
            }
        }
    }

    /// Waits briefly for a hold to end, resumes the clients, and unregisters from the agents. PgBouncer keeps its last route.
    async fn stop(mut self) {
        self.run_until(tokio::time::sleep(STOP_GRACE), |router| router.routing.hold.is_none() && !router.pooler.is_paused()).await;
        if self.pooler.is_paused() {
            (self.routing.hold, self.routing.drains) = (None, Vec::new());
            let deadline = Deadline::after(PERIOD);
            while self.pooler.reconcile(&self.routing).await.0 == Pass::Waiting && !deadline.has_passed() {
                tokio::time::sleep(SHORT_PERIOD).await;
            }
        }
        self.agents.leave().await;
        self.store.access.close().await;
    }
}

/// Runs `router`, and replaces it whenever `configs` delivers a new configuration, until the sender is dropped.
pub(crate) async fn run(mut router: Option<Router>, mut configs: watch::Receiver<LocalConfig>) {
    loop {
        let changed = match &mut router {
            Some(router) => router.run_until(configs.changed(), |_| false).await,
            None => Some(configs.changed().await),
        };
        if !matches!(changed, Some(Ok(()))) {
            break;
        }
        let local = configs.borrow_and_update().clone();
        let next = match Router::open_replacing(&local, router.as_ref()).await {
            Ok(next) => next,
            Err(error) => {
                tracing::error!("reload failed, keeping the previous router settings: {}", chain(&error));
                continue;
            }
        };
        let include = next.as_ref().map(|next| next.pooler.files.include.clone());
        match std::mem::replace(&mut router, next) {
            Some(former) if include.as_ref() == Some(&former.pooler.files.include) => former.store.access.close().await,
            Some(former) => former.stop().await,
            None => {}
        }
    }
    if let Some(router) = router {
        router.stop().await;
    }
}

/// Returns the router's name, `HOST/ID:FILE`. It stays the same across restarts of the router, and differs between machines or containers
/// with the same host name.
async fn router_name(include: &Path) -> String {
    let read = async |name: &str| tokio::fs::read_to_string(format!("/proc/sys/kernel/{name}")).await.unwrap_or_default();
    // Containers share their machine's boot ID.
    let network = tokio::fs::read_link("/proc/self/ns/net").await.unwrap_or_default();
    let id = crc32fast::hash(format!("{}{}", read("random/boot_id").await, network.display()).as_bytes());
    format!("{}/{id:08x}:{}", read("hostname").await.trim(), include.display())
}

/// Loads the cluster view repeatedly and publishes it. While the store is down, the last view stays in effect.
async fn load_views(dcs: Arc<dyn Dcs>, views: watch::Sender<Arc<ClusterView>>) {
    let (mut failing, mut unusable) = (false, None);
    loop {
        match dcs.load(Deadline::after(STORE_PERIOD / 2)).await {
            Ok(view) => {
                if std::mem::take(&mut failing) {
                    tracing::info!("the store is reachable again");
                }
                let leader = view.leader_member().filter(|leader| Address::of(leader).is_none()).map(|leader| leader.name.clone());
                if let Some(name) = leader.as_ref().filter(|_| leader != unusable) {
                    tracing::warn!("keeping the last route: the `conn_url` of {:?} is not one host name or IP address", name.as_str());
                }
                unusable = leader;
                views.send_replace(Arc::new(view));
                dcs.wait(Interest { members: MemberInterest::Any, ..Interest::LOCK }, STORE_PERIOD).await;
            }
            Err(error) => {
                if !std::mem::replace(&mut failing, true) {
                    tracing::warn!("cannot read the store, keeping the last route: {}", error.chain());
                }
                tokio::time::sleep(PERIOD).await;
            }
        }
    }
}

fn log_routing(before: &Routing, after: &Routing, now: Instant) {
    if let Some(route) = after.route.as_ref().filter(|_| after.route != before.route) {
        tracing::info!("routing writes to {} ({}) and reads to {}", route.leader, route.primary, route.replicas);
    }
    match (&before.hold, &after.hold) {
        (None, Some(hold)) => tracing::info!("holding clients for at most {} s while the primary stops", (hold.until - now).as_secs() + 1),
        (Some(hold), None) if now >= hold.until => tracing::warn!("resuming clients: no primary was confirmed before the hold expired"),
        (Some(_), None) => tracing::info!("resuming clients"),
        _ => {}
    }
}
