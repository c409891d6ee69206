//! PostgreSQL: where its programs are, and SQL on one server.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::time::timeout;
use tokio_postgres::config::TargetSessionAttrs;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

/// Names the directory of PostgreSQL's programs, if it is not an obvious one.
pub const BIN_DIR: &str = "QUORATE_TEST_PG_BIN";

/// The superuser of the clusters, and its password.
pub const SUPERUSER: (&str, &str) = ("postgres", "super-secret");

/// A later version is a prerelease, and serves only the tests that ask for it.
const NEWEST_RELEASE: u32 = 18;

/// How long a session may take to begin on a busy machine. A server that was stopped never begins one.
const SESSION: Duration = Duration::from_secs(10);

/// How long statements may take.
const ANSWER: Duration = Duration::from_secs(30);

/// The directory with PostgreSQL's programs: the one that the environment names, the newest that Debian installed, or `pg_config`'s.
///
/// # Errors
///
/// If there is none.
pub fn bin_dir() -> Result<PathBuf> {
    if let Some(directory) = std::env::var_os(BIN_DIR) {
        return Ok(directory.into());
    }
    newest_of_debian().or_else(of_pg_config).context(
        "PostgreSQL's programs are not installed (looked for `initdb` in /usr/lib/postgresql/*/bin and with `pg_config`)\n\n\
         hint: `apt-get install postgresql`",
    )
}

/// The programs of a PostgreSQL of this major version or a newer one: the usual ones, or the newest that `scripts/install-servers` has
/// unpacked.
///
/// # Errors
///
/// If there is none.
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

/// The programs of these major versions, all from one source: the system's packages, or else `scripts/install-servers`.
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
    let of_the_system = majors.map(|major| system.join(format!("{major}/bin")));
    let of_the_script = names.clone().map(|name| installed.join(name).join("bin"));
    let complete = [of_the_system, of_the_script].into_iter().find(|source| source.iter().all(|bin| has_server(bin)));
    complete.with_context(|| format!("no source has all of PostgreSQL {majors:?} (hint: `scripts/install-servers {}`)", names.join(" ")))
}

/// The major version of the server in `bin_dir`.
pub(crate) fn major_in(bin_dir: &Path) -> Option<u32> {
    let output = Command::new(bin_dir.join("postgres")).arg("--version").output().ok()?;
    String::from_utf8_lossy(&output.stdout).split_whitespace().nth(2).and_then(major_of)
}

/// The first number of `17.4` or `18beta1`.
fn major_of(version: &str) -> Option<u32> {
    version.split(|letter: char| !letter.is_ascii_digit()).next()?.parse().ok()
}

fn newest_of_debian() -> Option<PathBuf> {
    let versions = std::fs::read_dir("/usr/lib/postgresql").ok()?;
    versions
        .flatten()
        .filter_map(|version| Some((version.file_name().to_str()?.parse::<u32>().ok()?, version.path().join("bin"))))
        .filter(|(_, bin)| has_server(bin))
        .max()
        .map(|(_, bin)| bin)
}

fn of_pg_config() -> Option<PathBuf> {
    let output = Command::new(store_servers::on_the_path("pg_config")?).arg("--bindir").output().ok()?;
    let bin = PathBuf::from(String::from_utf8(output.stdout).ok()?.trim());
    has_server(&bin).then_some(bin)
}

fn has_server(bin: &Path) -> bool {
    bin.join("initdb").is_file() && bin.join("pg_basebackup").is_file()
}

/// The libpq string with which the superuser logs in over TCP.
#[must_use]
pub fn conninfo(address: SocketAddr) -> String {
    format!("host={} port={} user={} password={} dbname=postgres", address.ip(), address.port(), SUPERUSER.0, SUPERUSER.1)
}

/// A server as clients know it.
#[derive(Clone, Debug)]
pub struct Server {
    /// Where others find it.
    pub address: SocketAddr,
    /// The directory of its socket. The harness comes this way: thousands of its sessions would each cost a password's key derivation.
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
/// The limit covers the whole handshake: a stopped postmaster has its connections accepted by the kernel and then says nothing.
///
/// # Errors
///
/// If that fails or takes longer.
pub async fn connect(server: &Server, sessions: TargetSessionAttrs, limit: Duration) -> Result<Client> {
    connect_with(&server.connection(sessions), server, limit).await
}

async fn connect_with(config: &tokio_postgres::Config, server: &Server, limit: Duration) -> Result<Client> {
    let (client, link) =
        timeout(limit, config.connect(NoTls)).await.with_context(|| format!("no session on {} in {limit:?}", server.address))??;
    // It ends when the client is dropped, or with the connection.
    tokio::spawn(link);
    Ok(client)
}

/// One value of one row, in text form.
///
/// # Errors
///
/// If the server cannot be reached or refuses.
pub async fn ask(server: &Server, query: &str) -> Result<String> {
    ask_in(server, "postgres", query).await
}

/// The same in another database.
///
/// # Errors
///
/// As for [`ask`].
pub async fn ask_in(server: &Server, database: &str, query: &str) -> Result<String> {
    let client = connect_with(server.connection(TargetSessionAttrs::Any).dbname(database), server, SESSION).await?;
    let answer = timeout(ANSWER, client.simple_query(query)).await.with_context(|| format!("no answer to {query}"))??;
    Ok(first_value(&answer).unwrap_or_default().to_owned())
}

/// The first column of the first row.
pub(crate) fn first_value(answer: &[SimpleQueryMessage]) -> Option<&str> {
    let row = answer.iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => Some(row),
        _ => None,
    });
    row?.get(0)
}

/// Carries out statements.
///
/// # Errors
///
/// If the server cannot be reached or refuses.
pub async fn execute(server: &Server, statements: &str) -> Result<()> {
    execute_in(server, "postgres", statements).await
}

/// The same in another database.
///
/// # Errors
///
/// As for [`execute`].
pub async fn execute_in(server: &Server, database: &str, statements: &str) -> Result<()> {
    let client = connect_with(server.connection(TargetSessionAttrs::Any).dbname(database), server, SESSION).await?;
    timeout(ANSWER, client.batch_execute(statements)).await.with_context(|| format!("no answer to {statements}"))??;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_of_an_upgrade_come_from_one_source() {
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
