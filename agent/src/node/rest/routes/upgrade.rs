//! `POST /upgrade`: replaces the agent by the installed binary.

use http::StatusCode;

use crate::node::check;
use crate::node::rest::app::App;
use crate::node::rest::reply::Reply;
use crate::process::upgrade::Refusal;

pub(super) async fn post(app: &App) -> Reply {
    let Some(upgrader) = app.host.as_ref().and_then(|host| host.upgrader.as_ref()) else {
        return Reply::text(StatusCode::NOT_IMPLEMENTED, "this agent is embedded in another program: upgrade that program");
    };
    let outcome = match check::is_needed_for_majority(app.raft.as_ref()).await {
        true => Err(Refusal::Busy("another Raft voter is down, so the store would stop with this node".to_owned())),
        false if app.host.iter().any(|host| host.operator.active().is_some()) => {
            Err(Refusal::Busy("a cluster operation is in progress".to_owned()))
        }
        false => upgrader.start(&app.handle).await,
    };
    match outcome {
        Ok(version) => Reply::plain(StatusCode::ACCEPTED, format!("upgrading to version {version}")),
        Err(refusal) => {
            tracing::warn!("not upgrading the agent: {refusal}");
            let status = if matches!(refusal, Refusal::Busy(_)) { StatusCode::CONFLICT } else { StatusCode::UNPROCESSABLE_ENTITY };
            Reply::plain(status, refusal.to_string())
        }
    }
}
