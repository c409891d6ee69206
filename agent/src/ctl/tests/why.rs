//! Tests of `why`.

use serde_json::Value;

use crate::ctl::testing::{DEMO, Tool};

const WINNER: &str = r#"{"name": "pg1", "scope": "demo", "forgotten": 0, "entries": [
  {"number": 7, "time": "2030-01-01T09:59:00.250Z", "last_time": "2030-01-01T09:59:00.250Z", "count": 1, "rule": "lock.free",
   "outcome": "noticed", "what": "the leader lock is free; pg0 held it before",
   "facts": {"former_leader": "pg0"}, "candidates": []},
  {"number": 8, "time": "2030-01-01T09:59:00.300Z", "last_time": "2030-01-01T09:59:00.300Z", "count": 1, "rule": "race.won",
   "outcome": "changed", "what": "this node took the free leader lock to be promoted",
   "facts": {"my_position": "0/500"}, "candidates": [
     {"member": "pg0", "reason": "did not answer"},
     {"member": "pg2", "reason": "is behind this node", "position": "0/400", "timeline": 1}]}]}"#;

const LOSER: &str = r#"{"name": "pg2", "scope": "demo", "forgotten": 0, "entries": [
  {"number": 3, "time": "2030-01-01T09:59:00.260Z", "last_time": "2030-01-01T09:59:03.000Z", "count": 4, "rule": "race.behind",
   "outcome": "refused", "what": "this node does not take the free leader lock: pg1 has more WAL",
   "facts": {"my_position": "0/400"}, "candidates": []}]}"#;

const ENDPOINT: &str = "journal?limit=1000000";

async fn with_journals() -> Tool {
    Tool::with(&DEMO).await.agent(&format!("GET http://pg1:8008/{ENDPOINT}"), 200, WINNER).agent(
        &format!("GET http://pg2:8008/{ENDPOINT}"),
        200,
        LOSER,
    )
}

/// Must hold: `why`
#[tokio::test(start_paused = true)]
async fn journals_of_all_members_are_merged_in_time_order() {
    let outcome = with_journals().await.run(&["why", "demo"]).await;
    insta::assert_snapshot!("why_pretty", outcome.transcript());
}

#[tokio::test(start_paused = true)]
async fn entries_are_printed_as_json_yaml_and_tsv() {
    let mut tool = with_journals().await;
    let json: Value = serde_json::from_str(&tool.run(&["why", "demo", "-f", "json"]).await.printed).expect("the output is JSON");
    let order: Vec<_> = json.as_array().into_iter().flatten().map(|entry| (&entry["reported_by"], &entry["rule"])).collect();
    assert_eq!(order, [(&"pg1".into(), &"lock.free".into()), (&"pg2".into(), &"race.behind".into()), (&"pg1".into(), &"race.won".into())]);
    assert_eq!(json[0]["rule"], "lock.free");
    let yaml = tool.run(&["why", "demo", "-f", "yaml"]).await.printed;
    assert!(yaml.contains("rule: lock.free\n"), "{yaml}");
    let tsv = tool.run(&["why", "demo", "-f", "tsv"]).await.printed;
    assert!(tsv.lines().count() == 4 && tsv.lines().all(|line| line.split('\t').count() == 8), "{tsv}");
}

#[tokio::test(start_paused = true)]
async fn member_limit_and_since_options_filter_entries() {
    let mut tool = with_journals().await;
    let one = tool.run(&["why", "demo", "--member", "pg2"]).await;
    assert_eq!(one.requests, [format!("GET http://pg2:8008/{ENDPOINT}")]);
    assert_eq!(tool.run(&["why", "demo", "-n", "1", "-f", "tsv"]).await.printed.lines().count(), 2, "a header and the newest entry");
    assert_eq!(tool.run(&["why", "demo", "--member", "pg9"]).await.error(), "pg9 is not a member of cluster");

    let since = "&since=2030-01-01T09:50:00.123456Z";
    let mut tool = Tool::with(&DEMO).await.agent(&format!("GET http://pg1:8008/{ENDPOINT}{since}"), 200, WINNER);
    for input in ["10min", "2030-01-01T11:50:00.123456"] {
        let outcome = tool.run(&["why", "demo", "-m", "pg1", "--since", input]).await;
        assert!(outcome.failure.is_none(), "{input}: {:?}", outcome.requests);
    }
    assert!(tool.run(&["why", "demo", "--since", "soon"]).await.error().contains("Unable to parse"));
}

#[tokio::test(start_paused = true)]
async fn why_fails_if_no_member_returns_journal() {
    let mut unreachable = Tool::with(&DEMO).await;
    assert_eq!(unreachable.run(&["why", "demo"]).await.error(), "no member returned a journal");
    let mut patroni = Tool::with(&DEMO).await.agent(&format!("GET http://pg0:8008/{ENDPOINT}"), 200, r#"{"state": "running"}"#);
    assert_eq!(patroni.run(&["why", "demo"]).await.error(), "no member returned a journal");
}
