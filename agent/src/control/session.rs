//! What every request to a cluster needs: the cluster's store, its agents, and a way to wait.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::{ClusterView, Member, MemberRecord};
use dcs_core::{Dcs, Deadline};
use ha_engine::EngineHandle;
use http::Method;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::agents::{self, Agents, Answer};
use super::error::{Error, ErrorKind};
use super::settings::Settings;
use crate::config::stores::Access;

/// The interval between two checks of a condition.
pub(super) const POLL: Duration = Duration::from_millis(200);
/// The timeout of a status request.
const STATUS: Duration = Duration::from_secs(5);
/// How long one step may take, unless the caller sets a limit.
pub(super) const STEP: Duration = Duration::from_secs(600);

/// One cluster, opened.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// Its name.
    pub name: String,
    /// The Citus group, or that there is no Citus.
    pub group: Option<u32>,
    /// Its store.
    pub dcs: Arc<dyn Dcs>,
    pub(super) settings: Settings,
    /// The engine that `dcs` belongs to, if any.
    pub(super) engine: Option<EngineHandle>,
    /// Keeps the store of `dcs` open.
    pub(super) _store: Option<Arc<Access>>,
}

impl Cluster {
    pub(crate) fn new(name: &str, group: Option<u32>, dcs: Arc<dyn Dcs>, settings: Settings) -> Self {
        Self { name: name.to_owned(), group, dcs, settings, engine: None, _store: None }
    }

    /// The deadline for one store operation.
    pub fn deadline(&self) -> Deadline {
        Deadline::after(self.settings.patience())
    }

    pub(crate) async fn view(&self) -> Result<ClusterView, Error> {
        self.view_by(self.deadline()).await
    }

    pub(crate) async fn view_by(&self, deadline: Deadline) -> Result<ClusterView, Error> {
        let view = match &self.engine {
            Some(engine) => engine.load_view(deadline).await,
            None => self.dcs.load(deadline).await,
        };
        view.map_err(|error| self.store_error(&error))
    }

    /// An engine's watch does not report the writes of its own client.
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
    /// Sends a request to the member's agent. An error status is an error.
    pub(super) async fn send(self, member: &Member, method: Method, endpoint: &str, body: Option<&Value>) -> Result<Answer, Error> {
        let (url, limit) = (agents::url(member, Some(endpoint))?, self.limit.unwrap_or(Duration::MAX));
        let late = |_| Error::new(ErrorKind::Unfinished, format!("no response within {} s; it may still be in progress", limit.as_secs()));
        let answer = timeout(limit, self.agents.call(method, &url, body)).await.map_err(late)??;
        if (200..300).contains(&answer.status) { Ok(answer) } else { Err(answer.into()) }
    }

    /// The member's `GET /patroni`.
    pub(crate) async fn status(self, member: &Member) -> Result<Value, Error> {
        let unreachable = |reason: &str| Error::new(ErrorKind::Unreachable, reason);
        let answer = timeout(STATUS, self.agents.call(Method::GET, &agents::url(member, Some("patroni"))?, None)).await;
        let answer = answer.map_err(|_| unreachable("its agent does not respond"))??;
        let status = serde_json::from_str(&answer.text).ok().filter(|status: &Value| status["state"].is_string());
        status.ok_or_else(|| unreachable("its response has no `state` field"))
    }

    pub(super) fn wait(self) -> Wait {
        Wait::new(self.limit.unwrap_or(STEP))
    }
}

/// Paces the checks of a condition, and ends them after a time limit.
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
    pub(crate) async fn again(&self, reason: impl ToString) -> Result<(), Error> {
        if self.elapsed() >= self.limit {
            return Err(Error::new(ErrorKind::Unfinished, format!("{} (waited {} s)", reason.to_string(), self.limit.as_secs())));
        }
        sleep(POLL).await;
        Ok(())
    }
}

/// The holder of the lock; one without data if its member key is gone.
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

/// The members that have a REST address, leader first.
pub fn leader_first(view: &ClusterView) -> Vec<Member> {
    let reachable = |member: &&Member| member.record.api_url.is_some();
    let leads = |member: &Member| Some(&member.name) == view.leader_name();
    let (first, others): (Vec<_>, Vec<_>) = view.members.iter().filter(reachable).cloned().partition(leads);
    first.into_iter().chain(others).collect()
}
