//! The frozen templates of format 2, where they differ from format 3: the backup settings. No I/O.

use serde_json::{Value, json};

use crate::config::HERE_PLACEHOLDER;
use crate::install::cluster::repository::Repository;
use crate::install::cluster::{Cluster, Member};

/// Changes a node's `settings` from those of format 3 to those of format 2.
pub(super) fn use_scripts(settings: &mut Value, cluster: &Cluster, repository: &Repository) {
    let ca = if repository.has_own_ca() { format!(" --repo1-storage-ca-file={HERE_PLACEHOLDER}/backup-ca.crt") } else { String::new() };
    let options = format!("--config={HERE_PLACEHOLDER}/pgbackrest.conf{ca} --stanza={}", cluster.name);
    let target = "--pg1-path={datadir} --tablespace-map-all={tablespaces} --type={type} --target={target} --target-timeline={timeline}";
    let scripts = json!({
        "postgresql": {
            "parameters": {
                "archive_mode": "on",
                "archive_command": format!("sh {HERE_PLACEHOLDER}/probe.sh 10 {options} && sh {HERE_PLACEHOLDER}/archive.sh {options} %p"),
                "archive_timeout": "60s",
            },
            "recovery_conf": {"restore_command": format!("sh {HERE_PLACEHOLDER}/probe.sh 3 {options} && pgbackrest {options} archive-get %f \"%p\"")},
        },
        "quorate": {
            "backup": null,
            "backup_command": format!("sh {HERE_PLACEHOLDER}/backup.sh {options}"),
            "restore_method": format!("pgbackrest {options} {target} restore"),
            "upgrade_hook": format!("pgbackrest {options} --no-online stanza-upgrade"),
        },
    });
    crate::install::bundle::syntax::patch(settings, &scripts);
}

/// Returns the text of `pgbackrest.conf`, without its comments. `keys` are the lines with the S3 keys.
pub(super) fn configuration(cluster: &Cluster, repository: &Repository, node: &Member, data_dir: &str, keys: &str) -> String {
    let (location, name, port) = (location(repository), &cluster.name, node.port(cluster.ports.postgresql));
    format!(
        "[global]
{location}{keys}lock-path={data_dir}.pgbackrest
spool-path={data_dir}.pgbackrest
log-level-file=off
log-timestamp=n
repo1-bundle=y
repo1-retention-full-type=time
repo1-retention-full=7
compress-type=zst
start-fast=y

[{name}]
pg1-path={data_dir}
pg1-port={port}
"
    )
}

fn location(repository: &Repository) -> String {
    let bucket = match repository {
        Repository::Directory(path) => return format!("repo1-path={path}\n"),
        Repository::S3(bucket) => bucket,
    };
    let server = match &bucket.endpoint {
        Some(endpoint) => format!("repo1-s3-endpoint={endpoint}\nrepo1-s3-uri-style=path\n"),
        None => format!("repo1-s3-endpoint=s3.{}.amazonaws.com\n", bucket.region),
    };
    format!("repo1-type=s3\nrepo1-s3-bucket={}\nrepo1-path={}\nrepo1-s3-region={}\n{server}", bucket.name, bucket.path, bucket.region)
}
