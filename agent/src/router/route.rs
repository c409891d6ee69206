//! Decides where clients are routed, and whether they are held. The functions are pure, and take the time as an argument.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use dcs_core::model::{ClusterView, Member, MemberName, Role};
use ha_engine::endpoint::ConnUrl;
use ha_engine::ports::MISSING_WAL;
use tokio::time::Instant;

use crate::format::router::{Reads, server_name};

/// How long a new router keeps the pause of its predecessor while it learns the state of the cluster.
const INHERITED_HOLD: Duration = Duration::from_secs(2);
/// How long a replica must be usable before it is added back to the route. Each change of the route closes server connections.
const PROBATION: Duration = Duration::from_secs(2);
/// The maximum length of a DNS name.
const MAX_HOST: usize = 253;
/// The maximum number of replicas in one entry.
const MAX_REPLICAS: usize = 16;

/// The address of one server, or of several with the same port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Address {
    /// The host names or IP addresses, separated by commas.
    pub(super) hosts: String,
    pub(super) port: u16,
}

impl Address {
    /// Returns the published address of `member`. Accepts only a single host name or IP address, because the text is written to
    /// PgBouncer's configuration.
    pub(super) fn of(member: &Member) -> Option<Self> {
        let ConnUrl { host, port, .. } = ConnUrl::parse(member.record.conn_url.as_deref()?)?;
        let is_plain = host.chars().all(|letter| letter.is_ascii_alphanumeric() || matches!(letter, '.' | '-' | '_' | ':'));
        (is_plain && (1..=MAX_HOST).contains(&host.len()) && port != 0).then_some(Self { hosts: host, port })
    }

    /// Returns `HOST:PORT` for each server.
    pub(super) fn servers(&self) -> impl Iterator<Item = String> {
        self.hosts.split(',').map(|host| server_name(host, self.port))
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "host={} port={}", self.hosts, self.port)
    }
}

/// The servers that clients are routed to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) leader: MemberName,
    pub(super) primary: Address,
    /// The usable replicas, or the primary if there is none.
    pub(super) replicas: Address,
}

/// The latest status that the router has from a member's agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AgentStatus {
    /// The first request has not completed.
    Pending,
    /// There is no report: the agent is restarting, has never been reachable, refuses the router, or is Patroni.
    NoReport,
    /// The agent has stopped responding.
    Unresponsive,
    /// The agent's report: whether it runs a primary, whether its server can serve reads (only if the router asks), whether the server
    /// hangs, and the hold that it requests.
    Report { serving: bool, readable: Option<bool>, hung: bool, hold: Option<Request> },
}

/// An agent's request for a hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) id: u64,
    pub(super) drain_by: Instant,
    pub(super) until: Instant,
}

pub(super) type Reports = BTreeMap<MemberName, AgentStatus>;

/// A pause of the clients that expires at `until`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Hold {
    /// The member that requested the hold. `None` for a pause inherited from the previous router process.
    pub(super) requester: Option<MemberName>,
    pub(super) until: Instant,
}

/// A member that is waiting for its connections to close before it stops.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Drain {
    pub(super) member: MemberName,
    pub(super) address: Address,
    /// The ID of the member's hold request.
    pub(super) id: u64,
    pub(super) deadline: Instant,
}

/// The wanted routing state of PgBouncer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Routing {
    /// The route to the last leader that accepted writes, or to its successor during a hold. It is kept until there is a new one.
    pub(super) route: Option<Route>,
    pub(super) hold: Option<Hold>,
    pub(super) drains: Vec<Drain>,
    /// The members that are known not to run a primary.
    pub(super) standbys: Vec<Address>,
    /// The members whose agents report a hang.
    pub(super) hung: Vec<Address>,
    /// Whether PgBouncer is unable to use an entry with several servers.
    pub(super) needs_one_host: bool,
    /// The replicas that may serve reads.
    readers: BTreeMap<MemberName, Address>,
    /// The members that are excluded from reads, with the end of each exclusion.
    barred: BTreeMap<MemberName, Instant>,
}

impl Routing {
    pub(super) fn at_start(inherits_a_pause: bool, now: Instant) -> Self {
        Self { hold: inherits_a_pause.then(|| Hold { requester: None, until: now + INHERITED_HOLD }), ..Self::default() }
    }

    /// Computes the next routing from `reports` and `view`, which is the last view that could be loaded.
    pub(super) fn next(&self, view: &ClusterView, reports: &Reports, reads: Option<Reads>, now: Instant) -> Self {
        // The first route waits for all reports, so that it includes no unusable replica.
        let has_all_reports = self.route.is_some() || reads.is_none() || !reports.values().any(|status| *status == AgentStatus::Pending);
        let ready = view.leader_member().filter(|leader| has_all_reports && is_primary(leader, reports) == Some(true));
        let ready = ready.and_then(|leader| Some((leader.name.clone(), Address::of(leader)?)));
        let is_over = |hold: &Hold| match (&ready, &hold.requester) {
            _ if now >= hold.until => true,
            (None, _) => false,
            // The member key of a stopping primary is stale, so only its agent can withdraw the hold.
            (Some((leader, _)), Some(member)) if leader == member => matches!(reports.get(member), Some(AgentStatus::Report { .. })),
            (Some(_), _) => true,
        };
        let kept = self.hold.clone().filter(|hold| !is_over(hold));
        // While clients are held, PgBouncer loads the successor's route during its promotion.
        let has_stopped = |member: &MemberName| matches!(reports.get(member), Some(AgentStatus::Report { serving: false, .. }));
        let successor = view.leader_member().filter(|_| kept.as_ref().and_then(|hold| hold.requester.as_ref()).is_some_and(has_stopped));
        let primary = ready.clone().or_else(|| successor.and_then(|leader| Some((leader.name.clone(), Address::of(leader)?))));
        let primary = primary.or_else(|| self.route.clone().map(|route| (route.leader, route.primary)));
        let requested = (primary.iter().map(|(leader, _)| leader).chain(view.leader_name()))
            .find_map(|member| Some(Hold { requester: Some(member.clone()), until: request_of(member, reports, now)?.until }));
        let drain = |member: &Member| {
            let request =
                request_of(&member.name, reports, now).filter(|_| primary.is_some() || view.leader_name() == Some(&member.name))?;
            Some(Drain { member: member.name.clone(), address: Address::of(member)?, id: request.id, deadline: request.drain_by })
        };
        let (drains, barred) = (view.members.iter().filter_map(drain).collect(), self.barred(reports, now));
        // Without a primary, the store may be empty or a replica may be in promotion. Only its own agent can then remove a reader.
        let mut readers = if ready.is_some() { BTreeMap::new() } else { self.readers.clone() };
        let fit = view.members.iter().filter(|member| self.is_fit(member, view, reports, reads.unwrap_or_default()));
        readers.extend(fit.filter_map(|member| Some((member.name.clone(), Address::of(member)?))));
        readers.retain(|member, _| !barred.contains_key(member) && primary.as_ref().is_some_and(|(leader, _)| leader != member));
        Self {
            route: primary.map(|(leader, primary)| Route {
                leader,
                replicas: replica_address(&readers, self.needs_one_host).unwrap_or_else(|| primary.clone()),
                primary,
            }),
            hold: requested.or(kept),
            standbys: view.members.iter().filter(|member| is_primary(member, reports) == Some(false)).filter_map(Address::of).collect(),
            hung: view.members.iter().filter(|member| is_hung(member, reports)).filter_map(Address::of).collect(),
            needs_one_host: self.needs_one_host,
            drains,
            readers,
            barred,
        }
    }

    /// Returns the members that are excluded from reads. An agent that exits after a drain leaves a stale member key, so its hold request
    /// excludes the member until the request expires or the agent reports again.
    fn barred(&self, reports: &Reports, now: Instant) -> BTreeMap<MemberName, Instant> {
        let mut barred = self.barred.clone();
        for (member, status) in reports {
            match (status, request_of(member, reports, now)) {
                (_, Some(request)) => drop(barred.insert(member.clone(), request.until)),
                (AgentStatus::Unresponsive | AgentStatus::Report { readable: Some(false), .. }, _) => {
                    barred.insert(member.clone(), now + PROBATION);
                }
                (AgentStatus::Report { .. }, _) => {
                    barred.entry(member.clone()).and_modify(|until| *until = (now + PROBATION).min(*until));
                }
                (AgentStatus::Pending | AgentStatus::NoReport, _) => {}
            }
        }
        barred.retain(|_, until| now < *until);
        barred
    }

    /// Whether `member` is a running replica that is within the lag limit and has no `noloadbalance` tag.
    fn is_fit(&self, member: &Member, view: &ClusterView, reports: &Reports, reads: Reads) -> bool {
        let record = &member.record;
        let lag = view.status.last_lsn.0.saturating_sub(record.replay_lsn.or(record.xlog_location).unwrap_or_default().0);
        let keeps_up = match reports.get(&member.name) {
            Some(AgentStatus::Pending) => self.readers.contains_key(&member.name),
            Some(AgentStatus::Report { serving: true, .. }) => false,
            Some(AgentStatus::Report { readable: Some(readable), .. }) => *readable,
            _ => reads.max_lag.is_none_or(|limit| lag <= limit),
        };
        let serves = record.is_running() && record.role() == Some(Role::Replica) && !record.other.contains_key(MISSING_WAL);
        keeps_up && serves && !record.tags.noloadbalance()
    }
}

fn is_hung(member: &Member, reports: &Reports) -> bool {
    matches!(reports.get(&member.name), Some(AgentStatus::Report { hung: true, .. }))
}

fn request_of(member: &MemberName, reports: &Reports, now: Instant) -> Option<Request> {
    let AgentStatus::Report { hold, .. } = reports.get(member)? else { return None };
    hold.filter(|request| now < request.until)
}

/// Whether `member` runs a primary or a standby leader, if that is known.
fn is_primary(member: &Member, reports: &Reports) -> Option<bool> {
    match reports.get(&member.name) {
        Some(AgentStatus::Report { serving, .. }) => Some(*serving),
        Some(AgentStatus::Pending) => None,
        _ => member.record.is_running().then(|| matches!(member.record.role(), Some(Role::Primary | Role::StandbyLeader))),
    }
}

/// Joins the readers into one address. A PgBouncer entry has a single port, so only the readers with the most common port are used.
fn replica_address(readers: &BTreeMap<MemberName, Address>, only_one: bool) -> Option<Address> {
    let mut by_port: BTreeMap<u16, Vec<&str>> = BTreeMap::new();
    for address in readers.values() {
        by_port.entry(address.port).or_default().push(&address.hosts);
    }
    let (port, mut hosts) = by_port.into_iter().max_by_key(|(_, hosts)| hosts.len())?;
    hosts.truncate(if only_one { 1 } else { MAX_REPLICAS });
    Some(Address { hosts: hosts.join(","), port })
}

#[cfg(test)]
mod tests;
