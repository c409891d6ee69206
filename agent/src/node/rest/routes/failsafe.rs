//! `GET` and `POST /failsafe`.

use std::collections::BTreeMap;

use axum::body::Body;
use dcs_core::model::Lsn;
use ha_engine::FailsafeRefusal;
use ha_engine::decide::failsafe::exclusion::FailsafeCall;
use http::{HeaderMap, StatusCode};
use serde_json::{Map, Value, json};

use crate::client::peers::{RECIPIENT, recipient};
use crate::node::rest::app::App;
use crate::node::rest::body::Presence;
use crate::node::rest::reply::Reply;

/// Returns the last known failsafe members.
pub(super) fn get(app: &App) -> Reply {
    let snapshot = app.handle.snapshot();
    match &snapshot.failsafe.map {
        Some(members @ Value::Object(_)) => Reply::json(StatusCode::OK, members),
        None if snapshot.dcs_last_seen == 0 => Reply::json(StatusCode::OK, &json!({})),
        _ => Reply::error_page(StatusCode::BAD_GATEWAY, "There is no failsafe key in the store"),
    }
}

/// Handles the failsafe request of a leader that cannot reach the store.
pub(super) async fn post(app: &App, headers: &HeaderMap, body: Body) -> Reply {
    if !app.handle.snapshot().settings.global.failsafe_mode {
        return failsafe_off_reply();
    }
    let request = match app.read_object(headers, body, Presence::Required).await {
        Ok(request) => request,
        Err(reply) => return reply,
    };
    let Some(call) = parse_call(&request) else {
        return Reply::error_page(StatusCode::BAD_REQUEST, "The body lacks `name`, `conn_url` or `api_url`");
    };
    let name = call.name.clone();
    if headers.get(RECIPIENT).is_some_and(|intended| *intended != recipient(&app.handle.snapshot().settings.name)) {
        tracing::warn!("rejected failsafe request from {name}: it is meant for the member that had this address before");
        return Reply::text(StatusCode::INTERNAL_SERVER_ERROR, "Another member has this address");
    }
    match app.handle.acknowledge_failsafe(call) {
        Ok(position) => {
            tracing::debug!("accepted failsafe request from {name}");
            let accepted = Reply::text(StatusCode::OK, "Accepted");
            match position {
                Some(position) => accepted.with_header("lsn", position.0),
                None => accepted,
            }
        }
        Err(FailsafeRefusal::Off) => failsafe_off_reply(),
        Err(refusal @ FailsafeRefusal::RunningAsLeader) => {
            tracing::warn!("rejected failsafe request from {name}: this node is a primary, may hold the leader lock, or has the same name");
            Reply::text(StatusCode::INTERNAL_SERVER_ERROR, refusal.to_string())
        }
    }
}

fn failsafe_off_reply() -> Reply {
    Reply::error_page(StatusCode::BAD_GATEWAY, "Failsafe mode is off")
}

/// Parses the request. Returns `None` if a required field is missing.
fn parse_call(request: &Map<String, Value>) -> Option<FailsafeCall> {
    let text = |key: &str| request.get(key).and_then(Value::as_str).map(str::to_owned);
    let name = text("name").filter(|name| !name.is_empty())?;
    Some(FailsafeCall {
        name: name.as_str().into(),
        conn_url: text("conn_url")?,
        api_url: text("api_url")?,
        slots: request.get("slots").and_then(Value::as_object).map(positions),
    })
}

/// Returns the slot positions, skipping invalid ones.
fn positions(slots: &Map<String, Value>) -> BTreeMap<String, Lsn> {
    slots.iter().filter_map(|(name, lsn)| Some((name.clone(), Lsn(lsn.as_u64()?)))).collect()
}
