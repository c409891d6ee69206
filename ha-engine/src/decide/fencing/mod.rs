//! Rules that stop a primary whose lock may have expired.

pub(crate) mod abandoned;
pub(crate) mod lease_guard;
pub(super) mod store_lost;
pub mod watchdog;
