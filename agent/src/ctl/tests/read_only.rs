//! Tests of the read-only commands (`list`, `topology`, `history`, `show-config`, `dsn`, `version`) and of common behavior.

use std::time::Duration;

use crate::ctl::testing::{DEMO, Tool};

/// Must hold: T1-3
#[tokio::test(start_paused = true)]
async fn read_only_commands_do_not_modify_store() {
    let mut tool = Tool::with(&DEMO).await;
    let before = tool.dump_store();
    let commands = [
        &["list", "demo"][..],
        &["topology", "demo"],
        &["history", "demo"],
        &["show-config", "demo"],
        &["dsn", "demo"],
        &["version", "demo"],
    ];
    for command in commands {
        assert!(tool.run(command).await.failure.is_none(), "{command:?}");
    }
    assert_eq!(tool.dump_store(), before, "no key, lease or revision may be created");
}

const HISTORY: &str = r#"[[1,25623960,"no recovery target specified","2024-01-01T00:00:00.123456+00:00","pg1"],[2,25624000,"x"]]"#;

#[tokio::test(start_paused = true)]
async fn list_prints_one_table_per_cluster() {
    let mut tool = Tool::with(&DEMO).await;
    insta::assert_snapshot!("list_two", tool.run(&["list", "demo", "nosuch", "-t"]).await.transcript());
}

#[tokio::test(start_paused = true)]
async fn cluster_name_defaults_to_configured_scope() {
    let mut tool = Tool::with(&DEMO).await;
    let without_scope = tool.run(&["list"]).await;
    assert_eq!(
        (without_scope.printed.as_str(), without_scope.failure.is_none()),
        ("", true),
        "without a cluster name, list only logs a warning"
    );
    insta::assert_snapshot!("no_cluster_name", tool.run(&["show-config"]).await.transcript());

    tool.settings.scope = Some("demo".to_owned());
    assert!(tool.run(&["list"]).await.printed.starts_with("+ Cluster: demo ("));
    assert!(tool.run(&["topology"]).await.printed.contains("| + pg1  |"));
}

#[tokio::test(start_paused = true)]
async fn unknown_cluster_is_listed_as_empty_in_every_format() {
    let mut tool = Tool::with(&DEMO).await;
    for (format, text) in [
        ("json", "[]\n"),
        ("yaml", "[]\n\n"),
        ("yml", "[]\n\n"),
        ("tsv", "Cluster\tMember\tHost\tRole\tState\tTL\tReceive LSN\tReceive Lag\tReplay LSN\tReplay Lag\n"),
    ] {
        let outcome = tool.run(&["list", "-f", format, "nosuch"]).await;
        assert_eq!((outcome.printed.as_str(), outcome.failure.is_none()), (text, true));
    }
}

/// Must hold: T2-1
#[tokio::test(start_paused = true)]
async fn list_prints_valid_json_and_tsv() {
    let mut tool = Tool::with(&DEMO).await;
    let json = tool.run(&["list", "demo", "-f", "json"]).await.printed;
    let list: serde_json::Value = serde_json::from_str(&json).expect("the output is JSON");
    assert_eq!(list[0].as_object().map(|leader| leader.keys().any(|key| key.contains("LSN"))), Some(false));
    let tsv = tool.run(&["list", "demo", "-f", "tsv"]).await.printed;
    assert!(tsv.lines().all(|line| line.split('\t').count() == 11), "{tsv}");
}

/// Must hold: T4-3, `list --watch`
#[tokio::test(start_paused = true)]
async fn list_watch_rereads_store_until_interrupted() {
    let mut tool = Tool::with(&DEMO).await;
    tool.put_later("leader", "pg1", Duration::from_millis(1_200));
    let watched = tokio::time::timeout(Duration::from_millis(1_750), tool.run(&["list", "demo", "-w", "0.5", "-f", "tsv"])).await;
    assert!(watched.is_err(), "the command repeats until it is cancelled");

    let printed = tool.printed_so_far();
    assert_eq!(printed.matches("Cluster\tMember").count(), 4, "at 0, 0.5, 1 and 1.5 seconds: {printed}");
    assert_eq!(printed.matches("pg1\t10.0.0.2\tLeader").count(), 1, "{printed}");
}

#[tokio::test(start_paused = true)]
async fn history_shows_stored_values_and_pads_short_entries() {
    let mut tool = Tool::with(&[("history", HISTORY)]).await;
    for format in ["pretty", "tsv", "json", "yaml"] {
        insta::assert_snapshot!(format!("history_{format}"), tool.run(&["history", "demo", "-f", format]).await.transcript());
    }
    insta::assert_snapshot!("history_empty", tool.run(&["history", "nosuch"]).await.transcript());
}

#[tokio::test(start_paused = true)]
async fn show_config_prints_sorted_yaml_and_an_empty_line() {
    let mut tool = Tool::with(&[("config", r#"{"ttl":30,"on":"off","a":{},"l":[1,{"b":null}]}"#)]).await;
    let outcome = tool.run(&["show-config", "demo"]).await;
    assert_eq!(outcome.printed, "a: {}\nl:\n- 1\n- b: null\n'on': 'off'\nttl: 30\n\n");
    assert_eq!(tool.run(&["show-config", "nosuch"]).await.printed, "");
}

/// Must hold: T4-1
#[tokio::test(start_paused = true)]
async fn dsn_prints_first_matching_member() {
    let mut tool = Tool::with(&DEMO).await;
    for (arguments, printed) in [
        (&["dsn", "demo"][..], "host=10.0.0.1 port=5432\n"),
        (&["dsn", "demo", "-r", "replica"], "host=10.0.0.2 port=5432\n"),
        (&["dsn", "demo", "-m", "pg2"], "host=10.0.0.3 port=5432\n"),
    ] {
        assert_eq!(tool.run(arguments).await.printed, printed);
    }
    for (arguments, message) in [
        (&["dsn", "demo", "-m", "pg9"][..], "Can not find a suitable member"),
        (&["dsn", "demo", "-r", "standby-leader"], "Can not find a suitable member"),
        (&["dsn", "demo", "-m", "pg1", "-r", "any"], "--role and --member are mutually exclusive options"),
    ] {
        assert_eq!(tool.run(arguments).await.error(), message);
    }
    let mut mixed_case = Tool::with(&[("leader", "a"), ("members/a", r#"{"conn_url":"postgres://DB1.Example:5433/postgres"}"#)]).await;
    assert_eq!(mixed_case.run(&["dsn", "demo"]).await.printed, "host=db1.example port=5433\n");
    let mut leader_only = Tool::with(&DEMO[..4]).await;
    assert_eq!(leader_only.run(&["dsn", "demo", "-r", "replica"]).await.transcript().lines().last(), Some("--- exit 1"));
}

/// Must hold: T4-4
#[tokio::test(start_paused = true)]
async fn version_queries_all_or_named_members() {
    let mut tool = Tool::with(&DEMO)
        .await
        .agent("GET http://pg0:8008/patroni", 200, r#"{"server_version":150020,"patroni":{"version":"4.1.4"}}"#)
        .agent("GET http://pg1:8008/patroni", 503, r#"{"patroni":{"version":"4.1.4"}}"#);
    let outcome = tool.run(&["version", "demo"]).await;
    let own_version = format!("quoratectl version {}\n", env!("CARGO_PKG_VERSION"));
    assert_eq!(
        outcome.printed.strip_prefix(&own_version),
        Some(
            "\npg0: Patroni 4.1.4 PostgreSQL 15.20\npg1: Patroni 4.1.4\n\
             pg2: failed to get version: http://pg2:8008/patroni: connection refused\n"
        )
    );
    assert_eq!(tool.run(&["version", "demo", "pg1"]).await.requests, ["GET http://pg1:8008/patroni"]);
    assert_eq!(tool.run(&["version"]).await.printed, own_version);
}

#[tokio::test(start_paused = true)]
async fn commands_cover_all_citus_groups_unless_one_is_named() {
    let member =
        |host: &str| format!(r#"{{"conn_url":"postgres://{host}/postgres","api_url":"http://{host}:8008/patroni","role":"primary"}}"#);
    let (coordinator, worker) = (member("c0"), member("w1"));
    let keys = [
        ("0/leader", "c0"),
        ("0/members/c0", coordinator.as_str()),
        ("1/leader", "w1"),
        ("1/members/w1", worker.as_str()),
        ("1/config", r#"{"ttl":30}"#),
    ];
    let mut tool = Tool::with(&keys).await.agent("POST http://c0:8008/reload", 200, "").agent("POST http://w1:8008/reload", 200, "");
    tool.settings.citus = true;

    let listed = tool.run(&["list", "demo", "-f", "tsv"]).await.printed;
    let rows: Vec<&str> = listed.lines().skip(1).map(|row| row.split("\tLeader").next().unwrap_or_default()).collect();
    assert_eq!(rows, ["demo\t0\tc0\tc0", "demo\t1\tw1\tw1"]);
    assert!(tool.run(&["list", "demo", "--group", "1"]).await.printed.starts_with("+ Citus cluster: demo (group: 1, "));
    assert_eq!(tool.run(&["dsn", "demo", "-m", "w1"]).await.printed, "host=w1 port=5432\n");
    let reloaded = tool.run(&["reload", "demo", "--force"]).await;
    assert_eq!(reloaded.after_table(), "No changes to apply on member c0\nNo changes to apply on member w1\n");
    tool.settings.citus_group = Some(1);
    assert_eq!(tool.run(&["show-config", "demo"]).await.printed, "ttl: 30\n\n", "show-config reads the configured group");
    let refused = tool.run(&["switchover", "demo", "--force"]).await;
    assert!(refused.printed.starts_with("Current cluster topology\n+ Citus cluster: demo "), "{}", refused.printed);
    assert_eq!(refused.error(), "For Citus clusters the --group must me specified");
}
