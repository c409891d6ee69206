//! `GET /cluster` and `GET /history`.

use dcs_core::model::ClusterView;
use http::StatusCode;
use serde_json::{Value, json};

use crate::format::cluster::Cluster;
use crate::node::rest::app::App;
use crate::node::rest::reply::Reply;

pub(super) async fn cluster(app: &App) -> Reply {
    let view = match app.load(app.store_deadline()).await {
        Ok(view) => view,
        Err(reply) => return reply,
    };
    let scope = Some(app.handle.snapshot().settings.scope.clone());
    Reply::json(StatusCode::OK, &Cluster { scope, ..Cluster::of(&view, app.modes(&view)) })
}

pub(super) async fn history(app: &App) -> Reply {
    match app.view().await {
        Ok(view) => Reply::json(StatusCode::OK, &history_json(&view)),
        Err(reply) => reply,
    }
}

pub(super) fn history_json(view: &ClusterView) -> Value {
    match view.history.as_ref().map(|history| &history.raw) {
        // Omit entries for timeline 0, which only reserve a timeline ID for a promotion.
        Some(Value::Array(lines)) => lines.iter().filter(|line| line[0] != 0).cloned().collect(),
        _ => json!([]),
    }
}
