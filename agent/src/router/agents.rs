//! Keeps a long poll open to every member's agent, so that each agent knows this router and can notify it without delay.

use std::collections::BTreeMap;
use std::time::Duration;

use dcs_core::model::{ClusterView, MemberName};
use futures::future::join_all;
use ha_engine::routers::HEARTBEAT;
use http::StatusCode;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::route::{AgentStatus, Drain, Reports, Request};
use crate::client::http::{endpoint_url, explain};
use crate::format::router::{Reads, Report, RouterRequest, State};

/// The timeout of a request, in addition to the time for which the agent holds a long poll.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay before an unreachable agent is called again.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long an agent may be unreachable, for example during an upgrade, before it counts as unresponsive.
const RESTART_GRACE: Duration = Duration::from_secs(2);
/// The maximum size of a response, in bytes.
const MAX_RESPONSE: u64 = 4096;
/// The maximum duration of a hold that the settings allow.
const MAX_HOLD: Duration = Duration::from_secs(7200);

/// The connections to the agents of all members.
#[derive(Debug)]
pub(super) struct Agents {
    caller: Caller,
    links: BTreeMap<MemberName, Link>,
    pub(super) reports: watch::Sender<Reports>,
}

#[derive(Debug)]
struct Link {
    url: String,
    drained: watch::Sender<Option<u64>>,
    task: JoinHandle<()>,
}

impl Drop for Link {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Agents {
    pub(super) fn new(client: reqwest::Client, name: String, reads: Option<Reads>) -> Self {
        Self {
            caller: Caller { client, name, reads, state: watch::Sender::default() },
            links: BTreeMap::new(),
            reports: watch::Sender::default(),
        }
    }

    /// Connects to the members of `view`, and disconnects from all others.
    pub(super) fn follow(&mut self, view: &ClusterView) {
        let urls =
            view.members.iter().filter_map(|member| Some((&member.name, endpoint_url(member.record.api_url.as_deref()?, "router")?)));
        let urls: BTreeMap<_, _> = urls.collect();
        self.links.retain(|member, link| urls.get(member) == Some(&link.url));
        self.reports.send_if_modified(|reports| {
            reports.retain(|member, _| self.links.contains_key(member));
            urls.keys().for_each(|member| _ = reports.entry((*member).clone()).or_insert(AgentStatus::Pending));
            false
        });
        for (member, url) in urls {
            self.links.entry(member.clone()).or_insert_with(|| {
                let (drained, confirmations) = watch::channel(None);
                let task = tokio::spawn(self.caller.clone().long_poll(member.clone(), url.clone(), confirmations, self.reports.clone()));
                Link { url, drained, task }
            });
        }
    }

    /// Sends PgBouncer's state to the agents. While clients are held, the update is deferred to the next request.
    pub(super) fn publish(&self, state: &State) {
        self.caller.state.send_if_modified(|known| known.replace(state.clone()).as_ref() != Some(state) && !state.is_holding);
    }

    /// Confirms the completed drains in `drained` to their agents, and stops confirming any others.
    pub(super) fn confirm(&self, drained: &[&Drain]) {
        for (member, link) in &self.links {
            let id = drained.iter().find(|drain| drain.member == *member).map(|drain| drain.id);
            link.drained.send_if_modified(|drained| std::mem::replace(drained, id) != id && id.is_some());
        }
    }

    /// Unregisters, so that no agent waits for this router.
    pub(super) async fn leave(self) {
        let call = RouterRequest { name: self.caller.name.clone(), leaving: true, ..RouterRequest::default() };
        let urls: Vec<String> = self.links.into_values().map(|link| link.url.clone()).collect();
        // An agent that misses this request drops the registration after a few seconds.
        join_all(urls.iter().map(|url| self.caller.post(url, &call, RETRY_INTERVAL))).await;
    }
}

/// The reason why a request returned no report.
#[derive(Debug, PartialEq, Eq)]
enum Failure {
    Unreachable(String),
    Refused(StatusCode),
}

#[derive(Clone, Debug)]
struct Caller {
    client: reqwest::Client,
    name: String,
    reads: Option<Reads>,
    state: watch::Sender<Option<State>>,
}

impl Caller {
    async fn long_poll(self, member: MemberName, url: String, mut drained: watch::Receiver<Option<u64>>, reports: watch::Sender<Reports>) {
        let (mut seen, mut last_failure, mut states) = (None, None, self.state.subscribe());
        // The time at which a previously responsive agent became unreachable.
        let mut lost_at: Option<Instant> = None;
        loop {
            let (name, state) = (self.name.clone(), states.borrow_and_update().clone());
            let call = RouterRequest { name, seen, drained: *drained.borrow_and_update(), leaving: false, reads: self.reads, state };
            let response = tokio::select! {
                response = self.post(&url, &call, if seen.is_some() { HEARTBEAT + REQUEST_TIMEOUT } else { REQUEST_TIMEOUT }) => response,
                Ok(()) = drained.changed() => continue,
                Ok(()) = states.changed(), if seen.is_some() => continue,
            };
            let is_unavailable = matches!(response, Err(Failure::Unreachable(_) | Failure::Refused(StatusCode::SERVICE_UNAVAILABLE)));
            lost_at = lost_at.or(seen.map(|_| Instant::now())).filter(|_| is_unavailable);
            let without_report =
                if lost_at.is_some_and(|at| at.elapsed() >= RESTART_GRACE) { AgentStatus::Unresponsive } else { AgentStatus::NoReport };
            seen = response.as_ref().ok().copied();
            let status = seen.map_or(without_report, |Report { serving, hold, readable, hung }| {
                let until = |millis: u32| Instant::now() + Duration::from_millis(millis.into()).min(MAX_HOLD);
                AgentStatus::Report {
                    serving,
                    readable,
                    hung,
                    hold: hold.map(|hold| Request { id: hold.id, drain_by: until(hold.drain_ms), until: until(hold.remaining_ms) }),
                }
            });
            reports.send_if_modified(|reports| reports.get_mut(&member).is_some_and(|known| std::mem::replace(known, status) != status));
            let failure = response.err();
            if failure != last_failure || (failure.is_none() && call.seen.is_none()) {
                log_link(&member, failure.as_ref());
            }
            if failure.is_some() {
                tokio::time::sleep(if is_unavailable { RETRY_INTERVAL } else { HEARTBEAT }).await;
            }
            last_failure = failure;
        }
    }

    async fn post(&self, url: &str, call: &RouterRequest, timeout: Duration) -> Result<Report, Failure> {
        let unreachable = |error| Failure::Unreachable(explain(error));
        let response = self.client.post(url).json(call).timeout(timeout).send().await.map_err(unreachable)?;
        if response.status() != StatusCode::OK || response.content_length().is_none_or(|length| length > MAX_RESPONSE) {
            return Err(Failure::Refused(response.status()));
        }
        response.json().await.map_err(unreachable)
    }
}

fn log_link(member: &MemberName, failure: Option<&Failure>) {
    const EFFECT: &str = "clients are not held when its server stops";
    match failure {
        None => tracing::info!("connected to the agent of {member}"),
        Some(Failure::Unreachable(reason)) => tracing::info!("cannot reach the agent of {member}: {reason}"),
        Some(Failure::Refused(StatusCode::SERVICE_UNAVAILABLE)) => tracing::info!("the agent of {member} is starting or stopping"),
        Some(Failure::Refused(StatusCode::NOT_IMPLEMENTED)) => tracing::info!("{member} runs Patroni: {EFFECT}"),
        Some(Failure::Refused(status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN))) => tracing::warn!(
            "the agent of {member} refuses this router ({status}): {EFFECT}; check the router's `ctl` section and the agent's \
             `restapi.allowlist`"
        ),
        Some(Failure::Refused(status)) => tracing::warn!("the agent of {member} sent an unexpected response ({status}): {EFFECT}"),
    }
}
