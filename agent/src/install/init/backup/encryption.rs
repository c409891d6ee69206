//! `--encrypt` and `--from-key`: the keys of encrypted repositories. A key is never replaced or deleted.

use anyhow::{Context as _, Result, ensure};

use super::RepositoryUse;
use crate::install::bundle::pgbackrest::ensure_key_unchanged;
use crate::install::cluster::Cluster;
use crate::install::directory::{self, Directory};
use crate::install::init::{Options, credentials};

/// Reads the key from a `file` that the user has named.
fn read_key(file: &str) -> Result<String> {
    let text = directory::read(file)?;
    let key = text.trim_start_matches('\u{feff}').trim();
    ensure!(!key.is_empty() && !key.contains(char::is_control), "{file} does not hold a key on one line");
    Ok(key.to_owned())
}

/// Stores the key of `--from-key`. A different key from an earlier run is moved aside.
pub(in crate::install::init) fn store_origin_key(options: &Options, directory: &mut Directory) -> Result<()> {
    let Some(file) = &options.from_key else { return Ok(()) };
    let (name, key) = (RepositoryUse::Recovery.encryption_key(), read_key(file).context("cannot use --from-key")?);
    match directory.read_if_present(name)? {
        Some(present) if present.trim() == key => return Ok(()),
        Some(_) => directory.set_aside(name),
        None => {}
    }
    directory.create(name, key);
    Ok(())
}

/// Decides whether the cluster's repository is encrypted, and stores its key. `was_encrypted` refers to the repository before this run.
pub(in crate::install::init) fn configure(
    options: &Options,
    cluster: &mut Cluster,
    was_encrypted: bool,
    directory: &mut Directory,
) -> Result<()> {
    let Some(repository) = cluster.backups.clone() else {
        ensure!(options.encrypt.is_none(), "--encrypt needs a repository\n\nhint: pass --backup-repo too");
        return Ok(());
    };
    let is_deployed = !cluster.pending.has_new_repository || cluster.pending.former_repository.as_ref() == Some(&repository);
    let origin = cluster.origin.as_ref().filter(|origin| origin.cluster == cluster.name && origin.repository.may_be_same_as(&repository));
    let continues_encrypted_origin = origin.is_some_and(|origin| origin.is_encrypted);
    let has_plain_backups = !cluster.encrypts_backups() && (is_deployed || (origin.is_some() && !continues_encrypted_origin));
    if has_plain_backups {
        ensure!(
            options.encrypt.is_none(),
            "{repository} is in use without encryption, and pgBackRest encrypts only a new repository\n\n\
             hint: pass another --backup-repo with --encrypt, and keep the former one until its backups are too old"
        );
        return Ok(());
    }
    // `was_encrypted` keeps a change of repository from silently turning encryption off.
    if options.encrypt.is_none() && !was_encrypted && !continues_encrypted_origin {
        return Ok(());
    }

    let name = RepositoryUse::Backup.encryption_key();
    let given = match &options.encrypt {
        Some(Some(file)) => Some(read_key(file).context("cannot use --encrypt")?),
        _ if continues_encrypted_origin => directory.read_if_present(RepositoryUse::Recovery.encryption_key())?,
        _ => None,
    };
    match (directory.read_if_present(name)?, given) {
        (Some(present), Some(given)) => ensure_key_unchanged(&directory.path_of(name), Some(&present), &given)?,
        (Some(_), None) => {}
        (None, Some(given)) => directory.create(name, given),
        (None, None) => {
            ensure!(
                cluster.encrypted_repositories.is_empty(),
                "{} is missing, and the backups need that key\n\nhint: copy it from /etc/quorate on a node",
                directory.path_of(name)
            );
            directory.create(name, credentials::password()?.trim_end().to_owned() + &credentials::password()?);
        }
    }
    if !cluster.encrypts_backups() {
        cluster.encrypted_repositories.push(repository);
    }
    Ok(())
}
