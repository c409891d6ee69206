//! The commands that run where a member does: under systemd on its own host, or in its directory on this machine.

use std::collections::BTreeSet;

use nix::unistd::Uid;

use crate::cli::init::cluster::{Cluster, Kind, Member, PGBOUNCER_PORT};
use crate::cli::init::directory::Directory;
use crate::cli::init::edits::LineEdit;
use crate::cli::init::render::{self, INSTALLED, PARTNERS};
use crate::cli::init::shell::{pattern, quoted, replacement};

/// Installs the copied directory and starts the member. `before_start` runs in between.
pub(super) fn install(cluster: &Cluster, member: &Member, before_start: Vec<String>) -> Vec<String> {
    let mut commands = vec![install_files(member, &format!("{}/*", member.name))];
    if cluster.data_dir.is_some() && member.kind != Kind::Router {
        commands.extend(cluster.home_of(member).map(|home| format!("install -d -o {} -m 700 {}", user(member), quoted(&home))));
    }
    commands.extend(require_mounts(cluster, member));
    commands.extend(before_start);
    let packaged = cluster.bin_dir.strip_prefix("/usr/pgsql").and_then(|rest| rest.split('/').next()).unwrap_or_default();
    commands.extend(match member.kind {
        Kind::Node => {
            vec![
                format!("systemctl disable --now {}", quoted(&format!("postgresql{packaged}"))),
                "systemctl enable --now quorate".to_owned(),
            ]
        }
        Kind::Witness => vec!["systemctl enable --now quorate-witness".to_owned()],
        Kind::Router => vec![
            format!("ln -s --backup=numbered {INSTALLED}/pgbouncer.ini /etc/pgbouncer/"),
            "systemctl enable --now quorate-router && systemctl restart pgbouncer".to_owned(),
        ],
    });
    commands
}

/// Orders the member's unit after the mounts of its directories. `systemctl enable` then reads the file.
fn require_mounts(cluster: &Cluster, member: &Member) -> Option<String> {
    let home = cluster.home_of(member).filter(|_| member.kind != Kind::Router)?;
    let mut paths = Vec::from_iter(cluster.store.is_none().then(|| format!("{home}/raft")));
    paths.extend((member.kind == Kind::Node).then(|| cluster.data_dir_of(member, &home)));
    let paths = Vec::from_iter(paths.iter().map(|path| unit_word(path))).join(" ");
    let setting = quoted(&format!("RequiresMountsFor={paths}"));
    let file = format!("/etc/systemd/system/{}.service.d/mounts.conf", units(member.kind));
    Some(format!("printf '[Unit]\\n%s\\n' {setting} | install -D -m 644 /dev/stdin {file}"))
}

/// `path` as one word of a setting in a unit file.
fn unit_word(path: &str) -> String {
    let word = path.replace('%', "%%");
    if word.contains([' ', '"', '\'', '\\']) { format!("\"{}\"", word.replace('\\', r"\\").replace('"', "\\\"")) } else { word }
}

/// Installs only these `files` from the copied directory: the user may have edited the others on the host.
pub(super) fn install_only(member: &Member, files: &[String]) -> String {
    install_files(member, &Vec::from_iter(files.iter().map(|file| format!("{}/{file}", member.name))).join(" "))
}

fn install_files(member: &Member, files: &str) -> String {
    format!("install -CD --backup=numbered -o {} -m 600 -t {INSTALLED} {files} && rm -r {}", user(member), member.name)
}

fn user(member: &Member) -> &'static str {
    if member.kind == Kind::Witness { "quorate" } else { "postgres" }
}

/// The systemd units of a member.
pub(super) fn units(kind: Kind) -> &'static str {
    match kind {
        Kind::Node => "quorate",
        Kind::Witness => "quorate-witness",
        Kind::Router => "quorate-router pgbouncer",
    }
}

/// Puts the current voters at the start of the list of Raft partners in the installed file. The user's own entries stay.
pub(super) fn set_partners(before: &Cluster, after: &Cluster, member: &Member) -> String {
    let addresses = |cluster: &Cluster| Vec::from_iter(cluster.voters().map(|voter| pattern(&voter.address(cluster.ports.raft))));
    let generated = Vec::from_iter(BTreeSet::from_iter([addresses(before), addresses(after)].concat())).join(r"\|");
    let partners = render::partners(after);
    let open_list = replacement(partners.strip_suffix(']').unwrap_or(&partners));

    let skip_other_lines = format!(r"/^{PARTNERS}\[.*\]/!b");
    let remove_generated = format!(r#"s/"\({generated}\)",\? *//g"#);
    let prepend_current = format!(r"s|\[|{open_list}, |");
    let remove_last_comma = r"s|, \]|]|";
    let script = format!("{skip_other_lines}; {remove_generated}; {prepend_current}; {remove_last_comma}; w /dev/stdout");
    edit_installed(&member.kind.configuration(), &script)
}

pub(super) fn edit_line(file: &str, edit: &LineEdit) -> String {
    edit_installed(file, &format!("s|^{}$|{}|w /dev/stdout", pattern(&edit.old), replacement(&edit.new.join("\n"))))
}

/// Runs a `sed` script that prints the lines that it sets. The command fails if the user's edits leave nothing to match.
fn edit_installed(file: &str, script: &str) -> String {
    format!("sed -i {} {INSTALLED}/{file} | grep '' || {{ echo 'No line matches: make this change by hand' >&2; false; }}", quoted(script))
}

pub(super) fn start_here(cluster: &Cluster, member: &Member, directory: &Directory) -> Vec<String> {
    let path = |name: &str| quoted(&directory.path_of(&format!("{}/{name}", member.name)));
    let mut commands = Vec::new();
    let mut user = "";
    // PostgreSQL refuses to run as root.
    if Uid::effective().is_root() {
        commands.push(format!("chown -R postgres: {}", path("")));
        commands.extend(cluster.home_of(member).map(|home| format!("install -d -o postgres -m 700 {}", quoted(&home))));
        user = "runuser -u postgres -- ";
    }
    let program = match member.kind {
        Kind::Node => "quorate",
        Kind::Witness => "quorate raft-controller",
        Kind::Router => "quorate router",
    };
    commands.push(format!("{user}{program} {} > {} 2>&1 &", path(&member.kind.configuration()), path("log")));
    if member.kind == Kind::Router {
        commands.push(format!("until [ -e {} ]; do sleep 1; done", path("databases.ini")));
        commands.push(format!("{user}/usr/sbin/pgbouncer {} > {} 2>&1 &", path("pgbouncer.ini"), path("pgbouncer.log")));
    }
    commands
}

/// A shell expression for the process IDs of a member on this machine. An address finds it however it was started.
pub(super) fn processes_here(cluster: &Cluster, member: &Member, directory: &Directory) -> String {
    let listener = |port: u16| format!(r"$(ss -Hltnp src {} | grep -oP 'pid=\K\d+')", quoted(&member.address(port)));
    match member.kind {
        Kind::Node => listener(cluster.ports.rest),
        Kind::Witness => listener(cluster.ports.raft),
        Kind::Router => {
            let file = directory.path_of(&format!("{}/router.yml", member.name));
            format!("$(pgrep -xf {}) {}", quoted(&format!("[^ ]*quorate router {}", pattern(&file))), listener(PGBOUNCER_PORT))
        }
    }
}
