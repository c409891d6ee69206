//! Routes requests to handlers.
//!
//! The method and the first path segment select the handler, so `/cluster/x` is `/cluster`. Without a handler, a read is a health check and
//! any other request gets 501.

mod check;
mod cluster;
mod config;
mod failsafe;
mod health;
mod journal;
mod operation;
mod raft;
mod reinitialize;
mod reload;
mod restart;
mod router;
mod stop;
mod switchover;
mod ui;
mod upgrade;
mod validate;

use axum::body::Body;
use axum::response::Response;
use http::header::AUTHORIZATION;
use http::{HeaderMap, Method, Request, StatusCode};
use hyper::body::Incoming;

use super::app::App;
use super::auth::{Caller, Members};
use super::host::Host;
use super::reply::Reply;

/// Handles one request.
pub(super) async fn handle_request(app: &App, caller: Caller, request: Request<Incoming>) -> Response {
    let started = app.handle.clock().now();
    let live = app.live();
    let (parts, body) = request.into_parts();
    let segment = first_segment(parts.uri.path());
    let reply = match parts.method {
        Method::GET => read(app, segment, &parts.uri).await,
        Method::HEAD | Method::OPTIONS => health::status_only(app, &parts.uri).await,
        _ => match Action::find(&parts.method, segment) {
            None => Reply::unsupported(&parts.method),
            Some(action) => {
                let authorization = parts.headers.get(AUTHORIZATION);
                let snapshot = app.handle.snapshot();
                let view = snapshot.fresh_view(app.handle.clock().now()).map(AsRef::as_ref);
                match live.access.check(caller, authorization, action.members(), view).await {
                    Ok(()) => action.run(app, &parts.uri, &parts.headers, Body::new(body)).await,
                    Err(refusal) => refusal,
                }
            }
        },
    };
    // Patroni's format: operators parse it to measure health check latency.
    tracing::debug!(
        "API thread: {} - - \"{} {} {:?}\" {} - latency: {:.3} ms",
        caller.address,
        parts.method,
        parts.uri,
        parts.version,
        reply.status().as_u16(),
        app.handle.clock().now().saturating_since(started).as_secs_f64() * 1000.0
    );
    reply.into_response(&live.decoration)
}

fn first_segment(path: &str) -> &str {
    path.trim_start_matches('/').split('/').next().unwrap_or_default()
}

/// Routes read-only requests.
async fn read(app: &App, segment: &str, uri: &http::Uri) -> Reply {
    match segment {
        "patroni" => health::patroni(app).await,
        "liveness" => health::liveness(app),
        "readiness" => health::readiness(app, uri).await,
        "cluster" => cluster::cluster(app).await,
        "history" => cluster::history(app).await,
        "journal" => journal::get(app, uri),
        "metrics" => health::metrics(app).await,
        "config" => config::get(app).await,
        "failsafe" => failsafe::get(app),
        "raft" => raft::get(app).await,
        "check" => with_host(app, |host| check::cluster(app, host, uri)).await,
        "diagnostics" => with_host(app, |host| check::diagnostics(app, host, uri)).await,
        "ui" => with_host(app, |host| ui::get(app, host, uri.path())).await,
        _ => health::with_body(app, uri).await,
    }
}

async fn with_host<'a, F: Future<Output = Reply>>(app: &'a App, route: impl FnOnce(&'a Host) -> F) -> Reply {
    match &app.host {
        Some(host) => route(host).await,
        None => Reply::text(StatusCode::NOT_FOUND, "this server is not part of an agent"),
    }
}

/// Every modifying request, by method and first path segment. All of them are subject to access control.
pub(super) const ACTIONS: [(&str, &str, Action); 16] = [
    ("PATCH", "config", Action::PatchConfig),
    ("PUT", "config", Action::PutConfig),
    ("POST", "reload", Action::Reload),
    ("POST", "restart", Action::Restart),
    ("DELETE", "restart", Action::DeleteRestart),
    ("POST", "stop", Action::Stop),
    ("POST", "reinitialize", Action::Reinitialize),
    ("POST", "switchover", Action::Switchover),
    ("DELETE", "switchover", Action::DeleteSwitchover),
    ("POST", "failover", Action::Failover),
    ("POST", "failsafe", Action::Failsafe),
    ("POST", "operation", Action::Operation),
    ("POST", "router", Action::Router),
    ("POST", "sigterm", Action::Sigterm),
    ("POST", "upgrade", Action::Upgrade),
    ("POST", "validate", Action::Validate),
];

/// A modifying request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    PatchConfig,
    PutConfig,
    Reload,
    Restart,
    DeleteRestart,
    Stop,
    Reinitialize,
    Switchover,
    DeleteSwitchover,
    Failover,
    Failsafe,
    Operation,
    Router,
    Sigterm,
    Upgrade,
    Validate,
}

impl Action {
    fn find(method: &Method, segment: &str) -> Option<Self> {
        ACTIONS.iter().find(|(verb, path, _)| *verb == method.as_str() && *path == segment).map(|(_, _, action)| *action)
    }

    fn members(self) -> Members {
        if self == Self::Failsafe { Members::DoNotCount } else { Members::Count }
    }

    async fn run(self, app: &App, uri: &http::Uri, headers: &HeaderMap, body: Body) -> Reply {
        let is_urgent = matches!(self, Self::Failsafe | Self::Router);
        let _share = match app.budget.admit(headers, is_urgent, app.live().timeouts.request).await {
            Ok(share) => share,
            Err(refusal) => return refusal,
        };
        match self {
            Self::PatchConfig => config::patch(app, headers, body).await,
            Self::PutConfig => config::put(app, headers, body).await,
            Self::Reload => reload::post(app, uri).await,
            Self::Restart => restart::post(app, headers, body).await,
            Self::DeleteRestart => restart::delete(app).await,
            Self::Stop => stop::post(app, headers, body).await,
            Self::Reinitialize => reinitialize::post(app, headers, body).await,
            Self::Switchover => switchover::post(app, headers, body, switchover::Kind::Switchover).await,
            Self::Failover => switchover::post(app, headers, body, switchover::Kind::Failover).await,
            Self::DeleteSwitchover => switchover::delete(app).await,
            Self::Failsafe => failsafe::post(app, headers, body).await,
            Self::Operation => with_host(app, |host| operation::post(app, host, uri, headers, body)).await,
            Self::Router => router::post(app, headers, body).await,
            Self::Upgrade => upgrade::post(app).await,
            Self::Validate => with_host(app, |host| validate::post(app, host, headers, body)).await,
            // Patroni shuts down on this request only in its tests on Windows.
            Self::Sigterm => Reply::text(StatusCode::ACCEPTED, "shutdown scheduled"),
        }
    }
}
