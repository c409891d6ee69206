//! `GET /check` and `GET /diagnostics`.

use std::future::ready;
use std::time::Duration;

use dcs_core::Deadline;
use ha_engine::decide::forecast::forecast_from;
use http::{Method, StatusCode, Uri};

use crate::check::{self, Survey};
use crate::rest::app::App;
use crate::rest::host::Host;
use crate::rest::query::Query;
use crate::rest::reply::{Reply, rendered};

/// The timeout for reading the store.
const STORE: Duration = Duration::from_secs(3);
/// How long a member that is down may delay a scrape of the metrics.
const SCRAPE: Duration = Duration::from_millis(700);

pub(super) async fn diagnostics(app: &App, host: &Host, uri: &Uri) -> Reply {
    let work = async { rendered(&check::diagnose(&app.handle, &host.peers, &host.settings, app.raft.as_ref(), &host.routers).await) };
    let is_fresh = Query::parse(uri.query()).get("fresh") == Some("true");
    Reply::rendered_json(StatusCode::OK, if is_fresh { host.diagnostics.get_fresh(work).await } else { host.diagnostics.get(work).await })
}

pub(super) async fn cluster(app: &App, host: &Host, uri: &Uri) -> Reply {
    let work = async {
        // The store's error may name its servers, and this route needs no credentials.
        let view = app.load(Deadline::after(STORE)).await.map_err(|_| format!("{} cannot read the store", app.handle.me));
        let (view, scope) = (view.map(std::sync::Arc::unwrap_or_clone), app.handle.snapshot().settings.scope.clone());
        let survey = Survey::take(&scope, ready(view), ready(app.handle.known_members()), |url| host.get(url)).await;
        rendered(&check::assess(&survey, Vec::new(), app.handle.clock().wall()))
    };
    let report = match Query::parse(uri.query()).get("fresh") {
        None | Some("false") => host.check.get(work).await,
        Some("true") => host.fresh_check.get_fresh(work).await,
        Some(_) => return Reply::text(StatusCode::BAD_REQUEST, "`fresh` must be `true` or `false`"),
    };
    Reply::rendered_json(StatusCode::OK, report)
}

/// How many members could take over, if this node leads. Member keys are too old to judge the lag, so the members are polled.
pub(super) async fn eligible_successors(app: &App) -> Option<usize> {
    let (host, snapshot) = (app.host.as_ref()?, app.handle.snapshot());
    let view = app.handle.last_view().filter(|_| snapshot.is_leader(app.handle.clock().now()))?;
    let work = async {
        let mut standbys = app.handle.known_members();
        standbys.retain(|member| member.name != app.handle.me);
        let get = async |url: String| host.peers.request(Method::GET, &url, SCRAPE).await;
        let answers = check::statuses(&standbys, get).await.reports();
        forecast_from(&view, &snapshot.settings.global, &snapshot.settings.scope, &answers).eligible()
    };
    Some(host.successors.get(work).await)
}
