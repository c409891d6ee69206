//! A later run: changes the description of a cluster, and updates the files that depend on it.

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};

use super::cluster::{Cluster, Database, FORMAT, Kind, Member};
use super::credentials::Authority;
use super::directory::Directory;
use super::edits::{Edits, LineEdit};
use super::members::{self, Issuer};
use super::repository::Repository;
use super::{CONTROL_TOOL, Files, Options, PROMETHEUS, RECORD, backup, database, render};
use crate::config::{Environment, LocalConfig};

/// The settings of a node's file that conflict with those of `--backup-repo`.
const BACKUP_SETTINGS: [&str; 7] = [
    "postgresql.parameters.archive_command",
    "postgresql.parameters.archive_library",
    "postgresql.parameters.archive_timeout",
    "postgresql.recovery_conf",
    "quorate.backup_command",
    "quorate.restore_method",
    "quorate.upgrade_hook",
];

/// What a run has changed.
pub(super) struct Change {
    pub(super) before: Cluster,
    pub(super) after: Cluster,
    pub(super) added: Vec<Member>,
    pub(super) removed: Vec<Member>,
    pub(super) databases: Vec<Database>,
    /// The validity of the renewed certificates, if they were renewed.
    pub(super) renewed_for_days: Option<u16>,
    /// The names of pgBackRest's files that each staying node gets. Empty unless the run sets the repository.
    pub(super) backup_files: Vec<String>,
    /// For each member that stays and each of its files, the changes other than those to member lists.
    pub(super) line_edits: BTreeMap<String, BTreeMap<String, Vec<LineEdit>>>,
    /// For the path of each file in which the user's edits are in the way, the lines that it needs.
    pub(super) unplaced: BTreeMap<String, Vec<String>>,
    /// The new paths of the removed members' directories.
    pub(super) set_aside: Vec<String>,
    /// The `--bin-dir` and `--data-dir` of this run. They apply only to the new members, so the record does not keep them.
    bin_dir: Option<String>,
    data_dir: Option<String>,
}

pub(super) fn make(options: &Options, before: Cluster, authority: &Authority, directory: &mut Directory) -> Result<Change> {
    let mut change = Change::plan(options, before, directory)?;
    let mut access = Files::new();
    match backup::destination(options, &mut access)? {
        Some(repository) => change.set_repository(repository, &access, options, directory)?,
        None if change.added.is_empty() => {}
        None => access = backup::stored_access(change.after.backups.as_ref(), directory)?,
    }
    change.check(directory)?;

    // A member on loopback may still be running in its directory.
    if !change.after.is_local {
        for member in &change.removed {
            if directory.has(&member.name) {
                change.set_aside.push(directory.set_aside(&member.name));
            }
        }
    }
    let issuer = Issuer { authority, cert_names: &change.after.cert_names, days: options.days };
    change.add_members(&issuer, &access, directory)?;
    if change.renewed_for_days.is_some() {
        for holder in change.staying().map(Some).chain([None]) {
            issuer.renew(holder, directory)?;
        }
    }
    change.update_members(directory)?;
    change.update_own_files(directory)?;
    directory.replace(RECORD, change.after.to_json()?);
    Ok(change)
}

impl Change {
    fn plan(options: &Options, before: Cluster, directory: &mut Directory) -> Result<Self> {
        let mut after = Cluster { format: FORMAT, ..before.clone() };
        let mut removed = Vec::new();
        for name in &options.remove {
            ensure!(
                options.members().all(|(_, member)| member.name != *name),
                "`{name}` is both removed and added\n\nhint: name it only after --remove, or pass `--replace {name}=HOST`"
            );
            removed.push(after.remove(name)?);
        }
        let mut wanted = Vec::from_iter(options.members());
        if let Some(new) = &options.replace {
            let old = after.remove(&new.name)?;
            wanted.insert(0, (old.kind, new));
            removed.push(old);
        }
        let mut added = Vec::new();
        if options.renew {
            after.relocate(wanted.into_iter())?;
        } else {
            added = after.add(wanted.into_iter())?;
        }
        // A replacement keeps its place in the lists of members.
        after.members.sort_by_key(|member| before.members.iter().position(|former| former.name == member.name).unwrap_or(usize::MAX));
        after.add_cert_names(&options.cert_names)?;
        let databases = database::add(&mut after, &options.databases, directory)?;
        let renewed_for_days = (options.renew || after.cert_names != before.cert_names).then_some(options.days);
        Ok(Self {
            before,
            after,
            added,
            removed,
            databases,
            renewed_for_days,
            backup_files: Vec::new(),
            line_edits: BTreeMap::new(),
            unplaced: BTreeMap::new(),
            set_aside: Vec::new(),
            bin_dir: options.bin_dir.clone(),
            data_dir: options.data_dir.clone(),
        })
    }

    /// Writes pgBackRest's files for the nodes that stay. They may also differ only in the keys.
    fn set_repository(&mut self, repository: Repository, access: &Files, options: &Options, directory: &mut Directory) -> Result<()> {
        ensure!(
            self.added.is_empty() && self.removed.is_empty(),
            "--backup-repo cannot be combined with a change of members\n\nhint: use two runs"
        );
        if !self.before.backups.as_ref().is_some_and(|current| *current == repository) {
            backup::ensure_not_origin(&self.after.name, &repository, self.after.origin.as_ref(), options)?;
            backup::ensure_unused(&self.after.name, &repository, options.reuse_repo)?;
        }
        let former_access = backup::stored_access(self.before.backups.as_ref(), directory).unwrap_or_default();
        self.after.backups = Some(repository);
        for (name, content) in access {
            directory.replace(name, content.clone());
        }
        for node in Vec::from_iter(self.after.of_kind(Kind::Node).cloned()) {
            let data_dir = self.inspect_node(&node, directory)?;
            let before = backup::render::files(&self.before, &node, &data_dir, &former_access);
            let after = backup::render::files(&self.after, &node, &data_dir, access);
            self.backup_files = after.keys().cloned().collect();
            for (file, content) in after {
                let name = format!("{}/{file}", node.name);
                let Some(former) = before.get(&file).filter(|_| directory.has(&name)) else {
                    directory.create(&name, content);
                    continue;
                };
                // The lines that could not be placed would be printed, and may hold a key.
                let edited = Edits::between(former, &content).apply(&directory.read(&name)?);
                let path = directory.path_of(&name);
                ensure!(
                    edited.unplaced.is_empty(),
                    "your edits in {path} are in the way\n\nhint: move it away, and repeat them afterwards"
                );
                directory.replace(&name, edited.text);
            }
        }
        Ok(())
    }

    /// Returns the data directory of `node`, which may differ from the recorded one. Refuses to replace an archive of the user's.
    fn inspect_node(&self, node: &Member, directory: &Directory) -> Result<String> {
        let recorded = self.after.data_dir_of(node, &directory.path_of(&node.name));
        let file = directory.path_of(&format!("{}/{}", node.name, node.kind.configuration()));
        // The user may have moved the directory to its host.
        let Ok(local) = LocalConfig::load(Some(file.as_ref()), Environment::empty()) else { return Ok(recorded) };
        // A recovered cluster has a generated `archive_mode`.
        let archive_mode = self.before.origin.is_none().then_some("postgresql.parameters.archive_mode");
        for key in BACKUP_SETTINGS.into_iter().chain(archive_mode) {
            ensure!(
                self.before.backups.is_some() || local.value(key).is_none(),
                "--backup-repo would replace `{key}` in {file}\n\nhint: remove that setting, or keep your archive and set `quorate.backup_command`"
            );
        }
        Ok(local.value("postgresql.data_dir").and_then(|path| path.as_str()).map_or(recorded, str::to_owned))
    }

    pub(super) fn sets_backups(&self) -> bool {
        !self.backup_files.is_empty()
    }

    /// Refuses a change that does nothing, or that would at some point leave no node with the data.
    fn check(&self, directory: &Directory) -> Result<()> {
        let changes_members = !self.added.is_empty() || !self.removed.is_empty();
        if !changes_members && self.databases.is_empty() && self.renewed_for_days.is_none() && !self.sets_backups() {
            bail!(
                "{} already exists, and nothing was changed\n\n\
                 hint: name a new member or --database, pass --remove, --replace, --renew or --backup-repo, or choose another --out",
                directory.path_of(RECORD)
            );
        }
        ensure!(
            self.after.of_kind(Kind::Node).next().is_some(),
            "the cluster would have no node left\n\nhint: pass a new --node too, which takes over the data first"
        );
        let successors = Vec::from_iter(self.added.iter().filter(|member| self.predecessor_of(member).is_some()));
        if let [first, second, ..] = successors[..] {
            bail!(
                "`{}` and `{}` each take the place of a member that must stop first\n\nhint: replace one member at a time",
                first.name,
                second.name
            );
        }
        let keeps_the_data = self.after.of_kind(Kind::Node).any(|node| !successors.contains(&node));
        ensure!(
            keeps_the_data,
            "the only node would stop before its replacement has the data\n\nhint: first add a --node with another name and host"
        );
        // Its predecessor is down until the end, so stopping another member could cost Raft its majority.
        if let [successor] = successors[..] {
            ensure!(
                self.removed.len() == 1,
                "`{}` starts only after its predecessor has stopped\n\nhint: replace it first, and remove other members in a later run",
                successor.name
            );
        }
        Ok(())
    }

    /// The removed member that must stop before `new` can start, because it has the same name or ports.
    pub(super) fn predecessor_of(&self, new: &Member) -> Option<&Member> {
        self.removed.iter().find(|old| old.name == new.name || old.has_ports_of(new))
    }

    /// The members that the cluster has before and after the change.
    pub(super) fn staying(&self) -> impl Iterator<Item = &Member> {
        self.after.members.iter().filter(|member| !self.added.contains(member))
    }

    /// The changed cluster, with the directories of the new members.
    pub(super) fn for_new_members(&self) -> Cluster {
        let mut cluster = self.after.clone();
        cluster.bin_dir = self.bin_dir.clone().unwrap_or(cluster.bin_dir);
        cluster.data_dir = self.data_dir.clone().or(cluster.data_dir);
        cluster
    }

    fn add_members(&self, issuer: &Issuer<'_>, access: &Files, directory: &mut Directory) -> Result<()> {
        for member in &self.added {
            let read = |name: String| directory.read(&name).map(|content| (name, content));
            let mut shared = self.after.shared_files(member.kind).into_iter().map(read).collect::<Result<Files>>()?;
            shared.extend(access.clone());
            let known = Cluster { members: self.partners_of(member), ..self.for_new_members() };
            members::add_files(&known, member, false, &shared, directory)?;
            issuer.issue(Some(member), directory)?;
        }
        Ok(())
    }

    /// The members that the file of `new` lists. New voters do not list each other: together they could found a second Raft cluster.
    fn partners_of(&self, new: &Member) -> Vec<Member> {
        if new.kind == Kind::Router {
            return self.after.members.clone();
        }
        let mut partners = Vec::from_iter(self.staying().cloned());
        if partners.iter().all(|member| member.kind == Kind::Router) {
            // Every voter leaves, so the new one joins through the members that are running when it starts.
            let joined_earlier = self.added.iter().filter(|member| self.predecessor_of(member).is_none());
            let is_successor = self.predecessor_of(new).is_some();
            partners = if is_successor { joined_earlier.cloned().collect() } else { self.removed.clone() };
        }
        partners.push(new.clone());
        partners
    }

    fn update_members(&mut self, directory: &mut Directory) -> Result<()> {
        for member in Vec::from_iter(self.staying().cloned()) {
            let path = directory.path_of(&member.name);
            let before = render::files(&self.before, self.before.member(&member.name).unwrap_or(&member), false, &path);
            for (file, after) in render::files(&self.after, &member, false, &path) {
                let edits = Edits::between(before.get(&file).unwrap_or(&after), &after);
                let name = format!("{}/{file}", member.name);
                // The user may have moved the directory to its host.
                if directory.has(&name) {
                    self.edit(&name, &edits, directory)?;
                }
                if !edits.lines.is_empty() {
                    self.line_edits.entry(member.name.clone()).or_default().insert(file, edits.lines);
                }
            }
        }
        Ok(())
    }

    /// Updates the administrator's files, and writes those that are missing.
    fn update_own_files(&mut self, directory: &mut Directory) -> Result<()> {
        let files = [
            (CONTROL_TOOL, render::control_tool(&self.before), render::control_tool(&self.after)),
            (PROMETHEUS, render::prometheus(&self.before), render::prometheus(&self.after)),
        ];
        for (name, before, after) in files {
            if directory.has(name) {
                self.edit(name, &Edits::between(&before, &after), directory)?;
            } else {
                directory.create(name, after);
            }
        }
        Ok(())
    }

    fn edit(&mut self, name: &str, edits: &Edits, directory: &mut Directory) -> Result<()> {
        let text = directory.read(name)?;
        let edited = edits.apply(&text);
        if edited.text != text {
            directory.replace(name, edited.text);
        }
        if !edited.unplaced.is_empty() {
            self.unplaced.insert(directory.path_of(name), edited.unplaced);
        }
        Ok(())
    }
}
