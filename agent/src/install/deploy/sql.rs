//! The steps that run SQL on the servers. They log in as the agent's superuser, because the user may have changed the `postgres` password.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use dcs_core::Deadline;
use ha_engine::endpoint::ConnUrl;
use ha_engine::postgres::user_query::{Inquiry, Login};
use ha_engine::settings::Secret;
use ipnet::IpNet;
use postgres_protocol::password::scram_sha_256;

use super::description::Description;
use super::networks;
use crate::install::cluster::{Cluster, Database, Kind, Member, Roles};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for a statement. A commit waits for a standby, and `CREATE DATABASE` may wait for a checkpoint.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(1800);

struct Server {
    inquiry: Inquiry,
    is_primary: bool,
}

impl Server {
    async fn connect(description: &Description, node: &Member, is_former: bool) -> Result<Self> {
        let cluster = &description.cluster;
        let password = description.password(superuser_file(cluster), is_former)?;
        let user = Some(cluster.roles().superuser.to_owned());
        let login = Login { user, password: Some(Secret::new(password)), dbname: Some("postgres".to_owned()) };
        let files = [("sslrootcert", "ca.crt"), ("sslcert", "admin.crt"), ("sslkey", "admin.key")];
        let options = files.into_iter().map(|(option, file)| (option.to_owned(), description.directory.path_of(file)));
        let options = options.chain([("sslmode".to_owned(), "verify-full".to_owned())]).collect();
        let address = ConnUrl { host: node.host.clone(), port: node.port(cluster.ports.postgresql).try_into()?, dbname: None };
        let deadline = Deadline::after(CONNECT_TIMEOUT);
        let connect = async {
            let mut inquiry = Inquiry::open_with(&address, &login, &options, deadline).await?;
            inquiry.is_in_recovery(deadline).await.map(|is_standby| Self { inquiry, is_primary: !is_standby })
        };
        connect.await.map_err(|error| anyhow!("{}: {error}", node.name))
    }

    /// Connects to the primary, or to any standby if there is none.
    async fn find(description: &Description, is_former: bool) -> Result<Self> {
        let (mut standby, mut problems) = (None, Vec::new());
        for node in description.cluster.of_kind(Kind::Node) {
            match Self::connect(description, node, is_former).await {
                Ok(server) if server.is_primary => return Ok(server),
                Ok(server) => standby = Some(server),
                Err(problem) => problems.push(format!("{problem:#}")),
            }
        }
        standby.with_context(|| format!("cannot log in to PostgreSQL: {}", problems.join("; ")))
    }

    /// Runs `statements`, and returns the first value of the first row, if any.
    async fn query_value(&mut self, statements: &str) -> Result<Option<String>> {
        let result =
            tokio::time::timeout(STATEMENT_TIMEOUT, self.inquiry.ask(statements)).await.ok().context("PostgreSQL does not respond")??;
        Ok(result.and_then(|result| result.rows.into_iter().next()?.into_iter().next()?))
    }

    async fn has_database(&mut self, name: &str) -> Result<bool> {
        Ok(self
            .query_value(&format!("SELECT 1 FROM pg_database WHERE datname = {}", postgres_protocol::escape::escape_literal(name)))
            .await?
            .is_some())
    }

    async fn change(&mut self, statements: &str) -> Result<()> {
        ensure!(self.is_primary, "found no primary\n\nhint: `quoratectl check` shows why");
        // Disable statement logging, because the statements contain password verifiers.
        self.query_value("SET log_statement = none; SET log_min_duration_statement = -1; SET statement_timeout = 0").await?;
        self.query_value(statements).await.map(drop)
    }
}

fn superuser_file(cluster: &Cluster) -> &'static str {
    if cluster.has_agent_superuser { "agent.password" } else { "superuser.password" }
}

pub(super) async fn has_database(description: &Description, name: &str) -> Result<bool> {
    Server::find(description, false).await?.has_database(name).await
}

/// Fails unless the `pg_hba.conf` of each reachable node admits `network`. Returns the connection errors of the other nodes.
pub(super) async fn ensure_admitted(description: &Description, network: IpNet) -> Result<Vec<String>> {
    let (mut verified, mut problems) = (0, Vec::new());
    for node in description.cluster.of_kind(Kind::Node) {
        match Server::connect(description, node, false).await {
            Ok(mut server) => {
                let rules: Vec<_> = serde_json::from_str(&server.query_value(networks::RULES).await?.unwrap_or_default())?;
                networks::ensure_admitted(network, &rules).with_context(|| format!("pg_hba.conf on {}", node.name))?;
                verified += 1;
            }
            Err(problem) => problems.push(format!("{problem:#}")),
        }
    }
    ensure!(verified > 0, "cannot log in to PostgreSQL: {}", problems.join("; "));
    Ok(problems)
}

/// Sets the new passwords in PostgreSQL. Does so even if a login with the new password succeeds, because an access rule may not
/// check the password.
pub(super) async fn set_passwords(description: &Description) -> Result<()> {
    let cluster = &description.cluster;
    if !cluster.pending.has_new_passwords {
        return Ok(());
    }
    let mut server = match Server::find(description, false).await {
        // A standby cluster receives the passwords from its main cluster.
        Ok(server) if !server.is_primary => return Ok(()),
        Ok(server) => server,
        Err(_) => Server::find(description, true).await?,
    };
    if !server.is_primary {
        bail!("found no primary\n\nhint: a standby cluster has the passwords of its main cluster, so copy those files into its directory");
    }
    let Roles { administrator, superuser, replication, rewind } = cluster.roles();
    let files = [
        (administrator, "superuser.password"),
        (superuser, superuser_file(cluster)),
        (replication, "replication.password"),
        (rewind, "rewind.password"),
    ];
    let mut statements = String::new();
    for (role, file) in files {
        statements += &format!("ALTER ROLE {role} PASSWORD '{}';", scram_sha_256(description.password(file, false)?.as_bytes()));
    }
    server.change(&statements).await
}

/// Creates a database and its owner. If either exists and was not created from this description, changes nothing and returns a message.
pub(super) async fn create_database(description: &Description, name: &str) -> Result<Option<String>> {
    let found = description.cluster.databases.iter().find(|database| database.name == name);
    let database @ Database { verifier, .. } = found.with_context(|| format!("the description has no database `{name}`"))?;
    let mut server = Server::find(description, false).await?;
    let has_expected_password = server
        .query_value(&format!("SELECT rolpassword IS NOT DISTINCT FROM '{verifier}' FROM pg_authid WHERE rolname = '{name}'"))
        .await?;
    let has_database = server.has_database(name).await?;
    let [create_role, create_database] = database.statements();
    match (has_expected_password.as_deref(), has_database) {
        (Some("t"), true) => {}
        (Some("t"), false) => server.change(&create_database).await?,
        (None, false) => {
            server.change(&create_role).await?;
            server.change(&create_database).await?;
        }
        _ => {
            return Ok(Some(format!(
                "The database or user {name} exists already, and is unchanged. {} does not apply.",
                database.passfile()
            )));
        }
    }
    Ok(None)
}
