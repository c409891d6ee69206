//! The notes about a cluster that `quorate init` and `quorate deploy` print for the user.

use ha_engine::settings::values;
use nix::unistd::Uid;

use super::PROMETHEUS;
use super::backup::RepositoryUse;
use super::backup::render::RETENTION_DAYS;
use super::connection::Connection;
use crate::install::cluster::aws::TOKEN_OPTION;
use crate::install::cluster::{Cluster, Kind};
use crate::install::directory::Directory;

/// Returns the instructions for connecting applications and monitoring to the cluster.
pub(in crate::install) fn connections(cluster: &Cluster, directory: &Directory) -> Vec<String> {
    let mut lines = Vec::from_iter(Connection::all(cluster).iter().map(|connection| describe_connection(connection, directory)));
    let remedy = if cluster.has_router() { "run the router on their host" } else { "connect them through HAProxy or a --router" };
    lines.push(format!(
        "pgJDBC, asyncpg and node-postgres do not detect a dead host, so {remedy}. See \"Connect applications\" in the manual."
    ));
    let node = cluster.of_kind(Kind::Node).next().map(|node| node.address(cluster.ports.rest)).unwrap_or_default();
    lines.push(format!("Each node serves the status page, as at https://{node}/ui"));
    lines.push(format!("To monitor the cluster, give Prometheus ca.crt and the job in {}", directory.path_of(PROMETHEUS)));
    lines
}

fn describe_connection(connection: &Connection<'_>, directory: &Directory) -> String {
    let required_files =
        connection.passfile().map_or_else(|| "applications ca.crt".to_owned(), |file| format!("the application ca.crt, {file}"));
    let other_drivers = if connection.has_one_host() { "asyncpg and node-postgres" } else { "asyncpg" };
    let forms = [
        (format!("Give {required_files} and this connection string"), connection.conninfo()),
        ("The same as a URI for libpq".to_owned(), connection.uri()),
        ("For JDBC".to_owned(), connection.jdbc_url()),
        (format!("For {other_drivers}"), connection.plain_uri()),
    ];
    let forms = String::from_iter(forms.map(|(heading, form)| format!("{heading}:\n     {form}\n")));
    format!("{forms}For these as variables, and for bulk loads and dumps, see {}", directory.path_of(&connection.file()))
}

/// Returns the notes about the repository's S3 keys and encryption.
pub(super) fn of_repository(cluster: &Cluster, directory: &Directory) -> Vec<String> {
    let is_s3 = cluster.backups.as_ref().is_some_and(|repository| repository.directory().is_none());
    let keys = directory.read(RepositoryUse::Backup.keys_file()).ok().filter(|_| is_s3);
    let mut notes = Vec::new();
    match keys {
        Some(keys) if keys.is_empty() => notes.push("No S3 keys were given, so the nodes use the instance role of their hosts.".to_owned()),
        Some(keys) if keys.contains(TOKEN_OPTION) => notes.push(
            "warning: the S3 keys are temporary, and archiving stops when they expire. Use permanent keys, or credentials=role.".to_owned(),
        ),
        _ => {}
    }
    if cluster.encrypts_backups() {
        let key = directory.path_of(RepositoryUse::Backup.encryption_key());
        notes.push(format!(
            "The backups are encrypted with the key in {key}. Keep a copy away from the hosts and the repository: a recovery needs it \
             as --from-key, and nothing can be restored without it."
        ));
    } else if cluster.origin.as_ref().is_some_and(|origin| origin.is_encrypted) {
        notes.push("The new backups are not encrypted. To change that, repeat this command with --encrypt.".to_owned());
    }
    notes
}

pub(super) fn of_new_cluster(cluster: &Cluster) -> Vec<String> {
    let is_tls = |(key, value): (&String, _)| values::text(value).starts_with("https") || (key == "use_ssl" && values::switch(value));
    let commit = cluster.adopted.as_ref().and_then(|server| server.shared.get("synchronous_commit"));
    let inherits_access_rules = cluster.adopted.is_some() || cluster.origin.is_some();
    let backups = match &cluster.backups {
        None => "The cluster has no backups. To add them, run `quorate init` on this directory with --backup-repo.".to_owned(),
        Some(repository) => format!(
            "The cluster backs itself up to {repository} at once and each night at 02:00 UTC, and can be restored to any time in the \
             last {RETENTION_DAYS} days."
        ),
    };
    let notes = [
        (true, "Keep this directory private and back it up: every later change starts from it."),
        (true, backups.as_str()),
        (cluster.origin.is_some(), "The cluster has a new CA, and new passwords for the agent's users. All other roles keep theirs."),
        (
            cluster.client_networks.is_empty() && !inherits_access_rules && !cluster.is_local,
            "No --client-network was given: to admit applications on other hosts, run `quorate init` on this directory with that option.",
        ),
        (
            cluster.adopted.as_ref().is_some_and(|server| !server.has_dynamic_rules),
            "The access rules hold a password, so they are in each node's file. Change them in settings/patroni.yml, not with \
             `quoratectl edit-config`.",
        ),
        (
            cluster.store.as_ref().is_some_and(|store| store.secrets.is_empty() && !store.options.contains_key("cert")),
            "--store has no credentials: any client that reaches the store can choose the primary.",
        ),
        (
            cluster.store.as_ref().is_some_and(|store| !store.options.iter().any(is_tls)),
            "--store does not use TLS: that needs `protocol=https` for etcd, `scheme=https` for Consul or `use_ssl=true` for ZooKeeper.",
        ),
        (commit.is_some_and(|level| level == "off" || level == "local"), "The server's `synchronous_commit` lets a failover lose commits."),
        (
            cluster.is_local && Uid::effective().is_root(),
            "The user postgres must be able to reach this directory, so keep it outside root's home.",
        ),
    ];
    notes.into_iter().filter(|(applies, _)| *applies).map(|(_, note)| note.to_owned()).collect()
}

/// Returns a warning if the loss of one host would cost Raft its majority.
pub(super) fn of_voters(cluster: &Cluster) -> Option<String> {
    let needs_every_host = cluster.store.is_none() && cluster.tolerated_losses() == 0;
    needs_every_host.then(|| "The loss of one host can stop this cluster: embedded Raft needs three hosts.".to_owned())
}
