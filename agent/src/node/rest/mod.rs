//! The REST API: health checks, node and cluster status, and operator requests.
//!
//! ```text
//!   socket ─► TLS ─► HTTP ─► routes ─┬─► health checks   ◄── cache ◄── Snapshot, LocalState, StatusReport
//!                                    ├─► cluster, history, config  ◄── the engine's view, or a fresh load
//!                                    └─► access control ─► requests ──► store, engine
//! ```
//!
//! Paths, status codes, texts and JSON match Patroni's. The API and the HA loop never block each other.

mod app;
pub(crate) mod auth;
mod background;
mod backup_metrics;
pub(crate) mod body;
pub(crate) mod cache;
mod check_metrics;
mod connection;
mod connection_limit;
pub(crate) mod dto;
pub(crate) mod health;
mod health_metrics;
mod host;
pub(crate) mod metrics;
pub(crate) mod query;
#[cfg(feature = "raft")]
mod raft_metrics;
pub(crate) mod reply;
mod routes;
mod server;
mod socket;
pub(crate) mod status;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod throttle;
mod timing_metrics;
mod tls;

pub(crate) use self::host::Host;
pub(crate) use self::server::{Placeholder, check_certificates, check_change, serve};
pub(crate) use self::server::{RestError, RestServer};
