//! Tests runs of `quorate init` on an existing directory.

use super::*;
use crate::install::cluster::pending::{Pending, Renewal};

/// Files that the release `cd500ab` wrote for three nodes.
pub(super) const RECORD_OF_FORMAT_1: &str = include_str!("../../../../tests/fixtures/init/cluster.json");
const CONTROL_TOOL_OF_FORMAT_1: &str = include_str!("../../../../tests/fixtures/init/quoratectl.yml");

/// Files that the release `92eb7f6d` wrote for three nodes with backups, and the record of a cluster that it recovered from S3.
const RECORD_OF_FORMAT_2: &str = include_str!("../../../../tests/fixtures/init/format-2/cluster.json");
const NODE_OF_FORMAT_2: &str = include_str!("../../../../tests/fixtures/init/format-2/patroni.yml");
const PGBACKREST_OF_FORMAT_2: &str = include_str!("../../../../tests/fixtures/init/format-2/pgbackrest.conf");
const RECOVERED_RECORD_OF_FORMAT_2: &str = include_str!("../../../../tests/fixtures/init/format-2/recovered.json");

pub(super) async fn cluster_with_a_router() -> tempfile::TempDir {
    let out = tempfile::tempdir().unwrap();
    init(out.path(), "main --node n1=192.0.2.1 --node n2=192.0.2.2 --node n3=192.0.2.3 --router r=192.0.2.9").await.unwrap();
    out
}

pub(super) fn deploy(out: &Path) {
    let mut directory = Directory::open(out.to_str().unwrap()).unwrap();
    let cluster = Cluster { pending: Pending::default(), ..read(&mut directory).unwrap() };
    directory.write(RECORD, serde_json::to_string(&cluster).unwrap());
    directory.commit().unwrap();
}

/// Makes the directory look as if an earlier release had written it with this `record`.
pub(super) fn downgrade(out: &Path, record: &str) {
    for path in contents(out).into_keys().filter(|path| path.extension().is_some_and(|extension| extension == "json" || extension == "yml"))
    {
        fs::remove_file(path).unwrap();
    }
    fs::write(out.join(RECORD), record).unwrap();
}

#[tokio::test]
async fn renewal_changes_only_certificates() {
    let out = cluster_with_a_router().await;
    let before = contents(out.path());
    init(out.path(), "main --renew").await.unwrap();
    let is_record = |path: &PathBuf| path.ends_with("member.json") || *path == out.path().join(RECORD);
    let changed = before.into_iter().filter(|(path, text)| !is_record(path) && fs::read_to_string(path).unwrap() != *text);
    let changed = Vec::from_iter(changed.map(|(path, _)| path.strip_prefix(out.path()).unwrap().display().to_string()));
    assert_eq!(changed, ["admin.crt", "n1/node.crt", "n2/node.crt", "n3/node.crt", "r/router.crt"]);

    deploy(out.path());
    fs::write(out.path().join(CA_KEY), credentials::private_key().unwrap()).unwrap();
    assert!(format!("{:#}", init(out.path(), "main --renew").await.unwrap_err()).contains("not the key of ca.crt"));
}

#[tokio::test]
async fn repeated_command_changes_nothing() {
    let out = tempfile::tempdir().unwrap();
    let creation =
        format!("{THREE} --client-network 10.0.0.0/8 --database app --ttl 20 --pg-port 5433 --store etcd3://h?username=u&password=x");
    // `is_repeatable` is whether the same command makes another change once the first one is deployed.
    for (line, is_repeatable) in [
        (creation.as_str(), false),
        ("main --node n4=192.0.2.4 --router r=192.0.2.9", false),
        ("main --remove n4 --node n5=192.0.2.5", false),
        ("main --database shop --cert-name db.example --backup-repo /mnt/backups", false),
        ("main --replace n1=192.0.2.1", true),
        ("main --renew --node n5=192.0.2.6", true),
        ("main --rotate-passwords", true),
    ] {
        init(out.path(), line).await.unwrap();
        let before = contents(out.path());
        let printed = init(out.path(), line).await.unwrap();
        assert!(printed.contains("is unchanged") && printed.contains("quorate deploy") && contents(out.path()) == before, "{line}");
        deploy(out.path());
        assert_eq!(init(out.path(), line).await.unwrap().contains("quorate deploy"), is_repeatable, "{line}");
        deploy(out.path());
    }
}

#[tokio::test]
async fn change_without_directory_does_not_suggest_new_cluster() {
    for option in ["--backup-repo /mnt/b", "--database app", "--cert-name db", "--router r=192.0.2.1", "--rotate-passwords"] {
        let out = tempfile::tempdir().unwrap();
        let error = init(out.path(), &format!("main {option}")).await.unwrap_err().to_string();
        assert!(error.contains("does not exist") && !error.contains("--node"), "{option}: {error}");
    }
}

#[test]
fn old_undeployed_renewal_does_not_block_new_one() {
    let renewal = |day: i64, days| Renewal { at: day * 86_400, days };
    for (later, expected) in [(renewal(1, 730), true), (renewal(1, 30), false), (renewal(700, 730), false)] {
        assert_eq!(renewal(0, 730).is_repeated_by(later), expected, "{later:?}");
    }
}

#[tokio::test]
async fn new_members_do_not_list_each_other_as_partners() {
    let out = cluster_with_a_router().await;
    init(out.path(), "main --node n1=192.0.2.1 --node n4=192.0.2.4 --node n5=192.0.2.5").await.unwrap();
    let added = load(out.path().join("n5/patroni.yml"));
    assert!(added["bootstrap"].is_null() && !added.to_string().contains("192.0.2.4"), "{added}");
}

#[tokio::test]
async fn replaced_hosts_disappear_from_generated_files() {
    let out = cluster_with_a_router().await;
    for change in ["--remove n1 --node n4=192.0.2.4", "--replace n2=192.0.2.5", "--remove n3", "--witness w=192.0.2.6"] {
        init(out.path(), &format!("main {change}")).await.unwrap();
    }
    deploy(out.path());
    init(out.path(), "main").await.unwrap();
    let partners = ["192.0.2.5:2222", "192.0.2.4:2222", "192.0.2.6:2222"];
    for file in ["n4/patroni.yml", "n2/patroni.yml", "w/witness.yml", "r/router.yml", CTL_CONFIG] {
        assert_eq!(load(out.path().join(file))["raft"]["partner_addrs"], json!(partners), "{file}");
    }
    let names = load(out.path().join(CTL_CONFIG))["quorate"]["raft_names"].take();
    assert_eq!(names, json!({"n2": partners[0], "n4": partners[1], "w": partners[2]}));
    assert!(fs::read_to_string(out.path().join(PROMETHEUS)).unwrap().contains(r#"targets: ["192.0.2.5:8008", "192.0.2.4:8008"]"#));
    assert!(fs::read_to_string(out.path().join("n2.removed/patroni.yml")).unwrap().contains("192.0.2.2:8008"));
}

#[tokio::test]
async fn custom_settings_apply_to_new_and_replaced_nodes() {
    let out = cluster_with_a_router().await;
    let file = |name: &str| out.path().join(name);
    write(file("settings/patroni.yml"), "tags: {all: 1, own: 0}");
    write(file("settings/n2/patroni.yml"), "tags: {own: 2}\npostgresql: {data_dir: /big}");
    write(file("settings/pgbackrest.conf"), "[global]\ncompress-type = lz4\n");
    init(out.path(), "main --backup-repo /mnt/backups").await.unwrap();
    init(out.path(), "main --replace n2=192.0.2.5 --node n4=192.0.2.4").await.unwrap();
    assert_eq!(load(file("n4/patroni.yml"))["tags"], json!({"all": 1, "own": 0}));
    assert_eq!(load(file("n2/patroni.yml"))["tags"], json!({"all": 1, "own": 2}));
    assert!(generated(out.path(), "n2").contains("compress-type=lz4\n"));

    fs::remove_dir_all(file("settings")).unwrap();
    init(out.path(), "main").await.unwrap();
    assert!(load(file("n2/patroni.yml"))["tags"].is_null() && generated(out.path(), "n2").contains("compress-type=zst\n"));
}

#[tokio::test]
async fn ineffective_custom_settings_are_reported() {
    for (file, text, expected) in [
        ("patroni.yaml", "", Err("no member reads")),
        ("n1/patroni.local.yml", "", Err("no member reads")),
        ("n1/patroni.yml", "tags: [", Err("settings/n1/patroni.yml")),
        ("n9/patroni.yml", "", Ok("no member `n9`")),
        ("patroni.yml", "postgresql: {paramters: {}}", Ok("settings/patroni.yml:1:14")),
        ("patroni.yml", "postgresql: {parameters: {a.b: 1}}", Ok("")),
        ("README.txt", "", Ok("")),
        (".#patroni.yml", "", Ok("")),
    ] {
        let out = cluster_with_a_router().await;
        write(out.path().join("settings").join(file), text);
        match (init(out.path(), "main").await, expected) {
            (Ok(printed), Ok(warning)) => {
                assert!(printed.contains(warning) && printed.contains("warning") != warning.is_empty(), "{printed}")
            }
            (Err(error), Err(problem)) => assert!(error.to_string().contains(problem), "{error}"),
            (outcome, _) => panic!("{file}: {outcome:?}"),
        }
    }
}

#[tokio::test]
async fn edits_survive_membership_change() {
    let out = cluster_with_a_router().await;
    let file = |name: &str| out.path().join(name);
    edit(file("n2/patroni.yml"), |text| text + "tags: {nosync: true}\n");
    edit(file(CTL_CONFIG), |text| format!("\u{feff}{}log: {{level: DEBUG}}", text.replace('\n', "\r\n")));
    edit(file("r/router.yml"), |text| text.replace("partner_addrs: [", "partner_addrs:\n    ["));
    fs::set_permissions(file(PROMETHEUS), fs::Permissions::from_mode(0o644)).unwrap();
    fs::remove_dir_all(file("n3")).unwrap();

    let printed = init(out.path(), "main --remove n1 --node n4=192.0.2.4").await.unwrap();
    for name in ["n2/patroni.yml", "n3/patroni.yml", "r/router.yml"] {
        assert_eq!(load(file(name))["raft"]["partner_addrs"], json!(["192.0.2.2:2222", "192.0.2.3:2222", "192.0.2.4:2222"]), "{name}");
    }
    assert!(load(file("n2/patroni.yml"))["tags"]["nosync"] == true && printed.contains("settings/n2/patroni.yml"), "{printed}");
    assert_eq!(load(file(CTL_CONFIG))["log"]["level"], "DEBUG");
    assert_eq!(file(PROMETHEUS).metadata().unwrap().permissions().mode() & 0o777, 0o644);

    edit(file(PROMETHEUS), |text| text + "# mine\n");
    assert!(init(out.path(), "main --node n5=192.0.2.5").await.unwrap().contains("update its targets"));
    assert!(fs::read_to_string(file(PROMETHEUS)).unwrap().contains("# mine"));
}

#[tokio::test]
async fn directory_in_the_released_format_is_migrated() {
    let out = cluster_with_a_router().await;
    downgrade(out.path(), RECORD_OF_FORMAT_1);
    // That release did not add later members to this file.
    let custom_login = "postgresql: {authentication: {superuser: {username: me}}}\n";
    fs::write(out.path().join(CTL_CONFIG), CONTROL_TOOL_OF_FORMAT_1.replace(", '192.0.2.3:2222'", "") + custom_login).unwrap();

    init(out.path(), "main --renew").await.unwrap();
    let cluster = Cluster::parse(&fs::read_to_string(out.path().join(RECORD)).unwrap()).unwrap();
    assert_eq!((cluster.format, cluster.ttl, cluster.members.len(), cluster.pending.is_creation), (3, None, 3, false));
    assert_eq!(fs::read_to_string(out.path().join(CTL_CONFIG)).unwrap(), render::ctl_config(&cluster));
    assert_eq!(load(out.path().join(CTL_CONFIG))["postgresql"]["authentication"]["superuser"]["username"], "me");
    assert!(out.path().join(PROMETHEUS).exists());
    assert!(Cluster::parse(&RECORD_OF_FORMAT_1.replace(r#""format": 1"#, r#""format": 4"#)).is_err());
}

#[test]
fn format_2_records_in_the_released_format_round_trip() {
    for record in [RECORD_OF_FORMAT_2, RECOVERED_RECORD_OF_FORMAT_2] {
        let written = serde_json::to_string(&Cluster::parse(record).unwrap()).unwrap();
        assert_eq!(written.parse::<Value>().unwrap(), record.parse::<Value>().unwrap());
    }
}

#[tokio::test]
async fn backup_cluster_in_the_released_format_accepts_new_node() {
    let out = tempfile::tempdir().unwrap();
    let members = "--node n1=192.0.2.1 --node n2=192.0.2.2 --node n3=192.0.2.3 --router r=192.0.2.9";
    init(out.path(), &format!("main {members} --database app --backup-repo /mnt/other")).await.unwrap();
    downgrade(out.path(), RECORD_OF_FORMAT_2);
    fs::remove_dir_all(out.path().join("n2")).unwrap();
    fs::remove_dir_all(out.path().join("n3")).unwrap();
    fs::remove_dir_all(out.path().join("r")).unwrap();
    fs::write(out.path().join("n1/patroni.yml"), NODE_OF_FORMAT_2).unwrap();
    fs::write(out.path().join("n1/pgbackrest.conf"), PGBACKREST_OF_FORMAT_2).unwrap();
    fs::remove_file(out.path().join("agent.password")).unwrap();
    let mut expected = load(out.path().join("n1/patroni.yml"));

    let printed = init(out.path(), "main --node n4=192.0.2.4").await.unwrap();
    assert!(!out.path().join("settings").exists(), "an unedited file was treated as edited: {printed}");
    expected["raft"]["partner_addrs"].as_array_mut().unwrap().push(json!("192.0.2.4:2222"));
    let node = load(out.path().join("n1/patroni.yml"));
    assert_eq!(node["raft"]["partner_addrs"], expected["raft"]["partner_addrs"]);
    assert!(!node.to_string().contains(".sh "), "the configuration still refers to a script: {node}");
    let login = |node: &Value| ["username", "password"].map(|key| node["postgresql"]["authentication"]["superuser"][key].clone());
    assert_eq!(login(&load(out.path().join("n4/patroni.yml"))), login(&node));
    assert!(!out.path().join("n1/pgbackrest.conf").exists());
    let options = generated(out.path(), "n4");
    let is_node_specific = |line: &&str| ["pg1-", "-path=/var", "retention", "#"].iter().any(|part| line.contains(part));
    assert!(PGBACKREST_OF_FORMAT_2.lines().filter(|line| !is_node_specific(line)).all(|line| options.contains(line)), "{options}");
}

#[tokio::test]
async fn mistyped_repository_can_be_changed_back() {
    let (out, repository) = (cluster_with_a_router().await, tempfile::tempdir().unwrap());
    let line = format!("main --backup-repo {}", repository.path().display());
    init(out.path(), &line).await.unwrap();
    deploy(out.path());
    fs::create_dir_all(repository.path().join("backup/main")).unwrap();
    for line in ["main --backup-repo /mnt/typo", "main --backup-repo /mnt/another", &line] {
        init(out.path(), line).await.unwrap();
    }
    assert!(generated(out.path(), "n1").contains(repository.path().to_str().unwrap()));
}
