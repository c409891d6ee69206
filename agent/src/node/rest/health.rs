//! The health check rules, as pure functions. Load balancers depend on exactly which path returns 200 in which state.

use std::time::Duration;

use dcs_core::Moment;
use dcs_core::model::{Lsn, Role, Tags};
use ha_engine::settings::values;
use serde_json::Value;

use super::query::Query;
use super::status::{Facts, SyncDuty};

/// The node state that a health check depends on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Node<'a> {
    /// The node's role, state and WAL positions.
    pub facts: &'a Facts,
    /// Whether this node holds a valid lease at the time of the response.
    pub is_leader: bool,
    /// The configured tags, without those that the agent sets at run time.
    pub tags: &'a Tags,
}

/// The results of the four basic checks, from which the results of the health check paths are derived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Basic {
    /// Whether the node is the leader.
    pub leader: bool,
    /// Whether the node is the writable primary.
    pub primary: bool,
    /// Whether the node is the leader of a standby cluster.
    pub standby_leader: bool,
    /// Whether the node may serve reads as a replica.
    pub replica: bool,
}

impl Basic {
    /// Evaluates the four checks for `node`. `lag` is the maximum lag of a replica, in bytes.
    pub(crate) fn of(node: Node<'_>, lag: Option<i64>) -> Self {
        let facts = node.facts;
        let may_read = facts.role == Role::Replica
            && facts.is_running()
            && !node.tags.noloadbalance()
            && !is_lagging(facts.leader_position, facts.replayed, lag);
        if !facts.has_view && facts.paused {
            let (primary, standby_leader) = (facts.role == Role::Primary, facts.role == Role::StandbyLeader);
            return Self { leader: primary || standby_leader, primary, standby_leader, replica: may_read };
        }
        let standby_leader = facts.standby_cluster && matches!(facts.role, Role::Replica | Role::StandbyLeader);
        match (node.is_leader, facts.standby_cluster) {
            (true, true) => Self { leader: true, primary: false, standby_leader, replica: false },
            (true, false) => Self { leader: true, primary: true, standby_leader: false, replica: may_read },
            (false, _) => Self { leader: false, primary: false, standby_leader: false, replica: may_read },
        }
    }

    fn is_primary_or_standby_leader(self) -> bool {
        self.primary || self.standby_leader
    }
}

/// Whether a replica is more than `lag` bytes behind the leader. Returns false if the leader's position is unknown.
fn is_lagging(leader: Lsn, replayed: Lsn, lag: Option<i64>) -> bool {
    let Some(lag) = lag else { return false };
    !leader.is_zero() && i128::from(leader.0) > i128::from(replayed.0) + i128::from(lag)
}

/// Parses a lag in bytes or with a unit. An invalid value means no limit.
fn lag_of(query: &Query) -> Option<i64> {
    values::int(&Value::from(query.get("lag")?), Some("B"))
}

/// Whether `path` checks for leadership. Such a check needs no query to PostgreSQL as long as the cluster view is valid.
pub(crate) fn is_about_leadership(path: &str) -> bool {
    path == "/" || ["leader", "master", "primary", "read-write"].iter().any(|keyword| path.contains(keyword))
}

/// Whether a health check succeeds. The response is 200 if it does, and 503 otherwise.
pub(crate) fn is_healthy(path: &str, query: &Query, node: Node<'_>) -> bool {
    let path = if path == "/" { "/primary" } else { path };
    let contains = |keywords: &[&str]| keywords.iter().any(|keyword| path.contains(keyword));
    let basic = Basic::of(node, lag_of(query));
    if contains(&["standby_leader", "standby-leader"]) {
        return basic.standby_leader;
    }
    if contains(&["leader"]) {
        return basic.leader;
    }
    if contains(&["master", "primary", "read-write"]) {
        return basic.primary;
    }
    let (sync, quorum) = (node.facts.duty == Some(SyncDuty::Sync), node.facts.duty == Some(SyncDuty::Quorum));
    let good = if contains(&["replica"]) {
        basic.replica
    } else if contains(&["read-only"]) && !contains(&["sync", "quorum"]) {
        basic.is_primary_or_standby_leader() || basic.replica
    } else if contains(&["health"]) {
        node.facts.is_running()
    } else if node.facts.has_view {
        match path {
            "/sync" | "/synchronous" => sync && basic.replica,
            "/quorum" => quorum && basic.replica,
            "/async" | "/asynchronous" => !sync && !quorum && basic.replica,
            "/read-only-sync" | "/read-only-synchronous" => basic.is_primary_or_standby_leader() || (sync && basic.replica),
            "/read-only-quorum" => basic.is_primary_or_standby_leader() || (quorum && basic.replica),
            _ => false,
        }
    } else {
        false
    };
    good && has_tags(node.tags, query)
}

/// Whether the `replication_state` parameter of a replica check, if present, equals the node's `state`.
pub(super) fn has_replication_state(path: &str, query: &Query, state: Option<&str>) -> bool {
    !path.contains("replica") || query.get("replication_state").is_none_or(|wanted| wanted.is_empty() || Some(wanted) == state)
}

/// Whether `path` fails regardless of [`is_healthy`], because PostgreSQL cannot serve clients. The leader paths are exempt: they only
/// report whether this node holds the lock.
pub(super) fn cannot_serve(path: &str, node: Node<'_>, failed: bool) -> bool {
    let wants_primary = is_about_leadership(path);
    // The lock can name a node that is not promoted yet, or a stale leader from a restored store.
    !path.contains("leader") && (failed || (wants_primary && node.facts.role != Role::Primary))
}

/// Whether every `tag_<key>=<value>` of the query is a tag of the node.
fn has_tags(tags: &Tags, query: &Query) -> bool {
    let wanted = query.iter().filter_map(|(key, value)| Some((key.strip_prefix("tag_")?, value)));
    wanted.into_iter().all(|(key, wanted)| match tags.0.get(key) {
        None | Some(Value::Null) => false,
        Some(Value::String(text)) => text == wanted,
        Some(other) => values::text(other).to_lowercase() == wanted,
    })
}

/// Whether the HA loop is alive: always in maintenance mode, otherwise until its next cycle is `ttl` overdue (twice that on a non-primary).
pub(crate) fn is_live(paused: bool, runs_as_primary: bool, next_run: Moment, ttl: Duration, now: Moment) -> bool {
    let limit = if runs_as_primary { ttl } else { ttl * 2 };
    paused || next_run + limit > now
}

/// Checks whether the node is ready to serve clients.
///
/// # Errors
///
/// The reason why the node is not ready.
pub(crate) fn readiness(query: &Query, node: Node<'_>, maximum_lag: i64) -> Result<(), String> {
    let facts = node.facts;
    if node.is_leader {
        return Ok(());
    }
    if !facts.is_running() {
        return Err("PostgreSQL is not running".to_owned());
    }
    if !facts.streaming {
        return Err("PostgreSQL is not streaming".to_owned());
    }
    if !facts.has_view && facts.latest_end.is_zero() {
        return if facts.failsafe { Ok(()) } else { Err("the store is not reachable".to_owned()) };
    }
    let written = query.get("mode") == Some("write");
    let position = if written { facts.received } else { facts.replayed };
    let lag = i128::from(facts.leader_position.0) - i128::from(position.0);
    let limit = lag_of(query).unwrap_or(maximum_lag);
    if lag > i128::from(limit) {
        let what = if written { "written" } else { "replayed" };
        return Err(format!("a lag of {lag} bytes not yet {what} exceeds the limit of {limit}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
