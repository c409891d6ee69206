//! The backup settings in a node's own file, and pgBackRest's files. Pure.

use super::{Origin, Repository, Use};
use crate::cli::cluster::{Cluster, Member};
use crate::cli::init::Files;
use crate::config::HERE;

/// Each night at 02:00 UTC.
pub(in crate::cli) const SCHEDULE: &str = "0 2 * * *";
pub(in crate::cli) const RETENTION_DAYS: u8 = 7;

const BACKUP: &str = "backup.sh";
const ARCHIVE: &str = "archive.sh";
const PROBE: &str = "probe.sh";
const UNUSED: &str = "unused.sh";

/// How long a standby waits for the repository, before it streams or promotes without it.
const RESTORE_PROBE_SECONDS: u8 = 3;

/// How long the archiver waits for it, and so delays a shutdown or a rewind.
const ARCHIVE_PROBE_SECONDS: u8 = 10;

/// The options with which pgBackRest reaches the cluster's own repository. `directory` has the node's files.
fn own_options(cluster: &Cluster, directory: &str) -> Option<String> {
    Some(options(Use::Backup, cluster.backups.as_ref()?, &cluster.name, directory))
}

fn options(usage: Use, repository: &Repository, stanza: &str, directory: &str) -> String {
    // The configuration file accepts only absolute paths, and the directory may move.
    let ca = if repository.has_own_ca() { format!(" --repo1-storage-ca-file={directory}/{}", usage.ca_file()) } else { String::new() };
    format!("--config={directory}/{}{ca} --stanza={stanza}", usage.configuration())
}

/// The entries of `postgresql.parameters`. They are not dynamic, so that a copy of the cluster does not inherit them.
pub(in crate::cli::init) fn parameters(cluster: &Cluster) -> Vec<String> {
    let Some(options) = own_options(cluster, HERE) else {
        let keeps_off_origin = cluster.origin.as_ref().map(|_| "archive_mode: 'off'  # whatever the former cluster had".to_owned());
        return Vec::from_iter(keeps_off_origin);
    };
    vec![
        "archive_mode: 'on'".to_owned(),
        format!("archive_command: sh {HERE}/{PROBE} {ARCHIVE_PROBE_SECONDS} {options} && sh {HERE}/{ARCHIVE} {options} %p"),
        "archive_timeout: 60s  # the loss of every host costs about this much".to_owned(),
    ]
}

/// The further lines of the section `postgresql`.
pub(in crate::cli::init) fn recovery_conf(cluster: &Cluster) -> Vec<String> {
    let Some(options) = own_options(cluster, HERE) else { return Vec::new() };
    let probe = format!("sh {HERE}/{PROBE} {RESTORE_PROBE_SECONDS} {options}");
    vec!["recovery_conf:".to_owned(), format!("  restore_command: {probe} && pgbackrest {options} archive-get %f \"%p\"")]
}

/// The entries of the section `quorate`.
pub(in crate::cli::init) fn commands(cluster: &Cluster) -> Vec<String> {
    let Some(options) = own_options(cluster, HERE) else { return Vec::new() };
    let target = "--pg1-path={datadir} --tablespace-map-all={tablespaces} --type={type} --target={target} --target-timeline={timeline}";
    vec![
        format!("backup_command: sh {HERE}/{BACKUP} {options}"),
        format!("restore_method: pgbackrest {options} {target} restore"),
        format!("upgrade_hook: pgbackrest {options} --no-online stanza-upgrade"),
    ]
}

/// The entries of `quorate.recovery` that locate the backup.
pub(in crate::cli::init) fn recovery(cluster: &Cluster, origin: &Origin) -> Vec<String> {
    let options = options(Use::Recovery, &origin.repository, &origin.cluster, HERE);
    let method =
        |target: &str| format!("method: pgbackrest {options} --pg1-path={{datadir}} --target-timeline={{timeline}}{target} restore");
    let mut entries = match &origin.time {
        None => vec![method("")],
        Some(time) => vec![method(" --type=time --target={target}"), format!("target_time: {}", serde_json::json!(time))],
    };
    if let Some(own) = own_options(cluster, HERE).filter(|_| !origin.may_reuse_stanza) {
        entries.push(format!("precondition: sh {HERE}/{UNUSED} {} {own}", cluster.name));
    }
    entries
}

/// pgBackRest's files for the backups of `node`. `access` has the files of the repository's access.
pub(in crate::cli::init) fn files(cluster: &Cluster, node: &Member, data_dir: &str, access: &Files) -> Files {
    let Some(repository) = &cluster.backups else { return Files::new() };
    let own = format!(
        "repo1-bundle=y
# A backup is deleted once a later one is this many days old.
repo1-retention-full-type=time
repo1-retention-full={RETENTION_DAYS}
compress-type=zst
start-fast=y

[{}]
pg1-path={data_dir}
pg1-port={}
",
        cluster.name,
        node.port(cluster.ports.postgresql)
    );
    let mut files = configuration(Use::Backup, repository, data_dir, access, &own);
    files.insert(BACKUP.to_owned(), include_str!("backup.sh").to_owned());
    files.insert(ARCHIVE.to_owned(), include_str!("archive.sh").to_owned());
    files.insert(PROBE.to_owned(), include_str!("probe.sh").to_owned());
    files
}

/// pgBackRest's files for the node that recovers `origin`.
pub(in crate::cli::init) fn recovery_files(origin: &Origin, data_dir: &str, access: &Files) -> Files {
    let mut files = configuration(Use::Recovery, &origin.repository, data_dir, access, "");
    files.insert(UNUSED.to_owned(), include_str!("unused.sh").to_owned());
    files
}

fn configuration(usage: Use, repository: &Repository, data_dir: &str, access: &Files, rest: &str) -> Files {
    let location = repository.settings();
    let keys = access.get(usage.keys_file()).map_or("", String::as_str);
    let text = format!(
        "[global]
{location}{keys}lock-path={data_dir}.pgbackrest
spool-path={data_dir}.pgbackrest
log-level-file=off
log-timestamp=n
{rest}"
    );
    let mut files = Files::from([(usage.configuration().to_owned(), text)]);
    files.extend(access.get_key_value(usage.ca_file()).map(|(name, content)| (name.clone(), content.clone())));
    files
}
