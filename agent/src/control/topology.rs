//! The members of a cluster and their roles.

use dcs_core::model::{self, ClusterView, Lsn, MemberName, ServerState, Tags, Timeline};
use ha_engine::decide::observation::STREAMING;
use serde::{Deserialize, Serialize};

use crate::format::cluster::{self, Modes};

/// The state of a cluster, as its members last published it. They publish every `loop_wait`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Topology {
    /// The holder of the leader lock. Its promotion may still be in progress.
    pub leader: Option<MemberName>,
    /// Whether the cluster is in maintenance mode.
    pub paused: bool,
    /// The members, sorted by name.
    pub members: Vec<Member>,
}

/// One member.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Member {
    /// The member's name.
    pub name: MemberName,
    /// The member's role.
    pub role: Role,
    /// The state of the member's server. `None` if it is missing or not recognized.
    pub state: Option<ServerState>,
    /// Whether the member receives WAL by streaming replication.
    pub streaming: bool,
    /// The timeline of the member's server.
    pub timeline: Option<Timeline>,
    /// The bytes of the leader's WAL that the member has not replayed. `None` for the leader, and if unknown.
    pub lag: Option<u64>,
    /// Whether a changed parameter requires a restart.
    pub pending_restart: bool,
    /// The member's site.
    pub site: Option<String>,
    /// The member's tags.
    pub tags: Tags,
    /// The URL of the member's PostgreSQL, without credentials.
    pub conn_url: Option<String>,
    /// The URL of the member's REST API.
    pub api_url: Option<String>,
}

/// The role of a member, as `quoratectl list` shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Role {
    /// The holder of the leader lock.
    Leader,
    /// The holder of the leader lock of a standby cluster.
    StandbyLeader,
    /// A synchronous standby, for which commits wait.
    SyncStandby,
    /// A standby that counts towards the quorum for which commits wait.
    QuorumStandby,
    /// Any other member.
    Replica,
}

impl Topology {
    /// Creates a topology for a caller's tests. The member with a leader's role is the leader, and the cluster is not paused.
    pub fn new(members: impl IntoIterator<Item = Member>) -> Self {
        let mut members: Vec<Member> = members.into_iter().collect();
        members.sort_by(|one, other| one.name.cmp(&other.name));
        let leader = members.iter().find(|member| matches!(member.role, Role::Leader | Role::StandbyLeader));
        Self { leader: leader.map(|leader| leader.name.clone()), paused: false, members }
    }

    pub(super) fn of(view: &ClusterView) -> Self {
        let modes = Modes::of_view(view, Modes::default());
        let members = view.members.iter().map(|member| Member::of(view, modes, member)).collect();
        Self { leader: view.leader_name().cloned(), paused: modes.pause, members }
    }

    /// Returns the member called `name`.
    pub fn member(&self, name: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.name == name)
    }

    /// Whether `name` streams on the leader's timeline, at most `max_lag` bytes behind.
    pub fn has_caught_up(&self, name: &str, max_lag: u64) -> bool {
        let leader = self.leader.as_ref().and_then(|leader| self.member(leader.as_str()));
        self.member(name).zip(leader).is_some_and(|(member, leader)| {
            member.streaming
                && member.timeline.is_some()
                && member.timeline == leader.timeline
                && member.lag.is_some_and(|lag| lag <= max_lag)
        })
    }
}

impl Member {
    /// Creates a healthy member for a caller's tests. It runs on timeline 1, and streams without lag unless it is the leader. Assign fields
    /// to change that.
    pub fn new(name: impl Into<MemberName>, role: Role) -> Self {
        let follows = !matches!(role, Role::Leader | Role::StandbyLeader);
        Self {
            name: name.into(),
            role,
            state: Some(ServerState::Running),
            streaming: follows,
            timeline: Some(Timeline(1)),
            lag: follows.then_some(0),
            pending_restart: false,
            site: None,
            tags: Tags::default(),
            conn_url: None,
            api_url: None,
        }
    }

    fn of(view: &ClusterView, modes: Modes, member: &model::Member) -> Self {
        let (record, follows) = (&member.record, view.leader_name() != Some(&member.name));
        let replayed = record.replay_lsn.or(record.xlog_location).filter(|lsn| follows && *lsn != Lsn::ZERO);
        Self {
            name: member.name.clone(),
            role: match cluster::role(view, modes, member) {
                "leader" => Role::Leader,
                "standby_leader" => Role::StandbyLeader,
                "sync_standby" => Role::SyncStandby,
                "quorum_standby" => Role::QuorumStandby,
                _ => Role::Replica,
            },
            state: record.state.as_deref().and_then(|state| state.parse().ok()),
            streaming: record.is_running() && record.replication_state.as_deref() == Some(STREAMING),
            timeline: record.timeline,
            lag: replayed.map(|lsn| view.status.last_lsn.saturating_sub(lsn)),
            pending_restart: record.pending_restart.is_some(),
            site: record.site().map(str::to_owned),
            tags: record.tags.clone(),
            conn_url: record.conn_url.clone(),
            api_url: record.api_url.clone(),
        }
    }
}
