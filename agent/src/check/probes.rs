//! The probes that an agent runs on its own node.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::{ClusterView, Role};
use dcs_core::{Deadline, chain};
use futures::future::join_all;
use ha_engine::EngineHandle;
use ha_engine::decide::observation::PeerTarget;
use ha_engine::endpoint::ConnUrl;
use ha_engine::ports::Diagnosis;
use http::Method;

use super::finding::Severity::Warning;
use super::finding::{Diagnostics, Finding, Voters, is_fenced};
use super::node::{self, Certificate, Node, PeerFault};
use super::routers::RouterLog;
use super::{logins, own_file, preflight, service, survey};
use crate::client::http::endpoint_url;
use crate::client::peers::HttpPeers;
use crate::config::stores::RaftNode;
use crate::config::{AgentSettings, LocalConfig};
use crate::format::status_json::Status;

/// The timeout of all probes, which run concurrently.
const LIMIT: Duration = Duration::from_millis(2500);

/// Runs the probes and judges them.
pub(crate) async fn diagnose(
    handle: &EngineHandle,
    peers: &HttpPeers,
    source: &Arc<AgentSettings>,
    raft: Option<&RaftNode>,
    routers: &RouterLog,
) -> Diagnostics {
    let (deadline, snapshot) = (Deadline::after(LIMIT), handle.snapshot());
    let settings = &snapshot.settings;
    let mut others = handle.known_members();
    others.retain(|member| member.name != handle.me);
    let leads = snapshot.is_leader(handle.clock().now()) && matches!(handle.postgres().local().role, Role::Primary | Role::StandbyLeader);
    let view = handle.last_view().unwrap_or_default();
    let ((diagnosis, untried), flight, own_file, hosts, peer_faults, alarms, can_rewind, (voters, raft_problem)) = tokio::join!(
        try_logins(handle, peers, &view, deadline),
        handle.postgres().preflight(deadline),
        deadline.bound("the agent's file", own_file::check(handle, source, deadline)),
        hosts_of(&view, deadline),
        join_all(others.iter().map(|peer| call(peers, peer, settings.global.failsafe_mode, deadline))),
        handle.dcs().alarms(deadline),
        deadline.bound("pg_rewind's prerequisites", handle.postgres().can_rewind()),
        voters(raft, deadline),
    );
    let logins = &settings.postgresql.authentication;
    let of_logins = [&logins.superuser, &logins.replication, logins.rewind()].into_iter().flat_map(|login| &login.options);
    let mut files = certificate_files(&source.local());
    files.extend(of_logins.filter(|(key, _)| ["sslcert", "sslrootcert"].contains(&key.as_str())).map(|(_, path)| path.into()));
    files.extend(diagnosis.certificate.clone());
    let (now, wal) = (handle.clock().wall(), handle.wal_status());
    let node = Node {
        snapshot: &snapshot,
        is_leader: snapshot.is_leader(handle.clock().now()),
        is_running: handle.postgres().local().state == dcs_core::model::ServerState::Running,
        diagnosis,
        wal: &wal,
        peer_faults: peer_faults.into_iter().flatten().collect(),
        // A store that does not respond has its own finding.
        alarms: alarms.unwrap_or_default().into_iter().chain(raft_problem).collect(),
        can_rewind: can_rewind.unwrap_or(true),
        certificates: read_certificates(files).await,
        now: now.as_second(),
    };
    let own_file = own_file.unwrap_or_else(|_| Some(preflight::skipped("its agent's file, which took too long")));
    let all = [node::findings(&node), preflight::findings(&flight, node.is_leader), untried].concat();
    let findings = all.into_iter().chain(own_file).map(|finding| finding.on(handle.me.as_str())).collect();
    Diagnostics {
        name: handle.me.to_string(),
        time: format!("{now:.3}"),
        findings,
        fenced: is_fenced(handle.fencing()),
        raft: voters,
        leads,
        routers: routers.heard(),
        offer: flight.service.map(|service| service::offer(&service, &hosts, &wal)),
        uncatalogued: Some(flight.uncatalogued),
    }
}

/// Diagnoses the node, with logins to those neighbours that have WAL senders to spare. The findings are about the others.
async fn try_logins(handle: &EngineHandle, peers: &HttpPeers, view: &ClusterView, deadline: Deadline) -> (Diagnosis, Vec<Finding>) {
    let (neighbours, mut polled) = (logins::neighbours(view, &handle.me), handle.known_members());
    polled.retain(|peer| neighbours.iter().any(|member| member.name == peer.name));
    let statuses = survey::statuses(&polled, async |url: String| peers.request(Method::GET, &url, LIMIT / 3).await).await;
    let limit = handle.snapshot().settings.postgresql.parameters.get("max_wal_senders").and_then(|limit| limit.parse().ok());
    let (mut chosen, mut findings) = (Vec::new(), Vec::new());
    for (index, name) in neighbours.iter().map(|member| &member.name).enumerate() {
        match statuses.of(name).map(|status| logins::free_senders(view, name, Status(status), limit.unwrap_or_default())) {
            Some(free) if logins::may_try(index, free) => chosen.push(name.clone()),
            Some(0) if index == 0 => {
                let cause = format!("{name} has no free WAL sender for a standby that reconnects or is reinitialized");
                findings.push(Warning.finding("login.replication", cause, "raise `max_wal_senders`").towards(name.as_str()));
            }
            _ => findings.push(preflight::skipped(&format!("its logins to {name}, which may need its WAL senders")).towards(name.as_str())),
        }
    }
    if neighbours.len() + 1 < view.members.len() {
        findings.push(preflight::skipped(&format!("its logins to all but the next {} members by name", neighbours.len())));
    }
    (handle.diagnose_towards(&chosen, deadline).await, findings)
}

/// The names and IP addresses of the members' servers.
async fn hosts_of(view: &ClusterView, deadline: Deadline) -> BTreeSet<String> {
    let names: Vec<String> =
        view.members.iter().filter_map(|member| Some(ConnUrl::parse(member.record.conn_url.as_deref()?)?.host)).collect();
    let resolved = join_all(names.iter().map(|name| deadline.bound("a host name", tokio::net::lookup_host((name.clone(), 0))))).await;
    resolved.into_iter().flatten().flatten().flatten().map(|address| address.ip().to_string()).chain(names).collect()
}

/// Whether voters of the embedded store are down, and the rest have no majority without this node. The links to agents that were just
/// upgraded may still be in their reconnect backoff, so a voter counts as down only after a while.
pub(crate) async fn is_needed_for_majority(raft: Option<&RaftNode>) -> bool {
    let reconnected_by = Deadline::after(Duration::from_secs(5));
    while voters(raft, Deadline::after(LIMIT)).await.0.is_some_and(|it| !it.unreachable.is_empty() && !it.survive(it.votes)) {
        if reconnected_by.has_passed() {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    false
}

/// Calls `peer` as an election would, and as a leader in failsafe mode would.
async fn call(peers: &HttpPeers, peer: &PeerTarget, failsafe: bool, deadline: Deadline) -> Option<(String, PeerFault)> {
    let name = peer.name.to_string();
    if let Err(error) = peers.request(Method::GET, &peer.api_url, deadline.remaining()).await {
        return Some((name, PeerFault::Unreachable(error)));
    }
    // The access rules apply first. A request without a body is then rejected, and has no effect.
    let url = endpoint_url(&peer.api_url, "failsafe").filter(|_| failsafe)?;
    let (status, text) = peers.request(Method::POST, &url, deadline.remaining()).await.ok()?;
    matches!(status, 401 | 403).then(|| (name, PeerFault::Denied(format!("{status} {text}"))))
}

/// The voters that this agent's Raft node sees, and the problem of its storage.
#[cfg(feature = "raft")]
async fn voters(raft: Option<&RaftNode>, deadline: Deadline) -> (Option<Voters>, Option<String>) {
    use dcs_raft::status::{NodeRole, PeerStatus};

    /// A leader hears from each follower several times a second.
    const SILENCE_MS: u64 = 5000;

    let Some(node) = raft else { return (None, None) };
    let Ok(status) = node.status(deadline).await else { return (None, None) };
    let (leads, votes) = (status.role == NodeRole::Leader, !matches!(status.role, NodeRole::Learner | NodeRole::Removed));
    let responds = |peer: &PeerStatus| peer.connected && (!leads || peer.last_contact_ms.is_some_and(|ago| ago < SILENCE_MS));
    let peers = || status.peers.iter().filter(|peer| peer.voter);
    let unreachable = peers().filter(|peer| !responds(peer)).map(|peer| peer.address.clone()).collect();
    (Some(Voters { leads, votes, total: peers().count() + usize::from(votes), unreachable }), status.storage_problem.clone())
}

#[cfg(not(feature = "raft"))]
async fn voters(_: Option<&RaftNode>, _: Deadline) -> (Option<Voters>, Option<String>) {
    (None, None)
}

/// The certificate files of the REST API, its client and the store.
fn certificate_files(local: &LocalConfig) -> Vec<PathBuf> {
    let server = local.rest_api().ok().and_then(|(rest, _)| rest.tls).map(|tls| [Some(tls.certfile), tls.cafile]);
    let client = local.ctl().ok().map(|ctl| [ctl.certfile, ctl.cacert]);
    let store = local.store().ok().map(|store| ["cert", "cacert"].map(|key| store.options.get(key)?.as_str().map(PathBuf::from)));
    [server, client, store].into_iter().flatten().flatten().flatten().collect()
}

async fn read_certificates(mut files: Vec<PathBuf>) -> Vec<Certificate> {
    // libpq's `sslrootcert=system` names no file.
    files.retain(|path| path.as_os_str() != "system");
    files.sort();
    files.dedup();
    let read = |path: PathBuf| Certificate { validity: validity(&path), path };
    let reading = tokio::task::spawn_blocking(move || files.into_iter().map(read).collect());
    tokio::time::timeout(Duration::from_secs(1), reading).await.ok().and_then(Result::ok).unwrap_or_default()
}

/// The validity of the first certificate, which in a chain is the server's own. A larger bundle may keep expired roots, so its latest counts.
fn validity(path: &std::path::Path) -> Result<Range<i64>, String> {
    const LONGEST_CHAIN: usize = 4;

    let all = dcs_core::tls::validities(path).map_err(|error| chain(&error))?;
    let chosen = if all.len() > LONGEST_CHAIN { all.into_iter().max_by_key(|validity| validity.end) } else { all.into_iter().next() };
    chosen.ok_or_else(|| format!("`{}` has no readable certificate", path.display()))
}
