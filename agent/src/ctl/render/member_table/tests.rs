use super::*;
use crate::ctl::testing::view;

const STANDBY: &str = r#"{"conn_url":"postgres://10.0.0.2:5433/postgres","api_url":"http://10.0.0.2:8008/patroni",
    "state":"running","role":"replica","version":"4.1.4","xlog_location":67171424,"receive_lsn":67171424,
    "replay_lsn":67171424,"replication_state":"streaming","timeline":1}"#;
const PRIMARY: &str = r#"{"conn_url":"postgres://10.0.0.1:5432/postgres","api_url":"http://10.0.0.1:8008/patroni",
    "state":"running","role":"primary","version":"4.1.4","xlog_location":67171424,"timeline":1}"#;

fn table(keys: &[(&str, &str)], format: Format) -> String {
    extended_table(keys, format, false)
}

fn extended_table(keys: &[(&str, &str)], format: Format, extended: bool) -> String {
    render(&Groups::one(None, view(keys)), Shown { name: "demo", extended, format, site: None })
}

fn demo() -> Vec<(&'static str, &'static str)> {
    vec![
        ("initialize", "7710433467121207389"),
        ("leader", "pg0"),
        ("members/pg0", PRIMARY),
        ("members/pg1", STANDBY),
        ("status", r#"{"optime":67171424}"#),
    ]
}

fn with(more: &[(&'static str, &'static str)]) -> Vec<(&'static str, &'static str)> {
    demo().into_iter().chain(more.iter().copied()).collect()
}

/// Must hold: T3-1
#[test]
fn member_table_matches_patronictl_exactly() {
    let keys = with(&[
        ("config", r#"{"pause":true}"#),
        ("failover", r#"{"leader":"pg0","member":"pg1","scheduled_at":"2040-01-01T00:00:00+02:00"}"#),
    ]);
    let expected = "\
+ Cluster: demo (7710433467121207389) ---------+----+-------------+-----+------------+-----+
| Member | Host          | Role    | State     | TL | Receive LSN | Lag | Replay LSN | Lag |
+--------+---------------+---------+-----------+----+-------------+-----+------------+-----+
| pg0    | 10.0.0.1:5432 | Leader  | running   |  1 |             |     |            |     |
| pg1    | 10.0.0.2:5433 | Replica | streaming |  1 |   0/400F460 |   0 |  0/400F460 |   0 |
+--------+---------------+---------+-----------+----+-------------+-----+------------+-----+
 Maintenance mode: on
 Switchover scheduled at: 2040-01-01T00:00:00+02:00
                    from: pg0
                      to: pg1
";
    assert_eq!(table(&keys, Format::Pretty), expected);
    assert_eq!(table(&keys, Format::Topology), expected.replace("| pg1    |", "| + pg1  |"));
}

#[test]
fn machine_formats_keep_types_and_omit_empty_values() {
    assert_eq!(
        table(&demo(), Format::Json),
        r#"[{"Cluster": "demo", "Member": "pg0", "Host": "10.0.0.1:5432", "Role": "Leader", "State": "running", "TL": 1}, {"Cluster": "demo", "Member": "pg1", "Host": "10.0.0.2:5433", "Role": "Replica", "State": "streaming", "TL": 1, "Receive LSN": "0/400F460", "Receive Lag": 0, "Replay LSN": "0/400F460", "Replay Lag": 0}]
"#
    );
    let tsv = table(&demo(), Format::Tsv);
    assert!(tsv.lines().all(|line| line.matches('\t').count() == 9), "{tsv}");
    assert_eq!(tsv.lines().nth(1), Some("demo\tpg0\t10.0.0.1:5432\tLeader\trunning\t1\t\t\t\t"));
    assert!(table(&demo(), Format::Yaml).starts_with("- Cluster: demo\n  Host: 10.0.0.1:5432\n  Member: pg0\n"));
}

#[test]
fn default_port_is_hidden_unless_hosts_are_shared() {
    let second = r#"{"conn_url":"postgres://10.0.0.2/x","state":"running"}"#;
    let keys = [("leader", "pg0"), ("members/pg0", PRIMARY), ("members/pg1", second)];
    let drawn = table(&keys, Format::Pretty);
    assert!(drawn.contains("| 10.0.0.1 |") && drawn.contains("| 10.0.0.2 |"), "{drawn}");

    let same_host = [("members/pg0", PRIMARY), ("members/pg1", PRIMARY)];
    assert_eq!(table(&same_host, Format::Pretty).matches("| 10.0.0.1:5432 |").count(), 2);
}

#[test]
fn role_column_reflects_synchronous_and_standby_modes() {
    let sync = ("sync", r#"{"leader":"pg0","sync_standby":"PG1","quorum":0}"#);
    for (config, leader, other) in [
        (r#"{"synchronous_mode":true}"#, "Leader", "Sync Standby"),
        (r#"{"synchronous_mode":"quorum"}"#, "Leader", "Quorum Standby"),
        (r#"{}"#, "Leader", "Replica"),
        (r#"{"synchronous_mode":true,"standby_cluster":{"host":"a"}}"#, "Standby Leader", "Replica"),
    ] {
        let json = table(&with(&[sync, ("config", config)]), Format::Json);
        assert!(json.contains(&format!(r#""Role": "{leader}""#)), "{config}: {json}");
        assert!(json.contains(&format!(r#""Role": "{other}""#)), "{config}: {json}");
    }
}

#[test]
fn standby_leader_shows_replication_state() {
    let keys = [("leader", "pg1"), ("members/pg1", STANDBY), ("config", r#"{"standby_cluster":{"port":5432}}"#)];
    let json = table(&keys, Format::Json);
    assert!(json.contains(r#""State": "streaming""#) && !json.contains("LSN"), "{json}");
}

#[test]
fn invalid_or_incomplete_member_records_have_empty_cells() {
    let drawn = table(&[("members/a", "not json"), ("members/b", r#"{"state":"stopped"}"#)], Format::Pretty);
    assert_eq!(
        drawn,
        "\
+ Cluster: demo (uninitialized) --+----+-------------+-----+------------+-----+
| Member | Host | Role    | State   | TL | Receive LSN | Lag | Replay LSN | Lag |
+--------+------+---------+---------+----+-------------+-----+------------+-----+
| a      |      | Replica |         |    |     unknown |     |    unknown |     |
| b      |      | Replica | stopped |    |     unknown |     |    unknown |     |
+--------+------+---------+---------+----+-------------+-----+------------+-----+
"
        .replacen("(uninitialized) --+----", "(uninitialized) ----+----", 1)
    );
}

#[test]
fn old_version_members_show_single_position() {
    let member = |state: &str| format!(r#"{{"state":"{state}","xlog_location":1}}"#);
    let (streaming, not_streaming) = (member("streaming"), member("running"));
    let keys = [("members/a", streaming.as_str()), ("members/b", not_streaming.as_str())];
    let tsv = table(&keys, Format::Tsv);
    assert!(tsv.contains("streaming\t\t0/1\t0\tunknown\t\n"), "{tsv}");
    assert!(tsv.contains("running\t\tunknown\t\t0/1\t0\n"), "{tsv}");
}

#[test]
fn lag_is_rounded_half_to_even_megabytes() {
    for (bytes, shown) in [(0, 0), (524_287, 0), (524_288, 0), (524_289, 1), (1_572_864, 2), (2_621_440, 2), (3 * 1_048_576, 3)] {
        assert_eq!(megabytes(bytes), shown, "{bytes}");
    }
}

const WITH_RESTARTS_AND_TAGS: &str = r#"{"conn_url":"postgres://10.0.0.3:5432/postgres","state":"running","timeline":1,
    "tags":{"nofailover":true,"zone":"ö"},
    "pending_restart":true,"pending_restart_reason":{"max_connections":{"old_value":"100","new_value":"200"},
    "shared_preload_libraries":{"old_value":"","new_value":"pg_stat_statements,auto_explain"}},
    "scheduled_restart":{"schedule":"2031-01-01T00:00:00+00:00","postgres_version":"16.1"}}"#;

#[test]
fn restart_and_tag_columns_appear_when_set() {
    let keys = with(&[("members/pg2", WITH_RESTARTS_AND_TAGS)]);
    insta::assert_snapshot!("eventful_pretty", table(&keys, Format::Pretty));
    insta::assert_snapshot!("eventful_topology", table(&keys, Format::Topology));
    insta::assert_snapshot!("eventful_tsv", table(&keys, Format::Tsv));
    insta::assert_snapshot!("eventful_json", table(&keys, Format::Json));
    insta::assert_snapshot!("eventful_yaml", table(&keys, Format::Yaml));
}

#[test]
fn extended_table_includes_empty_columns() {
    let drawn = extended_table(&demo(), Format::Pretty, true);
    assert!(drawn.contains("| Pending restart | Pending restart reason | Scheduled restart | Tags |"), "{drawn}");
    assert_eq!(extended_table(&demo(), Format::Json, true), table(&demo(), Format::Json));
}

#[test]
fn member_without_host_adds_no_optional_column() {
    let keys = with(&[("members/pg2", r#"{"state":"running","tags":{"nosync":true}}"#)]);
    assert!(!table(&keys, Format::Pretty).contains("Tags"));
}

#[test]
fn citus_group_is_in_table_title_or_tsv_column() {
    let shown = |format| Shown { name: "demo", extended: false, format, site: None };
    let group = Groups::one(Some(1), view(&demo()));
    let drawn = render(&group, shown(Format::Pretty));
    assert!(drawn.starts_with("+ Citus cluster: demo (group: 1, 7710433467121207389) --"), "{drawn}");
    assert!(!drawn.contains("Group"));
    assert!(render(&group, shown(Format::Tsv)).starts_with("Cluster\tGroup\tMember\t"));
}

/// The expected text is what `patronictl` prints for the same keys.
#[test]
fn citus_groups_share_one_table_with_separate_footers() {
    let worker = [("initialize", "2"), ("leader", "pg1"), ("members/pg1", STANDBY), ("config", r#"{"pause":true}"#)];
    let groups = Groups { part: Part::AllGroups, views: [(0, view(&demo())), (1, view(&worker))].into() };
    let drawn = render(&groups, Shown { name: "demo", extended: false, format: Format::Topology, site: None });
    let expected = "\
+ Citus cluster: demo -----------+---------+-----------+----+-------------+-----+------------+-----+
| Group | Member | Host          | Role    | State     | TL | Receive LSN | Lag | Replay LSN | Lag |
+-------+--------+---------------+---------+-----------+----+-------------+-----+------------+-----+
|     0 | pg0    | 10.0.0.1:5432 | Leader  | running   |  1 |             |     |            |     |
|     0 | + pg1  | 10.0.0.2:5433 | Replica | streaming |  1 |   0/400F460 |   0 |  0/400F460 |   0 |
|     1 | pg1    | 10.0.0.2:5433 | Leader  | running   |  1 |             |     |            |     |
+-------+--------+---------------+---------+-----------+----+-------------+-----+------------+-----+
Citus group: 1
 Maintenance mode: on
";
    assert_eq!(drawn, expected);
}

#[test]
fn title_shows_initializing_or_uninitialized_cluster() {
    assert!(table(&[("initialize", "")], Format::Pretty).starts_with("+ Cluster: demo (initializing) "));
    assert!(table(&[], Format::Pretty).starts_with("+ Cluster: demo (uninitialized) "));
}
