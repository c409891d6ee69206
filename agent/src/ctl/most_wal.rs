//! Tells an operator which standby has the most WAL, and what a failover to another one would lose.

use std::time::Duration;

use dcs_core::model::{ClusterView, Lsn};
use ha_engine::decide::forecast::{WalExtent, standbys_by_wal, targets};
use tokio::time::timeout;

use crate::check::{self, size};
use crate::control::agents::Agents;
use crate::control::check::get;
use crate::format::status_json::{Status, config_of};

/// A failover request should reach the store before the lock of a frozen leader expires.
const LOCK_HOLDER: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Comparison {
    /// The standbys that have responded, the most advanced first.
    standbys: Vec<WalExtent>,
    /// The other members, apart from the lock holder.
    silent: Vec<String>,
    /// Whether a member responds as a healthy primary or standby leader.
    has_working_leader: bool,
    /// The leader's last published position. A standby that keeps up is never behind it.
    published: Lsn,
}

impl Comparison {
    pub(super) async fn of(agents: &dyn Agents, scope: &str, view: &ClusterView) -> Self {
        let (holder, others): (Vec<_>, Vec<_>) = targets(view).into_iter().partition(|member| view.leader_name() == Some(&member.name));
        let (of_holder, responses) = tokio::join!(
            timeout(LOCK_HOLDER, check::statuses(&holder, |url| get(agents, url))),
            check::statuses(&others, |url| get(agents, url))
        );
        let standbys = standbys_by_wal(view, &config_of(view), scope, &responses.reports());
        let is_healthy = |status: Status<'_>| status.is_running() && status.illness().is_none_or(|(level, _)| level != "failed");
        let holder_works =
            view.leader_name().zip(of_holder.ok()).is_some_and(|(name, answer)| answer.of(name).map(Status).is_some_and(is_healthy));
        let is_primary = |name| responses.of(name).map(Status).is_some_and(|status| is_healthy(status) && status.is_primary());
        let names = others.iter().map(|member| &member.name);
        let has_working_leader = holder_works || names.clone().any(is_primary);
        let silent = names.filter(|name| !is_primary(name) && standbys.iter().all(|standby| standby.name != **name));
        Self { silent: silent.map(ToString::to_string).collect(), standbys, has_working_leader, published: view.status.last_lsn }
    }

    /// What to know before choosing a candidate. A working leader sends its WAL to any standby that keeps up.
    pub(super) fn advice(&self) -> Option<String> {
        self.summary().filter(|_| !self.has_working_leader)
    }

    /// Names the standby with the most WAL, and the members that could have more. `None` if no standby reports a position.
    fn summary(&self) -> Option<String> {
        let best = self.standbys.first()?;
        let end = best.end?;
        let is_level = |standby: &&WalExtent| (standby.end, standby.timeline) == (best.end, best.timeline);
        let level = Vec::from_iter(self.standbys.iter().filter(is_level).map(|standby| standby.name.as_str()));
        let timeline = best.timeline.map(|timeline| format!(" on timeline {timeline}")).unwrap_or_default();
        let verb = if level.len() > 1 { "have" } else { "has" };
        let mut text = format!("Of the reachable standbys, {} {verb} the most WAL: up to {end}{timeline}.", level.join(" and "));
        let withholding = self.standbys.iter().filter(|standby| standby.end.is_none()).map(|standby| standby.name.to_string());
        let unknown = Vec::from_iter(withholding.chain(self.silent.iter().cloned()));
        if !unknown.is_empty() {
            text += &format!(" These members report no position, and may have more: {}.", unknown.join(", "));
        }
        Some(text)
    }

    /// What a failover to `candidate` would lose, compared with the best standby.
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
