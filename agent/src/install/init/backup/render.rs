//! Renders the backup settings in a node's configuration file. No I/O.

use serde_json::json;

use super::{Origin, Repository, RepositoryUse};
use crate::install::bundle::Layer;
use crate::install::cluster::Cluster;

/// The default backup schedule: daily at 02:00 UTC.
pub(in crate::install) const SCHEDULE: &str = "0 2 * * *";
pub(in crate::install) const RETENTION_DAYS: u32 = 7;

/// Returns the entries for `postgresql.parameters`. With a repository, the agent sets the archive parameters itself.
pub(in crate::install::init) fn parameters(cluster: &Cluster) -> Vec<String> {
    let disables_archiving = cluster.backups.is_none() && cluster.origin.is_some();
    Vec::from_iter(disables_archiving.then(|| "archive_mode: 'off'  # whatever the former cluster had".to_owned()))
}

/// Returns the backup entries of the `quorate` section.
pub(in crate::install::init) fn backup(cluster: &Cluster) -> Vec<String> {
    let Some(repository) = &cluster.backups else { return Vec::new() };
    let file = format!("config_file: {}  # the agent writes it", RepositoryUse::Backup.configuration());
    section("backup", settings(RepositoryUse::Backup, repository).into_iter().chain([file]))
}

/// Returns the entry of `quorate.secret_files` for the cluster's encryption key.
pub(in crate::install::init) fn secret(cluster: &Cluster) -> Option<(String, String)> {
    cluster.encrypts_backups().then(|| ("quorate.backup.encryption_key".to_owned(), RepositoryUse::Backup.encryption_key().to_owned()))
}

/// Returns the entries of the `quorate` section that the recovery of `origin` needs in addition to `recovery`.
pub(in crate::install::init) fn recovery_secret(origin: &Origin) -> Vec<String> {
    let entry = format!("secret_files: {{quorate.recovery.source.encryption_key: {}}}", RepositoryUse::Recovery.encryption_key());
    Vec::from_iter(origin.is_encrypted.then_some(entry))
}

/// Returns the entries of `quorate.recovery` that locate the backup.
pub(in crate::install::init) fn recovery(origin: &Origin) -> Vec<String> {
    let stanza = format!("stanza: {}", json!(origin.cluster));
    let mut entries = section("source", settings(RepositoryUse::Recovery, &origin.repository).into_iter().chain([stanza]));
    entries.extend(origin.time.iter().map(|time| format!("target_time: {}", json!(time))));
    entries.extend(origin.timeline.map(|timeline| format!("target_timeline: {timeline}")));
    entries.extend(origin.may_reuse_stanza.then(|| "reuse_repository: true".to_owned()));
    entries
}

fn section(name: &str, entries: impl Iterator<Item = String>) -> Vec<String> {
    [format!("{name}:")].into_iter().chain(entries.map(|entry| format!("  {entry}"))).collect()
}

fn settings(usage: RepositoryUse, repository: &Repository) -> Vec<String> {
    let mut entries = vec![format!("repository: {}", json!(repository.to_string()))];
    let mut included = Vec::new();
    if let Repository::S3(bucket) = repository {
        entries.push(format!("region: {}", json!(bucket.region)));
        entries.extend(bucket.endpoint.iter().map(|endpoint| format!("endpoint: {}", json!(endpoint))));
        entries.extend(repository.has_own_ca().then(|| format!("ca_file: {}", usage.ca_file())));
        included.push(usage.keys_on_node().to_owned());
    }
    included.extend([Layer::All, Layer::Member, Layer::Local].map(|layer| layer.of(usage.configuration())));
    entries.push(format!("include: [{}]  # pgBackRest's options", included.join(", ")));
    entries
}
