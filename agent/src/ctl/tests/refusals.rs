//! Tests of the output and exit status of a command whose request is not carried out.

use std::time::Duration;

use ha_engine::postgres::user_query::Refusal;
use serde_json::{Value, json};

use crate::ctl::databases::Outcome as Rows;
use crate::ctl::testing::{DEMO, Outcome, Tool};

const FAILOVER: &str = "failover demo --candidate pg1 --force";
const FROZEN: Duration = Duration::from_secs(86_400);
const PRIMARY: &str = r#"{"api_url":"http://pg1:8008/patroni","state":"running","role":"primary"}"#;

async fn demo(more: &[(&'static str, &'static str)]) -> Tool {
    Tool::with(&[&DEMO[..], more].concat()).await
}

async fn run(tool: &mut Tool, line: &str) -> Outcome {
    tool.run(&Vec::from_iter(line.split(' '))).await
}

fn exit_status(outcome: &Outcome) -> u8 {
    outcome.failure.as_ref().map_or(0, crate::console::failure::Failure::exit_status)
}

#[tokio::test(start_paused = true)]
async fn strict_makes_every_refusal_exit_with_1() {
    let scheduled = [
        ("members/pg1", r#"{"api_url":"http://pg1:8008/patroni","scheduled_restart":{"schedule":"2030-06-01T00:00:00+00:00"}}"#),
        ("failover", r#"{"leader":"pg0","scheduled_at":"2030-06-01T00:00:00+00:00"}"#),
    ];
    for (line, method, url, refusal) in [
        ("switchover demo --force", "POST", "pg0:8008/switchover", 412),
        (FAILOVER, "POST", "pg0:8008/failover", 503),
        ("restart demo pg1 --force", "POST", "pg1:8008/restart", 503),
        ("restart demo pg1 --force", "POST", "pg1:8008/restart", 409),
        ("reinit demo pg1 --force", "POST", "pg1:8008/reinitialize", 503),
        ("reload demo pg1 --force", "POST", "pg1:8008/reload", 401),
        ("pause demo", "PATCH", "pg0:8008/config", 403),
        ("flush demo pg1 restart --force", "DELETE", "pg1:8008/restart", 404),
        ("flush demo switchover", "DELETE", "pg0:8008/switchover", 404),
    ] {
        for (option, status, expected) in [("", refusal, 0), ("--strict ", refusal, 1), ("--strict ", 200, 0)] {
            let mut tool = demo(&scheduled).await.agent(&format!("{method} http://{url}"), status, "text");
            let outcome = run(&mut tool, &format!("{option}{line}")).await;
            assert_eq!(exit_status(&outcome), expected, "{option}{line} after {status}: {}", outcome.transcript());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn strict_covers_results_that_are_not_http_errors() {
    let denied = Refusal { code: Some("42501".to_owned()), message: "permission denied".to_owned() };
    let reinit = "POST http://pg1:8008/reinitialize";
    let busy = async || demo(&[]).await.agent(reinit, 503, "restart already in progress").agent(reinit, 200, "reinitialize started");
    let elsewhere = demo(&[]).await.agent("POST http://pg0:8008/failover", 200, r#"Failed over to "pg2" instead of "pg1""#);
    for (mut tool, line, expected) in [
        (demo(&[]).await.database("10.0.0.1", Err(denied)), "query demo -c VACUUM", 1),
        (demo(&[]).await.database("10.0.0.1", Ok(Rows::Done)), "query demo -c VACUUM", 0),
        (demo(&[]).await, "version demo", 1),
        (demo(&[("config", r#"{"ttl":30}"#)]).await.answering(&["n"]), "edit-config demo -s ttl=40", 1),
        (demo(&[("config", r#"{"ttl":30}"#)]).await, "edit-config demo -s ttl=30", 0),
        (busy().await.answering(&["y", "n"]), "reinit demo pg1", 1),
        (busy().await.answering(&["y", "y"]), "reinit demo pg1", 0),
        (elsewhere, FAILOVER, 1),
    ] {
        let outcome = run(&mut tool, &format!("{line} --strict")).await;
        assert_eq!(exit_status(&outcome), expected, "{line}: {}", outcome.transcript());
    }
}

#[tokio::test(start_paused = true)]
async fn strict_waits_for_result_of_stored_request() {
    for (is_promoted, expected) in [(true, 0), (false, 1)] {
        let mut tool = demo(&[]).await.slow("//pg0:", FROZEN);
        if is_promoted {
            tool.put_later("leader", "pg1", Duration::from_secs(25));
            tool.put_later("members/pg1", PRIMARY, Duration::from_secs(25));
        }
        let outcome = run(&mut tool, &format!("--strict {FAILOVER}")).await;
        assert_eq!((exit_status(&outcome), outcome.printed.contains("Successfully")), (expected, is_promoted), "{}", outcome.transcript());
    }
}

/// At a low `ttl`, the lock of a frozen leader expires before the command gives up on its agent.
#[tokio::test(start_paused = true)]
async fn failover_is_not_stored_after_another_member_took_over() {
    for (winner, expected) in [("pg2", r#"Failed over to "pg2" instead of "pg1""#), ("pg1", r#"Successfully failed over to "pg1""#)] {
        let mut tool = demo(&[]).await.slow("//pg0:", FROZEN);
        tool.put_later("leader", winner, Duration::from_secs(3));
        let outcome = run(&mut tool, FAILOVER).await;
        assert!(tool.stored("failover").is_none() && outcome.printed.contains(expected), "{}", outcome.transcript());
    }
}

#[tokio::test(start_paused = true)]
async fn failover_is_not_stored_after_short_leader_stall() {
    let tool = demo(&[]).await.slow("POST", Duration::from_secs(20)).slow("liveness", Duration::from_secs(4));
    let mut tool = tool.agent("GET http://pg0:8008/liveness", 200, "").agent("POST http://pg0:8008/failover", 200, "Successfully");
    let outcome = run(&mut tool, FAILOVER).await;
    assert!(tool.stored("failover").is_none() && outcome.printed.contains("Successfully"), "{}", outcome.transcript());
}

fn entry(last_second: u8, rule: &str, what: &str, verdict: Option<&str>) -> Value {
    let candidates = Vec::from_iter(verdict.map(|reason| json!({"member": "pg1", "reason": reason})));
    json!({"last_time": format!("2030-01-01T10:00:{last_second:02}.000Z"), "rule": rule, "what": what, "candidates": candidates})
}

#[tokio::test(start_paused = true)]
async fn refused_failover_prints_the_reason_from_the_journal() {
    const NO_CANDIDATES: &str = "failover is not possible: no good candidates have been found";
    let lagging = entry(9, "request.impossible", "no healthy members", Some("it lags"));
    let unreachable = entry(9, "request.refused", &format!("rejected a failover request: {NO_CANDIDATES}"), Some("is not reachable"));
    let mistake = entry(20, "request.refused", "dynamic configuration: `tll` is unknown", None);
    let accepted = |second| entry(second, "request.accepted", "demoting myself", None);
    for (status, text, entries, expected) in [
        // A repeated entry keeps its original position in the journal, so it can precede older entries.
        (503, "Failover failed", vec![lagging.clone(), accepted(5), mistake], Some("no healthy members (pg1: it lags)")),
        (412, NO_CANDIDATES, vec![unreachable.clone()], Some("pg1: is not reachable")),
        // Entries of earlier requests are not used as the reason.
        (503, "Failover failed", vec![lagging.clone(), accepted(15)], None),
        (503, "Failover failed", vec![unreachable], None),
        (503, "failed to write failover key into DCS", vec![lagging], None),
    ] {
        let journal = json!({ "entries": entries }).to_string();
        let mut tool =
            demo(&[]).await.agent("POST http://pg0:8008/failover", status, text).agent("GET http://pg0:8008/journal", 200, &journal);
        let reason = expected.map(|reason| format!("Reason: {reason}\n")).unwrap_or_default();
        assert_eq!(run(&mut tool, FAILOVER).await.after_table(), format!("Failover failed, details: {status}, {text}\n{reason}"));
        let message = tool.client().failover("pg1").await.unwrap_err().message;
        assert_eq!(message, expected.map_or_else(|| text.to_owned(), |reason| format!("{text}: {reason}")));
    }
}

/// In Kubernetes, a write of the history gives the configuration a new revision too.
#[tokio::test(start_paused = true)]
async fn new_revision_of_unchanged_config_is_not_a_conflict() {
    for (concurrent_value, expected) in [(r#"{"ttl":30}"#, 0), (r#"{"ttl":35}"#, 1)] {
        let mut tool = demo(&[("config", r#"{"ttl":30}"#)]).await.with_concurrent_write("config", concurrent_value).answering(&["y"]);
        let outcome = run(&mut tool, "edit-config demo -s ttl=40").await;
        assert_eq!(
            (exit_status(&outcome), tool.stored("config").unwrap() == concurrent_value),
            (expected, expected == 1),
            "{}",
            outcome.transcript()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn reinit_wait_fails_if_the_clone_fails() {
    let status = "GET http://pg1:8008/patroni";
    let tool = demo(&[]).await.agent("POST http://pg1:8008/reinitialize", 200, "reinitialize started");
    let tool = tool.agent(status, 200, r#"{"state":"running","postmaster_start_time":"old"}"#);
    let mut tool = tool.agent(status, 503, r#"{"state":"stopped","role":"uninitialized"}"#);
    let outcome = run(&mut tool, "reinit demo pg1 --force --wait").await;
    assert!(exit_status(&outcome) == 1 && outcome.printed.contains("could not copy the data"), "{}", outcome.transcript());
}

#[tokio::test(start_paused = true)]
async fn emergencies_page_quotes_nofailover_error() {
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/how-to/emergencies.md")).unwrap();
    let tagged = ("members/pg1", r#"{"api_url":"http://pg1:8008/patroni","tags":{"nofailover":true}}"#);
    let refusal = run(&mut demo(&[tagged]).await, FAILOVER).await.error();
    assert!(!refusal.is_empty() && page.contains(&format!("`{refusal}`")), "{refusal}");
}

#[tokio::test(start_paused = true)]
async fn upgrade_agent_refuses_only_releases_before_the_last_one() {
    let quorate = |version: &str| json!({"state": "running", "quorate": {"version": version}});
    let patroni = json!({"state": "running", "patroni": {"version": "4.1.0"}});
    for (status, is_refused) in [(quorate("0.1.2"), true), (quorate("0.1.3"), false), (quorate("0.1.10"), false), (patroni, false)] {
        let mut tool = demo(&[]).await.agent("GET http://pg2:8008/patroni", 200, &status.to_string()).answering(&["n"]);
        let outcome = run(&mut tool, "upgrade-agent demo").await;
        let refusal = "pg2 runs Quorate 0.1.2, which cannot run beside this version\n\nhint: first upgrade every member to 0.1.3";
        assert!(outcome.error().starts_with(if is_refused { refusal } else { "Aborted upgrade" }), "{status}: {}", outcome.error());
        assert!(outcome.requests.iter().all(|request| request.starts_with("GET ")), "{:?}", outcome.requests);
    }
}
