//! Connections to PostgreSQL over the SQL and replication protocols.

pub(crate) mod connection;
pub(crate) mod conninfo;
pub(super) mod libpq_env;
mod login;
pub mod pipeline;
mod scram;
pub(crate) mod session;
mod target;
pub(super) mod tls;
pub mod user_query;
pub(super) mod walsender;
mod wire;
