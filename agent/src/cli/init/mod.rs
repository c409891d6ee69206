//! `quorate init`: writes the configuration, secrets and certificates of a cluster, and keeps them up to date when it changes.
//!
//! ```text
//!   options, cluster.json ─► Cluster ─► files in memory ─► Directory ─► the remaining steps
//! ```

mod adopt;
mod backup;
mod change;
mod cluster;
mod create;
mod credentials;
mod database;
mod directory;
mod edits;
mod hosts;
mod members;
mod options;
mod render;
mod repository;
mod shell;
mod steps;
mod store;
#[cfg(all(feature = "raft", feature = "etcd"))]
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io::Write as _;
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use dcs_core::registry::Registry;

use self::cluster::{CA_CERT, Cluster};
use self::credentials::Authority;
use self::directory::Directory;
pub(super) use self::options::Options;

const RECORD: &str = "cluster.json";
const CA_KEY: &str = "ca.key";
const CONTROL_TOOL: &str = "quoratectl.yml";
const PROMETHEUS: &str = "prometheus.yml";

/// The contents of files, by name.
type Files = BTreeMap<String, String>;

pub(super) fn run(options: &Options, registry: &Registry) -> ExitCode {
    let attempt = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let steps = runtime.block_on(execute(options, registry));
        runtime.shutdown_background();
        anyhow::Ok(std::io::stdout().write_all(steps?.as_bytes())?)
    };
    let Err(error) = attempt() else { return ExitCode::SUCCESS };
    eprintln!("error: {error:#}");
    ExitCode::FAILURE
}

/// Writes the files, and returns the remaining steps.
async fn execute(options: &Options, registry: &Registry) -> Result<String> {
    let mut directory = Directory::open(options.out.as_deref().unwrap_or(&options.name))?;
    let path = directory.path_of(RECORD);
    let steps = if directory.has(RECORD) {
        let cluster = Cluster::parse(&directory.read(RECORD)?).with_context(|| format!("cannot use {path}"))?;
        ensure!(cluster.name == options.name, "{path} is the record of the cluster `{}`\n\nhint: choose another --out", cluster.name);
        options.ensure_no_cluster_settings()?;
        let authority = Authority::load(&cluster.name, directory.read(CA_CERT)?, &directory.read(CA_KEY)?)
            .with_context(|| format!("cannot use {}; restore the CA's two files from your backup", directory.path_of(CA_KEY)))?;
        let change = change::make(options, cluster, &authority, &mut directory)?;
        steps::after_change(&change, &directory)
    } else {
        ensure!(!options.needs_a_cluster(), "{path} does not exist\n\nhint: pass the directory that `quorate init` wrote as --out");
        let cluster = create::make(options, registry, &mut directory).await?;
        steps::after_creation(&cluster, &directory)
    };
    directory.commit()?;
    Ok(steps)
}
