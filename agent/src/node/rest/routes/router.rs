//! `POST /router`: registers a router, and responds when the node's state changes (long polling).

use std::time::Duration;

use axum::body::Body;
use dcs_core::Deadline;
use dcs_core::model::{Role, ServerState};
use ha_engine::health::Level;
use ha_engine::routers::HEARTBEAT;
use http::{HeaderMap, StatusCode};
use serde_json::Value;

use crate::format::router::{HoldRequest, Reads, Report, RouterRequest};
use crate::node::rest::app::App;
use crate::node::rest::body::Presence;
use crate::node::rest::cache;
use crate::node::rest::reply::Reply;

const MAX_NAME: usize = 512;
/// Timeout for checking an unresponsive replica, including the wait for the health probes. It must fit into one `HEARTBEAT`.
const HANG_CHECK_TIMEOUT: Duration = Duration::from_millis(4600);
/// The time between two health checks of a replica.
const CHECK_PERIOD: Duration = Duration::from_millis(2500);
/// How long a router's first request waits for the replica's health check.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn post(app: &App, headers: &HeaderMap, body: Body) -> Reply {
    let call: RouterRequest =
        match app.read_object(headers, body, Presence::Required).await.map(|call| serde_json::from_value(Value::Object(call))) {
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
    } else if let Err(error) = routers.register(&call.name, call.drained, call.reads.is_some()) {
        return Reply::text(StatusCode::TOO_MANY_REQUESTS, error.to_string());
    }
    if let Some(host) = &app.host {
        host.routers.record(&call);
    }
    let (deadline, mut server) = (Deadline::after(HEARTBEAT), app.handle.postgres().subscribe());
    let mut readable = match (call.reads, call.seen) {
        (None, _) => None,
        (Some(_), Some(seen)) => seen.readable,
        (Some(reads), None) => Some(tokio::time::timeout(FIRST_CHECK_TIMEOUT, is_readable(app, reads)).await.unwrap_or_default()),
    };
    loop {
        let notice = routers.changed();
        if routers.is_closed() {
            return app.engine_gone();
        }
        let report = report(app, readable);
        if deadline.has_passed() || !call.seen.is_some_and(|seen| seen.matches(&report)) {
            return Reply::json(StatusCode::OK, &report);
        }
        tokio::select! {
            () = notice => {}
            Ok(()) = server.changed() => {}
            now = await_readability_change(app, call.reads.unwrap_or_default(), readable), if call.reads.is_some() => readable = Some(now),
            () = tokio::time::sleep_until(deadline.instant()) => {}
        }
    }
}

async fn await_readability_change(app: &App, reads: Reads, known: Option<bool>) -> bool {
    // Each route change closes server connections. To avoid flapping, an excluded replica must get within half the lag limit.
    let reads = Reads { max_lag: reads.max_lag.map(|limit| if known == Some(false) { limit / 2 } else { limit }) };
    loop {
        let deadline = Deadline::after(HANG_CHECK_TIMEOUT);
        match is_readable(app, reads).await {
            false if known == Some(true) => {
                await_hang_verdict(app, deadline).await;
                return false;
            }
            now if Some(now) != known => return now,
            _ => tokio::time::sleep(CHECK_PERIOD).await,
        }
    }
}

/// Waits for the health probes to confirm a hang, which takes longer than the timeout of the status query. With their verdict, the router
/// reroutes and disconnects clients in one step.
async fn await_hang_verdict(app: &App, deadline: Deadline) {
    let has_timed_out = deadline.remaining() < HANG_CHECK_TIMEOUT - FIRST_CHECK_TIMEOUT;
    while has_timed_out && !deadline.has_passed() && !app.handle.health().is_unresponsive() {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn is_readable(app: &App, reads: Reads) -> bool {
    let local = app.handle.postgres().local();
    if local.role != Role::Replica {
        return local.state == ServerState::Running;
    }
    if app.handle.health().is_unresponsive() {
        return false;
    }
    let facts = &app.cache.status(cache::Report::Persistent).await.facts;
    let lag = if facts.role == Role::Replica { facts.leader_position.0.saturating_sub(facts.replayed.0) } else { 0 };
    facts.is_running() && app.handle.health().level() != Level::Failed && reads.max_lag.is_none_or(|limit| lag <= limit)
}

fn report(app: &App, readable: Option<bool>) -> Report {
    // Read the hold first. Otherwise a withdrawn hold could be paired with a state from before the stop, and routers would resume early.
    let hold = app.handle.routers().hold();
    let millis = |until| u32::try_from(Deadline::at(until).remaining().as_millis()).unwrap_or(u32::MAX);
    let hold = hold.map(|hold| HoldRequest { id: hold.id, drain_ms: millis(hold.drain_by), remaining_ms: millis(hold.until) });
    let local = app.handle.postgres().local();
    let hung = readable == Some(false) && app.handle.health().is_unresponsive();
    Report {
        serving: matches!(local.role, Role::Primary | Role::StandbyLeader) && local.state == ServerState::Running,
        hold,
        readable,
        hung,
    }
}
