//! Creates the agent's database roles in a new cluster.

use dcs_core::{Deadline, chain};
use postgres_protocol::password::scram_sha_256;

use crate::cancel::Cancel;
use crate::postgres::client::connection::{Connection, SqlError, identifier, literal};
use crate::postgres::process::runner::Program;
use crate::postgres::{LocalPostgres, blocking};
use crate::settings::{Credentials, Secret};
use crate::types::server::OperationFailed;

/// Functions that `pg_rewind` calls on its source.
const REWIND_FUNCTIONS: [&str; 4] = [
    "pg_ls_dir(text, boolean, boolean)",
    "pg_stat_file(text, boolean)",
    "pg_read_binary_file(text)",
    "pg_read_binary_file(text, bigint, bigint, boolean)",
];

/// Session settings that keep passwords out of every log. Unless the verbosity is `terse`, an error quotes the statement as its context.
const DISABLE_LOGGING: &str = "SET log_statement TO none; SET log_min_duration_statement TO -1; SET log_min_error_statement TO 'log'; \
     SET pg_stat_statements.track_utility TO 'off'; SET pgaudit.log TO none; SET log_error_verbosity TO terse";

/// Undoes [`DISABLE_LOGGING`].
const RESET_LOGGING: &str = "RESET log_min_error_statement; RESET log_min_duration_statement; RESET log_statement; \
     RESET pg_stat_statements.track_utility; RESET pgaudit.log; RESET log_error_verbosity";

impl LocalPostgres {
    /// Sets the role that `initdb` creates, which is reserved for human use. The agent's superuser is then a second role. Only the first
    /// call has an effect.
    #[doc(hidden)]
    pub fn set_bootstrap_superuser(&self, credentials: Credentials) {
        self.bootstrap_superuser.get_or_init(|| credentials);
    }

    /// Returns the role that `initdb` creates. Every backup of the cluster contains it.
    pub(crate) fn bootstrap_superuser(&self) -> Credentials {
        self.bootstrap_superuser.get().cloned().unwrap_or_else(|| self.settings().postgresql.authentication.superuser.clone())
    }

    /// Adds the agent's superuser to a new data directory, unless `initdb` has created it. The agent logs in as soon as the server starts,
    /// so this uses single-user mode.
    pub(super) async fn create_own_superuser(&self, cancel: &Cancel) -> Result<(), OperationFailed> {
        let Credentials { username, password, .. } = self.settings().postgresql.authentication.superuser.clone();
        let Some(name) = username.filter(|name| Some(name) != self.bootstrap_superuser().username.as_ref()) else { return Ok(()) };
        let verifier = blocking(move || password.map(|password| scram_sha_256(password.expose().as_bytes()))).await;
        let password = verifier.as_deref().map_or_else(|| "NULL".to_owned(), literal);
        let statement = Secret::new(format!("CREATE ROLE {} SUPERUSER LOGIN PASSWORD {password}\n", identifier(&name)));
        let program = Program::new(self.program("postgres")).args(["--single", "-D"]).arg(self.data_dir());
        let program = program.args(["-c", "exit_on_error=on", "-c", "log_min_error_statement=panic", "template1"]).with_stdin(statement);
        let failed = |reason: &str| OperationFailed(format!("cannot create the agent's superuser {name}: {reason}"));
        let done = program.run(cancel, None).await.map_err(|error| failed(&chain(&error)))?;
        if done.success() { Ok(()) } else { Err(failed(done.stderr.trim())) }
    }

    /// Creates or alters the role of `credentials` with `attributes`. Does nothing without a user name. The role gets `LOGIN` unless
    /// `attributes` include `NOLOGIN`.
    pub(crate) async fn ensure_role(
        &self,
        connection: &mut Connection,
        credentials: &Credentials,
        attributes: &str,
        deadline: Deadline,
    ) -> Result<(), SqlError> {
        let Some(name) = &credentials.username else { return Ok(()) };
        let password = credentials.password.as_ref().map(|password| password.expose()).filter(|text| !text.is_empty());
        let password = password.map(|text| format!("PASSWORD {}", literal(text)));
        let has_attribute = |word: &str| attributes.split_whitespace().any(|attribute| attribute.eq_ignore_ascii_case(word));
        let login = (!has_attribute("LOGIN") && !has_attribute("NOLOGIN")).then_some("LOGIN");
        let options: Vec<&str> =
            [Some(attributes), login, password.as_deref()].into_iter().flatten().filter(|text| !text.is_empty()).collect();
        connection.query(DISABLE_LOGGING, deadline).await?;
        let result = connection.query(&role_sql(name, &options.join(" ")), deadline).await;
        connection.query(RESET_LOGGING, deadline).await?;
        result.map(drop)
    }

    /// Creates or updates the users for replication and for rewinding.
    pub(crate) async fn ensure_replication_roles(&self, connection: &mut Connection, deadline: Deadline) -> Result<(), SqlError> {
        let settings = self.settings();
        let authentication = &settings.postgresql.authentication;
        self.ensure_role(connection, &authentication.replication, "REPLICATION", deadline).await?;
        if let Some(rewind) = authentication.rewind.as_ref().filter(|rewind| **rewind != authentication.superuser) {
            self.ensure_role(connection, rewind, "", deadline).await?;
            if let Some(name) = &rewind.username {
                self.grant_rewind(connection, name, deadline).await?;
            }
        }
        Ok(())
    }

    /// Grants the role `name` the functions that `pg_rewind` calls.
    pub(crate) async fn grant_rewind(&self, connection: &mut Connection, name: &str, deadline: Deadline) -> Result<(), SqlError> {
        for function in REWIND_FUNCTIONS {
            let body = format!("GRANT EXECUTE ON FUNCTION pg_catalog.{function} TO {};", identifier(name));
            connection.query(&local_block(&body), deadline).await?;
        }
        Ok(())
    }
}

/// Builds one anonymous block, so that the role is looked up and created in a single transaction that waits for no standby.
fn role_sql(name: &str, options: &str) -> String {
    let (text, role) = (literal(name), identifier(name));
    local_block(&format!(
        "PERFORM * FROM pg_catalog.pg_authid WHERE rolname = {text}; \
         IF FOUND THEN ALTER ROLE {role} WITH {options}; ELSE CREATE ROLE {role} WITH {options}; END IF;"
    ))
}

fn local_block(body: &str) -> String {
    // The delimiter must not occur in the body, which may contain a password.
    let mut tag = "quorate".to_owned();
    while body.contains(&format!("${tag}$")) {
        tag.push('_');
    }
    format!("DO ${tag}$ BEGIN SET LOCAL synchronous_commit = 'local'; {body} END ${tag}$")
}

#[cfg(test)]
mod tests {
    use super::role_sql;

    #[test]
    fn names_and_passwords_are_quoted() {
        let sql = role_sql("o\"dd", "LOGIN PASSWORD 'x$quorate$y'");
        assert!(sql.contains("ALTER ROLE \"o\"\"dd\" WITH LOGIN"), "{sql}");
        assert!(sql.starts_with("DO $quorate_$ ") && sql.ends_with("$quorate_$"), "{sql}");
    }
}
