//! `GET /raft`: the status of this agent's embedded Raft node.

use http::StatusCode;
use serde_json::json;

use crate::format::raft::Node;
use crate::node::rest::app::App;
use crate::node::rest::reply::Reply;

/// Timeout for reading the node's status. The node responds immediately unless its disk hangs.
#[cfg(feature = "raft")]
const STATUS_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);

pub(super) async fn get(app: &App) -> Reply {
    match status(app).await {
        None => Reply::text(StatusCode::NOT_FOUND, "this agent is not a node of the embedded store (raft)"),
        Some(Ok(status)) => Reply::json(StatusCode::OK, &status),
        Some(Err(problem)) => Reply::json(StatusCode::SERVICE_UNAVAILABLE, &json!({ "problem": problem })),
    }
}

/// Returns the status of the Raft node, or `None` if this agent has none.
pub(super) async fn status(app: &App) -> Option<Result<Node, String>> {
    match &app.raft {
        None => None,
        #[cfg(feature = "raft")]
        Some(node) => Some(node.status(dcs_core::Deadline::after(STATUS_TIMEOUT)).await.map(|status| Node::from(&status))),
        #[cfg(not(feature = "raft"))]
        Some(node) => match *node {},
    }
}

/// Returns the metrics of the Raft node, or an empty string if this agent has none.
pub(super) async fn metrics(app: &App) -> String {
    match &app.raft {
        None => String::new(),
        #[cfg(feature = "raft")]
        Some(node) => {
            let status = node.status(dcs_core::Deadline::after(STATUS_TIMEOUT)).await;
            let snapshot = app.handle.snapshot();
            crate::node::rest::raft_metrics::metrics_text(status.ok().as_ref(), &snapshot.settings.scope, app.handle.me.as_str())
        }
        #[cfg(not(feature = "raft"))]
        Some(node) => match *node {},
    }
}
