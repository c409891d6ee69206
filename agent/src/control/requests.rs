//! How the client sends a request to an agent, and how long it waits.

use std::time::Duration;

use dcs_core::model::{ClusterView, Member, MemberRecord};
use http::Method;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::agents::{self, Agents as _, Answer};
use super::client::{Client, STEP_TIMEOUT};
use super::error::{Error, ErrorKind};
use crate::format::status::Status;
use crate::format::{lenient, python};

/// The interval between two checks of a condition.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The timeout of a status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between two liveness probes of an agent that is working on a request.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How long those probes may go without a response before the agent counts as unreachable.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(15);

impl Client {
    /// Sends a request to the member's agent. Returns an error for any status other than 2xx.
    pub(super) async fn send(&self, member: &Member, method: Method, endpoint: &str, body: Option<&Value>) -> Result<Answer, Error> {
        self.send_probing(member, method, endpoint, body, PROBE_TIMEOUT).await
    }

    /// Like [`Client::send`]. A request can take minutes, and a frozen agent keeps the connection open, so only liveness probes
    /// distinguish a slow agent from a frozen one. The agent is unreachable once the probes get no response for `probe_timeout`.
    pub(super) async fn send_probing(
        &self,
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

    /// Sends a request without probing the agent, and returns its response whatever the status.
    pub(super) async fn call(
        &self,
        member: &Member,
        method: Method,
        endpoint: Option<&str>,
        body: Option<&Value>,
    ) -> Result<Answer, Error> {
        Ok(self.agents.call(method, &agents::url(member, endpoint)?, body).await?)
    }

    /// Returns when requests for `url` have had no response, of any status, for `probe_timeout`.
    async fn until_unresponsive(&self, url: &str, probe_timeout: Duration) {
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
    pub(crate) async fn status(&self, member: &Member) -> Result<Status, Error> {
        let unreachable = |reason: &str| Error::new(ErrorKind::Unreachable, reason);
        let response = agents::get_within(&self.agents, &agents::url(member, Some("patroni"))?, STATUS_TIMEOUT).await;
        let response = response.map_err(|_| unreachable("its agent does not respond"))??;
        let status = lenient::parse(&response.text).filter(|status: &Status| status.state.is_some());
        status.ok_or_else(|| unreachable("its response has no `state` field"))
    }

    pub(super) fn wait(&self) -> Wait {
        Wait::new(self.limit.unwrap_or(STEP_TIMEOUT))
    }

    /// Starts a wait that times out after `limit`, or after the client's limit if that is shorter.
    pub(super) fn wait_at_most(&self, limit: Duration) -> Wait {
        Wait::new(self.limit.map_or(limit, |own| own.min(limit)))
    }

    /// Returns this client with its limit reduced to at most `limit`.
    pub(super) fn at_most(&self, limit: Duration) -> Self {
        Self { limit: Some(self.limit.map_or(limit, |own| own.min(limit))), ..self.clone() }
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

    /// Polls `condition` until it succeeds. After the limit, fails with its last error.
    pub(super) async fn until<T, E: ToString>(self, mut condition: impl AsyncFnMut() -> Result<T, E>) -> Result<T, Error> {
        loop {
            match condition().await {
                Ok(value) => return Ok(value),
                Err(reason) => self.sleep_or_fail(reason).await?,
            }
        }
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
pub(crate) fn loop_wait(view: &ClusterView) -> u32 {
    const DEFAULT: u32 = 10;
    let configured = view.config.as_ref().and_then(|config| config.data.as_ref()?.get("loop_wait"));
    configured.and_then(|value| python::text(value).parse::<u32>().ok()).filter(|seconds| *seconds > 0).unwrap_or(DEFAULT)
}

/// Returns the lock holder. Its record is empty if its member key is missing.
pub(crate) fn leader(view: &ClusterView) -> Option<Member> {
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
pub(crate) fn leader_first(view: &ClusterView) -> Vec<Member> {
    let reachable = |member: &&Member| member.record.api_url.is_some();
    let leads = |member: &Member| Some(&member.name) == view.leader_name();
    let (first, others): (Vec<_>, Vec<_>) = view.members.iter().filter(reachable).cloned().partition(leads);
    first.into_iter().chain(others).collect()
}
