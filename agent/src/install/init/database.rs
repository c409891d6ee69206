//! `--database`: an application's database, its owner and the owner's password.

use anyhow::Result;
use postgres_protocol::password::scram_sha_256;

use super::credentials;
use crate::config::quoted;
use crate::install::cluster::{Cluster, Database};
use crate::install::directory::Directory;

/// Adds the databases that the cluster does not have yet, with their files.
pub(in crate::install) fn add(cluster: &mut Cluster, names: &[String], directory: &mut Directory) -> Result<()> {
    for name in names {
        if cluster.databases.iter().any(|database| database.name == *name) {
            continue;
        }
        let password = credentials::password()?;
        let database = Database { name: name.clone(), verifier: scram_sha_256(password.trim().as_bytes()) };
        directory.create(&database.passfile(), format!("*:*:*:{name}:{password}"));
        directory.create(&database.script_file(), database.script());
        cluster.add_database(database)?;
        cluster.pending.databases.insert(name.clone());
    }
    Ok(())
}

/// Returns the `post_bootstrap` command that creates the databases. They may already exist, as after a bootstrap from a backup:
/// `psql` continues after an error, and exits with the status of its last statement.
pub(in crate::install) fn bootstrap_command(cluster: &Cluster) -> Option<String> {
    if cluster.databases.is_empty() {
        return None;
    }
    let mut statements = Vec::from_iter(cluster.databases.iter().flat_map(Database::statements));
    let checks = cluster.databases.iter().map(|Database { name, .. }| format!("has_database_privilege('{name}', '{name}', 'CONNECT')"));
    statements.push(format!("SELECT {}", Vec::from_iter(checks).join(" AND ")));
    let options = Vec::from_iter(statements.iter().map(|statement| format!("-c {}", quoted(statement)))).join(" ");
    Some(format!("{} -Xqw -o /dev/null {options} -d", quoted(&format!("{}/psql", cluster.bin_dir))))
}

/// Returns the content of PgBouncer's `auth_file`.
pub(in crate::install) fn user_list(cluster: &Cluster) -> String {
    cluster.databases.iter().map(|Database { name, verifier }| format!("\"{name}\" \"{verifier}\"\n")).collect()
}

impl Database {
    pub(in crate::install) fn passfile(&self) -> String {
        format!("{}.pgpass", self.name)
    }

    pub(in crate::install) fn script_file(&self) -> String {
        format!("create-{}.sql", self.name)
    }

    /// Returns the statements that create the owner and the database.
    pub(in crate::install) fn statements(&self) -> [String; 2] {
        let Self { name, verifier } = self;
        [format!("CREATE ROLE \"{name}\" LOGIN PASSWORD '{verifier}'"), format!("CREATE DATABASE \"{name}\" OWNER \"{name}\"")]
    }

    /// Returns the script for a running cluster. The script fails without changing anything if the database or the role exists.
    fn script(&self) -> String {
        let name = &self.name;
        let [create_role, create_database] = self.statements();
        format!(
            "\\set ON_ERROR_STOP on
DO $$ BEGIN
  IF EXISTS (SELECT FROM pg_database WHERE datname = '{name}') THEN
    RAISE 'the database {name} already exists';
  END IF;
END $$;
{create_role};
{create_database};
"
        )
    }
}
