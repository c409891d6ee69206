//! Chooses the server that a standby follows or is cloned from.

use dcs_core::model::{ClusterView, Member, MemberName, Role, Tags};

use super::cycle::{Cycle, Outcome};
use super::state::action::{Answer, Ask};
use super::state::memory::RewindState;
use crate::endpoint::ConnUrl;
use crate::settings::{EffectiveSettings, GlobalConfig, ReplicaMethod, StandbyCluster};
use crate::types::observation::Upstream;
use crate::types::server::{CloneSource, FollowPlan, RecoveryDiff};

/// Returns the remote member to stream and rewind from, or `None` if only an archive is configured.
pub(crate) fn remote_member(section: &StandbyCluster) -> Option<Upstream> {
    if section.host.is_none() && section.port.is_none() {
        return None;
    }
    let host = section.host.clone().unwrap_or_default();
    Some(Upstream { name: format!("remote_member:{host}"), host, port: section.port, dbname: None, remote: true })
}

/// Returns the plan for streaming from the remote member.
pub(crate) fn plan_of_remote(section: &StandbyCluster, role: Role, use_slots: bool) -> FollowPlan {
    let mut overrides = overrides(section);
    overrides.extend(section.recovery_min_apply_delay.clone().map(|delay| ("recovery_min_apply_delay".to_owned(), delay)));
    let slot = section.primary_slot_name.as_deref().filter(|_| use_slots).map(dcs_core::keys::slot_name_from_member);
    FollowPlan { upstream: remote_member(section), slot, role, overrides }
}

/// Returns the recovery settings that `standby_cluster` sets on every member.
pub(crate) fn overrides(section: &StandbyCluster) -> Vec<(String, String)> {
    let named = [("restore_command", &section.restore_command), ("archive_cleanup_command", &section.archive_cleanup_command)];
    named.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value.clone()?))).collect()
}

/// Returns the server of `member`, if the member publishes its address.
pub(crate) fn of_member(member: &Member) -> Option<Upstream> {
    let url = ConnUrl::parse(member.record.conn_url.as_deref()?)?;
    Some(Upstream { name: member.name.as_str().to_owned(), host: url.host, port: Some(url.port), dbname: url.dbname, remote: false })
}

/// Returns the member to follow: `replicatefrom` if that member exists, otherwise the leader. Never returns `me`.
pub(crate) fn member_to_follow<'v>(view: &'v ClusterView, me: &str, replicatefrom: Option<&str>) -> Option<&'v Member> {
    replicatefrom
        .filter(|name| *name != me)
        .and_then(|name| view.members.iter().find(|member| member.name == name))
        .or_else(|| view.leader_member())
        .filter(|member| member.name != me)
}

/// The upstream of a standby.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Node<'v> {
    /// No upstream: local WAL and the archive only.
    NoUpstream,
    /// The remote member of a standby cluster.
    Remote(&'v StandbyCluster),
    /// A member of this cluster.
    Member(&'v Member),
}

/// The settings that determine a node's upstream.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Follower<'a> {
    me: &'a MemberName,
    tags: &'a Tags,
    use_slots: bool,
    cfg: &'a GlobalConfig,
}

impl<'a> Follower<'a> {
    /// Creates the follower for a node with `settings`.
    pub(crate) fn of(settings: &'a EffectiveSettings) -> Self {
        let EffectiveSettings { name, tags, global, postgresql, .. } = settings;
        Self { me: name, tags, use_slots: postgresql.use_slots, cfg: global }
    }

    pub(crate) fn in_cycle(c: &Cycle<'a>) -> Self {
        Self { me: &c.obs.me, tags: &c.obs.tags, use_slots: c.obs.use_slots, cfg: c.cfg }
    }

    /// Returns the node's upstream in `view`.
    pub(crate) fn node<'v>(&self, view: &'v ClusterView) -> Node<'v>
    where
        'a: 'v,
    {
        if self.tags.nostream() {
            return Node::NoUpstream;
        }
        if let Some(section) = &self.cfg.standby_cluster
            && (view.leader_name() == Some(self.me) || (view.is_unlocked() && !self.cfg.pause))
        {
            return Node::Remote(section);
        }
        member_to_follow(view, self.me.as_str(), self.tags.replicatefrom()).map_or(Node::NoUpstream, Node::Member)
    }

    /// Returns the node's standby configuration in `view`.
    pub(crate) fn plan(&self, view: &ClusterView) -> FollowPlan {
        let upstream = match self.node(view) {
            Node::Remote(section) => {
                let leads = view.leader_name() == Some(self.me);
                let role = if leads { Role::StandbyLeader } else { Role::Replica };
                return plan_of_remote(section, role, self.use_slots);
            }
            Node::Member(member) => of_member(member),
            Node::NoUpstream => None,
        };
        let slot = (self.use_slots && upstream.is_some()).then(|| dcs_core::keys::slot_name_from_member(self.me.as_str()));
        let overrides = self.cfg.standby_cluster.as_ref().map(overrides).unwrap_or_default();
        FollowPlan { upstream, slot, role: Role::Replica, overrides }
    }
}

/// Returns the plan for a standby in the current view.
pub(crate) fn plan(c: &Cycle<'_>) -> FollowPlan {
    Follower::in_cycle(c).plan(&c.view)
}

/// Returns the plan without an upstream: local WAL and `restore_command` only.
pub(crate) fn plan_without_upstream() -> FollowPlan {
    FollowPlan { upstream: None, slot: None, role: Role::Replica, overrides: Vec::new() }
}

/// Whether a standby without a divergence check must wait for the leader's promotion. Its data may hold an unpublished timeline whose ID
/// the new leader is about to reuse.
pub(crate) fn awaits_promotion(c: &Cycle<'_>) -> bool {
    let is_leader_unpromoted = c.view.leader_member().is_some_and(|leader| leader.record.role() != Some(Role::Primary));
    c.state.repair.uncompared && c.state.repair.rewind == RewindState::Check && c.cfg.standby_cluster.is_none() && is_leader_unpromoted
}

pub(crate) fn recovery_diff(c: &Cycle<'_>, plan: &FollowPlan) -> Outcome<RecoveryDiff> {
    match c.need(Ask::RecoveryDiff(plan.clone()))? {
        Answer::RecoveryDiff(diff) => Ok(*diff),
        _ => Ok(RecoveryDiff::None),
    }
}

/// Returns the node to clone, and whether it is the leader. Prefers this node's `site`, and then a running `clonefrom` member, selected by
/// the arbitrary number `seed`.
pub(crate) fn clone_node(view: &ClusterView, me: &MemberName, site: Option<&str>, seed: usize) -> Option<(Upstream, bool)> {
    let leader = view.leader_member()?;
    let mut sources: Vec<&Member> = view
        .members
        .iter()
        .filter(|member| member.name != *me && member.name != leader.name)
        .filter(|member| member.record.is_running() && member.record.tags.clonefrom() && of_member(member).is_some())
        .collect();
    let is_in_same_site = |member: &&Member| site.is_some() && member.record.site() == site;
    if is_in_same_site(&leader) || sources.iter().any(is_in_same_site) {
        sources.retain(is_in_same_site);
    }
    match sources.len() {
        0 => of_member(leader).map(|upstream| (upstream, true)),
        count => sources.into_iter().nth(seed % count).and_then(of_member).map(|upstream| (upstream, false)),
    }
}

/// Returns a number that varies between nodes and attempts.
pub(crate) fn random_index(c: &Cycle<'_>) -> usize {
    usize::try_from(c.now.moment.since_origin().as_millis() / 7).unwrap_or_default()
}

/// Returns the clone source for a node that has diverged.
pub(crate) fn clone_source(c: &Cycle<'_>) -> CloneSource {
    let node = clone_node(&c.view, c.me(), c.state.sites.own.as_deref(), random_index(c)).map(|(node, _)| node);
    CloneSource { node, methods: Vec::new(), fast_checkpoint: false }
}

/// Returns the clone source for a requested reinitialization. `from_leader` forces the leader and `pg_basebackup`.
pub(crate) fn reinitialize_source(
    view: &ClusterView,
    me: &MemberName,
    site: Option<&str>,
    from_leader: bool,
    configured: &[ReplicaMethod],
    seed: usize,
) -> CloneSource {
    if !from_leader {
        let node = clone_node(view, me, site, seed).map(|(node, _)| node);
        return CloneSource { node, methods: Vec::new(), fast_checkpoint: false };
    }
    let basebackup = configured.iter().find(|method| matches!(method, ReplicaMethod::BaseBackup(_))).cloned();
    CloneSource {
        node: view.leader_member().and_then(of_member),
        methods: vec![basebackup.unwrap_or(ReplicaMethod::BaseBackup(serde_json::Value::Null))],
        fast_checkpoint: false,
    }
}
