//! The steps and remarks for `--backup-repo` and `--from-backup`.

use nix::unistd::Uid;

use super::{Steps, on_host};
use crate::cli::init::backup::render::{RETENTION_DAYS, SCHEDULE, own_options};
use crate::cli::init::change::Change;
use crate::cli::init::cluster::{Cluster, Kind, Member};
use crate::cli::init::edits::Edits;
use crate::cli::init::render::{self, INSTALLED};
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

    /// The nodes' new files would silently override an archive in the dynamic configuration.
    pub(super) fn rule_out_another_archive(&mut self, change: &Change) {
        if !change.sets_backups() {
            return;
        }
        let refusal = failure("The next steps would end your archive. Remove these settings with edit-config first");
        let command = format!("! {} | grep -Ei 'archive_(command|library)' || {refusal}", self.control_tool("show-config"));
        self.add("Verify that the cluster has no other archive", [command]);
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
        let restart = self.control_tool(&format!("restart {name} --rolling --force"));
        let restart = format!("{} -XAtc 'SHOW archive_mode' | grep -x on || {restart}", self.psql());
        self.add("Reload the nodes. If archiving is still off, restart each server, with one switchover", [reload, restart]);

        let schedule = self.control_tool(&format!("edit-config --force -s {}", quoted(&format!("quorate.backup_schedule={SCHEDULE}"))));
        let schedule = format!("{} | grep backup_schedule || {schedule}", self.control_tool("show-config"));
        self.add(
            "Schedule a nightly backup unless there is a schedule, and take one now",
            [schedule, self.control_tool(&format!("backup {name}"))],
        );
    }

    /// The prefix of a command that runs as the nodes' user.
    fn user(&self) -> &'static str {
        if self.cluster.is_local && !Uid::effective().is_root() { "" } else { AS_POSTGRES }
    }
}

/// Adds the backup settings that an installed file lacks. The steps of an earlier run may have ended at a wrong repository.
pub(super) fn complete_earlier_edits(earlier: &Cluster, member: &Member) -> Vec<String> {
    let file = member.kind.configuration();
    let text = |cluster: &Cluster| render::files(cluster, member, false, INSTALLED).remove(&file).unwrap_or_default();
    let without_backups = Cluster { backups: None, ..earlier.clone() };
    let mut commands = Vec::new();
    for edit in Edits::between(&text(&without_backups), &text(earlier)).lines {
        let Some((key, _)) = edit.new.last().and_then(|line| line.split_once(':')) else { continue };
        commands.push(format!("grep -q '^{key}:' {INSTALLED}/{file} || {}", on_host::edit_line(&file, &edit)));
    }
    commands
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
        remarks.push("After the recovery, remove `quorate.recovery` from the first node's file.".to_owned());
    }
    remarks
}
