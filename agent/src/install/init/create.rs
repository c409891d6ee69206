//! The first run: describes a new cluster, and creates its CA and passwords.

use anyhow::{Context as _, Result, ensure};
use dcs_core::registry::Registry;
use nix::unistd::{Uid, User};

use super::credentials::{self, Authority};
use super::{CA_KEY, Files, Options, PGPASS, adopt, backup, database, hosts, publish, render, store};
use crate::config::STANDARD_MIN_TTL;
use crate::install::cluster::pending::Pending;
use crate::install::cluster::{CA_CERT, Cluster, FORMAT, Kind, Ports};
use crate::install::directory::Directory;
use crate::install::programs::find_postgresql;

/// The default `ttl` with embedded Raft and etcd, in seconds.
const FAST_TTL: u16 = 10;

pub(super) async fn make(options: &Options, registry: &Registry, directory: &mut Directory) -> Result<Cluster> {
    let mut shared = Files::new();
    let mut cluster = describe(options, registry, &mut shared).await?;
    database::add(&mut cluster, &options.databases, directory)?;
    backup::encryption::store_origin_key(options, directory)?;
    backup::encryption::configure(options, &mut cluster, false, directory)?;

    let authority = Authority::create(&cluster.name)?;
    shared.insert(CA_CERT.to_owned(), authority.certificate.clone());
    for (_, file) in cluster.secrets(Kind::Node) {
        shared.entry(file).or_insert(credentials::password()?);
    }
    directory.create(CA_KEY, authority.key());
    shared.iter().for_each(|(name, content)| directory.create(name, content.clone()));
    directory.create(PGPASS, render::pgpass(&cluster, &shared["superuser.password"]));
    if cluster.adopted.is_some() {
        directory.create(adopt::SCRIPT, adopt::roles_script(&cluster.roles(), &shared));
    }
    for member in &cluster.members {
        publish::ensure_free(member, directory)?;
    }
    Ok(cluster)
}

/// Returns the cluster that `options` describe. Adds the credentials of an external store and of the repositories to `shared`.
async fn describe(options: &Options, registry: &Registry, shared: &mut Files) -> Result<Cluster> {
    let (first, others) =
        options.nodes.split_first().context("a cluster needs a node\n\nhint: pass `--node NAME=HOST` for each PostgreSQL host")?;
    let store = options.store.as_deref().map(|url| store::read(url, registry, shared)).transpose()?;
    ensure!(store.is_some() || registry.factory("raft").is_ok(), "this program was built without embedded Raft\n\nhint: pass --store");
    let mut adopted = None;
    if let Some(dsn) = &options.adopt {
        hosts::ensure_adoptable(first, others).await?;
        adopted = Some(adopt::inspect(dsn, &first.name).await?);
    }
    let bin_dir = options.bin_dir.clone().or_else(|| adopted.as_ref().map(|server| server.bin_dir.clone()));
    let mut cluster = Cluster {
        format: FORMAT,
        name: options.name.clone(),
        is_local: hosts::are_all_loopback(options).await,
        ports: Ports {
            postgresql: options.pg_port.or(adopted.as_ref().map(|server| server.port)).unwrap_or(5432),
            rest: options.rest_port.unwrap_or(8008),
            raft: options.raft_port.unwrap_or(2222),
        },
        bin_dir: bin_dir.map_or_else(installed_bin_dir, Ok)?,
        data_dir: options.data_dir.clone(),
        client_networks: options.client_networks.iter().map(ToString::to_string).collect(),
        has_quorum_mode: store.is_none(),
        store,
        has_agent_superuser: adopted.is_none(),
        adopted,
        members: Vec::new(),
        ttl: options.ttl,
        observed_ttl: None,
        cert_names: Vec::new(),
        databases: Vec::new(),
        backups: backup::destination(options, None, shared)?,
        origin: None,
        encrypted_repositories: Vec::new(),
        is_strict: true,
        revisions: Vec::new(),
        former_members: Vec::new(),
        pending: Pending { is_creation: true, has_new_repository: options.backup_repo.is_some(), ..Pending::default() },
    };
    cluster.origin = backup::origin(options, None, cluster.is_local, shared)?;
    if let Some(repository) = &cluster.backups {
        backup::ensure_not_origin(&cluster.name, repository, cluster.origin.as_ref(), options)?;
        let has_earlier_data = cluster.adopted.is_some() || cluster.origin.is_some();
        backup::ensure_unused(&cluster.name, repository, has_earlier_data && options.reuse_repo)?;
        ensure!(
            !cluster.adopted.as_ref().is_some_and(adopt::has_archive),
            "--backup-repo would replace the server's `archive_command` or `archive_library`\n\nhint: omit --backup-repo, or remove that setting first"
        );
    }
    if cluster.has_fast_store() {
        cluster.ttl.get_or_insert(FAST_TTL);
    }
    ensure!(
        cluster.has_fast_store() || cluster.ttl.is_none_or(|ttl| ttl >= STANDARD_MIN_TTL),
        "only embedded Raft and etcd support a --ttl below {STANDARD_MIN_TTL}\n\nhint: raise --ttl, or omit it"
    );
    cluster.add_cert_names(&options.cert_names)?;
    // With an adopted server or a recovery, no other node may bootstrap, because it would create an empty cluster.
    let founders = if cluster.adopted.is_some() || cluster.origin.is_some() { 1 } else { options.nodes.len() };
    for node in cluster.add(options.members())?.iter_mut().take(founders) {
        node.is_founder = true;
    }
    ensure!(
        cluster.voters().count() != 2,
        "embedded Raft on two hosts stops when either fails\n\nhint: add a third --node, or `--witness NAME=HOST`, or use --store"
    );
    Ok(cluster)
}

fn installed_bin_dir() -> Result<String> {
    let user = User::from_uid(Uid::effective())?.map_or_else(|| Uid::effective().to_string(), |user| user.name);
    Ok(find_postgresql(&user)?.1.to_string_lossy().into_owned())
}
