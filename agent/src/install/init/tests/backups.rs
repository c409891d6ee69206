use super::*;

const KEYS: &str = "[default]\naws_access_key_id = id\naws_secret_access_key = top/secret=\n";

#[tokio::test]
async fn unusable_repositories_are_refused_without_changes() {
    let root = tempfile::tempdir().unwrap();
    for (name, content) in [("keys", KEYS.to_owned()), ("half", "aws_access_key_id = id".to_owned()), ("twice", KEYS.repeat(2))] {
        fs::write(root.path().join(name), content).unwrap();
    }
    fs::create_dir_all(root.path().join("used/backup/main")).unwrap();
    std::os::unix::fs::symlink("used", root.path().join("link")).unwrap();
    for (options, expected) in [
        ("--backup-repo gs://b", "only directories and S3"),
        ("--backup-repo ~/keys", "not a directory"),
        ("--backup-repo s3://id:top/secret@b", "belong in a file"),
        ("--backup-repo s3://b?key=top/secret", "unknown parameter"),
        ("--backup-repo s3://b?region=a%0Ab", "region is invalid"),
        ("--backup-repo s3://b?credentials=~/half", "no AWS_SECRET_ACCESS_KEY"),
        ("--backup-repo s3://b?credentials=~/twice", "one profile"),
        ("--backup-repo ~/used", "another cluster named `main`"),
        ("--backup-repo ~/used --reuse-repo", "another cluster named `main`"),
        ("--from-backup ~/absent", "not a pgBackRest repository"),
        ("--from-backup ~/used --from-cluster other", "--from-cluster: main"),
        ("--from-backup ~/used --to-time 2026-12-18T15:04:05", "no time zone"),
        ("--from-backup ~/used --backup-repo ~/link/", "--reuse-repo"),
        ("--from-backup s3://b/p?credentials=~/keys --backup-repo s3://b/p/?credentials=~/keys&endpoint=localhost", "--reuse-repo"),
    ] {
        let out = tempfile::tempdir().unwrap();
        let line = format!("main --node a=127.0.1.1 {}", options.replace('~', root.path().to_str().unwrap()));
        let error = format!("{:#}", init(out.path(), &line).await.unwrap_err());
        assert!(error.contains(expected) && !error.contains("top/secret"), "{options}: {error}");
        assert!(contents(out.path()).is_empty(), "{options}");
    }
}

#[tokio::test]
async fn s3_keys_are_written_only_to_key_files() {
    let root = tempfile::tempdir().unwrap();
    let out = root.path().join("out");
    let keys = root.path().join("keys");
    fs::write(&keys, format!("\u{feff}{}", KEYS.replace('\n', "  # note\r\n"))).unwrap();
    let repository = format!("--backup-repo s3://b?credentials={}", keys.display());
    let first = init(&out, &format!("main --node a=192.0.2.1 --router r=192.0.2.1 {repository}")).await.unwrap();
    let second = init(&out, "main --node b=192.0.2.2 --witness w=192.0.2.3").await.unwrap();
    assert!(!(first + &second).contains("top/secret"));
    let holders = contents(&out).into_iter().filter(|(_, text)| text.contains("top/secret=\n")).map(|(path, _)| path);
    assert_eq!(Vec::from_iter(holders), ["a/pgbackrest.keys.conf", "b/pgbackrest.keys.conf", "backup.keys"].map(|name| out.join(name)));
}

#[tokio::test]
async fn backups_added_later_match_those_of_new_cluster() {
    let root = tempfile::tempdir().unwrap();
    let out = root.path().join("it's 100%");
    let settings = || {
        let node = load(out.join("n2/patroni.yml"));
        json!([node["postgresql"]["parameters"], node["quorate"]["backup"]])
    };
    init(&out, &format!("{THREE} --backup-repo /mnt/backups")).await.unwrap();
    let expected = settings();
    assert_eq!(expected[1]["config_file"], json!(out.join("n2/pgbackrest.conf")));

    fs::remove_dir_all(&out).unwrap();
    init(&out, THREE).await.unwrap();
    init(&out, "main --backup-repo /mnt/backups").await.unwrap();
    assert_eq!(settings(), expected);
}

#[tokio::test]
async fn recovery_uses_one_node_and_disables_initdb_and_archiving() {
    let out = tempfile::tempdir().unwrap();
    init(out.path(), &format!("{THREE} --from-backup /mnt/backups")).await.unwrap();
    init(out.path(), "main --node n4=192.0.2.4").await.unwrap();
    for name in ["n1", "n2", "n3", "n4"] {
        let node = load(out.path().join(name).join("patroni.yml"));
        assert_eq!(node["bootstrap"], Value::Null, "{name}");
        assert_eq!(node["quorate"]["recovery"].is_object(), name == "n1", "{name}");
        assert_eq!(node["postgresql"]["parameters"]["archive_mode"], "off", "{name}");
    }
    let error = init(out.path(), "main --backup-repo /mnt/backups").await.unwrap_err();
    assert!(error.to_string().contains("--reuse-repo"), "{error}");
    init(out.path(), "main --backup-repo /mnt/other").await.unwrap();
    for name in ["n1", "n2"] {
        let node = load(out.path().join(name).join("patroni.yml"));
        assert!(node["postgresql"]["parameters"]["archive_mode"].is_null() && node["quorate"]["backup"]["repository"] == "/mnt/other");
    }
}

/// An instance role needs no keys. A later run without `credentials` keeps the stored keys.
#[tokio::test]
async fn s3_keys_are_optional_and_kept_across_runs() {
    let (out, keys) = (tempfile::tempdir().unwrap(), tempfile::NamedTempFile::new().unwrap());
    let repository = "--backup-repo s3://my.bucket/p?endpoint=127.0.0.1:9";
    let printed = init(out.path(), &format!("{THREE} {repository}&credentials=role")).await.unwrap();
    assert!(printed.contains("instance role") && generated(out.path(), "n1").contains("repo1-s3-key-type=auto\n"), "{printed}");

    fs::write(&keys, KEYS).unwrap();
    init(out.path(), &format!("main {repository}&credentials={}", keys.path().display())).await.unwrap();
    init(out.path(), &format!("main {repository}")).await.unwrap();
    let options = generated(out.path(), "n1");
    assert!(options.contains("repo1-s3-key=id\n") && !options.contains("key-type"), "{options}");
}

#[tokio::test]
async fn encryption_key_is_kept_across_repository_changes() {
    let (out, other) = (tempfile::tempdir().unwrap(), tempfile::NamedTempFile::new().unwrap());
    fs::write(&other, "another key\n").unwrap();
    init(out.path(), &format!("{THREE} --backup-repo /mnt/plain")).await.unwrap();
    existing::deploy(out.path());
    assert!(init(out.path(), "main --encrypt").await.unwrap_err().to_string().contains("only a new repository"));

    assert!(init(out.path(), "main --backup-repo /mnt/a --encrypt").await.unwrap().contains("a recovery needs it"));
    let key = fs::read_to_string(out.path().join("backup.key")).unwrap();
    let is_encrypted = || generated(out.path(), "n2").contains(&format!("repo1-cipher-pass={}\n", key.trim()));
    // The change is reverted, and then made again.
    init(out.path(), "main --backup-repo /mnt/plain").await.unwrap();
    assert!(!is_encrypted());
    for change in ["--backup-repo /mnt/a", "--encrypt", "--rotate-passwords --renew", "--backup-repo /mnt/b"] {
        init(out.path(), &format!("main {change}")).await.unwrap();
        existing::deploy(out.path());
        assert!(is_encrypted(), "{change}");
    }
    let error = init(out.path(), &format!("main --backup-repo /mnt/c --encrypt={}", other.path().display())).await.unwrap_err();
    assert!(error.to_string().contains("no command replaces one") && is_encrypted(), "{error}");
}
