//! Locates the PostgreSQL binaries, and runs SQL on one server.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::time::timeout;
use tokio_postgres::config::TargetSessionAttrs;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

use crate::slow;

/// The environment variable that overrides the directory of the PostgreSQL binaries.
pub const BIN_DIR: &str = "QUORATE_TEST_PG_BIN";

/// The name and password of the test clusters' superuser.
pub const SUPERUSER: (&str, &str) = ("postgres", "super-secret");

/// The newest stable major version. Later versions are prereleases, used only by tests that request them.
const NEWEST_RELEASE: u32 = 18;

/// The connection timeout, sized for a busy machine. A frozen server never completes the handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for statements.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the PostgreSQL binary directory: from the environment, else Debian's newest version, else from `pg_config`.
///
/// # Errors
///
/// If PostgreSQL is not installed.
pub fn bin_dir() -> Result<PathBuf> {
    if let Some(directory) = std::env::var_os(BIN_DIR) {
        return Ok(directory.into());
    }
    newest_debian_bin_dir().or_else(pg_config_bin_dir).context(
        "PostgreSQL's programs are not installed (looked for `initdb` in /usr/lib/postgresql/*/bin and with `pg_config`)\n\n\
         hint: `apt-get install postgresql`",
    )
}

/// Returns the binary directory of PostgreSQL `major` or newer: the default one if it qualifies, else the newest that
/// `scripts/install-servers` has unpacked.
///
/// # Errors
///
/// If no such version is installed.
pub fn bin_dir_since(major: u32) -> Result<PathBuf> {
    let usual = bin_dir()?;
    if major_in(&usual).is_some_and(|version| version >= major) {
        return Ok(usual);
    }
    let unpacked = std::fs::read_dir(store_servers::directory()).into_iter().flatten().flatten();
    unpacked
        .filter_map(|entry| Some((major_of(entry.file_name().to_str()?.strip_prefix("postgresql-")?)?, entry.path().join("bin"))))
        .filter(|(version, bin)| (major..=major.max(NEWEST_RELEASE)).contains(version) && has_server(bin))
        .max()
        .map(|(_, bin)| bin)
        .with_context(|| format!("there is no PostgreSQL {major} or newer; `scripts/install-servers postgresql-18` installs one"))
}

/// Returns the binary directories of these major versions, all from one source: the system's packages, or else `scripts/install-servers`.
///
/// Two sources can be at different minor releases, and `pg_upgrade` fails if the old server has a catalog change that the new one lacks.
///
/// # Errors
///
/// If neither source has all of them.
pub fn bin_dirs_of<const N: usize>(majors: [u32; N]) -> Result<[PathBuf; N]> {
    from_one_source(Path::new("/usr/lib/postgresql"), &store_servers::directory(), majors)
}

fn from_one_source<const N: usize>(system: &Path, installed: &Path, majors: [u32; N]) -> Result<[PathBuf; N]> {
    let names = majors.map(|major| format!("postgresql-{major}"));
    let system_dirs = majors.map(|major| system.join(format!("{major}/bin")));
    let installed_dirs = names.clone().map(|name| installed.join(name).join("bin"));
    let complete = [system_dirs, installed_dirs].into_iter().find(|source| source.iter().all(|bin| has_server(bin)));
    complete.with_context(|| format!("no source has all of PostgreSQL {majors:?} (hint: `scripts/install-servers {}`)", names.join(" ")))
}

/// Returns the major version of the server in `bin_dir`.
pub(crate) fn major_in(bin_dir: &Path) -> Option<u32> {
    let output = Command::new(bin_dir.join("postgres")).arg("--version").output().ok()?;
    String::from_utf8_lossy(&output.stdout).split_whitespace().nth(2).and_then(major_of)
}

/// Parses the major version from a string such as `17.4` or `18beta1`.
fn major_of(version: &str) -> Option<u32> {
    version.split(|letter: char| !letter.is_ascii_digit()).next()?.parse().ok()
}

fn newest_debian_bin_dir() -> Option<PathBuf> {
    let versions = std::fs::read_dir("/usr/lib/postgresql").ok()?;
    versions
        .flatten()
        .filter_map(|version| Some((version.file_name().to_str()?.parse::<u32>().ok()?, version.path().join("bin"))))
        .filter(|(_, bin)| has_server(bin))
        .max()
        .map(|(_, bin)| bin)
}

fn pg_config_bin_dir() -> Option<PathBuf> {
    let output = Command::new(store_servers::on_the_path("pg_config")?).arg("--bindir").output().ok()?;
    let bin = PathBuf::from(String::from_utf8(output.stdout).ok()?.trim());
    has_server(&bin).then_some(bin)
}

fn has_server(bin: &Path) -> bool {
    bin.join("initdb").is_file() && bin.join("pg_basebackup").is_file()
}

/// Returns the libpq connection string with which the superuser logs in over TCP.
#[must_use]
pub fn conninfo(address: SocketAddr) -> String {
    format!("host={} port={} user={} password={} dbname=postgres", address.ip(), address.port(), SUPERUSER.0, SUPERUSER.1)
}

/// The addresses of a PostgreSQL server.
#[derive(Clone, Debug)]
pub struct Server {
    /// The TCP address that other nodes connect to.
    pub address: SocketAddr,
    /// The Unix socket directory. The harness connects this way, because each of its thousands of sessions would otherwise pay for a SCRAM
    /// key derivation.
    pub sockets: PathBuf,
}

impl Server {
    fn connection(&self, sessions: TargetSessionAttrs) -> tokio_postgres::Config {
        let mut config = tokio_postgres::Config::new();
        config
            .host_path(&self.sockets)
            .port(self.address.port())
            .user(SUPERUSER.0)
            .dbname("postgres")
            .application_name("harness")
            .target_session_attrs(sessions);
        config
    }
}

/// Connects within `limit`.
///
/// The limit covers the whole handshake, because the kernel accepts connections for a frozen postmaster that never responds.
///
/// # Errors
///
/// If the connection fails or times out.
pub async fn connect(server: &Server, sessions: TargetSessionAttrs, limit: Duration) -> Result<Client> {
    connect_with(&server.connection(sessions), server, limit).await
}

async fn connect_with(config: &tokio_postgres::Config, server: &Server, limit: Duration) -> Result<Client> {
    let (client, link) =
        timeout(limit, config.connect(NoTls)).await.with_context(|| format!("no session on {} in {limit:?}", server.address))??;
    // The task exits when the client is dropped or the connection closes.
    tokio::spawn(link);
    Ok(client)
}

/// Runs a query, and returns the first column of the first row as text.
///
/// # Errors
///
/// If the server is unreachable or the query fails.
pub async fn ask(server: &Server, query: &str) -> Result<String> {
    ask_in(server, "postgres", query).await
}

/// Like [`ask`], in the given database.
///
/// # Errors
///
/// As for [`ask`].
pub async fn ask_in(server: &Server, database: &str, query: &str) -> Result<String> {
    let client = connect_with(server.connection(TargetSessionAttrs::Any).dbname(database), server, CONNECT_TIMEOUT).await?;
    let messages =
        timeout(slow::extended(STATEMENT_TIMEOUT), client.simple_query(query)).await.with_context(|| format!("no answer to {query}"))??;
    Ok(first_value(&messages).unwrap_or_default().to_owned())
}

/// Returns the first column of the first row.
pub(crate) fn first_value(messages: &[SimpleQueryMessage]) -> Option<&str> {
    let row = messages.iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => Some(row),
        _ => None,
    });
    row?.get(0)
}

/// Executes statements in the `postgres` database.
///
/// # Errors
///
/// If the server is unreachable or a statement fails.
pub async fn execute(server: &Server, statements: &str) -> Result<()> {
    execute_in(server, "postgres", statements).await
}

/// Like [`execute`], in the given database.
///
/// # Errors
///
/// As for [`execute`].
pub async fn execute_in(server: &Server, database: &str, statements: &str) -> Result<()> {
    let client = connect_with(server.connection(TargetSessionAttrs::Any).dbname(database), server, CONNECT_TIMEOUT).await?;
    timeout(slow::extended(STATEMENT_TIMEOUT), client.batch_execute(statements))
        .await
        .with_context(|| format!("no answer to {statements}"))??;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upgrade_versions_come_from_one_source() {
        let root = tempfile::tempdir().unwrap();
        let install = |name: &str| {
            let bin = root.path().join(name).join("bin");
            std::fs::create_dir_all(&bin).unwrap();
            for program in ["initdb", "pg_basebackup"] {
                std::fs::write(bin.join(program), "").unwrap();
            }
            bin
        };
        let find = || from_one_source(root.path(), root.path(), [15, 18]);

        let system_15 = install("15");
        let installed_18 = install("postgresql-18");
        assert!(find().unwrap_err().to_string().contains("scripts/install-servers postgresql-15 postgresql-18"));

        let installed_15 = install("postgresql-15");
        assert_eq!(find().unwrap(), [installed_15, installed_18]);

        let system_18 = install("18");
        assert_eq!(find().unwrap(), [system_15, system_18]);
    }
}
