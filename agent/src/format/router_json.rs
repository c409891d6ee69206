//! The bodies of `POST /router`, with which a router registers and waits for news.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// A router's request.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Call {
    /// Identifies the router, also after its restart.
    pub(crate) name: String,
    /// The previous response. The agent responds when its state differs, or after a heartbeat interval.
    pub(crate) seen: Option<Report>,
    /// The hold for which the router has drained.
    pub(crate) drained: Option<u64>,
    /// The router is shutting down.
    #[serde(default)]
    pub(crate) leaving: bool,
    /// Present if the router sends clients to replicas, and drains those too.
    pub(crate) reads: Option<Reads>,
    /// Older routers send none.
    pub(crate) state: Option<State>,
}

/// What a router requires of a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Reads {
    /// The most bytes of WAL that it may have left to replay.
    pub(crate) max_lag: Option<u64>,
}

/// What a router has seen on PgBouncer's console.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct State {
    /// The [servers](server_name) of the entries in `databases` and in `replica_databases`.
    pub(crate) writes: BTreeSet<String>,
    pub(crate) reads: BTreeSet<String>,
    pub(crate) is_holding: bool,
    /// The first entries with `pool_mode = session`, as text.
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
    /// Whether it is healthy and within the lag limit. Only for a router with [`Reads`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) readable: Option<bool>,
    /// Whether it is unreadable because it hangs. Older routers do not send this back, so it is no news by itself.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) hung: bool,
}

impl Report {
    /// Whether both say the same, apart from the remaining time.
    pub(crate) fn matches(&self, other: &Self) -> bool {
        (self.serving, self.readable) == (other.serving, other.readable) && self.hold.map(|hold| hold.id) == other.hold.map(|hold| hold.id)
    }
}

/// A request to hold clients.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct HoldRequest {
    pub(crate) id: u64,
    /// The time that is left for draining.
    pub(crate) drain_ms: u32,
    /// The rest of its lease. It is relative, so that no clocks need to agree.
    pub(crate) remaining_ms: u32,
}
