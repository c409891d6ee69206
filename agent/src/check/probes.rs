//! The probes that an agent runs on its own node.

use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use dcs_core::model::Role;
use dcs_core::{Deadline, chain};
use futures::future::join_all;
use ha_engine::EngineHandle;
use ha_engine::decide::observation::PeerTarget;
use http::Method;

use super::finding::{Diagnostics, Voters, is_fenced};
use super::node::{self, Certificate, Node, PeerFault};
use super::routers::RouterLog;
use crate::client::http::endpoint_url;
use crate::client::peers::HttpPeers;
use crate::config::LocalConfig;
use crate::config::stores::RaftNode;

/// The timeout of all probes, which run concurrently.
const LIMIT: Duration = Duration::from_millis(2500);

/// Runs the probes and judges them.
pub(crate) async fn diagnose(
    handle: &EngineHandle,
    peers: &HttpPeers,
    local: &LocalConfig,
    raft: Option<&RaftNode>,
    routers: &RouterLog,
) -> Diagnostics {
    let (deadline, snapshot) = (Deadline::after(LIMIT), handle.snapshot());
    let settings = &snapshot.settings;
    let mut others = handle.known_members();
    others.retain(|member| member.name != handle.me);
    let leads = snapshot.is_leader(handle.clock().now()) && matches!(handle.postgres().local().role, Role::Primary | Role::StandbyLeader);
    let (diagnosis, peer_faults, alarms, can_rewind, (voters, raft_problem)) = tokio::join!(
        handle.diagnose(deadline),
        join_all(others.iter().map(|peer| call(peers, peer, settings.global.failsafe_mode, deadline))),
        handle.dcs().alarms(deadline),
        deadline.bound("pg_rewind's prerequisites", handle.postgres().can_rewind()),
        voters(raft, deadline),
    );
    let logins = &settings.postgresql.authentication;
    let of_logins = [&logins.superuser, &logins.replication, logins.rewind()].into_iter().flat_map(|login| &login.options);
    let mut files = certificate_files(local);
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
    let findings = node::findings(&node).into_iter().map(|finding| finding.on(handle.me.as_str())).collect();
    Diagnostics {
        name: handle.me.to_string(),
        time: format!("{now:.3}"),
        findings,
        fenced: is_fenced(handle.fencing()),
        raft: voters,
        leads,
        routers: routers.heard(),
    }
}

/// Whether voters of the embedded store are down, and the rest have no majority without this node.
pub(crate) async fn is_needed_for_majority(raft: Option<&RaftNode>) -> bool {
    voters(raft, Deadline::after(LIMIT)).await.0.is_some_and(|voters| !voters.unreachable.is_empty() && !voters.survive(voters.votes))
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
