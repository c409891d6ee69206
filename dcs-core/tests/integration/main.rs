//! The integration tests that use the standard test harness.

mod codec;
mod election;
mod leases;
mod registry;
mod rollbacks;
