//! `--rebuild`: restores a lost directory from copies of the hosts' files. No host has the CA's key, so a second CA is added.

use std::fs;

use anyhow::{Context as _, Result, ensure};

use super::backup::RepositoryUse;
use super::credentials::Authority;
use super::{CA_KEY, PGPASS, RECORD, render};
use crate::install::bundle::is_layer;
use crate::install::bundle::pgbackrest::ensure_key_unchanged;
use crate::install::bundle::state::State;
use crate::install::cluster::{CA_CERT, Cluster, Kind, Member, SETTINGS};
use crate::install::directory::Directory;

const HINT: &str = "hint: copy /etc/quorate from each member's host into this directory, under the member's name";

/// Rebuilds and returns the description. Of the copied files, only the keys and certificates remain in the members' directories.
pub(super) fn make(directory: &mut Directory) -> Result<Cluster> {
    let names = fs::read_dir(directory.path()).into_iter().flatten().flatten().filter_map(|entry| entry.file_name().into_string().ok());
    let copy = names.map(|name| format!("{name}/{RECORD}")).find(|copy| directory.has(copy));
    let copy = copy.with_context(|| format!("{} has no node's files\n\n{HINT}", directory.path()))?;
    let mut cluster = Cluster::parse(&directory.read(&copy)?).with_context(|| format!("cannot use {}", directory.path_of(&copy)))?;

    let mut revisions = Vec::new();
    // Skip members without a copy, whose hosts may be permanently lost. The user can remove those members.
    for member in cluster.members.iter().filter(|member| directory.has(&member.name)).cloned().collect::<Vec<_>>() {
        let file = format!("{}/{}", member.name, State::file(member.kind));
        let state = State::parse(&directory.read(&file)?).with_context(|| format!("cannot use {}", directory.path_of(&file)))?;
        ensure!(state.member == member.identity(), "{} is from another member's host\n\n{HINT}", directory.path_of(&member.name));
        if member.kind == Kind::Node {
            let record = format!("{}/{RECORD}", member.name);
            ensure!(
                directory.read(&record)? == directory.read(&copy)?,
                "{} and {} differ, because a change was interrupted\n\nhint: copy the newer one over the other",
                directory.path_of(&record),
                directory.path_of(&copy)
            );
            restore_shared_files(&cluster, &member, directory)?;
        }
        for name in state.baselines.keys().filter(|name| is_layer(name)) {
            let source = if name.contains(".all.") {
                name.replace(".all.", ".")
            } else {
                format!("{}/{}", member.name, name.replace(".member.", "."))
            };
            directory.write(&format!("{SETTINGS}/{source}"), directory.read(&format!("{}/{name}", member.name))?);
        }
        revisions.push((member, state.revision));
    }
    for (member, revision) in revisions {
        let pair = [format!("{0}/{1}.crt", member.name, member.kind), format!("{0}/{1}.key", member.name, member.kind)];
        let contents = [directory.read(&pair[0])?, directory.read(&pair[1])?];
        directory.set_aside(&member.name);
        pair.iter().zip(contents).for_each(|(name, content)| directory.create(name, content));
        if !cluster.revisions.contains(&revision) {
            cluster.revisions.push(revision);
        }
    }
    let authority = Authority::create(&cluster.name)?;
    directory.create(CA_KEY, authority.key());
    directory.write(CA_CERT, directory.read(CA_CERT)? + &authority.certificate);
    directory.write(PGPASS, render::pgpass(&cluster, &directory.read("superuser.password")?));
    Ok(cluster)
}

fn restore_shared_files(cluster: &Cluster, node: &Member, directory: &mut Directory) -> Result<()> {
    let ca_file = cluster.backups.iter().filter(|repository| repository.has_own_ca()).map(|_| RepositoryUse::Backup.ca_file().to_owned());
    let key = cluster.encrypts_backups().then(|| RepositoryUse::Backup.encryption_key().to_owned());
    if let Some(name) = &key {
        let node_key = directory.read(&format!("{}/{name}", node.name))?;
        ensure_key_unchanged(&directory.path_of(name), directory.read_if_present(name)?.as_deref(), &node_key)?;
    }
    for name in cluster.shared_files(Kind::Node).into_iter().chain(ca_file).chain(key) {
        directory.write(&name, directory.read(&format!("{}/{name}", node.name))?);
    }
    if cluster.backups.as_ref().is_some_and(|repository| repository.directory().is_none()) {
        let configuration = directory.read(&format!("{}/{}", node.name, RepositoryUse::Backup.keys_on_node()))?;
        let is_key = |line: &&str| line.starts_with("repo1-s3-");
        directory.write(RepositoryUse::Backup.keys_file(), configuration.lines().filter(is_key).map(|line| format!("{line}\n")).collect());
    }
    Ok(())
}
