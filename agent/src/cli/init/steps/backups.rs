//! The steps and remarks for `--backup-repo` and `--from-backup`.

use nix::unistd::Uid;

use super::Steps;
use crate::cli::init::backup::render::{RETENTION_DAYS, SCHEDULE, own_options};
use crate::cli::init::change::Change;
use crate::cli::init::cluster::{Cluster, Kind, Member};
use crate::cli::init::render::INSTALLED;
use crate::cli::init::shell::quoted;

const AS_POSTGRES: &str = "runuser -u postgres -- ";

impl Steps<'_> {
    /// The commands that prepare the host of `member` for pgBackRest. The first node creates a directory, and the others must see it.
    pub(super) fn prepare_for_backups(&self, member: &Member) -> Vec<String> {
        let cluster = self.cluster;
        let is_first = cluster.of_kind(Kind::Node).next() == Some(member);
        let uses_pgbackrest = cluster.backups.is_some() || (cluster.origin.is_some() && is_first);
        if member.kind != Kind::Node || !uses_pgbackrest || (cluster.is_local && !is_first) {
            return Vec::new();
        }
        let mut commands = vec![format!("command -v pgbackrest > /dev/null || {}", failure("Install pgBackRest first"))];
        let Some(path) = cluster.backups.as_ref().and_then(|repository| repository.directory()) else { return commands };
        if is_first && !self.user().is_empty() {
            commands.push(format!("[ -d {0} ] || install -d -o postgres -g postgres -m 750 {0}", quoted(path)));
        }
        if cluster.is_local {
            return commands;
        }
        let marker = quoted(&format!("{path}/{}.shared", cluster.name));
        commands.push(match is_first {
            true => format!("{AS_POSTGRES}touch {marker}"),
            false => format!("{AS_POSTGRES}test -e {marker} || {}", failure("Mount the repository on every node: they must share it")),
        });
        commands
    }

    /// Shows that `node` can write to the repository, before its server depends on that.
    pub(super) fn create_stanza(&self, node: &Member) -> Option<String> {
        let directory = if self.cluster.is_local { self.path(&node.name) } else { INSTALLED.to_owned() };
        let options = own_options(self.cluster, &directory).filter(|_| node.kind == Kind::Node)?;
        Some(format!("{}pgbackrest {options} --no-online stanza-create", self.user()))
    }

    /// What remains once the running nodes have their new files.
    pub(super) fn begin_backups(&mut self, change: &Change) {
        if !change.sets_backups() {
            return;
        }
        let name = &self.cluster.name;
        if self.cluster.is_local {
            let prepare = |node| self.prepare_for_backups(node).into_iter().chain(self.create_stanza(node));
            self.add(
                "Prepare the repository",
                Vec::from_iter(change.staying().find(|node| node.kind == Kind::Node).into_iter().flat_map(prepare)),
            );
        }
        let reload = self.control_tool(&format!("reload {name} --wait --force"));
        if change.before.backups.is_some() {
            return self.add("Reload the nodes, and take a backup", [reload, self.control_tool(&format!("backup {name}"))]);
        }
        let restart = self.control_tool(&format!("restart {name} --rolling --force"));
        self.add("Turn archiving on. That restarts each server, and switches over once", [reload, restart]);
        let schedule = self.control_tool(&format!("edit-config --force -s {}", quoted(&format!("quorate.backup_schedule={SCHEDULE}"))));
        self.add("Schedule a backup for each night, and take one now", [schedule, self.control_tool(&format!("backup {name}"))]);
    }

    /// The prefix of a command that runs as the nodes' user.
    fn user(&self) -> &'static str {
        if self.cluster.is_local && !Uid::effective().is_root() { "" } else { AS_POSTGRES }
    }
}

fn failure(message: &str) -> String {
    format!("{{ echo {} >&2; false; }}", quoted(message))
}

/// The remarks on the backups of a new cluster.
pub(super) fn of_new_cluster(cluster: &Cluster) -> Vec<String> {
    let mut remarks = vec![match &cluster.backups {
        None => "The cluster has no backups. To add them, run `quorate init` on this directory with --backup-repo.".to_owned(),
        Some(repository) => format!(
            "The cluster backs itself up to {repository} now and each night at 02:00 UTC, and can be restored to any time in the last \
             {RETENTION_DAYS} days."
        ),
    }];
    if cluster.origin.is_some() {
        remarks.push("The cluster has a new CA, and new passwords for the agent's users. All other roles keep theirs.".to_owned());
    }
    remarks
}
