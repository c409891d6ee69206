//! The filter and the result of a wait for changes.

/// Why a wait ended. It does not identify the change, so the caller must load again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wake {
    /// Something relevant may have changed, or [`crate::Dcs::wake`] was called.
    Changed,
    /// The timeout expired.
    TimedOut,
}

/// Which changes end a wait. Another client's change to the leader key, the configuration or the failover request always does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Interest {
    /// Changes of `status`. A leader writes it itself and does not wait for it.
    pub status: bool,
    /// Changes of `sync`.
    pub sync: bool,
    /// The member key changes that end a wait.
    pub members: MemberInterest,
}

/// Which changes of member keys end a wait, on stores that watch them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberInterest {
    /// No member key change ends the wait.
    None,
    /// A new member, a changed `state`, or a member that sets the tag `nosync`. The leader then creates a slot or assists a starting
    /// member, and a standby notices that its upstream is back. Position updates do not end the wait.
    States,
    /// Every change: a task is waiting for a member's update.
    Any,
}

impl Interest {
    /// The changes that wake a leader.
    pub const LEADER: Self = Self { status: false, sync: false, members: MemberInterest::States };
    /// The changes that wake a follower.
    pub const FOLLOWER: Self = Self { status: true, sync: false, members: MemberInterest::States };
    /// The changes that wake an election: only those that always end a wait.
    pub const LOCK: Self = Self { status: false, sync: false, members: MemberInterest::None };
}
