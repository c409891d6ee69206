//! Third-party tools around a cluster: the real programs, configured as the manual and `examples/routing` show. Addresses,
//! users and directories are substituted, and TLS is left out. The module `manual` runs the same examples with TLS.

mod address;
mod maintenance;
mod openapi;
mod prometheus;
mod router;
mod routing;
mod systemd;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use store_servers::on_the_path;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::process::Program;
use tests::{Cluster, Node, postgres, skip};
use tokio::time::timeout;

/// Returns true, and reports the test as skipped, if any program is missing. Each entry is a program and its package.
pub(crate) fn unless_installed(programs: &[(&str, &str)]) -> bool {
    let missing = programs.iter().find(|(program, _)| on_the_path(program).is_none());
    if let Some((program, package)) = missing {
        skip::report(&format!("`{program}` is not installed (hint: `apt-get install {package}`)"));
    }
    missing.is_some()
}

/// Returns the path of a program that must be installed.
pub(crate) fn installed(program: &str) -> Result<PathBuf> {
    on_the_path(program).with_context(|| format!("`{program}` is not installed"))
}

/// A program from `scripts/install-servers NAME`. If it is missing, the test is reported as not run.
pub(crate) fn installed_server(path: &str, name: &str) -> Option<PathBuf> {
    store_servers::program(path, name).inspect_err(|lacks| skip::report(&format!("{lacks:#}"))).ok()
}

/// Reads a file by its path relative to the repository root.
fn project_file(path: &str) -> Result<String> {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)).with_context(|| format!("cannot read {path}"))
}

/// Applies each replacement in `changes`. Fails if a pattern is missing, which means that the page has changed.
fn substitute(mut text: String, changes: &[(&str, &str)]) -> Result<String> {
    for (theirs, ours) in changes {
        ensure!(text.contains(theirs), "{theirs:?} does not stand in the example any more:\n{text}");
        text = text.replace(theirs, ours);
    }
    Ok(text)
}

/// Replaces an example's node addresses (`10.0.0.1` and so on) with the cluster's. Drops lines about nodes that the cluster lacks.
fn with_nodes_of(cluster: &Cluster, text: &str) -> String {
    let mut lines = Vec::new();
    for line in text.lines() {
        let mut line = line.to_owned();
        for (index, node) in cluster.nodes().iter().enumerate() {
            let host = format!("10.0.0.{}:", index + 1);
            if line.contains(&host) {
                line = line
                    .replace(&format!("{host}5432"), &node.postgres.address.to_string())
                    .replace(&format!("{host}8008"), &node.rest.to_string())
                    .replace("check port 8008", &format!("check port {}", node.rest.port()));
            }
        }
        if !line.contains("10.0.0.") {
            lines.push(line + "\n");
        }
    }
    lines.concat()
}

/// Writes a file that the cluster's user may read and change.
fn write(cluster: &Cluster, path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))?;
    cluster.sandbox().account().own(path)
}

/// Prepares the program `name` to run as the cluster's user.
fn program(cluster: &Cluster, name: &str, directory: &Path) -> Result<Program> {
    Ok(Program::new(&installed(name)?, directory, cluster.sandbox().account()))
}

/// The libpq login options of the test's clients.
fn login() -> String {
    let (user, password) = postgres::SUPERUSER;
    format!("user={user} password={password} dbname=postgres connect_timeout=2")
}

/// A route by which clients reach a server.
#[derive(Debug)]
struct Route {
    name: &'static str,
    /// The libpq connection string.
    connection: String,
    /// Whether the route should reach the leader rather than a replica.
    to_leader: bool,
}

impl Route {
    /// Connects with `psql`, and returns the data directory of the server that it reached.
    async fn reached_data_dir(&self, cluster: &Cluster) -> Result<PathBuf> {
        let directory = cluster.sandbox().directory();
        let psql = Program::new(&postgres::bin_dir()?.join("psql"), directory, cluster.sandbox().account());
        let psql = psql.arguments(["-XAtqc", "SHOW data_directory", &self.connection]);
        let output = timeout(Duration::from_secs(5), psql.run()).await.context("no answer")??.success()?;
        Ok(output.trim().into())
    }
}

/// Waits until every route reaches `leader` or a replica, according to its `to_leader`.
async fn eventually_routes_follow(cluster: &Cluster, routes: &[Route], leader: &Node) -> Result<()> {
    for route in routes {
        let aim = if route.to_leader { format!("to {}", leader.name) } else { format!("away from {}", leader.name) };
        poll::until(&format!("{} leads {aim}", route.name), WAIT_TIMEOUT, async || {
            let found = route.reached_data_dir(cluster).await?;
            if (found == leader.data_dir) != route.to_leader {
                bail!("it leads to {}", found.display());
            }
            Ok(())
        })
        .await?;
    }
    Ok(())
}
