//! Connects to another member's server.
//!
//! An application can use up every connection that is available to the rewind user. Only the connections that PostgreSQL reserves for
//! superusers then remain, so the agent falls back to the superuser.

use dcs_core::Deadline;

use crate::postgres::LocalPostgres;
use crate::postgres::client::connection::{Connection, SHORT_OPTIONS, SqlError, Target};
use crate::settings::Credentials;
use crate::types::observation::Upstream;

impl LocalPostgres {
    /// Returns the connection target for `upstream` with `credentials`.
    pub(crate) fn upstream_target(&self, upstream: &Upstream, credentials: &Credentials) -> Target {
        let settings = self.settings();
        let dbname = upstream.dbname.as_deref().filter(|name| !name.is_empty()).unwrap_or(&settings.postgresql.database);
        Target::new(&upstream.host, upstream.port.unwrap_or(5432), credentials, dbname)
    }

    /// Returns the connection target for the leader, as the rewind user.
    pub(crate) fn leader_target(&self, leader: &Upstream) -> Target {
        let settings = self.settings();
        self.upstream_target(leader, settings.postgresql.authentication.rewind()).writable()
    }

    /// Connects to `leader`, which must not be in recovery.
    pub(crate) async fn connect_to_leader(&self, leader: &Upstream, options: &str, deadline: Deadline) -> Result<Connection, SqlError> {
        Ok(self.log_in_to(leader, true, options, deadline).await?.0)
    }

    /// Connects to `member` in any role, for short statements.
    pub(crate) async fn connect_to_member(&self, member: &Upstream, deadline: Deadline) -> Result<Connection, SqlError> {
        Ok(self.log_in_to(member, false, SHORT_OPTIONS, deadline).await?.0)
    }

    /// Returns the credentials with which a login to `source` currently succeeds, or those of the rewind user if the login fails.
    pub(super) async fn rewind_credentials(&self, source: &Upstream, deadline: Deadline) -> Credentials {
        match self.log_in_to(source, true, SHORT_OPTIONS, deadline).await {
            Ok((_, credentials)) => credentials,
            Err(_) => self.settings().postgresql.authentication.rewind().clone(),
        }
    }

    async fn log_in_to(
        &self,
        upstream: &Upstream,
        writable: bool,
        options: &str,
        deadline: Deadline,
    ) -> Result<(Connection, Credentials), SqlError> {
        let settings = self.settings();
        let (rewind, superuser) = (settings.postgresql.authentication.rewind(), &settings.postgresql.authentication.superuser);
        let target = Target { writable, ..self.upstream_target(upstream, rewind) };
        let limit_error = match Connection::open(&target, "Patroni", options, deadline).await {
            Ok(connection) => return Ok((connection, rewind.clone())),
            Err(error) if error.is_out_of_connections() && rewind != superuser => error,
            Err(error) => return Err(error),
        };
        let target = Target { writable, ..self.upstream_target(upstream, superuser) };
        match Connection::open(&target, "Patroni", options, deadline).await {
            Ok(connection) => Ok((connection, superuser.clone())),
            // The superuser may have no access from other hosts, so report the connection limit as the cause.
            Err(_) => Err(limit_error),
        }
    }
}
