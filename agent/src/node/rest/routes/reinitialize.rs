//! `POST /reinitialize`.

use axum::body::Body;
use ha_engine::ReinitializeRefusal;
use ha_engine::settings::values::bool_word;
use http::{HeaderMap, StatusCode};

use crate::format::error_kind::ErrorKind;
use crate::node::rest::app::App;
use crate::node::rest::body::Presence;
use crate::node::rest::reply::Reply;

pub(super) async fn post(app: &App, headers: &HeaderMap, body: Body) -> Reply {
    let request = match app.read_object(headers, body, Presence::Optional).await {
        Ok(request) => request,
        Err(reply) => return reply,
    };
    let wants = |keys: &[&str]| keys.iter().any(|key| request.get(*key).and_then(bool_word).unwrap_or(false));
    // Patroni's documentation uses `from-leader`, and its code uses `from_leader`.
    match app.handle.reinitialize(wants(&["force"]), wants(&["from_leader", "from-leader"])).await {
        Ok(None) => Reply::text(StatusCode::OK, "reinitialize started"),
        Ok(Some(refusal)) => Reply::text(StatusCode::SERVICE_UNAVAILABLE, refusal.to_string()).with_kind(match refusal {
            ReinitializeRefusal::NoLeader => ErrorKind::NoLeader,
            ReinitializeRefusal::IsLeader => ErrorKind::IsLeader,
            ReinitializeRefusal::Busy(_) => ErrorKind::Busy,
            ReinitializeRefusal::Other(_) => ErrorKind::Failed,
        }),
        Err(ha_engine::EngineGone) => app.engine_gone(),
    }
}
