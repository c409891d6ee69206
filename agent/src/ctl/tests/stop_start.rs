//! Tests of `stop` and `start`.

use crate::ctl::testing::{DEMO, Tool};

const STOPPED: &str = r#"{"pause":true,"quorate":{"stopped":{"leader":"pg0","timeline":1,"standbys":["pg1","pg2"],"was_paused":false}}}"#;
const STREAMING: &str = r#"{"state":"running","role":"replica","replication_state":"streaming","timeline":1}"#;
const PRIMARY: &str = r#"{"state":"running","role":"primary","timeline":1}"#;

async fn tool(config: &str) -> Tool {
    Tool::with(&[DEMO.as_slice(), &[("config", config)]].concat()).await
}

#[tokio::test(start_paused = true)]
async fn stop_changes_nothing_if_agent_lacks_endpoint() {
    let mut tool = tool(r#"{"ttl":30}"#).await;
    for (name, status, code) in [("pg0", PRIMARY, 200), ("pg1", STREAMING, 200), ("pg2", STREAMING, 501)] {
        tool =
            tool.agent(&format!("GET http://{name}:8008/patroni"), 200, status).agent(&format!("POST http://{name}:8008/stop"), code, "");
    }
    let before = tool.dump_store();
    let outcome = tool.run(&["stop", "demo", "--force"]).await;
    assert_eq!(outcome.error(), "cannot stop cluster demo: pg2 runs Patroni; replace it with Quorate first");
    assert!(outcome.requests.iter().all(|request| request.starts_with("GET") || request.ends_with(r#"{"check":true}"#)));
    assert_eq!(tool.dump_store(), before);
}

#[tokio::test(start_paused = true)]
async fn start_suggests_resume_if_leader_is_unreachable() {
    let mut tool = tool(STOPPED).await;
    let outcome = tool.run(&["start", "demo"]).await;
    assert!(
        outcome.error().contains("pg0 does not respond (waited 300 s). If it is lost, `quoratectl resume`"),
        "{}",
        outcome.transcript()
    );
    assert_eq!(tool.stored("config").as_deref(), Some(STOPPED));
}

#[tokio::test(start_paused = true)]
async fn start_resumes_but_fails_if_standby_is_unreachable() {
    let tool = tool(STOPPED).await.agent("GET http://pg0:8008/patroni", 200, PRIMARY);
    let mut tool = tool.agent("GET http://pg1:8008/patroni", 200, STREAMING);
    let outcome = tool.run(&["start", "demo"]).await;
    assert!(outcome.error().starts_with("pg0 is the leader, but no agent responds on pg2"), "{}", outcome.transcript());
    assert_eq!(tool.stored("config").as_deref(), Some("{}"));
}
