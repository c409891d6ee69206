//! Health checks, `GET /patroni`, `/liveness`, `/readiness` and `/metrics`.

use std::sync::Arc;

use dcs_core::model::{Role, ServerState};
use ha_engine::health::Level;
use http::{StatusCode, Uri};

use super::{check, raft};
use crate::node::rest::app::App;
use crate::node::rest::cache::Report;
use crate::node::rest::dto::Status;
use crate::node::rest::health::{self, Node};
use crate::node::rest::metrics::metrics_text;
use crate::node::rest::query::Query;
use crate::node::rest::reply::Reply;
use crate::node::rest::status::standby;
use crate::node::rest::{health_metrics, timing_metrics};

/// Returns 200 or 503. The lease is evaluated at this point, because it may have expired during the wait for a report.
fn code(app: &App, uri: &Uri, status: &Status) -> StatusCode {
    let (path, node) = (uri.path(), node(app, status));
    let query = Query::parse(uri.query());
    let state = status.server().and_then(standby).and_then(|standby| standby.replication_state.as_deref());
    let healthy = health::is_healthy(path, &query, node) && health::has_replication_state(path, &query, state);
    // A standby whose required WAL is gone keeps running, but can never catch up.
    let is_stale = !node.is_leader && !path.contains("health") && app.handle.wal_status().missing_wal.is_some();
    code_of(healthy && !is_stale && !health::cannot_serve(path, node, has_failed(app)))
}

/// Whether the health verdict makes health checks fail. A leader with stalled storage passes until it hands over, because a load balancer
/// would otherwise close sessions that have no other primary to connect to.
fn has_failed(app: &App) -> bool {
    let health = app.handle.health();
    health.level() == Level::Failed && !(health.is_storage_stalled() && app.handle.primary_lease().is_some())
}

fn code_of(is_ok: bool) -> StatusCode {
    if is_ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
}

fn node<'a>(app: &App, status: &'a Status) -> Node<'a> {
    let now = app.handle.clock().now();
    Node {
        facts: &status.facts,
        // Use the newest snapshot: the lease may have been lost or renewed since `status` was built.
        is_leader: app.handle.snapshot().is_leader(now),
        tags: &status.snapshot.settings.tags,
    }
}

/// Handles a health check and returns the status as the body.
pub(super) async fn with_body(app: &App, uri: &Uri) -> Reply {
    let status = app.cache.status(Report::Recent).await;
    Reply::rendered_json(code(app, uri, &status), status.body.clone())
}

/// Handles a health check and returns no body.
pub(super) async fn status_only(app: &App, uri: &Uri) -> Reply {
    let mut status: Arc<Status>;
    if health::is_about_leadership(uri.path()) {
        // The result depends on the lease, so a hung server must not delay the response.
        status = app.cache.status(Report::None).await;
        if status.facts.paused && !status.facts.has_view {
            status = app.cache.status(Report::Recent).await;
        }
    } else {
        status = app.cache.status(Report::Recent).await;
    }
    Reply::status_only(code(app, uri, &status))
}

pub(super) async fn patroni(app: &App) -> Reply {
    let status = app.cache.status(Report::Fresh).await;
    Reply::rendered_json(StatusCode::OK, status.body.clone())
}

pub(super) fn liveness(app: &App) -> Reply {
    let snapshot = app.handle.snapshot();
    let local = app.handle.postgres().local();
    let runs_as_primary = local.role == Role::Primary && local.state == ServerState::Running;
    let now = app.handle.clock().now();
    let ttl = snapshot.settings.global.ttl;
    Reply::status_only(code_of(health::is_live(snapshot.is_paused(), runs_as_primary, snapshot.next_run, ttl, now)))
}

pub(super) async fn readiness(app: &App, uri: &Uri) -> Reply {
    let snapshot = app.handle.snapshot();
    if has_failed(app) {
        return Reply::status_only(StatusCode::SERVICE_UNAVAILABLE);
    }
    if snapshot.is_leader(app.handle.clock().now()) {
        return Reply::status_only(StatusCode::OK);
    }
    let status = app.cache.status(Report::Persistent).await;
    let maximum_lag = snapshot.settings.global.maximum_lag_on_failover;
    let ready = health::readiness(&Query::parse(uri.query()), node(app, &status), maximum_lag);
    if let Err(reason) = &ready {
        tracing::debug!("The node is not ready: {reason}");
    }
    Reply::status_only(code_of(ready.is_ok()))
}

pub(super) async fn metrics(app: &App) -> Reply {
    let (status, successors) = tokio::join!(app.cache.status(Report::Persistent), check::eligible_successors(app));
    let mut text = metrics_text(&status, &app.handle.me);
    let snapshot = &status.snapshot;
    text.push_str(&timing_metrics::metrics_text(&snapshot.timings, &snapshot.settings.scope, app.handle.me.as_str()));
    text.push_str(&health_metrics::metrics_text(&app.handle, snapshot, successors));
    text.push_str(&check::metrics(app).await);
    text.push_str(&raft::metrics(app).await);
    Reply::metrics(text)
}
