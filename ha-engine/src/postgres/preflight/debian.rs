//! Finds Debian cluster registrations of another major version that still refer to this node's files. All functions block.
//!
//! Debian's tools identify a cluster by its directory `/etc/postgresql/VERSION/NAME`. `pg_dropcluster`, which also runs when the package
//! is purged, deletes the data directory and the configuration that it finds there, regardless of their version.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::postgres::config::files::{self, Paths};
use crate::settings::PostgresSettings;

const CONF: &str = "postgresql.conf";

/// A Debian cluster whose removal would delete this node's data or configuration.
#[derive(Debug)]
pub(crate) struct StaleCluster {
    directory: PathBuf,
    version: u32,
    name: String,
    has_data: bool,
    /// Whether the node reads configuration files from `directory`.
    is_in_use: bool,
    /// The path that `directory` should have under the current major version.
    destination: PathBuf,
}

/// Returns the Debian clusters that refer to this node's files but are registered under a version other than `major`.
pub(crate) fn stale_clusters(settings: &PostgresSettings, major: u32) -> Vec<StaleCluster> {
    let clusters = roots(settings).into_iter().flat_map(|root| entries(&root)).flat_map(|version| entries(&version));
    clusters.filter_map(|directory| StaleCluster::at(directory, settings, major)).collect()
}

fn roots(settings: &PostgresSettings) -> BTreeSet<PathBuf> {
    let mut roots = vec![PathBuf::from("/etc/postgresql")];
    roots.extend(std::env::var_os("PG_CLUSTER_CONF_ROOT").map(PathBuf::from));
    if settings.config_dir.join("start.conf").exists() {
        roots.extend(settings.config_dir.ancestors().nth(2).map(Path::to_owned));
    }
    roots.into_iter().filter_map(|root| fs::canonicalize(root).ok()).collect()
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

fn is_within(path: &Path, directory: &Path) -> bool {
    fs::canonicalize(path).ok().zip(fs::canonicalize(directory).ok()).is_some_and(|(path, directory)| path.starts_with(directory))
}

/// Returns the paths from which the node reads its configuration.
fn configuration_of(settings: &PostgresSettings) -> Vec<PathBuf> {
    let redirected = ["hba_file", "ident_file"].into_iter().filter_map(|name| settings.parameters.get(name));
    let mut paths = vec![settings.config_dir.clone()];
    paths.extend(redirected.map(|path| settings.config_dir.join(path)));
    paths.extend(files::with_includes(&Paths::new(settings).first_file()).into_iter().map(|(path, _)| path));
    paths
}

impl StaleCluster {
    fn at(directory: PathBuf, settings: &PostgresSettings, major: u32) -> Option<Self> {
        let name = directory.file_name()?.to_str()?.to_owned();
        let version: u32 = directory.parent()?.file_name()?.to_str()?.parse().ok()?;
        if version == major || !directory.join(CONF).exists() {
            return None;
        }
        let contents = files::with_includes(&directory.join(CONF));
        let named = contents.iter().filter_map(|(_, content)| files::last_value(content, "data_directory")).map(PathBuf::from);
        let has_data = named.chain([directory.join("pgdata"), directory.clone()]).any(|data| is_within(&settings.data_dir, &data));
        let is_in_use = configuration_of(settings).iter().any(|path| is_within(path, &directory));
        let siblings = directory.ancestors().nth(2)?.join(major.to_string());
        // The new version's package may have created a cluster of the same name.
        let unused_name = if siblings.join(&name).exists() { format!("{name}-upgraded") } else { name.clone() };
        (has_data || is_in_use).then(|| Self { destination: siblings.join(unused_name), directory, version, name, has_data, is_in_use })
    }

    pub(crate) fn is_in_use(&self) -> bool {
        self.is_in_use
    }

    fn unregistered(&self) -> PathBuf {
        self.directory.join(format!("{CONF}.upgraded"))
    }

    /// Unregisters the cluster from Debian's tools by renaming its `postgresql.conf`. The cluster must not be in use.
    pub(crate) fn unregister(&self) -> io::Result<()> {
        fs::rename(self.directory.join(CONF), self.unregistered())?;
        tracing::info!("renamed {} so that `pg_dropcluster` cannot delete the upgraded data", self.directory.join(CONF).display());
        Ok(())
    }

    /// Returns a warning that describes the hazard and the commands that remove it.
    pub(crate) fn warning(&self) -> String {
        let Self { version, name, .. } = self;
        let at_risk = if self.has_data { "data" } else { "configuration" };
        let hazard = format!("`pg_dropcluster {version} {name}` or a purge of postgresql-{version} would delete its {at_risk}");
        let old = self.directory.display();
        if !self.is_in_use {
            return format!("{hazard}. To prevent that, run `mv {old}/{CONF} {}`", self.unregistered().display());
        }
        let new = self.destination.display();
        let parent = self.destination.parent().unwrap_or(&self.destination).display();
        format!(
            "{hazard}. To prevent that, stop its agent, run `mkdir -p {parent} && mv -T {old} {new} && \
             sed -i 's|{old}|{new}|g' {new}/*.conf AGENT_FILE`, and start the agent again"
        )
    }
}
