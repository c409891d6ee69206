//! Tests that `failover` and `why` report the standby with the most WAL.

use serde_json::json;

use crate::control::ErrorKind;
use crate::ctl::testing::{DEMO, Tool};

const JOURNAL: &str = r#"{"name": "pg1", "scope": "demo", "entries": []}"#;

/// The timeline, the received position and the replayed position.
type Position = (u32, u64, u64);

/// Returns a fixture in which the leader lock is free and `pg0` is unreachable.
async fn without_leader(pg1: Position, pg2: Position) -> Tool {
    with_standbys(&DEMO[2..], pg1, pg2).await
}

async fn with_standbys(keys: &[(&str, &str)], pg1: Position, pg2: Position) -> Tool {
    let mut tool = Tool::with(keys).await.agent("GET http://pg1:8008/journal?limit=1000000", 200, JOURNAL);
    for (name, (timeline, received, replayed)) in [("pg1", pg1), ("pg2", pg2)] {
        let xlog = json!({"received_location": received, "replayed_location": replayed});
        let status = json!({"state": "running", "role": "replica", "timeline": timeline, "xlog": xlog});
        tool = tool.agent(&format!("GET http://{name}:8008/patroni"), 200, &status.to_string());
    }
    tool
}

#[tokio::test(start_paused = true)]
async fn failover_warns_of_missing_wal_before_confirmation() {
    for (pg1, pg2, best, loss) in [
        // pg2 has restarted, so it reports the start of its current WAL segment as the received position.
        (
            (1, 0x300_0100, 0x300_0100),
            (1, 0x300_0000, 0x300_0500),
            "pg2 has the most WAL: up to 0/3000500",
            Some("pg1 lacks 1024 bytes of WAL"),
        ),
        ((1, 0x500, 0x100), (1, 0x400, 0x400), "pg1 has the most WAL: up to 0/500 on timeline 1", None),
        ((1, 0x500, 0x500), (1, 0x500, 0x500), "pg1 and pg2 have the most WAL", None),
        (
            (1, 0x900, 0x900),
            (2, 0x500, 0x500),
            "pg2 has the most WAL: up to 0/500 on timeline 2",
            Some("pg1 lacks the newer timeline of pg2"),
        ),
        ((1, 0, 0), (1, 0x500, 0x500), "may have more: pg1, pg0", Some("pg1 reports no position")),
    ] {
        let outcome = without_leader(pg1, pg2).await.answering(&["n"]).run(&["failover", "demo", "--candidate", "pg1"]).await;
        let (before_prompt, _) = outcome.after_table().split_once("Are you sure").unwrap();
        assert!(before_prompt.contains(best), "{before_prompt}");
        assert!(loss.map_or(!before_prompt.contains("Warning"), |loss| before_prompt.contains(loss)), "{before_prompt}");
    }
}

#[tokio::test(start_paused = true)]
async fn healthy_leader_limits_warning_to_lagging_candidate() {
    const PUBLISHED: u64 = 67_171_424;
    for (health, position, reports_best, warns) in
        [("healthy", PUBLISHED, false, false), ("healthy", PUBLISHED - 1, false, true), ("failed", PUBLISHED, true, true)]
    {
        let leader = json!({"state": "running", "role": "primary", "quorate": {"health": {"status": health, "evidence": []}}});
        let tool = with_standbys(&DEMO, (1, position, position), (1, PUBLISHED + 100, PUBLISHED)).await;
        let mut tool = tool.agent("GET http://pg0:8008/patroni", 200, &leader.to_string());
        let printed = tool.run(&["failover", "demo", "--candidate", "pg1", "--force"]).await.printed;
        assert_eq!((printed.contains("pg2 has the most WAL"), printed.contains("that pg2 has")), (reports_best, warns), "{printed}");
        // The leader returns no journal.
        assert_eq!(tool.run(&["why", "demo"]).await.printed.contains("pg2 has the most WAL"), reports_best);
    }
}

#[tokio::test(start_paused = true)]
async fn why_shows_best_standby_only_as_text_without_primary() {
    let mut tool = without_leader((1, 0x400, 0x400), (1, 0x500, 0x500)).await;
    assert!(tool.run(&["why", "demo"]).await.printed.contains("pg2 has the most WAL"));
    assert_eq!(tool.run(&["why", "demo", "-f", "json"]).await.printed, "[]\n");

    let primary = json!({"state": "running", "role": "primary", "xlog": {"location": 0x600}});
    let mut tool = tool.agent("GET http://pg0:8008/patroni", 200, &primary.to_string());
    assert!(!tool.run(&["why", "demo"]).await.printed.contains("most WAL"));
}

#[tokio::test(start_paused = true)]
async fn client_failover_to_quorum_standby_needs_running_leader() {
    let quorum = [("config", r#"{"synchronous_mode":"quorum"}"#), ("sync", r#"{"leader":"pg0","sync_standby":"pg1,pg2","quorum":1}"#)];
    for (keys, state, is_refused) in [(&DEMO[2..], "running", true), (&DEMO[..], "stopped", true), (&DEMO[..], "running", false)] {
        let tool = Tool::with(&[keys, &quorum].concat()).await.agent("POST http://pg0:8008/failover", 412, "refused by the agent");
        let tool = tool.agent("GET http://pg0:8008/patroni", 200, &json!({"state": state}).to_string());
        let error = tool.client().failover("pg1").await.unwrap_err();
        assert_eq!(error.kind == ErrorKind::MayLoseCommits, is_refused, "{state}: {error}");
    }
}
