//! Tests the connection settings for applications, and the generated PgBouncer files.

use super::existing::{RECORD_OF_FORMAT_1, cluster_with_a_router, deploy, downgrade};
use super::*;

/// Returns the variables of a generated file, as a shell reads them.
fn variables(file: &Path) -> BTreeMap<String, String> {
    let mut shell = std::process::Command::new("/bin/sh");
    let output = shell.env_clear().args(["-euac", ". \"$0\"; /usr/bin/env"]).arg(file).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines().filter_map(|line| line.split_once('=')).map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

#[tokio::test]
async fn each_driver_gets_matching_connection_string() {
    let out = tempfile::tempdir().unwrap();
    let printed = init(out.path(), &format!("{THREE} --database shop")).await.unwrap();
    let direct = variables(&out.path().join("shop.env"));
    let hosts = "192.0.2.1:5432,db2.example:5432,[2001:db8::3]:5432";
    let tls = "sslmode=verify-full&sslrootcert=ca.crt";
    let timeouts = "connect_timeout=3&keepalives_idle=2&keepalives_interval=1&keepalives_count=3&tcp_user_timeout=5000";
    let plain = format!("target_session_attrs=read-write&{tls}&passfile=shop.pgpass");
    assert_eq!(direct["DATABASE_URL"], format!("postgresql://shop@{hosts}/shop?{timeouts}&{plain}"));
    assert_eq!(direct["PLAIN_DATABASE_URL"], format!("postgresql://shop@{hosts}/shop?{plain}"));
    let jdbc = "user=shop&connectTimeout=3&tcpKeepAlive=true";
    assert_eq!(direct["JDBC_DATABASE_URL"], format!("jdbc:postgresql://{hosts}/shop?{jdbc}&targetServerType=primary&{tls}"));
    for name in ["DATABASE_CONNINFO", "DATABASE_URL", "PLAIN_DATABASE_URL", "JDBC_DATABASE_URL"] {
        assert!(printed.contains(&format!("     {}\n", direct[name])), "{name}: {printed}");
    }
    assert!(!direct["BULK_DATABASE_CONNINFO"].contains("tcp_user_timeout"));

    init(out.path(), "main --router r=192.0.2.9").await.unwrap();
    let routed = variables(&out.path().join("shop.env"));
    assert_eq!(routed["JDBC_DATABASE_URL"], format!("jdbc:postgresql://192.0.2.9:6432/shop?{jdbc}&prepareThreshold=0&{tls}"));
    assert_eq!(routed["BULK_DATABASE_CONNINFO"], direct["BULK_DATABASE_CONNINFO"]);
}

#[tokio::test]
async fn client_timeouts_are_derived_from_ttl() {
    for (options, [idle, count, milliseconds]) in [
        ("--ttl 5", [1, 2, 3000]),
        ("--ttl 31", [7, 8, 15_000]),
        ("--ttl 3600", [30, 30, 60_000]),
        #[cfg(feature = "consul")]
        ("--store consul://h", [7, 8, 15_000]),
    ] {
        let out = tempfile::tempdir().unwrap();
        init(out.path(), &format!("{THREE} {options}")).await.unwrap();
        let conninfo = &variables(&out.path().join("connection.env"))["DATABASE_CONNINFO"];
        let expected = format!("keepalives_idle={idle} keepalives_interval=1 keepalives_count={count} tcp_user_timeout={milliseconds} ");
        assert!(conninfo.contains(&expected) && !conninfo.contains("dbname"), "{options}: {conninfo}");
    }
}

#[tokio::test]
async fn only_unedited_env_files_are_replaced() {
    let out = tempfile::tempdir().unwrap();
    let read = |name: &str| fs::read_to_string(out.path().join(name)).unwrap();
    init(out.path(), THREE).await.unwrap();
    write(out.path().join("foreign.env"), "SECRET=1\n");
    let printed = init(out.path(), "main --database foreign --database edited --database plain").await.unwrap();
    assert!(printed.contains("foreign.env has your own content"), "{printed}");
    edit(out.path().join("edited.env"), |text| text + "SECRET=2\n");

    let printed = init(out.path(), "main --node n4=192.0.2.4").await.unwrap();
    assert_eq!(printed.matches("has your own content").count(), 2, "{printed}");
    assert!(read("foreign.env") == "SECRET=1\n" && read("edited.env").ends_with("SECRET=2\n"));
    assert!(read("plain.env").contains("192.0.2.4") && read("connection.env").contains("192.0.2.4"));

    fs::remove_file(out.path().join("edited.env")).unwrap();
    init(out.path(), "main").await.unwrap();
    assert!(read("edited.env").contains("192.0.2.4"));
}

#[tokio::test]
async fn added_client_network_gets_router_rule() {
    let out = tempfile::tempdir().unwrap();
    init(out.path(), &format!("{THREE} --router r=192.0.2.9 --client-network 10.1.0.0/16")).await.unwrap();
    deploy(out.path());
    init(out.path(), "main").await.unwrap();
    assert!(init(out.path(), "main --client-network 10.1.0.0/16").await.unwrap().contains("is unchanged"));
    init(out.path(), "main --client-network 10.2.3.4/16").await.unwrap();
    let rules = fs::read_to_string(out.path().join("r/pgbouncer_hba.conf")).unwrap();
    assert!(rules.ends_with("hostssl all all 10.1.0.0/16 scram-sha-256\nhostssl all all 10.2.0.0/16 scram-sha-256\n"), "{rules}");
    let cluster = Cluster::parse(&fs::read_to_string(out.path().join(RECORD)).unwrap()).unwrap();
    assert_eq!(cluster.pending.networks, ["10.2.0.0/16".to_owned()].into());
}

/// A `max_client_conn` that the user has set is kept.
#[tokio::test]
async fn pooler_in_the_released_format_gains_client_settings() {
    for (custom, expected) in [("", "max_client_conn = 1010\n"), ("max_client_conn = 5000\n", "max_client_conn=5000\n")] {
        let out = cluster_with_a_router().await;
        downgrade(out.path(), RECORD_OF_FORMAT_1);
        let router = json!({"kind": "router", "name": "r", "host": "192.0.2.9", "offset": 0});
        let mut record: Value = RECORD_OF_FORMAT_1.parse().unwrap();
        record["members"].as_array_mut().unwrap().push(router);
        write(out.path().join(RECORD), &record.to_string());
        let file = out.path().join("r/pgbouncer.ini");
        edit(file.clone(), |text| text.replace(render::CLIENT_SETTINGS, custom));

        init(out.path(), "main").await.unwrap();
        let text = fs::read_to_string(file).unwrap();
        assert!(text.contains(expected) && text.contains("extra_float_digits"), "{text}");
    }
}

#[tokio::test]
async fn custom_router_rules_must_match_network_changes() {
    let out = cluster_with_a_router().await;
    let (custom, installed) = (out.path().join("settings/pgbouncer_hba.conf"), out.path().join("r/pgbouncer_hba.conf"));
    write(custom.clone(), "host all all 10.2.0.7/32 reject\n");
    init(out.path(), "main").await.unwrap();
    let rule = "hostssl all all 10.2.0.0/16 scram-sha-256";
    let refusal = init(out.path(), "main --client-network 10.2.0.0/16").await.unwrap_err().to_string();
    assert!(refusal.ends_with(&format!("add `{rule}`")), "{refusal}");

    edit(custom.clone(), |text| text + &rule.replace(' ', "\t"));
    init(out.path(), "main --client-network 10.2.0.0/16").await.unwrap();
    assert_eq!(fs::read_to_string(installed).unwrap(), fs::read_to_string(custom).unwrap());

    edit(out.path().join(RECORD), |text| text.replacen("\"10.2.0.0/16\"", "", 1));
    let refusal = init(out.path(), "main").await.unwrap_err().to_string();
    assert!(refusal.ends_with(&format!("remove `{rule}`")), "{refusal}");
}
