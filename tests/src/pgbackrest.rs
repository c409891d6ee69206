//! Configures and runs pgBackRest on the nodes of a cluster.

use std::path::Path;

use anyhow::Result;

use crate::Node;

/// The option that selects the test's stanza, which is pgBackRest's term for one cluster's backup configuration.
const STANZA: &str = "--stanza=demo";

/// Returns a pgBackRest command line that uses the configuration file of `node`.
#[must_use]
pub fn command(node: &Node, more: &str) -> String {
    format!("pgbackrest --config={} {STANZA} {more}", node.directory.join("pgbackrest.conf").display())
}

/// Writes the node's pgBackRest configuration file.
///
/// # Errors
///
/// If the file cannot be written.
pub fn configure(node: &Node, repository: &Path) -> Result<()> {
    let directory = node.directory.display();
    let text = format!(
        "[global]\nrepo1-path={}\nrepo1-retention-full=2\nlog-path={directory}\nlock-path={directory}/lock\nlog-level-console=info\nstart-fast=y\n\
         [demo]\npg1-path={}\npg1-port={}\npg1-socket-path={directory}\npg1-user=postgres\n",
        repository.display(),
        node.data_dir.display(),
        node.postgres.address.port(),
    );
    Ok(std::fs::write(node.directory.join("pgbackrest.conf"), text)?)
}

/// Runs pgBackRest on `node`.
///
/// # Errors
///
/// If pgBackRest fails.
pub async fn run(node: &Node, more: &str) -> Result<()> {
    node.program(Path::new("/bin/sh")).arguments(["-c", &command(node, more)]).run().await?.success().map(drop)
}
