//! Tests of `switchover`, `failover`, `remove`, `flush switchover`, `pause` and `resume`.

use std::time::Duration;

use crate::ctl::testing::{DEMO, Tool};

const SWITCHOVER: &str = "POST http://pg0:8008/switchover";

fn with(more: &[(&'static str, &'static str)]) -> Vec<(&'static str, &'static str)> {
    DEMO.into_iter().chain(more.iter().copied()).collect()
}

/// Must hold: T5-1
#[tokio::test(start_paused = true)]
async fn switchover_prompts_use_defaults_and_abort_on_no() {
    let mut tool = Tool::with(&DEMO).await.answering(&["", "", "", "n"]);
    let outcome = tool.run(&["switchover", "demo"]).await;
    assert!(outcome.requests.is_empty());
    insta::assert_snapshot!("switchover_declined", outcome.transcript());
}

#[tokio::test(start_paused = true)]
async fn forced_switchover_skips_prompts_and_lists_members_again() {
    let mut tool = Tool::with(&DEMO).await.agent(SWITCHOVER, 200, "Successfully switched over to \"pg1\"");
    let outcome = tool.run(&["switchover", "demo", "--force"]).await;
    assert_eq!(outcome.requests, [format!(r#"{SWITCHOVER} {{"candidate":null,"leader":"pg0"}}"#)]);
    insta::assert_snapshot!("switchover_forced", outcome.transcript());
}

#[tokio::test(start_paused = true)]
async fn leader_option_accepts_legacy_aliases() {
    for option in ["--leader", "--primary", "--master"] {
        let mut tool = Tool::with(&DEMO).await;
        let outcome = tool.run(&["switchover", "demo", option, "pg1", "--force"]).await;
        assert_eq!(outcome.error(), "Member pg1 is not the leader of cluster demo");
    }
}

#[tokio::test(start_paused = true)]
async fn scheduled_switchover_is_sent_with_local_offset() {
    let mut tool =
        Tool::with(&DEMO).await.answering(&["pg0", "pg1", "2031-01-01T12:00", "y"]).agent(SWITCHOVER, 202, "Switchover scheduled");
    let outcome = tool.run(&["switchover", "demo"]).await;
    assert_eq!(
        outcome.requests,
        [format!(r#"{SWITCHOVER} {{"candidate":"pg1","leader":"pg0","scheduled_at":"2031-01-01T12:00:00+02:00"}}"#)]
    );
    insta::assert_snapshot!("switchover_scheduled", outcome.transcript());
}

#[tokio::test(start_paused = true)]
async fn ambiguous_zone_abbreviation_needs_log_timezone() {
    let arguments = ["switchover", "demo", "--force", "--scheduled", "2030-01-01 12:00 CST"];
    let with_log_timezone = async |zone: &str| {
        let body = serde_json::json!({"name": "pg0", "time": "", "findings": [], "fenced": true, "log_timezone": zone}).to_string();
        let tool = Tool::with(&DEMO).await.agent("GET http://pg0:8008/diagnostics?fresh=true", 200, &body);
        tool.agent(SWITCHOVER, 202, "Switchover scheduled").run(&arguments).await
    };

    let accepted = with_log_timezone("America/Chicago").await;
    assert!(accepted.requests.iter().any(|request| request.contains("2030-01-01T12:00:00-06:00")), "{accepted:?}");

    let refused = with_log_timezone("UTC").await;
    assert!(refused.error().contains("give an offset") && !refused.requests.iter().any(|request| request.starts_with("POST")));
}

#[tokio::test(start_paused = true)]
async fn rejected_switchover_is_printed_without_failing() {
    let mut tool = Tool::with(&DEMO).await.agent(SWITCHOVER, 412, "leader name does not match");
    let outcome = tool.run(&["switchover", "demo", "--force"]).await;
    assert_eq!(outcome.after_table(), "Switchover failed, details: 412, leader name does not match\n");
    assert!(outcome.failure.is_none());
}

#[tokio::test(start_paused = true)]
async fn switchover_uses_failover_endpoint_on_old_agent() {
    let mut tool = Tool::with(&DEMO).await.agent(SWITCHOVER, 501, "<p>Message: Server does not support this operation.</p>").agent(
        "POST http://pg0:8008/failover",
        200,
        "done",
    );
    let outcome = tool.run(&["switchover", "demo", "--candidate", "pg1", "--force"]).await;
    assert_eq!(outcome.requests[1], r#"POST http://pg0:8008/failover {"candidate":"pg1","leader":"pg0"}"#);
}

/// Must hold: T5-4
#[tokio::test(start_paused = true)]
async fn switchover_is_stored_if_agents_are_unreachable() {
    let mut tool = Tool::with(&with(&[("failover", r#"{"member":"pg2"}"#)])).await;
    let outcome = tool.run(&["switchover", "demo", "--candidate", "pg1", "--scheduled", "2031-01-01T12:00Z", "--force"]).await;
    let line = "2030-01-01 12:00:00.12345 Could not switchover using Patroni api, falling back to DCS\n+ Cluster: demo";
    assert!(outcome.printed.contains(line), "{}", outcome.printed);
    let stored = tool.stored("failover").expect("the request");
    let stored: serde_json::Value = serde_json::from_str(&stored).expect("JSON");
    assert_eq!(stored, serde_json::json!({"leader": "pg0", "member": "pg1", "scheduled_at": "2031-01-01T12:00:00+00:00"}));
}

/// Must hold: T5-3
#[tokio::test(start_paused = true)]
async fn invalid_switchover_fails_with_specific_error() {
    let no_candidates = [DEMO[0], DEMO[1], DEMO[3], DEMO[5]];
    for (keys, arguments, message) in [
        (&DEMO[2..], &[][..], "This cluster has no leader"),
        (&DEMO[..], &["--leader", "x"], "Member x is not the leader of cluster demo"),
        (&no_candidates, &[], "No candidates found to switchover to"),
        (&DEMO, &["--candidate", "pg0"], "Member pg0 is already the leader of cluster demo"),
        (&DEMO, &["--candidate", "pg2"], "Member pg2 does not exist in cluster demo or is tagged as nofailover"),
        (&DEMO, &["--candidate", "x"], "Member x does not exist in cluster demo or is tagged as nofailover"),
        (
            &DEMO,
            &["--scheduled", "soon"],
            "Unable to parse scheduled timestamp (soon). It should be in an unambiguous format (e.g. ISO 8601)",
        ),
        (&with(&[("config", r#"{"pause":true}"#)]), &["--scheduled", "2031-01-01T00:00Z"], "Can't schedule switchover in the paused state"),
    ] {
        let mut tool = Tool::with(keys).await;
        let arguments = [&["switchover", "demo", "--force"], arguments].concat();
        let outcome = tool.run(&arguments).await;
        assert_eq!(outcome.error(), message);
        assert!(outcome.requests.is_empty());
        assert!(outcome.printed.starts_with("Current cluster topology\n+ Cluster: demo ("), "{}", outcome.printed);
    }
}

#[tokio::test(start_paused = true)]
async fn declined_scheduled_switchover_is_aborted() {
    let mut tool = Tool::with(&DEMO).await.answering(&["n"]);
    let arguments = ["switchover", "demo", "--leader", "pg0", "--candidate", "pg1", "--scheduled", "2031-01-01T12:00+02:00"];
    let outcome = tool.run(&arguments).await;
    assert_eq!(
        outcome.after_table(),
        "Are you sure you want to schedule switchover of cluster demo at 2031-01-01T12:00:00+02:00, demoting current leader \
         pg0? [y/N]: "
    );
    assert_eq!(outcome.error(), "Aborting scheduled switchover");
}

#[tokio::test(start_paused = true)]
async fn standby_cluster_switchover_prompts_for_standby_leader() {
    let keys = with(&[("config", r#"{"standby_cluster":{"host":"x"}}"#)]);
    let outcome = Tool::with(&keys).await.run(&["switchover", "demo"]).await;
    assert_eq!(outcome.after_table(), "Standby Leader [pg0]: ");
    assert_eq!(outcome.transcript().lines().rev().nth(1), Some("Aborted!"));
}

#[tokio::test(start_paused = true)]
async fn citus_switchover_lists_all_groups_and_prompts_for_one() {
    let mut tool = Tool::with(&DEMO).await.answering(&["x", "1"]);
    tool.settings.citus = true;
    let outcome = tool.run(&["switchover", "demo"]).await;
    assert!(outcome.printed.starts_with("Current cluster topology\n+ Citus cluster: demo"), "{}", outcome.printed);
    assert_eq!(outcome.after_table(), "Citus group: Error: 'x' is not a valid integer.\nCitus group: ");
    assert_eq!(outcome.error(), "This cluster has no leader");
    let forced = tool.run(&["switchover", "demo", "--force"]).await;
    assert_eq!(forced.error(), "For Citus clusters the --group must me specified");
}

#[tokio::test(start_paused = true)]
async fn failover_requires_and_sends_only_candidate() {
    let mut tool = Tool::with(&DEMO).await.agent("POST http://pg0:8008/failover", 200, "Successfully failed over to \"pg1\"");
    assert_eq!(tool.run(&["failover", "demo", "--force"]).await.error(), "Failover could be performed only to a specific candidate");
    let outcome = tool.run(&["failover", "demo", "--candidate", "pg1", "--force"]).await;
    let changes = Vec::from_iter(outcome.requests.iter().filter(|request| !request.starts_with("GET")));
    assert_eq!(changes, [r#"POST http://pg0:8008/failover {"candidate":"pg1"}"#]);

    let mut tool = Tool::with(&DEMO).await.answering(&[""]);
    let outcome = tool.run(&["failover", "demo"]).await;
    assert_eq!(outcome.after_table(), "Candidate ['pg1'] []: ");
    assert_eq!(outcome.error(), "Failover could be performed only to a specific candidate");
}

#[tokio::test(start_paused = true)]
async fn failover_without_leader_is_sent_to_candidate() {
    let mut tool = Tool::with(&DEMO[2..]).await.answering(&["y"]).agent("POST http://pg1:8008/failover", 503, "Failover failed");
    let outcome = tool.run(&["failover", "demo", "--candidate", "pg1"]).await;
    assert_eq!(
        outcome.after_table(),
        "Are you sure you want to failover cluster demo? [y/N]: Failover failed, details: 503, Failover failed\n"
    );
}

#[tokio::test(start_paused = true)]
async fn failover_to_asynchronous_node_needs_confirmation() {
    let keys = with(&[("config", r#"{"synchronous_mode":true}"#), ("sync", r#"{"leader":"pg0","sync_standby":"other","quorum":0}"#)]);
    let mut tool = Tool::with(&keys).await.answering(&["maybe", "n"]);
    let outcome = tool.run(&["failover", "demo", "--candidate", "pg1"]).await;
    let question = "Are you sure you want to failover to the asynchronous node pg1? [y/N]: ";
    assert_eq!(outcome.after_table(), format!("{question}Error: invalid input\n{question}"));
    assert_eq!(outcome.error(), "Aborting failover");
}

#[tokio::test(start_paused = true)]
async fn pause_and_resume_use_first_reachable_member() {
    let mut tool = Tool::with(&DEMO).await.agent("PATCH http://pg1:8008/config", 200, "{}");
    let outcome = tool.run(&["pause", "demo"]).await;
    assert_eq!(outcome.printed, "Success: cluster management is paused\n");
    assert_eq!(outcome.requests, [r#"PATCH http://pg0:8008/config {"pause":true}"#, r#"PATCH http://pg1:8008/config {"pause":true}"#]);
    assert_eq!(tool.run(&["resume", "demo"]).await.error(), "Cluster is not paused");

    let mut tool = Tool::with(&with(&[("config", r#"{"pause":true}"#)])).await.agent("PATCH http://pg0:8008/config", 503, "no");
    assert_eq!(tool.run(&["pause", "demo"]).await.error(), "Cluster is already paused");
    let outcome = tool.run(&["resume", "demo"]).await;
    assert_eq!(outcome.printed, "Failed: resume cluster management status code=503, (no)\n");
    assert_eq!(outcome.requests, [r#"PATCH http://pg0:8008/config {"pause":null}"#]);

    let whole = Tool::with(&DEMO).await.run(&["pause", "demo"]).await.transcript();
    assert!(whole.ends_with("Error: Can not find accessible cluster member\n--- exit 1\n"), "{whole}");
}

const PAUSED: [(&str, &str); 3] = [
    ("members/pg0", r#"{"api_url":"http://pg0:8008/patroni","pause":true}"#),
    ("members/pg1", r#"{"api_url":"http://pg1:8008/patroni","pause":true}"#),
    ("members/pg2", r#"{"api_url":"http://pg2:8008/patroni","pause":true}"#),
];

/// Must hold: T7-2
#[tokio::test(start_paused = true)]
async fn pause_waits_until_all_members_report_pause() {
    let mut tool = Tool::with(&DEMO).await.agent("PATCH http://pg0:8008/config", 200, "{}");
    for (key, value) in PAUSED {
        tool.put_later(key, value, Duration::from_millis(2_500));
    }
    let started = tokio::time::Instant::now();
    let outcome = tool.run(&["pause", "demo", "--wait"]).await;
    assert_eq!(
        outcome.printed,
        "'pause' request sent, waiting until it is recognized by all nodes\nSuccess: cluster management is paused\n"
    );
    assert!(started.elapsed() < Duration::from_secs(12));
}

/// Must hold: T7-2
#[tokio::test(start_paused = true)]
async fn pause_wait_lists_unpaused_members_but_not_dead_ones() {
    let mut tool = Tool::with(&DEMO).await.agent("PATCH http://pg0:8008/config", 200, "{}");
    tool.put_later(PAUSED[0].0, PAUSED[0].1, Duration::from_secs(1));
    tool.put_later("members/pg1", r#"{"api_url":"http://pg1:8008/patroni","state":"running"}"#, Duration::from_secs(3));
    let outcome = tool.run(&["pause", "demo", "--wait"]).await;
    assert!(outcome.printed.ends_with("\npg1 members didn't recognized pause state after 10 seconds\n"), "{}", outcome.printed);

    let mut dead = Tool::with(&DEMO).await.agent("PATCH http://pg0:8008/config", 200, "{}");
    let outcome = dead.run(&["pause", "demo", "--wait"]).await;
    assert!(outcome.printed.ends_with("\nSuccess: cluster management is paused\n"), "{}", outcome.printed);
}

#[tokio::test(start_paused = true)]
async fn remove_deletes_cluster_after_three_confirmations() {
    let mut tool = Tool::with(&DEMO).await.answering(&["demo", "Yes I am aware", "pg0"]);
    let outcome = tool.run(&["remove", "demo"]).await;
    assert_eq!(
        outcome.after_table(),
        "Please confirm the cluster name to remove: You are about to remove all information in DCS for demo, please type: \
         \"Yes I am aware\": This cluster currently is healthy. Please specify the leader name to continue: "
    );
    assert!(outcome.failure.is_none());
    assert_eq!(tool.stored("leader"), None);
}

/// Must hold: T7-3
#[tokio::test(start_paused = true)]
async fn remove_with_any_wrong_answer_deletes_nothing() {
    for (answers, message) in [
        (&["demos"][..], "Cluster names specified do not match"),
        (&["demo", "yes i am aware"], "You did not exactly type \"Yes I am aware\""),
        (&["demo", "Yes I am aware", "pg1"], "You did not specify the current leader of the cluster"),
        (&["demo", "Yes I am aware"], "Aborted!"),
    ] {
        let mut tool = Tool::with(&DEMO).await.answering(answers);
        assert_eq!(tool.run(&["remove", "demo", "-f", "tsv"]).await.error(), message);
        assert_eq!(tool.stored("leader").as_deref(), Some("pg0"));
    }
}

/// Must hold: shown group, `remove --group`
#[tokio::test(start_paused = true)]
async fn remove_shows_and_deletes_only_selected_citus_group() {
    let keys = [("0/leader", "c0"), ("1/leader", "w1"), ("1/members/w1", r#"{"conn_url":"postgres://w1/postgres"}"#)];
    let mut tool = Tool::with(&keys).await.answering(&["demo", "Yes I am aware", "w1"]);
    tool.settings.citus = true;
    let outcome = tool.run(&["remove", "demo", "--group", "1"]).await;
    assert!(outcome.printed.starts_with("+ Citus cluster: demo (group: 1, uninitialized) "), "{}", outcome.printed);
    assert!(outcome.failure.is_none());
    assert_eq!((tool.stored("0/leader").as_deref(), tool.stored("1/leader")), (Some("c0"), None));
}

const SCHEDULED: (&str, &str) = ("failover", r#"{"leader":"pg0","scheduled_at":"2040-01-01T00:00:00+00:00"}"#);

#[tokio::test(start_paused = true)]
async fn flush_switchover_tries_members_until_one_succeeds() {
    let mut tool = Tool::with(&with(&[SCHEDULED])).await.agent("DELETE http://pg0:8008/switchover", 409, "no").agent(
        "DELETE http://pg1:8008/switchover",
        200,
        "scheduled switchover deleted",
    );
    let outcome = tool.run(&["flush", "demo", "switchover"]).await;
    assert_eq!(outcome.printed, "Failed: member=pg0, status_code=409, (no)\nSuccess: scheduled switchover deleted\n");
    assert_eq!(Tool::with(&DEMO).await.run(&["flush", "demo", "switchover"]).await.printed, "No pending scheduled switchover\n");
}

#[tokio::test(start_paused = true)]
async fn flush_switchover_uses_store_if_agents_are_unreachable() {
    let mut tool = Tool::with(&with(&[SCHEDULED])).await;
    let outcome = tool.run(&["flush", "demo", "switchover"]).await;
    assert_eq!(outcome.printed, "2030-01-01 12:00:00.12345 Could not find any accessible member of cluster demo\n");
    assert_eq!(tool.stored("failover").as_deref(), Some("{}"));
}
