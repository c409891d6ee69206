//! `POST /stop`: stops PostgreSQL in maintenance mode.

use axum::body::Body;
use ha_engine::StopError;
use http::{HeaderMap, StatusCode};
use serde::Deserialize;

use crate::format::error_kind::ErrorKind;
use crate::node::rest::app::App;
use crate::node::rest::body::Presence;
use crate::node::rest::reply::Reply;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Request {
    /// If true, nothing is stopped: the request only verifies that this agent has the route and accepts the client.
    #[serde(default)]
    check: bool,
}

pub(super) async fn post(app: &App, headers: &HeaderMap, body: Body) -> Reply {
    let request = match app.read_object(headers, body, Presence::Optional).await.map(|body| serde_json::from_value::<Request>(body.into()))
    {
        Ok(Ok(request)) => request,
        Ok(Err(error)) => return Reply::plain(StatusCode::BAD_REQUEST, format!("invalid request: {error}")),
        Err(reply) => return reply,
    };
    if request.check {
        return Reply::plain(StatusCode::OK, "this agent accepts stop requests".to_owned());
    }
    match app.handle.stop_postgres().await {
        Ok(()) => Reply::plain(StatusCode::OK, "stopped".to_owned()),
        // In maintenance mode, only a running task refuses the stop.
        Err(StopError::Refused(reason)) if app.handle.snapshot().is_paused() => {
            Reply::plain(StatusCode::CONFLICT, reason).with_kind(ErrorKind::Busy)
        }
        Err(StopError::Refused(reason)) => Reply::plain(StatusCode::CONFLICT, reason),
        Err(error) => Reply::plain(StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
    }
}
