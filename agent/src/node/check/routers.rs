//! Records the reports that routers send to an agent, and derives findings from them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use dcs_core::model::{ClusterView, Member};
use ha_engine::endpoint::ConnUrl;
use ha_engine::routers::HEARTBEAT;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::finding::Severity::{Critical, Info, Warning};
use super::finding::{Diagnostics, Finding, RouterReport};
use crate::format::router::{RouterRequest, server_name};

/// How long the agent reports a router that has disappeared without unregistering.
const RETENTION: Duration = Duration::from_secs(30 * 60);
/// The maximum number of recorded routers, and the maximum size of each router's state in bytes of JSON.
const MAX_ROUTERS: usize = 512;
const MAX_STATE_BYTES: usize = 64 << 10;
/// The largest `server_login_retry` without a finding, in seconds. A larger one prolongs a failover noticeably.
const MAX_LOGIN_RETRY_SECONDS: u64 = 3;

/// The servers to which one PgBouncer sends its clients, according to its admin console.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Route {
    /// The router's name, as `HOST/ID:FILE`.
    pub name: String,
    /// The members that receive the writes. A server that is not a member is listed by its address.
    pub writes: Vec<String>,
    /// The members that receive the reads, in the same form.
    pub reads: Vec<String>,
}

/// The last request from each router.
#[derive(Debug, Default)]
pub(crate) struct RouterLog(Mutex<BTreeMap<String, (Instant, RouterReport)>>);

impl RouterLog {
    pub(crate) fn record(&self, call: &RouterRequest) {
        let state = call.state.clone().filter(|state| serde_json::to_vec(state).is_ok_and(|text| text.len() <= MAX_STATE_BYTES));
        let mut calls = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // A reboot changes the ID in a router's name, so also remove a dead entry with the same host and file.
        let host_and_file = without_id(&call.name);
        calls.retain(|name, (at, _)| *name != call.name && at.elapsed() < RETENTION && (is_live(*at) || without_id(name) != host_and_file));
        if !call.leaving && calls.len() < MAX_ROUTERS {
            calls.insert(call.name.clone(), (Instant::now(), RouterReport { name: call.name.clone(), is_live: true, state }));
        }
    }

    pub(super) fn reports(&self) -> Vec<RouterReport> {
        let calls = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let recent = calls.values().filter(|(at, _)| at.elapsed() < RETENTION);
        recent.map(|(at, router)| RouterReport { is_live: is_live(*at), ..router.clone() }).collect()
    }
}

fn is_live(called_at: Instant) -> bool {
    called_at.elapsed() < 2 * HEARTBEAT
}

fn without_id(name: &str) -> (&str, &str) {
    (name.split('/').next().unwrap_or_default(), name.split_once(':').unwrap_or_default().1)
}

/// Returns the routes of all routers that any member knows, and adds their findings. Prefers a live report, and then the leader's.
pub(super) fn assess(view: &ClusterView, nodes: &[Diagnostics], findings: &mut Vec<Finding>) -> Vec<Route> {
    let mut reports: Vec<_> = nodes.iter().flat_map(|node| node.routers.iter().map(move |router| (node, router))).collect();
    reports.sort_by_key(|(node, router)| (&router.name, !router.is_live, !node.leads));
    reports.dedup_by_key(|(_, router)| &router.name);
    let mut routes = Vec::new();
    for (node, RouterReport { name, is_live, state }) in reports {
        let about = |text: &str| format!("the router {name} {text}");
        if !is_live {
            let fix = "start it; if you removed it, this finding ends after 30 minutes";
            let cause = about("has stopped calling, so its clients would not follow a failover");
            findings.extend(node.leads.then(|| Warning.finding("router.lost", cause, fix)));
            continue;
        }
        let Some(state) = state else {
            findings.push(Info.finding("router.unchecked", about("does not report its route"), "upgrade it"));
            continue;
        };
        let route = Route { name: name.clone(), writes: members_at(view, &state.writes), reads: members_at(view, &state.reads) };
        if node.leads && !state.is_holding && route.writes.iter().any(|member| *member != node.name) {
            let cause = about(&format!("sends writes to {}, but {} is the leader", route.writes.join(", "), node.name));
            findings.push(Critical.finding("router.misrouted", cause, "read the router's log"));
        }
        let failing = |problem| Warning.finding("router.failing", about(&format!("reports: {problem}")), "read its log and PgBouncer's");
        findings.extend(state.problems.iter().map(failing));
        if !state.in_session_mode.is_empty() {
            let cause = about(&format!("cannot drain {}: in session mode, a planned stop disconnects the clients", state.in_session_mode));
            findings.push(Warning.finding("router.session_mode", cause, "set `pool_mode = transaction` in PgBouncer"));
        }
        if state.login_retry_seconds > MAX_LOGIN_RETRY_SECONDS {
            let cause = about(&format!("has a PgBouncer that rejects clients for up to {} s after a failover", state.login_retry_seconds));
            findings.push(Warning.finding("router.login_retry", cause, "set `server_login_retry = 1` in PgBouncer"));
        }
        routes.push(route);
    }
    routes
}

fn members_at(view: &ClusterView, servers: &BTreeSet<String>) -> Vec<String> {
    let server_of = |member: &Member| ConnUrl::parse(member.record.conn_url.as_deref()?).map(|url| server_name(&url.host, url.port));
    let names: BTreeMap<_, _> = view.members.iter().filter_map(|member| Some((server_of(member)?, member.name.to_string()))).collect();
    servers.iter().map(|server| names.get(server).unwrap_or(server).clone()).collect()
}
