//! Changes the description of an existing cluster. An option that the description already satisfies changes nothing.

use anyhow::{Context as _, Result, bail, ensure};
use dcs_core::registry::Registry;

use super::{Files, Options, PGPASS, adopt, backup, credentials, database, publish, render, store};
use crate::install::cluster::pending::Renewal;
use crate::install::cluster::repository::Origin;
use crate::install::cluster::{Cluster, Kind, Member, NamedHost};
use crate::install::directory::Directory;

/// The suffix of the file that keeps the old password until its rotation is deployed.
pub(in crate::install) const FORMER_SUFFIX: &str = ".former";

/// Applies `options` to the description. Returns whether the certificates must be renewed.
pub(super) fn make(options: &Options, registry: &Registry, cluster: &mut Cluster, directory: &mut Directory) -> Result<bool> {
    ensure_same_creation(options, registry, cluster, directory)?;
    let before = cluster.clone();
    if options.renew {
        cluster.relocate(options.members())?;
    } else {
        change_members(options, cluster, directory)?;
    }
    cluster.add_cert_names(&options.cert_names)?;
    cluster.add_client_networks(&options.client_networks)?;
    database::add(cluster, &options.databases, directory)?;
    correct_origin(options, cluster, directory)?;
    set_repository(options, cluster, directory)?;
    backup::encryption::configure(options, cluster, before.encrypts_backups(), directory)?;
    if options.rotate_passwords && !cluster.pending.has_new_passwords {
        rotate_passwords(cluster, directory)?;
    }

    let renewal = Renewal { at: jiff::Timestamp::now().as_second(), days: options.days };
    let has_new_names = cluster.cert_names != before.cert_names || (options.renew && cluster.members != before.members);
    // Loopback members read their certificates from this directory, so a renewal needs no deployment there.
    let is_repeated = !cluster.is_local && cluster.pending.renewal.is_some_and(|earlier| earlier.is_repeated_by(renewal));
    let must_renew = has_new_names || (options.renew && !is_repeated);
    if must_renew {
        cluster.pending.renewal = Some(renewal);
    }
    Ok(must_renew)
}

/// Fails if an option that applies only to a new cluster differs from the value with which this cluster was created.
fn ensure_same_creation(options: &Options, registry: &Registry, cluster: &Cluster, directory: &Directory) -> Result<()> {
    ensure!(
        options.ttl.is_none_or(|ttl| cluster.ttl == Some(ttl)),
        "the cluster already exists, and --ttl applies only to a new one\n\n\
         hint: change `ttl`, `loop_wait` and `retry_timeout` with `quoratectl edit-config`"
    );
    let mut credentials = Files::new();
    let store = options.store.as_deref().map(|url| store::read(url, registry, &mut credentials)).transpose()?;
    let has_same_credentials = credentials.iter().all(|(name, content)| directory.read(name).is_ok_and(|stored| stored == *content));
    let differences = [
        ("--store", store.is_some() && (store != cluster.store || !has_same_credentials)),
        ("--adopt", options.adopt.is_some() && cluster.adopted.is_none()),
        ("--pg-port", options.pg_port.is_some_and(|port| port != cluster.ports.postgresql)),
        ("--rest-port", options.rest_port.is_some_and(|port| port != cluster.ports.rest)),
        ("--raft-port", options.raft_port.is_some_and(|port| port != cluster.ports.raft)),
    ];
    let Some((option, _)) = differences.into_iter().find(|(_, differs)| *differs) else { return Ok(()) };
    let restart =
        if cluster.pending.is_creation { "; if you have deployed nothing yet, move the directory away and begin again" } else { "" };
    bail!(
        "the directory already describes a cluster, and {option} applies only to a new one\n\nhint: omit it to use the recorded value{restart}"
    )
}

fn change_members(options: &Options, cluster: &mut Cluster, directory: &mut Directory) -> Result<()> {
    let order = Vec::from_iter(cluster.members.iter().map(|member| member.name.clone()));
    let batch = cluster.members.iter().map(|member| member.batch.saturating_add(1)).max().unwrap_or(1);
    for name in &options.remove {
        ensure!(
            options.members().all(|(_, member)| member.name != *name),
            "`{name}` is both removed and added\n\nhint: name it only after --remove, or pass `--replace {name}=HOST`"
        );
        let has_left = cluster.member(name).is_none() && cluster.former_members.iter().any(|former| former.name == *name);
        if !has_left {
            remove(name, cluster, directory)?;
        }
    }
    let mut wanted = Vec::from_iter(options.members());
    for (kind, named) in &wanted {
        cancel_removal(*kind, named, cluster);
    }
    if let Some(new) = options.replace.as_ref().filter(|new| !is_being_replaced_by(new, cluster)) {
        wanted.insert(0, (remove(&new.name, cluster, directory)?, new));
    }
    let mut added = Vec::new();
    for member in cluster.add(wanted.into_iter())? {
        publish::ensure_free(member, directory)?;
        member.batch = batch;
        member.bin_dir.clone_from(&options.bin_dir);
        member.data_dir.clone_from(&options.data_dir);
        added.push(member.name.clone());
    }
    cluster.pending.joining.extend(added);
    // A replacement keeps its place in the lists of members.
    cluster.members.sort_by_key(|member| order.iter().position(|name| *name == member.name).unwrap_or(usize::MAX));
    ensure_data_survives(cluster)
}

/// Cancels the removal of a leaving member that is added again, unless it has been replaced or `deploy` has started to remove it.
fn cancel_removal(kind: Kind, NamedHost { name, host }: &NamedHost, cluster: &mut Cluster) {
    if cluster.member(name).is_some() || cluster.pending.may_have_left.contains(name) {
        return;
    }
    let is_named = |member: &Member| (member.kind, &member.name, &member.host) == (kind, name, host);
    let is_host_free = |old: &Member| cluster.members.iter().all(|member| !member.shares_ports_with(old));
    let Some(position) = cluster.pending.leaving.iter().position(|old| is_named(old) && is_host_free(old)) else { return };
    let member = cluster.pending.leaving.remove(position);
    cluster.former_members.retain(|former| *former != member.identity());
    cluster.members.push(member);
}

fn is_being_replaced_by(new: &NamedHost, cluster: &Cluster) -> bool {
    let is_described = cluster.member(&new.name).is_some_and(|member| member.host == new.host);
    is_described && cluster.pending.leaving.iter().any(|old| old.name == new.name)
}

/// Marks a member as leaving, and returns its kind.
fn remove(name: &str, cluster: &mut Cluster, directory: &mut Directory) -> Result<Kind> {
    let member = cluster.remove(name)?;
    // A member on loopback may still be running in its directory.
    if !cluster.is_local && directory.has(name) {
        directory.set_aside(name);
    }
    let kind = member.kind;
    cluster.former_members.push(member.identity());
    cluster.pending.joining.remove(name);
    cluster.pending.moved.remove(name);
    cluster.pending.leaving.push(member);
    Ok(kind)
}

/// Refuses a change that would at some point leave no node with the data.
fn ensure_data_survives(cluster: &Cluster) -> Result<()> {
    ensure!(
        cluster.of_kind(Kind::Node).next().is_some(),
        "the cluster would have no node left\n\nhint: pass a new --node too, which takes over the data first"
    );
    ensure!(
        cluster.of_kind(Kind::Node).count() > 1 || cluster.of_kind(Kind::Node).all(|node| cluster.predecessor_of(node).is_none()),
        "the only node would stop before its replacement has the data\n\nhint: first add a --node with another name and host"
    );
    Ok(())
}

/// Accepts `--from-backup` only for the recorded origin. Its recovery target and keys may change until the cluster is deployed.
fn correct_origin(options: &Options, cluster: &mut Cluster, directory: &mut Directory) -> Result<()> {
    let mut access = Files::new();
    // Pass `is_local` as false: the repository may have changed since the first run, and only the description matters here.
    let Some(origin) = backup::origin(options, cluster.origin.as_ref(), false, &mut access)? else { return Ok(()) };
    let has_same_backups = |known: &Origin| known.cluster == origin.cluster && known.repository.may_be_same_as(&origin.repository);
    let is_correction = cluster.pending.is_creation && cluster.origin.as_ref().is_some_and(has_same_backups);
    ensure!(
        is_correction || cluster.origin.as_ref() == Some(&origin),
        "the directory already describes a cluster, and --from-backup creates a new one\n\n\
         hint: choose another --out, or use `quoratectl restore` if the cluster still runs"
    );
    if !is_correction {
        return Ok(());
    }
    let has_recovered = |member: &Member| {
        let record = member.kind.member_file().and_then(|file| directory.read(&format!("{}/{file}", member.name)).ok());
        member.is_founder && record.is_some_and(|record| !record.trim().is_empty())
    };
    ensure!(
        cluster.origin.as_ref() == Some(&origin) || !cluster.members.iter().any(has_recovered),
        "the recovery has finished, so its target cannot change\n\nhint: choose another --out, or use `quoratectl restore`"
    );
    backup::encryption::store_origin_key(options, directory)?;
    for (name, content) in access {
        directory.write(&name, content);
    }
    cluster.origin = Some(origin);
    Ok(())
}

/// Records the repository of `--backup-repo`, which may also be the current repository with new keys.
fn set_repository(options: &Options, cluster: &mut Cluster, directory: &mut Directory) -> Result<()> {
    let mut access = Files::new();
    let Some(repository) = backup::destination(options, cluster.backups.as_ref(), &mut access)? else { return Ok(()) };
    if cluster.backups.as_ref() != Some(&repository) {
        // A return to the deployed repository needs no checks, because its backups belong to this cluster.
        if cluster.pending.former_repository.as_ref() != Some(&repository) {
            backup::ensure_not_origin(&cluster.name, &repository, cluster.origin.as_ref(), options)?;
            backup::ensure_unused(&cluster.name, &repository, options.reuse_repo)?;
        }
        let former = cluster.backups.replace(repository);
        if !cluster.pending.has_new_repository {
            cluster.pending.former_repository = former;
        }
        cluster.pending.has_new_repository = true;
    }
    for (name, content) in access {
        directory.write(&name, content);
    }
    Ok(())
}

/// Returns the files of the passwords that `quorate init` generated. The user manages the passwords of an external store.
pub(in crate::install) fn generated_password_files(cluster: &Cluster) -> impl Iterator<Item = String> {
    cluster.secrets(Kind::Node).into_iter().map(|(_, file)| file).filter(|file| !file.starts_with("store."))
}

fn rotate_passwords(cluster: &mut Cluster, directory: &mut Directory) -> Result<()> {
    // A leaving member gets no new password, and a joining one has no former password.
    ensure!(
        !cluster.pending.changes_members(),
        "a change of members is not deployed yet\n\nhint: run `quorate deploy` first, and rotate the passwords afterwards"
    );
    let mut passwords = Files::new();
    for file in generated_password_files(cluster) {
        let former = directory.read(&file).context("cannot rotate the passwords")?;
        directory.write(&format!("{file}{FORMER_SUFFIX}"), former);
        let password = credentials::password()?;
        directory.write(&file, password.clone());
        passwords.insert(file, password);
    }
    directory.write(PGPASS, render::pgpass(cluster, &passwords["superuser.password"]));
    if cluster.adopted.is_some() && cluster.pending.is_creation {
        directory.write(adopt::SCRIPT, adopt::roles_script(&cluster.roles(), &passwords));
    }
    cluster.pending.has_new_passwords = true;
    Ok(())
}
