//! Predicts the election that would follow the loss of the leader.

use std::cmp::Reverse;
use std::time::Duration;

use dcs_core::model::{ClusterView, Lsn, MemberName, Timeline};

use super::election::elect::Verdict;
use super::election::facts::{Election, Node};
use super::election::rollback;
use super::journal::Rule;
use super::state::reason::Reason;
use super::state::standing::PeerReport;
use crate::settings::GlobalConfig;
use crate::types::observation::{PeerAnswer, PeerTarget};

/// The predicted election result for one standby.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Prospect {
    /// The standby would try to take the lock. If several would, the store decides.
    Wins,
    /// The standby would defer to one with more WAL or a higher priority.
    Defers,
    /// The standby would not take part.
    Excluded {
        /// The journal rule for the reason, if there is one.
        rule: Option<Rule>,
        /// The reason, as a clause about the member.
        reason: String,
    },
}

/// The predicted election.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Forecast {
    /// Every member except the leader.
    pub standbys: Vec<(MemberName, Prospect)>,
    /// Whether `/sync` restricts the election to standbys that have every synchronous commit.
    pub synchronous: bool,
    /// The longest time until the election, if the leader's machine has failed.
    pub wait: Duration,
}

impl Forecast {
    /// Returns the standbys that would try to take the lock.
    pub fn winners(&self) -> impl Iterator<Item = &MemberName> {
        self.standbys.iter().filter(|(_, prospect)| *prospect == Prospect::Wins).map(|(name, _)| name)
    }

    /// Returns the number of standbys that could take over. One that defers to a standby that cannot win does not count.
    pub fn eligible(&self) -> usize {
        let deferring = self.standbys.iter().filter(|(_, prospect)| *prospect == Prospect::Defers).count();
        match self.winners().count() {
            0 => 0,
            winners => winners + deferring,
        }
    }
}

/// Returns the members to poll.
pub fn targets(view: &ClusterView) -> Vec<PeerTarget> {
    view.members.iter().filter_map(super::peers::target).collect()
}

/// Predicts the election that would follow if the leader of `view` failed now. `reports` has the members' current responses.
pub fn forecast(view: &ClusterView, cfg: &GlobalConfig, scope: &str, reports: &[PeerReport]) -> Forecast {
    let is_standby = |name: &MemberName| view.leader_name() != Some(name);
    let mut election = Election::new(view, cfg, scope);
    let synchronous = election.electorate.is_some();
    election.sites.named.current = view.leader_member().and_then(|leader| leader.record.site()).map(str::to_owned);
    if cfg.standby_cluster.is_none() && rollback::is_announced(view, view.leader_name(), reports.iter().filter(|it| is_standby(&it.name))) {
        election.distrust_store();
    }
    // Only an election after a rollback waits for the failed leader.
    let includes_leader = election.after_rollback;
    for name in view.members.iter().map(|member| &member.name).filter(|name| is_standby(name) || includes_leader) {
        let unreachable = (name.clone(), PeerAnswer::Unreachable).into();
        election.add([reports.iter().find(|report| report.name == *name && is_standby(name)).unwrap_or(&unreachable)]);
    }
    let standbys = election.nodes.iter().filter(|node| is_standby(&node.name)).map(|node| (node.name.clone(), prospect(&election, node)));
    // A standby that receives no more WAL backs off for one cycle at most.
    Forecast { standbys: standbys.collect(), synchronous, wait: cfg.ttl + cfg.primary_race_backoff().min(cfg.loop_wait) }
}

/// The extent of the last leader's WAL on a standby.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WalExtent {
    pub name: MemberName,
    pub timeline: Option<Timeline>,
    /// The end of that WAL; for a stray timeline, the branch point. `None` if it is unknown, or if the standby withholds its position.
    pub end: Option<Lsn>,
}

/// Returns the standbys that have responded, in the election's order by WAL: the most advanced first.
#[doc(hidden)]
pub fn standbys_by_wal(view: &ClusterView, cfg: &GlobalConfig, scope: &str, reports: &[PeerReport]) -> Vec<WalExtent> {
    let mut election = Election::new(view, cfg, scope);
    if rollback::is_announced(view, view.leader_name(), reports.iter()) {
        election.distrust_store();
    }
    election.add(reports);
    election.nodes.retain(|node| !node.has(Reason::Unreachable) && !node.has(Reason::Primary));
    let mut nodes: Vec<&Node> = election.nodes.iter().collect();
    // Among equally advanced standbys, an eligible one comes first.
    nodes.sort_by_cached_key(|node| Reverse((!node.position.is_zero(), election.rank(node), election.bar(node).is_none(), node.priority)));
    let extent = |node: &Node| WalExtent {
        name: node.name.clone(),
        timeline: node.timeline,
        end: node.shared_position().filter(|end| !end.is_zero()),
    };
    nodes.into_iter().map(extent).collect()
}

fn prospect(election: &Election<'_>, node: &Node) -> Prospect {
    let (why, other) = match election.elect(node) {
        Verdict::Take => return Prospect::Wins,
        // A forked standby never catches up, so it does not count as a fallback candidate.
        Verdict::Defer(..) | Verdict::Barred(Reason::Lag) if node.is_forked() => (Reason::Forked, None),
        Verdict::Defer(..) => return Prospect::Defers,
        Verdict::Wait(why, other) => (why, other),
        Verdict::Barred(why) => (why, None),
    };
    let has_rule = !matches!(why, Reason::Unreachable | Reason::Primary | Reason::NoPosition | Reason::Watchdog);
    Prospect::Excluded { rule: has_rule.then_some(why.rule()), reason: why.text(other.as_ref()) }
}

#[cfg(test)]
mod tests {
    use dcs_core::model::{Leader, Member, Revision, SyncRecord, Tags};
    use serde_json::{Value, json};

    use super::*;
    use crate::decide::tests::{global, member};
    use crate::types::observation::PeerStatus;

    /// Returns the prospects of `b` and `c` at `positions` (0 means down), while `a` leads at position 2,000,000.
    fn prospects(config: Value, sync: Option<(&[&str], u64)>, positions: [u64; 2], tags_of_b: Value) -> Vec<String> {
        let mut view = ClusterView { members: ["a", "b", "c"].map(member).into(), ..ClusterView::default() };
        view.leader = Some(Leader { name: "a".into(), revision: Revision::from(1_i64), handle: None });
        view.status.last_lsn = Lsn(2_000_000);
        view.members[1].record.tags = Tags(tags_of_b.as_object().cloned().unwrap_or_default());
        for (member, site) in view.members.iter_mut().zip(["east", tags_of_b["site"].as_str().unwrap_or("east"), "east"]) {
            member.record.other.insert("site".to_owned(), site.into());
        }
        if let Some((standbys, quorum)) = sync {
            view.sync.record =
                SyncRecord { leader: Some("a".into()), standbys: standbys.iter().map(|name| (*name).into()).collect(), quorum };
            view.sync.revision = Some(Revision::from(1_i64));
        }
        let response = |(member, position): (&Member, u64)| {
            let (tags, timeline) = (member.record.tags.clone(), Some(Timeline(1)));
            let in_recovery = member.name != "a";
            let status =
                PeerStatus { in_recovery, position: Lsn(position), timeline, tags, watchdog_failed: false, scope: None, system_id: None };
            (member.name.clone(), if position == 0 { PeerAnswer::Unreachable } else { PeerAnswer::Status(status) })
        };
        let polled: Vec<_> = view.members.iter().zip([1, positions[0], positions[1]]).map(response).map(Into::into).collect();
        let label = |(_, prospect)| match prospect {
            Prospect::Excluded { rule, .. } => rule.map_or("down", Rule::name).to_owned(),
            other => format!("{other:?}"),
        };
        forecast(&view, &global(config), "demo", &polled).standbys.into_iter().map(label).collect()
    }

    #[test]
    fn forecast_follows_election_rules() {
        const END: u64 = 2_000_000;
        let (none, on, quorum) = (|| json!({}), || json!({"synchronous_mode": true}), || json!({"synchronous_mode": "quorum"}));
        for (config, sync, positions, tags, expected) in [
            (none(), None, [END, END], none(), ["Wins", "Wins"]),
            (none(), None, [END - 1, END], none(), ["Defers", "Wins"]),
            (none(), None, [END, END], json!({"failover_priority": 2}), ["Wins", "Defers"]),
            (none(), None, [END, END - 1], json!({"nofailover": true}), ["race.nofailover", "Wins"]),
            (none(), None, [END, END], json!({"failover_priority": 2, "site": "west"}), ["Defers", "Wins"]),
            (none(), None, [END, 0], json!({"promoting": true}), ["down", "down"]),
            (none(), None, [1, 0], none(), ["race.lag", "down"]),
            (json!({"pause": true}), None, [END, END], none(), ["race.paused", "race.paused"]),
            (on(), Some((&["b"][..], 0)), [END - 1, END], none(), ["Wins", "race.not_synchronous"]),
            (on(), Some((&["b"][..], 0)), [0, END], none(), ["down", "race.not_synchronous"]),
            (quorum(), Some((&["b", "c"][..], 1)), [END, END - 1], none(), ["Wins", "Defers"]),
            (quorum(), Some((&["b", "c"][..], 1)), [END, 0], none(), ["race.no_quorum", "down"]),
        ] {
            assert_eq!(prospects(config.clone(), sync, positions, tags), expected, "{config} {sync:?} {positions:?}");
        }
    }
}
