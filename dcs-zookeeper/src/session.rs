//! The session that owns the member key and the leader key.
//!
//! ```text
//!            connect                 any response: alive; a quorum response: the lease is renewed
//!   none ───────────────► session ──────────────────────────────────────────────────────────────────►
//!    ▲                     │    ▲
//!    │   "session expired" │    │ resumed at the next server, with its keys
//!    └─────────────────────┘    └──── connection lost or silent
//! ```
//!
//! A session outlives its connections and ends only when a server reports it expired. A changed ttl opens a new session; the old one
//! expires after its keys have moved.

use std::collections::HashSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dcs_core::model::HandleId;
use dcs_core::{Handle, LeaderLease, Moment};
use zookeeper_client::SessionInfo;

/// The longest that a ZooKeeper follower delays reporting a live session to its leader: half a tick, which is one second with the usual
/// `tickTime` of two seconds.
const MAX_REPORT_DELAY: Duration = Duration::from_secs(1);

/// A ZooKeeper session and the leader lease that is derived from it.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) id: i64,
    /// The ID and password needed to resume the session on another connection.
    pub(crate) info: SessionInfo,
    /// The session timeout that the client requested, which is the ttl.
    pub(crate) requested_timeout: Duration,
    liveness: Mutex<Liveness>,
    /// The lock keys with an unresolved replacement: a transaction may have replaced the node, and its previous owner is unknown.
    replacing: Mutex<HashSet<String>>,
}

#[derive(Clone, Copy, Debug)]
struct Liveness {
    /// The send time of the latest request that received a response.
    last_contact: Moment,
    /// The session timeout granted on the latest connection. Each server applies its own limits at every connect.
    granted: Duration,
    /// How long the session is guaranteed to live after a confirmed request on that connection.
    lifetime: Duration,
    lease: LeaderLease,
}

impl Liveness {
    fn new(granted: Duration, idle: Duration, sent_at: Moment) -> Self {
        let lifetime = lifetime(granted, idle);
        Self { last_contact: sent_at, granted, lifetime, lease: LeaderLease::granted(sent_at, lifetime) }
    }

    fn record_resume(&mut self, granted: Duration, idle: Duration, sent_at: Moment) {
        self.granted = granted;
        self.lifetime = lifetime(granted, idle);
        self.lease = self.lease.shortened_to(self.lifetime);
        self.extend_lease(sent_at);
    }

    fn extend_lease(&mut self, sent_at: Moment) -> LeaderLease {
        self.last_contact = self.last_contact.max(sent_at);
        let lease = LeaderLease::granted(sent_at, self.lifetime);
        self.lease = self.lease.latest(lease);
        lease
    }
}

impl Session {
    /// Creates a session from a connect request that was sent at `sent_at`. `granted` is the timeout that the server granted, and `idle`
    /// is the client's ping interval.
    pub(crate) fn new(info: SessionInfo, requested_timeout: Duration, granted: Duration, idle: Duration, sent_at: Moment) -> Self {
        let liveness = Liveness::new(requested_timeout.min(granted), idle, sent_at);
        Self { id: info.id().0, info, requested_timeout, liveness: Mutex::new(liveness), replacing: Mutex::default() }
    }

    /// Records that a connect request sent at `sent_at` resumed the session. The timeout granted on that connection applies from now on.
    /// Returns the previously granted timeout.
    pub(crate) fn record_resume(&self, granted: Duration, idle: Duration, sent_at: Moment) -> Duration {
        let mut liveness = self.liveness();
        let before = liveness.granted;
        liveness.record_resume(self.requested_timeout.min(granted), idle, sent_at);
        before
    }

    fn liveness(&self) -> MutexGuard<'_, Liveness> {
        self.liveness.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn handle_id(&self) -> HandleId {
        handle_id(self.id)
    }

    pub(crate) fn handle(&self) -> Handle {
        Handle { id: self.handle_id(), lease: self.liveness().lease }
    }

    /// Returns the send time of the latest request that received a response.
    pub(crate) fn last_contact(&self) -> Moment {
        self.liveness().last_contact
    }

    /// Records a response to a request that was sent at `sent_at`. Does not extend the lease.
    pub(crate) fn record_response(&self, sent_at: Moment) {
        let mut liveness = self.liveness();
        liveness.last_contact = liveness.last_contact.max(sent_at);
    }

    /// Extends the lease after a quorum processed a request sent at `sent_at`. The quorum would have rejected an expired session.
    pub(crate) fn extend_lease(&self, sent_at: Moment) -> LeaderLease {
        self.liveness().extend_lease(sent_at)
    }

    /// Marks the replacement of the lock node `key` as unresolved until [`Session::resolve_replacement`] is called.
    pub(crate) fn begin_replacement(&self, key: &str) {
        self.replacing().insert(key.to_owned());
    }

    pub(crate) fn resolve_replacement(&self, key: &str) {
        self.replacing().remove(key);
    }

    pub(crate) fn is_replacing(&self, key: &str) -> bool {
        self.replacing().contains(key)
    }

    fn replacing(&self) -> MutexGuard<'_, HashSet<String>> {
        self.replacing.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Converts a session ID into a handle: the decimal number that other agents read from a node's `ephemeralOwner`.
pub(crate) fn handle_id(session: i64) -> HandleId {
    HandleId::new(session.to_string())
}

/// Returns the lease duration: `granted` minus the maximum age of the last session report at ZooKeeper's leader.
///
/// A session is kept alive by its server's report to the leader every half tick, not by the requests that the leader executes. If the
/// server is partitioned right after a request, the leader's last report can be as old as the client's last ping plus half a tick.
fn lifetime(granted: Duration, idle: Duration) -> Duration {
    granted.saturating_sub(idle).saturating_sub(MAX_REPORT_DELAY.min(granted / 4))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn lease_subtracts_ping_interval_and_report_delay() {
        assert_eq!(lifetime(30 * SECOND, 2 * SECOND), 27 * SECOND);
        assert_eq!(lifetime(2 * SECOND, SECOND), SECOND / 2);
        assert_eq!(lifetime(SECOND, 2 * SECOND), Duration::ZERO);
    }

    fn duration(lease: LeaderLease) -> Duration {
        lease.valid_until() - lease.sent_at()
    }

    #[test]
    fn resumed_session_uses_latest_granted_timeout() {
        let at = |seconds| Moment::from_origin(seconds * SECOND);
        let mut liveness = Liveness::new(30 * SECOND, 2 * SECOND, at(0));
        assert_eq!(duration(liveness.extend_lease(at(5))), 27 * SECOND);
        liveness.record_resume(10 * SECOND, 2 * SECOND, at(6));
        assert_eq!((liveness.lease.sent_at(), liveness.lease.valid_until()), (at(6), at(13)), "a longer proof was kept");
        assert_eq!(duration(liveness.extend_lease(at(7))), 7 * SECOND);
        // A response to a request from the previous connection arrives late.
        assert_eq!(duration(liveness.extend_lease(at(4))), 7 * SECOND);
        assert_eq!(liveness.lease.sent_at(), at(7));
        // The ping interval increases.
        liveness.record_resume(10 * SECOND, 4 * SECOND, at(8));
        assert_eq!(duration(liveness.extend_lease(at(8))), 5 * SECOND);
        liveness.record_resume(30 * SECOND, 2 * SECOND, at(9));
        assert_eq!(duration(liveness.extend_lease(at(9))), 27 * SECOND);
    }

    #[test]
    fn resume_also_shortens_lease_from_later_request() {
        let at = |seconds| Moment::from_origin(seconds * SECOND);
        let mut liveness = Liveness::new(30 * SECOND, 2 * SECOND, at(8));
        liveness.record_resume(10 * SECOND, 2 * SECOND, at(6));
        assert_eq!((liveness.lease.sent_at(), liveness.lease.valid_until()), (at(8), at(15)));
    }
}
