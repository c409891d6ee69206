use std::fs;
use std::path::Path;

use serde_json::json;

use super::occupant::Occupant;
use super::*;
use crate::install::bundle::state::{self, State};
use crate::install::bundle::{Files, RECOVERY};
use crate::install::init::tests::{init, write};
use crate::volumes::mounts::Mounts;

const THREE: &str = "main --node n1=192.0.2.1 --node n2=192.0.2.2 --node n3=192.0.2.3";

/// The files and the state of a host.
#[derive(Clone, Default)]
struct Host {
    files: Files,
    state: Option<State>,
}

impl Host {
    /// Applies the files of `member` to this host. Returns the outcome, or the error message.
    fn apply(&mut self, out: &Path, member: &str) -> Result<(Occupant, files::Outcome), String> {
        let bundle = Bundle::read(out.join(member).to_str().unwrap()).unwrap();
        let occupant = occupant::identify(&bundle, self.state.as_ref(), &self.files).map_err(|error| error.to_string())?;
        let outcome = files::decide(&bundle, self.state.as_ref(), occupant, &self.files).map_err(|error| error.to_string())?;
        self.files = outcome.files.clone();
        self.state = Some(State {
            format: state::FORMAT,
            member: bundle.manifest.member.clone(),
            revision: bundle.manifest.revision().to_owned(),
            baselines: outcome.baselines.clone(),
            unfinished: None,
            stale_invocation: None,
        });
        Ok((occupant, outcome))
    }

    fn refusal(&self, out: &Path, member: &str) -> String {
        self.clone().apply(out, member).err().unwrap_or_default()
    }

    fn edit(&mut self, name: &str, from: &str, to: &str) {
        let text = self.files.get_mut(name).unwrap();
        assert!(text.contains(from), "{name} lacks {from}");
        *text = text.replace(from, to);
    }
}

async fn installed(line: &str) -> (tempfile::TempDir, Host) {
    let (out, mut host) = (tempfile::tempdir().unwrap(), Host::default());
    init(out.path(), line).await.unwrap();
    assert_eq!(host.apply(out.path(), "n1").unwrap().0, Occupant::Vacant);
    (out, host)
}

fn copy(directory: &Path) -> tempfile::TempDir {
    let copy = tempfile::tempdir().unwrap();
    assert!(std::process::Command::new("cp").arg("-aT").args([directory, copy.path()]).status().unwrap().success());
    copy
}

#[tokio::test]
async fn host_rejects_other_members_and_outdated_directories() {
    let (out, mut host) = installed(THREE).await;
    assert_eq!(host.apply(out.path(), "n1").unwrap().1.changes, [""; 0]);
    assert!(host.refusal(out.path(), "n2").contains("host of the node `n1`"));
    let (second, _) = installed(THREE).await;
    assert!(host.refusal(second.path(), "n1").contains("another cluster"));
    assert!(Host { state: None, ..host.clone() }.refusal(second.path(), "n1").contains("another cluster"));

    let outdated = copy(out.path());
    init(out.path(), "main --node n4=192.0.2.4").await.unwrap();
    host.apply(out.path(), "n1").unwrap();
    assert!(host.refusal(outdated.path(), "n1").contains("is outdated"));
    for change in ["--database a", "--database b"] {
        init(outdated.path(), &format!("main {change}")).await.unwrap();
        assert!(host.refusal(outdated.path(), "n1").contains("is outdated"));
    }

    host.files.insert("node.member".to_owned(), "{}".to_owned());
    init(out.path(), "main --replace n1=192.0.2.1").await.unwrap();
    assert_eq!(host.apply(out.path(), "n1").unwrap().0, Occupant::FormerMember);
    assert_eq!(host.files["node.member"], "");
}

#[tokio::test]
async fn local_layer_and_member_file_are_never_overwritten() {
    let (out, mut host) = installed(THREE).await;
    let local_files =
        [("patroni.local.yml", "tags:   {a: 1}  # mine"), ("node.member", "{}")].map(|(name, text)| (name.to_owned(), text.to_owned()));
    host.files.extend(local_files.clone());
    write(out.path().join("settings/patroni.yml"), "tags: {a: 0, b: 0}");
    init(out.path(), "main --rotate-passwords --backup-repo /mnt/b").await.unwrap();
    let (_, outcome) = host.apply(out.path(), "n1").unwrap();
    assert!(local_files.iter().all(|(name, text)| host.files[name] == *text));
    assert_eq!(outcome.settings["tags"], json!({"a": 1, "b": 0}));
    let (changes, password) = (outcome.changes.join("\n"), host.files["raft.password"].trim());
    assert!(changes.contains("replace raft.password") && !changes.contains(password) && !host.files.contains_key("ca.key"), "{changes}");

    let mut edited = host.clone();
    edited.edit("patroni.all.yml", "b: 0", "b: 1");
    assert!(edited.refusal(out.path(), "n1").contains("patroni.local.yml"));

    fs::remove_dir_all(out.path().join("settings")).unwrap();
    init(out.path(), "main").await.unwrap();
    assert_eq!(host.apply(out.path(), "n1").unwrap().1.settings["tags"], json!({"a": 1}));
}

#[tokio::test]
async fn enabling_backups_keeps_edits_or_reports_conflict() {
    let (out, host) = installed(THREE).await;
    init(out.path(), "main --backup-repo /mnt/b").await.unwrap();
    let edited = |from: &str, to: &str| {
        let mut host = host.clone();
        host.edit("patroni.yml", from, to);
        host
    };
    let archive = edited("\n  parameters:\n", "\n  parameters:\n    archive_command: wal-g wal-push %p\n");
    assert!(archive.refusal(out.path(), "n1").contains("`postgresql.parameters.archive_command`"));

    let mut delayed = edited("\npostgresql:\n", "\npostgresql:\n  recovery_conf: {recovery_min_apply_delay: 1h}\n");
    let recovery = delayed.apply(out.path(), "n1").unwrap().1.settings["postgresql"]["recovery_conf"].take();
    assert!(recovery["recovery_min_apply_delay"] == "1h", "{recovery}");
    assert!(delayed.files["patroni.yml.former"].contains("1h"));
    assert_eq!(delayed.apply(out.path(), "n1").unwrap().1.changes, [""; 0]);
}

/// Edits in the `pgbackrest.conf` of an earlier version move to the local layer. An edited script is refused unless a setting runs it.
#[tokio::test]
async fn legacy_backup_edits_are_migrated_or_refused() {
    const INSTALLED: &str = "[global]\nrepo1-path=/mnt/b\nrepo1-retention-full-type=time\nrepo1-retention-full=7\n";
    let (out, mut host) = installed(&format!("{THREE} --backup-repo /mnt/b")).await;
    assert_eq!(host.files["pgbackrest.conf"], "", "the file is left for the agent to write");
    host.state.as_mut().unwrap().baselines.insert("pgbackrest.conf".to_owned(), vec![INSTALLED.to_owned()]);
    let edited = INSTALLED.replace("full=7", "full=30\nrepo1-cipher-pass=only-copy");
    host.files.insert("pgbackrest.conf".to_owned(), edited.clone());
    for _ in 0..2 {
        host.apply(out.path(), "n1").unwrap();
        assert_eq!(host.files["pgbackrest.local.conf"], "[global]\nrepo1-cipher-pass=only-copy\nrepo1-retention-full=30\n");
        assert_eq!(host.files["pgbackrest.conf"], edited);
    }

    host.files.insert("backup.sh".to_owned(), "mine".to_owned());
    assert!(host.refusal(out.path(), "n1").contains("backup.sh has been edited"));
    host.files.insert("patroni.local.yml".to_owned(), "quorate: {backup_command: 'sh {here}/backup.sh'}".to_owned());
    host.files.insert("pgbackrest.conf".to_owned(), String::new());
    assert_eq!(host.apply(out.path(), "n1").unwrap().1.files["backup.sh"], "mine");
}

#[tokio::test]
async fn different_encryption_key_is_refused() {
    let (out, mut host) = installed(&format!("{THREE} --backup-repo /mnt/b --encrypt")).await;
    assert_eq!(host.refusal(out.path(), "n1"), "");
    host.files.insert("backup.key".to_owned(), "only-copy".to_owned());
    assert!(host.refusal(out.path(), "n1").contains("no command replaces one"));
}

#[tokio::test]
async fn renewal_replaces_custom_certificate_if_key_is_same() {
    let (out, mut host) = installed(THREE).await;
    host.files.insert("node.crt".to_owned(), "mine".to_owned());
    host.apply(out.path(), "n1").unwrap();
    assert_eq!(host.files["node.crt"], "mine");
    init(out.path(), "main --renew").await.unwrap();

    let mut with_own_key = host.clone();
    with_own_key.files.insert("node.key".to_owned(), "mine".to_owned());
    assert!(with_own_key.refusal(out.path(), "n1").contains("node.crt has been changed by hand"));
    assert_eq!(host.apply(out.path(), "n1").unwrap().1.changes, ["replace node.crt"]);
}

#[tokio::test]
async fn finished_recovery_is_never_installed_again() {
    let (out, mut host) = installed(&format!("{THREE} --from-backup /mnt/backups")).await;
    host.apply(out.path(), "n1").unwrap();
    assert!(host.files.contains_key(RECOVERY), "an unfinished recovery keeps its file");
    for record in ["{}", ""] {
        host.files.insert("node.member".to_owned(), record.to_owned());
        host.apply(out.path(), "n1").unwrap();
        assert!(!host.files.contains_key(RECOVERY));
    }
}

#[tokio::test]
async fn lost_directory_is_rebuilt_from_the_hosts() {
    let lost = tempfile::tempdir().unwrap();
    write(lost.path().join("settings/n2/pgbackrest.conf"), "[global]\nrepo1-cipher-pass=only-copy\n");
    init(lost.path(), &format!("{THREE} --router r=192.0.2.1 --backup-repo /mnt/b --encrypt")).await.unwrap();
    let (out, mut hosts) = (tempfile::tempdir().unwrap(), Vec::new());
    for name in ["n1", "n2", "n3", "r"] {
        let mut host = Host::default();
        host.apply(lost.path(), name).unwrap();
        let state = host.state.as_ref().unwrap();
        write(out.path().join(name).join(State::file(state.member.kind)), &serde_json::to_string(state).unwrap());
        host.files.iter().for_each(|(file, content)| write(out.path().join(name).join(file), content));
        hosts.push((name, host));
    }
    init(out.path(), "main --rebuild").await.unwrap();
    for (name, host) in &mut hosts {
        let mut changes = host.apply(out.path(), name).unwrap().1.changes;
        changes.retain(|change| change != "replace patroni.yml");
        assert_eq!(changes, ["replace ca.crt"], "{name}");
        assert_eq!(host.files["ca.crt"].matches("BEGIN").count(), 2);
    }
}

#[test]
fn only_server_without_user_data_counts_as_unused() {
    for (file, is_unused) in
        [("base/5/1259", true), ("base/5/16384", false), ("base/16390/1259", false), ("pg_tblspc/16400", false), ("standby.signal", false)]
    {
        let data = tempfile::tempdir().unwrap();
        for name in ["base/1/1259", "base/4/1259", "base/5/2619_vm", "base/pgsql_tmp/x", "pg_tblspc/.keep", file] {
            write(data.path().join(name), "");
        }
        assert_eq!(servers::is_unused(data.path()), is_unused, "{file}");
    }
    assert!(!servers::is_unused(Path::new("/nonexistent")));
}

#[test]
fn only_paths_on_unmounted_volumes_are_refused() {
    let fstab = "# /dev/c /vol/old ext4\n/dev/a / ext4\n/dev/b /vol/my\\040data ext4\n/dev/c\t/vol/up ext4\n/dev/d none swap\n";
    let mounts = Mounts::parse("1 0 0:1 / / rw\n2 1 0:2 / /vol/up rw\n");
    for (path, is_accepted) in [("/vol/my data/n1", false), ("/vol/my database", true), ("/vol/up/n1", true), ("/vol/old/n1", true)] {
        assert_eq!(verify::ensure_mounted(Path::new(path), fstab, &mounts).is_ok(), is_accepted, "{path}");
    }
    assert_eq!(service::quote_for_unit("/srv/100% \"x\""), r#""/srv/100%% \"x\"""#);
}

#[test]
fn prepared_statements_are_enabled_only_if_supported() {
    let generated = "%include /x.ini\n\n[pgbouncer]\npool_mode = transaction\n";
    let customized = format!("{generated}max_prepared_statements = 0\n");
    for (version, is_supported) in
        [("PgBouncer 1.18.0\nlibevent 2.1", false), ("PgBouncer 1.21.0", true), ("PgBouncer 2.0.0", true), ("", false)]
    {
        let enabled = "%include /x.ini\n\n[pgbouncer]\npool_mode=transaction\nmax_prepared_statements=200\n";
        assert_eq!(pgbouncer::for_version(generated, version).unwrap(), if is_supported { enabled } else { generated }, "{version}");
        assert_eq!(pgbouncer::for_version(&customized, version).unwrap(), customized);
    }
}
