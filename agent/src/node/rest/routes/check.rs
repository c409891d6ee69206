//! `GET /check`, `GET /diagnostics`, and their part of the metrics.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::ClusterView;
use ha_engine::EngineHandle;
use ha_engine::decide::forecast::forecast;
use http::{Method, StatusCode, Uri};

use crate::certificates::Files;
use crate::client::peers::HttpPeers;
use crate::node::check::{self, Depth, Report, Survey};
use crate::node::rest::app::App;
use crate::node::rest::host::{Host, PEER_REQUEST_TIMEOUT};
use crate::node::rest::query::Query;
use crate::node::rest::reply::{Reply, rendered};
use crate::node::rest::{backup_metrics, check_metrics};

/// The timeout for reading the store.
const STORE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a member that is down may delay a scrape of the metrics.
const SCRAPE_TIMEOUT: Duration = Duration::from_millis(700);

pub(super) async fn diagnostics(app: &App, host: &Host, uri: &Uri) -> Reply {
    let work = async |depth| {
        let raft = app.raft.as_ref();
        let found =
            check::diagnose(&app.handle, &host.peers, &host.settings, raft, &host.routers, &host.last_inspection, &host.in_use, depth);
        rendered(&check::with_backups(Box::pin(found), &app.handle, &host.operator, depth).await)
    };
    let query = Query::parse(uri.query());
    let body = if query.get("fresh") == Some("true") {
        host.diagnostics.get_fresh(work(Depth::Full)).await
    } else if query.get("monitoring") == Some("true") {
        host.monitoring_diagnostics.get(work(Depth::Monitoring)).await
    } else {
        host.diagnostics.get(work(Depth::Full)).await
    };
    Reply::rendered_json(StatusCode::OK, body)
}

/// Returns the metrics of the last check, the certificates and the backups. A scrape starts the next check if it is due, but does not wait
/// for it.
pub(super) async fn metrics(app: &App) -> String {
    let Some(host) = &app.host else { return String::new() };
    let report = host.monitoring_check.get(check_for_monitoring(app.handle.clone(), Arc::clone(&host.peers)));
    let settings = Arc::clone(&app.handle.snapshot().settings);
    let read = async { host.in_use.read(Files::of_agent(&host.settings.local(), &settings.postgresql), &settings.postgresql.listen).await };
    let certificates = host.certificates.get(read).await;
    let (scope, name) = (&settings.scope, app.handle.me.as_str());
    let backups = backup_metrics::metrics_text(scope, name, &host.operator.backup_status());
    check_metrics::metrics_text(scope, name, report.as_deref(), &certificates) + &backups
}

/// Runs a cluster check that uses the engine's view instead of reading the store, and lets the members reuse their recent results.
async fn check_for_monitoring(handle: EngineHandle, peers: Arc<HttpPeers>) -> Report {
    let snapshot = handle.snapshot();
    let view = snapshot.fresh_view(handle.clock().now()).map(|view| ClusterView::clone(view));
    let view = view.ok_or_else(|| format!("{} cannot read the store", handle.me));
    let get = |url: String| {
        let url = if url.ends_with("/diagnostics") { url + "?monitoring=true" } else { url };
        let peers = &peers;
        async move { peers.request(Method::GET, &url, PEER_REQUEST_TIMEOUT).await }
    };
    let survey = Survey::take(&snapshot.settings.scope, ready(view), ready(handle.known_members()), get).await;
    check::assess(&survey, Vec::new(), handle.clock().wall())
}

pub(super) async fn cluster(app: &App, host: &Host, uri: &Uri) -> Reply {
    let work = async {
        // Hide the store's error, which may name its servers, because this route needs no credentials.
        let view = app.load(Deadline::after(STORE_TIMEOUT)).await.map_err(|_| format!("{} cannot read the store", app.handle.me));
        let (view, scope) = (view.map(Arc::unwrap_or_clone), app.handle.snapshot().settings.scope.clone());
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

/// Returns how many members could take over, or `None` unless this node is the leader. The positions in the member keys are too old to
/// measure the lag, so the members are polled.
pub(super) async fn eligible_successors(app: &App) -> Option<usize> {
    let (host, snapshot) = (app.host.as_ref()?, app.handle.snapshot());
    let view = app.handle.last_view().filter(|_| snapshot.is_leader(app.handle.clock().now()))?;
    let work = async {
        let mut standbys = app.handle.known_members();
        standbys.retain(|member| member.name != app.handle.me);
        let get = async |url: String| host.peers.request(Method::GET, &url, SCRAPE_TIMEOUT).await;
        let responses = check::statuses(&standbys, get).await.reports();
        forecast(&view, &snapshot.settings.global, &snapshot.settings.scope, &responses).eligible()
    };
    Some(host.successors.get(work).await)
}
