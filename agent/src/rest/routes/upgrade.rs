//! `POST /upgrade`: replaces the agent by the installed binary.

use http::StatusCode;

use crate::process::upgrade::Refusal;
use crate::rest::app::App;
use crate::rest::reply::Reply;

pub(super) async fn post(app: &App) -> Reply {
    let Some((host, upgrader)) = app.host.as_ref().and_then(|host| Some((host, host.upgrader.as_ref()?))) else {
        return Reply::text(StatusCode::NOT_IMPLEMENTED, "this agent is embedded in another program: upgrade that program");
    };
    match upgrader.start(&app.handle, &host.settings.local()).await {
        Ok(version) => Reply::plain(StatusCode::ACCEPTED, format!("upgrading to version {version}")),
        Err(refusal) => {
            tracing::warn!("not upgrading the agent: {refusal}");
            let status = if matches!(refusal, Refusal::Busy(_)) { StatusCode::CONFLICT } else { StatusCode::UNPROCESSABLE_ENTITY };
            Reply::plain(status, refusal.to_string())
        }
    }
}
