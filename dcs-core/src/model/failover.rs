//! Requests for a switchover or a failover.

use super::{MemberName, Revision, ScheduledTime};

/// An operator's request. With a leader it is a switchover, with only a candidate a failover.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FailoverRequest {
    /// The node to step down.
    pub leader: Option<MemberName>,
    /// The node to take over.
    pub candidate: Option<MemberName>,
    /// When to start; immediately if absent.
    pub scheduled_at: Option<ScheduledTime>,
}

impl FailoverRequest {
    /// Whether the request names neither a leader nor a candidate. A time alone is not a request.
    pub fn is_empty(&self) -> bool {
        self.leader.is_none() && self.candidate.is_none()
    }
}

/// The `failover` key. A view holds it only if the request is not empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailoverKey {
    /// Revision of the key.
    pub revision: Revision,
    /// The request.
    pub request: FailoverRequest,
}
