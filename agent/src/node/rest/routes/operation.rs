//! `POST /operation/...`: major upgrades, restores and backups.

use std::sync::Arc;

use axum::body::Body;
use ha_engine::admin::{Operator, Refusal};
use http::{HeaderMap, StatusCode, Uri};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::format::error_kind::ErrorKind;
use crate::node::rest::app::App;
use crate::node::rest::body::Presence;
use crate::node::rest::host::Host;
use crate::node::rest::reply::Reply;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct IdRequest {
    id: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct FileChunkRequest {
    token: String,
    offset: u64,
}

pub(super) async fn post(app: &App, host: &Host, uri: &Uri, headers: &HeaderMap, body: Body) -> Reply {
    let route = async { dispatch(&host.operator, uri.path(), app.read_object(headers, body, Presence::Optional).await?.into()).await };
    route.await.unwrap_or_else(|reply| reply)
}

async fn dispatch(operator: &Arc<Operator>, path: &str, body: Value) -> Result<Reply, Reply> {
    match path.trim_matches('/') {
        "operation/status" => respond(operator.status().await),
        "operation/progress" => respond(Ok(operator.progress().await)),
        "operation/check" => respond(operator.check(parse(body)?).await),
        "operation/start" => respond(operator.start(parse(body)?).await),
        "operation/confirm" => respond(operator.confirm(parse::<IdRequest>(body)?.id).await),
        "operation/abort" => respond(operator.abort(parse::<IdRequest>(body)?.id).await),
        "operation/backup" => respond(operator.request_backup().await),
        "operation/backups" => respond(operator.load_backup_status().await),
        "operation/catalogue" => respond(operator.repository_report().await),
        "operation/expire" => respond(operator.confirm_expiry(parse(body)?).await),
        "operation/assess" => respond(Arc::clone(operator).assess(parse(body)?).await),
        "operation/files" => {
            let FileChunkRequest { token, offset } = parse(body)?;
            operator.files(&token, offset).await.map(Reply::octets).map_err(refuse)
        }
        _ => Err(Reply::plain(
            StatusCode::NOT_FOUND,
            "the routes are /operation/status, progress, check, start, confirm, abort, backup, backups, catalogue and expire".to_owned(),
        )),
    }
}

fn parse<T: DeserializeOwned>(body: Value) -> Result<T, Reply> {
    serde_json::from_value(body).map_err(|error| Reply::plain(StatusCode::BAD_REQUEST, format!("invalid request: {error}")))
}

fn respond(outcome: Result<impl Serialize, Refusal>) -> Result<Reply, Reply> {
    outcome.map(|value| Reply::json(StatusCode::OK, &value)).map_err(refuse)
}

fn refuse(refusal: Refusal) -> Reply {
    let status = match refusal {
        Refusal::Invalid(_) => StatusCode::UNPROCESSABLE_ENTITY,
        Refusal::Conflict(_) => StatusCode::CONFLICT,
        Refusal::Busy(reason) => return Reply::plain(StatusCode::CONFLICT, reason).with_kind(ErrorKind::Busy),
        Refusal::Denied => StatusCode::FORBIDDEN,
        _ => {
            tracing::warn!("A REST API request failed: {refusal}");
            StatusCode::SERVICE_UNAVAILABLE
        }
    };
    Reply::plain(status, refusal.to_string())
}
