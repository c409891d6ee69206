//! `GET`, `PATCH` and `PUT /config`.

use axum::body::Body;
use dcs_core::Write;
use dcs_core::codec::{merge_patch, same_object};
use http::{HeaderMap, HeaderValue, StatusCode};
use serde_json::{Map, Value};

use crate::config::review;
use crate::format::bounded;
use crate::format::stop_record::StopRecord;
use crate::node::rest::app::App;
use crate::node::rest::body::Presence;
use crate::node::rest::reply::Reply;

pub(super) async fn get(app: &App) -> Reply {
    match app.view().await {
        Ok(view) => match view.config.as_ref().and_then(|config| config.data.as_ref()) {
            Some(data) => Reply::json(StatusCode::OK, &Value::Object(data.clone())),
            None => Reply::error_page(StatusCode::BAD_GATEWAY, "The store has no valid dynamic configuration"),
        },
        Err(reply) => reply,
    }
}

/// Merges the body into the configuration by compare-and-set. Of two concurrent requests, both apply or one gets a conflict.
pub(super) async fn patch(app: &App, headers: &HeaderMap, body: Body) -> Reply {
    let patch = match app.read_object(headers, body, Presence::Required).await {
        Ok(patch) => patch,
        Err(reply) => return reply,
    };
    let deadline = app.store_deadline();
    let view = match app.load(deadline).await {
        Ok(view) => view,
        Err(reply) => return reply,
    };
    let stored = view.config.as_ref().and_then(|config| Some((&config.revision, config.data.as_ref()?)));
    let Some((revision, before)) = stored else {
        let explanation = "The store has no valid dynamic configuration to patch";
        return Reply::error_page(StatusCode::SERVICE_UNAVAILABLE, explanation);
    };
    let mut data = before.clone();
    if merge_patch(&mut data, &patch) {
        StopRecord::remove_if_outdated(before, &mut data);
        if let Err(problem) = review::check_new_schedule(before, &data) {
            return Reply::error_page(StatusCode::BAD_REQUEST, problem);
        }
        if let Err(problem) = bounded::check_config(&data) {
            return Reply::error_page(StatusCode::PAYLOAD_TOO_LARGE, problem);
        }
        match app.handle.dcs().replace_config(before, revision, &data, deadline).await {
            Ok(Write::Applied(_)) => {}
            Ok(Write::Refused) => {
                // This request's read of the store may have hidden the concurrent change from the engine's watch.
                app.handle.wake();
                let explanation = "The configuration was changed concurrently; retry the request";
                return Reply::error_page(StatusCode::CONFLICT, explanation);
            }
            Err(error) => return app.store_failed(&error),
        }
    }
    app.handle.wake();
    with_warnings(data)
}

/// Replaces the configuration unconditionally.
pub(super) async fn put(app: &App, headers: &HeaderMap, body: Body) -> Reply {
    let data = match app.read_object(headers, body, Presence::Required).await {
        Ok(data) => data,
        Err(reply) => return reply,
    };
    let deadline = app.store_deadline();
    let view = match app.load(deadline).await {
        Ok(view) => view,
        Err(reply) => return reply,
    };
    let stored = view.config.as_ref().and_then(|config| config.data.as_ref());
    if let Err(problem) = review::check_new_schedule(stored.unwrap_or(&Map::new()), &data) {
        return Reply::error_page(StatusCode::BAD_REQUEST, problem);
    }
    if !stored.is_some_and(|stored| same_object(&data, stored)) {
        match app.handle.dcs().set_config(&data, None, deadline).await {
            Ok(Write::Applied(_)) => app.handle.wake(),
            Ok(Write::Refused) => {
                return Reply::error_page(StatusCode::BAD_GATEWAY, "The store refused the configuration");
            }
            Err(error) => return app.write_failed(&error),
        }
    }
    with_warnings(data)
}

/// Returns the stored document as the response, with its first five mistakes in a `Warning` header. The body is unchanged, as Patroni's
/// clients expect.
fn with_warnings(data: Map<String, Value>) -> Reply {
    let is_plain = |letter: &char| matches!(letter, ' '..='~') && !matches!(letter, '"' | '\\');
    let warning = |mistake: &review::Mistake| format!("299 - \"{}\"", mistake.text.chars().filter(is_plain).take(300).collect::<String>());
    let warnings: Vec<String> = review::mistakes(&data).iter().take(5).map(warning).collect();
    let reply = Reply::json(StatusCode::OK, &Value::Object(data));
    match HeaderValue::from_str(&warnings.join(", ")) {
        Ok(value) if !value.is_empty() => reply.with_header("warning", value),
        _ => reply,
    }
}
