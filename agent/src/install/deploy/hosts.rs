//! Sends requests to the members' hosts, through SSH or locally for loopback members, and tracks unreachable hosts.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail};

use super::description::Description;
use super::live::Live;
use super::loopback;
use super::plan::{Presence, Retentions};
use super::ssh::{ConnectError, Password, Session};
use crate::console::prompt::Console;
use crate::install::apply::Report;
use crate::install::apply::session::{Request, Response};
use crate::install::cluster::{Cluster, Kind, Member};

/// The reports of the members, and the presence of the leaving ones.
pub(super) type Inspection = (BTreeMap<String, Report>, Vec<(Member, Presence)>);

/// The sessions with the hosts. Each holds a lock on its host until `deploy` exits.
#[derive(Default)]
pub(super) struct Hosts {
    /// The session for each host and member kind, or the reason why the host is unreachable.
    sessions: BTreeMap<(String, Kind), Result<Session, String>>,
}

impl Hosts {
    /// Logs in to all hosts. Only the host of a leaving member may be unreachable.
    pub(super) async fn connect(cluster: &Cluster, console: &mut Console) -> Result<Self> {
        let mut hosts = Self::default();
        if cluster.is_local {
            return Ok(hosts);
        }
        let mut password = Password::default();
        for member @ Member { kind, name, host, .. } in cluster.members.iter().chain(&cluster.pending.leaving) {
            if hosts.sessions.contains_key(&(host.clone(), *kind)) {
                continue;
            }
            console.progress(&format!("Connecting to {host}"));
            let session = match Session::open(host, *kind, &mut password, console).await {
                Ok(session) => Ok(session),
                Err(refusal @ ConnectError::Unreachable(_)) if cluster.members.contains(member) => bail!(
                    "cannot reach {name} on {host}: {refusal}\n\n\
                     hint: `ssh {host}` must work; set the user, key or port in ~/.ssh/config. If that host is gone, first run \
                     `quorate init {} --remove {name}`. If the change cannot wait for it, use --print",
                    cluster.name
                ),
                Err(ConnectError::Unsupported(problem)) if cluster.members.contains(member) => {
                    bail!("{}: {problem}", member_and_host(member))
                }
                Err(ConnectError::Other(error)) => return Err(error).with_context(|| member_and_host(member)),
                // A reinstalled host may not have Quorate. The planner refuses the change if the leaving member still runs.
                Err(refusal) => Err(refusal.to_string().lines().next().unwrap_or_default().to_owned()),
            };
            hosts.sessions.insert((host.clone(), *kind), session);
        }
        Ok(hosts)
    }

    /// Runs a dry run on every host. If any fail, the error lists all of them.
    pub(super) async fn inspect(&mut self, description: &Description) -> Result<Inspection> {
        let (mut reports, mut errors) = (BTreeMap::new(), Vec::new());
        for member in &description.cluster.members {
            match self.request(description, member, Request::Inspect(description.bundle(member).clone())).await {
                Ok(Response::Report(report)) => drop(reports.insert(member.name.clone(), report)),
                Ok(_) => bail!("{} has another version of Quorate", member_and_host(member)),
                Err(error) => errors.push(format!("{error:#}")),
            }
        }
        if !errors.is_empty() {
            bail!("{}", errors.join("\n\nerror: "));
        }
        let mut leaving = Vec::new();
        for member in &description.cluster.pending.leaving {
            let presence = match self.sessions.get(&(member.host.clone(), member.kind)) {
                Some(Err(reason)) => Presence::Unknown(reason.clone()),
                _ => match self.request(description, member, Request::Find(description.target_member(member)?)).await? {
                    Response::Found(false) => Presence::Absent,
                    _ => Presence::Active,
                },
            };
            leaving.push((member.clone(), presence));
        }
        Ok((reports, leaving))
    }

    /// Returns the backup retention configured on the host of each leaving node that still runs, by node name.
    pub(super) async fn leaving_retention(&mut self, description: &Description, leaving: &[(Member, Presence)]) -> Result<Retentions> {
        let mut retentions = Retentions::new();
        for (node, _) in leaving.iter().filter(|(member, presence)| member.kind == Kind::Node && *presence == Presence::Active) {
            let Response::Retention(retention) = self.request(description, node, Request::Retention).await? else {
                bail!("{} has another version of Quorate", member_and_host(node));
            };
            retentions.extend(retention.map(|retention| (node.name.clone(), retention)));
        }
        Ok(retentions)
    }

    pub(super) async fn request(&mut self, description: &Description, member: &Member, request: Request) -> Result<Response> {
        let response = match self.sessions.get_mut(&(member.host.clone(), member.kind)) {
            _ if description.cluster.is_local => loopback::execute(description, member, request).await,
            Some(Ok(session)) => session.request(&request).await,
            _ => bail!("{} cannot be reached", member.host),
        };
        response.with_context(|| member_and_host(member))
    }
}

fn member_and_host(member: &Member) -> String {
    format!("{} on {}", member.name, member.host)
}

/// Infers the state of the hosts from the description and the cluster, without logging in. `quorate apply` verifies each host later.
pub(super) fn assume(cluster: &Cluster, live: Option<&Live>) -> Inspection {
    let pending = &cluster.pending;
    let responds = |member: &Member| live.is_some_and(|live| live.responds(cluster, member));
    let report = |member: &Member| {
        let is_predecessor_there = pending.leaving.iter().any(|old| old.shares_ports_with(member));
        let is_expected = pending.is_creation || pending.joining.contains(&member.name);
        let is_new = is_expected && (is_predecessor_there || !responds(member));
        Report {
            is_new,
            is_running: !is_new,
            changes: Vec::from_iter(pending.has_new_revision.then(|| "install its files".to_owned())),
            needs_restart: !is_new && pending.moved.contains(&member.name),
            changes_parameters: pending.has_new_revision && !pending.is_creation,
            changes_repository: pending.has_new_repository && member.kind == Kind::Node,
            ..Report::default()
        }
    };
    let presence = |member: &Member| match member.kind {
        Kind::Node | Kind::Witness if !responds(member) => Presence::Unknown("it does not respond".to_owned()),
        _ => Presence::Active,
    };
    let reports = cluster.members.iter().map(|member| (member.name.clone(), report(member)));
    (reports.collect(), pending.leaving.iter().map(|member| (member.clone(), presence(member))).collect())
}
