//! Runs on a directory that exists.

use std::process::Command;

use super::*;

/// Files that the release `cd500ab` wrote for three nodes.
pub(super) const RECORD_OF_FORMAT_1: &str = include_str!("../../../../tests/fixtures/init/cluster.json");
const CONTROL_TOOL_OF_FORMAT_1: &str = include_str!("../../../../tests/fixtures/init/quoratectl.yml");

/// Files that the release `92eb7f6d` wrote for three nodes with backups, and the record of a cluster that it recovered from S3.
const RECORD_OF_FORMAT_2: &str = include_str!("../../../../tests/fixtures/init/format-2/cluster.json");
const NODE_OF_FORMAT_2: &str = include_str!("../../../../tests/fixtures/init/format-2/patroni.yml");
const PGBACKREST_OF_FORMAT_2: &str = include_str!("../../../../tests/fixtures/init/format-2/pgbackrest.conf");
const RECOVERED_RECORD_OF_FORMAT_2: &str = include_str!("../../../../tests/fixtures/init/format-2/recovered.json");

async fn cluster_with_a_router() -> tempfile::TempDir {
    let out = tempfile::tempdir().unwrap();
    init(out.path(), "main --node n1=192.0.2.1 --node n2=192.0.2.2 --node n3=192.0.2.3 --router r=192.0.2.9").await.unwrap();
    out
}

pub(super) fn edit(path: PathBuf, change: impl FnOnce(String) -> String) {
    fs::write(&path, change(fs::read_to_string(&path).unwrap())).unwrap();
}

fn assert_in_order(text: &str, parts: &[&str]) {
    let mut rest = text;
    for part in parts {
        rest = rest.split_once(part).unwrap_or_else(|| panic!("`{part}` is missing or too early in:\n{text}")).1;
    }
}

/// The commands of the step whose heading has these words.
fn commands_of(steps: &str, heading: &str) -> String {
    let step = steps.split("\n\n").find(|step| step.lines().next().is_some_and(|first| first.contains(heading)));
    step.unwrap_or_else(|| panic!("`{heading}` is missing in:\n{steps}")).split_once('\n').unwrap().1.to_owned()
}

#[tokio::test]
async fn renewal_changes_only_certificates() {
    let out = cluster_with_a_router().await;
    let before = contents(out.path());
    let steps = init(out.path(), "main --renew").await.unwrap();
    let changed = before.into_iter().filter(|(path, text)| fs::read_to_string(path).unwrap() != *text);
    let changed = Vec::from_iter(changed.map(|(path, _)| path.strip_prefix(out.path()).unwrap().display().to_string()));
    assert_eq!(changed, ["admin.crt", "n1/node.crt", "n2/node.crt", "n3/node.crt", "r/router.crt"]);
    assert_in_order(&steps, &["n1/node.crt n1/node.key", "systemctl reload quorate\n", "systemctl reload quorate-router pgbouncer"]);
    assert!(!steps.contains("sed") && !steps.contains("connection string"), "{steps}");

    fs::write(out.path().join(CA_KEY), credentials::private_key().unwrap()).unwrap();
    assert!(format!("{:#}", init(out.path(), "main --renew").await.unwrap_err()).contains("not the key of ca.crt"));
}

#[tokio::test]
async fn new_members_do_not_list_each_other() {
    let out = cluster_with_a_router().await;
    init(out.path(), "main --node n1=192.0.2.1 --node n4=192.0.2.4 --node n5=192.0.2.5").await.unwrap();
    let added = load(out.path().join("n5/patroni.yml"));
    assert!(added["bootstrap"].is_null() && !added.to_string().contains("192.0.2.4"), "{added}");
}

#[tokio::test]
async fn no_file_names_a_replaced_host() {
    let out = cluster_with_a_router().await;
    for change in ["--remove n1 --node n4=192.0.2.4", "--replace n2=192.0.2.5", "--remove n3", "--witness w=192.0.2.6"] {
        init(out.path(), &format!("main {change}")).await.unwrap();
    }
    let partners = ["192.0.2.5:2222", "192.0.2.4:2222", "192.0.2.6:2222"];
    for file in ["n4/patroni.yml", "n2/patroni.yml", "w/witness.yml", "r/router.yml", CONTROL_TOOL] {
        assert_eq!(load(out.path().join(file))["raft"]["partner_addrs"], json!(partners), "{file}");
    }
    let names = load(out.path().join(CONTROL_TOOL))["quorate"]["raft_names"].take();
    assert_eq!(names, json!({"n2": partners[0], "n4": partners[1], "w": partners[2]}));
    assert!(fs::read_to_string(out.path().join(PROMETHEUS)).unwrap().contains(r#"targets: ["192.0.2.5:8008", "192.0.2.4:8008"]"#));
    assert!(fs::read_to_string(out.path().join("n2.removed/patroni.yml")).unwrap().contains("192.0.2.2:8008"));
}

#[tokio::test]
async fn steps_keep_the_data_and_the_majority() {
    for (change, order) in [
        (
            "--remove n1 --node n4=192.0.2.4",
            &["enable --now", "streaming", "reload quorate-router", "disable --now quorate", "raft remove"][..],
        ),
        ("--replace n1=192.0.2.4", &["disable --now quorate", "raft remove 192.0.2.1:2222", "enable --now", "streaming"]),
        ("--remove n1 --remove n2", &["stop n1", "Remove n1", "Remove n2", "switchover", "raft remove", "stop n2", "three hosts"]),
    ] {
        let out = cluster_with_a_router().await;
        let steps = init(out.path(), &format!("main {change}")).await.unwrap();
        assert_in_order(&steps, order);
    }
    // A reinstalled host takes over its own place in Raft.
    let out = cluster_with_a_router().await;
    let steps = init(out.path(), "main --replace n1=192.0.2.1").await.unwrap();
    assert!(!steps.contains("raft remove") && !steps.contains("sed"), "{steps}");
}

#[tokio::test]
async fn steps_raise_the_count_before_a_fifth_voter_joins() {
    let out = cluster_with_a_router().await;
    for (change, order) in [
        ("--node n4=192.0.2.4", &[][..]),
        ("--remove n4 --node n6=192.0.2.6", &["synchronous_node_count=2", "enable --now", "raft remove", "synchronous_node_count=1"]),
        ("--node n5=192.0.2.5", &["synchronous_node_count=2", "enable --now"]),
        ("--replace n5=192.0.2.7", &[]),
        ("--remove n5", &["raft remove", "synchronous_node_count=1"]),
    ] {
        let steps = init(out.path(), &format!("main {change}")).await.unwrap();
        assert_in_order(&steps, order);
        let changes = order.iter().filter(|part| part.starts_with("synchronous")).count();
        assert_eq!(steps.matches("synchronous_node_count").count(), changes, "{steps}");
    }
}

#[tokio::test]
async fn cluster_of_an_earlier_version_keeps_its_count() {
    let out = cluster_with_a_router().await;
    edit(out.path().join(RECORD), |text| text.replace(",\n  \"has_quorum_mode\": true", ""));
    let steps = init(out.path(), "main --node n4=192.0.2.4 --node n5=192.0.2.5").await.unwrap();
    assert!(!steps.contains("synchronous_node_count=") && steps.contains("If you have chosen quorum mode"), "{steps}");
}

#[tokio::test]
async fn edits_survive_a_change_of_members() {
    let out = cluster_with_a_router().await;
    let file = |name: &str| out.path().join(name);
    edit(file("n2/patroni.yml"), |text| text.replace(r#"2222"]"#, r#"2222", '192.0.2.77:1']  # mine"#) + "tags: {nosync: true}\n");
    edit(file(CONTROL_TOOL), |text| format!("\u{feff}{}", text.replace('\n', "\r\n")));
    edit(file("r/router.yml"), |text| text.replace("partner_addrs: [", "partner_addrs:\n    ["));
    fs::set_permissions(file(PROMETHEUS), fs::Permissions::from_mode(0o644)).unwrap();
    fs::remove_dir_all(file("n3")).unwrap();
    let router = fs::read_to_string(file("r/router.yml")).unwrap();

    let steps = init(out.path(), "main --remove n1 --node n4=192.0.2.4").await.unwrap();
    let node = load(file("n2/patroni.yml"));
    assert_eq!(node["raft"]["partner_addrs"], json!(["192.0.2.2:2222", "192.0.2.3:2222", "192.0.2.4:2222", "192.0.2.77:1"]));
    assert!(node["tags"]["nosync"] == true && fs::read_to_string(file("n2/patroni.yml")).unwrap().contains("# mine"));
    assert!(fs::read_to_string(file(CONTROL_TOOL)).unwrap().contains("192.0.2.4:2222\"]\r\n"));
    assert_eq!(file(PROMETHEUS).metadata().unwrap().permissions().mode() & 0o777, 0o644);
    assert_eq!(fs::read_to_string(file("r/router.yml")).unwrap(), router);
    assert_in_order(&steps, &["r/router.yml. Set them by hand", "192.0.2.4:2222", "On 192.0.2.3, update"]);
    assert_eq!(steps.matches("Set them by hand").count(), 1, "{steps}");
}

/// The commands for a host turn its files into those of the directory.
#[tokio::test]
async fn printed_edits_match_the_updated_files() {
    for change in ["--renew --node n1=db1.example", "--renew --node n1=2001:db8::1", "--cert-name 192.0.2.100", "--node n4=192.0.2.4"] {
        let out = cluster_with_a_router().await;
        let etc = tempfile::tempdir().unwrap();
        fs::copy(out.path().join("n1/patroni.yml"), etc.path().join("patroni.yml")).unwrap();
        let steps = init(out.path(), &format!("main {change}")).await.unwrap();
        let step = commands_of(&steps, "update the files of n1");
        let script = Vec::from_iter(step.lines().filter(|line| line.contains(" sed "))).join("\n").replace("/etc/quorate/", "");
        assert!(Command::new("sh").args(["-ec", &script]).current_dir(etc.path()).status().unwrap().success(), "{script}");
        let [on_host, updated] =
            [etc.path().join("patroni.yml"), out.path().join("n1/patroni.yml")].map(|path| fs::read_to_string(path).unwrap());
        assert_eq!(on_host, updated, "{change}");
        assert!(!script.is_empty() && !load(out.path().join("n1/patroni.yml")).is_null());
    }
}

#[tokio::test]
async fn printed_edit_keeps_the_users_partners_and_can_be_repeated() {
    let out = cluster_with_a_router().await;
    let steps = init(out.path(), "main --remove n1 --node n4=2001:db8::4").await.unwrap();
    let script = commands_of(&steps, "update the files of n2").replace("/etc/quorate/", "");
    let generated = r#""192.0.2.2:2222", "192.0.2.3:2222", "[2001:db8::4]:2222""#;
    for (installed, own) in [
        (r#""192.0.2.1:2222", "192.0.2.2:2222""#, ""),
        (r#""192.0.2.1:2222", "192.0.2.2:2222", '192.0.2.77:1'"#, ", '192.0.2.77:1'"),
        (r#""192.0.2.11:2222", "192.0.2.1:2222""#, r#", "192.0.2.11:2222""#),
    ] {
        let etc = tempfile::tempdir().unwrap();
        let file = |partners: &str| format!("raft:\n  self_addr: \"192.0.2.2:2222\"\n  partner_addrs: [{partners}]  # mine\n");
        fs::write(etc.path().join("patroni.yml"), file(installed)).unwrap();
        for _ in 0..2 {
            assert!(Command::new("sh").args(["-ec", &script]).current_dir(etc.path()).status().unwrap().success(), "{script}");
            assert_eq!(fs::read_to_string(etc.path().join("patroni.yml")).unwrap(), file(&format!("{generated}{own}")));
        }
    }
}

#[tokio::test]
async fn printed_edit_fails_if_its_line_was_changed_on_the_host() {
    let out = cluster_with_a_router().await;
    let etc = tempfile::tempdir().unwrap();
    let edited = fs::read_to_string(out.path().join("n1/patroni.yml")).unwrap().replace("partner_addrs: [", "partner_addrs:\n    [");
    fs::write(etc.path().join("patroni.yml"), &edited).unwrap();

    let steps = init(out.path(), "main --node n4=192.0.2.4").await.unwrap();
    let script = commands_of(&steps, "update the files of n1").replace("/etc/quorate/", "");
    let finished = Command::new("sh").args(["-c", &script]).current_dir(etc.path()).output().unwrap();
    assert!(!finished.status.success() && String::from_utf8_lossy(&finished.stderr).contains("by hand"), "{script}");
    assert_eq!(fs::read_to_string(etc.path().join("patroni.yml")).unwrap(), edited);
}

/// Runs the commands with a `quoratectl` that prints these tables, and fails to switch over. A wait counts as a failure.
fn run_against(members: &str, voters: &str, commands: &str) -> std::process::Output {
    let tool = r#"sleep() { exit 1; }
        quoratectl() { case "$3 $4" in list*) echo "$MEMBERS";; 'raft status') echo "$VOTERS";; *) echo "$3 $4"; [ $3 = raft ];; esac; }"#;
    Command::new("sh").args(["-c", &format!("{tool}\n{commands}")]).envs([("MEMBERS", members), ("VOTERS", voters)]).output().unwrap()
}

#[tokio::test]
async fn member_stops_only_if_the_others_have_the_data_and_the_majority() {
    let out = cluster_with_a_router().await;
    let wait = commands_of(&init(out.path(), "main --remove n1").await.unwrap(), "can run without n1");
    for (nodes, roles, may_stop) in [
        (["Leader | running", "Sync Standby | streaming"], ["leader", "follower", "follower"], true),
        (["Replica | stopped", "Leader | running"], ["voter", "leader", "follower"], true),
        (["Leader | running", "Replica | creating replica"], ["leader", "follower", "follower"], false),
        (["Leader | running", "Sync Standby | streaming"], ["leader", "follower", "voter"], false),
    ] {
        let members = format!("| n1 | 192.0.2.1 | {} |\n| n2 | 192.0.2.2 | {} |", nodes[0], nodes[1]);
        let voters = Vec::from_iter(roles.iter().zip(1..).map(|(role, host)| format!("192.0.2.{host}:2222\tid\t{role}\tyes"))).join("\n");
        assert_eq!(run_against(&members, &voters, &wait).status.success(), may_stop, "{members}\n{voters}");
    }
}

#[tokio::test]
async fn one_of_two_voters_leaves_raft_only_after_the_switchover() {
    let out = cluster_with_a_router().await;
    let removal = commands_of(&init(out.path(), "main --remove n1 --remove n2").await.unwrap(), "Remove n2");
    for (leader, expected) in [("n2", "switchover --force\n"), ("n3", "raft remove\n")] {
        let finished = run_against(&format!("| {leader} | host | Leader | running |"), "", &removal);
        assert_eq!(String::from_utf8_lossy(&finished.stdout), expected);
    }
}

#[tokio::test]
async fn directory_in_the_released_format_is_migrated() {
    let out = cluster_with_a_router().await;
    fs::write(out.path().join(RECORD), RECORD_OF_FORMAT_1).unwrap();
    // That release did not add later members to this file.
    fs::write(out.path().join(CONTROL_TOOL), CONTROL_TOOL_OF_FORMAT_1.replace(", '192.0.2.3:2222'", "")).unwrap();
    fs::remove_file(out.path().join(PROMETHEUS)).unwrap();

    let steps = init(out.path(), "main --renew").await.unwrap();
    let cluster = Cluster::parse(&fs::read_to_string(out.path().join(RECORD)).unwrap()).unwrap();
    assert_eq!((cluster.format, cluster.ttl, cluster.members.len()), (2, None, 3));
    assert_eq!(fs::read_to_string(out.path().join(CONTROL_TOOL)).unwrap(), render::control_tool(&cluster));
    assert!(out.path().join(PROMETHEUS).exists() && !steps.contains("by hand"), "{steps}");
    assert!(Cluster::parse(&RECORD_OF_FORMAT_1.replace(r#""format": 1"#, r#""format": 3"#)).is_err());
}

#[tokio::test]
async fn migration_keeps_the_users_own_login() {
    let out = cluster_with_a_router().await;
    let edited = format!("{CONTROL_TOOL_OF_FORMAT_1}postgresql: {{authentication: {{superuser: {{username: me}}}}}}\n");
    fs::write(out.path().join(RECORD), RECORD_OF_FORMAT_1).unwrap();
    fs::write(out.path().join(CONTROL_TOOL), &edited).unwrap();

    let steps = init(out.path(), "main --node n4=192.0.2.4").await.unwrap();
    assert_eq!(load(out.path().join(CONTROL_TOOL))["postgresql"], json!({"authentication": {"superuser": {"username": "me"}}}));
    assert_in_order(&steps, &["by hand", "raft_names", "Add 192.0.2.4:5432 to your applications", "enable --now quorate"]);
}

#[test]
fn records_of_format_2_in_the_released_format_are_read_whole() {
    for record in [RECORD_OF_FORMAT_2, RECOVERED_RECORD_OF_FORMAT_2] {
        let written = Cluster::parse(record).unwrap().to_json().unwrap();
        assert_eq!(written.parse::<Value>().unwrap(), record.parse::<Value>().unwrap());
    }
}

#[tokio::test]
async fn directory_with_backups_in_the_released_format_grows() {
    let out = tempfile::tempdir().unwrap();
    let members = "--node n1=192.0.2.1 --node n2=192.0.2.2 --node n3=192.0.2.3 --router r=192.0.2.9";
    init(out.path(), &format!("main {members} --database app --backup-repo /mnt/other")).await.unwrap();
    fs::write(out.path().join(RECORD), RECORD_OF_FORMAT_2).unwrap();
    fs::write(out.path().join("n1/patroni.yml"), NODE_OF_FORMAT_2).unwrap();
    fs::write(out.path().join("n1/pgbackrest.conf"), PGBACKREST_OF_FORMAT_2).unwrap();
    fs::remove_file(out.path().join("agent.password")).unwrap();
    let mut expected = load(out.path().join("n1/patroni.yml"));

    let steps = init(out.path(), "main --node n4=192.0.2.4").await.unwrap();
    assert!(!steps.contains("Set them by hand"), "{steps}");
    expected["raft"]["partner_addrs"].as_array_mut().unwrap().push(json!("192.0.2.4:2222"));
    let node = load(out.path().join("n1/patroni.yml"));
    for setting in ["/raft/partner_addrs", "/postgresql/parameters", "/postgresql/recovery_conf", "/quorate/backup_command"] {
        assert_eq!(node.pointer(setting).unwrap(), expected.pointer(setting).unwrap(), "{setting}");
    }
    let login = |node: &Value| ["username", "password"].map(|key| node["postgresql"]["authentication"]["superuser"][key].clone());
    assert_eq!(login(&load(out.path().join("n4/patroni.yml"))), login(&node));
    assert_eq!(fs::read_to_string(out.path().join("n1/pgbackrest.conf")).unwrap(), PGBACKREST_OF_FORMAT_2);
    assert!(fs::read_to_string(out.path().join("n4/pgbackrest.conf")).unwrap().contains("repo1-path=/mnt/backups\n"));
}
