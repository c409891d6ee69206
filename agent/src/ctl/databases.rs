//! Connections to PostgreSQL, for `query`.

use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::Deadline;
use ha_engine::endpoint::ConnUrl;
use ha_engine::postgres::user_query::{Answer, Inquiry, Login, Refusal};
use ha_engine::settings::Credentials;

use crate::config::LocalConfig;

/// The timeout for connecting, logging in and checking the recovery state.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A query and its connection parameters.
#[derive(Clone, Copy, Debug)]
pub(super) struct Question<'a> {
    /// The server's address.
    pub address: &'a ConnUrl,
    /// The credentials.
    pub login: &'a Login,
    /// The required recovery state, if any.
    pub in_recovery: Option<bool>,
    /// The SQL text.
    pub statements: &'a str,
}

/// The result of a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// A result set, possibly empty.
    Rows(Answer),
    /// Success without a result set.
    Done,
    /// The server has another role, so the statements were not run.
    AnotherRole,
}

/// Runs queries on the PostgreSQL servers of a cluster.
#[async_trait]
pub(super) trait Databases: Send + Sync {
    /// Connects and runs the query, which has no timeout.
    ///
    /// # Errors
    ///
    /// The server is unreachable or returns an error.
    async fn ask(&self, query: Question<'_>) -> Result<Outcome, Refusal>;
}

/// Connects to real servers.
#[derive(Clone, Debug)]
pub(super) struct Servers {
    /// `postgresql.authentication.superuser`, if it is configured.
    superuser: Option<Credentials>,
    /// The database that the agent uses.
    database: String,
}

impl Servers {
    pub(super) fn new(config: &LocalConfig) -> Self {
        let superuser = config.superuser().filter(|login| login.username.is_some() || !login.options.is_empty());
        let database = config.value("postgresql.database").and_then(|name| name.as_str()).unwrap_or("postgres");
        Self { superuser, database: database.to_owned() }
    }

    /// Returns `login`, with the superuser's settings for any value that neither the command line nor a libpq variable provides.
    fn with_superuser_defaults(&self, login: &Login, superuser: &Credentials, variable: impl Fn(&str) -> Option<String>) -> Login {
        let mut login = login.clone();
        let named_user = login.user.clone().or_else(|| variable("PGUSER"));
        if named_user.is_some() && named_user != superuser.username {
            return login;
        }
        if named_user.is_none() && superuser.username.is_some() {
            login.user.clone_from(&superuser.username);
            login.dbname = login.dbname.or_else(|| variable("PGDATABASE")).or_else(|| Some(self.database.clone()));
        }
        if login.password.is_none() && variable("PGPASSWORD").is_none() {
            login.password.clone_from(&superuser.password);
        }
        login
    }

    async fn connect(&self, address: &ConnUrl, login: &Login, deadline: Deadline) -> Result<Inquiry, Refusal> {
        let Some(superuser) = &self.superuser else { return Inquiry::open(address, login, deadline).await };
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        let error = match Inquiry::open_with(
            address,
            &self.with_superuser_defaults(login, superuser, variable),
            &superuser.options,
            deadline,
        )
        .await
        {
            Ok(connection) => return Ok(connection),
            Err(error) => error,
        };
        // `patronictl` ignores the configured login. Retry without it, in case the superuser may only log in locally.
        Inquiry::open_with(address, login, &server_verification(superuser).await, deadline).await.map_err(|_| error)
    }
}

/// Returns the superuser's TLS options that verify the server, or none if this user cannot read the root certificate file. The retry
/// uses them, so that a spoofed server cannot avoid verification by rejecting the first login.
async fn server_verification(superuser: &Credentials) -> BTreeMap<String, String> {
    let mut options = superuser.options.clone();
    options.retain(|keyword, _| ["sslmode", "sslrootcert"].contains(&keyword.as_str()));
    if let Some(file) = options.get("sslrootcert").filter(|file| *file != "system")
        && tokio::fs::File::open(file).await.is_err()
    {
        options.clear();
    }
    options
}

#[async_trait]
impl Databases for Servers {
    async fn ask(&self, query: Question<'_>) -> Result<Outcome, Refusal> {
        let deadline = Deadline::after(CONNECT_TIMEOUT);
        let mut connection = self.connect(query.address, query.login, deadline).await?;
        if let Some(expected) = query.in_recovery
            && connection.is_in_recovery(deadline).await? != expected
        {
            return Ok(Outcome::AnotherRole);
        }
        Ok(connection.ask(query.statements).await?.map_or(Outcome::Done, Outcome::Rows))
    }
}

#[cfg(test)]
mod tests {
    use ha_engine::settings::Secret;

    use super::*;

    #[test]
    fn options_and_variables_override_configured_superuser() {
        let superuser = Credentials::new("admin", "configured");
        let servers = Servers { superuser: Some(superuser.clone()), database: "postgres".to_owned() };
        // Each row has -U, the variable that is set, and the expected user, password and database. `-` means libpq's default.
        for (user, variable, expected) in [
            (None, "", "admin configured postgres"),
            (Some("admin"), "", "admin configured -"),
            (Some("app"), "", "app - -"),
            (None, "PGUSER", "- - -"),
            (None, "PGPASSWORD", "admin - postgres"),
            (None, "PGDATABASE", "admin configured other"),
        ] {
            let given = Login { user: user.map(str::to_owned), ..Login::default() };
            let login = servers.with_superuser_defaults(&given, &superuser, |name| (name == variable).then(|| "other".to_owned()));
            let parts = [login.user.as_deref(), login.password.as_ref().map(Secret::expose), login.dbname.as_deref()];
            assert_eq!(parts.map(|part| part.unwrap_or("-")).join(" "), expected, "{user:?} {variable}");
        }
    }
}
