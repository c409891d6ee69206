//! Plans the steps from the observed state to the description. No I/O or stored state, so the next run resumes an interrupted one.
//!
//! New credentials come first, because the cluster may be unreachable without them. New members join before others leave, and members
//! stop one at a time.

mod members;
mod retention;

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};
use ha_engine::settings::values;

use super::description::Description;
use super::live::{Live, Purpose};
use super::networks;
use super::step::Step;
use crate::install::apply::Report;
use crate::install::bundle::pgbackrest::{CONFIGURATION, Retention};
use crate::install::cluster::pending::Pending;
use crate::install::cluster::{Cluster, Kind, Member};
use crate::install::init::backup::render::SCHEDULE;
use crate::install::init::render::{DEFAULT_REPLICATION_LIMIT, REPLICATION_LIMITS, replication_limit};

/// The WAL senders needed beyond one per node: a clone uses one more than a standby, and one is reserved for other consumers.
const SPARE_SENDERS: usize = 2;

#[derive(Clone, Debug)]
pub(super) struct Observed {
    /// The report of `quorate apply --dry-run` for each member.
    pub(super) hosts: BTreeMap<String, Report>,
    pub(super) leaving: Vec<(Member, Presence)>,
    pub(super) leaving_retention: Retentions,
    /// The state of the cluster, or the reason why it cannot be read.
    pub(super) live: Result<Live, String>,
}

/// The backup retention of each node that has one configured on its host.
pub(super) type Retentions = BTreeMap<String, Retention>;

/// Whether a leaving member is still active on its host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    Active,
    Absent,
    /// The host is unreachable for this reason.
    Unknown(String),
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) steps: Vec<Step>,
    pub(super) remarks: Vec<String>,
}

pub(super) fn plan(description: &Description, observed: &Observed) -> Result<Plan> {
    let cluster = &description.cluster;
    let mut planner = Planner { description, cluster, pending: &cluster.pending, observed, plan: Plan::default() };
    planner.ensure_one_version()?;
    planner.compare_local_settings()?;
    // New members must not create a second database while a node that has data is only down.
    let may_exist = match &observed.live {
        Ok(live) => live.leader.is_some(),
        Err(_) => planner.members(|host| !host.is_new && host.version.is_some()).next().is_some(),
    };
    let is_creating = cluster.pending.is_creation && !may_exist && planner.new_members().any(|member| member.batch == 0);
    match &observed.live {
        _ if is_creating => planner.create()?,
        Ok(live) => planner.change(live.clone())?,
        Err(reason) => planner.restore_access(reason)?,
    }
    Ok(planner.plan)
}

struct Planner<'a> {
    description: &'a Description,
    cluster: &'a Cluster,
    pending: &'a Pending,
    observed: &'a Observed,
    plan: Plan,
}

impl<'a> Planner<'a> {
    fn members(&self, condition: impl Fn(&Report) -> bool + 'a) -> impl Iterator<Item = &'a Member> + 'a {
        let hosts = &self.observed.hosts;
        self.cluster.members.iter().filter(move |member| hosts.get(&member.name).is_some_and(&condition))
    }

    fn new_members(&self) -> impl Iterator<Item = &'a Member> + 'a {
        self.members(|host| host.is_new)
    }

    fn add(&mut self, step: Step) {
        self.plan.steps.push(step);
    }

    fn add_each(&mut self, members: impl IntoIterator<Item = &'a Member>, step: impl Fn(Member) -> Step) {
        self.plan.steps.extend(members.into_iter().cloned().map(step));
    }

    /// Fails if a new node would run a different major version, because a standby must match its primary.
    fn ensure_one_version(&self) -> Result<()> {
        let version = |member: &'a Member| Some((&member.name, self.observed.hosts.get(&member.name)?.version?));
        let newest_existing = self.members(|host| !host.is_new).filter_map(version).max_by_key(|(_, version)| *version);
        let Some((first, expected)) = newest_existing.or_else(|| self.new_members().find_map(version)) else { return Ok(()) };
        let Some((name, found)) = self.new_members().filter_map(version).find(|(_, version)| *version != expected) else { return Ok(()) };
        bail!(
            "{name} would run PostgreSQL {found}, but {first} has version {expected}\n\n\
             hint: install that version, and set `postgresql.bin_dir` in the directory's settings/patroni.yml"
        )
    }

    /// Reports host-local settings that a new member would lack, because it gets only the description's settings. Fails for repository
    /// options: with a different location or cipher, a new node could not use the backups.
    fn compare_local_settings(&mut self) -> Result<()> {
        for new in self.new_members() {
            let new_settings = self.observed.hosts.get(&new.name).map_or(&[][..], |host| &host.local_settings);
            for other in self.members(|host| !host.is_new).filter(|other| other.kind == new.kind) {
                let is_missing = |setting: &&(String, String)| {
                    let is_retention = setting.1.contains("retention-full");
                    !is_retention && !new_settings.contains(setting) && !self.description.has_custom_setting(new, &setting.0, &setting.1)
                };
                let missing = Vec::from_iter(self.observed.hosts[&other.name].local_settings.iter().filter(is_missing));
                if let Some((file, key)) = missing.iter().find(|(file, key)| file == CONFIGURATION && key.contains(".repo")) {
                    bail!(
                        "the host of {} sets `{key}` for {file}, and {} would lack that\n\nhint: set it in the directory's settings/{file}",
                        other.name,
                        new.name
                    );
                }
                if !missing.is_empty() {
                    let keys = Vec::from_iter(missing.iter().map(|(file, key)| format!("{key} for {file}"))).join(", ");
                    let remedy = "To share them, put them into the directory's settings/";
                    self.plan
                        .remarks
                        .push(format!("{} does not get the settings on the host of {}: {keys}. {remedy}", new.name, other.name));
                }
            }
        }
        Ok(())
    }

    fn create(&mut self) -> Result<()> {
        ensure!(
            self.cluster.members.iter().any(|member| member.is_founder),
            "every node that could create the cluster has been removed\n\nhint: move the directory away, and run `quorate init` again"
        );
        self.prepare_repository();
        self.add_each(self.members(|host| !host.is_new && !host.changes.is_empty()), Step::Apply);
        // The adopted server comes last. The store then has a majority, so it leads immediately and is down for only one restart.
        let mut first_members = Vec::from_iter(self.new_members().filter(|member| member.batch == 0));
        first_members.sort_by_key(|member| self.cluster.adopted_by(member).is_some());
        self.add_each(first_members, Step::Install);
        self.add_each(self.cluster.members.iter().filter(|member| member.batch == 0 && member.kind != Kind::Router), Step::Await);
        if self.pending.changes_members() {
            self.add(Step::PlanAgain);
        } else {
            self.finish();
        }
        Ok(())
    }

    /// Plans for a cluster that cannot be read. Only the steps that may restore access are safe then.
    fn restore_access(&mut self, reason: &str) -> Result<()> {
        ensure!(
            self.members(|host| !host.is_new).any(|member| member.kind == Kind::Node),
            "no host has a node of this cluster, and installing them would create an empty database\n\n\
             hint: check the addresses; to recover a lost cluster, run `quorate init --from-backup` with another --out"
        );
        let has_changes = self.members(|host| !host.is_new && (!host.changes.is_empty() || host.needs_restart)).next().is_some();
        let has_new_access = self.pending.renewal.is_some() || self.pending.has_new_passwords || !self.pending.moved.is_empty();
        let adds_backups = self.pending.has_new_repository && self.members(|host| host.changes_repository).next().is_some();
        let needs_view = adds_backups || (self.pending.changes_members() && !has_new_access);
        ensure!(
            has_changes && !needs_view,
            "cannot read the cluster: {reason}\n\n\
             hint: this machine must reach the store and the REST API; if the cluster is down, see \"Emergencies\" in the manual"
        );
        if let Some(member) = self.members(|host| host.is_outdated).next() {
            bail!("{} runs an earlier version, and the cluster cannot be read: {reason}\n\nhint: restart its service", member.name);
        }
        self.plan.remarks.push(format!("The cluster cannot be read yet: {reason}"));
        self.update_files()?;
        self.add_each(self.members(|host| host.needs_restart), Step::Restart);
        self.add(Step::PlanAgain);
        Ok(())
    }

    fn change(&mut self, mut live: Live) -> Result<()> {
        self.ensure_no_other_archive(&live)?;
        self.set_retention(&live)?;
        for member in self.members(|host| host.is_outdated) {
            self.restart(member, &mut live)?;
        }
        self.update_files()?;
        for member in self.members(|host| host.needs_restart) {
            self.restart(member, &mut live)?;
        }
        self.apply_parameters(&live);
        self.remove_scripts();
        self.change_members(&mut live)?;
        if self.pending.has_new_repository && !self.pending.is_creation {
            if live.config["quorate"]["backup_schedule"].is_null() {
                self.add(Step::Configure("quorate.backup_schedule".to_owned(), SCHEDULE.into()));
            }
            self.add(Step::Backup);
        }
        self.ensure_not_paused(&live)?;
        self.report_stopped_and_unknown_members(&live);
        self.report_missing_network_rules(&live);
        if !self.pending.is_empty() || !self.plan.steps.is_empty() {
            self.finish();
        }
        Ok(())
    }

    /// Fails if the dynamic configuration sets up an archive, which the nodes' backup settings would silently override.
    fn ensure_no_other_archive(&self, live: &Live) -> Result<()> {
        if !self.pending.has_new_repository || self.pending.is_creation {
            return Ok(());
        }
        for name in ["archive_command", "archive_library"] {
            ensure!(
                !values::is_set(&live.config["postgresql"]["parameters"][name]),
                "the dynamic configuration sets `{name}`, and --backup-repo would end that archive\n\n\
                 hint: remove it with `quoratectl edit-config -p {name}=null`"
            );
        }
        Ok(())
    }

    fn ensure_not_paused(&self, live: &Live) -> Result<()> {
        let needs_agents = |step: &Step| matches!(step, Step::Install(_) | Step::Release(..) | Step::Backup);
        ensure!(
            !live.is_set("pause") || !self.plan.steps.iter().any(needs_agents),
            "the cluster is in maintenance mode, and this change needs its agents\n\nhint: run `quoratectl resume` or `quoratectl start` first"
        );
        Ok(())
    }

    fn prepare_repository(&mut self) {
        let repository = self.cluster.backups.iter().filter(|_| self.pending.has_new_repository);
        self.plan.remarks.extend(repository.map(|repository| format!("Backups go to {repository} from now on.")));
        let mut nodes = Vec::from_iter(self.members(|host| host.changes_repository));
        nodes.sort_by_key(|node| !self.description.bundle(node).manifest.creates_repository);
        self.add_each(nodes, Step::PrepareRepository);
    }

    fn update_files(&mut self) -> Result<()> {
        self.prepare_repository();
        if self.pending.has_new_passwords {
            if let Some((member, _)) = self.observed.leaving.iter().find(|(_, presence)| *presence == Presence::Active) {
                bail!("{} is leaving, and would be cut off by the new passwords\n\nhint: disable and stop its service first", member.name);
            }
            self.add(Step::SetPasswords);
        }
        self.add_each(self.members(|host| !host.is_new && !host.changes.is_empty()), Step::Apply);
        Ok(())
    }

    fn restart(&mut self, member: &Member, live: &mut Live) -> Result<()> {
        self.release(member, Purpose::Restart, live)?;
        self.add(Step::Restart(member.clone()));
        if member.kind != Kind::Router {
            self.add(Step::Await(member.clone()));
        }
        live.assume_joined(self.cluster, member);
        Ok(())
    }

    fn release(&mut self, member: &Member, purpose: Purpose, live: &Live) -> Result<()> {
        if let Some(obstacle) = live.obstacle(self.cluster, member, purpose) {
            bail!("cannot stop {}: {obstacle}\n\nhint: repair the other members first; `quoratectl check` shows how", member.name);
        }
        if member.kind != Kind::Router {
            self.add(Step::Release(member.clone(), purpose));
        }
        Ok(())
    }

    fn apply_parameters(&mut self, live: &Live) {
        let raises_limits = self.raise_replication_limits(live);
        let parameters = self.description.parameters();
        let is_due = live.nodes.values().any(|node| !node.pending.is_disjoint(&parameters));
        let may_be_due = raises_limits || self.members(|host| host.is_running && host.changes_parameters).next().is_some();
        let has_new_files = self.plan.steps.iter().any(|step| matches!(step, Step::Apply(_)));
        if has_new_files || raises_limits || (self.pending.has_new_revision && !self.pending.is_creation) {
            self.add(Step::Reload);
        }
        // An earlier run may have ended before the nodes reported a restart as pending.
        let may_be_unreported = self.pending.has_new_repository && !self.pending.is_creation;
        if !(is_due || may_be_due || may_be_unreported) {
            return;
        }
        if live.is_set("pause") {
            self.plan.remarks.push("The cluster is in maintenance mode. A later run restarts the servers that need it.".to_owned());
        } else {
            self.add(Step::RestartServers);
        }
    }

    /// Raises the limits on WAL senders and slots if needed, because each standby uses one of each. Returns whether they were too low.
    fn raise_replication_limits(&mut self, live: &Live) -> bool {
        if !self.new_members().any(|member| member.kind == Kind::Node) {
            return false;
        }
        let leaving = self.pending.leaving.iter().filter(|member| member.kind == Kind::Node).count();
        let needed = self.cluster.of_kind(Kind::Node).count() + leaving + SPARE_SENDERS;
        let limit = |name: &str| number(&live.config["postgresql"]["parameters"][name]).unwrap_or(DEFAULT_REPLICATION_LIMIT);
        let too_low = Vec::from_iter(REPLICATION_LIMITS.into_iter().filter(|name| limit(name) < needed));
        for name in &too_low {
            self.add(Step::Configure(format!("postgresql.parameters.{name}"), replication_limit(self.cluster).max(needed).into()));
        }
        !too_low.is_empty()
    }

    /// Reports stopped members and unknown nodes, which `deploy` leaves alone. It starts only new members, and removes only leaving ones.
    fn report_stopped_and_unknown_members(&mut self, live: &Live) {
        for member in self.members(|host| !host.is_new && !host.is_running) {
            self.plan.remarks.push(format!("{} is stopped, and stays so until you start its service.", member.name));
        }
        for name in live.nodes.keys().filter(|name| self.cluster.member(name).is_none()) {
            self.plan.remarks.push(format!("The node {name} is not in the description, and stays as it is."));
        }
    }

    /// Reports existing client networks that have no access rule. The user may have removed it on purpose, so only new networks get one.
    fn report_missing_network_rules(&mut self, live: &Live) {
        for network in self.cluster.client_networks.iter().filter(|network| !self.pending.networks.contains(*network)) {
            if network.parse().is_ok_and(|range| networks::with_rule_for(range, &live.config).is_some()) {
                self.plan.remarks.push(format!(
                    "`postgresql.pg_hba` lacks the rule for the client network {network}, which any router admits. Add it with \
                     `quorate deploy --step admit={network}`, or delete the network from cluster.json."
                ));
            }
        }
    }

    fn finish(&mut self) {
        self.plan.steps.extend(self.pending.databases.iter().cloned().map(Step::CreateDatabase));
        self.plan.steps.extend(self.pending.networks.iter().cloned().map(Step::Admit));
        if !self.pending.is_empty() {
            self.add(Step::Finish);
        }
        self.plan.remarks.extend(self.cluster.recovery_remark());
        // After `Finish`, the files of the node that recovered no longer include the recovery settings, so they are installed again.
        if self.pending.is_creation && self.cluster.origin.is_some() {
            self.add_each(self.cluster.members.iter().filter(|member| member.is_founder), Step::Apply);
        }
        self.add(Step::Check);
    }
}

fn number(value: &serde_json::Value) -> Option<usize> {
    values::int(value, None)?.try_into().ok()
}
