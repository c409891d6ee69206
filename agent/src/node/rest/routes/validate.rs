//! `POST /validate`: tests a dynamic configuration against this member's PostgreSQL without applying it.

use std::time::Duration;

use axum::body::Body;
use dcs_core::Deadline;
use ha_engine::ports::Fault;
use http::{HeaderMap, StatusCode};

use crate::config::Override;
use crate::format::validation::Validation;
use crate::node::check::rejection_text;
use crate::node::rest::app::App;
use crate::node::rest::body::Presence;
use crate::node::rest::host::Host;
use crate::node::rest::reply::Reply;

const PREVIEW_TIMEOUT: Duration = Duration::from_secs(4);

pub(super) async fn post(app: &App, host: &Host, headers: &HeaderMap, body: Body) -> Reply {
    let document = match app.read_object(headers, body, Presence::Required).await {
        Ok(document) => document,
        Err(reply) => return reply,
    };
    let settings = match host.settings.preview(&document) {
        Ok(settings) => settings,
        Err(error) => return Reply::plain(StatusCode::UNPROCESSABLE_ENTITY, error.to_string()),
    };
    let overrides = host.settings.local().overrides(&document).into_iter().map(|found| format!("{found}; {}", Override::HINT));
    let found = app.handle.postgres().preview_settings(settings, Deadline::after(PREVIEW_TIMEOUT)).await;
    let faults = |fatal| found.faults.iter().filter(move |(fault, _)| (*fault == Fault::Start) == fatal).map(|(_, error)| error.clone());
    let validation = Validation {
        rejected: found.rejected.iter().filter(|rejection| rejection.is_fatal).map(rejection_text).chain(faults(true)).collect(),
        warnings: faults(false).chain(overrides).collect(),
        unchecked: found.unchecked,
        uncatalogued: found.uncatalogued,
    };
    Reply::json(StatusCode::OK, &validation)
}
