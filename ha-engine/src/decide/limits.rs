//! Retry intervals and limits that several rules share.

use std::time::Duration;

/// The retry interval for a promotion that could not be prepared.
pub(crate) const PREPARE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The retry interval for a node that lost an election. The obstacle, such as a stopping primary or a dead candidate, may disappear
/// without any change in the store.
pub(crate) const ELECTION_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A node releases the lock after this many consecutive crashes during promotion.
pub(crate) const PROMOTION_ATTEMPTS: u32 = 2;
