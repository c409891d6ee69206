//! Chooses the next console commands from PgBouncer's observed and wanted state. The functions are pure.
//!
//! ```text
//!   PAUSE ─► (the hold lasts) ─► RELOAD ─► drop the connections to a lost server ─► RESUME
//! ```
//!
//! A reload aborts server logins, and PgBouncer rejects clients after an aborted login. So every database that a reload affects is paused
//! around it. The entry `*` is paused by a `PAUSE` without a name.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::route::{Address, Route, Routing};
use crate::config::Database;

/// One database of PgBouncer, as observed.
#[derive(Clone, Debug, Default)]
pub(super) struct Pool {
    pub(super) address: Option<Address>,
    pub(super) paused: bool,
    /// The database's `max_db_connections`.
    pub(super) limit: u32,
    /// The database's own `pool_mode`, or an empty string if it has none.
    pub(super) mode: String,
}

pub(super) type Pools = BTreeMap<String, Pool>;
pub(super) type Names = BTreeMap<String, Vec<IpAddr>>;

/// One server connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Server {
    pub(super) id: String,
    pub(super) database: String,
    pub(super) peer: SocketAddr,
    /// Whether the connection predates a reload. It then closes after its transaction.
    pub(super) is_obsolete: bool,
}

/// The result of probing a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Liveness {
    Accepting,
    /// The server has closed its connections. PgBouncer notices this once the client has read the remaining data.
    Stopped,
    Unresponsive,
}

/// The observed state of one PgBouncer process.
#[derive(Debug, Default)]
pub(super) struct Observed {
    /// The databases. The entry `*` has the address of the marker, and counts as paused if all databases are paused.
    pub(super) pools: Pools,
    pub(super) servers: Vec<Server>,
    pub(super) names: Names,
    pub(super) probes: BTreeMap<SocketAddr, Liveness>,
    pub(super) reload_affects_all: bool,
}

impl Observed {
    pub(super) fn address(&self, name: &str) -> Option<&Address> {
        self.pools.get(name)?.address.as_ref()
    }

    pub(super) fn is_paused(&self, name: &str) -> bool {
        self.pools.get(name).is_some_and(|pool| pool.paused)
    }

    /// Whether `server` is connected to `address`. A host name that PgBouncer is resolving again matches any IP address.
    fn leads_to(&self, server: &Server, address: &Address) -> bool {
        let ip = server.peer.ip();
        let is_host = |host: &str| host.parse() == Ok(ip) || self.names.get(host).is_some_and(|ips| ips.is_empty() || ips.contains(&ip));
        server.peer.port() == address.port && address.hosts.split(',').any(is_host)
    }
}

/// The entries of the include file, by name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entries {
    pub(super) by_name: BTreeMap<String, Database>,
    /// A positive checksum of the names and options.
    pub(super) checksum: u32,
}

impl FromIterator<Database> for Entries {
    fn from_iter<I: IntoIterator<Item = Database>>(databases: I) -> Self {
        let by_name: BTreeMap<_, _> = databases.into_iter().map(|database| (database.name.clone(), database)).collect();
        let text: String = by_name.values().flat_map(|database| [&database.name, "=", &database.options, "\n"]).collect();
        Self { checksum: (crc32fast::hash(text.as_bytes()) >> 2) + 1, by_name }
    }
}

/// The wanted state of PgBouncer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wanted<'a> {
    pub(super) entries: &'a Entries,
    /// The name of the file's last entry, which carries the checksum. PgBouncer stops reading at an error, so a loaded marker proves that
    /// the whole file was loaded.
    pub(super) marker: &'a str,
    pub(super) routing: &'a Routing,
}

impl Wanted<'_> {
    /// Returns the address that `entry` should have, or `None` until a primary is known.
    pub(super) fn address(&self, entry: &Database) -> Option<&Address> {
        self.routing.route.as_ref().map(|route| if entry.read_only { &route.replicas } else { &route.primary })
    }

    fn is_held(&self, entry: &Database) -> bool {
        let Routing { hold: Some(hold), route, .. } = self.routing else { return false };
        let stops = |route: &Route| route.replicas == route.primary && hold.requester.as_ref().is_none_or(|member| *member == route.leader);
        !entry.read_only || route.as_ref().is_none_or(stops)
    }

    /// Returns the entries, including the marker, whose wanted version PgBouncer has not loaded.
    pub(super) fn outdated(&self, seen: &Observed) -> BTreeSet<String> {
        let misrouted = self.entries.by_name.values().filter(|entry| self.address(entry) != seen.address(&entry.name));
        let marker = Some(self.marker).filter(|marker| seen.pools.get(*marker).is_none_or(|pool| pool.limit != self.entries.checksum));
        misrouted.map(|entry| entry.name.as_str()).chain(marker).filter(|_| self.routing.route.is_some()).map(str::to_owned).collect()
    }

    /// Returns the server connections of the router's entries. Another database with the address of `*` is attributed to `*`.
    fn servers<'s>(&'s self, seen: &'s Observed) -> impl Iterator<Item = (&'s Database, &'s Server)> {
        seen.servers.iter().filter_map(|server| {
            let any = || self.entries.by_name.get(Database::ANY).filter(|any| seen.address(&any.name) == seen.address(&server.database));
            Some((self.entries.by_name.get(&server.database).or_else(any)?, server))
        })
    }

    /// Returns the connections to servers that were removed from the route, and whether each may lead to a second primary.
    pub(super) fn stranded<'s>(&'s self, seen: &'s Observed, pauses: &Pauses) -> Vec<(&'s Database, &'s Server, bool)> {
        let is_routed = |server: &Server| seen.address(&server.database).is_none_or(|address| seen.leads_to(server, address));
        let is_standby = |server: &Server| self.routing.standbys.iter().any(|standby| seen.leads_to(server, standby));
        let stranded = self.servers(seen).filter(|(_, server)| server.is_obsolete && !is_routed(server));
        stranded.map(|(entry, server)| (entry, server, pauses.moved.contains(&entry.name) && !is_standby(server))).collect()
    }

    /// Whether no connection leads to the server at `address`.
    pub(super) fn is_drained(&self, seen: &Observed, address: &Address) -> bool {
        !self.servers(seen).any(|(entry, server)| {
            seen.leads_to(server, address) || (!server.is_obsolete && self.is_held(entry) && self.address(entry) == Some(address))
        })
    }
}

/// The record of the databases that the router has paused. It is saved before each pause, so that the next router can resume them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Pauses {
    /// The PgBouncer process in which they are paused, if it can be identified.
    pub(super) pgbouncer: Option<String>,
    pub(super) paused: BTreeSet<String>,
    /// The paused databases whose remaining server connections lead to a former primary.
    #[serde(default)]
    pub(super) moved: BTreeSet<String>,
    /// The original value of PgBouncer's `max_db_connections`, which the router lowers while it pauses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) limit: Option<i32>,
}

/// The router's in-memory state for a PgBouncer process, apart from its pauses.
#[derive(Clone, Debug, Default)]
pub(super) struct Progress {
    /// The entries that a reload did not correct. Until the file changes, another reload would only disturb clients.
    pub(super) ignored: BTreeSet<String>,
    /// Whether a pause has failed in this pass.
    pub(super) cannot_pause: bool,
    /// Whether connections were dropped in this pass.
    pub(super) has_dropped: bool,
    /// Whether PgBouncer's certificate files have changed since its last reload.
    pub(super) has_new_certificates: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Pause the entries in `names`. Those in `abandon` are leaving a former primary, so their logins to it are not awaited.
    Pause {
        names: BTreeSet<String>,
        abandon: BTreeSet<String>,
    },
    /// Record that the connections of these paused entries lead to a former primary.
    MarkMoved(BTreeSet<String>),
    Reload,
    Drop(Vec<Server>),
    Resume(BTreeSet<String>),
    /// Remove these pauses from the record, because they are no longer in effect.
    Forget(BTreeSet<String>),
    /// Keep the clients held until the probe of the old primary completes.
    AwaitProbe,
    Done,
}

/// Returns the next step towards the wanted state.
pub(super) fn next(wanted: Wanted<'_>, seen: &Observed, pauses: &Pauses, progress: &Progress) -> Step {
    if let Some(names) = non_empty(pauses.paused.iter().filter(|name| !seen.is_paused(name))) {
        return Step::Forget(names);
    }
    let (entries, due) = (&wanted.entries.by_name, &wanted.outdated(seen) - &progress.ignored);
    let affects_all = progress.has_new_certificates || due.contains(wanted.marker) || (seen.reload_affects_all && !due.is_empty());
    let moves_writes = |name: &&String| due.contains(*name) && entries.get(*name).is_some_and(|entry| !entry.read_only);
    let can_pause = |name: &&String| !progress.cannot_pause && seen.pools.get(*name).is_some_and(|pool| !pool.paused);
    let affected = entries.values().filter(|entry| affects_all || wanted.is_held(entry) || due.contains(&entry.name));
    if let Some(names) = non_empty(affected.map(|entry| &entry.name).filter(can_pause)).filter(|_| !seen.is_paused(Database::ANY)) {
        let former_primary = names.iter().filter(moves_writes).find_map(|name| seen.address(name));
        let abandons = |name: &&String| due.contains(*name) && former_primary.is_some_and(|former| seen.address(name) == Some(former));
        return Step::Pause { abandon: names.iter().filter(abandons).cloned().collect(), names };
    }
    let busy = wanted.servers(seen).map(|(entry, _)| &entry.name).filter(moves_writes);
    if let Some(names) = non_empty(busy.filter(|name| pauses.paused.contains(*name) && !pauses.moved.contains(*name))) {
        return Step::MarkMoved(names);
    }
    if !due.is_empty() || progress.has_new_certificates {
        return Step::Reload;
    }
    let (mut lost, mut undecided) = (Vec::new(), BTreeSet::new());
    for (entry, server, may_write) in wanted.stranded(seen, pauses) {
        // Drop a hung server's connections at once. After a probe, `KILL` would also hit clients that have moved to another replica.
        let is_hung = wanted.routing.hung.iter().any(|address| seen.leads_to(server, address));
        match (seen.probes.get(&server.peer), may_write) {
            _ if is_hung => lost.push(server.clone()),
            (Some(Liveness::Unresponsive), _) | (Some(Liveness::Accepting), true) => lost.push(server.clone()),
            (None, true) => drop(undecided.insert(&entry.name)),
            _ => {}
        }
    }
    if !lost.is_empty() && !progress.has_dropped {
        return Step::Drop(lost);
    }
    let stays_paused = |name: &String| undecided.contains(name) || entries.get(name).is_some_and(|entry| wanted.is_held(entry));
    match non_empty(pauses.paused.iter().filter(|name| !stays_paused(name))) {
        Some(names) => Step::Resume(names),
        None if undecided.is_empty() => Step::Done,
        None => Step::AwaitProbe,
    }
}

fn non_empty<'a>(names: impl Iterator<Item = &'a String>) -> Option<BTreeSet<String>> {
    Some(names.cloned().collect()).filter(|names: &BTreeSet<String>| !names.is_empty())
}

#[cfg(test)]
mod tests;
