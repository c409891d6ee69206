//! The description of a cluster, which is stored in `cluster.json` between runs. No I/O.

pub(super) mod aws;
pub(super) mod pending;
pub(super) mod repository;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use anyhow::{Context as _, Result, bail, ensure};
use dcs_core::host_port::Bracketed;
use ipnet::IpNet;
use rustls::pki_types::DnsName;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use self::pending::Pending;
use self::repository::{Origin, Repository};
use crate::format::hosts::tolerated_losses;
use crate::install::directory::parse_versioned;

/// The format version of `cluster.json`. Each version has only added fields, whose defaults describe a cluster of the previous version.
pub(in crate::install) const FORMAT: u32 = 3;
pub(in crate::install) const CA_CERT: &str = "ca.crt";
/// The directory with the user's custom settings.
pub(in crate::install) const SETTINGS: &str = "settings";
/// The name of the administrator's certificate, and the REST API's user.
pub(in crate::install) const ADMIN: &str = "admin";
pub(in crate::install) const PGBOUNCER_PORT: u16 = 6432;
/// Patroni's default `ttl`, in seconds.
pub(in crate::install) const DEFAULT_TTL: u16 = 30;
/// The maximum number of members, of databases, of client networks and of certificate names.
const MAX_ITEMS: usize = 100;

#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(in crate::install) struct Cluster {
    pub(in crate::install) format: u32,
    pub(in crate::install) name: String,
    /// Whether all members have loopback addresses. They then run on this machine, directly from their generated directories.
    pub(in crate::install) is_local: bool,
    pub(in crate::install) ports: Ports,
    pub(in crate::install) bin_dir: String,
    pub(in crate::install) data_dir: Option<String>,
    pub(in crate::install) client_networks: Vec<String>,
    /// The external store. `None` with embedded Raft.
    pub(in crate::install) store: Option<Store>,
    pub(in crate::install) adopted: Option<Adopted>,
    pub(in crate::install) members: Vec<Member>,
    /// The initial `ttl` in seconds. `None` means Patroni's default.
    #[serde(default)]
    pub(in crate::install) ttl: Option<u16>,
    /// The `ttl` that `quorate deploy` last found in the dynamic configuration, if it differs from the initial one.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(in crate::install) observed_ttl: Option<u16>,
    /// Additional names and addresses in the certificates of nodes and routers.
    #[serde(default)]
    pub(in crate::install) cert_names: Vec<String>,
    #[serde(default)]
    pub(in crate::install) databases: Vec<Database>,
    /// The repository for the cluster's backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::install) backups: Option<Repository>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::install) origin: Option<Origin>,
    /// The current and former repositories that are encrypted with the cluster's key.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(in crate::install) encrypted_repositories: Vec<Repository>,
    /// Whether the agent has a superuser role separate from the administrator's. Earlier versions used one role for both.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(in crate::install) has_agent_superuser: bool,
    /// Whether the cluster was created in quorum mode, with a standby count derived from the members. Earlier versions used mode `on`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(in crate::install) has_quorum_mode: bool,
    /// Whether `quoratectl` uses strict exit statuses. Off for older clusters, whose scripts may rely on the lenient ones.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(in crate::install) is_strict: bool,
    /// A random ID for each version of the members' files, oldest first. A copy of the directory that lacks a host's revision is outdated.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(in crate::install) revisions: Vec<String>,
    /// The members that have been removed or replaced.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(in crate::install) former_members: Vec<Identity>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(in crate::install) pending: Pending,
}

/// An application's database, and its owner role of the same name.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(in crate::install) struct Database {
    pub(in crate::install) name: String,
    /// The SCRAM verifier of the owner's password. PgBouncer needs the same verifier as the server.
    pub(in crate::install) verifier: String,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(in crate::install) struct Ports {
    pub(in crate::install) postgresql: u16,
    pub(in crate::install) rest: u16,
    pub(in crate::install) raft: u16,
}

/// An external store.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(in crate::install) struct Store {
    pub(in crate::install) section: String,
    pub(in crate::install) namespace: Option<String>,
    /// The store's options, without the secret ones.
    pub(in crate::install) options: Map<String, Value>,
    /// The file name for each secret option.
    pub(in crate::install) secrets: BTreeMap<String, String>,
    /// The certificate and key files that the options refer to.
    pub(in crate::install) files: Vec<String>,
}

/// The server that existed before the cluster.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(in crate::install) struct Adopted {
    /// The name of the node that the server becomes. Earlier versions cleared it when that node left.
    pub(in crate::install) node: String,
    pub(in crate::install) port: u16,
    pub(in crate::install) listen_addresses: String,
    pub(in crate::install) bin_dir: String,
    pub(in crate::install) data_dir: String,
    pub(in crate::install) config_dir: String,
    pub(in crate::install) socket_dirs: Option<String>,
    /// The parameters for the dynamic configuration.
    pub(in crate::install) shared: BTreeMap<String, String>,
    /// The parameters for each node's configuration file.
    pub(in crate::install) local: BTreeMap<String, String>,
    pub(in crate::install) pg_hba: Vec<String>,
    pub(in crate::install) pg_ident: Vec<String>,
    /// Whether `pg_hba` and `pg_ident` are in the dynamic configuration, and not in each node's file.
    #[serde(default)]
    pub(in crate::install) has_dynamic_rules: bool,
    pub(in crate::install) slots: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(in crate::install) struct Member {
    pub(in crate::install) kind: Kind,
    pub(in crate::install) name: String,
    pub(in crate::install) host: String,
    /// The number added to each port, so that members can share a host.
    offset: u16,
    /// Whether a member with a DNS name listens on IPv6 too. Earlier versions wrote `0.0.0.0`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(in crate::install) is_dual_stack: bool,
    /// A random ID that distinguishes members of the same name. Empty for a member added before format 3.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(in crate::install) id: String,
    /// The sequence number of the run that added the member. The initial members have 0.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(in crate::install) batch: u32,
    /// Whether the member may bootstrap the cluster.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(in crate::install) is_founder: bool,
    /// This field and `data_dir` override the cluster's directories for this member.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(in crate::install) bin_dir: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(in crate::install) data_dir: Option<String>,
}

/// Identifies a member among all members that the cluster has ever had.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(in crate::install) struct Identity {
    pub(in crate::install) kind: Kind,
    pub(in crate::install) name: String,
    pub(in crate::install) id: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(in crate::install) enum Kind {
    Node,
    Witness,
    Router,
}

/// A member on the command line.
#[derive(Clone, Debug)]
pub(in crate::install) struct NamedHost {
    pub(in crate::install) name: String,
    pub(in crate::install) host: String,
}

/// The names of the cluster's PostgreSQL users.
pub(in crate::install) struct Roles {
    /// The superuser for administrators. The other roles are used by the agent.
    pub(in crate::install) administrator: &'static str,
    pub(in crate::install) superuser: &'static str,
    pub(in crate::install) replication: &'static str,
    pub(in crate::install) rewind: &'static str,
}

impl Cluster {
    pub(in crate::install) fn parse(text: &str) -> Result<Self> {
        let cluster: Self = parse_versioned(text, FORMAT)?;
        cluster.check()?;
        Ok(cluster)
    }

    /// Adds the members that the cluster does not have yet, and returns them.
    pub(in crate::install) fn add<'a>(&mut self, wanted: impl Iterator<Item = (Kind, &'a NamedHost)>) -> Result<&mut [Member]> {
        let known = self.members.len();
        for (kind, NamedHost { name, host }) in wanted {
            if let Some(member) = self.members[..known].iter().find(|member| member.name == *name) {
                ensure!(
                    (member.kind, &member.host) == (kind, host),
                    "`{name}` is already a {} at {}\n\nhint: choose another name, pass --replace for a new host, or --renew for a new address",
                    member.kind,
                    member.host
                );
                continue;
            }
            ensure!(name != SETTINGS, "`{name}` is the directory of your own settings\n\nhint: choose another name");
            let mut new = Member::new(kind, name, host);
            while self.members.iter().any(|member| member.shares_ports_with(&new)) {
                new.offset += 1;
            }
            self.members.push(new);
            self.check()?;
        }
        Ok(&mut self.members[known..])
    }

    /// Removes a member, and returns it.
    pub(in crate::install) fn remove(&mut self, name: &str) -> Result<Member> {
        let Some(position) = self.members.iter().position(|member| member.name == name) else {
            let names = Vec::from_iter(self.members.iter().map(|member| member.name.as_str())).join(", ");
            bail!("the cluster has no member `{name}`\n\nhint: its members are {names}");
        };
        Ok(self.members.remove(position))
    }

    /// Adds the certificate names that the cluster does not have yet.
    pub(in crate::install) fn add_cert_names(&mut self, names: &[String]) -> Result<()> {
        for name in names {
            if !self.cert_names.contains(name) {
                self.cert_names.push(name.clone());
                self.check()?;
            }
        }
        Ok(())
    }

    /// Adds the client networks that the cluster does not have yet. Marks them as pending, so that `deploy` adds their access rules.
    pub(in crate::install) fn add_client_networks(&mut self, networks: &[IpNet]) -> Result<()> {
        for network in networks.iter().map(ToString::to_string) {
            if !self.client_networks.contains(&network) {
                self.client_networks.push(network.clone());
                self.pending.networks.insert(network);
                ensure!(self.client_networks.len() <= MAX_ITEMS, "a cluster may have at most {MAX_ITEMS} client networks");
            }
        }
        Ok(())
    }

    pub(in crate::install) fn add_database(&mut self, database: Database) -> Result<()> {
        self.databases.push(database);
        self.check()
    }

    /// Updates the hosts of existing members, and marks those that have moved.
    pub(in crate::install) fn relocate<'a>(&mut self, wanted: impl Iterator<Item = (Kind, &'a NamedHost)>) -> Result<()> {
        for (kind, NamedHost { name, host }) in wanted {
            let member = self.members.iter_mut().find(|member| (member.kind, &member.name) == (kind, name));
            let member = member.with_context(|| format!("the cluster has no {kind} `{name}`\n\nhint: omit --renew to add it"))?;
            if member.host != *host {
                member.host.clone_from(host);
                member.is_dual_stack = !is_address(host);
                self.pending.moved.insert(name.clone());
            }
        }
        self.check()
    }

    fn check(&self) -> Result<()> {
        let counts = [("members", self.members.len()), ("databases", self.databases.len()), ("certificate names", self.cert_names.len())];
        for (items, count) in counts {
            ensure!(count <= MAX_ITEMS, "a cluster may have at most {MAX_ITEMS} {items}");
        }
        for name in &self.cert_names {
            checked_host(name).with_context(|| format!("the certificate name {name:?} is invalid"))?;
        }
        self.databases.iter().try_for_each(|database| self.check_database(database))?;
        self.backups.iter().try_for_each(Repository::check)?;
        self.shared_files(Kind::Node).iter().try_for_each(|name| checked_name(name).map(drop))?;
        for Member { kind, name, host, .. } in &self.pending.leaving {
            checked_name(name).and(checked_host(host)).with_context(|| format!("the leaving {kind} {name:?} is invalid"))?;
        }
        let (mut slots, mut sockets) = (BTreeMap::new(), BTreeSet::new());
        for member @ Member { kind, name, host, .. } in &self.members {
            checked_name(name).and(checked_host(host)).with_context(|| format!("the {kind} {name:?} is invalid"))?;
            ensure!(*kind != Kind::Witness || self.store.is_none(), "a witness is only for embedded Raft\n\nhint: omit --witness");
            // The name of a node's replication slot is derived in the same way, and must be unique.
            if let Some(other) = slots.insert(name.to_lowercase().replace(['-', '.'], "_"), name) {
                bail!("the names `{other}` and `{name}` must differ in more than case and punctuation");
            }
            ensure!(
                host.parse::<IpAddr>().ok().is_none_or(|address| address.is_loopback() == self.is_local),
                "members on loopback addresses and on other hosts cannot reach each other, and `{name}` is at {host}\n\n\
                 hint: use each host's network address"
            );
            ensure!(
                self.is_local || self.of_kind(*kind).filter(|other| other.host == *host).count() == 1,
                "{host} can run only one {kind}\n\nhint: for a trial on one machine, use 127.0.1.1, 127.0.1.2 and so on"
            );
            for port in self.ports_of(*kind).into_iter().map(|port| member.port(port)) {
                ensure!(
                    u16::try_from(port).is_ok() && sockets.insert((host, port)),
                    "`{name}` cannot have port {port} on {host}\n\nhint: choose another --pg-port, --rest-port or --raft-port"
                );
            }
        }
        Ok(())
    }

    /// Validates a database's name and verifier, because both are embedded in SQL and shell commands.
    fn check_database(&self, Database { name, verifier }: &Database) -> Result<()> {
        checked_name(name).with_context(|| format!("the database {name:?} is invalid"))?;
        let Roles { superuser, replication, rewind, .. } = self.roles();
        let reserved = [superuser, replication, rewind, "postgres", "template0", "template1", "public", "none", "pgbouncer"];
        ensure!(
            !reserved.contains(&name.as_str()) && !name.starts_with("pg_"),
            "`{name}` is a reserved name of a database or user\n\nhint: choose another --database"
        );
        let is_scram = verifier.chars().all(|letter| letter.is_ascii_alphanumeric() || "-$:+/=".contains(letter));
        ensure!(is_scram, "the password of `{name}` is not a SCRAM verifier");
        Ok(())
    }

    /// Returns the ports on which a member of this `kind` listens, before its offset is added.
    pub(in crate::install) fn ports_of(&self, kind: Kind) -> Vec<u16> {
        match kind {
            Kind::Node => {
                [self.ports.postgresql, self.ports.rest].into_iter().chain(self.store.is_none().then_some(self.ports.raft)).collect()
            }
            Kind::Witness => vec![self.ports.raft],
            Kind::Router => vec![PGBOUNCER_PORT],
        }
    }

    pub(in crate::install) fn of_kind(&self, kind: Kind) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(move |member| member.kind == kind)
    }

    pub(in crate::install) fn has_router(&self) -> bool {
        self.of_kind(Kind::Router).next().is_some()
    }

    /// Returns the cluster's last known `ttl`, in seconds.
    pub(in crate::install) fn current_ttl(&self) -> u16 {
        self.observed_ttl.or(self.ttl).unwrap_or(DEFAULT_TTL)
    }

    /// Returns the members that run a Raft node.
    pub(in crate::install) fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| self.is_voter(member))
    }

    pub(in crate::install) fn is_voter(&self, member: &Member) -> bool {
        self.store.is_none() && member.kind != Kind::Router
    }

    pub(in crate::install) fn raft_address(&self, member: &Member) -> String {
        member.address(self.ports.raft)
    }

    /// Returns the leaving member that must stop before `new` can start, because it has the same name or ports.
    pub(in crate::install) fn predecessor_of(&self, new: &Member) -> Option<&Member> {
        self.pending.leaving.iter().find(|old| old.name == new.name || old.shares_ports_with(new))
    }

    /// Returns the Raft addresses for the configuration of `member`. The most recently added voters do not list each other, because
    /// together they could form a second cluster.
    pub(in crate::install) fn partners_of(&self, member: &Member) -> Vec<String> {
        let newest = self.members.iter().map(|member| member.batch).max().filter(|batch| *batch > 0);
        let is_newest = |voter: &Member| Some(voter.batch) == newest;
        let is_every_voter_new = self.voters().all(is_newest);
        // A replacement starts after the former voters have left, so it must join through the other new voters.
        let lists_all = !self.is_voter(member) || !is_newest(member) || (is_every_voter_new && self.predecessor_of(member).is_some());
        let listed = self.voters().filter(|voter| lists_all || !is_newest(voter) || *voter == member);
        self.raft_addresses(listed.chain(self.pending.leaving.iter().filter(|_| is_every_voter_new)))
    }

    /// Returns the Raft addresses of all members, including those that are still leaving.
    pub(in crate::install) fn all_partners(&self) -> Vec<String> {
        self.raft_addresses(self.members.iter().chain(&self.pending.leaving))
    }

    fn raft_addresses<'a>(&self, members: impl Iterator<Item = &'a Member>) -> Vec<String> {
        let mut seen = BTreeSet::new();
        let addresses = members.filter(|member| self.is_voter(member)).map(|voter| self.raft_address(voter));
        addresses.filter(|address| seen.insert(address.clone())).collect()
    }

    /// Returns how many hosts can fail without Raft losing its majority.
    pub(in crate::install) fn tolerated_losses(&self) -> usize {
        let majority = self.voters().count() / 2 + 1;
        tolerated_losses(self.voters().map(|voter| &voter.host), majority).unwrap_or(0)
    }

    /// Returns the `synchronous_node_count` with which the data survives as many host failures as Raft does.
    pub(in crate::install) fn synchronous_count(&self) -> usize {
        let standbys = self.of_kind(Kind::Node).count().saturating_sub(1);
        self.tolerated_losses().min(standbys).max(1)
    }

    pub(in crate::install) fn member(&self, name: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.name == name)
    }

    /// Whether the store renews and expires locks promptly enough for a `ttl` below Patroni's minimum.
    pub(in crate::install) fn has_fast_store(&self) -> bool {
        self.store.as_ref().is_none_or(|store| ["etcd", "etcd3"].contains(&store.section.as_str()))
    }

    /// Returns the role names. An adopted server's users keep their passwords, so the agent gets separate users there.
    pub(in crate::install) fn roles(&self) -> Roles {
        const AGENT_SUPERUSER: &str = "quorate_superuser";
        if self.adopted.is_some() {
            return Roles {
                administrator: AGENT_SUPERUSER,
                superuser: AGENT_SUPERUSER,
                replication: "quorate_replication",
                rewind: "quorate_rewind",
            };
        }
        let superuser = if self.has_agent_superuser { AGENT_SUPERUSER } else { "postgres" };
        Roles { administrator: "postgres", superuser, replication: "replicator", rewind: "rewinder" }
    }

    /// Returns the key and file name of each secret setting that a member of this `kind` needs.
    pub(in crate::install) fn secrets(&self, kind: Kind) -> Vec<(String, String)> {
        let password = |section: &str, file: &str| (format!("{section}.password"), format!("{file}.password"));
        let mut secrets = match &self.store {
            None => vec![password("raft", "raft")],
            Some(store) => store.secrets.iter().map(|(option, file)| (format!("{}.{option}", store.section), file.clone())).collect(),
        };
        match kind {
            Kind::Node => {
                secrets.push(password("restapi.authentication", "rest"));
                let superuser_file = if self.has_agent_superuser { "agent" } else { "superuser" };
                secrets.push(password("postgresql.authentication.superuser", superuser_file));
                secrets.extend(["replication", "rewind"].map(|user| password(&format!("postgresql.authentication.{user}"), user)));
                secrets.extend(self.has_agent_superuser.then(|| password("quorate.bootstrap_superuser", "superuser")));
            }
            Kind::Router => secrets.push(password("ctl.authentication", "rest")),
            Kind::Witness => {}
        }
        secrets
    }

    /// Returns the shared files that are copied to each member of this `kind`.
    pub(in crate::install) fn shared_files(&self, kind: Kind) -> Vec<String> {
        let store_files = self.store.iter().flat_map(|store| store.files.clone());
        self.secrets(kind).into_iter().map(|(_, file)| file).chain(store_files).chain([CA_CERT.to_owned()]).collect()
    }

    pub(in crate::install) fn encrypts_backups(&self) -> bool {
        self.backups
            .as_ref()
            .is_some_and(|repository| self.encrypted_repositories.iter().any(|encrypted| encrypted.may_be_same_as(repository)))
    }

    /// Returns the parent of the directories that `member` writes to, or `None` if it writes to the directory of its configuration.
    pub(in crate::install) fn home_of(&self, member: &Member) -> Option<String> {
        let postgres = if self.bin_dir_of(member).starts_with("/usr/pgsql-") { "/var/lib/pgsql" } else { "/var/lib/postgresql" };
        match (member.data_dir.as_ref().or(self.data_dir.as_ref()), member.kind) {
            (Some(parent), Kind::Node | Kind::Witness) => Some(format!("{parent}/{}", member.name)),
            _ if self.is_local => None,
            (_, Kind::Node) => Some(format!("{postgres}/quorate-{}/{}", self.name, member.name)),
            (_, kind) => Some(format!("/var/lib/quorate-{kind}")),
        }
    }

    /// Returns the data directory of `node`. `path` is the directory of its generated files.
    pub(in crate::install) fn data_dir_of(&self, node: &Member, path: &str) -> String {
        match self.adopted_by(node) {
            Some(server) => server.data_dir.clone(),
            None => format!("{}/data", self.home_of(node).as_deref().unwrap_or(path)),
        }
    }

    pub(in crate::install) fn bin_dir_of<'a>(&'a self, node: &'a Member) -> &'a str {
        node.bin_dir.as_ref().unwrap_or(&self.bin_dir)
    }

    pub(in crate::install) fn adopted_by(&self, member: &Member) -> Option<&Adopted> {
        // A replacement has the same name, but a later batch.
        self.adopted.as_ref().filter(|server| server.node == member.name && member.batch == 0)
    }
}

impl Adopted {
    /// Returns the server's first socket directory, if that is an absolute path.
    pub(in crate::install) fn socket_dir(&self) -> Option<&str> {
        self.socket_dirs.as_ref()?.split(',').next().map(str::trim).filter(|first| first.starts_with('/'))
    }
}

impl Member {
    fn new(kind: Kind, name: &str, host: &str) -> Self {
        Self {
            kind,
            name: name.to_owned(),
            host: host.to_owned(),
            offset: 0,
            is_dual_stack: !is_address(host),
            id: random_id(),
            batch: 0,
            is_founder: false,
            bin_dir: None,
            data_dir: None,
        }
    }

    pub(in crate::install) fn identity(&self) -> Identity {
        Identity { kind: self.kind, name: self.name.clone(), id: self.id.clone() }
    }

    /// Whether the two members listen on the same port, and so cannot run at the same time.
    pub(in crate::install) fn shares_ports_with(&self, other: &Self) -> bool {
        self.host == other.host && self.offset == other.offset && (self.kind == Kind::Router) == (other.kind == Kind::Router)
    }

    pub(in crate::install) fn port(&self, first_port: u16) -> u32 {
        u32::from(first_port) + u32::from(self.offset)
    }

    pub(in crate::install) fn address(&self, first_port: u16) -> String {
        format!("{}:{}", Bracketed(&self.host), self.port(first_port))
    }
}

impl Kind {
    /// Returns the name of the configuration file that the member's systemd unit reads.
    pub(in crate::install) fn configuration(self) -> String {
        if self == Self::Node { "patroni.yml".to_owned() } else { format!("{self}.yml") }
    }

    /// Returns the name of the file in which the member records that it has joined. A router keeps no state.
    pub(in crate::install) fn member_file(self) -> Option<String> {
        (self != Self::Router).then(|| format!("{self}.member"))
    }

    /// Returns the name of the member's copy of a shared file. A witness needs separate copies, because it may share `/etc/quorate`
    /// with a router that runs as another user.
    pub(in crate::install) fn copy_of(self, file: &str) -> String {
        if self == Self::Witness { format!("witness-{file}") } else { file.to_owned() }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Node => "node",
            Self::Witness => "witness",
            Self::Router => "router",
        })
    }
}

impl NamedHost {
    pub(in crate::install) fn parse(text: &str) -> Result<Self> {
        let (name, host) = text.split_once('=').context("write NAME=HOST, as in n1=10.0.0.1")?;
        Ok(Self { name: checked_name(name)?, host: checked_host(host)? })
    }
}

pub(in crate::install) fn random_id() -> String {
    format!("{:016x}", fastrand::u64(..))
}

pub(in crate::install) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

pub(in crate::install) fn checked_name(name: &str) -> Result<String> {
    let is_allowed = |(at, letter): (usize, char)| letter.is_ascii_alphanumeric() || (at > 0 && "-_.".contains(letter));
    ensure!(
        (1..=63).contains(&name.len()) && name.char_indices().all(is_allowed),
        "a name has 1 to 63 ASCII letters, digits, `-`, `_` or `.`, and begins with a letter or digit"
    );
    Ok(name.to_owned())
}

pub(in crate::install) fn checked_host(host: &str) -> Result<String> {
    if let Ok(address) = host.strip_prefix('[').and_then(|inner| inner.strip_suffix(']')).unwrap_or(host).parse::<IpAddr>() {
        ensure!(!address.is_unspecified() && !address.is_multicast(), "other members cannot connect to {address}; name the host itself");
        return Ok(address.to_canonical().to_string());
    }
    ensure!(
        DnsName::try_from(host).is_ok(),
        "a host is an IP address or a DNS name; set ports with --pg-port, --rest-port and --raft-port"
    );
    let name = host.trim_end_matches('.').to_ascii_lowercase();
    Ok(if name == "localhost" { "127.0.0.1".to_owned() } else { name })
}

pub(in crate::install) fn is_address(host: &str) -> bool {
    host.parse::<IpAddr>().is_ok()
}
