//! The request and response bodies of `POST /router`, with which a router registers and long-polls for state changes.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// A router's request.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct RouterRequest {
    /// The router's name, which stays the same across its restarts.
    pub(crate) name: String,
    /// The previous response. The agent responds when its state differs from this one, or after a heartbeat interval.
    pub(crate) seen: Option<Report>,
    /// The ID of the hold request for which the router has finished draining.
    pub(crate) drained: Option<u64>,
    /// Whether the router is shutting down.
    #[serde(default)]
    pub(crate) leaving: bool,
    /// The router's requirements for replicas. Present if it sends clients to replicas, and drains those too.
    pub(crate) reads: Option<Reads>,
    /// The state of the router's PgBouncer.
    pub(crate) state: Option<State>,
}

/// A router's requirements for a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Reads {
    /// The maximum replay lag, in bytes of WAL.
    pub(crate) max_lag: Option<u64>,
}

/// The state that a router has read from PgBouncer's admin console.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct State {
    /// The [servers](server_name) of the entries in `databases` and in `replica_databases`.
    pub(crate) writes: BTreeSet<String>,
    pub(crate) reads: BTreeSet<String>,
    pub(crate) is_holding: bool,
    /// The names of the first few entries with `pool_mode = session`, formatted for a message.
    pub(crate) in_session_mode: String,
    pub(crate) login_retry_seconds: u64,
    pub(crate) problems: Vec<String>,
}

pub(crate) fn server_name(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// An agent's response.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct Report {
    /// Whether PostgreSQL runs as a primary or a standby leader.
    pub(crate) serving: bool,
    pub(crate) hold: Option<HoldRequest>,
    /// Whether PostgreSQL is healthy and within the lag limit. Only set for a router with [`Reads`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) readable: Option<bool>,
    /// Whether PostgreSQL is unreadable because it hangs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) hung: bool,
}

impl Report {
    /// Whether both reports describe the same state, ignoring `hung` and the remaining times of the hold.
    pub(crate) fn matches(&self, other: &Self) -> bool {
        (self.serving, self.readable) == (other.serving, other.readable) && self.hold.map(|hold| hold.id) == other.hold.map(|hold| hold.id)
    }
}

/// A request to hold clients.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct HoldRequest {
    pub(crate) id: u64,
    /// The time left for draining.
    pub(crate) drain_ms: u32,
    /// The time until the hold expires. It is relative, so that the clocks need not be synchronized.
    pub(crate) remaining_ms: u32,
}
