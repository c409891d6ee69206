//! The context that all operations on a cluster share: its store, its agents, and the timeouts for requests and waits.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::{ClusterView, Member, MemberRecord};
use dcs_core::registry::Store;
use dcs_core::{Dcs, Deadline};
use ha_engine::EngineHandle;
use http::Method;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::agents::{self, Agents, Answer};
use super::error::{Error, ErrorKind};
use super::settings::Settings;
use crate::format::python;

/// The interval between two checks of a condition.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The timeout of a status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between two liveness probes of an agent that is working on a request.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How long those probes may go without a response before the agent counts as unreachable.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long one step may take, unless the caller sets a limit.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(600);

/// An open connection to the store of one cluster.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// The cluster's name.
    pub name: String,
    /// The Citus group; `None` without Citus.
    pub group: Option<u32>,
    /// The client of the cluster's store.
    pub dcs: Arc<dyn Dcs>,
    pub(super) settings: Settings,
    /// The engine that `dcs` belongs to, if any.
    pub(super) engine: Option<EngineHandle>,
    /// Keeps the store of `dcs` open.
    pub(super) _store: Option<Store>,
    /// The caller's limit for one store operation.
    pub(super) timeout: Duration,
    /// The last view that any clone has loaded while a [stream](super::Changes) was running. The watch of `dcs` reports neither the
    /// changes that a load has already returned nor the client's own writes.
    pub(super) last_view: watch::Sender<ClusterView>,
}

impl Cluster {
    pub(crate) fn new(name: &str, group: Option<u32>, dcs: Arc<dyn Dcs>, settings: Settings) -> Self {
        Self {
            name: name.to_owned(),
            group,
            dcs,
            settings,
            engine: None,
            _store: None,
            timeout: Duration::MAX,
            last_view: watch::Sender::default(),
        }
    }

    /// Returns the deadline for one store operation.
    pub fn deadline(&self) -> Deadline {
        Deadline::after(self.settings.patience().min(self.timeout))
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

    pub(crate) fn store_error(&self, error: &dcs_core::Error) -> Error {
        Error::new(ErrorKind::Store, format!("cluster {}: {} ({})", self.name, error.chain(), self.settings.servers))
    }
}

/// The operations on one cluster. Each module of `control` adds its own.
#[derive(Clone, Copy)]
pub(crate) struct Session<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) agents: &'a dyn Agents,
    /// The limit of one request or wait. `None` lets a request take any time, as `patronictl` does.
    pub(crate) limit: Option<Duration>,
}

impl Session<'_> {
    /// Sends a request to the member's agent. Returns an error for any status other than 2xx.
    pub(super) async fn send(self, member: &Member, method: Method, endpoint: &str, body: Option<&Value>) -> Result<Answer, Error> {
        self.send_probing(member, method, endpoint, body, PROBE_TIMEOUT).await
    }

    /// Like [`Session::send`]. A request can take minutes, and a frozen agent keeps the connection open, so only liveness probes
    /// distinguish a slow agent from a frozen one. The agent is unreachable once the probes get no response for `probe_timeout`.
    pub(super) async fn send_probing(
        self,
        member: &Member,
        method: Method,
        endpoint: &str,
        body: Option<&Value>,
        probe_timeout: Duration,
    ) -> Result<Answer, Error> {
        let url = agents::url(member, Some(endpoint))?;
        let liveness_url = agents::url(member, Some("liveness"))?;
        self.agents.locate(&url).await;
        let limit = self.limit.unwrap_or(Duration::MAX);
        let timed_out =
            |_| Error::new(ErrorKind::Unfinished, format!("no response within {} s; it may still be in progress", limit.as_secs()));
        let response = tokio::select! {
            biased;
            response = timeout(limit, self.agents.call(method, &url, body)) => response.map_err(timed_out)??,
            () = self.until_unresponsive(&liveness_url, probe_timeout) => {
                let problem = format!("{url}: the agent has not responded to any probe for {} s", probe_timeout.as_secs());
                return Err(Error::new(ErrorKind::Unreachable, problem));
            }
        };
        if (200..300).contains(&response.status) { Ok(response) } else { Err(response.into()) }
    }

    /// Returns when requests for `url` have had no response, of any status, for `probe_timeout`.
    async fn until_unresponsive(self, url: &str, probe_timeout: Duration) {
        loop {
            sleep(PROBE_INTERVAL).await;
            let response = async {
                while self.agents.call(Method::GET, url, None).await.is_err() {
                    sleep(PROBE_INTERVAL).await;
                }
            };
            if timeout(probe_timeout, response).await.is_err() {
                return;
            }
        }
    }

    /// Returns the member's response to `GET /patroni`.
    pub(crate) async fn status(self, member: &Member) -> Result<Value, Error> {
        let unreachable = |reason: &str| Error::new(ErrorKind::Unreachable, reason);
        let response = agents::get_within(self.agents, &agents::url(member, Some("patroni"))?, STATUS_TIMEOUT).await;
        let response = response.map_err(|_| unreachable("its agent does not respond"))??;
        let status = serde_json::from_str(&response.text).ok().filter(|status: &Value| status["state"].is_string());
        status.ok_or_else(|| unreachable("its response has no `state` field"))
    }

    pub(super) fn wait(self) -> Wait {
        Wait::new(self.limit.unwrap_or(STEP_TIMEOUT))
    }

    /// Starts a wait that times out after `limit`, or after the session's limit if that is shorter.
    pub(super) fn wait_at_most(self, limit: Duration) -> Wait {
        self.at_most(limit).wait()
    }

    /// Returns this session with its limit reduced to at most `limit`.
    pub(super) fn at_most(self, limit: Duration) -> Self {
        Self { limit: Some(self.limit.map_or(limit, |own| own.min(limit))), ..self }
    }
}

/// The poll interval and the timeout of a loop that waits for a condition.
#[derive(Debug)]
pub(crate) struct Wait {
    limit: Duration,
    started: tokio::time::Instant,
}

impl Wait {
    pub(crate) fn new(limit: Duration) -> Self {
        Self { limit, started: tokio::time::Instant::now() }
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Sleeps until the next check. After the limit, fails with the `reason` why the condition does not hold.
    pub(crate) async fn sleep_or_fail(&self, reason: impl ToString) -> Result<(), Error> {
        if self.elapsed() >= self.limit {
            return Err(Error::new(ErrorKind::Unfinished, format!("{} (waited {} s)", reason.to_string(), self.limit.as_secs())));
        }
        sleep(POLL_INTERVAL).await;
        Ok(())
    }
}

/// Returns the configured `loop_wait` in seconds. Agents use a shorter one if `ttl` requires it.
pub fn loop_wait(view: &ClusterView) -> u32 {
    const DEFAULT: u32 = 10;
    let configured = view.config.as_ref().and_then(|config| config.data.as_ref()?.get("loop_wait"));
    configured.and_then(|value| python::text(value).parse::<u32>().ok()).filter(|seconds| *seconds > 0).unwrap_or(DEFAULT)
}

/// Returns the lock holder. Its record is empty if its member key is missing.
pub fn leader(view: &ClusterView) -> Option<Member> {
    let leader = view.leader.as_ref()?;
    let bare = || Member {
        name: leader.name.clone(),
        revision: leader.revision.clone(),
        handle: leader.handle.clone(),
        record: MemberRecord::default(),
    };
    Some(view.leader_member().cloned().unwrap_or_else(bare))
}

/// Returns the members that have a REST address, leader first.
pub fn leader_first(view: &ClusterView) -> Vec<Member> {
    let reachable = |member: &&Member| member.record.api_url.is_some();
    let leads = |member: &Member| Some(&member.name) == view.leader_name();
    let (first, others): (Vec<_>, Vec<_>) = view.members.iter().filter(reachable).cloned().partition(leads);
    first.into_iter().chain(others).collect()
}
