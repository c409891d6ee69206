//! `quorate init`: writes and edits the directory that describes a cluster. It touches no host; `quorate deploy` does that.
//!
//! ```text
//!   options, cluster.json ─► Cluster ─► publish, with settings/ ─► a directory for each member
//! ```

pub(super) mod adopt;
pub(super) mod backup;
pub(super) mod change;
mod connection;
mod create;
mod credentials;
mod database;
mod hosts;
pub(super) mod notes;
mod options;
mod own_settings;
pub(super) mod publish;
mod rebuild;
mod released;
pub(super) mod render;
mod store;
#[cfg(all(feature = "raft", feature = "etcd"))]
#[cfg(test)]
pub(super) mod tests;

use std::io::Write as _;

use anyhow::{Context as _, Result, ensure};
use dcs_core::registry::Registry;

pub(crate) use self::options::{DEFAULT_DAYS, Options};
use self::publish::Certificates;
use super::bundle::Files;
use crate::config::quoted;
use crate::install::cluster::Cluster;
use crate::install::directory::Directory;

pub(super) const RECORD: &str = "cluster.json";
pub(super) const CTL_CONFIG: &str = "quoratectl.yml";
const CA_KEY: &str = "ca.key";
/// The file with the baselines of the directory's generated files.
const GENERATED: &str = "generated.json";
const PGPASS: &str = "pgpass";
const PROMETHEUS: &str = "prometheus.yml";

pub(crate) async fn run(options: &Options, registry: &Registry) -> Result<()> {
    Ok(std::io::stdout().write_all(execute(options, registry).await?.as_bytes())?)
}

/// Reads the description in `directory`, and migrates it to the current format.
pub(super) fn read(directory: &mut Directory) -> Result<Cluster> {
    let mut cluster = Cluster::parse(&directory.read(RECORD)?).with_context(|| format!("cannot use {}", directory.path_of(RECORD)))?;
    released::migrate(&mut cluster, directory)?;
    // The user may have removed a repository or a client network from the file by hand.
    cluster.pending.has_new_repository &= cluster.backups.is_some();
    cluster.pending.networks.retain(|network| cluster.client_networks.contains(network));
    Ok(cluster)
}

/// Writes the files, and returns the text for the user.
async fn execute(options: &Options, registry: &Registry) -> Result<String> {
    let mut directory = Directory::open(options.out.as_deref().unwrap_or(&options.name))?;
    let path = directory.path_of(RECORD);
    let is_new = !directory.has(RECORD) && !options.rebuild;
    let mut certificates = Certificates { must_renew: false, days: options.days };
    let mut cluster;
    if is_new {
        ensure!(
            !options.needs_a_cluster(),
            "{path} does not exist, and these options change an existing cluster\n\n\
             hint: pass that cluster's directory as --out; if it is lost, see \"Lost directory\" in the manual"
        );
        cluster = create::make(options, registry, &mut directory).await?;
    } else {
        cluster = if directory.has(RECORD) { read(&mut directory)? } else { rebuild::make(&mut directory)? };
        ensure!(cluster.name == options.name, "{path} is the record of the cluster `{}`\n\nhint: choose another --out", cluster.name);
        certificates.must_renew = change::make(options, registry, &mut cluster, &mut directory)?;
    }
    let mut remarks = publish::publish(&mut cluster, &mut directory, certificates)?;
    let has_changed = directory.commit()?;

    let summary = match (is_new, has_changed) {
        (true, _) => format!("Wrote the description of the new cluster {} to {}", cluster.name, directory.path()),
        (false, true) => format!("Changed the description in {}", directory.path()),
        (false, false) => format!("The description in {} is unchanged", directory.path()),
    };
    remarks.extend(cluster.recovery_remark());
    if is_new {
        remarks.extend(notes::of_new_cluster(&cluster));
    }
    if options.backup_repo.is_some() || options.encrypt.is_some() {
        remarks.extend(notes::of_repository(&cluster, &directory));
    }
    remarks.extend(notes::of_voters(&cluster));
    let mut paragraphs = vec![summary, notes::connections(&cluster, &directory).join("\n"), remarks.join("\n")];
    if !cluster.pending.is_empty() {
        paragraphs.push(format!("To bring it into effect, run:\n     quorate deploy {}", quoted(&directory.path())));
    }
    paragraphs.retain(|paragraph| !paragraph.is_empty());
    Ok(paragraphs.join("\n\n") + "\n")
}
