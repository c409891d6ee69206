//! Reports which standby has the most WAL, and what a failover to another standby would lose.

use std::time::Duration;

use dcs_core::model::{ClusterView, Lsn};
use ha_engine::decide::forecast::{WalExtent, standbys_by_wal, targets};
use tokio::time::timeout;

use crate::control::agents::Agents;
use crate::control::check::get;
use crate::format::status::{Status, config_of};
use crate::node::check;
use ha_engine::size;

/// The timeout for the lock holder's status. It is short, because a failover request should reach the store before the lock of a frozen
/// leader expires.
const LOCK_HOLDER_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Comparison {
    /// The standbys that have responded, the most advanced first.
    standbys: Vec<WalExtent>,
    /// The members that have responded neither as a standby nor as a healthy primary, except the lock holder.
    unresponsive: Vec<String>,
    /// Whether a member responds as a healthy primary or standby leader.
    has_working_leader: bool,
    /// The leader's last published position. A standby that keeps up is never behind it.
    published: Lsn,
}

impl Comparison {
    pub(super) async fn of(agents: &dyn Agents, scope: &str, view: &ClusterView) -> Self {
        let (holder, others): (Vec<_>, Vec<_>) = targets(view).into_iter().partition(|member| view.leader_name() == Some(&member.name));
        let (holder_response, responses) = tokio::join!(
            timeout(LOCK_HOLDER_TIMEOUT, check::statuses(&holder, |url| get(agents, url))),
            check::statuses(&others, |url| get(agents, url))
        );
        let standbys = standbys_by_wal(view, &config_of(view), scope, &responses.reports());
        let is_healthy = |status: &Status| status.is_running() && status.health_problem().is_none_or(|(level, _)| level != "failed");
        let holder_works =
            view.leader_name().zip(holder_response.ok()).is_some_and(|(name, response)| response.of(name).is_some_and(is_healthy));
        let is_primary = |name| responses.of(name).is_some_and(|status| is_healthy(status) && status.is_primary());
        let names = others.iter().map(|member| &member.name);
        let has_working_leader = holder_works || names.clone().any(is_primary);
        let unresponsive = names.filter(|name| !is_primary(name) && standbys.iter().all(|standby| standby.name != **name));
        Self {
            unresponsive: unresponsive.map(ToString::to_string).collect(),
            standbys,
            has_working_leader,
            published: view.status.last_lsn,
        }
    }

    /// Returns advice for choosing a candidate. `None` with a working leader, which sends its WAL to any standby that keeps up.
    pub(super) fn advice(&self) -> Option<String> {
        self.summary().filter(|_| !self.has_working_leader)
    }

    /// Names the standby with the most WAL, and the members that could have more. `None` if no standby reports a position.
    fn summary(&self) -> Option<String> {
        let best = self.standbys.first()?;
        let end = best.end?;
        let is_tied = |standby: &&WalExtent| (standby.end, standby.timeline) == (best.end, best.timeline);
        let tied = Vec::from_iter(self.standbys.iter().filter(is_tied).map(|standby| standby.name.as_str()));
        let timeline = best.timeline.map(|timeline| format!(" on timeline {timeline}")).unwrap_or_default();
        let verb = if tied.len() > 1 { "have" } else { "has" };
        let mut text = format!("Of the reachable standbys, {} {verb} the most WAL: up to {end}{timeline}.", tied.join(" and "));
        let without_position = self.standbys.iter().filter(|standby| standby.end.is_none()).map(|standby| standby.name.to_string());
        let unknown = Vec::from_iter(without_position.chain(self.unresponsive.iter().cloned()));
        if !unknown.is_empty() {
            text += &format!(" These members report no position, and may have more: {}.", unknown.join(", "));
        }
        Some(text)
    }

    /// Returns a warning if a failover to `candidate` would lose WAL that the most advanced standby has.
    pub(super) fn loss(&self, candidate: &str) -> Option<String> {
        let best = self.standbys.first().filter(|best| best.name != candidate)?;
        let (name, end) = (&best.name, best.end?);
        let chosen = self.standbys.iter().find(|standby| standby.name == candidate)?;
        if self.has_working_leader && chosen.end >= Some(self.published) {
            return None;
        }
        let lacks = match chosen.end {
            None => format!("{candidate} reports no position, and may lack WAL that {name} has"),
            Some(own) if own < end => format!("{candidate} lacks {} of WAL that {name} has", size(end.saturating_sub(own))),
            Some(_) if chosen.timeline < best.timeline => format!("{candidate} lacks the newer timeline of {name}"),
            Some(_) => return None,
        };
        let unless = if self.has_working_leader { ", unless the leader still sends it" } else { "" };
        Some(format!("Warning: {lacks}. A failover to {candidate} loses the commits in that WAL{unless}."))
    }
}
