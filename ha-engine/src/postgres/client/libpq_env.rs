//! Passes connection parameters to a libpq program. Every local user can read a program's arguments, so secrets go into files.

use std::ffi::OsString;
use std::path::PathBuf;

use super::conninfo::{self, ConnInfo};
use crate::postgres::process::runner::Program;
use crate::postgres::{LocalPostgres, blocking};

/// The name of the only entry in the agent's connection service file.
const SERVICE: &str = "quorate";

/// The connection string and environment variables for a libpq program. The default is empty.
#[derive(Debug, Default)]
pub(crate) struct LibpqConnection {
    /// The connection string, without any secret.
    pub(crate) connstring: String,
    environment: Vec<(&'static str, OsString)>,
}

impl LibpqConnection {
    /// Adds libpq's environment variables to `program`.
    pub(crate) fn apply_to(&self, program: Program) -> Program {
        self.environment.iter().fold(program, |program, (name, value)| program.env(name, value))
    }
}

impl LocalPostgres {
    /// Writes the secrets of `conninfo` where the libpq of `version` finds them, and returns the remaining parameters.
    pub(crate) async fn libpq_connection(&self, conninfo: ConnInfo, version: u32) -> LibpqConnection {
        let mut environment = Vec::new();
        // In a password file, `localhost` also matches the default socket.
        let entry = conninfo.clone().with("host", conninfo.get("host").unwrap_or("localhost"));
        // A clone begins by emptying the data directory, which would remove a password file inside it.
        let is_in_data_dir = self.settings().postgresql.pgpass.starts_with(self.data_dir());
        let passfile = if is_in_data_dir { None } else { self.write_passfile(&entry).await };
        match passfile {
            Some(path) => environment.push(("PGPASSFILE", path.into())),
            // Only the same user can read a process's environment.
            None => environment.extend(conninfo.get("password").map(|password| ("PGPASSWORD", password.into()))),
        }
        if let Some(password) = conninfo.get("sslpassword").filter(|_| conninfo::first_version_with("sslpassword") <= version)
            && let Some(path) = self.write_service_file(password).await
        {
            environment.extend([("PGSERVICEFILE", path.into()), ("PGSERVICE", SERVICE.into())]);
        }
        if let Some(service) = &self.settings().postgresql.krbsrvname {
            environment.push(("PGKRBSRVNAME", service.into()));
        }
        LibpqConnection { connstring: conninfo.without("password").without("sslpassword").format(version), environment }
    }

    /// Like `libpq_connection`, for a superuser connection to the local server.
    pub(crate) async fn superuser_libpq_connection(&self) -> LibpqConnection {
        let settings = self.settings();
        let addresses = self.cached().addresses.clone();
        let mut conninfo = ConnInfo::default();
        if !addresses.sql.is_empty() {
            conninfo.set("host", &addresses.sql);
        }
        conninfo.set("port", addresses.port.to_string());
        conninfo.set("dbname", &settings.postgresql.database);
        conninfo.add_credentials(&settings.postgresql.authentication.superuser);
        self.libpq_connection(conninfo, self.major().await.unwrap_or_default()).await
    }

    /// Writes `sslpassword` to a service file, because libpq reads it from neither an environment variable nor the password file.
    async fn write_service_file(&self, password: &str) -> Option<PathBuf> {
        let mut path = self.settings().postgresql.pgpass.clone();
        path.as_mut_os_string().push(".service");
        let (target, lines) = (path.clone(), format!("[{SERVICE}]\nsslpassword={password}\n"));
        if let Err(error) = blocking(move || conninfo::write_passfile(&target, &lines)).await {
            tracing::error!("the file for `sslpassword`, {}, could not be written: {error}", path.display());
            return None;
        }
        Some(path)
    }
}
