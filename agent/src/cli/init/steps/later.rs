//! The steps after a change to an existing cluster. New members join before others leave, so that redundancy does not drop.

use super::{Step, Steps, backups, entry, monitoring, names, notes, on_host};
use crate::cli::init::change::Change;
use crate::cli::init::cluster::{Kind, Member};
use crate::cli::init::directory::Directory;
use crate::cli::init::edits::LineEdit;
use crate::cli::init::render;
use crate::cli::init::shell::{pattern, quoted};

pub(in crate::cli::init) fn after_change(change: &Change, directory: &Directory) -> String {
    let cluster = change.for_new_members();
    let mut steps = Steps { cluster: &cluster, directory, list: Vec::new() };
    for (path, lines) in &change.unplaced {
        steps.add(format!("Your edits kept these lines from being set in {path}. Set them by hand"), lines.clone());
    }
    steps.rule_out_another_archive(change);
    let updated = change.staying().filter(|member| !new_files(change, member).is_empty());
    steps.copy(&Vec::from_iter(updated.chain(&change.added)));

    // Members with expired certificates accept no new member, so the renewal comes first.
    steps.update(change);
    let (successors, joiners): (Vec<_>, Vec<_>) = change.added.iter().partition(|member| change.predecessor_of(member).is_some());
    steps.announce_hosts(change);
    steps.raise_replication_limits(change);
    let count = steps.raise_synchronous_count(change, &joiners);
    steps.join(&joiners);
    steps.reload_routers(change);
    steps.remove(change, &joiners);
    steps.join(&successors);
    steps.set_synchronous_count(count, change.after.synchronous_count());
    steps.begin_backups(change);

    steps.create_databases(&change.databases);
    let owners = Vec::from_iter(change.databases.iter().map(|database| database.name.as_str()));
    if !owners.is_empty() {
        steps.fill_user_lists(&owners);
    } else if change.after.databases.is_empty() && change.added.iter().any(|member| member.kind == Kind::Router) {
        steps.fill_user_lists(&["app"]);
    }
    let mut heading = "Check the cluster".to_owned();
    if change.removed.iter().any(|member| member.kind == Kind::Node && change.after.member(&member.name).is_none()) {
        heading += ". It reports a removed node as `member.missing` until its slot expires, by default after 30 minutes";
    }
    steps.add(heading, [steps.control_tool("check")]);
    if !owners.is_empty() || entry(&change.before) != entry(&change.after) {
        steps.connect_applications();
    }
    steps.print(&summary(change, directory), &remarks(change, directory))
}

impl Steps<'_> {
    /// A new node can become the primary as soon as it streams, so applications that connect directly must know it before.
    fn announce_hosts(&mut self, change: &Change) {
        let is_new_host = |node: &&Member| node.kind == Kind::Node && !change.before.members.iter().any(|old| old.has_ports_of(node));
        let hosts = Vec::from_iter(change.added.iter().filter(is_new_host).map(|node| node.address(self.cluster.ports.postgresql)));
        if hosts.is_empty() || change.before.of_kind(Kind::Router).next().is_some() {
            return;
        }
        let heading =
            format!("Add {} to your applications' connection strings or load balancer: it may become the primary", hosts.join(", "));
        self.list.push(Step { heading, commands: Vec::new() });
    }

    /// Each standby needs a WAL sender and a slot, and each clone a second sender. Only the cluster knows its present limits.
    fn raise_replication_limits(&mut self, change: &Change) {
        let clones = change.added.iter().filter(|member| member.kind == Kind::Node).count();
        let nodes = change.after.of_kind(Kind::Node).count();
        if clones == 0 || nodes + clones <= render::DEFAULT_REPLICATION_LIMIT {
            return;
        }
        let (name, limit) = (&self.cluster.name, render::replication_limit(&change.after));
        let options = render::REPLICATION_LIMITS.map(|parameter| format!("--pg {parameter}={limit}")).join(" ");
        let commands = [format!("edit-config {name} {options} --force"), format!("restart {name} --rolling --force")];
        let commands = commands.map(|arguments| self.control_tool(&arguments));
        self.add(format!("Raise the limits for {nodes} nodes, unless `quoratectl show-config` shows that they suffice"), commands);
    }

    /// Raises the count before the `joiners` start, because each further standby adds a vote that an election needs. Returns the new count.
    fn raise_synchronous_count(&mut self, change: &Change, joiners: &[&Member]) -> usize {
        let mut largest = change.before.clone();
        largest.members.extend(joiners.iter().copied().cloned());
        let before = change.before.synchronous_count();
        let raised = before.max(largest.synchronous_count());
        self.set_synchronous_count(before, raised);
        raised
    }

    fn set_synchronous_count(&mut self, from: usize, to: usize) {
        if !self.cluster.has_quorum_mode || from == to {
            return;
        }
        let command = self.control_tool(&format!("edit-config {} -s synchronous_node_count={to} --force", self.cluster.name));
        let standbys = if to == 1 { "one standby".to_owned() } else { format!("{to} standbys") };
        self.add(format!("Make commits wait for {standbys}, so that the data survives the loss of as many hosts as Raft"), [command]);
    }

    /// Starts new members, and waits until they vote and stream.
    fn join(&mut self, members: &[&Member]) {
        self.start(members);
        let mut commands = Vec::new();
        for member in members {
            if member.kind == Kind::Node {
                let row = quoted(&format!("^| {} .* streaming ", pattern(&member.name)));
                commands.push(format!("until {} | grep -q {row}; do sleep 2; done", self.control_tool("list")));
            }
            if self.is_voter(member) {
                commands.push(self.control_tool(&format!("raft add {}", member.name)));
            }
        }
        self.add("Wait until the new members have joined", commands);
    }

    /// Brings the files of the members that stay up to date where they run.
    fn update(&mut self, change: &Change) {
        if self.cluster.is_local {
            return self.update_here(change);
        }
        for member in change.staying() {
            let mut commands = Vec::new();
            let files = new_files(change, member);
            if !files.is_empty() {
                commands.push(on_host::install_only(member, &files));
            }
            if change.sets_backups() {
                commands.extend(self.prepare_for_backups(member).into_iter().chain(self.create_stanza(member)));
                commands.extend(backups::complete_earlier_edits(&change.before, member));
            }
            if has_new_partners(change) {
                commands.push(on_host::set_partners(&change.before, &change.after, member));
            }
            let line_edits = change.line_edits.get(&member.name);
            for (file, edits) in line_edits.into_iter().flatten() {
                commands.extend(edits.iter().map(|edit| on_host::edit_line(file, edit)));
            }
            // PgBouncer reads its address only at startup.
            let needs_restart = has_moved(change, member) || (member.kind == Kind::Router && line_edits.is_some());
            if needs_restart {
                commands.push(format!("systemctl restart {}", on_host::units(member.kind)));
            } else if change.renewed_for_days.is_some() {
                commands.push(format!("systemctl reload {}", on_host::units(member.kind)));
            }
            self.add(format!("On {}, update the files of {} as root", member.host, member.name), commands);
        }
        let has_new_listen =
            |node: &Member| change.line_edits.get(&node.name).into_iter().flat_map(|files| files.values()).flatten().any(is_listen);
        let listens_elsewhere = |node: &Member| node.kind == Kind::Node && !has_moved(change, node) && has_new_listen(node);
        if change.staying().any(listens_elsewhere) {
            let restart = self.control_tool(&format!("restart {} --rolling --force", self.cluster.name));
            self.add("Restart PostgreSQL, so that it listens on a virtual IP too", [restart]);
        }
    }

    fn update_here(&mut self, change: &Change) {
        if change.renewed_for_days.is_none() {
            return;
        }
        let (moved, others): (Vec<_>, Vec<_>) = change.staying().partition(|member| has_moved(change, member));
        // A REST request would fail once the certificates have expired.
        let reload = |member: &&Member| format!("kill -HUP {}", on_host::processes_here(self.cluster, member, self.directory));
        self.add("Reload the members", Vec::from_iter(others.iter().map(reload)));
        for former in moved.iter().filter_map(|member| change.before.member(&member.name)) {
            self.stop(former);
        }
        self.start(&moved);
    }

    /// A router reaches Raft only through the partners that it read last. Nodes read theirs when they start.
    fn reload_routers(&mut self, change: &Change) {
        if !has_new_partners(change) {
            return;
        }
        for router in change.staying().filter(|member| member.kind == Kind::Router) {
            if self.cluster.is_local {
                let processes = on_host::processes_here(self.cluster, router, self.directory);
                self.add(format!("Reload {}", router.name), [format!("kill -HUP {processes}")]);
            } else {
                self.add(format!("On {}, reload {} as root", router.host, router.name), ["systemctl reload quorate-router".to_owned()]);
            }
        }
    }

    /// Takes the removed members out, one at a time. `joined` are the new members that run by then.
    fn remove(&mut self, change: &Change, joined: &[&Member]) {
        let mut voters = change.before.voters().count() + joined.iter().filter(|member| self.is_voter(member)).count();
        for member in &change.removed {
            // A new node at the same address replaces the former one in Raft by itself.
            let address = member.address(self.cluster.ports.raft);
            let is_address_reused = self.cluster.voters().any(|voter| voter.address(self.cluster.ports.raft) == address);
            self.await_others(member, voters);
            if !self.is_voter(member) || is_address_reused {
                self.stop(member);
                continue;
            }
            let heading = format!("Remove {} from Raft", member.name);
            let remove = self.control_tool(&format!("raft remove {} --force", quoted(&address)));
            if voters > 2 {
                self.stop(member);
                self.add(heading, [remove]);
            } else {
                // The other voter alone is no majority, so this one must still run.
                let (others, switchover) = (self.list_without(member), self.control_tool("switchover --force"));
                let mut commands = Vec::new();
                if member.kind == Kind::Node {
                    commands.push(format!("until {others} | grep -qw Leader; do {switchover} || true; sleep 2; done"));
                }
                commands.push(remove);
                self.add(heading, commands);
                self.stop(member);
            }
            voters -= 1;
        }
    }

    /// Waits until another node has the data, and the other members are a majority of the `voters`.
    fn await_others(&mut self, leaving: &Member, voters: usize) {
        let mut commands = Vec::new();
        if leaving.kind == Kind::Node {
            commands.push(format!("until {} | grep -qwE 'Leader|streaming'; do sleep 2; done", self.list_without(leaving)));
        }
        if self.is_voter(leaving) && voters > 2 {
            // Only a voter that responds has one of these roles.
            let (status, address) = (self.control_tool("raft status"), quoted(&leaving.address(self.cluster.ports.raft)));
            let running = format!("{status} -f tsv | grep -vwF {address} | grep -cwE 'leader|follower'");
            commands.push(format!("until [ $({running}) -ge {} ]; do sleep 2; done", voters / 2 + 1));
        }
        self.add(
            format!("Wait until the cluster can run without {}. If this does not end, repair the others first", leaving.name),
            commands,
        );
    }

    /// A command that prints the member list without the row of `node`.
    fn list_without(&self, node: &Member) -> String {
        format!("{} | grep -v {}", self.control_tool("list"), quoted(&format!("^| {} ", pattern(&node.name))))
    }

    /// A primary's agent hands over when it stops.
    fn stop(&mut self, member: &Member) {
        let Member { kind, name, host, .. } = member;
        if self.cluster.is_local {
            let processes = on_host::processes_here(self.cluster, member, self.directory);
            let stop = format!("for pid in {processes}; do kill $pid; tail --pid=$pid -f /dev/null; done");
            return self.add(format!("Stop {name}"), [stop]);
        }
        let heading = format!("On {host}, stop {name} as root. Skip this if the host is gone for good");
        self.add(heading, [format!("systemctl disable --now {}", on_host::units(*kind))]);
    }

    fn is_voter(&self, member: &Member) -> bool {
        self.cluster.store.is_none() && member.kind != Kind::Router
    }
}

/// The files that a staying `member` gets as a whole.
fn new_files(change: &Change, member: &Member) -> Vec<String> {
    let mut files = Vec::new();
    if change.renewed_for_days.is_some() {
        files.extend([format!("{}.crt", member.kind), format!("{}.key", member.kind)]);
    }
    if member.kind == Kind::Node {
        files.extend(change.backup_files.iter().cloned());
    }
    files
}

fn is_listen(edit: &LineEdit) -> bool {
    edit.old.starts_with("  listen: ")
}

fn has_new_partners(change: &Change) -> bool {
    render::partners(&change.before) != render::partners(&change.after)
}

fn has_moved(change: &Change, member: &Member) -> bool {
    change.before.member(&member.name).is_some_and(|former| former.host != member.host)
}

fn summary(change: &Change, directory: &Directory) -> String {
    let path = directory.path_of("");
    let mut lines = Vec::new();
    if !change.removed.is_empty() {
        lines.push(format!("Removed {} from the files in {path}", names(&change.removed)));
    }
    if !change.added.is_empty() {
        lines.push(format!("Wrote the files of {} to {path}", names(&change.added)));
    }
    lines.extend(change.databases.iter().map(|database| format!("Wrote the files of the database {} to {path}", database.name)));
    let repository = change.after.backups.iter().filter(|_| change.sets_backups());
    lines.extend(repository.map(|repository| format!("Wrote the settings for backups in {repository} to {path}")));
    lines.extend(change.renewed_for_days.map(|days| format!("Renewed the certificates in {path} for {days} days")));
    lines.join("\n")
}

fn remarks(change: &Change, directory: &Directory) -> Vec<String> {
    let mut remarks = Vec::new();
    if change.before.format == 1 || render::prometheus(&change.before) != render::prometheus(&change.after) {
        remarks.push(monitoring(&change.after, directory));
    }
    remarks.extend(change.set_aside.iter().map(|path| format!("The former files, with any edits of yours, are in {path}")));
    if !change.removed.is_empty() {
        remarks.push("A removed member keeps its data and the cluster's passwords: erase it, or rotate the passwords.".to_owned());
    }
    // Such a cluster began in mode `on`, and only the store knows whether that has changed.
    let count = change.after.synchronous_count();
    if !change.after.has_quorum_mode && count != change.before.synchronous_count() {
        remarks.push(format!("If you have chosen quorum mode, set `synchronous_node_count` to {count} with `quoratectl edit-config`."));
    }
    if has_new_partners(change) {
        remarks.extend(notes::of_voters(&change.after));
    }
    remarks
}
