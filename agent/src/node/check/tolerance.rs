//! Computes how many hosts the cluster can lose at once and still accept writes without an operator.

use dcs_core::model::{ClusterView, Member};
use ha_engine::decide::forecast::{Forecast, Prospect};
use ha_engine::endpoint::ConnUrl;
use ha_engine::settings::{GlobalConfig, SyncMode, values};
use serde::{Deserialize, Serialize};

use super::finding::Severity::Info;
use super::finding::{Finding, Voters};
use super::survey::Survey;
use crate::format::hosts::tolerated_losses;

/// The number of hosts that may fail at the same time, whichever they are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Tolerance {
    /// The host losses that the whole cluster tolerates: the smaller of `data` and `store`.
    pub hosts: usize,
    /// The host losses after which a standby can still take over and commit.
    pub data: usize,
    /// The host losses after which embedded Raft still has its majority. `None` for an external store.
    pub store: Option<usize>,
}

impl Tolerance {
    pub(crate) fn summary(self) -> String {
        let condition = if self.store.is_none() && self.hosts > 0 { ", if its store survives that" } else { "" };
        match self.hosts {
            0 => "The cluster can lose 0 hosts: the loss of one can stop the writes.".to_owned(),
            count => format!("The cluster can lose any {} and still take writes by itself{condition}.", hosts(count)),
        }
    }
}

fn hosts(count: usize) -> String {
    format!("{count} {}", if count == 1 { "host" } else { "hosts" })
}

/// Returns the tolerance, or `None` without a leader. Adds a finding if the configuration makes the data less tolerant than the store.
pub(super) fn assess(
    survey: &Survey,
    view: &ClusterView,
    cfg: &GlobalConfig,
    election: &Forecast,
    findings: &mut Vec<Finding>,
) -> Option<Tolerance> {
    let data = of_data(survey, view, cfg, election, view.leader_member()?);
    let store = survey.voters().map(of_store);
    if let Some(store) = store.filter(|store| *store > data) {
        let cause = format!("the store tolerates the loss of {}, but the data only of {data}", hosts(store));
        findings.extend(remedy(&survey.scope, view, cfg, store).map(|fix| Info.finding("tolerance.data", cause, fix)));
    }
    Some(Tolerance { hosts: store.map_or(data, |store| store.min(data)), data, store })
}

fn of_store(voters: &Voters) -> usize {
    let majority = voters.total / 2 + 1;
    if voters.responding.is_empty() {
        return voters.total.saturating_sub(voters.unreachable.len() + majority);
    }
    let hosts = voters.responding.iter().map(|address| address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host));
    tolerated_losses(hosts, majority).unwrap_or(0)
}

/// Returns the number of host losses after which a standby can still take over and commit. The worst case includes the leader's host.
fn of_data(survey: &Survey, view: &ClusterView, cfg: &GlobalConfig, election: &Forecast, leader: &Member) -> usize {
    if cfg.pause || election.eligible() == 0 {
        return 0;
    }
    let is_running = |member: &&Member| survey.statuses.of(&member.name).is_some_and(|status| status.is_running());
    let standbys = Vec::from_iter(view.members.iter().filter(is_running).filter(|member| host(member) != host(leader)));
    let tolerated = |counts: &dyn Fn(&Member) -> bool, needed: usize| {
        let hosts = standbys.iter().filter(|member| counts(member)).map(|member| host(member));
        tolerated_losses(hosts, needed).map_or(0, |further| 1 + further)
    };
    let may_win = |member: &Member| {
        election.standbys.iter().any(|(name, prospect)| *name == member.name && matches!(prospect, Prospect::Wins | Prospect::Defers))
    };
    let mut losses = tolerated(&may_win, 1);
    if election.synchronous {
        let votes = |member: &Member| view.sync.lists(&member.name);
        let quorum = usize::try_from(view.sync.record.quorum).unwrap_or(usize::MAX);
        losses = losses.min(tolerated(&votes, quorum.saturating_add(1)));
    }
    if election.synchronous && cfg.synchronous_mode_strict {
        // Strict mode needs two standbys: one becomes the primary, and the other its synchronous standby.
        losses = losses.min(tolerated(&|member| !member.record.tags.nosync(), 2));
        if cfg.document.get("quorate").and_then(|section| values::bool_word(section.get("sync_second_site")?)) == Some(true) {
            let nodes = standbys.iter().copied().filter(|member| !member.record.tags.nosync()).chain([leader]);
            losses = losses.min(losses_keeping_two_sites(&Vec::from_iter(nodes)));
        }
    }
    losses
}

/// Returns how many hosts can fail while the remaining `nodes` still span two sites.
fn losses_keeping_two_sites(nodes: &[&Member]) -> usize {
    let outside = |site: &str| {
        let others = nodes.iter().filter(|node| node.record.site().is_some_and(|other| other != site));
        tolerated_losses(others.map(|node| host(node)), 1).unwrap_or(0)
    };
    nodes.iter().filter_map(|node| node.record.site()).map(outside).min().unwrap_or(0)
}

/// Returns the host of the member's server. A member without an address counts as a separate host.
fn host(member: &Member) -> String {
    member.record.conn_url.as_deref().and_then(ConnUrl::parse).map_or_else(|| member.name.to_string(), |url| url.host)
}

/// Returns the change that would let the data tolerate the loss of `wanted` hosts. `None` if the only obstacle is a fault, which has its
/// own finding.
fn remedy(scope: &str, view: &ClusterView, cfg: &GlobalConfig, wanted: usize) -> Option<String> {
    let standbys = view.members.len().max(view.status.retain_slots.len()).saturating_sub(1);
    if standbys < wanted {
        return Some(format!("add a standby, as with `quorate init {scope} --node NAME=HOST`"));
    }
    let waits_for_too_few = cfg.synchronous_mode != SyncMode::Off && (cfg.synchronous_node_count as usize) < wanted;
    waits_for_too_few.then(|| format!("run `quoratectl edit-config {scope} -s synchronous_mode=quorum -s synchronous_node_count={wanted}`"))
}
