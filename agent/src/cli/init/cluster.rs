//! The description of a cluster, which `cluster.json` keeps between runs. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use anyhow::{Context as _, Result, bail, ensure};
use dcs_core::host_port::Bracketed;
use rustls::pki_types::DnsName;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::repository::{Origin, Repository};
use crate::format::hosts::tolerated_losses;

/// The version of `cluster.json`. Format 2 has only added fields, whose defaults describe a cluster of format 1.
pub(super) const FORMAT: u32 = 2;
pub(super) const CA_CERT: &str = "ca.crt";
/// The name of the administrator's certificate, and the REST API's user.
pub(super) const ADMIN: &str = "admin";
pub(super) const PGBOUNCER_PORT: u16 = 6432;
/// The limit for members, for databases and for certificate names.
const MOST_ITEMS: usize = 100;

#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Cluster {
    pub(super) format: u32,
    pub(super) name: String,
    /// Whether all members are on loopback addresses, and so run where their files are.
    pub(super) is_local: bool,
    pub(super) ports: Ports,
    pub(super) bin_dir: String,
    pub(super) data_dir: Option<String>,
    pub(super) client_networks: Vec<String>,
    /// Absent with embedded Raft.
    pub(super) store: Option<Store>,
    pub(super) adopted: Option<Adopted>,
    pub(super) members: Vec<Member>,
    /// The initial `ttl` in seconds. Absent with Patroni's default.
    #[serde(default)]
    pub(super) ttl: Option<u16>,
    /// Further names and addresses in the certificates of nodes and routers.
    #[serde(default)]
    pub(super) cert_names: Vec<String>,
    #[serde(default)]
    pub(super) databases: Vec<Database>,
    /// Where the cluster's backups go.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) backups: Option<Repository>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) origin: Option<Origin>,
    /// Whether the agent's superuser is another role than the administrator's. Earlier versions gave both the same role.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_agent_superuser: bool,
    /// Whether the cluster began in quorum mode, whose count follows the members. Earlier versions chose mode `on`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_quorum_mode: bool,
}

/// An application's database, and its owner of the same name.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Database {
    pub(super) name: String,
    /// The SCRAM verifier of the owner's password. PgBouncer needs the same one as the server.
    pub(super) verifier: String,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct Ports {
    pub(super) postgresql: u16,
    pub(super) rest: u16,
    pub(super) raft: u16,
}

/// An external store.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Store {
    pub(super) section: String,
    pub(super) namespace: Option<String>,
    /// Without the secrets.
    pub(super) options: Map<String, Value>,
    /// The file of each secret option.
    pub(super) secrets: BTreeMap<String, String>,
    /// The certificates and keys that the options name.
    pub(super) files: Vec<String>,
}

/// The server that existed before the cluster.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Adopted {
    /// Empty once that node has left the cluster.
    pub(super) node: String,
    pub(super) port: u16,
    pub(super) listen_addresses: String,
    pub(super) bin_dir: String,
    pub(super) data_dir: String,
    pub(super) config_dir: String,
    pub(super) socket_dirs: Option<String>,
    /// The parameters for the dynamic configuration.
    pub(super) shared: BTreeMap<String, String>,
    /// The parameters for each node's file.
    pub(super) local: BTreeMap<String, String>,
    pub(super) pg_hba: Vec<String>,
    pub(super) pg_ident: Vec<String>,
    /// Whether `pg_hba` and `pg_ident` are in the dynamic configuration, and not in each node's file.
    #[serde(default)]
    pub(super) has_dynamic_rules: bool,
    pub(super) slots: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Member {
    pub(super) kind: Kind,
    pub(super) name: String,
    pub(super) host: String,
    /// Added to each port, so that members can share a host.
    offset: u16,
    /// Whether a member with a DNS name listens on IPv6 too. Earlier versions wrote `0.0.0.0`, which later edits must still match.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_dual_stack: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Kind {
    Node,
    Witness,
    Router,
}

/// A member on the command line.
#[derive(Clone, Debug)]
pub(super) struct NamedHost {
    pub(super) name: String,
    pub(super) host: String,
}

/// The names of the cluster's PostgreSQL users.
pub(super) struct Roles {
    /// The superuser for people. The others are the agent's.
    pub(super) administrator: &'static str,
    pub(super) superuser: &'static str,
    pub(super) replication: &'static str,
    pub(super) rewind: &'static str,
}

impl Cluster {
    pub(super) fn parse(text: &str) -> Result<Self> {
        let text = text.trim_start_matches('\u{feff}');
        let format = serde_json::from_str::<Value>(text)?["format"].as_u64();
        ensure!(format.is_none_or(|format| (1..=FORMAT.into()).contains(&format)), "a later version of Quorate wrote it; use that version");
        let cluster: Self = serde_json::from_str(text)?;
        cluster.check()?;
        Ok(cluster)
    }

    pub(super) fn to_json(&self) -> Result<String> {
        Ok(serde_json::to_string_pretty(self)? + "\n")
    }

    /// Adds the members that the cluster does not have yet, and returns them.
    pub(super) fn add<'a>(&mut self, wanted: impl Iterator<Item = (Kind, &'a NamedHost)>) -> Result<Vec<Member>> {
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
            let mut new = Member { kind, name: name.clone(), host: host.clone(), offset: 0, is_dual_stack: !is_address(host) };
            while self.members.iter().any(|member| member.has_ports_of(&new)) {
                new.offset += 1;
            }
            self.members.push(new);
            self.check()?;
        }
        Ok(self.members[known..].to_vec())
    }

    /// Removes a member, and returns it.
    pub(super) fn remove(&mut self, name: &str) -> Result<Member> {
        let Some(position) = self.members.iter().position(|member| member.name == name) else {
            let names = Vec::from_iter(self.members.iter().map(|member| member.name.as_str())).join(", ");
            bail!("the cluster has no member `{name}`\n\nhint: its members are {names}");
        };
        if let Some(server) = self.adopted.as_mut().filter(|server| server.node == name) {
            server.node.clear();
        }
        Ok(self.members.remove(position))
    }

    /// Adds the certificate names that the cluster does not have yet.
    pub(super) fn add_cert_names(&mut self, names: &[String]) -> Result<()> {
        for name in names {
            if !self.cert_names.contains(name) {
                self.cert_names.push(name.clone());
                self.check()?;
            }
        }
        Ok(())
    }

    pub(super) fn add_database(&mut self, database: Database) -> Result<()> {
        self.databases.push(database);
        self.check()
    }

    /// Records the present hosts of existing members.
    pub(super) fn relocate<'a>(&mut self, wanted: impl Iterator<Item = (Kind, &'a NamedHost)>) -> Result<()> {
        for (kind, NamedHost { name, host }) in wanted {
            let member = self.members.iter_mut().find(|member| (member.kind, &member.name) == (kind, name));
            let member = member.with_context(|| format!("the cluster has no {kind} `{name}`\n\nhint: omit --renew to add it"))?;
            if member.host != *host {
                member.host.clone_from(host);
                member.is_dual_stack = !is_address(host);
            }
        }
        self.check()
    }

    fn check(&self) -> Result<()> {
        let counts = [("members", self.members.len()), ("databases", self.databases.len()), ("certificate names", self.cert_names.len())];
        for (items, count) in counts {
            ensure!(count <= MOST_ITEMS, "a cluster may have at most {MOST_ITEMS} {items}");
        }
        for name in &self.cert_names {
            checked_host(name).with_context(|| format!("the certificate name {name:?} is invalid"))?;
        }
        self.databases.iter().try_for_each(|database| self.check_database(database))?;
        self.backups.iter().try_for_each(Repository::check)?;
        self.shared_files(Kind::Node).iter().try_for_each(|name| checked_name(name).map(drop))?;
        let (mut slots, mut sockets) = (BTreeMap::new(), BTreeSet::new());
        for member @ Member { kind, name, host, .. } in &self.members {
            checked_name(name).and(checked_host(host)).with_context(|| format!("the {kind} {name:?} is invalid"))?;
            ensure!(*kind != Kind::Witness || self.store.is_none(), "a witness is only for embedded Raft\n\nhint: omit --witness");
            // A replication slot is named after its node in this way.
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

    /// Names and verifiers go into SQL and shell commands.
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

    /// The ports on which the first such member of a host listens.
    pub(super) fn ports_of(&self, kind: Kind) -> Vec<u16> {
        match kind {
            Kind::Node => {
                [self.ports.postgresql, self.ports.rest].into_iter().chain(self.store.is_none().then_some(self.ports.raft)).collect()
            }
            Kind::Witness => vec![self.ports.raft],
            Kind::Router => vec![PGBOUNCER_PORT],
        }
    }

    pub(super) fn of_kind(&self, kind: Kind) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(move |member| member.kind == kind)
    }

    /// The members that run a Raft node.
    pub(super) fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| self.store.is_none() && member.kind != Kind::Router)
    }

    /// How many hosts Raft can lose.
    pub(super) fn tolerated_losses(&self) -> usize {
        let majority = self.voters().count() / 2 + 1;
        tolerated_losses(self.voters().map(|voter| &voter.host), majority).unwrap_or(0)
    }

    /// The `synchronous_node_count` with which the data survives what Raft survives.
    pub(super) fn synchronous_count(&self) -> usize {
        let standbys = self.of_kind(Kind::Node).count().saturating_sub(1);
        self.tolerated_losses().min(standbys).max(1)
    }

    pub(super) fn member(&self, name: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.name == name)
    }

    /// Whether the store renews and expires locks promptly enough for a `ttl` below Patroni's minimum.
    pub(super) fn has_fast_store(&self) -> bool {
        self.store.as_ref().is_none_or(|store| ["etcd", "etcd3"].contains(&store.section.as_str()))
    }

    /// An adopted server's users keep their passwords, so the agent gets users of its own there.
    pub(super) fn roles(&self) -> Roles {
        const OWN: &str = "quorate_superuser";
        if self.adopted.is_some() {
            return Roles { administrator: OWN, superuser: OWN, replication: "quorate_replication", rewind: "quorate_rewind" };
        }
        let superuser = if self.has_agent_superuser { OWN } else { "postgres" };
        Roles { administrator: "postgres", superuser, replication: "replicator", rewind: "rewinder" }
    }

    /// The secret settings that such a member needs, each with its file.
    pub(super) fn secrets(&self, kind: Kind) -> Vec<(String, String)> {
        let password = |section: &str, file: &str| (format!("{section}.password"), format!("{file}.password"));
        let mut secrets = match &self.store {
            None => vec![password("raft", "raft")],
            Some(store) => store.secrets.iter().map(|(option, file)| (format!("{}.{option}", store.section), file.clone())).collect(),
        };
        match kind {
            Kind::Node => {
                secrets.push(password("restapi.authentication", "rest"));
                let of_superuser = if self.has_agent_superuser { "agent" } else { "superuser" };
                secrets.push(password("postgresql.authentication.superuser", of_superuser));
                secrets.extend(["replication", "rewind"].map(|user| password(&format!("postgresql.authentication.{user}"), user)));
                secrets.extend(self.has_agent_superuser.then(|| password("quorate.bootstrap_superuser", "superuser")));
            }
            Kind::Router => secrets.push(password("ctl.authentication", "rest")),
            Kind::Witness => {}
        }
        secrets
    }

    /// The files of which such a member gets a copy.
    pub(super) fn shared_files(&self, kind: Kind) -> Vec<String> {
        let of_store = self.store.iter().flat_map(|store| store.files.clone());
        self.secrets(kind).into_iter().map(|(_, file)| file).chain(of_store).chain([CA_CERT.to_owned()]).collect()
    }

    /// The directory below which `member` writes, unless that is the directory of its configuration.
    pub(super) fn home_of(&self, member: &Member) -> Option<String> {
        let postgres = if self.bin_dir.starts_with("/usr/pgsql-") { "/var/lib/pgsql" } else { "/var/lib/postgresql" };
        match (&self.data_dir, member.kind) {
            (Some(parent), Kind::Node | Kind::Witness) => Some(format!("{parent}/{}", member.name)),
            _ if self.is_local => None,
            (_, Kind::Node) => Some(format!("{postgres}/quorate-{}/{}", self.name, member.name)),
            (_, kind) => Some(format!("/var/lib/quorate-{kind}")),
        }
    }

    /// The data directory of `node`, whose files are written to `path`.
    pub(super) fn data_dir_of(&self, node: &Member, path: &str) -> String {
        match self.adopted_by(node) {
            Some(server) => server.data_dir.clone(),
            None => format!("{}/data", self.home_of(node).as_deref().unwrap_or(path)),
        }
    }

    /// Whether `member` may create the cluster. No other node may create an empty one beside an adopted server or a recovery.
    pub(super) fn is_founder(&self, member: &Member) -> bool {
        if self.origin.is_some() {
            return self.of_kind(Kind::Node).next() == Some(member);
        }
        self.adopted.as_ref().is_none_or(|server| server.node == member.name)
    }

    pub(super) fn adopted_by(&self, member: &Member) -> Option<&Adopted> {
        self.adopted.as_ref().filter(|server| server.node == member.name)
    }
}

impl Member {
    /// Whether the two cannot run at the same time, because they listen on the same port.
    pub(super) fn has_ports_of(&self, other: &Self) -> bool {
        self.host == other.host && self.offset == other.offset && (self.kind == Kind::Router) == (other.kind == Kind::Router)
    }

    pub(super) fn port(&self, first: u16) -> u32 {
        u32::from(first) + u32::from(self.offset)
    }

    pub(super) fn address(&self, first_port: u16) -> String {
        format!("{}:{}", Bracketed(&self.host), self.port(first_port))
    }
}

impl Kind {
    /// The file that its systemd unit reads.
    pub(super) fn configuration(self) -> String {
        if self == Self::Node { "patroni.yml".to_owned() } else { format!("{self}.yml") }
    }

    /// The file in which its agent records that it has been a member. A router keeps no state.
    pub(super) fn member_file(self) -> Option<String> {
        (self != Self::Router).then(|| format!("{self}.member"))
    }

    /// The name of its copy of a shared file. A witness runs as another user than a router in the same `/etc/quorate`.
    pub(super) fn copy_of(self, file: &str) -> String {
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
    pub(super) fn parse(text: &str) -> Result<Self> {
        let (name, host) = text.split_once('=').context("write NAME=HOST, as in n1=10.0.0.1")?;
        Ok(Self { name: checked_name(name)?, host: checked_host(host)? })
    }
}

pub(super) fn checked_name(name: &str) -> Result<String> {
    let is_allowed = |(at, letter): (usize, char)| letter.is_ascii_alphanumeric() || (at > 0 && "-_.".contains(letter));
    ensure!(
        (1..=63).contains(&name.len()) && name.char_indices().all(is_allowed),
        "a name has 1 to 63 ASCII letters, digits, `-`, `_` or `.`, and begins with a letter or digit"
    );
    Ok(name.to_owned())
}

pub(super) fn checked_host(host: &str) -> Result<String> {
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

pub(super) fn is_address(host: &str) -> bool {
    host.parse::<IpAddr>().is_ok()
}
