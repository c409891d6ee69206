//! `POST /router`: registers a router, and responds when there is news for it.

use axum::body::Body;
use dcs_core::Deadline;
use dcs_core::model::{Role, ServerState};
use ha_engine::routers::HEARTBEAT;
use http::{HeaderMap, StatusCode};
use serde_json::{Value, json};

use crate::format::router_json::{Call, HoldRequest, Report};
use crate::rest::app::App;
use crate::rest::body::{Presence, read_object};
use crate::rest::reply::Reply;

const MAX_NAME: usize = 512;

pub(super) async fn post(app: &App, headers: &HeaderMap, body: Body) -> Reply {
    let call: Call = match read_object(headers, body, Presence::Required).await.map(|call| serde_json::from_value(Value::Object(call))) {
        Ok(Ok(call)) => call,
        Ok(Err(error)) => return Reply::error_page(StatusCode::BAD_REQUEST, format!("The body is not a router's request: {error}")),
        Err(reply) => return reply,
    };
    if call.name.is_empty() || call.name.len() > MAX_NAME || call.name.contains(char::is_control) {
        return Reply::error_page(StatusCode::BAD_REQUEST, format!("`name` must have 1 to {MAX_NAME} bytes and no control characters"));
    }
    let routers = app.handle.routers();
    if call.leaving {
        routers.unregister(&call.name);
    } else if let Err(error) = routers.register(&call.name, call.drained) {
        return Reply::text(StatusCode::TOO_MANY_REQUESTS, error.to_string());
    }
    let (deadline, mut server) = (Deadline::after(HEARTBEAT), app.handle.postgres().subscribe());
    loop {
        let notice = routers.changed();
        if routers.is_closed() {
            return app.engine_gone();
        }
        let report = report(app);
        if deadline.has_passed() || !call.seen.is_some_and(|seen| seen.matches(&report)) {
            return Reply::json(StatusCode::OK, &json!(report));
        }
        tokio::select! {
            () = notice => {}
            Ok(()) = server.changed() => {}
            () = tokio::time::sleep_until(deadline.instant()) => {}
        }
    }
}

fn report(app: &App) -> Report {
    // The hold is read first: after its withdrawal, a state from before the stop would resume the routers too early.
    let hold = app.handle.routers().hold();
    let millis = |until| u32::try_from(Deadline::at(until).remaining().as_millis()).unwrap_or(u32::MAX);
    let hold = hold.map(|hold| HoldRequest { id: hold.id, drain_ms: millis(hold.drain_by), remaining_ms: millis(hold.until) });
    let local = app.handle.postgres().local();
    Report { serving: matches!(local.role, Role::Primary | Role::StandbyLeader) && local.state == ServerState::Running, hold }
}
