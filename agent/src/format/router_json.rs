//! The bodies of `POST /router`, with which a router registers and waits for news.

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
}

/// An agent's response.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct Report {
    /// Whether PostgreSQL runs as a primary or a standby leader.
    pub(crate) serving: bool,
    pub(crate) hold: Option<HoldRequest>,
}

impl Report {
    /// Whether both say the same, apart from the remaining time.
    pub(crate) fn matches(&self, other: &Self) -> bool {
        self.serving == other.serving && self.hold.map(|hold| hold.id) == other.hold.map(|hold| hold.id)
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
