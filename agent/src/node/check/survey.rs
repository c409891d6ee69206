//! Collects the members' responses.

use std::collections::HashMap;
use std::time::Duration;

use dcs_core::model::{ClusterView, MemberName};
use futures::future::{FutureExt as _, join_all};
use ha_engine::decide::observation::PeerTarget;
use ha_engine::ports::PeerReport;
use serde_json::Value;

use super::finding::{Diagnostics, Voters};
use crate::client::http::endpoint_url;
use crate::client::peers::read_report;
use crate::format::status::Status;
use crate::format::{bounded, lenient};

/// The timeout of `GET /patroni`, as in an election.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of `GET /diagnostics`, which is longer than that of its probes.
const DIAGNOSTICS_TIMEOUT: Duration = Duration::from_secs(4);
/// The time within which a standby that keeps up replays the WAL that it has received.
const REPLAY_WINDOW: Duration = Duration::from_millis(500);
/// The bytes that may stay unreplayed. Received WAL can end in the middle of a record, which is not replayed until the rest arrives.
const PARTIAL_RECORD: u64 = 8192;

/// The status code and body of a response, or the error of the request.
pub(crate) type Reply = Result<(u16, String), String>;

/// Each member's response to `GET /patroni`, or the error of that request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Responses(pub(crate) Vec<(MemberName, Result<Status, String>)>);

impl Responses {
    pub(crate) fn of(&self, member: &MemberName) -> Option<&Status> {
        self.0.iter().find(|(name, _)| name == member)?.1.as_ref().ok()
    }

    /// Returns the responses as the peer reports of an election.
    pub(crate) fn reports(&self) -> Vec<PeerReport> {
        self.0.iter().map(|(name, status)| read_report(name.clone(), status.as_ref().unwrap_or(&Status::default()))).collect()
    }
}

/// Polls `members` concurrently. `get` fetches a URL.
pub(crate) async fn statuses<F: Future<Output = Reply>>(members: &[PeerTarget], get: impl Fn(String) -> F) -> Responses {
    let polls = members.iter().map(|member| {
        let request = fetch(get(member.api_url.clone()), STATUS_TIMEOUT);
        async move { (member.name.clone(), request.await.map(|body| lenient::read(body).unwrap_or_default())) }
    });
    Responses(join_all(polls).await)
}

/// Returns the bytes of received but unreplayed WAL for each standby that does not keep up. It takes a second poll to distinguish a backlog
/// from the WAL that is in flight on every busy standby.
async fn backlogs<F: Future<Output = Reply>>(
    members: &[PeerTarget],
    first: &Responses,
    get: impl Fn(String) -> F,
) -> Vec<(MemberName, u64)> {
    let backlog = |status: &Status| status.received() - status.replayed();
    let is_behind = |member: &&PeerTarget| first.of(&member.name).is_some_and(|status| backlog(status) > PARTIAL_RECORD);
    let behind: Vec<PeerTarget> = members.iter().filter(is_behind).cloned().collect();
    if behind.is_empty() {
        return Vec::new();
    }
    tokio::time::sleep(REPLAY_WINDOW).await;
    let second = statuses(&behind, get).await;
    let persistent_backlog = |member: PeerTarget| {
        let before = first.of(&member.name)?;
        let now = second.of(&member.name).unwrap_or(before);
        (now.replayed().saturating_add(PARTIAL_RECORD) < before.received()).then(|| (member.name, backlog(now)))
    };
    behind.into_iter().filter_map(persistent_backlog).collect()
}

async fn fetch(request: impl Future<Output = Reply>, limit: Duration) -> Result<Value, String> {
    let (status, body) = tokio::time::timeout(limit, request).await.map_err(|_| format!("no response within {} s", limit.as_secs()))??;
    bounded::parse(&body).ok().filter(Value::is_object).ok_or_else(|| format!("status {status} without a JSON object"))
}

/// The data that a check has collected.
#[derive(Clone, Debug)]
pub(crate) struct Survey {
    pub(super) scope: String,
    /// The view of the cluster, or the error from reading the store.
    pub(super) view: Result<ClusterView, String>,
    pub(super) statuses: Responses,
    /// The standbys' replay backlogs in bytes; see [`backlogs`].
    pub(super) backlogs: Vec<(MemberName, u64)>,
    /// The diagnostics of the members that sent them.
    pub(super) diagnostics: Vec<Diagnostics>,
}

impl Survey {
    pub(super) fn diagnostics_of(&self, member: &MemberName) -> Option<&Diagnostics> {
        self.diagnostics.iter().find(|node| member == node.name.as_str())
    }

    /// Returns the voters of the embedded store as its leader sees them, or else as the node that reaches the most voters does.
    pub(super) fn voters(&self) -> Option<&Voters> {
        self.diagnostics.iter().filter_map(|node| node.raft.as_ref()).min_by_key(|voters| (!voters.leads, voters.unreachable.len()))
    }

    /// Polls the members of `view`, or the `known` members if the store cannot be read.
    ///
    /// The known members start their probes while the store is read, because a client of embedded Raft first derives its key.
    pub(crate) async fn take<F: Future<Output = Reply>>(
        scope: &str,
        view: impl Future<Output = Result<ClusterView, String>>,
        known: impl Future<Output = Vec<PeerTarget>>,
        get: impl Fn(String) -> F,
    ) -> Self {
        let diagnose =
            |member: &PeerTarget| endpoint_url(&member.api_url, "diagnostics").map(|url| fetch(get(url), DIAGNOSTICS_TIMEOUT).shared());
        let (known, mut started) = (known.shared(), HashMap::new());
        let start_probes = async {
            started.extend(known.clone().await.into_iter().filter_map(|member| diagnose(&member).map(|request| (member, request))));
            join_all(started.values().cloned()).await;
            std::future::pending().await
        };
        let view = tokio::select! {
            biased;
            view = view => view,
            never = start_probes => never,
        };
        let members = match &view {
            Ok(view) => ha_engine::decide::forecast::targets(view),
            Err(_) => known.clone().await,
        };
        let diagnostics = join_all(members.iter().filter_map(|member| started.remove(member).or_else(|| diagnose(member))));
        // A future that is no longer polled would keep its resources, such as the lock for initializing the HTTP client.
        drop((known, started));
        // The statuses must be newer than the view, because the lag is the difference between their positions.
        let positions = async {
            let statuses = statuses(&members, &get).await;
            (backlogs(&members, &statuses, &get).await, statuses)
        };
        let ((backlogs, statuses), diagnostics) = tokio::join!(positions, diagnostics);
        // Patroni treats `/diagnostics` as a health check, so its response does not parse and is dropped.
        let diagnostics = diagnostics.into_iter().filter_map(|body| lenient::read(body.ok()?)).collect();
        Self { scope: scope.to_owned(), view, statuses, backlogs, diagnostics }
    }
}
