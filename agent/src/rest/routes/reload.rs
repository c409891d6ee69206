//! `POST /reload`.

use std::time::Duration;

use ha_engine::{Command, ReloadError};
use http::{StatusCode, Uri};
use tokio::sync::oneshot;

use crate::rest::app::App;
use crate::rest::query::Query;
use crate::rest::reply::Reply;

/// How long the response waits for the member key. Without a store, no cycle writes it.
const PUBLICATION: Duration = Duration::from_secs(3);

pub(super) async fn post(app: &App, uri: &Uri) -> Reply {
    if Query::parse(uri.query()).get("wait") != Some("true") {
        // Wait for room in the mailbox: a reload acknowledged as "scheduled" must not be lost.
        let sent = app.handle.send(Command::Reload(oneshot::channel().0)).await;
        return sent.map_or_else(|_| app.engine_gone(), |()| Reply::text(StatusCode::ACCEPTED, "reload scheduled"));
    }
    match app.handle.try_reload().await {
        Ok(()) => {
            // The next cycle publishes new tags and pending restarts, and it has ended when the one after it loads the cluster.
            let published = async {
                app.next_load().await;
                app.next_load().await;
            };
            let _ = tokio::time::timeout(PUBLICATION, published).await;
            Reply::text(StatusCode::OK, "reloaded")
        }
        Err(ReloadError::Gone(_)) => app.engine_gone(),
        Err(error) => Reply::text(StatusCode::UNPROCESSABLE_ENTITY, error.to_string()),
    }
}
