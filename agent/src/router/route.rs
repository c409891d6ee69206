//! Decides where clients go, and whether they are held. Pure: time is an argument.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use dcs_core::model::{ClusterView, Member, MemberName, Role};
use ha_engine::endpoint::ConnUrl;
use ha_engine::ports::MISSING_WAL;
use tokio::time::Instant;

/// How long a new router keeps the pause of its predecessor while it learns the state of the cluster.
const INHERITED: Duration = Duration::from_secs(2);
/// The longest DNS name.
const MAX_HOST: usize = 253;
/// The most replicas in one entry.
const MAX_REPLICAS: usize = 16;

/// The address of one server, or of several with the same port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Address {
    /// Separated by commas.
    pub(super) hosts: String,
    pub(super) port: u16,
}

impl Address {
    /// The published address of `member`. Anything but one host name or IP address is refused, because it goes into PgBouncer's
    /// configuration.
    pub(super) fn of(member: &Member) -> Option<Self> {
        let ConnUrl { host, port, .. } = ConnUrl::parse(member.record.conn_url.as_deref()?)?;
        let is_plain = host.chars().all(|letter| letter.is_ascii_alphanumeric() || matches!(letter, '.' | '-' | '_' | ':'));
        (is_plain && (1..=MAX_HOST).contains(&host.len()) && port != 0).then_some(Self { hosts: host, port })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "host={} port={}", self.hosts, self.port)
    }
}

/// Where clients go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) leader: MemberName,
    pub(super) primary: Address,
    /// The primary's address if no replica is usable.
    pub(super) replicas: Address,
}

/// What a member's agent has said.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Heard {
    /// The first request has not ended.
    NotYet,
    /// It is unreachable, refuses the router, or is Patroni.
    Nothing,
    /// Whether it runs a primary, and the hold that it requests.
    Report { serving: bool, hold: Option<Request> },
}

/// An agent's request for a hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) id: u64,
    pub(super) drain_by: Instant,
    pub(super) until: Instant,
}

pub(super) type Reports = BTreeMap<MemberName, Heard>;

/// A leased pause.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Hold {
    /// Who requested it, and its ID there; `None` for a pause of the previous router process.
    pub(super) request: Option<(MemberName, u64)>,
    pub(super) drain_by: Instant,
    pub(super) until: Instant,
}

/// What PgBouncer should be doing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Routing {
    /// The last leader that accepted writes. It stays while there is no other.
    pub(super) route: Option<Route>,
    pub(super) hold: Option<Hold>,
}

impl Routing {
    pub(super) fn at_start(inherits_a_pause: bool, now: Instant) -> Self {
        Self { route: None, hold: inherits_a_pause.then(|| Hold { request: None, drain_by: now, until: now + INHERITED }) }
    }

    /// The routing after `view`, the last one that could be loaded, and `reports`.
    pub(super) fn next(&self, view: &ClusterView, reports: &Reports, now: Instant) -> Self {
        let ready = route_of(view, reports);
        let is_over = |hold: &Hold| match (&ready, &hold.request) {
            _ if now >= hold.until => true,
            (None, _) => false,
            // The member key of a stopping primary is stale, so only its agent can withdraw the hold.
            (Some(route), Some((member, _))) if route.leader == *member => matches!(reports.get(member), Some(Heard::Report { .. })),
            (Some(_), _) => true,
        };
        let kept = self.hold.clone().filter(|hold| !is_over(hold));
        let route = ready.or_else(|| self.route.clone());
        let requested = route.iter().map(|route| &route.leader).chain(view.leader_name()).find_map(|member| match reports.get(member)? {
            Heard::Report { hold: Some(Request { id, drain_by, until }), .. } if now < *until => {
                Some(Hold { request: Some((member.clone(), *id)), drain_by: *drain_by, until: *until })
            }
            _ => None,
        });
        Self { route, hold: requested.or(kept) }
    }
}

/// The route to the lock holder, if it accepts writes.
fn route_of(view: &ClusterView, reports: &Reports) -> Option<Route> {
    let leader = view.leader_member()?;
    let serving = match reports.get(&leader.name) {
        Some(Heard::Report { serving, .. }) => *serving,
        Some(Heard::NotYet) => false,
        Some(Heard::Nothing) | None => {
            leader.record.is_running() && matches!(leader.record.role(), Some(Role::Primary | Role::StandbyLeader))
        }
    };
    let primary = Address::of(leader).filter(|_| serving)?;
    Some(Route { leader: leader.name.clone(), replicas: replicas(view, &leader.name).unwrap_or_else(|| primary.clone()), primary })
}

/// The running replicas that can catch up and lack `noloadbalance`. An entry of PgBouncer has one port, so those with the most common port
/// are chosen.
fn replicas(view: &ClusterView, leader: &MemberName) -> Option<Address> {
    let is_usable = |member: &&Member| {
        let record = &member.record;
        let serves = record.is_running() && !record.other.contains_key(MISSING_WAL);
        member.name != *leader && serves && record.role() == Some(Role::Replica) && !record.tags.noloadbalance()
    };
    let mut by_port: BTreeMap<u16, Vec<String>> = BTreeMap::new();
    for address in view.members.iter().filter(is_usable).filter_map(Address::of) {
        by_port.entry(address.port).or_default().push(address.hosts);
    }
    let (port, mut hosts) = by_port.into_iter().max_by_key(|(_, hosts)| hosts.len())?;
    hosts.truncate(MAX_REPLICAS);
    Some(Address { hosts: hosts.join(","), port })
}

#[cfg(test)]
mod tests;
