//! The probes that an agent runs on its own node.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::{ClusterView, Role, ServerState};
use futures::future::join_all;
use ha_engine::EngineHandle;
use ha_engine::admin::Operator;
use ha_engine::decide::observation::PeerTarget;
use ha_engine::endpoint::ConnUrl;
use ha_engine::ports::{Diagnosis, Preflight};
use ha_engine::settings::PostgresSettings;
use http::Method;
use tokio::time::Instant;

use super::finding::Severity::Warning;
use super::finding::{Diagnostics, Finding, Voters, is_fenced};
use super::node::{self, Node, PeerFault};
use super::repository::{self, ARCHIVE_GAP};
use super::routers::RouterLog;
use super::{backups, logins, own_file, preflight, service, survey, volumes};
use crate::certificates::{Files, InUse};
use crate::client::http::endpoint_url;
use crate::client::peers::HttpPeers;
use crate::config::AgentSettings;
use crate::config::stores::RaftNode;
use crate::volumes::member_file;

/// The timeout of all probes, which run concurrently.
const PROBE_TIMEOUT: Duration = Duration::from_millis(2500);
/// How long monitoring reuses an [`Inspection`].
const MAX_INSPECTION_AGE: Duration = Duration::from_secs(10 * 60);

/// Which probes a diagnosis runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Depth {
    /// Runs every probe.
    Full,
    /// Reuses the recent results of the expensive probes.
    Monitoring,
}

/// The results of the probes that start programs or query the store.
#[derive(Clone, Debug)]
struct Inspection {
    began: Instant,
    key: InspectionKey,
    preflight: Preflight,
    own_file: Option<Finding>,
    alarms: Vec<String>,
}

/// The settings, state and role that an inspection applies to. A change of any of them makes its results obsolete.
#[derive(Clone, Debug, PartialEq)]
struct InspectionKey {
    settings: PostgresSettings,
    state: ServerState,
    role: Role,
}

/// An agent's latest [`Inspection`].
#[derive(Debug, Default)]
pub(crate) struct LastInspection(Mutex<Option<Inspection>>);

impl LastInspection {
    async fn reuse_or_run(&self, depth: Depth, handle: &EngineHandle, source: &Arc<AgentSettings>, deadline: Deadline) -> Inspection {
        let server = handle.postgres().local();
        let key = InspectionKey { settings: handle.snapshot().settings.postgresql.clone(), state: server.state, role: server.role };
        let last = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let current = last.filter(|last| last.key == key && last.began.elapsed() < MAX_INSPECTION_AGE);
        if let Some(current) = current.filter(|_| depth == Depth::Monitoring) {
            return current;
        }
        let began = Instant::now();
        let (preflight, own_file, alarms) = tokio::join!(
            handle.postgres().preflight(deadline),
            deadline.bound("the agent's file", own_file::check(handle, source, deadline)),
            handle.dcs().alarms(deadline),
        );
        let own_file = own_file.unwrap_or_else(|_| Some(preflight::skipped("its agent's file, which took too long")));
        // A store that does not respond has its own finding.
        let inspection = Inspection { began, key, preflight, own_file, alarms: alarms.unwrap_or_default() };
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(inspection.clone());
        inspection
    }
}

/// Runs the probes and evaluates their results.
#[expect(clippy::too_many_arguments, reason = "each is another part of the agent")]
pub(crate) async fn diagnose(
    handle: &EngineHandle,
    peers: &HttpPeers,
    source: &Arc<AgentSettings>,
    raft: Option<&RaftNode>,
    routers: &RouterLog,
    last_inspection: &LastInspection,
    in_use: &InUse,
    depth: Depth,
) -> Diagnostics {
    let (deadline, snapshot) = (Deadline::after(PROBE_TIMEOUT), handle.snapshot());
    let settings = &snapshot.settings;
    let mut others = handle.known_members();
    others.retain(|member| member.name != handle.me);
    let leads = snapshot.is_leader(handle.clock().now()) && matches!(handle.postgres().local().role, Role::Primary | Role::StandbyLeader);
    let view = handle.last_view().unwrap_or_default();
    let local = source.local();
    let read_certificates = || in_use.read(Files::of_agent(&local, &settings.postgresql), &settings.postgresql.listen);
    let ((diagnosis, login_findings), mut certificates, inspection, hosts, peer_faults, can_rewind, (voters, raft_problem), volumes) = tokio::join!(
        try_logins(handle, peers, &view, deadline),
        read_certificates(),
        last_inspection.reuse_or_run(depth, handle, source, deadline),
        hosts_of(&view, deadline),
        join_all(others.iter().map(|peer| probe_peer(peers, peer, settings.global.failsafe_mode, deadline))),
        deadline.bound("pg_rewind's prerequisites", handle.postgres().can_rewind()),
        voters(raft, deadline),
        deadline.bound("the member file", volumes::check(&local, member_file::shows_live_cluster(&view))),
    );
    let Inspection { preflight: preflight_result, own_file, alarms, .. } = inspection;
    let volumes::Protection { membership, finding: unguarded } = volumes.unwrap_or_default();
    if diagnosis.query_error.is_none() && in_use.set_server_file(diagnosis.certificate.as_deref()) {
        certificates = read_certificates().await;
    }
    let dynamic = view.config.as_ref().and_then(|config| config.data.as_ref());
    let (now, wal) = (handle.clock().wall(), handle.wal_status());
    let node = Node {
        snapshot: &snapshot,
        is_leader: snapshot.is_leader(handle.clock().now()),
        is_running: handle.postgres().local().state == ServerState::Running,
        diagnosis,
        wal: &wal,
        membership,
        peer_faults: peer_faults.into_iter().flatten().collect(),
        alarms: alarms.into_iter().chain(raft_problem).collect(),
        can_rewind: can_rewind.unwrap_or(true),
        certificates,
        overrides: dynamic.map(|dynamic| local.overrides(dynamic)).unwrap_or_default(),
        now: now.as_second(),
    };
    let all = [node::findings(&node), preflight::findings(&preflight_result, node.is_leader), login_findings].concat();
    let findings = all.into_iter().chain(own_file).chain(unguarded).map(|finding| finding.on(handle.me.as_str())).collect();
    Diagnostics {
        name: handle.me.to_string(),
        time: format!("{now:.3}"),
        findings,
        fenced: is_fenced(handle.fencing()),
        raft: voters,
        leads,
        routers: routers.reports(),
        offer: preflight_result.service.map(|service| service::profile(&service, &hosts, &wal)),
        uncatalogued: preflight_result.uncatalogued,
        last_backup: None,
        is_delaying_replay: node.diagnosis.is_delaying_replay,
        log_timezone: node.diagnosis.log_timezone,
    }
}

/// Adds the backup status from the agent's `operator` to the diagnostics that `diagnosis` returns. Monitoring does not trigger a read of
/// the repository, because each read lists the whole archive.
pub(crate) async fn with_backups(
    diagnosis: impl Future<Output = Diagnostics>,
    handle: &EngineHandle,
    operator: &Operator,
    depth: Depth,
) -> Diagnostics {
    let refresh = async { depth == Depth::Full && operator.refresh_repository(PROBE_TIMEOUT).await };
    let (mut diagnostics, is_current) = tokio::join!(diagnosis, refresh);
    let status = operator.backup_status();
    let snapshot = handle.snapshot();
    let scope = &snapshot.settings.scope;
    let mut own = Vec::from_iter(operator.recovery_state().await.map(|state| backups::of_recovery(&state, scope)));
    let has_leader = handle.last_view().is_some_and(|view| !view.is_unlocked());
    if status.has_recovery && has_leader {
        own.push(backups::leftover_recovery());
    }
    let is_standby_cluster = snapshot.settings.global.standby_cluster.is_some();
    if !is_standby_cluster {
        own.extend(repository::of_node(&status, is_current));
    }
    if handle.primary_lease().is_some() {
        let has_gap_finding = diagnostics.findings.iter().any(|finding| finding.code == ARCHIVE_GAP);
        let of_repository =
            repository::of_primary(&status, scope).into_iter().filter(|finding| !(has_gap_finding && finding.code == ARCHIVE_GAP));
        diagnostics.findings.extend(backups::of_primary(&status, scope).into_iter().chain(of_repository));
    } else if !snapshot.settings.tags.nofailover() && !is_standby_cluster {
        own.extend(backups::of_candidate(&status));
        own.extend(backups::overdue_on_standby(&status));
    }
    diagnostics.findings.extend(own.into_iter().map(|finding| finding.on(handle.me.as_str())));
    Diagnostics { last_backup: status.backups.last_success, ..diagnostics }
}

/// Diagnoses the node, including logins to the neighbours that have spare WAL senders. Also returns findings about the members that it
/// did not log in to.
async fn try_logins(handle: &EngineHandle, peers: &HttpPeers, view: &ClusterView, deadline: Deadline) -> (Diagnosis, Vec<Finding>) {
    let (neighbours, mut polled) = (logins::neighbours(view, &handle.me), handle.known_members());
    polled.retain(|peer| neighbours.iter().any(|member| member.name == peer.name));
    let statuses = survey::statuses(&polled, async |url: String| peers.request(Method::GET, &url, PROBE_TIMEOUT / 3).await).await;
    let limit = handle.snapshot().settings.postgresql.parameters.get("max_wal_senders").and_then(|limit| limit.parse().ok());
    let (mut chosen, mut findings) = (Vec::new(), Vec::new());
    for (index, name) in neighbours.iter().map(|member| &member.name).enumerate() {
        match statuses.of(name).map(|status| logins::free_senders(view, name, status, limit.unwrap_or_default())) {
            Some(free) if logins::may_try(index, free) => chosen.push(name.clone()),
            Some(0) if index == 0 => {
                let cause = format!("{name} has no free WAL sender for a standby that reconnects or is reinitialized");
                findings.push(Warning.finding("login.replication", cause, "raise `max_wal_senders`").with_peer(name.as_str()));
            }
            _ => {
                findings.push(preflight::skipped(&format!("its logins to {name}, which may need its WAL senders")).with_peer(name.as_str()))
            }
        }
    }
    if neighbours.len() + 1 < view.members.len() {
        findings.push(preflight::skipped(&format!("its logins to all but the next {} members by name", neighbours.len())));
    }
    (handle.diagnose(&chosen, deadline).await, findings)
}

/// Returns the host names and IP addresses of the members' servers.
async fn hosts_of(view: &ClusterView, deadline: Deadline) -> BTreeSet<String> {
    let names: Vec<String> =
        view.members.iter().filter_map(|member| Some(ConnUrl::parse(member.record.conn_url.as_deref()?)?.host)).collect();
    let resolved = join_all(names.iter().map(|name| deadline.bound("a host name", dcs_core::names::resolve(name, 0)))).await;
    resolved.into_iter().flatten().flatten().flatten().map(|address| address.ip().to_string()).chain(names).collect()
}

/// Whether some voters of the embedded store are down, and the rest have no majority without this node. The connections to agents that
/// were just upgraded may still be in their reconnect backoff, so a voter counts as down only after 5 seconds.
pub(crate) async fn is_needed_for_majority(raft: Option<&RaftNode>) -> bool {
    let reconnected_by = Deadline::after(Duration::from_secs(5));
    while voters(raft, Deadline::after(PROBE_TIMEOUT)).await.0.is_some_and(|it| !it.unreachable.is_empty() && !it.have_majority(it.votes)) {
        if reconnected_by.has_passed() {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    false
}

/// Sends `peer` the status request of an election and, with `failsafe`, the request of a leader in failsafe mode. Returns the fault.
async fn probe_peer(peers: &HttpPeers, peer: &PeerTarget, failsafe: bool, deadline: Deadline) -> Option<(String, PeerFault)> {
    let name = peer.name.to_string();
    if let Err(error) = peers.request(Method::GET, &peer.api_url, deadline.remaining()).await {
        return Some((name, PeerFault::Unreachable(error)));
    }
    // The peer checks its access rules first. It then rejects a request without a body, so this request has no effect.
    let url = endpoint_url(&peer.api_url, "failsafe").filter(|_| failsafe)?;
    let (status, text) = peers.request(Method::POST, &url, deadline.remaining()).await.ok()?;
    matches!(status, 401 | 403).then(|| (name, PeerFault::Denied(format!("{status} {text}"))))
}

/// Returns the voters that this agent's Raft node sees, and the node's storage error if it has one.
#[cfg(feature = "raft")]
async fn voters(raft: Option<&RaftNode>, deadline: Deadline) -> (Option<Voters>, Option<String>) {
    use dcs_raft::status::{NodeRole, PeerStatus};

    /// A follower counts as unreachable after this long without contact. It normally responds to the leader several times a second.
    const CONTACT_TIMEOUT_MS: u64 = 5000;

    let Some(node) = raft else { return (None, None) };
    let Ok(status) = node.status(deadline).await else { return (None, None) };
    let (leads, votes) = (status.role == NodeRole::Leader, !matches!(status.role, NodeRole::Learner | NodeRole::Removed));
    let responds = |peer: &PeerStatus| peer.connected && (!leads || peer.last_contact_ms.is_some_and(|ago| ago < CONTACT_TIMEOUT_MS));
    let peers = || status.peers.iter().filter(|peer| peer.voter);
    let unreachable = peers().filter(|peer| !responds(peer)).map(|peer| peer.address.clone()).collect();
    let others = peers().filter(|peer| responds(peer)).map(|peer| peer.address.clone());
    let responding = others.chain(votes.then(|| status.address.clone())).collect();
    (Some(Voters { leads, votes, total: peers().count() + usize::from(votes), unreachable, responding }), status.storage_problem.clone())
}

#[cfg(not(feature = "raft"))]
async fn voters(_: Option<&RaftNode>, _: Deadline) -> (Option<Voters>, Option<String>) {
    (None, None)
}
