//! Tests of `reload`, `restart`, `reinit` and `flush restart`: member selection, prompts and the handling of responses.

use crate::ctl::testing::{DEMO, Outcome, Tool};

async fn tool() -> Tool {
    Tool::with(&DEMO).await
}

fn requested_urls(outcome: &Outcome) -> Vec<&str> {
    outcome.requests.iter().filter_map(|request| request.split(' ').nth(1)).collect()
}

#[tokio::test]
async fn reload_prints_response_of_every_member() {
    let mut tool = tool()
        .await
        .answering(&["y"])
        .agent("POST http://pg0:8008/reload", 202, "reload scheduled")
        .agent("POST http://pg1:8008/reload", 200, "")
        .agent("POST http://pg2:8008/reload", 500, "no");
    insta::assert_snapshot!("reload", tool.run(&["reload", "demo"]).await.transcript());
}

#[tokio::test]
async fn unknown_member_names_are_ignored_unless_none_matches() {
    let mut tool = tool().await.agent("POST http://pg1:8008/reload", 200, "");
    let outcome = tool.run(&["reload", "demo", "nosuch", "pg1", "--force"]).await;
    assert_eq!(outcome.after_table(), "No changes to apply on member pg1\n");

    let outcome = tool.run(&["reload", "demo", "nosuch", "--force"]).await;
    assert_eq!(outcome.error(), "No 'any' among provided members");
    assert_eq!(outcome.after_table(), "", "only the table is printed before the error");

    let outcome = tool.run(&["reload", "nosuch"]).await;
    assert_eq!((outcome.error().as_str(), outcome.printed.as_str()), ("nosuch cluster doesn't have any members", ""));
}

#[tokio::test]
async fn role_option_selects_members() {
    for (role, members) in [
        ("leader", &["http://pg0:8008/reload"][..]),
        ("primary", &["http://pg0:8008/reload"]),
        ("replica", &["http://pg1:8008/reload", "http://pg2:8008/reload"]),
        ("standby", &["http://pg1:8008/reload", "http://pg2:8008/reload"]),
        ("any", &["http://pg0:8008/reload", "http://pg1:8008/reload", "http://pg2:8008/reload"]),
    ] {
        assert_eq!(requested_urls(&tool().await.run(&["reload", "demo", "-r", role, "--force"]).await), members, "{role}");
    }
    let outcome = tool().await.run(&["reload", "demo", "-r", "standby-leader", "--force"]).await;
    assert_eq!(outcome.error(), "demo cluster doesn't have any members");
}

#[tokio::test]
async fn citus_members_are_processed_in_group_order() {
    let member = |name: &str| format!(r#"{{"api_url":"http://{name}:8008/patroni"}}"#);
    let (coordinator, worker) = (member("z0"), member("a1"));
    let keys = [("0/members/z0", coordinator.as_str()), ("1/members/a1", worker.as_str())];
    let mut tool = Tool::with(&keys).await.agent("POST http://z0:8008/reload", 200, "").agent("POST http://a1:8008/reload", 200, "");
    tool.settings.citus = true;
    assert_eq!(requested_urls(&tool.run(&["reload", "demo", "--force"]).await), ["http://z0:8008/reload", "http://a1:8008/reload"]);
}

/// The message shows the configured value even if agents use a shorter `loop_wait` to fit into `ttl`.
#[tokio::test]
async fn reload_message_shows_configured_loop_wait() {
    for (config, seconds) in [(r#"{"ttl":20,"loop_wait":10}"#, 10), (r#"{"loop_wait":"7"}"#, 7), (r#"{"loop_wait":0}"#, 10), ("{}", 10)] {
        let keys: Vec<_> = DEMO.into_iter().chain([("config", config)]).collect();
        let mut tool = Tool::with(&keys).await.agent("POST http://pg1:8008/reload", 202, "reload scheduled");
        let outcome = tool.run(&["reload", "demo", "pg1", "--force"]).await;
        let expected = format!("Reload request received for member pg1 and will be processed within {seconds} seconds\n");
        assert_eq!(outcome.after_table(), expected, "{config}");
    }
}

/// Must hold: silent members
#[tokio::test]
async fn reload_continues_after_unreachable_member() {
    let mut tool = tool().await.agent("POST http://pg1:8008/reload", 202, "reload scheduled");
    let outcome = tool.run(&["reload", "demo", "pg0", "pg1", "--force"]).await;
    assert_eq!(
        outcome.after_table(),
        "Failed: reload for member pg0, http://pg0:8008/reload: connection refused\n\
         Reload request received for member pg1 and will be processed within 10 seconds\n"
    );
    assert!(outcome.transcript().ends_with("--- stderr\n--- exit 1\n"));
}

#[tokio::test]
async fn declined_prompt_aborts_and_names_action() {
    for (arguments, question, message) in [
        (&["reload", "demo", "pg1"][..], "Are you sure you want to reload members pg1? [y/N]: ", "Aborted reload"),
        (&["reinit", "demo", "pg1"], "Are you sure you want to reinitialize members pg1? [y/N]: ", "Aborted reinitialize"),
        (&["flush", "demo", "pg1", "restart"], "Are you sure you want to flush members pg1? [y/N]: ", "Aborted flush"),
    ] {
        let outcome = tool().await.answering(&[""]).run(arguments).await;
        assert_eq!((outcome.after_table(), outcome.error().as_str()), (question, message));
        assert!(outcome.requests.is_empty());
    }
}

#[tokio::test]
async fn restart_prompts_for_time_confirmation_and_version() {
    let mut tool = tool()
        .await
        .answering(&["", "y", ""])
        .agent("POST http://pg0:8008/restart", 200, "restarted successfully")
        .agent("POST http://pg1:8008/restart", 503, "restart failed")
        .agent("POST http://pg2:8008/restart", 409, "Another restart is already scheduled");
    let outcome = tool.run(&["restart", "demo"]).await;
    assert_eq!(outcome.requests[0], "POST http://pg0:8008/restart {}");
    insta::assert_snapshot!("restart", outcome.transcript());
}

#[tokio::test]
async fn scheduled_restart_sends_all_conditions() {
    let mut tool = tool().await.answering(&["y"]).agent("POST http://pg1:8008/restart", 202, "Restart scheduled");
    let arguments = ["restart", "demo", "pg1", "--scheduled", "2031-01-01T00:00+01:00", "--pg-version", "15.3", "--timeout", "5min"];
    let outcome = tool.run(&arguments).await;
    assert_eq!(
        outcome.requests,
        [r#"POST http://pg1:8008/restart {"postgres_version":"15.3","schedule":"2031-01-01T00:00:00+01:00","timeout":"5min"}"#]
    );
    assert_eq!(
        outcome.after_table(),
        "Are you sure you want to schedule restart of members pg1 at 2031-01-01 00:00:00+01:00? [y/N]: Success: restart \
         scheduled on member pg1\n"
    );
}

#[tokio::test]
async fn scheduled_pending_restart_has_separate_prompt() {
    let mut tool = tool().await.answering(&["n"]);
    let outcome = tool.run(&["restart", "demo", "--pending", "--scheduled", "2031-01-01T00:00Z"]).await;
    assert_eq!(
        outcome.after_table(),
        "The nodes needing a restart will be identified at the scheduled time, and might be different from the ones showing \
         pending restart right now. Is this fine? [y/N]: "
    );
    assert_eq!(outcome.error(), "Aborted scheduled restart");
}

#[tokio::test]
async fn pending_restart_is_sent_only_to_pending_members() {
    let outcome = tool().await.run(&["restart", "demo", "--pending", "--force"]).await;
    assert!(outcome.requests.is_empty() && outcome.failure.is_none());

    let pending = ("members/pg1", r#"{"api_url":"http://pg1:8008/patroni","pending_restart":true}"#);
    let keys: Vec<_> = DEMO.into_iter().chain([pending]).collect();
    let outcome = Tool::with(&keys).await.run(&["restart", "demo", "--pending", "--force"]).await;
    assert_eq!(outcome.requests, [r#"POST http://pg1:8008/restart {"restart_pending":true}"#]);
}

#[tokio::test]
async fn any_option_restarts_one_matching_member() {
    let outcome = tool().await.run(&["restart", "demo", "--any", "-r", "replica", "--force"]).await;
    let urls = requested_urls(&outcome);
    assert!(urls == ["http://pg1:8008/restart"] || urls == ["http://pg2:8008/restart"], "{urls:?}");
}

/// The flush of the existing schedule is reported only if it fails.
/// Must hold: T6-2
#[tokio::test]
async fn forced_restart_replaces_existing_schedule() {
    let scheduled =
        ("members/pg1", r#"{"api_url":"http://pg1:8008/patroni","scheduled_restart":{"schedule":"2030-06-01T00:00:00+00:00"}}"#);
    let keys: Vec<_> = DEMO.into_iter().chain([scheduled]).collect();
    let restart = ["restart", "demo", "pg1", "--scheduled", "2031-01-01T00:00Z", "--force"];
    for (status, printed) in [
        (200, "Success: restart scheduled on member pg1\n"),
        (
            404,
            "Failed: flush scheduled restart for member pg1, status code=404, (gone)\n\
             Success: restart scheduled on member pg1\n",
        ),
    ] {
        let mut tool = Tool::with(&keys).await.agent("DELETE http://pg1:8008/restart", status, "gone").agent(
            "POST http://pg1:8008/restart",
            202,
            "Restart scheduled",
        );
        let outcome = tool.run(&restart).await;
        assert_eq!(requested_urls(&outcome).len(), 2);
        assert_eq!(outcome.after_table(), printed);
    }
    let unforced = ["restart", "demo", "pg1", "--scheduled", "2031-01-01T00:00Z", "--pg-version", ""];
    let mut tool = Tool::with(&keys).await.answering(&["y"]).agent("POST http://pg1:8008/restart", 409, "x");
    let outcome = tool.run(&unforced).await;
    assert!(outcome.printed.ends_with("Failed: another restart is already scheduled on member pg1\n"));
}

#[tokio::test]
async fn invalid_restart_fails_with_specific_error() {
    let keys: Vec<_> = DEMO.into_iter().chain([("config", r#"{"pause":true}"#)]).collect();
    for (arguments, message) in [
        (&["--scheduled", "2031-01-01T00:00Z"][..], "Can't schedule restart in the paused state"),
        (&["--pg-version", "x"], "Invalid PostgreSQL version: x"),
        (&["--scheduled", "x"], "Unable to parse scheduled timestamp (x). It should be in an unambiguous format (e.g. ISO 8601)"),
    ] {
        let arguments = [&["restart", "demo", "--force"], arguments].concat();
        let outcome = Tool::with(&keys).await.run(&arguments).await;
        assert_eq!(outcome.error(), message);
        assert!(outcome.requests.is_empty());
    }
}

#[tokio::test]
async fn reinit_prompts_for_member_and_rejects_leader() {
    let mut one = tool().await.answering(&["pg2", "y"]).agent("POST http://pg2:8008/reinitialize", 200, "reinitialize started");
    let outcome = one.run(&["reinit", "demo", "--from-leader"]).await;
    assert_eq!(
        outcome.after_table(),
        "Which member do you want to reinitialize [pg1, pg2]? []: Are you sure you want to reinitialize members pg2? [y/N]: \
         Success: reinitialize for member pg2\n"
    );
    assert_eq!(outcome.requests, [r#"POST http://pg2:8008/reinitialize {"force":false,"from_leader":true}"#]);

    let outcome = tool().await.answering(&["pg0"]).run(&["reinit", "demo"]).await;
    assert_eq!(outcome.error(), "pg0 is not a member of cluster");
    let outcome = tool().await.run(&["reinit", "demo", "pg0", "--force"]).await;
    assert_eq!(outcome.error(), "No replica among provided members");
    let outcome = tool().await.run(&["reinit", "demo", "--force"]).await;
    assert!(outcome.requests.is_empty() && outcome.failure.is_none());
}

#[tokio::test]
async fn reinit_offers_to_cancel_action_in_progress() {
    let request = "POST http://pg1:8008/reinitialize";
    let mut tool = tool().await.answering(&["y", "y"]).agent(request, 503, "reinitialize already in progress").agent(
        request,
        200,
        "reinitialize started",
    );
    let outcome = tool.run(&["reinit", "demo", "pg1"]).await;
    assert_eq!(
        outcome.after_table(),
        "Are you sure you want to reinitialize members pg1? [y/N]: Failed: reinitialize for member pg1, status code=503, \
         (reinitialize already in progress)\nDo you want to cancel it and reinitialize anyway? [y/N]: Success: reinitialize \
         for member pg1\n"
    );
    assert_eq!(outcome.requests[1], format!(r#"{request} {{"force":true,"from_leader":false}}"#));
}

/// Must hold: T6-4
#[tokio::test(start_paused = true)]
async fn reinit_waits_until_every_member_is_running() {
    let mut tool = tool().await;
    for (member, rounds) in [("pg1", 1), ("pg2", 3)] {
        tool = tool.agent(&format!("POST http://{member}:8008/reinitialize"), 200, "reinitialize started");
        for _ in 0..rounds {
            tool = tool.agent(&format!("GET http://{member}:8008/patroni"), 503, r#"{"state":"creating replica"}"#);
        }
        tool = tool.agent(&format!("GET http://{member}:8008/patroni"), 200, r#"{"state":"running"}"#);
    }
    let outcome = tool.run(&["reinit", "demo", "pg1", "pg2", "--force", "--wait"]).await;
    assert_eq!(
        outcome.after_table(),
        "Success: reinitialize for member pg1\nSuccess: reinitialize for member pg2\n\
         Waiting for reinitialize to complete on: pg1, pg2\nReinitialize is completed on: pg1\n\
         Waiting for reinitialize to complete on: pg2\nReinitialize is completed on: pg2\n"
    );
}

#[tokio::test(start_paused = true)]
async fn reinit_wait_gives_up_on_unreachable_member() {
    let mut tool = tool().await;
    for member in ["pg1", "pg2"] {
        tool = tool.agent(&format!("POST http://{member}:8008/reinitialize"), 200, "reinitialize started");
    }
    tool = tool.agent("GET http://pg2:8008/patroni", 200, r#"{"state":"running"}"#);
    let outcome = tool.run(&["reinit", "demo", "pg1", "pg2", "--force", "--wait"]).await;
    assert!(
        outcome.printed.ends_with(
            "\nReinitialize is completed on: pg2\nWaiting for reinitialize to complete on: pg1\n\
             Failed: reinitialize --wait for member pg1, http://pg1:8008/patroni: connection refused\n"
        ),
        "{}",
        outcome.printed
    );
    assert!(outcome.transcript().ends_with("--- stderr\n--- exit 1\n"));
}

#[tokio::test]
async fn flush_restart_contacts_only_members_with_schedule() {
    let scheduled =
        ("members/pg1", r#"{"api_url":"http://pg1:8008/patroni","scheduled_restart":{"schedule":"2030-06-01T00:00:00+00:00"}}"#);
    let keys: Vec<_> = DEMO.into_iter().chain([scheduled]).collect();
    let mut tool = Tool::with(&keys).await.agent("DELETE http://pg1:8008/restart", 200, "scheduled restart deleted");
    let outcome = tool.run(&["flush", "demo", "pg1", "pg2", "restart", "--force"]).await;
    assert_eq!(outcome.after_table(), "Success: flush scheduled restart for member pg1\nNo scheduled restart for member pg2\n");
}
