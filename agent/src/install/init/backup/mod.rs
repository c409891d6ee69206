//! `--backup-repo` and `--from-backup`: the repositories of a cluster, and the files that its nodes need to access them.

pub(super) mod encryption;
pub(in crate::install) mod render;

use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};

use super::{Files, Options};
use crate::config::time_target;
use crate::install::bundle::pgbackrest::{CONFIGURATION, ENCRYPTION_KEY, KEYS};
use crate::install::cluster::repository::{Access, Origin, Repository};
use crate::install::directory::Directory;

/// The purpose for which a cluster uses a repository.
#[derive(Clone, Copy, Debug)]
pub(super) enum RepositoryUse {
    Backup,
    Recovery,
}

impl RepositoryUse {
    /// Returns the file name of the administrator's copy of the S3 keys, which is kept for nodes that are added later.
    pub(super) fn keys_file(self) -> &'static str {
        match self {
            Self::Backup => "backup.keys",
            Self::Recovery => "recovery.keys",
        }
    }

    pub(super) fn ca_file(self) -> &'static str {
        match self {
            Self::Backup => "backup-ca.crt",
            Self::Recovery => "recovery-ca.crt",
        }
    }

    /// Returns the file name of the nodes' copy of the S3 keys.
    pub(super) fn keys_on_node(self) -> &'static str {
        match self {
            Self::Backup => KEYS,
            Self::Recovery => "pgbackrest-recovery.keys.conf",
        }
    }

    pub(super) fn encryption_key(self) -> &'static str {
        match self {
            Self::Backup => ENCRYPTION_KEY,
            Self::Recovery => "recovery.key",
        }
    }

    /// Returns the name of the file in `settings/` with the user's pgBackRest options.
    pub(super) fn configuration(self) -> &'static str {
        match self {
            Self::Backup => CONFIGURATION,
            Self::Recovery => "pgbackrest-recovery.conf",
        }
    }

    /// Parses the repository's location, and adds its keys and CA to `files`. The `known` repository keeps its keys by default.
    fn read(self, text: &str, known: Option<&Repository>, files: &mut Files) -> Result<Repository> {
        let (repository, Access { keys, ca }) = Repository::read(text)?;
        files.extend(ca.map(|ca| (self.ca_file().to_owned(), ca)));
        let keeps_keys = keys.is_none() && known.is_some_and(|known| known.may_be_same_as(&repository));
        if repository.directory().is_none() && !keeps_keys {
            files.insert(self.keys_file().to_owned(), keys.map_or_else(|| repository.default_keys(), Ok)?);
        }
        Ok(repository)
    }
}

/// Returns the files that a node needs to access `repository`, built from the copies in `directory`.
pub(super) fn node_files(usage: RepositoryUse, repository: &Repository, is_encrypted: bool, directory: &Directory) -> Result<Files> {
    let mut files = Files::new();
    if repository.directory().is_none() {
        files.insert(usage.keys_on_node().to_owned(), format!("[global]\n{}", directory.read(usage.keys_file())?));
    }
    for name in repository.has_own_ca().then_some(usage.ca_file()).into_iter().chain(is_encrypted.then_some(usage.encryption_key())) {
        files.insert(name.to_owned(), directory.read(name)?);
    }
    Ok(files)
}

/// Returns the repository of `--backup-repo`, and adds its keys and CA to `files`.
pub(super) fn destination(options: &Options, known: Option<&Repository>, files: &mut Files) -> Result<Option<Repository>> {
    options
        .backup_repo
        .as_deref()
        .map(|text| RepositoryUse::Backup.read(text, known, files))
        .transpose()
        .context("cannot use --backup-repo")
}

/// Returns the backup of `--from-backup`, and adds its keys and CA to `files`. With `is_local`, the nodes share this machine's file
/// system, so a repository directory must exist here.
pub(super) fn origin(options: &Options, known: Option<&Origin>, is_local: bool, files: &mut Files) -> Result<Option<Origin>> {
    let Some(text) = &options.from_backup else { return Ok(None) };
    let repository =
        RepositoryUse::Recovery.read(text, known.map(|origin| &origin.repository), files).context("cannot use --from-backup")?;
    let cluster = options.from_cluster.as_ref().unwrap_or(&options.name).clone();
    match (repository.visible_clusters(), repository.directory()) {
        (Some(names), _) if !names.is_empty() => ensure!(
            names.contains(&cluster),
            "{repository} has no backups of `{cluster}`\n\nhint: pass one of these as --from-cluster: {}",
            names.join(", ")
        ),
        (_, Some(path)) if is_local && Path::new(path).join("backup").try_exists().is_ok_and(|exists| !exists) => {
            bail!("{repository} is not a pgBackRest repository\n\nhint: pass the --backup-repo of the former cluster")
        }
        _ => {}
    }
    let time = options.to_time.clone().map(time_target).transpose().map_err(anyhow::Error::msg).context("cannot use --to-time")?;
    let is_encrypted = options.from_key.is_some();
    Ok(Some(Origin { repository, cluster, time, may_reuse_stanza: options.reuse_repo, timeline: options.from_timeline, is_encrypted }))
}

/// Refuses to archive a recovered cluster into its origin's stanza. If the former cluster still ran, both would write the same WAL files,
/// and each would expire the other's backups.
pub(super) fn ensure_not_origin(name: &str, repository: &Repository, origin: Option<&Origin>, options: &Options) -> Result<()> {
    let is_origin = origin.is_some_and(|origin| origin.cluster == name && origin.repository.may_be_same_as(repository));
    ensure!(
        !is_origin || options.reuse_repo,
        "the former cluster `{name}` has its backups in {repository}, and may still be running\n\n\
         hint: if it is permanently gone, add --reuse-repo; otherwise choose another --backup-repo, or another name with --from-cluster {name}"
    );
    Ok(())
}

/// Refuses to archive a cluster into the stanza of another cluster. Only detects stanzas that this machine can list.
pub(super) fn ensure_unused(name: &str, repository: &Repository, may_be_own: bool) -> Result<()> {
    let is_used = repository.visible_clusters().is_some_and(|names| names.iter().any(|other| other == name));
    ensure!(
        !is_used || may_be_own,
        "{repository} has the backups of another cluster named `{name}`\n\n\
         hint: choose another --backup-repo, or recover that cluster with --from-backup; --reuse-repo applies only to a cluster that has data"
    );
    Ok(())
}
