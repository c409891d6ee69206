//! The hosts of the members: behind SSH, on loopback, or out of reach.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail};

use super::description::Description;
use super::live::Live;
use super::loopback;
use super::plan::{Presence, Retentions};
use super::ssh::{Password, Refusal, Session};
use crate::cli::apply::Report;
use crate::cli::apply::session::{Request, Response};
use crate::cli::cluster::{Cluster, Kind, Member};
use crate::console::prompt::Console;

/// The reports of the members, and the presence of the leaving ones.
pub(super) type Inspection = (BTreeMap<String, Report>, Vec<(Member, Presence)>);

/// Each session holds a lock on its host until `deploy` ends.
#[derive(Default)]
pub(super) struct Hosts {
    /// By host and kind of member, or why the host cannot be reached.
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
                Err(refusal @ Refusal::Unreachable(_)) if cluster.members.contains(member) => bail!(
                    "cannot reach {name} on {host}: {refusal}\n\n\
                     hint: `ssh {host}` must work; set the user, key or port in ~/.ssh/config. If that host is gone, first run \
                     `quorate init {} --remove {name}`. If the change cannot wait for it, use --print",
                    cluster.name
                ),
                Err(Refusal::Unsupported(problem)) if cluster.members.contains(member) => bail!("{}: {problem}", place(member)),
                Err(Refusal::Other(error)) => return Err(error).with_context(|| place(member)),
                // A reinstalled host may lack Quorate. The plan refuses a member that still runs.
                Err(refusal) => Err(refusal.to_string().lines().next().unwrap_or_default().to_owned()),
            };
            hosts.sessions.insert((host.clone(), *kind), session);
        }
        Ok(hosts)
    }

    /// Has every host verify itself. The error names all hosts that refuse.
    pub(super) async fn inspect(&mut self, description: &Description) -> Result<Inspection> {
        let (mut reports, mut refusals) = (BTreeMap::new(), Vec::new());
        for member in &description.cluster.members {
            match self.request(description, member, Request::Inspect(description.bundle(member).clone())).await {
                Ok(Response::Report(report)) => drop(reports.insert(member.name.clone(), report)),
                Ok(_) => bail!("{} has another version of Quorate", place(member)),
                Err(error) => refusals.push(format!("{error:#}")),
            }
        }
        if !refusals.is_empty() {
            bail!("{}", refusals.join("\n\nerror: "));
        }
        let mut leaving = Vec::new();
        for member in &description.cluster.pending.leaving {
            let presence = match self.sessions.get(&(member.host.clone(), member.kind)) {
                Some(Err(reason)) => Presence::Unknown(reason.clone()),
                _ => match self.request(description, member, Request::Find(description.resident(member)?)).await? {
                    Response::Found(false) => Presence::Absent,
                    _ => Presence::Active,
                },
            };
            leaving.push((member.clone(), presence));
        }
        Ok((reports, leaving))
    }

    /// The retention on the hosts of the leaving nodes that still run, by name.
    pub(super) async fn leaving_retention(&mut self, description: &Description, leaving: &[(Member, Presence)]) -> Result<Retentions> {
        let mut retentions = Retentions::new();
        for (node, _) in leaving.iter().filter(|(member, presence)| member.kind == Kind::Node && *presence == Presence::Active) {
            let Response::Retention(retention) = self.request(description, node, Request::Retention).await? else {
                bail!("{} has another version of Quorate", place(node));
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
        response.with_context(|| place(member))
    }
}

fn place(member: &Member) -> String {
    format!("{} on {}", member.name, member.host)
}

/// The state of the hosts, as far as the description and the cluster show it. `quorate apply` verifies each host later.
pub(super) fn assume(cluster: &Cluster, live: Option<&Live>) -> Inspection {
    let pending = &cluster.pending;
    let responds = |member: &Member| live.is_some_and(|live| live.responds(cluster, member));
    let report = |member: &Member| {
        let is_predecessor_there = pending.leaving.iter().any(|old| old.has_ports_of(member));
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
