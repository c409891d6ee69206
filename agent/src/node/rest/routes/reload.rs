//! `POST /reload`.

use std::time::Duration;

use ha_engine::{Command, ReloadError};
use http::{StatusCode, Uri};
use tokio::sync::oneshot;

use crate::format::error_kind::ErrorKind;
use crate::node::rest::app::App;
use crate::node::rest::query::Query;
use crate::node::rest::reply::Reply;

/// How long the response waits for the member key to be written, in addition to `retry_timeout`.
const PUBLISH_MARGIN: Duration = Duration::from_secs(3);
/// The response if that wait times out. Clients of 0.1.3 recognize an unfinished request by the phrase "status unknown".
const UNPUBLISHED: &str = "reloaded, but the member key could not be written; status unknown to the other members until the store responds";

pub(super) async fn post(app: &App, uri: &Uri) -> Reply {
    if Query::parse(uri.query()).get("wait") != Some("true") {
        // Wait for capacity in the mailbox: a reload acknowledged as "scheduled" must not be lost.
        let sent = app.handle.send(Command::Reload(oneshot::channel().0)).await;
        return sent.map_or_else(|_| app.engine_gone(), |()| Reply::text(StatusCode::ACCEPTED, "reload scheduled"));
    }
    match app.handle.try_reload().await {
        Ok(()) => {
            // Wait for the member key, which publishes new tags and pending restarts.
            let limit = app.handle.snapshot().settings.global.retry_timeout + PUBLISH_MARGIN;
            match tokio::time::timeout(limit, app.handle.publish_member_key()).await {
                Ok(()) => Reply::text(StatusCode::OK, "reloaded"),
                Err(_) => Reply::text(StatusCode::SERVICE_UNAVAILABLE, UNPUBLISHED).with_kind(ErrorKind::Unfinished),
            }
        }
        Err(ReloadError::Gone(_)) => app.engine_gone(),
        Err(error) => Reply::text(StatusCode::UNPROCESSABLE_ENTITY, error.to_string()),
    }
}
