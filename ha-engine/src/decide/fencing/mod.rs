//! Rules that stop a primary whose lock may have expired.
//!
//! # Why there is at most one primary
//!
//! 1. A node becomes the primary only after it has created the leader key, which the store allows only if the key does not exist.
//! 2. The store removes the key only `ttl` after it applied the last renewal, or when the owner deletes it.
//! 3. The owner deletes the key only with proof that no process of its data directory can commit.
//! 4. The owner counts its lease from before it sent the renewal, on a monotonic clock that includes suspend.
//! 5. The fence stops PostgreSQL 1 s plus 1% of `ttl` before the lease ends, and the lease guard 0.3 s after the fence. The 1% allows for a
//!    store whose clock runs faster.
//!
//! A renewal can recreate an expired lock that other nodes have held meanwhile. After a lapsed lease, a node that is not running as the
//! primary therefore polls the other members before it is promoted.

pub(crate) mod abandoned;
pub(crate) mod lease_guard;
pub(super) mod store_lost;
pub mod watchdog;
