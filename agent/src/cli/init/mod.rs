//! `quorate init`: writes the configuration, secrets and certificates of a cluster, and later adds members and renews certificates.
//!
//! ```text
//!   options, cluster.json ─► Cluster ─► files in memory ─► Directory ─► the remaining steps
//! ```

mod adopt;
mod cluster;
mod credentials;
mod directory;
mod options;
mod render;
mod steps;
mod store;
#[cfg(all(feature = "raft", feature = "etcd"))]
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use dcs_core::registry::Registry;
use nix::unistd::{Uid, User};

use self::cluster::{ADMIN, CA_CERT, Cluster, FORMAT, Kind, Member, Ports};
use self::credentials::Authority;
use self::directory::Directory;
pub(super) use self::options::Options;
use super::programs::find_postgresql;

const RECORD: &str = "cluster.json";
const CA_KEY: &str = "ca.key";

/// The limit for resolving one host name.
const LOOKUP: Duration = Duration::from_secs(2);

/// The contents of files, by name.
type Files = BTreeMap<String, String>;

pub(super) fn run(options: &Options, registry: &Registry) -> ExitCode {
    let attempt = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let steps = runtime.block_on(execute(options, registry));
        runtime.shutdown_background();
        anyhow::Ok(std::io::stdout().write_all(steps?.as_bytes())?)
    };
    let Err(error) = attempt() else { return ExitCode::SUCCESS };
    eprintln!("error: {error:#}");
    ExitCode::FAILURE
}

/// Writes the files, and returns the remaining steps.
async fn execute(options: &Options, registry: &Registry) -> Result<String> {
    let mut directory = Directory::open(options.out.as_deref().unwrap_or(&options.name))?;
    let steps = if directory.has(RECORD) {
        let path = directory.path_of(RECORD);
        let mut cluster = Cluster::parse(&directory.read(RECORD)?).with_context(|| format!("cannot use {path}"))?;
        ensure!(cluster.name == options.name, "{path} is the record of the cluster `{}`\n\nhint: choose another --out", cluster.name);
        options.ensure_no_cluster_settings()?;
        let authority = Authority::load(&cluster.name, directory.read(CA_CERT)?, &directory.read(CA_KEY)?)
            .with_context(|| format!("cannot use {}; restore the CA's two files from your backup", directory.path_of(CA_KEY)))?;
        let change = if options.renew { renew } else { extend };
        let steps = change(options, &mut cluster, &authority, &mut directory)?;
        directory.replace(RECORD, cluster.to_json()?);
        steps
    } else {
        ensure!(
            !options.renew,
            "{} does not exist\n\nhint: pass the directory that `quorate init` wrote as --out",
            directory.path_of(RECORD)
        );
        create(options, registry, &mut directory).await?
    };
    directory.commit()?;
    Ok(steps)
}

async fn create(options: &Options, registry: &Registry, directory: &mut Directory) -> Result<String> {
    let first = options.nodes.first().context("a cluster needs a node\n\nhint: pass `--node NAME=HOST` for each PostgreSQL host")?;
    let mut shared = Files::new();
    let store = options.store.as_deref().map(|url| store::read(url, registry, &mut shared)).transpose()?;
    ensure!(store.is_some() || registry.factory("raft").is_ok(), "this program was built without embedded Raft\n\nhint: pass --store");
    let adopted = match &options.adopt {
        Some(dsn) => Some(adopt::inspect(dsn, &first.name).await?),
        None => None,
    };
    let bin_dir = options.bin_dir.clone().or_else(|| adopted.as_ref().map(|server| server.bin_dir.clone()));
    let mut cluster = Cluster {
        format: FORMAT,
        name: options.name.clone(),
        is_local: is_local(options).await,
        ports: Ports {
            postgresql: options.pg_port.or(adopted.as_ref().map(|server| server.port)).unwrap_or(5432),
            rest: options.rest_port.unwrap_or(8008),
            raft: options.raft_port.unwrap_or(2222),
        },
        bin_dir: bin_dir.map_or_else(installed_bin_dir, Ok)?,
        data_dir: options.data_dir.clone(),
        client_networks: options.client_networks.iter().map(ToString::to_string).collect(),
        store,
        adopted,
        members: Vec::new(),
    };
    let members = cluster.add(options.members())?;
    ensure!(
        cluster.voters().count() != 2,
        "embedded Raft on two hosts stops when either fails\n\nhint: add a third --node, or `--witness NAME=HOST`, or use --store"
    );
    let authority = Authority::create(&cluster.name)?;
    shared.insert(CA_CERT.to_owned(), authority.certificate.clone());
    for (_, file) in cluster.secrets(Kind::Node) {
        shared.entry(file).or_insert(credentials::password()?);
    }
    directory.create(CA_KEY, authority.key());
    shared.iter().for_each(|(name, content)| directory.create(name, content.clone()));
    directory.create("quoratectl.yml", render::control_tool(&cluster));
    directory.create("pgpass", format!("*:*:*:{}:{}", cluster.roles().superuser, shared["superuser.password"]));
    issue(None, &authority, options, directory)?;
    for member in &members {
        // No other node may create an empty cluster beside an adopted server.
        let is_founder = cluster.adopted.as_ref().is_none_or(|server| server.node == member.name);
        add_files(&cluster, member, is_founder, &shared, directory)?;
        issue(Some(member), &authority, options, directory)?;
    }
    if cluster.adopted.is_some() {
        directory.create("adopt.sql", adopt::roles_script(&cluster.roles(), &shared));
    }
    directory.create(RECORD, cluster.to_json()?);
    Ok(steps::start(&cluster, &members, directory))
}

fn extend(options: &Options, cluster: &mut Cluster, authority: &Authority, directory: &mut Directory) -> Result<String> {
    let former = cluster.members.clone();
    let added = cluster.add(options.members())?;
    ensure!(
        !added.is_empty(),
        "{} already exists, and nothing was changed\n\nhint: name a new --node, --witness or --router, pass --renew, or choose another --out",
        directory.path_of(RECORD)
    );
    let read = |name: String| directory.read(&name).map(|content| (name, content));
    let shared = cluster.shared_files(Kind::Node).into_iter().map(read).collect::<Result<Files>>()?;
    let mut extended = cluster.clone();
    extended.bin_dir = options.bin_dir.clone().unwrap_or(extended.bin_dir);
    extended.data_dir = options.data_dir.clone().or(extended.data_dir);
    for member in &added {
        // New members do not list each other: together they could found a second Raft cluster.
        let known = Cluster { members: former.iter().chain([member]).cloned().collect(), ..extended.clone() };
        add_files(&known, member, false, &shared, directory)?;
        issue(Some(member), authority, options, directory)?;
    }
    Ok(steps::start(&extended, &added, directory))
}

fn renew(options: &Options, cluster: &mut Cluster, authority: &Authority, directory: &mut Directory) -> Result<String> {
    let has_moved = cluster.relocate(options.members())?;
    for holder in cluster.members.iter().map(Some).chain([None]) {
        issue(holder, authority, options, directory)?;
    }
    Ok(steps::renewal(cluster, has_moved, options.days, directory))
}

/// Adds the directory of `member`, except for its certificate and key.
fn add_files(cluster: &Cluster, member: &Member, is_founder: bool, shared: &Files, directory: &mut Directory) -> Result<()> {
    let path = directory.path_of(&member.name);
    ensure!(!directory.has(&member.name), "{path} already exists, and nothing was changed\n\nhint: move it away, or choose another --out");
    let copies = cluster.shared_files(member.kind).into_iter().map(|name| (member.kind.copy_of(&name), shared[&name].clone()));
    for (name, content) in copies.chain(render::files(cluster, member, is_founder, &path)) {
        directory.create(&format!("{}/{name}", member.name), content);
    }
    Ok(())
}

/// Adds the certificate of a member, or of the administrator. A renewal keeps an existing key, so that only one file changes.
fn issue(holder: Option<&Member>, authority: &Authority, options: &Options, directory: &mut Directory) -> Result<()> {
    let stem = holder.map_or_else(|| ADMIN.to_owned(), |member| format!("{}/{}", member.name, member.kind));
    let key_file = format!("{stem}.key");
    let key = if options.renew && directory.has(&key_file) {
        directory.read(&key_file)?
    } else {
        credentials::private_key().inspect(|key| directory.create(&key_file, key.clone()))?
    };
    let certificate = authority.issue(holder, &key, options.days);
    let certificate = certificate.with_context(|| format!("cannot use {}; remove it to get a new key", directory.path_of(&key_file)))?;
    let write = if options.renew { Directory::replace } else { Directory::create };
    write(directory, &format!("{stem}.crt"), certificate);
    Ok(())
}

/// Whether every host is a loopback address or a name of one.
async fn is_local(options: &Options) -> bool {
    for (_, member) in options.members() {
        // Debian resolves a machine's own name to a loopback address.
        if options.nodes.len() == 1 && !cluster::is_address(&member.host) {
            return false;
        }
        let Ok(Ok(mut found)) = tokio::time::timeout(LOOKUP, tokio::net::lookup_host((member.host.as_str(), 0))).await else {
            return false;
        };
        if !found.all(|address| address.ip().is_loopback()) {
            return false;
        }
    }
    true
}

fn installed_bin_dir() -> Result<String> {
    let user = User::from_uid(Uid::effective())?.map_or_else(|| Uid::effective().to_string(), |user| user.name);
    Ok(find_postgresql(&user)?.1.to_string_lossy().into_owned())
}
