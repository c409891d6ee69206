//! The results of a check, in the form in which they are sent and printed.

use std::collections::{BTreeMap, BTreeSet};

use ha_engine::admin::Backup;
use ha_engine::journal::without_credentials;
use ha_engine::ports::{Fencing, PageFormat};
use serde::{Deserialize, Serialize};

use crate::format::router;

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Severity {
    /// A note that does not affect the exit status.
    Info,
    /// A failover would work, but something needs attention.
    Warning,
    /// A failover would fail or leave the cluster impaired, or the cluster is failing now.
    Critical,
}

impl Severity {
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Info => "info",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }

    /// Creates a finding about the whole cluster.
    pub(crate) fn finding(self, code: &str, cause: impl Into<String>, fix: impl Into<String>) -> Finding {
        // A cause can quote another program, and `GET /check` needs no credentials.
        Finding {
            severity: self,
            code: code.to_owned(),
            member: None,
            peer: None,
            cause: without_credentials(&cause.into()),
            fix: fix.into(),
        }
    }
}

/// One problem and its remedy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Finding {
    /// The severity of the problem.
    pub severity: Severity,
    /// A stable name for scripts.
    pub code: String,
    /// The member that has the problem; `None` for the whole cluster.
    pub member: Option<String>,
    /// The other member, if the problem is that `member` could not connect or log in to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
    /// The description of the problem.
    pub cause: String,
    /// The recommended action.
    pub fix: String,
}

impl Finding {
    /// Creates a finding about the whole cluster, for a caller's tests.
    pub fn new(severity: Severity, code: &str, cause: impl Into<String>, fix: impl Into<String>) -> Self {
        severity.finding(code, cause, fix)
    }

    pub(super) fn on(self, member: &str) -> Self {
        Self { member: Some(member.to_owned()), ..self }
    }

    pub(super) fn with_peer(self, peer: &str) -> Self {
        Self { peer: Some(peer.to_owned()), ..self }
    }
}

/// The body of `GET /diagnostics`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Diagnostics {
    pub(super) name: String,
    pub(super) time: String,
    pub(super) findings: Vec<Finding>,
    /// Whether a lease guard or a watchdog is armed.
    pub(super) fenced: bool,
    /// The voters that the agent sees. `None` unless the agent is a node of the embedded store.
    pub(super) raft: Option<Voters>,
    /// Whether the member held the leader lock and ran the primary or the standby leader.
    #[serde(default)]
    pub(super) leads: bool,
    #[serde(default)]
    pub(super) routers: Vec<RouterReport>,
    pub(super) offer: Option<ServiceProfile>,
    /// The configured parameters that the member's PostgreSQL accepts although the catalog lacks them.
    #[serde(default)]
    pub(super) uncatalogued: Vec<String>,
    /// The cluster's last successful backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) last_backup: Option<Backup>,
    /// The server's `log_timezone`, which `quoratectl` uses to resolve a time zone abbreviation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) log_timezone: Option<String>,
    /// Whether the member is a standby that waits for `recovery_min_apply_delay`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_delaying_replay: bool,
}

/// The properties of a server that affect its clients. The check compares them between the leader and each standby.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ServiceProfile {
    pub(super) hba: Option<Vec<RuleDigest>>,
    /// The checksum of all rules as they are written. Members that resolve each other's names differently compute different digests of the
    /// same rules.
    pub(super) hba_checksum: Option<u32>,
    /// The collations in use, with their versions.
    pub(super) collations: BTreeMap<String, String>,
    /// The logical slots that are not permanent, each with whether `ignore_slots` lists it.
    pub(super) logical_slots: BTreeMap<String, bool>,
    pub(super) features: BTreeSet<String>,
    /// The format of the data pages.
    #[serde(default)]
    pub(super) page_format: PageFormat,
}

/// A rule of `pg_hba.conf` without its text, because `GET /diagnostics` needs no credentials.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RuleDigest {
    pub(super) line: u32,
    pub(super) checksum: u32,
    pub(super) is_for_replication: bool,
    pub(super) rejects: bool,
}

/// The last report that one agent has received from a router.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RouterReport {
    pub(super) name: String,
    /// Whether the router still sends requests to the agent.
    pub(super) is_live: bool,
    pub(super) state: Option<router::State>,
}

pub(super) fn is_fenced(fencing: Fencing) -> bool {
    fencing.lease_guard || fencing.watchdog
}

/// The voters of the embedded store, as one of its nodes sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Voters {
    /// Whether that node leads the store.
    pub(super) leads: bool,
    /// Whether that node votes.
    pub(super) votes: bool,
    pub(super) total: usize,
    /// The addresses of the voters that do not respond.
    pub(super) unreachable: Vec<String>,
    /// The addresses of the voters that respond.
    #[serde(default)]
    pub(super) responding: Vec<String>,
}

impl Voters {
    /// Whether the responding voters form a majority. With `one_lost`, they must do so after losing one more voter.
    pub(super) fn have_majority(&self, one_lost: bool) -> bool {
        self.total.saturating_sub(self.unreachable.len() + usize::from(one_lost)) > self.total / 2
    }
}

/// Truncates a long list of `findings` with the same code, because a response has a limited size. The last finding then states how many
/// were omitted.
pub(super) fn truncated(findings: impl Iterator<Item = Finding>) -> Vec<Finding> {
    const MAX_FINDINGS: usize = 500;
    let mut all = Vec::from_iter(findings);
    let omitted = all.len().saturating_sub(MAX_FINDINGS);
    all.truncate(MAX_FINDINGS + 1);
    if let Some(last) = all.get_mut(MAX_FINDINGS) {
        last.cause = format!("this list omits {omitted} more with the same code");
        "correct the listed ones, and run the check again".clone_into(&mut last.fix);
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_findings_end_with_omitted_count() {
        for (count, shown, last) in [(500, 500, "499"), (520, 501, "this list omits 20 more with the same code")] {
            let found = truncated((0..count).map(|number| Severity::Warning.finding("code", number.to_string(), "")));
            assert_eq!((found.len(), found[shown - 1].cause.as_str()), (shown, last));
        }
    }
}
