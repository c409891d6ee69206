//! The status of a Raft node, for `GET /raft` and `quoratectl raft status`.

use serde::{Deserialize, Serialize};

/// IDs are hexadecimal strings, as in the log, because JSON parsers would round such large numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Node {
    pub(crate) id: String,
    pub(crate) address: String,
    pub(crate) cluster: String,
    pub(crate) role: String,
    pub(crate) leader: Option<String>,
    pub(crate) term: u64,
    pub(crate) commit: u64,
    pub(crate) applied: u64,
    pub(crate) last_index: u64,
    pub(crate) snapshot_index: u64,
    /// The number of entries that are not compacted into a snapshot yet.
    pub(crate) log_entries: u64,
    pub(crate) has_quorum: bool,
    pub(crate) changing: bool,
    pub(crate) clock_ms: u64,
    pub(crate) peers: Vec<Peer>,
    pub(crate) uptime_ms: u64,
    pub(crate) version: String,
    pub(crate) storage_problem: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Peer {
    pub(crate) id: String,
    pub(crate) address: String,
    pub(crate) voter: bool,
    pub(crate) absent: bool,
    pub(crate) connected: bool,
    pub(crate) match_index: Option<u64>,
    pub(crate) next_index: Option<u64>,
    pub(crate) last_contact_ms: Option<u64>,
}

#[cfg(feature = "raft")]
impl From<&dcs_raft::status::Status> for Node {
    fn from(status: &dcs_raft::status::Status) -> Self {
        let peers = status.peers.iter().map(|peer| Peer {
            id: peer.id.to_string(),
            address: peer.address.clone(),
            voter: peer.voter,
            absent: peer.absent,
            connected: peer.connected,
            match_index: peer.match_index,
            next_index: peer.next_index,
            last_contact_ms: peer.last_contact_ms,
        });
        Self {
            id: status.id.to_string(),
            address: status.address.clone(),
            cluster: status.cluster.to_string(),
            role: super::python::text(&serde_json::json!(status.role)),
            leader: status.leader.clone(),
            term: status.term,
            commit: status.commit,
            applied: status.applied,
            last_index: status.last_index,
            snapshot_index: status.snapshot_index,
            log_entries: status.last_index.saturating_sub(status.snapshot_index),
            has_quorum: status.has_quorum,
            changing: status.changing,
            clock_ms: status.clock_ms,
            peers: peers.collect(),
            uptime_ms: status.uptime_ms,
            version: status.version.clone(),
            storage_problem: status.storage_problem.clone(),
        }
    }
}
