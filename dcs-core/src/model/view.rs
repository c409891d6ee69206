//! The result of one read of the store.

use serde_json::Value;

use super::{DynamicConfig, FailoverKey, History, Leader, Member, MemberName, Status, SyncState, SystemId};

/// An invalid stored value. It is left unchanged and read as the codec's fallback.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The key, relative to the cluster's path.
    pub key: String,
    /// The problem with the value, and its consequence.
    pub problem: String,
}

/// One immutable view of the cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClusterView {
    /// The `initialize` key: empty while a member bootstraps, otherwise a system identifier.
    pub initialize: Option<String>,
    /// The dynamic configuration.
    pub config: Option<DynamicConfig>,
    /// The lock holder.
    pub leader: Option<Leader>,
    /// The positions that the leader last published.
    pub status: Status,
    /// The members, sorted by name.
    pub members: Vec<Member>,
    /// A request for a switchover or failover, if there is one.
    pub failover: Option<FailoverKey>,
    /// The synchronous state.
    pub sync: SyncState,
    /// The timeline history.
    pub history: Option<History>,
    /// The failsafe map as stored; anything but an object is not usable.
    pub failsafe: Option<Value>,
    /// Values that could not be decoded.
    pub damages: Vec<Damage>,
}

impl ClusterView {
    /// Whether the lock is free.
    pub fn is_unlocked(&self) -> bool {
        self.leader.is_none()
    }

    /// The lock holder's name.
    pub fn leader_name(&self) -> Option<&MemberName> {
        self.leader.as_ref().map(|leader| &leader.name)
    }

    /// The lock holder's member entry, if it has one.
    pub fn leader_member(&self) -> Option<&Member> {
        self.leader_name().and_then(|name| self.member(name))
    }

    /// The member called `name`.
    pub fn member(&self, name: &MemberName) -> Option<&Member> {
        self.members.iter().find(|member| member.name == *name)
    }

    /// The system identifier, if `initialize` holds a valid one.
    pub fn system_id(&self) -> Option<SystemId> {
        self.initialize.as_deref().and_then(SystemId::parse)
    }

    /// Whether these are the keys of a PostgreSQL cluster. An election writes neither `initialize` nor a member with a database address.
    pub fn is_database(&self) -> bool {
        let has_server = |member: &Member| member.record.conn_url.as_ref().is_some_and(|url| url.starts_with("postgres"));
        self.initialize.is_some() || self.members.iter().any(has_server)
    }

    /// Whether the view holds no cluster state.
    pub fn is_empty(&self) -> bool {
        *self == Self { damages: self.damages.clone(), ..Self::default() }
    }
}
