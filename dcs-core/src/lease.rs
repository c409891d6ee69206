//! How long a node may assume that it holds the leader lock.

use std::cmp::Ordering;
use std::time::Duration;

use crate::Moment;

/// Proof that the leader lock was ours, and until when it is valid.
///
/// `valid_until` is counted from *before* the request was sent, so that it ends before the store can expire the lock. Code that acts as
/// primary holds a `LeaderLease`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderLease {
    sent_at: Moment,
    valid_until: Moment,
}

impl LeaderLease {
    /// The lease proved by a successful request sent at `sent_at`, for a lock with the lifetime `ttl`.
    pub fn granted(sent_at: Moment, ttl: Duration) -> Self {
        Self { sent_at, valid_until: sent_at + ttl }
    }

    /// Limits the lease to a lock lifetime of `ttl`. Shorten the lease *before* passing a lower ttl to the store: the next renewal
    /// may bind the lock to a shorter-lived handle and lose its response.
    #[must_use]
    pub fn shortened_to(self, ttl: Duration) -> Self {
        Self { valid_until: self.valid_until.min(self.sent_at + ttl), ..self }
    }

    /// When the request that proved the lease was sent.
    pub const fn sent_at(self) -> Moment {
        self.sent_at
    }

    /// When the lease ends.
    pub const fn valid_until(self) -> Moment {
        self.valid_until
    }

    /// Whether the lease is valid at `now`.
    pub fn is_valid(self, now: Moment) -> bool {
        now < self.valid_until
    }

    /// The time remaining at `now`; zero once the lease has ended.
    pub fn remaining(self, now: Moment) -> Duration {
        self.valid_until.saturating_since(now)
    }

    /// The lease whose request was sent later, even if it ends earlier: the store may have shortened the lock's lifetime since the older
    /// one. Of two leases from the same request, the shorter one.
    #[must_use]
    pub fn latest(self, other: Self) -> Self {
        match other.sent_at.cmp(&self.sent_at) {
            Ordering::Greater => other,
            Ordering::Less => self,
            Ordering::Equal => Self { valid_until: self.valid_until.min(other.valid_until), ..self },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn newer_lease_wins_even_if_it_ends_earlier() {
        let start = Moment::default();
        let (older, newer) = (LeaderLease::granted(start, 30 * SECOND), LeaderLease::granted(start + 10 * SECOND, 5 * SECOND));
        assert_eq!((older.latest(newer), newer.latest(older)), (newer, newer));
    }

    #[test]
    fn repeated_lease_does_not_undo_shortening() {
        let proof = LeaderLease::granted(Moment::default(), 30 * SECOND);
        let shortened = proof.shortened_to(20 * SECOND);
        assert_eq!((shortened.latest(proof), proof.latest(shortened)), (shortened, shortened));
    }
}
