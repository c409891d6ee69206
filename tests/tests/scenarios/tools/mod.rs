//! What people put around a cluster: the real programs, set up as the pages in `docs/around` say. The examples are read from there, and only
//! addresses, users and directories are exchanged.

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
use tests::poll::{self, PATIENCE};
use tests::process::Program;
use tests::{Cluster, Node, postgres, skip};
use tokio::time::timeout;

/// Whether one of these programs is missing, given with its package, and then it says so.
pub(crate) fn unless_installed(programs: &[(&str, &str)]) -> bool {
    let missing = programs.iter().find(|(program, _)| on_the_path(program).is_none());
    if let Some((program, package)) = missing {
        skip::report(&format!("`{program}` is not installed (hint: `apt-get install {package}`)"));
    }
    missing.is_some()
}

/// A program that the test has looked for.
pub(crate) fn installed(program: &str) -> Result<PathBuf> {
    on_the_path(program).with_context(|| format!("`{program}` is not installed"))
}

/// A program from `scripts/install-servers NAME`. If it is missing, the test is reported as not run.
pub(crate) fn installed_server(path: &str, name: &str) -> Option<PathBuf> {
    store_servers::program(path, name).inspect_err(|lacks| skip::report(&format!("{lacks:#}"))).ok()
}

/// The text of a file, by its path from the root of the repository.
fn project_file(path: &str) -> Result<String> {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)).with_context(|| format!("cannot read {path}"))
}

/// The example on a page of `docs/around` that begins so.
fn example(page: &str, beginning: &str) -> Result<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/around").join(page);
    let text = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    // Between two fences, after the name of its language.
    let examples = text.split("```").skip(1).step_by(2).filter_map(|example| example.split_once('\n'));
    let mut found = examples.map(|(_, example)| example).filter(|example| example.starts_with(beginning));
    found.next().map(str::to_owned).with_context(|| format!("{} has no example that begins with {beginning:?}", path.display()))
}

/// Exchanges what is different here. Everything that is to be exchanged must be there, or the page has changed.
fn exchange(mut text: String, changes: &[(&str, &str)]) -> Result<String> {
    for (theirs, ours) in changes {
        ensure!(text.contains(theirs), "{theirs:?} does not stand in the example any more:\n{text}");
        text = text.replace(theirs, ours);
    }
    Ok(text)
}

/// Exchanges the nodes of an example, `10.0.0.1` and so on, for those of the cluster. Lines about nodes that it does not have are left out.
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

/// A program that runs beside the cluster, as its user.
fn program(cluster: &Cluster, name: &str, directory: &Path) -> Result<Program> {
    Ok(Program::new(&installed(name)?, directory, cluster.sandbox().account()))
}

/// Who clients are.
fn login() -> String {
    let (user, password) = postgres::SUPERUSER;
    format!("user={user} password={password} dbname=postgres connect_timeout=2")
}

/// A way in which clients find a server.
#[derive(Debug)]
struct Way {
    name: &'static str,
    /// What libpq is given.
    connection: String,
    /// Whether it leads to the leader, or to a replica.
    to_leader: bool,
}

impl Way {
    /// Connects with `psql`, and returns where that led: the directory of the server's data.
    async fn leads_to(&self, cluster: &Cluster) -> Result<PathBuf> {
        let directory = cluster.sandbox().directory();
        let psql = Program::new(&postgres::bin_dir()?.join("psql"), directory, cluster.sandbox().account());
        let psql = psql.arguments(["-XAtqc", "SHOW data_directory", &self.connection]);
        let answer = timeout(Duration::from_secs(5), psql.run()).await.context("no answer")??.success()?;
        Ok(answer.trim().into())
    }
}

/// Waits until each of the ways leads where it should while `leader` leads.
async fn eventually_lead_there(cluster: &Cluster, ways: &[Way], leader: &Node) -> Result<()> {
    for way in ways {
        let aim = if way.to_leader { format!("to {}", leader.name) } else { format!("away from {}", leader.name) };
        poll::until(&format!("{} leads {aim}", way.name), PATIENCE, async || {
            let found = way.leads_to(cluster).await?;
            if (found == leader.data_dir) != way.to_leader {
                bail!("it leads to {}", found.display());
            }
            Ok(())
        })
        .await?;
    }
    Ok(())
}
