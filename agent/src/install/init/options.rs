//! The command line of `quorate init`.

use std::net::IpAddr;

use anyhow::{Context as _, Result};
use clap::{ValueHint, value_parser};
use ipnet::IpNet;

use crate::install::cluster::{Kind, NamedHost, checked_host, checked_name};
use crate::install::directory::absolute;

pub(crate) const DEFAULT_DAYS: u16 = 730;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// The cluster's name.
    #[arg(value_parser = checked_name)]
    pub(super) name: String,

    /// A PostgreSQL node, and the IP address or DNS name at which the others reach it. Repeat it for each node.
    #[arg(long = "node", value_name = "NAME=HOST", value_parser = NamedHost::parse)]
    pub(super) nodes: Vec<NamedHost>,

    /// A Raft voter without PostgreSQL, for a cluster with two nodes.
    #[arg(long = "witness", value_name = "NAME=HOST", value_parser = NamedHost::parse)]
    witnesses: Vec<NamedHost>,

    /// A PgBouncer with a router, which holds clients during a switchover.
    #[arg(long = "router", value_name = "NAME=HOST", value_parser = NamedHost::parse)]
    routers: Vec<NamedHost>,

    /// Remove a member from the cluster in --out. With a new --node, that one joins first.
    #[arg(long, value_name = "NAME", value_parser = checked_name, conflicts_with = "renew")]
    pub(super) remove: Vec<String>,

    /// Replace a member by an empty one of the same name, on a new or reinstalled host.
    #[arg(long, value_name = "NAME=HOST", value_parser = NamedHost::parse, conflicts_with = "renew")]
    pub(super) replace: Option<NamedHost>,

    /// A database for an application, with an owner of the same name and its password file. Repeat it for each database.
    #[arg(long = "database", value_name = "NAME", value_parser = checked_name)]
    pub(super) databases: Vec<String>,

    /// A further DNS name or IP address for the certificates, such as HAProxy's or a virtual IP. Repeat it for each name.
    #[arg(long = "cert-name", value_name = "HOST", value_delimiter = ',', value_parser = checked_host)]
    pub(super) cert_names: Vec<String>,

    /// The seconds after which a dead primary is replaced [default: 10 with Raft and etcd, otherwise 30]
    #[arg(long, value_name = "SECONDS", value_parser = value_parser!(u16).range(5..=3600))]
    pub(super) ttl: Option<u16>,

    /// The directory to write. If it holds this cluster already, the options describe a change [default: ./NAME]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath, value_parser = absolute)]
    pub(super) out: Option<String>,

    /// The parent of each node's directories on its host [default: /var/lib/postgresql/quorate-NAME; --out on loopback addresses]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath, value_parser = absolute)]
    pub(super) data_dir: Option<String>,

    /// The directory of `initdb` on the nodes [default: as on this machine]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath, value_parser = absolute)]
    pub(super) bin_dir: Option<String>,

    /// A network from which clients may log in to the nodes and routers, with TLS and a password. Repeat it for each network.
    #[arg(long = "client-network", value_name = "CIDR", value_delimiter = ',', value_parser = parse_network)]
    pub(super) client_networks: Vec<IpNet>,

    /// An external store instead of embedded Raft, such as `etcd3://a,b,c?protocol=https&cacert=ca.crt`.
    #[arg(long, value_name = "URL")]
    pub(super) store: Option<String>,

    /// Make the server that runs on this machine the first --node. DSN is its superuser's connection string.
    #[arg(long, value_name = "DSN", num_args = 0..=1, default_missing_value = "host=/var/run/postgresql")]
    pub(super) adopt: Option<String>,

    /// Back up with pgBackRest: to a directory that all nodes share, or to `s3://BUCKET/PATH?region=REGION&credentials=FILE`.
    #[arg(long, value_name = "DIR|URL", value_hint = ValueHint::DirPath)]
    pub(super) backup_repo: Option<String>,

    /// Encrypt a new repository with a new key, or with the one in FILE. A recovery needs that key.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, num_args = 0..=1, require_equals = true)]
    #[expect(clippy::option_option, reason = "clap's type for an option with an optional value")]
    pub(super) encrypt: Option<Option<String>>,

    /// Create the cluster from the backups in this repository. It only reads there.
    #[arg(long, value_name = "DIR|URL", value_hint = ValueHint::DirPath, conflicts_with_all = ["adopt", "databases", "ttl"])]
    pub(super) from_backup: Option<String>,

    /// With --from-backup: the name of the former cluster [default: NAME]
    #[arg(long, value_name = "NAME", value_parser = checked_name, requires = "from_backup")]
    pub(super) from_cluster: Option<String>,

    /// With --from-backup: the file with the key of an encrypted repository.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, requires = "from_backup")]
    pub(super) from_key: Option<String>,

    /// With --from-backup: the timeline to recover, if several clusters have archived there [default: that of the former cluster]
    #[arg(long, value_name = "NUMBER", value_parser = value_parser!(u32).range(1..), requires = "from_backup")]
    pub(super) from_timeline: Option<u32>,

    /// With --from-backup: keep the commits up to this time, which needs a zone [default: the end of the archive]
    #[arg(long, value_name = "TIME", requires = "from_backup")]
    pub(super) to_time: Option<String>,

    /// Confirm that the former cluster is permanently gone, so that --backup-repo may be its repository.
    #[arg(long, requires = "backup_repo")]
    pub(super) reuse_repo: bool,

    /// PostgreSQL's port [default: 5432]
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1..))]
    pub(super) pg_port: Option<u16>,

    /// The REST API's port [default: 8008]
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1..))]
    pub(super) rest_port: Option<u16>,

    /// Raft's port [default: 2222]
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1..))]
    pub(super) raft_port: Option<u16>,

    /// Renew all certificates in --out. Name a member as well if its host has changed.
    #[arg(long, conflicts_with_all = ["data_dir", "bin_dir"])]
    pub(super) renew: bool,

    /// Replace the passwords of the superuser, the agents, the REST API and Raft.
    #[arg(long)]
    pub(super) rotate_passwords: bool,

    /// Rebuild a lost directory, with an additional CA. --out must hold each member's /etc/quorate under the member's name.
    #[arg(long)]
    pub(super) rebuild: bool,

    /// How many days new certificates are valid.
    #[arg(long, default_value_t = DEFAULT_DAYS, value_parser = value_parser!(u16).range(1..=3650))]
    pub(super) days: u16,
}

impl Options {
    pub(super) fn members(&self) -> impl Iterator<Item = (Kind, &NamedHost)> {
        let lists = [(Kind::Node, &self.nodes), (Kind::Witness, &self.witnesses), (Kind::Router, &self.routers)];
        lists.into_iter().flat_map(|(kind, list)| list.iter().map(move |member| (kind, member)))
    }

    /// Whether the options describe a change to an existing cluster instead of a new one.
    pub(super) fn needs_a_cluster(&self) -> bool {
        if self.renew || self.rotate_passwords || self.replace.is_some() || !self.remove.is_empty() {
            return true;
        }
        let has_lists = !self.databases.is_empty() || !self.cert_names.is_empty() || !self.client_networks.is_empty();
        let adds_something = self.backup_repo.is_some() || has_lists || self.members().next().is_some();
        adds_something && self.nodes.is_empty() && self.from_backup.is_none()
    }
}

fn parse_network(text: &str) -> Result<IpNet> {
    let parsed = text.trim().parse().or_else(|_| text.trim().parse::<IpAddr>().map(IpNet::from));
    Ok(parsed.context("write a network as in 10.0.0.0/24, or one IP address")?.trunc())
}
