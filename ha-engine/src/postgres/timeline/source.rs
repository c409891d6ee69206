//! Logins to another member's server.
//!
//! An application can take every connection that the rewind user may have. The connections that PostgreSQL reserves for superusers are
//! then the only way in, so the agent falls back to that role.

use dcs_core::Deadline;

use crate::postgres::LocalPostgres;
use crate::postgres::client::connection::{Connection, SHORT_OPTIONS, SqlError, Target};
use crate::settings::Credentials;
use crate::types::observation::Upstream;

impl LocalPostgres {
    /// The connection target for `upstream` with a user's credentials.
    pub(crate) fn upstream_target(&self, upstream: &Upstream, credentials: &Credentials) -> Target {
        let settings = self.settings();
        let dbname = upstream.dbname.as_deref().filter(|name| !name.is_empty()).unwrap_or(&settings.postgresql.database);
        Target::new(&upstream.host, upstream.port.unwrap_or(5432), credentials, dbname)
    }

    /// The connection target for the leader, as the rewind user.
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

    /// The credentials that `source` admits now. Without a login, those of the rewind user.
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
        let full = match Connection::open(&target, "Patroni", options, deadline).await {
            Ok(connection) => return Ok((connection, rewind.clone())),
            Err(error) if error.is_out_of_connections() && rewind != superuser => error,
            Err(error) => return Err(error),
        };
        let target = Target { writable, ..self.upstream_target(upstream, superuser) };
        match Connection::open(&target, "Patroni", options, deadline).await {
            Ok(connection) => Ok((connection, superuser.clone())),
            // The superuser need not have access from other hosts, so the limit is the cause to report.
            Err(_) => Err(full),
        }
    }
}
