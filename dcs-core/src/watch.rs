//! What a wait for changes reacts to and returns.

/// Why a wait ended. It does not say what changed: the caller loads again.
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
    /// Which changes of member keys.
    pub members: MemberInterest,
}

/// Which changes of member keys end a wait, on stores that can tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberInterest {
    /// None.
    None,
    /// A new member, a changed `state`, or a member that sets the tag `nosync`. The leader then creates a slot or assists a starting
    /// member, and a standby notices that its upstream is back. Position updates do not end the wait.
    States,
    /// Every change: a task is waiting for a member's update.
    Any,
}

impl Interest {
    /// What a leader waits for.
    pub const LEADER: Self = Self { status: false, sync: false, members: MemberInterest::States };
    /// What a follower waits for.
    pub const FOLLOWER: Self = Self { status: true, sync: false, members: MemberInterest::States };
    /// What an election waits for: only the changes that always end a wait.
    pub const LOCK: Self = Self { status: false, sync: false, members: MemberInterest::None };
}
