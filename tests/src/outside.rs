//! Standalone PostgreSQL servers without an agent: a publisher, a subscriber or a restored backup.

use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::Result;

use crate::postgres::{self, SUPERUSER, Server};
use crate::{Cluster, Node};

/// Runs one of PostgreSQL's programs in `directory`.
///
/// # Errors
///
/// If the program fails.
pub async fn run(cluster: &Cluster, directory: &Path, program: &str, arguments: &[&str]) -> Result<()> {
    let program = cluster.sandbox().program(&postgres::bin_dir()?.join(program), directory, Ipv4Addr::LOCALHOST.into());
    program.arguments(arguments).run().await?.success().map(drop)
}

/// Starts a server on `directory/data` that listens only on a Unix socket.
///
/// # Errors
///
/// If the server does not start.
pub async fn start(cluster: &Cluster, directory: &Path) -> Result<Server> {
    let options = format!(
        "-F -h '' -p 5432 -k {0} --hba_file={0}/data/pg_hba.conf --ident_file={0}/data/pg_ident.conf --archive_mode=off \
         --wal_level=logical --wal_retrieve_retry_interval=1s",
        directory.display()
    );
    run(cluster, directory, "pg_ctl", &["start", "-D", "data", "-l", "log", "-o", &options]).await?;
    Ok(Server { address: (Ipv4Addr::LOCALHOST, 5432).into(), sockets: directory.to_owned() })
}

/// Initializes and starts a server in the sandbox's directory `name`.
///
/// # Errors
///
/// If `initdb` fails, or the server does not start.
pub async fn create(cluster: &Cluster, name: &str) -> Result<Server> {
    let directory = cluster.sandbox().make(name)?;
    run(cluster, &directory, "initdb", &["-N", "-U", SUPERUSER.0, "data"]).await?;
    start(cluster, &directory).await
}

/// Returns the libpq connection string with which a subscription reaches `server`.
#[must_use]
pub fn conninfo(server: &Server) -> String {
    format!("host={} port={} user={} dbname=postgres", server.sockets.display(), server.address.port(), SUPERUSER.0)
}

/// Returns the libpq connection string with which a subscription reaches the primary of `cluster`.
#[must_use]
pub fn conninfo_of_primary(cluster: &Cluster) -> String {
    let list = |part: fn(&Node) -> String| cluster.nodes().iter().map(part).collect::<Vec<_>>().join(",");
    let hosts = list(|node| node.postgres.address.ip().to_string());
    let ports = list(|node| node.postgres.address.port().to_string());
    let (user, password) = SUPERUSER;
    format!("host={hosts} port={ports} user={user} password={password} target_session_attrs=read-write")
}
